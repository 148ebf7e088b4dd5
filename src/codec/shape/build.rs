//! Builds the shape of a type of this program.

mod definitions;
mod messages;
mod site;

use std::any::TypeId;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};

pub use self::definitions::Definition;
use self::definitions::definition_of;
pub(super) use self::definitions::definitions;
use self::site::Site;
use super::notes::{CompactForm, Note, Unseen};
use super::trace::{Author, Probe, Samples, Step, Trace};
use super::{Argument, MAX_DEPTH, MAX_SHAPE_SIZE, Member, Part, PartId, Shape, Versions};
use crate::codec::cold::{Convert, Names, Request, Want};
use crate::codec::token::Scalar;

/// Maximum length of a traced tuple. Longer ones are holes.
const MAX_TUPLE: usize = 1024;

/// Returns the layout of a type.
pub(crate) type Describe = fn() -> Layout;

/// Structure of a type, as far as its implementation of `Message` knows it. The rest is traced.
#[doc(hidden)]
#[derive(Clone, Debug)]
pub enum Layout {
    /// A type without a version.
    Traced(Trace),
    Message(Box<MessageLayout>),
    Boxed(Describe),
    Option(Describe),
    List(Describe),
    Map(Describe, Describe),
    Tuple(Vec<Describe>),
    Struct(Vec<(&'static str, Describe)>),
    Enum(Vec<(&'static str, Describe)>),
}

/// Layout of a type with a version of its own.
#[derive(Clone, Debug)]
pub struct MessageLayout {
    pub(crate) id: TypeId,
    /// Without its parameters.
    pub(crate) tag: &'static str,
    /// `None` if the type must not be traced.
    pub(crate) trace: Option<Trace>,
    /// Whether the encoding of the message is that of serde, so that other versions can be read within containers.
    pub(crate) has_shape: bool,
    /// Version of the type itself, without its parameters.
    pub(crate) version: u32,
    /// Version in the schema.
    pub(crate) combined_version: u32,
    pub(crate) readable_since: u32,
    pub(crate) migration: Option<Migration>,
    /// Type parameters whose versions are part of `combined_version`.
    pub(crate) parameters: Vec<Describe>,
    /// Messages that may occur in the fields.
    pub(crate) nested: Vec<Describe>,
    /// For each field that is read: whether it has `#[serde(default)]`. Empty if that is unknown.
    pub(crate) defaults: &'static [bool],
    /// Paths of the fields and variants that it no longer has.
    pub(crate) removed: &'static [&'static str],
    /// Whether a reader may mistake it for an earlier version.
    pub(crate) has_same_fields: bool,
}

/// Reads older versions of a type.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Migration {
    pub(crate) convert: Convert,
    /// The type of the previous version, if it is known.
    pub(crate) previous: Option<Describe>,
}

/// Migrations by the [`Part::Message`] of their type.
pub(crate) type Upgrades = HashMap<PartId, Upgrade>;

#[derive(Debug)]
pub(crate) struct Upgrade {
    pub(super) convert: Convert,
    /// Versions and contents of the previous types, newest first.
    pub(super) previous: Vec<(u32, PartId)>,
    /// The messages that tracing does not find in each of those versions.
    pub(super) unseen: HashMap<u32, Vec<Unseen>>,
}

/// Shape of a type of this program.
#[derive(Debug)]
pub(crate) struct OwnShape {
    /// Also has the parts of previous versions, which are not declared.
    pub(crate) shape: Shape,
    pub(crate) upgrades: Upgrades,
    /// Whether tracing has not reached a part, so that another build could not read its bincode by name.
    pub(crate) needs_names: bool,
    layout: Layout,
    samples: Samples,
}

impl OwnShape {
    /// Builds the shape of a type, and the part of it that is declared to peers.
    pub(crate) fn new(layout: Layout, arguments: Option<Vec<Argument>>) -> (Self, Shape) {
        let built = Self::build(&layout, &arguments, Samples::OF_PROGRAM, Samples::Harmless);
        if built.1.encode_with(None).len() <= MAX_SHAPE_SIZE {
            return built;
        }
        // Stored state has only the hash of such a shape, which must therefore never change.
        Self::build(&layout, &arguments, Samples::Original, Samples::Harmless)
    }

    /// Returns the shape with the defaults of as many fields as possible. Code of the user gets invented values for that.
    pub(crate) fn for_tests(&self) -> Self {
        Self::build(&self.layout, &self.shape.arguments, self.samples, Samples::OF_PROGRAM).0
    }

    /// Returns the shape that a build with `panic = "abort"` declares.
    pub(crate) fn if_panics_abort(&self) -> Shape {
        Self::build(&self.layout, &self.shape.arguments, Samples::Harmless, Samples::Harmless).1
    }

    fn build(
        layout: &Layout,
        arguments: &Option<Vec<Argument>>,
        samples: Samples,
        for_fields: Samples,
    ) -> (Self, Shape) {
        let mut builder = Builder {
            shape: Shape { parts: Vec::new(), arguments: arguments.clone(), notes: BTreeSet::new() },
            samples,
            for_fields,
            traced: HashMap::new(),
            pending: Vec::new(),
            visited: HashSet::new(),
            nested: HashMap::new(),
            defaults: HashMap::new(),
            generic: Vec::new(),
            migrations: Vec::new(),
            messages: Vec::new(),
            needs_names: false,
        };
        builder.find_nested(layout, Place::Schema);
        builder.layout(layout.clone());
        builder.trace_pending();
        builder.check_parameters();
        builder.note_unseen();
        builder.shape.notes.extend([(0, Note::Strict), (0, Note::Complete)]);
        let declared = builder.shape.clone();
        let needs_names = builder.needs_names;
        let upgrades = builder.upgrades();
        builder.note_removed(&upgrades);
        (Self { shape: builder.shape, upgrades, needs_names, layout: layout.clone(), samples }, declared)
    }
}

impl Layout {
    fn children(&self) -> Vec<Describe> {
        match self {
            Self::Traced(_) | Self::Message(_) => Vec::new(),
            Self::Boxed(part) | Self::Option(part) | Self::List(part) => vec![*part],
            Self::Map(key, value) => vec![*key, *value],
            Self::Tuple(parts) => parts.clone(),
            Self::Struct(members) | Self::Enum(members) => members.iter().map(|(_, part)| *part).collect(),
        }
    }
}

impl MessageLayout {
    /// Returns the layout of a first version.
    pub(crate) fn new(id: TypeId, trace: Option<Trace>) -> Self {
        let parameters = Vec::new();
        let nested = Vec::new();
        Self {
            id,
            tag: "",
            trace,
            has_shape: true,
            version: 1,
            combined_version: 1,
            readable_since: 1,
            migration: None,
            parameters,
            nested,
            defaults: &[],
            removed: &[],
            has_same_fields: false,
        }
    }

    /// Returns the layouts of the previous versions that are known, newest first.
    pub(super) fn previous(&self) -> Vec<Self> {
        let previous = |layout: &Self| match (layout.migration?.previous?)() {
            Layout::Message(previous) if previous.version < layout.version => Some(*previous),
            _ => None,
        };
        std::iter::successors(previous(self), previous).collect()
    }

    fn versions(&self, is_checked: bool) -> Versions {
        if !self.has_shape {
            return Versions::only(self.version, is_checked);
        }
        let previous = self.previous();
        let last = previous.last().unwrap_or(self);
        // A migration without a known type may read any version.
        let oldest = if last.migration.is_some() { 0 } else { last.version };
        Versions { version: self.version, readable_since: self.readable_since, oldest, is_checked }
    }
}

/// Place of a message within the whole type.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Place {
    /// It is the type, or an element of standard containers. Its layout leads to it.
    Schema,
    /// It is a type parameter of such a message. It is found by tracing, and its version is part of the schema.
    Parameter,
    /// It is found by tracing, and its version is not part of the schema.
    Field,
}

/// A message that tracing may find.
struct Nested {
    layout: MessageLayout,
    /// See [`Versions::is_checked`].
    is_checked: bool,
    part: Option<PartId>,
}

struct Builder {
    shape: Shape,
    /// Samples that lead to the parts.
    samples: Samples,
    /// Samples that reveal the defaults of fields.
    for_fields: Samples,
    /// Traced parts by their kind and visitor.
    traced: HashMap<(Want, Option<TypeId>, Option<CompactForm>), PartId>,
    /// Values whose parts are not traced yet. It is a queue, so that each type is traced on its shortest path.
    pending: Vec<Site>,
    visited: HashSet<(TypeId, Place)>,
    nested: HashMap<TypeId, Nested>,
    defaults: HashMap<TypeId, &'static [bool]>,
    /// Generic messages in the schema, with their combined versions.
    generic: Vec<(PartId, u32)>,
    /// Messages whose previous versions are not traced yet.
    migrations: Vec<(PartId, Convert, Vec<MessageLayout>)>,
    /// The part of each message. For a previous version, it is that of its content.
    messages: Vec<(PartId, MessageLayout)>,
    needs_names: bool,
}

impl Builder {
    fn add(&mut self, part: Part) -> PartId {
        self.shape.parts.push(part);
        self.shape.parts.len() - 1
    }

