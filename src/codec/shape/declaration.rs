//! Encoded shapes, with the results of comparing them.

use std::fmt;
use std::sync::{Arc, OnceLock};

use sha2::{Digest, Sha256};

use super::notes::Note;
use super::{MAX_SHAPE_SIZE, Plan, Shape};
use crate::error::CodecError;
use crate::id::Source;
use crate::util::budget::{MemoryBudget, MemoryShare};

/// First byte of the hash that replaces a large shape. No shape starts with it, because it has at least one part.
const DIGEST: u8 = 0;

/// Shape as it is sent. It is only decoded if it differs from the shape of an own type.
pub(crate) struct Declaration {
    bytes: Box<[u8]>,
    /// List with at most two entries for each own type. Reading it takes no lock.
    compared: OnceLock<Box<Compared>>,
    /// Budget for plans, if a peer has declared the shape.
    budget: OnceLock<(Arc<MemoryBudget>, Source)>,
    of_0_1: OnceLock<[Arc<Self>; 2]>,
}

/// Part that an own type has in a comparison, with its address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    Reader(usize),
    Writer(usize),
}

/// A plan, none if the shapes are equal, or the reason why no body can be read.
type Comparison = Result<Option<Plan>, CodecError>;

struct Compared {
    role: Role,
    comparison: Comparison,
    _memory: Option<MemoryShare>,
    next: OnceLock<Box<Self>>,
}

impl Declaration {
    /// Copies the bytes of a peer, so that they do not keep their packet in memory.
    pub(crate) fn new(bytes: &[u8]) -> Self {
        Self { bytes: bytes.into(), compared: OnceLock::new(), budget: OnceLock::new(), of_0_1: OnceLock::new() }
    }

    /// Declares a shape. One that is too large loses notes, or is replaced by its hash so that only equal shapes are read.
    pub(crate) fn of(shape: &Shape) -> Self {
        let choices: [fn(&Note) -> bool; 4] = [
            |_| true,
            |note| *note == Note::Strict || *note >= Note::Complete,
            |note| matches!(note, Note::Strict | Note::Complete),
            |_| false,
        ];
        let mut encodings = choices.into_iter().map(|is_kept| shape.with_notes(is_kept).encode());
        let digest = || [&[DIGEST], &Sha256::digest(shape.encode_with(None))[..]].concat();
        Self::new(&encodings.find(|bytes| bytes.len() <= MAX_SHAPE_SIZE).unwrap_or_else(digest))
    }

    /// Returns this shape of an own type without the notes that version 0.1 lacks.
    pub(crate) fn of_0_1(&self, is_strict: bool) -> &Arc<Self> {
        let declare = |is_strict| match Shape::decode(&self.bytes) {
            Ok(shape) => Self::of(&shape.with_notes(|note| *note < Note::Complete).with_strictness(is_strict)),
            Err(_) => Self::new(&self.bytes),
        };
        &self.of_0_1.get_or_init(|| [false, true].map(declare).map(Arc::new))[usize::from(is_strict)]
    }

    pub(super) fn is_digest(bytes: &[u8]) -> bool {
        bytes.first() == Some(&DIGEST)
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Takes the memory of all later plans from a budget.
    pub(crate) fn charge_to(&self, budget: &Arc<MemoryBudget>, source: Source) {
        self.budget.get_or_init(|| (budget.clone(), source));
    }

    /// Returns whether the first comparison had this role, and found no difference. That is the usual case.
    #[inline]
    pub(crate) fn is_known_as(&self, role: Role) -> bool {
        self.compared.get().is_some_and(|first| first.role == role && matches!(first.comparison, Ok(None)))
    }

    /// Returns the result of the comparison with an own type. Runs `compare` only the first time.
    #[inline]
    pub(crate) fn compared(&self, role: Role, compare: impl Fn() -> Comparison) -> &Comparison {
        let mut entry = &self.compared;
        loop {
            let compared = entry.get_or_init(|| self.keep(role, compare()));
            if compared.role == role {
                return &compared.comparison;
            }
            entry = &compared.next;
        }
    }

    #[cold]
    fn keep(&self, role: Role, mut comparison: Comparison) -> Box<Compared> {
        let mut memory = None;
        if let (Ok(Some(plan)), Some((budget, source))) = (&comparison, self.budget.get()) {
            memory = budget.try_take(*source, plan.memory());
            if memory.is_none() {
                let reason = "the shapes differ, and the host of the sender has used up its memory for shapes".into();
                comparison = Err(CodecError::Mismatch { path: crate::codec::path::WHOLE_VALUE.into(), reason });
            }
        }
        Box::new(Compared { role, comparison, _memory: memory, next: OnceLock::new() })
    }
}

impl PartialEq for Declaration {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Declaration {}

impl std::hash::Hash for Declaration {
    /// Hashes only the length. The tag of the schema nearly always decides.
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.bytes.len().hash(state);
    }
}

impl fmt::Debug for Declaration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Declaration({} bytes)", self.bytes.len())
    }
}
