//! Reads a named body.
//!
//! The body describes itself, and may differ from the declared shape, which is that of bincode. A plan therefore only adds
//! to the rules of serde_json where it fits the tokens: renames, older versions, and the order of arguments.

use super::body::{Body, Place};
use super::plan::{Access, Link, Links, Missing, NO_PLAN, Op, OpId, Plan};
use crate::codec::cbor::{self, Input, malformed};
use crate::codec::cold::{Arena, Key, Names, Request, Source, Start, TypeOf, Want, too_many_elements};
use crate::codec::json;
use crate::codec::path::Step;
use crate::codec::stop::Stop;
use crate::codec::token::{Scalar, Selector, Simple, Token};
use crate::error::CodecError;

/// Maximum number of messages, boxes and options directly around one value.
const MAX_WRAPPERS: usize = 32;

const REGROUPED: &str = "its fields have moved into or out of a struct, which a named body cannot follow; \
                         use `#[serde(flatten)]`, or increase the version";

pub(super) struct Named<'a> {
    plan: &'a Plan,
    input: Input<'a>,
    /// Present while `input` has the content of a `RawValue`.
    json: Option<OpenJson<'a>>,
    /// `None` for a body of the reader's own type.
    arena: Option<&'a Arena>,
    open: Vec<Open<'a>>,
    next: Next<'a>,
    /// Name of the message that the next value is.
    message: &'a str,
    /// Field that the plan has refused.
    refused: &'a str,
}

struct OpenJson<'a> {
    /// The body after the `RawValue`.
    rest: Input<'a>,
    /// Length of the converted content.
    len: usize,
    texts: json::Texts<'a>,
}

#[derive(Clone, Copy)]
enum Next<'a> {
    /// The last value was read.
    Nothing,
    Body(Option<OpId>),
    /// A null that is not in the body.
    Null(Option<OpId>),
    Name(&'a str),
}

struct Open<'a> {
    op: Option<&'a Op>,
    /// The reader's names, if the keys are fields or variants.
    names: Option<Names>,
    is_map: bool,
    /// Whether the body has more of this value, at least its end.
    is_in_body: bool,
    /// Number of started elements.
    count: usize,
    /// The value after the current key.
    value: Next<'a>,
    /// The reader's fields that the body lacks.
    missing: &'a [Missing],
    message: &'a str,
    step: Step<'a>,
}

fn op_of(link: Option<&Link>) -> Option<OpId> {
    Some(link?.to?.1)
}

/// Returns the link of a member that the body names, and the name for the reader.
fn find<'a>(links: &'a Links, known: Names, name: &'a str) -> (Option<&'a Link>, &'a str) {
    match links.by_name.get(name).map(|at| &links.all[*at]) {
        Some(link) if link.to.is_some() && !known.contains(&name) => (Some(link), &link.name),
        link => (link, name),
    }
}

impl<'a> Named<'a> {
    pub(super) fn plain(body: &'a [u8]) -> Self {
        Self {
            plan: &NO_PLAN,
            input: Input(body),
            json: None,
            arena: None,
            open: Vec::new(),
            next: Next::Body(None),
            message: "",
            refused: "",
        }
    }

    pub(super) fn new(plan: &'a Plan, body: &'a [u8], mut arena: &'a Arena) -> Result<Self, Stop> {
        let mut named = Self { plan, next: Next::Body(plan.ops.first().map(|_| 0)), ..Self::plain(body) };
        if let Some(Op::Fields(fields)) = plan.ops.first().filter(|_| plan.has_arguments) {
            named.input = Input(Arena::keep(&mut arena, reorder_arguments(body, &fields.links.all, fields.len)?));
            if fields.access == Access::Bare {
                named.next = Next::Body(fields.links.all.iter().find_map(|link| op_of(Some(link))));
            }
        }
        named.arena = Some(arena);
        Ok(named)
    }

