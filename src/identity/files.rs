//! Reads the small files of an operator: cookies, keys, certificates, lists and node files.

use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::path::Path;
use std::time::Duration;

use zeroize::Zeroizing;

const PIPE_INTERVAL: Duration = Duration::from_millis(10);

/// Number of intervals for which a named pipe may lack a writer. A script may start both ends at the same time.
const PIPE_ATTEMPTS: u32 = 100;

/// The content of a file.
#[derive(Debug)]
pub struct Content {
    /// They may be a secret.
    pub bytes: Zeroizing<Vec<u8>>,
    /// The permission bits, if they let the group or others do anything. It is that of the file that was read, because the path may
    /// lead to another one by now.
    pub(crate) exposed_mode: Option<u32>,
}

/// Reads a file or a pipe. Fails with [`ErrorKind::FileTooLarge`] after `max` bytes.
pub fn read(path: &Path, max: u64) -> io::Result<Content> {
    let mut options = File::options();
    // Otherwise a named pipe would wait forever for a writer.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::custom_flags(&mut options, rustix::fs::OFlags::NONBLOCK.bits().cast_signed());
    let file = options.read(true).open(path)?;
    let metadata = file.metadata()?;
    let (exposed_mode, is_pipe) = mode_and_kind(&metadata);
    // Growing would leave copies of a secret in memory. A pipe has no size.
    let size = if metadata.is_file() { metadata.len() } else { 16 << 10 };
    let mut bytes = Zeroizing::new(Vec::with_capacity(size.min(max) as usize + 64));
    let mut file = file.take(max + 1);
    let mut attempts = 0;
    loop {
        match file.read_to_end(&mut bytes) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error),
            Ok(_) if bytes.len() as u64 > max => {
                return Err(io::Error::new(ErrorKind::FileTooLarge, format!("it has more than {max} bytes")));
            }
            Ok(_) if !is_pipe || !bytes.is_empty() => return Ok(Content { bytes, exposed_mode }),
            Ok(_) if attempts == PIPE_ATTEMPTS => return Err(io::Error::other("it is a pipe to which nothing writes")),
            Ok(_) => attempts += 1,
        }
        std::thread::sleep(PIPE_INTERVAL);
    }
}

/// Returns the [exposed mode](Content::exposed_mode), and whether the file is a pipe.
#[cfg(unix)]
fn mode_and_kind(metadata: &Metadata) -> (Option<u32>, bool) {
    use std::os::unix::fs::{FileTypeExt, PermissionsExt};
    let mode = metadata.permissions().mode() & 0o7777;
    ((mode & 0o077 != 0).then_some(mode), metadata.file_type().is_fifo())
}

#[cfg(not(unix))]
fn mode_and_kind(_: &Metadata) -> (Option<u32>, bool) {
    (None, false)
}