    /// Collects the messages that tracing must recognize.
    fn find_nested(&mut self, layout: &Layout, place: Place) {
        match layout {
            Layout::Message(message) => self.find_in_message(message, place),
            layout => layout.children().into_iter().for_each(|part| self.find_nested(&part(), place)),
        }
    }

    fn find_in_message(&mut self, message: &MessageLayout, place: Place) {
        if !self.visited.insert((message.id, place)) {
            return;
        }
        self.defaults.insert(message.id, message.defaults);
        if place != Place::Schema {
            let new = || Nested { layout: message.clone(), is_checked: false, part: None };
            self.nested.entry(message.id).or_insert_with(new).is_checked |= place == Place::Parameter;
        }
        let of_parameters = if place == Place::Field { place } else { Place::Parameter };
        for parameter in &message.parameters {
            self.find_nested(&parameter(), of_parameters);
        }
        for field in &message.nested {
            self.find_nested(&field(), Place::Field);
        }
        for previous in &message.previous() {
            self.find_in_message(previous, Place::Field);
        }
    }

    /// Adds the parts of a layout. If there are none yet, the layout becomes the first one.
    fn layout(&mut self, layout: Layout) -> PartId {
        if let Layout::Traced(trace) = layout {
            return self.at(trace, Vec::new());
        }
        let id = self.add(Part::Hole);
        let children: Vec<_> = layout.children().into_iter().map(|part| self.layout(part())).collect();
        let members =
            |members: Vec<(&str, _)>| members.iter().zip(&children).map(|(it, part)| member(it.0, *part)).collect();
        self.shape.parts[id] = match layout {
            Layout::Traced(_) => unreachable!("handled above"),
            Layout::Boxed(_) => {
                self.shape.notes.insert((id, Note::Boxed));
                Part::Tuple(children)
            }
            Layout::Option(_) => Part::Option(children[0]),
            Layout::List(_) => Part::List(children[0]),
            Layout::Map(..) => self.map(children[0], children[1]),
            Layout::Struct(fields) => Part::Struct(members(fields)),
            Layout::Enum(variants) => Part::Enum { variants: members(variants), other: None },
            Layout::Tuple(_) => Part::Tuple(children),
            Layout::Message(message) => {
                if !message.parameters.is_empty() {
                    self.generic.push((id, message.combined_version));
                }
                self.add_message(id, &message);
                let (name, content) = self.content(&message);
                Part::Message { name: name.to_owned(), versions: message.versions(true), content }
            }
        };
        id
    }

