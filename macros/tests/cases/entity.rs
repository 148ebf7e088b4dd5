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

#[distribute::entity]
impl Room {
    fn borrows_inside(&self, line: Option<&str>) {}
}

#[distribute::entity]
impl Room {
    fn dynamic_error(&self) -> anyhow::Result<u8> {
        Ok(0)
    }
}

#[distribute::entity]
impl Room {
    fn helper(&self) -> Option<&u8> {
        None
    }
}

#[distribute::entity]
impl Room {
    #[timer(self.expires)]
    fn without_at(&mut self) {}
}

#[distribute::entity]
impl Room {
    #[timer(at = None)]
    fn timer_with_argument(&mut self, line: String) {}
}

mod anyhow {
    pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
}

fn main() {}

extern crate distribute_macros as distribute;
