//! The store in a file of SQLite.

use std::assert_matches;
use std::fs;
use std::path::Path;

use distribute_entities::store::Store;
use distribute_entities::{SqliteStore, StoreError};
use rusqlite::Connection;
use tokio::task::JoinSet;

use crate::format;
use crate::stores::{claim, conforms, state, write};

#[tokio::test]
async fn sqlite_store_conforms() {
    let directory = tempfile::tempdir().unwrap();
    // All find a new file at the same time.
    let opened: JoinSet<_> = (0..4).map(|_| SqliteStore::open(directory.path().join("a b?.db"))).collect();
    let mut stores: Vec<_> = opened.join_all().await.into_iter().map(Result::unwrap).collect();
    conforms(stores.remove(0), stores.remove(0)).await;
}

#[tokio::test]
async fn sqlite_reads_format_1_and_creates_its_tables() {
    let directory = tempfile::tempdir().unwrap();
    let [old, new] = ["old.db", "new.db"].map(|name| directory.path().join(name));
    Connection::open(&old).unwrap().execute_batch(include_str!("format-1/sqlite.sql")).unwrap();
    format::opens_format_1(SqliteStore::open(&old).await.unwrap()).await;

    claim(&SqliteStore::open(&new).await.unwrap(), "test.kind", "a").await;
    let tables = |path: &Path| {
        let query = "SELECT group_concat(sql, ' ' ORDER BY name) FROM sqlite_schema";
        let text: String = Connection::open(path).unwrap().query_row(query, [], |row| row.get(0)).unwrap();
        text.split_whitespace().collect::<Vec<_>>().join(" ")
    };
    assert_eq!(tables(&new), tables(&old));
}

#[tokio::test]
async fn sqlite_refuses_other_files_and_leaves_them_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let execute =
        |name: &str, statements: &str| Connection::open(path(name)).unwrap().execute_batch(statements).unwrap();
    fs::write(path("byte"), "\n").unwrap();
    fs::write(path("text"), "a line of text\n".repeat(1000)).unwrap();
    execute("foreign", "CREATE TABLE customers (name)");
    for (name, version) in [("newer", "UPDATE distribute_entities_format SET version = 2"), ("cut", ""), ("short", "")]
    {
        execute(name, include_str!("format-1/sqlite.sql"));
        execute(name, version);
    }
    execute("empty", "CREATE TABLE distribute_entities_format (version)");
    fs::write(path("cut"), &fs::read(path("cut")).unwrap()[..5000]).unwrap();
    fs::write(path("short"), fs::read(path("short")).unwrap().split_last().unwrap().1).unwrap();

    for (name, cause) in [
        ("byte", "is not a database"),
        ("text", "is not a database"),
        ("foreign", "another program, with the table \"customers\""),
        ("newer", "store has format 2"),
        ("empty", "distribute_entities_format contains []"),
        ("cut", "malformed"),
        ("short", "truncated"),
    ] {
        let before = fs::read(path(name)).unwrap();
        let error = SqliteStore::open(path(name)).await.unwrap_err();
        assert!(error.is_permanent() && error.to_string().contains(cause), "{name}: {error}");
        assert!(fs::read(path(name)).unwrap() == before, "{name} has changed");
    }
    for place in [path("missing/store.db"), path(""), "".into()] {
        let error = SqliteStore::open(&place).await.unwrap_err();
        assert_matches!(error, StoreError::InvalidLocation(_), "{place:?}: {error}");
    }
    assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 7);
}

#[tokio::test]
async fn sqlite_names_a_lock_that_another_process_keeps() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.db");
    let store = SqliteStore::open(&path).await.unwrap();
    let writes = [write("a", claim(&store, "kind", "a").await, 1, Some("state"))];
    let holder = Connection::open(&path).unwrap();
    holder.execute_batch("BEGIN IMMEDIATE").unwrap();
    let error = store.save("kind", &writes).await.unwrap_err();
    assert!(error.to_string().contains("locked by another process"), "{error}");
    assert_eq!(state(&store, "kind", "a").await, None);
    drop(holder);
    assert_eq!(store.save("kind", &writes).await, Ok(vec![true]));
}

#[tokio::test]
async fn sqlite_restores_a_deleted_reserve_and_shrinks_a_large_one() {
    let directory = tempfile::tempdir().unwrap();
    let reserve = directory.path().join("store.db-reserve");
    let store = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
    let epoch = claim(&store, "kind", "a").await;
    let mebibytes_after_save = async |sequence| {
        store.save("kind", &[write("a", epoch, sequence, Some(vec![0; sequence as usize * 9000]))]).await.unwrap();
        reserve.metadata().unwrap().len() >> 20
    };
    fs::remove_file(&reserve).unwrap();
    assert!(mebibytes_after_save(1).await >= 1);
    fs::File::create(&reserve).unwrap().set_len(17 << 20).unwrap();
    assert_eq!(mebibytes_after_save(2).await, 17);
    fs::File::create(&reserve).unwrap().set_len(19 << 20).unwrap();
    assert!(mebibytes_after_save(3).await <= 4);
}