    fn add_message(&mut self, id: PartId, message: &MessageLayout) {
        self.migrations.extend(message.migration.map(|migration| (id, migration.convert, message.previous())));
        self.messages.push((id, message.clone()));
    }

    fn map(&mut self, key: PartId, value: PartId) -> Part {
        Part::List(self.add(Part::Struct(vec![member("key", key), member("value", value)])))
    }

    /// Returns the name and the content of a message.
    fn content(&mut self, message: &MessageLayout) -> (&'static str, PartId) {
        match message.trace.map(|trace| (trace, trace.probe(&[], self.samples, None))) {
            Some((trace, probe @ Probe { request: Some(request), .. })) => {
                (self.name(&request), self.requested(trace, Vec::new(), request, probe.depends_on_format))
            }
            _ => ("", self.add(Part::Hole)),
        }
    }

    /// Serde passes no name for a type with `flatten`, `tag` or `untagged`.
    fn name(&self, request: &Request) -> &'static str {
        let is_unnamed =
            request.want == Want::Any || request.want == Want::Map && Author::of(request) == Author::Derive;
        match request.value.filter(|_| is_unnamed && self.samples != Samples::Original) {
            Some(value) => value().name.split('<').next().and_then(|path| path.rsplit("::").next()).unwrap_or_default(),
            None => request.name,
        }
    }

