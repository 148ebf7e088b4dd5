//! Random types, their edits, and their values.

use fastrand::Rng;

const SCALARS: [&str; 7] = ["u8", "u32", "i64", "bool", "String", "std::net::IpAddr", "uuid::Uuid"];

#[derive(Clone)]
pub(crate) enum Type {
    Scalar(&'static str),
    /// A message that may get a second version.
    Price,
    /// A `serde_json::Value` with the values of a type.
    Any(Box<Self>),
    Option(Box<Self>),
    List(Box<Self>),
    Map(Box<Self>),
    Pair(Box<[Self; 2]>),
    Item(Item),
}

#[derive(Clone)]
pub(crate) struct Item {
    pub(crate) id: u32,
    pub(crate) kind: Kind,
    pub(crate) is_message: bool,
    pub(crate) members: Vec<Member>,
    /// Whether an enum has a variant with `#[serde(other)]`.
    pub(crate) has_other: bool,
    pub(crate) removed: Vec<String>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Kind {
    Struct,
    Enum,
    Tagged,
    Untagged,
}

/// The name of a field is `f` and a number, and that of a variant `V` and a number. No number occurs twice.
#[derive(Clone)]
pub(crate) struct Member {
    pub(crate) name: String,
    pub(crate) alias: Option<String>,
    pub(crate) role: Role,
    /// `None` for a variant without content.
    pub(crate) ty: Option<Type>,
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Role {
    /// A field that no edit changes, so that the variants of an untagged enum stay distinct.
    Key,
    Plain,
    Default,
    SkippedIfNone,
    Flattened,
}

/// The edit of `Price`. Its second version has cents in place of euros.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Price {
    Unchanged,
    NewName,
    SameName,
}

pub(crate) struct Case {
    /// Of the old and the new build.
    pub(crate) types: [Type; 2],
    pub(crate) price: Price,
    pub(crate) has_rename: bool,
}

impl Type {
    pub(crate) fn children(&self) -> Vec<&Self> {
        match self {
            Self::Scalar(_) | Self::Price | Self::Any(_) => Vec::new(),
            Self::Option(inner) | Self::List(inner) | Self::Map(inner) => vec![inner],
            Self::Pair(pair) => pair.iter().collect(),
            Self::Item(item) => item.members.iter().flat_map(|member| &member.ty).collect(),
        }
    }

    fn contains(&self, is_wanted: fn(&Self) -> bool) -> bool {
        is_wanted(self) || self.children().iter().any(|child| child.contains(is_wanted))
    }

    fn visit_items(&mut self, visit: &mut dyn FnMut(&mut Item)) {
        match self {
            Self::Scalar(_) | Self::Price | Self::Any(_) => {}
            Self::Option(inner) | Self::List(inner) | Self::Map(inner) => inner.visit_items(visit),
            Self::Pair(pair) => pair.iter_mut().for_each(|part| part.visit_items(visit)),
            Self::Item(item) => {
                item.members.iter_mut().flat_map(|member| &mut member.ty).for_each(|ty| ty.visit_items(visit));
                visit(item);
            }
        }
    }

    /// Returns whether serde reads it from a buffer of its own.
    fn is_buffered(&self) -> bool {
        let Self::Item(item) = self else { return false };
        matches!(item.kind, Kind::Tagged | Kind::Untagged) || item.members.iter().any(|it| it.role == Role::Flattened)
    }
}

pub(crate) struct Generator {
    random: Rng,
    last_id: u32,
}

impl Generator {
    pub(crate) fn new(random: Rng) -> Self {
        Self { random, last_id: 0 }
    }

    fn id(&mut self) -> u32 {
        self.last_id += 1;
        self.last_id
    }

    fn scalar(&mut self) -> Type {
        Type::Scalar(self.random.choice(SCALARS).unwrap())
    }

    fn ty(&mut self, depth: u32) -> Type {
        match self.random.u8(..if depth == 0 { 3 } else { 12 }) {
            0 | 1 => self.scalar(),
            2 => Type::Price,
            3 => Type::Option(self.item(depth).into()),
            4 => Type::List(self.ty(depth).into()),
            5 => Type::Map(self.ty(depth).into()),
            6 => Type::Pair([self.scalar(), self.ty(depth)].into()),
            _ => self.item(depth),
        }
    }

