//! Copies a file to another host, with a progress bar. The file gets its name only when it is complete.
//!
//! ```text
//! cargo run --bin copy
//!     copies a file between two processes, and then kills a sender halfway
//!
//! cargo run --release --bin copy -- --name store@10.0.0.1 --cookie-file cluster.cookie --into files
//! cargo run --release --bin copy -- --name desk@10.0.0.2 --cookie-file cluster.cookie --join store@10.0.0.1 --send film.mkv
//!     on two hosts
//! ```

mod common;

use std::mem::DropGuard;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use common::{LocalCluster, Result, TIMEOUT, explain, say};
use distribute::node::NodeBuilder;
use distribute::rpc::RequestStream;
use distribute::{Bytes, Name};
use indicatif::{ProgressBar, ProgressStyle};
use tokio::fs::File;
use tokio::io::{AsyncWriteExt, BufReader, BufWriter};

const STORE: Name<()> = Name::new("store");

/// Size of the buffers for files, in bytes. tokio passes each read and write to another thread.
const BUFFER: usize = 256 * 1024;

#[distribute::service]
trait Files {
    /// Stores a new file, and returns its size.
    async fn upload(&self, name: String, content: RequestStream<Bytes>) -> Result<u64, String>;
}

struct Directory(PathBuf);

impl Files for Directory {
    async fn upload(&self, name: String, content: RequestStream<Bytes>) -> Result<u64, String> {
        self.store(&name, content).await.map_err(|error| format!("cannot store {name:?}: {}", explain(&*error)))
    }
}

impl Directory {
    async fn store(&self, name: &str, content: RequestStream<Bytes>) -> Result<u64> {
        // The caller must not choose another directory.
        if Path::new(name).file_name() != Some(name.as_ref()) {
            return Err("it is not the name of a file".into());
        }
        let path = self.0.join(name);
        if path.exists() {
            return Err("it exists".into());
        }
        let _report =
            DropGuard::new(&path, |path| say!("{} {name:?}", if path.exists() { "stored" } else { "discarded" }));
        // The handler is dropped if the upload breaks off, and this file is then deleted.
        let partial = tempfile::Builder::new().prefix(".partial-").tempfile_in(&self.0)?;
        say!("receiving {name:?}");
        let mut file = BufWriter::with_capacity(BUFFER, File::from_std(partial.reopen()?));
        let size = tokio::io::copy_buf(&mut content.into_reader(), &mut file).await?;
        file.get_ref().sync_all().await?;
        partial.persist_noclobber(&path)?;
        Ok(size)
    }
}

async fn send(files: FilesClient, path: &Path) -> Result<u64> {
    let name = path.file_name().and_then(|name| name.to_str()).ok_or("the file needs a name in UTF-8")?;
    let file = File::open(path).await.map_err(|error| format!("{}: {error}", path.display()))?;
    let style = ProgressStyle::with_template("{wide_bar} {bytes}/{total_bytes} {bytes_per_sec} {eta}")?;
    let progress = ProgressBar::new(file.metadata().await?.len()).with_style(style);
    let mut file = BufReader::with_capacity(BUFFER, progress.wrap_async_read(file));

    let (content, stored) = files.upload(name.to_owned()).await?;
    let mut content = content.into_writer();
    match tokio::io::copy_buf(&mut file, &mut content).await {
        Ok(_) => content.shutdown().await?,
        // The call has ended, and its response has the reason.
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => {}
        Err(error) => return Err(format!("{}: {error}", path.display()).into()),
    }
    let size = stored.await??;
    progress.finish_and_clear();
    Ok(size)
}

async fn node(builder: NodeBuilder, options: Options) -> Result<()> {
    let node = builder.start().await?;
    say!("node {}", node.name());
    let work = async {
        tokio::time::timeout(TIMEOUT, node.ready()).await.map_err(|_| "cannot join the cluster")??;
        if let Some(directory) = &options.into {
            std::fs::create_dir_all(directory).map_err(|error| format!("{}: {error}", directory.display()))?;
            node.serve(FilesServer::new(Directory(directory.clone()))).named(STORE).await?;
            say!("storing files in {} until the input ends", directory.display());
            let mut input = common::input();
            while input.recv().await.is_some() {}
        } else if let Some(file) = &options.send {
            tokio::time::timeout(TIMEOUT, node.registry().wait_for(STORE))
                .await
                .map_err(|_| "no node runs with --into")??;
            say!("sent {} bytes", send(FilesClient::new(&node, STORE), file).await?);
        }
        Ok(())
    };
    let result = work.await;
    node.shutdown().await;
    result
}

async fn demo() -> Result<()> {
    let (directory, mut cluster) = (tempfile::tempdir()?, LocalCluster::new()?);
    let (source, target) = (directory.path().join("numbers"), directory.path().join("store"));
    let content: Vec<u8> = (0..1_000_000u32).flat_map(u32::to_be_bytes).collect();
    std::fs::write(&source, &content)?;
    let mut store = cluster.start("store", &["--into", &target.to_string_lossy()]).await?;
    store.expect("storing files").await?;

    let mut desk = cluster.start("desk", &["--send", &source.to_string_lossy()]).await?;
    desk.expect("sent 4000000 bytes").await?;
    desk.stop().await?;
    store.expect(r#"stored "numbers""#).await?;

    say!("The next sender reads its input, which never ends, and is killed.");
    let mut killed = cluster.start("killed", &["--send", "/dev/stdin"]).await?;
    killed.type_line("the first line").await?;
    store.expect(r#"receiving "stdin""#).await?;
    killed.kill().await?;
    store.expect(r#"discarded "stdin""#).await?;
    store.stop().await?;

    if std::fs::read(target.join("numbers"))? != content || target.read_dir()?.count() != 1 {
        return Err("the store does not contain exactly the complete file".into());
    }
    say!("The store has the complete file, and nothing of the other one.");
    Ok(())
}

#[derive(clap::Args)]
#[group(required = true, multiple = false)]
struct Options {
    /// Stores the files of other nodes there
    #[arg(long, value_name = "DIRECTORY")]
    into: Option<PathBuf>,
    /// Copies the file to the node that runs with --into
    #[arg(long, value_name = "FILE")]
    send: Option<PathBuf>,
}

#[tokio::main]
async fn main() -> ExitCode {
    common::main(node, demo).await
}