    /// Continues with the content of a `RawValue`, if that comes next.
    #[inline]
    fn open_json(&mut self, request: &Request) -> Result<(), Stop> {
        let mut rest = self.input;
        let Some(json) = rest.take_json() else { return Ok(()) };
        let (Next::Body(_), Some(arena)) = (self.next, &mut self.arena) else { return Ok(()) };
        // The content of an option may be a `RawValue`, which gets the exact text.
        let is_raw = request.value.is_some_and(|value| value().name.ends_with("::RawValue>>"));
        if request.want != Want::Option || json == "null" && !is_raw {
            let (body, texts) = json::to_named(json)?;
            self.json = Some(OpenJson { rest, len: body.len(), texts });
            self.input = Input(Arena::keep(arena, body));
        }
        Ok(())
    }

    #[inline]
    fn close_json(&mut self) {
        if self.input.0.is_empty()
            && let Some(json) = self.json.take()
        {
            self.input = json.rest;
        }
    }

    fn push(&mut self, request: &Request, op: Option<&'a Op>, is_map: bool, is_in_body: bool) -> &mut Open<'a> {
        let names = if let Want::Struct(names) | Want::Enum(names) = request.want { Some(names) } else { None };
        let missing = if let (Some(Op::Fields(fields)), true) = (op, is_map) { &fields.missing[..] } else { &[] };
        let message = match std::mem::take(&mut self.message) {
            "" if self.plan.ops.is_empty() && request.name != "Result" => request.name,
            message => message,
        };
        let step = Step::Member("");
        self.open.push(Open { op, names, is_map, is_in_body, count: 0, value: Next::Nothing, missing, message, step });
        self.open.last_mut().expect("it was just added")
    }

    /// Reads the name of a variant whose first token was `token`.
    fn variant(&mut self, request: &Request, token: Token<'a>, op: &'a Op) -> Result<Token<'a>, Stop> {
        let (Want::Enum(known), Op::Enum { variants, other, .. }) = (request.want, op) else { return Err(malformed()) };
        let has_content = token == Token::Map;
        let Token::Text(name) = (if has_content { self.input.token()? } else { token }) else {
            return Err(malformed());
        };
        let (link, name) = find(variants, known, name);
        let content = op_of(link);
        self.next = if !has_content {
            // The variant may have gained optional fields.
            if !content.is_some_and(|op| matches!(self.plan.ops[op], Op::Fields(_))) {
                return Ok(Token::Text(name));
            }
            Next::Null(content)
        } else if other.is_some() && !known.contains(&name) {
            self.input.skip()?;
            Next::Null(None)
        } else {
            Next::Body(content)
        };
        let step = Step::Member(if known.contains(&name) { name } else { "" });
        self.push(request, None, true, has_content).step = step;
        Ok(Token::Variant(Selector::Name(name)))
    }

