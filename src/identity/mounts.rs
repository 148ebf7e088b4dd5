//! Files that are mounted without their directory. Such a mount keeps the old file when a new one takes its name.

use std::fs;
use std::path::Path;

/// Returns false on other systems than Linux.
pub(crate) fn is_mount_point(path: &Path) -> bool {
    let Ok(path) = fs::canonicalize(path) else { return false };
    let Ok(table) = fs::read("/proc/self/mountinfo") else { return false };
    is_listed(&String::from_utf8_lossy(&table), &path.to_string_lossy())
}

/// The format is in proc_pid_mountinfo(5).
fn is_listed(table: &str, path: &str) -> bool {
    let escaped = path.replace('\\', r"\134").replace(' ', r"\040").replace('\t', r"\011").replace('\n', r"\012");
    table.lines().any(|line| line.split(' ').nth(4) == Some(&escaped))
}

/// Returns whether a path leads to a file that no directory contains.
#[cfg(unix)]
pub(crate) fn is_orphan(path: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;

    // A single check can coincide with an ordinary replacement.
    (0..2).all(|_| fs::metadata(path).is_ok_and(|file| file.nlink() == 0))
}

#[cfg(not(unix))]
pub(crate) fn is_orphan(_: &Path) -> bool {
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_target_of_a_mount_is_listed() {
        let table = "1 0 8:1 /srv /lists rw - ext4 /dev/a rw\n2 1 8:1 /srv/a /my\\040list rw - ext4 /dev/a rw\n";
        let listed = ["/my list", "/my", "/srv/a", "/lists/a"].map(|path| is_listed(table, path));
        assert_eq!(listed, [true, false, false, false]);
    }
}