#[cfg(unix)]
#[tokio::test]
async fn sqlite_confirms_no_write_into_a_file_that_is_gone() {
    let delete = |path: &Path| fs::remove_file(path).unwrap();
    let replace = |path: &Path| fs::remove_file(path).and_then(|()| fs::write(path, [0; 4096])).unwrap();
    type Damage = fn(&Path);
    let damages: [(&str, Damage); 7] = [
        ("data/store.db", delete),
        ("data/store.db-wal", delete),
        ("data/store.db-shm", delete),
        ("link.db", delete),
        ("data/store.db", replace),
        ("data/store.db", |path| fs::write(path, "").unwrap()),
        ("data", |path| fs::rename(path, path.with_extension("old")).unwrap()),
    ];
    for (name, damage) in damages {
        let directory = tempfile::tempdir().unwrap();
        let path = |name| directory.path().join(name);
        fs::create_dir(path("data")).unwrap();
        std::os::unix::fs::symlink(path("data/store.db"), path("link.db")).unwrap();
        let store = SqliteStore::open(path("link.db")).await.unwrap();
        let writes = [write("a", claim(&store, "kind", "a").await, 1, Some("state"))];
        damage(&path(name));
        let error = store.save("kind", &writes).await.unwrap_err();
        assert!(error.is_permanent() && error.to_string().contains("while the store was open"), "{name}: {error}");
        assert_eq!(store.backup(path("copy.db")).await, Err(error));
    }
}

#[tokio::test]
async fn sqlite_opens_only_an_existing_store_on_request() {
    let directory = tempfile::tempdir().unwrap();
    let [missing, empty] = ["missing.db", "empty.db"].map(|name| directory.path().join(name));
    fs::write(&empty, "").unwrap();
    for path in [&missing, &empty] {
        let error = SqliteStore::open_existing(path).await.unwrap_err();
        assert_matches!(&error, StoreError::InvalidLocation(reason) if reason.contains("missing or empty"));
    }
    assert_eq!((fs::read_dir(&directory).unwrap().count(), fs::read(&empty).unwrap()), (1, vec![]));
}

#[tokio::test]
async fn sqlite_backup_is_one_snapshot_with_all_confirmed_writes() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let store = SqliteStore::open(path("store.db")).await.unwrap();
    assert_eq!([claim(&store, "kind", "a").await, claim(&store, "kind", "b").await], [1, 1]);
    let save = async |sequence: u8| {
        store.save("kind", &["a", "b"].map(|key| write(key, 1, sequence.into(), Some(vec![sequence; 9000])))).await
    };
    for round in 1..=5 {
        let copy = path(&format!("it's {round}.db"));
        save(2 * round).await.unwrap();
        tokio::try_join!(store.backup(&copy), save(2 * round + 1)).unwrap();
        let copy = SqliteStore::open_existing(copy).await.unwrap();
        let first = state(&copy, "kind", "a").await.unwrap();
        assert!(first[0] >= 2 * round && state(&copy, "kind", "b").await == Some(first));
    }
    fs::write(path("old.db-wal"), "log").unwrap();
    for name in ["store.db", "it's 1.db", "old.db", "missing/copy.db"] {
        assert_matches!(store.backup(path(name)).await, Err(StoreError::InvalidLocation(_)), "{name}");
    }
    assert!(fs::read_dir(&directory).unwrap().all(|file| file.unwrap().path().extension().unwrap() != "partial"));
}

#[cfg(unix)]
#[tokio::test]
async fn sqlite_tells_an_emptied_log_from_a_checkpoint() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("store.db");
    let store = SqliteStore::open(&path).await.unwrap();
    let epoch = claim(&store, "kind", "a").await;
    let save = async |sequence| store.save("kind", &[write("a", epoch, sequence, Some(sequence.to_string()))]).await;
    save(1).await.unwrap();
    Connection::open(&path).unwrap().query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |_| Ok(())).unwrap();
    save(2).await.unwrap();
    fs::write(directory.path().join("store.db-wal"), "").unwrap();
    assert!(save(3).await.unwrap_err().to_string().contains("was emptied"));
    drop(store);
    assert_lacks_its_log(&path).await;
    Connection::open(&path).unwrap().execute_batch("DROP TABLE distribute_entities_commit_floor").unwrap();
    let store = SqliteStore::open(&path).await.unwrap();
    assert_eq!(state(&store, "kind", "a").await.unwrap(), "2");
    assert_eq!(claim(&store, "kind", "a").await, epoch + 1);
}

async fn assert_lacks_its_log(path: &Path) {
    let error = SqliteStore::open_existing(path).await.unwrap_err();
    assert_matches!(&error, StoreError::InvalidContent(reason) if reason.contains("lacks confirmed changes"), "{path:?}");
}