    #[inline(never)]
    fn skip_wrappers(&mut self) -> Result<Start<'a>, Stop> {
        let Next::Body(Some(id)) = &mut self.next else { return Ok(Start::Tokens) };
        for _ in 0..MAX_WRAPPERS {
            match &self.plan.ops[*id] {
                Op::Named(name, content) => {
                    *id = *content;
                    if self.message.is_empty() {
                        self.message = name;
                    }
                }
                Op::Unwrap { content, .. } => *id = *content,
                &Op::Upgrade { content, version, convert } => {
                    *id = content;
                    return Ok(Start::Older { convert, version });
                }
                Op::Refuse { field, reason } => {
                    self.refused = field;
                    return Err(Stop::mismatch(reason));
                }
                Op::Fields(fields) if fields.is_regrouped => return Err(Stop::mismatch(REGROUPED)),
                _ => return Ok(Start::Tokens),
            }
        }
        Err(CodecError::TooDeep.into())
    }

    /// Starts the next element or entry if neither a plan nor the names of a struct apply to it.
    #[inline(always)]
    fn start_plain_part(&mut self) -> bool {
        let Some(open @ Open { op: None, names: None, is_in_body: true, value: Next::Nothing, .. }) =
            self.open.last_mut()
        else {
            return false;
        };
        if !matches!(self.next, Next::Nothing) || self.json.is_some() || self.input.is_at_end() {
            return false;
        }
        self.message = "";
        self.next = Next::Body(open.start_element(self.plan));
        true
    }

    #[inline(never)]
    fn start_any_part(&mut self) -> Result<bool, Stop> {
        self.end_value()?;
        let open = self.open.last_mut().ok_or_else(malformed)?;
        // A visitor may ask for the next key without the value.
        if let Next::Body(_) = open.value {
            return Err(Stop::mismatch("expected no value"));
        }
        open.step = Step::Member("");
        while open.is_in_body && !self.input.take_end() {
            let Some(known) = open.names.filter(|_| open.is_map) else {
                self.next = Next::Body(open.start_element(self.plan));
                return Ok(true);
            };
            let Token::Text(mut name) = self.input.token()? else {
                // No field has such a key.
                return Err(Stop::mismatch("expected struct, found map"));
            };
            let mut link = None;
            if let Some(Op::Fields(fields)) = open.op {
                (link, name) = find(&fields.links, known, name);
                if link.is_some_and(|link| link.to.is_none()) && !fields.is_closed {
                    self.input.skip()?;
                    continue;
                }
            }
            self.next = Next::Name(name);
            open.value = Next::Body(op_of(link));
            open.step = Step::Member(name);
            return Ok(true);
        }
        open.is_in_body = false;
        while let Some(field) = open.missing.split_off_first() {
            if field.is_supplied() {
                self.next = Next::Name(&field.names[0]);
                open.value = Next::Null(None);
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns an error if the reader has not asked for the last value, so that its bytes would be taken for the next one.
    #[inline]
    fn end_value(&mut self) -> Result<(), Stop> {
        self.close_json();
        self.message = "";
        if let Next::Body(_) = self.next { Err(Stop::mismatch("expected no value")) } else { Ok(()) }
    }
}

/// Returns a request with the arguments of the reader. Without any it is null, and with one it is no list.
fn reorder_arguments(body: &[u8], links: &[Link], len: usize) -> Result<Vec<u8>, Stop> {
    let mut input = Input(body);
    if links.len() != 1 && input.token()? != if links.is_empty() { Token::Null } else { Token::List } {
        return Err(malformed());
    }
    let mut arguments = vec![&[cbor::NULL][..]; len.max(1)];
    for link in links {
        let bytes = input.skip()?;
        link.to.inspect(|(at, _)| arguments[*at] = bytes);
    }
    if links.len() > 1 && !input.take_end() || !input.0.is_empty() {
        return Err(malformed());
    }
    if len > 1 {
        arguments.insert(0, &[cbor::LIST]);
        arguments.push(&[cbor::END]);
    }
    Ok(arguments.concat())
}

impl<'a> Source<'a> for Named<'a> {
    fn is_human_readable(&self) -> bool {
        true
    }

    #[inline]
    fn start(&mut self, _: Option<TypeOf>) -> Result<Start<'a>, Stop> {
        if let Next::Body(Some(_)) = self.next { self.skip_wrappers() } else { Ok(Start::Tokens) }
    }

    fn value(&mut self, request: &Request) -> Result<Token<'a>, Stop> {
        let want = request.want;
        if let Want::Newtype = want {
            return Ok(Token::Some);
        }
        self.open_json(request)?;
        let (token, op) = match std::mem::replace(&mut self.next, Next::Nothing) {
            Next::Nothing => return Err(malformed()),
            Next::Name(name) => return Ok(Token::Text(name)),
            Next::Null(op) => (Token::Null, op),
            Next::Body(op) if matches!(want, Want::Option) && !self.input.is_at_null() => (Token::Some, op),
            Next::Body(op) if self.json.is_some() && want == Want::Any => (self.input.token()?.within_64_bits(), op),
            Next::Body(op) => (self.input.token()?, op),
        };
        let op = op.map(|id| &self.plan.ops[id]);
        match (token, want, op) {
            (Token::Some, _, Some(Op::Option(content) | Op::Some(content))) => self.next = Next::Body(Some(*content)),
            (Token::Some, ..) => self.next = Next::Body(None),
            (Token::Text(_) | Token::Map, Want::Enum(_), Some(op @ Op::Enum { .. })) => {
                return self.variant(request, token, op);
            }
            // A unit has become a struct, or the reverse.
            (Token::Null, Want::Struct(_), Some(Op::Fields(fields))) if fields.links.all.is_empty() => {
                self.push(request, op, true, false);
                return Ok(Token::Map);
            }
            (Token::Map, Want::Scalar(Scalar::Unit), Some(Op::Fields(_))) => {
                while !self.input.take_end() {
                    self.input.skip()?;
                }
                return Ok(Token::Null);
            }
            (Token::List, ..) => _ = self.push(request, op, false, true),
            (Token::Map, ..) => _ = self.push(request, op, true, true),
            _ => {}
        }
        Ok(token)
    }

    fn take_simple(&mut self) -> Option<Simple<'a>> {
        let Next::Body(_) = self.next else { return None };
        let simple = self.input.take_simple()?;
        self.next = Next::Nothing;
        Some(simple)
    }

    #[inline]
    fn next(&mut self) -> Result<bool, Stop> {
        Ok(self.start_plain_part() || self.start_any_part()?)
    }

    fn next_key(&mut self) -> Result<Key<'a>, Stop> {
        if self.start_plain_part() {
            return Ok(Key::Started);
        }
        Ok(if self.start_any_part()? { self.name().map_or(Key::Value, Key::Name) } else { Key::End })
    }

    fn take_json(&mut self) -> Option<&'a str> {
        let Next::Body(_) = self.next else { return None };
        let json = match &self.json {
            None => self.input.take_json()?,
            Some(OpenJson { len, texts, .. }) => {
                let at = texts.binary_search_by_key(&(len - self.input.0.len()), |(position, _)| *position).ok()?;
                self.input.skip().ok()?;
                texts[at].1
            }
        };
        self.next = Next::Nothing;
        Some(json)
    }

    fn name(&self) -> Option<&'a str> {
        if let Next::Name(name) = self.next { Some(name) } else { None }
    }

    #[inline]
    fn after_key(&mut self) -> Result<(), Stop> {
        self.end_value()?;
        self.next = std::mem::replace(&mut self.open.last_mut().ok_or_else(malformed)?.value, Next::Nothing);
        Ok(())
    }

    fn close(&mut self) -> Result<(), Stop> {
        self.end_value()?;
        let open = self.open.pop().ok_or_else(malformed)?;
        if open.is_in_body && !self.input.take_end() {
            self.message = open.message;
            return Err(too_many_elements());
        }
        Ok(())
    }
}

