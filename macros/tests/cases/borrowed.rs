#![allow(unused)]

#[distribute::service]
trait ReturnsCow {
    async fn f(&self) -> std::borrow::Cow<'_, str>;
}

#[distribute::service]
trait HidesTheLifetime {
    async fn f(&self, text: Option<std::borrow::Cow<str>>);
}

#[distribute::service]
trait NamesTheLifetime {
    async fn f<'a>(&self, text: &'a str);
}

#[distribute::service]
trait StreamsReferences {
    async fn f(&self, words: distribute::rpc::StreamSender<&str>) -> distribute::rpc::StreamResult;
}

#[distribute::service]
trait BorrowsInAnObject {
    async fn f(&self) -> Box<dyn Iterator<Item = u8> + '_>;
}

struct Page<T>(T);

struct Desk;

#[distribute::actor]
impl Desk {
    fn f(&self) -> Page<&str> {
        Page("")
    }
}

struct Room;

#[distribute::entity]
impl Room {
    fn f(&self) -> std::borrow::Cow<'_, [u8]> {
        Vec::new().into()
    }
}

fn main() {}

extern crate distribute_macros as distribute;
