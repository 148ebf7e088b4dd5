//! The other processes of the tour, which run this program in another role.

use std::io::Write;
use std::process::Stdio;

use distribute::NodeName;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use crate::{Result, within};

/// A child process that exits when its standard input ends.
pub(super) struct Process {
    child: Child,
    input: Option<ChildStdin>,
    id: u32,
}

impl Process {
    pub(super) fn id(&self) -> u32 {
        self.id
    }

    pub(super) fn signal(&self, signal: &str) -> Result<()> {
        let sent = std::process::Command::new("sh").args(["-c", &format!("kill -{signal} {}", self.id)]).status()?;
        if sent.success() { Ok(()) } else { Err(format!("cannot send {signal} to process {}", self.id).into()) }
    }

    pub(super) async fn kill(&mut self) -> Result<()> {
        Ok(within("the end of a process", self.child.kill()).await??)
    }

    pub(super) async fn stop(&mut self) -> Result<()> {
        drop(self.input.take());
        let status = within("the end of a process", self.child.wait()).await??;
        if status.success() { Ok(()) } else { Err(format!("process {} ended with {status}", self.id).into()) }
    }
}

/// Starts this program in another role, and reads the name of its node.
pub(super) async fn launch(arguments: &[&str]) -> Result<(Process, NodeName)> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let input = child.stdin.take();
    let output = child.stdout.take().ok_or("a child has no output")?;
    let id = child.id().unwrap_or_default();
    let mut line = String::new();
    let mut output = BufReader::new(output);
    within("starting a process", output.read_line(&mut line)).await??;
    if line.is_empty() {
        return Err(format!("process {id} ended before it was ready").into());
    }
    Ok((Process { child, input, id }, line.trim_end().parse()?))
}

/// Prints the line that [`launch`] reads.
pub(super) fn report(node: &NodeName) -> Result<()> {
    let mut output = std::io::stdout();
    writeln!(output, "{node}")?;
    Ok(output.flush()?)
}

pub(super) async fn parent_is_done() {
    let _ = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
}