impl Open<'_> {
    /// Starts an element or an entry. Returns the operation of the element or the key.
    #[inline(always)]
    fn start_element(&mut self, plan: &Plan) -> Option<OpId> {
        let at = self.count;
        self.count += 1;
        // Without an operation, a map is usually a struct with `flatten` or `tag`.
        if !self.is_map || self.op.is_some_and(|op| matches!(op, Op::List(_))) {
            self.step = Step::Element;
        }
        if self.is_map {
            let entry = if let Some(Op::List(entry)) = self.op { plan.ops[*entry].links() } else { &[] };
            self.value = Next::Body(op_of(entry.get(1)));
            return op_of(entry.first());
        }
        match self.op? {
            Op::List(element) => Some(*element),
            // The elements of the body have the reader's order.
            op if plan.has_arguments && std::ptr::eq(op, &plan.ops[0]) => {
                op.links().iter().filter_map(|link| link.to).find(|(to, _)| *to == at).map(|(_, op)| op)
            }
            op => op.links().get(at)?.to.filter(|(to, _)| *to == at).map(|(_, op)| op),
        }
    }
}

impl<'a> Body<'a> for Named<'a> {
    fn finish(&mut self) -> Result<usize, Stop> {
        self.close_json();
        Ok(self.input.0.len())
    }

    fn place(&self) -> Place<'a> {
        let mut steps: Vec<_> = self.open.iter().flat_map(|open| [Step::Message(open.message), open.step]).collect();
        if let Some(Open { op: None, step: Step::Element, is_map: false, count: count @ 1.., .. }) = self.open.first() {
            steps[1] = Step::Position(count - 1);
        }
        steps.extend([Step::Message(self.message), Step::Member(self.refused)]);
        let fields = match self.open.last() {
            Some(Open { op: Some(Op::Fields(fields)), is_in_body: false, .. }) => Some(&**fields),
            _ => None,
        };
        Place { steps, fields, reason: None }
    }
}
