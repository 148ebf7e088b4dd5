//! Shared code of the examples: command-line options of a node, and child processes that run the same program.
#![allow(dead_code, reason = "each example uses a part")]

mod options;

use std::error::Error;
use std::ffi::OsString;
use std::io::{BufRead, Write};
use std::path::PathBuf;
use std::process::{ExitCode, Stdio};
use std::time::Duration;

use clap::{Args, Parser};
use distribute::Node;
use distribute::node::NodeBuilder;
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::mpsc;
use tracing_subscriber::filter::Targets;

pub(crate) use self::options::NodeOptions;

pub(crate) type Result<T, E = Box<dyn Error + Send + Sync>> = std::result::Result<T, E>;

/// Time limit for every wait of a demo. It is reached only if something is wrong.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Prints and flushes a line, and ignores a closed standard output.
macro_rules! say {
    ($($text:tt)*) => {
        $crate::common::print(&format!($($text)*))
    };
}
pub(crate) use say;

pub(crate) fn print(line: &str) {
    let mut output = std::io::stdout().lock();
    let _ = writeln!(output, "{line}").and_then(|()| output.flush());
}

/// Without options, the example runs a demo on this host. With options, it runs one node
#[derive(Parser)]
struct CommandLine<T: Args> {
    #[command(flatten)]
    own: T,
    #[command(flatten)]
    node: NodeOptions,
}

/// Runs the demo if the command line is empty, and one node otherwise. `T` has the example's own options.
pub(crate) async fn main<T: Args>(
    node: impl AsyncFnOnce(NodeBuilder, T) -> Result<()>,
    demo: impl AsyncFnOnce() -> Result<()>,
) -> ExitCode {
    let run = async {
        if std::env::args_os().len() == 1 {
            return demo().await;
        }
        let options = CommandLine::parse();
        node(options.node.builder()?, options.own).await
    };
    exit_code(run.await)
}

/// Converts the result of an example to an exit code, and prints the error with its causes.
pub(crate) fn exit_code(outcome: Result<()>) -> ExitCode {
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // One write, because other threads may print to the same file.
            let line = format!("error: {}\n", explain(&*error));
            eprint!("{line}");
            ExitCode::FAILURE
        }
    }
}

/// Formats an error with its causes, because each error prints only itself.
pub(crate) fn explain(error: &(dyn Error + 'static)) -> String {
    let causes = std::iter::successors(Some(error), |&error| error.source());
    causes.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Returns the log filter in `RUST_LOG`, or the default.
pub(crate) fn log_filter(default: &str) -> Result<Targets> {
    let text = std::env::var_os("RUST_LOG").unwrap_or_else(|| default.into());
    let filter = text.to_string_lossy().trim().trim_matches(['\u{feff}', '"', '\'']).parse();
    Ok(filter.map_err(|error| format!("RUST_LOG: {error}"))?)
}

/// Returns the lines of the standard input, whose end stops the example. A separate thread reads them, so that a
/// blocked read does not delay the exit of the process.
pub(crate) fn input() -> mpsc::Receiver<String> {
    let (lines, input) = mpsc::channel(1);
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines() {
            let line = match line {
                Ok(line) => line.trim_start_matches('\u{feff}').to_owned(),
                Err(error) => return eprintln!("error: cannot read the input: {error}"),
            };
            if lines.blocking_send(line).is_err() {
                return;
            }
        }
    });
    input
}

/// A cluster on this host, for the demos. Its nodes are child processes that run this program.
pub(crate) struct LocalCluster {
    directory: TempDir,
    join: Option<String>,
}

impl LocalCluster {
    pub(crate) fn new() -> Result<Self> {
        Ok(Self { directory: tempfile::tempdir()?, join: None })
    }

    /// Returns the path of a temporary file. The file `cookie` has the cookie.
    pub(crate) fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Lets the children join a node of this process.
    pub(crate) fn join(&mut self, node: &Node) {
        self.join = Some(node.name().to_string());
    }

