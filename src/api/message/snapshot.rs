//! Files of shapes, with which a test finds edits that another build cannot read.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::io::ErrorKind;
use std::path::Path;

use super::coder::Coder;
use super::reading::{check_schema, compare};
use super::types::{Message, type_info};
use crate::api::rpc::Method;
use crate::codec::shape::text::{InvalidLine, Line, escaped, lines};
use crate::codec::shape::{Scope, Shape, Upgrades};
use crate::error::{CodecError, ShapesError};
use crate::session::schemas::TypeInfo;
use crate::wire::Schema;

/// Number of the format that this version writes and reads.
const FORMAT: u32 = 1;

/// The shapes of messages, methods and actors, for a test that finds incompatible edits before they are deployed.
///
/// [`check`](Self::check) compares today's types with a text file that an earlier build has written. Commit that file.
///
/// ```
/// use distribute::Message;
/// use distribute::message::Shapes;
/// use serde::{Deserialize, Serialize};
///
/// #[derive(Serialize, Deserialize, Message)]
/// struct Order { id: u64, note: Option<String> }
///
/// #[distribute::service]
/// trait Shop {
///     async fn place(&self, order: Order, customer: String) -> Result<u64, String>;
/// }
///
/// # let directory = tempfile::tempdir().unwrap();
/// # let file = directory.path().join("shapes.txt");
/// Shapes::new().message::<Order>().client::<ShopClient>().check(file)?;
/// # Ok::<(), distribute::error::ShapesError>(())
/// ```
#[derive(Clone, Default)]
#[must_use = "shapes are compared by `check`"]
pub struct Shapes {
    entries: BTreeMap<(Kind, String), TypeInfo>,
}

/// A client that [`service`](crate::service) or [`actor`](macro@crate::actor) has generated.
pub trait HasShapes {
    #[doc(hidden)]
    fn add_shapes(shapes: Shapes) -> Shapes;
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Message,
    Request,
    Response,
    /// Each response of a streaming method.
    Item,
    /// The result of a method of an actor.
    Reply,
    /// Each streamed request of a method.
    RequestItem,
}

impl Kind {
    const ALL: [(Self, &str); 6] = [
        (Self::Message, "message"),
        (Self::Request, "request"),
        (Self::Response, "response"),
        (Self::Item, "item"),
        (Self::Reply, "reply"),
        (Self::RequestItem, "request_item"),
    ];

