//! Files that are mounted alone or read-only, or that belong to another user. `.ci/long voter-disks` gives these tests a namespace.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use distribute_entities::{ReplicatedStore, SqliteStore};

use crate::files::{rejection, stopped_voter};
use crate::site::{Mode, get, put};

/// It ends on drop.
struct Mount(PathBuf);

impl Mount {
    fn bind(source: &Path, target: &Path, options: &str) -> Self {
        assert!(std::env::var_os("SMALL_DISKS").is_some(), "run `.ci/long voter-disks`");
        let status = Command::new("mount").args(["--bind", "-o", options]).args([source, target]).status();
        assert!(status.unwrap().success());
        Self(target.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs a namespace for mounts"]
async fn file_that_is_mounted_alone_is_refused_by_both_stores() {
    let site = stopped_voter().await;
    let mounted = site.directory(2).join("with space.db");
    fs::write(&mounted, "").unwrap();
    let mount = Mount::bind(&site.path(1), &mounted, "rw");
    assert!(rejection(&site, 1, &mounted).await.to_string().contains("mount the directory of the file instead"));
    drop(mount);

    drop(SqliteStore::open(site.path(3)).await.unwrap());
    let _mount = Mount::bind(&site.path(3), &mounted, "rw");
    assert!(SqliteStore::open(&mounted).await.unwrap_err().to_string().contains("is mounted alone"));
}

#[tokio::test(start_paused = true)]
#[ignore = "needs a namespace for mounts"]
async fn voter_on_a_read_only_volume_is_backed_up() {
    let mut site = stopped_voter().await;
    let _mount = Mount::bind(&site.directory(1), &site.directory(2), "ro");
    let read_only = site.path(2);
    let root = site.root.path().to_owned();
    let assert_backup = async |value: &str| {
        ReplicatedStore::salvage(&read_only, root.join(value)).await.unwrap();
        assert_eq!(get(&SqliteStore::open_existing(root.join(value)).await.unwrap(), "a").await.unwrap(), value);
    };
    assert_backup("first").await;

    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    put(&site.store(1), "a", "running").await;
    assert_backup("running").await;

    for (value, has_index) in [("killed", true), ("killed, without the index", false)] {
        put(&site.store(1), "a", value).await;
        let index = fs::read(site.file(1, "-shm")).unwrap();
        site.kill(&[1]).await;
        if has_index {
            fs::write(site.file(1, "-shm"), index).unwrap();
        }
        assert_backup(value).await;
        site.start_all(&[1], &[1], Mode::OpenExisting).await;
    }
}

#[cfg(unix)]
#[tokio::test(start_paused = true)]
#[ignore = "needs a process to which permissions apply"]
async fn log_without_permission_is_named() {
    use std::os::unix::fs::PermissionsExt;

    let mut site = stopped_voter().await;
    site.start_all(&[1], &[1], Mode::OpenExisting).await;
    for mode in [0o000, 0o400] {
        site.kill(&[1]).await;
        let set_mode = |mode| fs::set_permissions(site.file(1, "-wal"), fs::Permissions::from_mode(mode)).unwrap();
        set_mode(mode);
        let error = rejection(&site, 1, &site.path(1)).await.to_string();
        assert!(error.contains("store.db-wal: Permission denied") && error.contains("do not delete it"), "{error}");
        set_mode(0o600);
        site.start_all(&[1], &[1], Mode::OpenExisting).await;
    }
}