#[tokio::test]
async fn sqlite_file_opens_only_with_all_its_commits() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let stores =
        [SqliteStore::open(path("store.db")).await.unwrap(), SqliteStore::open(path("store.db")).await.unwrap()];
    let epoch = claim(&stores[0], "kind", "a").await;
    let copy = |name: String, suffixes: &[&str]| {
        for suffix in suffixes {
            fs::copy(path(&format!("store.db{suffix}")), path(&format!("{name}{suffix}"))).unwrap();
        }
        path(&name)
    };
    // The log starts again after every fifth save.
    for sequence in 1..=24 {
        let store = &stores[usize::from(sequence % 3 == 0)];
        store.save("kind", &[write("a", epoch, sequence.into(), Some(vec![sequence; 900_000]))]).await.unwrap();
        let assert_complete = async |file: &Path| {
            let copy = SqliteStore::open_existing(file).await.unwrap();
            assert_eq!(state(&copy, "kind", "a").await.unwrap()[0], sequence);
        };
        let file = copy(format!("{sequence}.db"), &[""]);
        assert_lacks_its_log(&file).await;
        copy(format!("{sequence}.db"), &["-wal"]);
        if let Some(mode) = ["NORMAL", "EXCLUSIVE"].get(usize::from(sequence % 4)) {
            let reader = Connection::open(&file).unwrap();
            reader.execute_batch(&format!("PRAGMA locking_mode = {mode}")).unwrap();
            reader.query_row("SELECT count(*) FROM sqlite_schema", [], |_| Ok(())).unwrap();
        }
        assert_complete(&file).await;
        if sequence % 12 == 0 {
            store.checkpoint().await.unwrap();
            assert_complete(&copy(format!("stopped-{sequence}.db"), &[""])).await;
        }
    }
}

#[tokio::test]
async fn no_flipped_bit_of_a_backup_changes_its_content() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let store = SqliteStore::open(path("store.db")).await.unwrap();
    let epoch = claim(&store, "kind", "a").await;
    store.save("kind", &[write("a", epoch, 1, Some("pay 1000"))]).await.unwrap();
    store.backup(path("backup.db")).await.unwrap();
    let content = async |store: &SqliteStore| (store.rows("kind", "").await, store.load("kind", &["a".into()]).await);
    let expected = content(&store).await;

    let whole = fs::read(path("backup.db")).unwrap();
    // The other bytes are free space.
    let places = (0..whole.len()).filter(|place| *place < 100 || whole[*place] != 0);
    let mut rejected = 0;
    for place in places {
        let mut flipped = whole.clone();
        flipped[place] ^= 1 << (place % 8);
        let copy = path(&format!("{place}.db"));
        fs::write(&copy, flipped).unwrap();
        match SqliteStore::open_existing(&copy).await {
            Ok(store) => assert_eq!(content(&store).await, expected, "byte {place}"),
            Err(_) => rejected += 1,
        }
        let _ = fs::remove_file(path(&format!("{place}.db-reserve")));
    }
    assert!(rejected > 500, "{rejected}");
}

#[tokio::test]
async fn backup_deletes_only_the_partial_files_of_killed_ones() {
    let directory = tempfile::tempdir().unwrap();
    let create = |name: &str| fs::File::create(directory.path().join(name)).unwrap();
    let store = SqliteStore::open(directory.path().join("store.db")).await.unwrap();
    let killed = ["", "-journal", "-lock"].map(|suffix| format!("monday.db.0000000000000001.partial{suffix}"));
    let killed_long_ago = "sunday.db.0000000000000002.partial";
    let kept = ["a.0000000000000003.partial", "b.0000000000000004.partial", "download.partial"];
    killed.iter().for_each(|name| drop(create(name)));
    let minutes_ago = |minutes: u64| std::time::SystemTime::now() - kit::secs(60 * minutes);
    for (name, minutes) in [(killed_long_ago, 61), (kept[0], 59), (kept[1], 61), (kept[2], 61)] {
        create(name).set_modified(minutes_ago(minutes)).unwrap();
    }
    let lock = create(&format!("{}-lock", kept[1]));
    lock.lock().unwrap();

    store.backup(directory.path().join("tuesday.db")).await.unwrap();
    let names = fs::read_dir(&directory).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
    let mut partial: Vec<_> = names.filter(|name| name.contains(".partial")).collect();
    partial.sort();
    assert_eq!(partial, [kept[0], kept[1], &format!("{}-lock", kept[1]), kept[2]]);
}

#[cfg(unix)]
#[tokio::test]
async fn only_the_owner_can_read_a_new_store_and_a_backup() {
    use std::os::unix::fs::PermissionsExt;

    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let store = SqliteStore::open(path("a.db")).await.unwrap();
    let mode = |name| path(name).metadata().unwrap().permissions().mode() & 0o777;
    assert_eq!(["a.db", "a.db-wal", "a.db-shm"].map(mode), [0o600; 3]);
    fs::set_permissions(path("a.db"), fs::Permissions::from_mode(0o644)).unwrap();
    store.backup(path("backup.db")).await.unwrap();
    assert_eq!(mode("backup.db"), 0o600);
}
