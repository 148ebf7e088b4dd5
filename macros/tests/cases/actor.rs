#![allow(unused)]

struct Counter;
struct Generic<T>(T);

#[distribute::actor(name = "a")]
impl Counter {
    fn unknown_option(&self) {}
}

#[distribute::actor]
impl Counter {}

#[distribute::actor]
impl Counter {
    async fn started(&mut self) {}
}

#[distribute::actor]
impl Drop for Counter {
    fn drop(&mut self) {}
}

#[distribute::actor]
impl<T> Generic<T> {
    fn generic(&self) {}
}

#[distribute::actor]
impl crate::Counter {
    fn path(&self) {}
}

#[distribute::actor]
impl Counter {
    const CONSTANT: u8 = 1;
}

#[distribute::actor]
impl Counter {
    fn new() -> Self {
        Self
    }
}

#[distribute::actor]
impl Counter {
    fn owned_self(self) {}
}

#[distribute::actor]
impl Counter {
    fn borrowed_argument(&self, a: &str) {}
}

#[distribute::actor]
impl Counter {
    fn pattern(&self, (a, b): (u8, u8)) {}
}

#[distribute::actor]
impl Counter {
    fn returns_self(&self) -> Option<Self> {
        None
    }
}

#[distribute::actor]
impl Counter {
    fn _2d(&self) {}
}

#[distribute::actor]
impl Counter {
    #[idempotent(true)]
    fn idempotent_with_argument(&self) {}
}

#[distribute::actor]
impl Counter {
    #[idempotent]
    async fn stopping(&mut self) {}
}

fn main() {}

extern crate distribute_macros as distribute;