    /// Returns the part at the end of a path.
    fn at(&mut self, trace: Trace, path: Vec<Step>) -> PartId {
        let Probe { request, depends_on_format, .. } = trace.probe(&path, self.samples, None);
        let Some(request) = request.filter(|_| path.len() < MAX_DEPTH) else {
            self.needs_names = true;
            return self.add(Part::Hole);
        };
        let value = request.value.map(|value| value().id);
        let definition = value.filter(|_| self.samples != Samples::Original).and_then(definition_of);
        if let Some(message) = definition {
            self.find_in_message(message, Place::Field);
        }
        let Some(nested) = value.and_then(|value| self.nested.get_mut(&value)) else {
            return self.requested(trace, path, request, depends_on_format);
        };
        if let Some(known) = nested.part {
            return known;
        }
        let id = self.shape.parts.len();
        nested.part = Some(id);
        let message = nested.layout.clone();
        let versions = message.versions(nested.is_checked);
        self.add(Part::Hole);
        self.add_message(id, &message);
        // Tracing does not see a type with `tag` or `untagged` within an option or a box.
        if definition.is_some() && request.want != Want::Any && versions.readable_since > 1 {
            self.shape.notes.insert((id, Note::Tracked));
        }
        let content = match message.trace {
            Some(_) => self.requested(trace, path, request, depends_on_format),
            None => self.add(Part::Hole),
        };
        self.shape.parts[id] = Part::Message { name: String::new(), versions, content };
        id
    }

    fn requested(&mut self, trace: Trace, mut path: Vec<Step>, request: Request, depends_on_format: bool) -> PartId {
        let form = (depends_on_format && request.want != Want::Scalar(Scalar::String)).then(|| compact_form(&request));
        let key = match request.want {
            Want::Newtype => {
                path.push(Step::Nth(0));
                return self.at(trace, path);
            }
            Want::Any | Want::Identifier => (Want::Any, None, None),
            scalar @ Want::Scalar(_) => (scalar, None, form),
            want => (want, request.visitor.map(|visitor| visitor().id), form),
        };
        *self.traced.entry(key).or_insert_with(|| {
            let part = self.shape.parts.len();
            self.shape.parts.push(Part::Hole);
            self.shape.notes.extend(key.2.map(|form| (part, Note::Compact(form))));
            self.pending.push(Site { part, trace, path, samples: self.samples, request });
            part
        })
    }

    fn trace_pending(&mut self) {
        let mut done = 0;
        while let Some(site) = self.pending.get(done).cloned() {
            self.shape.parts[site.part] = self.trace_site(&site);
            done += 1;
        }
        // These notes depend on the parts within.
        for site in self.pending.drain(..) {
            let defaults = site.request.value.and_then(|value| self.defaults.get(&value().id));
            site.note_fields(&mut self.shape, self.for_fields, defaults.copied().unwrap_or_default());
            if site.request.want == Want::List && self.shape.is_map(site.part) {
                self.shape.notes.insert((site.part, Note::NoMap));
            }
        }
    }

