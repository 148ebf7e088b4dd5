//! The other processes of the tour, which run this program in another role.

use std::io::Write;
use std::process::Stdio;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdin, Command};

use super::{Result, TIMEOUT, within};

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
        within("the end of a process", TIMEOUT, async { Ok(self.child.kill().await?) }).await
    }

    pub(super) async fn stop(&mut self) -> Result<()> {
        drop(self.input.take());
        let status = within("the end of a process", TIMEOUT, async { Ok(self.child.wait().await?) }).await?;
        if status.success() { Ok(()) } else { Err(format!("process {} ended with {status}", self.id).into()) }
    }
}

/// Starts this program in another role, and reads the line that it prints.
pub(super) async fn launch<T: DeserializeOwned>(arguments: &[&str]) -> Result<(Process, T)> {
    let mut child = Command::new(std::env::current_exe()?)
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let (input, output) = (child.stdin.take(), child.stdout.take().ok_or("a child has no output")?);
    let id = child.id().unwrap_or_default();
    let mut line = String::new();
    let mut output = BufReader::new(output);
    within("starting a process", TIMEOUT, async { Ok(output.read_line(&mut line).await?) }).await?;
    if line.is_empty() {
        return Err(format!("process {id} ended before it was ready").into());
    }
    Ok((Process { child, input, id }, serde_json::from_str(&line)?))
}

/// Prints the line that [`launch`] reads.
pub(super) fn report(value: &impl Serialize) -> Result<()> {
    let mut output = std::io::stdout();
    writeln!(output, "{}", serde_json::to_string(value)?)?;
    Ok(output.flush()?)
}

pub(super) async fn parent_is_done() {
    let _ = tokio::io::stdin().read_to_end(&mut Vec::new()).await;
}
