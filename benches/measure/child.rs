//! Child processes that answer lines of JSON, and end with their input.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The argument of a child.
pub const CHILD: &str = "--child";

pub struct Process(Child, BufReader<ChildStdout>);

impl Process {
    pub fn start(mut command: Command) -> Self {
        let mut child = command.arg(CHILD).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        Self(child, output)
    }

    pub fn id(&self) -> u32 {
        self.0.id()
    }

    pub fn ask<T: DeserializeOwned>(&mut self, request: &impl Serialize) -> T {
        writeln!(self.0.stdin.as_mut().unwrap(), "{}", serde_json::to_string(request).unwrap()).unwrap();
        read(&mut self.1).expect("a process has failed")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.wait();
    }
}

pub fn read<T: DeserializeOwned>(input: impl BufRead) -> Option<T> {
    serde_json::from_str(&input.lines().next()?.ok()?).ok()
}

pub fn answer(value: impl Serialize) {
    println!("{}", serde_json::to_string(&value).unwrap());
}
