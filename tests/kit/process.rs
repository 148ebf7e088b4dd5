//! Nodes in child processes. A child runs this test binary with a single test, which does nothing unless an environment
//! variable is set.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use distribute::{Node, NodeName};
#[cfg(unix)]
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

/// A child process, which is killed on drop.
pub struct Process {
    pub child: Child,
    pub name: NodeName,
}

impl Process {
    /// Runs one test of this binary with an environment variable set, and waits until it prints the name of its node.
    pub fn start(test: &str, variable: &str, value: impl AsRef<std::ffi::OsStr>) -> Self {
        Self::start_with(test, &[(variable, value.as_ref())])
    }

    pub fn start_with(test: &str, variables: &[(&str, &std::ffi::OsStr)]) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", test, "--nocapture"])
            .envs(variables.iter().copied())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let name = lines.find_map(|line| line.unwrap().strip_prefix("node ").map(|name| name.parse().unwrap()));
        // Read the remaining output of the test harness, so that the pipe stays open.
        std::thread::spawn(move || lines.count());
        Self { child, name: name.expect("the child prints its name") }
    }

    /// Sends SIGSTOP and waits until all threads have stopped. The signal is asynchronous: on a busy machine, the node
    /// can still answer calls after the signal was sent.
    pub fn stop(&self) {
        #[cfg(not(unix))]
        panic!("cannot stop {}: this system has no SIGSTOP", self.name);
        #[cfg(unix)]
        {
            let pid = Pid::from_child(&self.child);
            kill_process(pid, Signal::STOP).unwrap();
            let (_, status) = rustix::io::retry_on_intr(|| waitpid(Some(pid), WaitOptions::UNTRACED)).unwrap().unwrap();
            assert!(status.stopped(), "{} has ended: {status:?}", self.name);
        }
    }

    /// Sends SIGCONT.
    pub fn resume(&self) {
        #[cfg(unix)]
        kill_process(Pid::from_child(&self.child), Signal::CONT).unwrap();
    }

    /// Kills the process and waits until it has ended.
    pub fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs in the child: prints the name of the node and keeps it running until standard input ends.
pub async fn run_child(node: Node) {
    println!("\nnode {}", node.name());
    tokio::task::spawn_blocking(|| std::io::stdin().lines().count()).await.unwrap();
    node.shutdown().await;
}