    fn item(&mut self, depth: u32) -> Type {
        let kind = self.random.choice([Kind::Enum, Kind::Tagged, Kind::Untagged]).unwrap();
        if self.random.u8(..3) > 0 {
            return self.structure(depth - 1, true);
        }
        let members = (0..2).map(|_| self.variant(kind != Kind::Untagged, depth - 1)).collect();
        let has_other = kind != Kind::Untagged && self.random.bool();
        Type::Item(Item { has_other, ..self.new_item(kind, members) })
    }

    fn new_item(&mut self, kind: Kind, members: Vec<Member>) -> Item {
        Item { id: self.id(), kind, is_message: self.random.bool(), members, has_other: false, removed: Vec::new() }
    }

    fn structure(&mut self, depth: u32, may_flatten: bool) -> Type {
        let key = self.scalar();
        let mut members = vec![self.field(Role::Key, key)];
        for _ in 0..self.random.u8(1..3) {
            let member = if self.random.u8(..4) == 0 { self.optional_field() } else { self.plain_field(depth) };
            members.push(member);
        }
        if may_flatten && self.random.u8(..6) == 0 {
            let ty = if self.random.bool() { Type::Price } else { self.structure(0, false) };
            members.push(self.field(Role::Flattened, ty));
        }
        Type::Item(self.new_item(Kind::Struct, members))
    }

    fn field(&mut self, role: Role, ty: Type) -> Member {
        Member { name: format!("f{}", self.id()), alias: None, role, ty: Some(ty) }
    }

    fn plain_field(&mut self, depth: u32) -> Member {
        let ty = self.ty(depth);
        self.field(Role::Plain, ty)
    }

    fn optional_field(&mut self) -> Member {
        let option = Type::Option(self.scalar().into());
        match self.random.u8(..3) {
            0 => self.field(Role::Plain, option),
            1 => self.field(Role::SkippedIfNone, option),
            _ => self.field(Role::Default, Type::Scalar("u32")),
        }
    }

    fn variant(&mut self, may_be_empty: bool, depth: u32) -> Member {
        let ty = (!may_be_empty || self.random.u8(..3) > 0).then(|| self.structure(depth, true));
        Member { name: format!("V{}", self.id()), alias: None, role: Role::Plain, ty }
    }

    pub(crate) fn case(&mut self) -> Case {
        let old = self.item(2);
        let mut new = old.clone();
        let mut has_rename = false;
        for _ in 0..self.random.u8(1..4) {
            let mut ids = Vec::new();
            new.visit_items(&mut |item| ids.push(item.id));
            let id = self.random.choice(ids).unwrap();
            new.visit_items(&mut |item| match item.kind {
                _ if item.id != id => {}
                Kind::Struct => self.edit_struct(item, &mut has_rename),
                _ => self.edit_enum(item),
            });
        }
        let price = match self.random.bool() && !new.contains(|ty| matches!(ty, Type::Any(_))) {
            false => Price::Unchanged,
            true if [&old, &new].iter().any(|ty| ty.contains(Type::is_buffered)) => Price::NewName,
            true => self.random.choice([Price::NewName, Price::SameName, Price::SameName]).unwrap(),
        };
        Case { types: [old, new], price, has_rename }
    }

