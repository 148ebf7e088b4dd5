#![allow(unused)]

struct StreamSender<T>(T);

// The use of a rejected trait causes no second error.
impl Supertrait for u8 {}

#[distribute::service(tag = "a")]
trait UnknownOption {}

#[distribute::service]
trait Generic<T> {}

#[distribute::service]
trait Supertrait: Clone {}

#[distribute::service]
trait AssociatedType {
    type A;
}

#[distribute::service]
trait NotAsync {
    fn f(&self);
}

#[distribute::service]
trait MutableSelf {
    async fn f(&mut self);
}

#[distribute::service]
trait OwnedSelf {
    async fn f(self);
}

#[distribute::service]
trait NoSelf {
    async fn f();
}

#[distribute::service]
trait GenericMethod {
    async fn f<T>(&self, a: T);
}

#[distribute::service]
trait Pattern {
    async fn f(&self, (a, b): (u8, u8)) {}
}

#[distribute::service]
trait BorrowedArgument {
    async fn f(&self, a: &str);
}

#[distribute::service]
trait BorrowedResponse {
    async fn f(&self) -> &str;
}

#[distribute::service]
trait ImplTrait {
    async fn f(&self, a: impl Clone);
}

#[distribute::service]
trait StreamWithoutResult {
    async fn f(&self, a: StreamSender<u8>);
}

#[distribute::service]
trait SeventeenArguments {
    async fn f(
        &self, a: u8, b: u8, c: u8, d: u8, e: u8, f: u8, g: u8, h: u8, i: u8, j: u8, k: u8, l: u8, m: u8, n: u8, o: u8, p: u8,
        q: u8,
    );
}

#[distribute::service]
trait ConditionalArgument {
    async fn f(&self, #[cfg(unix)] a: u8);
}

#[distribute::service]
trait MethodNamedNew {
    async fn new(&self);
}

#[distribute::service]
trait StreamBeforeArgument {
    async fn f(&self, a: RequestStream<u8>, b: u8);
}

fn main() {}

extern crate distribute_macros as distribute;
