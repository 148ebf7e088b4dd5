//! `tokio::runtime`, with another `Builder` and `Runtime`. Add methods as tests need them.

#![allow(missing_docs, reason = "tokio documents these methods")]

use std::io;
use std::ops::Deref;

pub use tokio::runtime::*;

use crate::panics::Watch;

#[derive(Debug)]
pub struct Builder(tokio::runtime::Builder);

impl Builder {
    pub fn new_current_thread() -> Self {
        Self(tokio::runtime::Builder::new_current_thread())
    }

    pub fn new_multi_thread() -> Self {
        Self(tokio::runtime::Builder::new_multi_thread())
    }

    pub fn enable_all(&mut self) -> &mut Self {
        self.0.enable_all();
        self
    }

    pub fn start_paused(&mut self, is_paused: bool) -> &mut Self {
        self.0.start_paused(is_paused);
        self
    }

    pub fn worker_threads(&mut self, count: usize) -> &mut Self {
        self.0.worker_threads(count);
        self
    }

    pub fn build(&mut self) -> io::Result<Runtime> {
        let runtime = self.0.build()?;
        let watch = Watch::new(runtime.handle());
        Ok(Runtime { runtime, _watch: watch })
    }
}

#[derive(Debug)]
pub struct Runtime {
    // It is dropped first, because a task can also panic when it is dropped.
    runtime: tokio::runtime::Runtime,
    _watch: Watch,
}

impl Runtime {
    pub fn new() -> io::Result<Self> {
        Builder::new_multi_thread().enable_all().build()
    }
}

impl Deref for Runtime {
    type Target = tokio::runtime::Runtime;

    fn deref(&self) -> &Self::Target {
        &self.runtime
    }
}