    fn word(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// A type in a file.
struct Stored {
    kind: Kind,
    name: String,
    schema: Schema,
    shape: Option<Shape>,
}

impl Shapes {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a message type. Its tag identifies it in the file, so add only the current type of each tag.
    pub fn message<M: Message>(self) -> Self {
        let kind = type_info::<M>();
        self.with(Kind::Message, &kind.schema.tag, kind)
    }

    /// Adds the request and the response of a method. Add the type of its streamed requests with
    /// [`message`](Self::message).
    pub fn method<Q: Message, R: Message>(self, method: Method<Q, R, impl Sized>) -> Self {
        let (request, response) = method.coders();
        self.with(Kind::Request, method.name(), request.kind).with(Kind::Response, method.name(), response.kind)
    }

    /// Adds all methods of a service or an actor, by the type of its client.
    pub fn client<C: HasShapes>(self) -> Self {
        C::add_shapes(self)
    }

    #[doc(hidden)]
    pub fn generated<Q, R, S>(self, method: Method<Q, R, S>, is_stream: bool) -> Self {
        let ((request, response), kind) =
            (method.generated_coders(), if is_stream { Kind::Item } else { Kind::Response });
        self.with(Kind::Request, method.name(), request.kind).with(kind, method.name(), response.kind)
    }

    #[doc(hidden)]
    pub fn request_items<I>(self, method: &str, items: Coder<I>) -> Self {
        self.with(Kind::RequestItem, method, items.kind)
    }

    #[doc(hidden)]
    pub fn reply<M: Message, R>(self, method: &str, reply: Coder<R>) -> Self {
        self.with(Kind::Reply, &format!("{}.{method}", M::TAG), reply.kind)
    }

    fn with(mut self, kind: Kind, name: &str, info: TypeInfo) -> Self {
        self.entries.insert((kind, name.to_owned()), info);
        self
    }

    /// Checks that this build is compatible with the earlier build of the file. Writes the file if it does not
    /// exist, and leaves it unchanged otherwise.
    ///
    /// This build must read all values of the earlier one. The earlier one must read all values of this one, except
    /// new variants, new methods and larger integers. The file does not learn of
    /// compatible edits, so [`write`](Self::write) it again with each release, or keep one file for each release that
    /// may still run.
    ///
    /// A renamed method of an actor counts as incompatible, because it cannot be distinguished from a replaced one. The
    /// check does not see:
    /// - validation by a type, as when a `String` becomes a `Uuid` or a list an `Option`;
    /// - the types of the [`ReplyTo`](crate::ReplyTo)s and [`Address`](crate::Address)es in a message, unless you add
    ///   them with [`message`](Self::message);
    /// - that a type is used in an [`Envelope`](crate::message::Envelope) or on a topic, where it is read by position;
    /// - whether a type without a shape can read an older version.
    ///
    /// # Errors
    /// [`ShapesError::Incompatible`] names the edits that break these rules, at least one for each type. The other errors concern the file.
    pub fn check(&self, file: impl AsRef<Path>) -> Result<(), ShapesError> {
        let path = file.as_ref();
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return self.write(path),
            read => read.map_err(|error| ShapesError::io(path, &error))?,
        };
        let invalid = |InvalidLine { number, reason }| ShapesError::Invalid { path: path.into(), line: number, reason };
        let edits = self.edits(&bytes).map_err(invalid)?;
        if edits.is_empty() { Ok(()) } else { Err(ShapesError::Incompatible { path: path.into(), edits }) }
    }

    /// Writes the shapes to a file in UTF-8, and creates its directory. Replaces an existing file.
    ///
    /// # Errors
    /// [`ShapesError::Io`] if the file cannot be written.
    pub fn write(&self, file: impl AsRef<Path>) -> Result<(), ShapesError> {
        let path = file.as_ref();
        let written =
            path.parent().map_or(Ok(()), std::fs::create_dir_all).and_then(|()| std::fs::write(path, self.to_string()));
        written.map_err(|error| ShapesError::io(path, &error))
    }

    /// Returns the incompatible edits since the content of a file.
    pub(crate) fn edits(&self, file: &[u8]) -> Result<Vec<String>, InvalidLine> {
        let mut edits = Vec::new();
        for stored in read(file)? {
            let found = match self.entries.get(&(stored.kind, stored.name.clone())) {
                Some(own) => differences(&stored, own),
                None => vec!["it is missing in this build".to_owned()],
            };
            edits.extend(found.into_iter().map(|edit| format!("{} {}: {edit}", stored.kind.word(), stored.name)));
        }
        Ok(edits)
    }
}

fn differences(stored: &Stored, own: TypeInfo) -> Vec<String> {
    let (forwards, backwards): (Vec<CodecError>, Vec<CodecError>) = match (&stored.shape, &own.shape) {
        (Some(old), Some(new)) => {
            let [earlier, current] = [old, &new.shape].map(|shape| {
                let mut text = String::new();
                shape.write(&mut text);
                text
            });
            // Peers cannot compare a shape that is too large.
            if let Some(Err(error)) = own.schema.shape.as_ref().map(|declared| Shape::decode(declared.bytes()))
                && earlier != current
            {
                return vec![error.to_string()];
            }
            let faults = |writer, reader, upgrades, scope| {
                compare(writer, reader, upgrades).map_or_else(|error| vec![error], |plan| plan.faults(scope))
            };
            let none = Upgrades::new();
            (
                faults((&stored.schema, Ok(old.clone())), (&own.schema, Ok(&new.shape)), &new.upgrades, Scope::All),
                faults((&own.schema, Ok(new.shape.clone())), (&stored.schema, Ok(old)), &none, Scope::Shared),
            )
        }
        _ => (
            check_schema(&stored.schema, &own.schema).err().into_iter().collect(),
            check_schema(&own.schema, &stored.schema).err().into_iter().collect(),
        ),
    };
    let forwards = forwards.into_iter().map(|error| format!("this build refuses the earlier one: {error}"));
    forwards.chain(backwards.into_iter().map(|error| format!("the earlier build refuses this one: {error}"))).collect()
}

fn read(file: &[u8]) -> Result<Vec<Stored>, InvalidLine> {
    let text = std::str::from_utf8(file).map_err(|error| InvalidLine {
        number: 1 + file[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count(),
        reason: "the file is not in UTF-8".to_owned(),
    })?;
    let lines = lines(text);
    let Some((first, rest)) = lines.split_first().filter(|(first, _)| first.kind == "shapes") else {
        let number = lines.first().map_or(1, |line| line.number);
        return Err(InvalidLine { number, reason: format!("expected `shapes format={FORMAT}`") });
    };
    match first.value("format")? {
        FORMAT => {}
        other => return Err(first.invalid(format!("this version of the library cannot read format {other}"))),
    }
    // Without this line, a truncated file would pass.
    let Some((_, entries)) = rest.split_last().filter(|(last, _)| last.kind == "end") else {
        return Err(rest.last().unwrap_or(first).invalid("the line `end` is missing after this one"));
    };
    entries.chunk_by(|_, next| next.indent > 0).map(|entry| read_entry(&entry[0], &entry[1..])).collect()
}

fn read_entry(heading: &Line<'_>, shape: &[Line<'_>]) -> Result<Stored, InvalidLine> {
    let kind = Kind::ALL.iter().find(|(_, word)| *word == heading.kind);
    let (kind, _) = kind.ok_or_else(|| heading.invalid(format!("unknown kind {:?}", heading.kind)))?;
    let schema = Schema {
        tag: heading.value("tag")?,
        version: heading.value("version")?,
        readable_since: heading.value("readable_since")?,
        codec: heading.value("codec")?,
        shape: None,
    };
    let shape = if heading.value("shape")? { Some(Shape::read(heading, shape)?) } else { None };
    Ok(Stored { kind: *kind, name: heading.value("name")?, schema, shape })
}

/// The content of the file.
impl fmt::Display for Shapes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = format!("# Written by `distribute::message::Shapes`.\nshapes format={FORMAT}\n");
        for ((kind, name), info) in &self.entries {
            let Schema { tag, version, readable_since, codec, .. } = &info.schema;
            write!(out, "\n{} name={} tag={} version={version}", kind.word(), escaped(name), escaped(tag))?;
            writeln!(out, " readable_since={readable_since} codec={codec} shape={}", info.shape.is_some())?;
            info.shape.iter().for_each(|own| own.shape.write(&mut out));
        }
        writeln!(f, "{out}\nend")
    }
}

impl fmt::Debug for Shapes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.entries.keys()).finish()
    }
}