    fn edit_struct(&mut self, item: &mut Item, has_rename: &mut bool) {
        let at = self.random.usize(..item.members.len());
        let member = &mut item.members[at];
        let is_plain = member.role == Role::Plain;
        let is_named = !matches!(member.role, Role::Key | Role::Flattened) && member.alias.is_none();
        let ty = member.ty.as_mut().unwrap();
        match self.random.u8(..12) {
            0 if is_named => drop(item.members.remove(at)),
            1 if is_named => item.removed.push(item.members.remove(at).name),
            2 if is_named && !std::mem::replace(has_rename, true) => {
                member.alias = Some(member.name.clone());
                member.name += "_alias";
            }
            3 if is_named => member.name = format!("f{}", self.id()),
            4 if is_plain => *ty = self.scalar(),
            5 if is_plain && !matches!(ty, Type::Option(_) | Type::Any(_)) => *ty = Type::Option(ty.clone().into()),
            6 if is_plain => *ty = Type::Any(ty.clone().into()),
            7 => {
                let flattened = self.structure(0, false);
                item.members.push(self.field(Role::Flattened, flattened));
            }
            8 => item.members.insert(at, self.plain_field(0)),
            9 => self.random.shuffle(&mut item.members),
            _ => item.members.insert(at, self.optional_field()),
        }
    }

    fn edit_enum(&mut self, item: &mut Item) {
        match self.random.u8(..4) {
            0 => item.members.reverse(),
            1 if item.kind == Kind::Enum && !item.has_other => item.kind = Kind::Tagged,
            _ => {
                let mut variant = self.variant(item.kind != Kind::Untagged, 0);
                // Unlike serde_json, the library would also take a variant with content for the other one.
                variant.ty.take_if(|_| item.kind == Kind::Enum && item.has_other);
                item.members.insert(0, variant);
            }
        }
    }

    pub(crate) fn json(&mut self, ty: &Type, price: Price) -> String {
        let random = &mut self.random;
        let len = random.usize(..3);
        match ty {
            Type::Scalar("u8") => random.u8(..).to_string(),
            Type::Scalar("u32") => (random.u32(..) >> random.u32(..32)).to_string(),
            Type::Scalar("i64") => (random.i64(..) >> random.u32(..64)).to_string(),
            Type::Scalar("bool") => random.bool().to_string(),
            Type::Scalar("String") => format!("{:?}", random.choice(["", "tea", "7", "10.0.0.1"]).unwrap()),
            Type::Scalar("uuid::Uuid") => format!("\"{:08x}-0000-4000-8000-00000000abcd\"", random.u32(..)),
            Type::Scalar(_) => format!("\"{}{}\"", random.choice(["10.0.0.", "fd00::"]).unwrap(), random.u8(1..)),
            Type::Any(inner) => self.json(inner, price),
            Type::Option(_) if len == 0 => "null".to_owned(),
            Type::Option(inner) => self.json(inner, price),
            Type::List(inner) => format!("[{}]", Vec::from_iter((0..len).map(|_| self.json(inner, price))).join(",")),
            Type::Map(inner) => {
                object((0..len).map(|key| format!("\"key {key}\":{}", self.json(inner, price))).collect())
            }
            Type::Pair(pair) => format!("[{},{}]", self.json(&pair[0], price), self.json(&pair[1], price)),
            Type::Price | Type::Item(Item { kind: Kind::Struct, .. }) => object(self.entries(ty, price)),
            Type::Item(item) => {
                let Member { name, ty, .. } = random.choice(&item.members).unwrap();
                let mut entries = ty.as_ref().map_or_else(Vec::new, |ty| self.entries(ty, price));
                match item.kind {
                    Kind::Enum if ty.is_none() => return format!("{name:?}"),
                    Kind::Enum => entries = vec![format!("{name:?}:{}", object(entries))],
                    Kind::Tagged => entries.push(format!("\"type\":{name:?}")),
                    _ => {}
                }
                object(entries)
            }
        }
    }

    fn entries(&mut self, ty: &Type, price: Price) -> Vec<String> {
        let Type::Item(item) = ty else {
            let name = if price == Price::NewName { "cents" } else { "amount" };
            return vec![format!("{name:?}:{}", self.random.u8(1..))];
        };
        let entries = item.members.iter().flat_map(|Member { name, role, ty, .. }| match role {
            Role::Flattened => self.entries(ty.as_ref().unwrap(), price),
            _ => vec![format!("{name:?}:{}", self.json(ty.as_ref().unwrap(), price))],
        });
        entries.collect()
    }
}

fn object(entries: Vec<String>) -> String {
    format!("{{{}}}", entries.join(","))
}
