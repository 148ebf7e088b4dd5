//! Runs the whole chain as processes on this machine.

use std::path::Path;
use std::process::Stdio;

use distribute::node::stop_signal;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::Error;
use crate::options::Options;
use crate::{CREDENTIAL, issue, lock};

const SHOPS: [&str; 5] = ["north/bergen", "north/oslo", "north/tromso", "south/naples", "south/rome"];

pub(crate) async fn run(options: &Options) -> Result<(), Error> {
    let _lock = lock(&options.data)?;
    let signal = stop_signal()?;
    let mut children = Vec::new();
    let mut backends = options.webhook.as_ref().map(|url| format!("--webhook {url}")).unwrap_or_default();
    let mut gates = String::new();
    let mut pages = Vec::new();
    for (name, number) in ["a", "b", "c"].into_iter().zip(0..) {
        let port = if options.port == 0 { 0 } else { options.port.saturating_add(number) };
        let arguments = format!("backend --name {name}@127.0.0.1:0 --gate gate@127.0.0.1:0 --port {port} {backends}");
        let (child, line) = start(&arguments, &options.data).await?;
        let [backend, _, gate, _, page] = line.split(' ').collect::<Vec<_>>()[..] else { return Err(line.into()) };
        backends += &format!(" --join {backend}");
        gates += &format!(" --join {gate}");
        pages.push(page.to_owned());
        children.push(child);
    }
    for shop in SHOPS {
        let data = options.data.join(shop);
        // A new credential would admit a withdrawn till again.
        if !data.join(CREDENTIAL).exists() {
            issue(&shop.parse()?, &options.data)?;
        }
        let (child, _) = start(&format!("till {gates}"), &data).await?;
        children.push(child);
    }
    println!("Open {} and stop with Ctrl-C.", pages[0]);
    signal.await;
    for child in children.iter_mut().rev() {
        child.wait().await?; // also ends its input
    }
    Ok(())
}

/// Returns a process, and the line that it prints when it has started.
async fn start(arguments: &str, data: &Path) -> Result<(Child, String), Error> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(arguments.split_whitespace()).arg("--child").arg("--data").arg(data);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
    let mut output = BufReader::new(child.stdout.take().expect("it is a pipe")).lines();
    let line = output.next_line().await?.ok_or("a process has not started")?;
    println!("{line} in process {}", child.id().unwrap_or_default());
    Ok((child, line))
}
