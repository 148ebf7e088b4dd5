#![allow(unused)]

struct Room;
struct Generic<T>(T);
struct EntityContext;

#[distribute::entity(tag = "chat.room")]
impl Room {
    fn unknown_option(&self) {}
}

#[distribute::entity]
impl Room {}

#[distribute::entity]
impl<T> Generic<T> {
    fn generic(&self) {}
}

#[distribute::entity]
impl Room {
    const CONSTANT: u8 = 1;
}

#[distribute::entity]
impl Room {
    fn consumes(self) {}
}

#[distribute::entity]
impl Room {
    fn borrows(&mut self, line: &str) {}
}

#[distribute::entity]
impl Room {
    fn late_context(&mut self, line: String, context: &EntityContext) {}
}

#[distribute::entity]
impl Room {
    fn activated(&mut self, argument: u8) {}
}

fn main() {}