    fn trace_site(&mut self, site: &Site) -> Part {
        if site.needs_names() {
            self.shape.notes.insert((site.part, Note::Any));
            return Part::Hole;
        }
        let mut nth = |number| self.at(site.trace, site.path_to(Step::Nth(number)));
        match site.request.want {
            Want::Scalar(scalar) => Part::Scalar(scalar),
            Want::Option => Part::Option(nth(0)),
            Want::List => Part::List(nth(0)),
            Want::Map => {
                let key = nth(0);
                let value = nth(1);
                self.map(key, value)
            }
            Want::Tuple(len @ ..=MAX_TUPLE) => Part::Tuple((0..len).map(nth).collect()),
            Want::Struct(names) | Want::Enum(names) => self.trace_members(site, names),
            Want::Any | Want::Identifier | Want::Newtype | Want::Tuple(_) => Part::Hole,
        }
    }

    fn trace_members(&mut self, site: &Site, names: Names) -> Part {
        let Some(found) = site.members(names) else {
            self.needs_names = true;
            return Part::Hole;
        };
        let is_struct = matches!(site.request.want, Want::Struct(_));
        let mut members = Vec::new();
        for (at, names) in found.names.into_iter().enumerate() {
            // A field is reached without samples by its name, if the decoder accepts names.
            let step = if is_struct && found.accepts_names { Step::Name(names[0]) } else { Step::Nth(at) };
            let names = names.iter().map(|name| (*name).to_owned()).collect();
            members.push(Member { names, part: self.at(site.trace, site.path_to(step)) });
        }
        if !is_struct {
            return Part::Enum { variants: members, other: found.other };
        }
        if !found.accepts_names {
            self.shape.notes.insert((site.part, Note::Unnamed));
        } else if !found.accepts_unknown && Author::of(&site.request) != Author::Serde {
            self.shape.notes.insert((site.part, Note::Closed));
        }
        Part::Struct(members)
    }

    /// Gives generic messages their combined versions, if tracing has not found a parameter with a later version. The
    /// version of that parameter would otherwise be ignored.
    fn check_parameters(&mut self) {
        let is_lost = |nested: &Nested| nested.is_checked && nested.layout.version != 1 && nested.part.is_none();
        if self.nested.values().any(is_lost) {
            for &(id, version) in &self.generic {
                if let Part::Message { versions, .. } = &mut self.shape.parts[id] {
                    *versions = Versions::only(version, true);
                }
            }
        }
    }

    /// Adds the parts of previous versions.
    fn upgrades(&mut self) -> Upgrades {
        let mut upgrades = Upgrades::new();
        while let Some((id, convert, previous)) = self.migrations.pop() {
            let contents: Vec<_> = previous.iter().map(|layout| self.content(layout).1).collect();
            self.trace_pending();
            let mut upgrade = Upgrade { convert, previous: Vec::new(), unseen: HashMap::new() };
            for (content, layout) in contents.into_iter().zip(previous) {
                upgrade.previous.push((layout.version, content));
                upgrade.unseen.insert(layout.version, self.unseen_versions(&layout, content));
                self.messages.push((content, layout));
            }
            upgrades.insert(id, upgrade);
        }
        upgrades
    }
}

/// Returns the form of a type that has made this request because the format is not human-readable.
fn compact_form(request: &Request) -> CompactForm {
    // The wrappers in `uuid::fmt` have other texts.
    let is_uuid = |name: &str| name.starts_with("uuid::") && !name.contains("::fmt::");
    match request.value.map(|value| value().id) {
        Some(id) if id == TypeId::of::<IpAddr>() => CompactForm::IpAddr,
        Some(id) if id == TypeId::of::<SocketAddr>() => CompactForm::SocketAddr,
        None if request.visitor.is_some_and(|visitor| is_uuid(visitor().name)) => CompactForm::Uuid,
        _ => CompactForm::Other,
    }
}

fn member(name: &str, part: PartId) -> Member {
    Member { names: vec![name.to_owned()], part }
}