    /// Returns the command-line options of another node, which joins the first one.
    fn options(&self, name: &str) -> Vec<OsString> {
        let cookie_file = self.file("cookie").into_os_string();
        let mut options: Vec<OsString> = ["--name", name, "--preset", "local", "--cookie-file"].map(Into::into).into();
        options.push(cookie_file);
        options.extend(self.join.iter().flat_map(|join| ["--join".into(), join.into()]));
        options
    }

    /// Starts a node in a child process and waits for its first line, `node NAME`. The name is `local` or
    /// `local@host:port`.
    pub(crate) async fn start(&mut self, name: &str, more: &[&str]) -> Result<Process> {
        let title = name.split('@').next().unwrap_or_default().to_owned();
        let name = if name.contains('@') { name.to_owned() } else { format!("{name}@127.0.0.1:0") };
        let mut child = Command::new(std::env::current_exe()?)
            .args(self.options(&name))
            .args(more)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let input = child.stdin.take();
        let output = BufReader::new(child.stdout.take().ok_or("a child has no output")?).lines();
        let mut process = Process { title, node: name, child, input, output };
        process.node = process.until("its name", |line| line.strip_prefix("node ").map(str::to_owned)).await?;
        self.join.get_or_insert_with(|| process.node.clone());
        Ok(process)
    }
}

/// A node in a child process. The process is killed on drop, and exits when its parent does.
pub(crate) struct Process {
    title: String,
    /// Name of the node.
    pub(crate) node: String,
    child: Child,
    input: Option<ChildStdin>,
    output: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Writes a line to the standard input of the process.
    pub(crate) async fn type_line(&mut self, line: &str) -> Result<()> {
        let input = self.input.as_mut().ok_or("the process has ended")?;
        say!("{:>8} < {line}", self.title);
        input.write_all(format!("{line}\n").as_bytes()).await?;
        Ok(input.flush().await?)
    }

    /// Prints the output of the process up to the first line that contains the text, and returns that line.
    pub(crate) async fn expect(&mut self, text: &str) -> Result<String> {
        self.until(text, |line| line.contains(text).then(|| line.to_owned())).await
    }

    /// Prints the output of the process until `wanted` returns a value, and returns that value.
    pub(crate) async fn until<T>(&mut self, what: &str, wanted: impl Fn(&str) -> Option<T>) -> Result<T> {
        let Self { title, output, .. } = self;
        let reading = async {
            while let Some(line) = output.next_line().await? {
                say!("{title:>8} | {line}");
                if let Some(found) = wanted(&line) {
                    return Ok(found);
                }
            }
            Err(format!("{title} ended without printing {what}").into())
        };
        let late = |_| format!("{title} did not print {what} within {TIMEOUT:?}");
        tokio::time::timeout(TIMEOUT, reading).await.map_err(late)?
    }

    /// Sends a signal: `STOP` freezes the process, `CONT` resumes it.
    pub(crate) fn signal(&self, signal: &str) -> Result<()> {
        let id = self.child.id().ok_or("the process has ended")?;
        let sent = std::process::Command::new("sh").args(["-c", &format!("kill -{signal} {id}")]).status()?;
        if sent.success() { Ok(()) } else { Err(format!("cannot send {signal} to {}", self.title).into()) }
    }

    /// Kills the process. The node does not leave the cluster gracefully.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        Ok(self.child.kill().await?)
    }

    /// Closes the standard input, so that the node leaves gracefully, and prints the remaining output.
    pub(crate) async fn stop(mut self) -> Result<()> {
        drop(self.input.take());
        let ending = async {
            while let Some(line) = self.output.next_line().await? {
                say!("{:>8} | {line}", self.title);
            }
            let status = self.child.wait().await?;
            if status.success() { Ok(()) } else { Err(format!("{} ended with {status}", self.title).into()) }
        };
        tokio::time::timeout(TIMEOUT, ending).await.map_err(|_| format!("{} did not stop in time", self.title))?
    }
}
