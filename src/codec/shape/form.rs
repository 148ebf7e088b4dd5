//! A shape as a tree, for a tool that shows types.
#![allow(missing_docs, reason = "the items are hidden")]

use super::notes::Note;
use super::{Member, Part, PartId, Shape};

/// Limits of a tree. A shape from a peer may refer to each part many times.
const MAX_DEPTH: usize = 64;
const MAX_SIZE: usize = 100_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Form {
    /// The type has no shape, or reads any value.
    Any,
    /// The type contains itself here, or is too large.
    Omitted,
    Scalar(&'static str),
    Option(Box<Self>),
    List(Box<Self>),
    Map(Box<Self>, Box<Self>),
    Tuple(Vec<Self>),
    Struct(Vec<Field>),
    Enum(Vec<Field>),
}

/// A field, variant or argument.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    pub name: String,
    /// The name and its aliases.
    pub names: Vec<String>,
    pub form: Form,
}

impl Shape {
    /// Returns the form of a part. Each position selects a field, variant or element, or with 0 the values of a collection.
    pub(crate) fn form_at(&self, positions: &[usize]) -> Form {
        let part = positions.iter().try_fold(0, |id, position| self.child(id, *position));
        part.map_or(Form::Any, |id| Builder { shape: self, open: Vec::new(), size: 0 }.form(id))
    }

    fn child(&self, mut id: PartId, position: usize) -> Option<PartId> {
        for _ in 0..MAX_DEPTH {
            match &self.parts[id] {
                Part::Option(content) | Part::Message { content, .. } => id = *content,
                Part::Tuple(parts) if parts.len() == 1 && self.has(id, Note::Boxed) => id = parts[0],
                Part::List(entry) if self.is_map(id) => return self.parts[*entry].children().nth(1),
                part => return part.children().nth(position),
            }
        }
        None
    }

    /// Returns the arguments, if this is the request of a service.
    pub(crate) fn argument_forms(&self) -> Option<Vec<Field>> {
        self.arguments.as_ref()?;
        let mut builder = Builder { shape: self, open: Vec::new(), size: 0 };
        Some(self.argument_fields().iter().map(|member| builder.field(&member.names[0], member)).collect())
    }
}

struct Builder<'a> {
    shape: &'a Shape,
    open: Vec<PartId>,
    /// Number of parts, and of bytes in names.
    size: usize,
}

impl Builder<'_> {
    fn form(&mut self, id: PartId) -> Form {
        self.size += 1;
        if self.size > MAX_SIZE || self.open.len() == MAX_DEPTH || self.open.contains(&id) {
            return Form::Omitted;
        }
        self.open.push(id);
        let shape = self.shape;
        let form = match &shape.parts[id] {
            Part::Hole => Form::Any,
            Part::Scalar(scalar) => Form::Scalar(scalar.name()),
            Part::Option(content) => Form::Option(self.form(*content).into()),
            Part::List(entry) if shape.is_map(id) => {
                let fields = shape.parts[*entry].members();
                Form::Map(self.form(fields[0].part).into(), self.form(fields[1].part).into())
            }
            Part::List(element) => Form::List(self.form(*element).into()),
            Part::Tuple(parts) if parts.len() == 1 && shape.has(id, Note::Boxed) => self.form(parts[0]),
            Part::Tuple(parts) => Form::Tuple(parts.iter().map(|part| self.form(*part)).collect()),
            Part::Struct(_) => Form::Struct(self.fields(id)),
            Part::Enum { .. } => Form::Enum(self.fields(id)),
            Part::Message { content, .. } => self.form(*content),
        };
        self.open.pop();
        form
    }

    fn fields(&mut self, id: PartId) -> Vec<Field> {
        let shape = self.shape;
        let members = shape.parts[id].members().iter().enumerate();
        members.map(|(at, member)| self.field(shape.written_name(id, at), member)).collect()
    }

    fn field(&mut self, name: &str, member: &Member) -> Field {
        self.size += member.names.iter().map(|name| 1 + name.len()).sum::<usize>();
        Field { name: name.to_owned(), names: member.names.clone(), form: self.form(member.part) }
    }
}
