//! Files of shapes, with which a test finds edits that another build cannot read.

mod file;
mod findings;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::{ErrorKind, Write};
use std::path::Path;

use self::file::{Entry, Kind, Usage};
use self::findings::{Finding, Severity, blind_spots, differences};
use super::coder::Coder;
use super::types::{Message, type_info};
use crate::api::rpc::Method;
use crate::codec::shape::check_definitions;
use crate::codec::shape::text::InvalidLine;
use crate::error::ShapesError;
use crate::session::schemas::TypeInfo;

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
    /// Tags of the stored types.
    stored: BTreeSet<String>,
    allowed: BTreeSet<String>,
}

/// A client that [`service`](crate::service) or [`actor`](macro@crate::actor) has generated.
pub trait HasShapes {
    #[doc(hidden)]
    fn add_shapes(shapes: Shapes) -> Shapes;
}

/// The lines of a check.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Report {
    edits: Vec<String>,
    notes: Vec<String>,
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

    /// Adds a message type whose values outlive their build, as in an
    /// [`Envelope`](crate::message::Envelope). [`write`](Self::write) keeps all its earlier
    /// shapes, and this build must read them. The client of an entity adds its state in this way.
    pub fn stored<M: Message>(mut self) -> Self {
        self.stored.insert(type_info::<M>().schema.tag.clone());
        self.message::<M>()
    }

    /// Accepts all findings at one path, as [`check`](Self::check) prints it: for example `User.bio`, if that field is new
    /// and only looks like a renamed one. This does not change how nodes read the type.
    pub fn allow(mut self, path: impl Into<String>) -> Self {
        self.allowed.insert(path.into());
        self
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
        let (request, response) = method.generated_coders();
        let kind = if is_stream { Kind::Item } else { Kind::Response };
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
    /// The check also fails for a field of a message that is gone and not declared as [removed](Message#removed-fields), for
    /// each possible rename, and for [holes](Message#how-a-node-finds-a-shape). It prints the parts that it cannot see into to
    /// standard error.
    ///
    /// A renamed method of an actor counts as incompatible, because it cannot be distinguished from a replaced one. The
    /// check does not see:
    /// - validation by a type, as when a `String` becomes a `Uuid` or a list an `Option`;
    /// - the types of the [`ReplyTo`](crate::ReplyTo)s and [`Address`](crate::Address)es in a message, unless you add
    ///   them with [`message`](Self::message);
    /// - edits within a type that has `flatten`, `tag` or `untagged`, or within one that accepts any value, such as
    ///   `serde_json::Value` or `rust_decimal::Decimal`;
    /// - that version 0.1 has stored a type in an [`Envelope`](crate::message::Envelope) without a shape, which is read by
    ///   position;
    /// - whether a type without a shape can read an older version.
    ///
    /// # Errors
    /// [`ShapesError::Incompatible`] names the edits that break these rules, at least one for each type. The other errors concern the file.
    pub fn check(&self, file: impl AsRef<Path>) -> Result<(), ShapesError> {
        let path = file.as_ref();
        let entries = read(path)?;
        if entries.is_none() {
            self.write(path)?;
        }
        let Report { edits, notes } = self.report(&entries.unwrap_or_default());
        for note in notes {
            // Unlike `eprintln!`, this also appears if the test passes.
            let _ = writeln!(std::io::stderr(), "{}: {note}", path.display());
        }
        if edits.is_empty() { Ok(()) } else { Err(ShapesError::Incompatible { path: path.into(), edits }) }
    }

    /// Writes the shapes to a file in UTF-8, and creates its directory. Of an existing file, only the shapes of
    /// [stored](Self::stored) types remain. When no store has values with such a shape any more, delete its lines.
    ///
    /// Call this after each release, for example from a test with `#[ignore]`. Do not delete the file to start again,
    /// because [`check`](Self::check) needs the earlier shapes to test that this build can read all stored values.
    ///
    /// # Errors
    /// [`ShapesError::Io`] if the file cannot be written. [`ShapesError::Invalid`] if there are stored types and the existing
    /// file is damaged, because their earlier shapes would be lost. The file is unchanged then.
    pub fn write(&self, file: impl AsRef<Path>) -> Result<(), ShapesError> {
        let path = file.as_ref();
        let earlier = match read(path) {
            Err(_) if self.stored.is_empty() || path.metadata().is_ok_and(|file| file.len() == 0) => None,
            earlier => earlier?,
        };
        let mut entries = self.own_entries();
        for entry in earlier.into_iter().flatten() {
            // Version 0.1.1 does not mark stored types.
            let is_stored = entry.usage != Usage::Sent || self.is_stored(entry.kind, &entry.name);
            if is_stored && !entries.iter().any(|known| known.is_same_type(&entry)) {
                entries.push(Entry { usage: Usage::Earlier, ..entry });
            }
        }
        let written = path
            .parent()
            .map_or(Ok(()), std::fs::create_dir_all)
            .and_then(|()| std::fs::write(path, file::text(&entries)));
        written.map_err(|error| ShapesError::io(path, &error))
    }

    fn is_stored(&self, kind: Kind, name: &str) -> bool {
        kind == Kind::Message && self.stored.contains(name)
    }

    fn own_entries(&self) -> Vec<Entry> {
        let entry = |((kind, name), info): (&(Kind, String), &TypeInfo)| Entry {
            kind: *kind,
            name: name.clone(),
            usage: if self.is_stored(*kind, name) { Usage::Stored } else { Usage::Sent },
            schema: info.schema.without_shape(),
            shape: info.shape.as_ref().map(|own| own.for_tests().shape),
        };
        self.entries.iter().map(entry).collect()
    }

    /// Compares this build with the content of a file.
    #[cfg(feature = "internals")]
    pub(crate) fn edits(&self, file: &[u8]) -> Result<Report, InvalidLine> {
        Ok(self.report(&file::read(file)?))
    }

    fn report(&self, entries: &[Entry]) -> Report {
        let mut report =
            Report { edits: Vec::from_iter(check_definitions().err().map(str::to_owned)), notes: Vec::new() };
        let mut add = |kind: Kind, name: &str, findings: Vec<Finding>| {
            for Finding { severity, path, text } in findings {
                let lines = if severity == Severity::Fault { &mut report.edits } else { &mut report.notes };
                let line = format!("{} {name}: {text}", kind.word());
                if !path.is_some_and(|path| self.allowed.contains(&path)) && !lines.contains(&line) {
                    lines.push(line);
                }
            }
        };
        for entry in entries {
            let findings = match self.entries.get(&(entry.kind, entry.name.clone())) {
                Some(own) => differences(entry, own),
                None if entry.usage == Usage::Earlier => Vec::new(),
                None => vec![Finding::fault("it is missing in this build".to_owned())],
            };
            add(entry.kind, &entry.name, findings);
        }
        for ((kind, name), own) in &self.entries {
            add(*kind, name, own.shape.iter().flat_map(blind_spots).collect());
        }
        report
    }
}

/// Returns `None` if the file does not exist. An empty file has no first line, and is invalid.
fn read(path: &Path) -> Result<Option<Vec<Entry>>, ShapesError> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| ShapesError::io(path, &error))?,
    };
    let invalid = |InvalidLine { number, reason }| ShapesError::Invalid { path: path.into(), line: number, reason };
    file::read(&bytes).map(Some).map_err(invalid)
}

/// The content of a new file.
impl fmt::Display for Shapes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&file::text(&self.own_entries()))
    }
}

impl fmt::Debug for Shapes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.entries.keys()).finish()
    }
}
