use std::assert_matches;

use proptest::prelude::*;

use super::*;

fn name(local: &str) -> NodeName {
    NodeName::parse(&format!("{local}@10.0.0.1:4370")).unwrap()
}

fn cluster(name: &str) -> ClusterName {
    ClusterName::parse(name).unwrap()
}

fn set(version: u64, locals: &[&str]) -> Arc<VoterSet> {
    Arc::new(VoterSet { version, names: locals.iter().map(|local| name(local)).collect() })
}

fn vote(term: u64) -> Vote {
    let (set, led) = (set(2, &["a", "b", "d"]), Some(set(1, &["a", "b", "c"])));
    Vote { set, term, choice: VotedFor::For(name("b")), led, seen: 3 }
}

/// Opens the directory for node `a` of cluster `shop`.
fn open(directory: &Path) -> Result<VoteDir, ElectionError> {
    VoteDir::open(directory, cluster("shop"), name("a"))
}

/// Returns the path of the only vote in the directory.
fn only_vote(directory: &Path) -> PathBuf {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let votes: Vec<_> = entries.filter(|path| path.extension().is_some_and(|ending| ending == "vote")).collect();
    assert_eq!(votes.len(), 1, "{votes:?}");
    votes.into_iter().next().unwrap()
}

#[test]
fn last_vote_is_read_after_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    assert_eq!(votes.load("billing"), Ok(None));
    votes.store("billing", &vote(7)).unwrap();
    votes.store("billing", &vote(8)).unwrap();
    let other = Vote { choice: VotedFor::Nobody, led: None, ..vote(1) };
    votes.store("an election / of ☃", &other).unwrap();
    drop(votes);
    let votes = open(directory.path()).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(8))));
    assert_eq!(votes.load("an election / of ☃"), Ok(Some(other)));
    assert_eq!(votes.load("another"), Ok(None));
}

#[test]
fn vote_directory_is_locked_while_open() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    let locked = ElectionError::VoteDirInUse(directory.path().to_owned());
    assert_eq!(open(directory.path()).map(|_| ()), Err(locked));
    drop(votes);
    assert!(open(directory.path()).is_ok(), "the lock is released");
}

/// A child process has such a duplicate while it starts.
#[test]
fn lock_is_released_while_a_duplicate_of_its_file_is_open() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    let _duplicate = votes._lock.0.try_clone().unwrap();
    drop(votes);
    assert_eq!(open(directory.path()).map(|_| ()), Ok(()));
}

#[test]
fn missing_vote_directory_is_an_error_and_not_created() {
    let directory = tempfile::tempdir().unwrap();
    let missing = directory.path().join("not mounted");
    let result = open(&missing).map(|_| ());
    assert_matches!(result, Err(ElectionError::VoteFile { .. }));
    assert!(!missing.exists());
}

/// A vote file that is truncated at any byte is an error. It is never read as a vote or as a missing one, and never
/// overwritten.
#[test]
fn truncated_vote_file_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    votes.store("billing", &vote(7)).unwrap();
    let path = only_vote(directory.path());
    let content = fs::read(&path).unwrap();
    for len in 0..content.len() {
        fs::write(&path, &content[..len]).unwrap();
        assert_eq!(votes.load("billing"), Err(invalid(&path, DAMAGED)), "cut at {len}");
        assert_eq!(fs::read(&path).unwrap(), &content[..len]);
    }
    fs::write(&path, [&content[..], &[0]].concat()).unwrap();
    assert_eq!(votes.load("billing"), Err(invalid(&path, DAMAGED)), "one trailing byte");
    fs::write(&path, &content).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(7))));
}

#[test]
fn vote_file_with_a_changed_bit_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    votes.store("billing", &vote(7)).unwrap();
    let path = only_vote(directory.path());
    let content = fs::read(&path).unwrap();
    for at in 0..content.len() {
        for bit in 0..8 {
            let mut changed = content.clone();
            changed[at] ^= 1 << bit;
            fs::write(&path, &changed).unwrap();
            let error = votes.load("billing").expect_err("a changed byte");
            let ElectionError::VoteFile { reason, .. } = error else { panic!("{error}") };
            let expected = match at {
                0..8 => NOT_A_VOTE,
                8..10 => "the vote has format",
                _ => DAMAGED,
            };
            assert!(reason.starts_with(expected), "byte {at}: {reason}");
        }
    }
}

/// The checksum is valid, so the file is intact, but has another owner or format.
#[test]
fn vote_file_of_another_owner_or_format_is_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    let path = votes.file("billing");
    let foreign = |found: &str, expected: &str| {
        Err(invalid(&path, format!("the vote belongs to {found:?}, not to {expected:?}")))
    };
    let elsewhere = tempfile::tempdir().unwrap();
    let put = |cluster_name, node, election: &str| {
        let other = VoteDir::open(elsewhere.path(), cluster(cluster_name), name(node)).unwrap();
        fs::write(&path, other.encode(election, &vote(9))).unwrap();
    };
    put("bank", "a", "billing");
    assert_eq!(votes.load("billing"), foreign("bank", "shop"));
    put("shop", "b", "billing");
    assert_eq!(votes.load("billing"), foreign("b@10.0.0.1:4370", "a@10.0.0.1:4370"));
    put("shop", "a", "shipping");
    assert_eq!(votes.load("billing"), foreign("shipping", "billing"));
    for found in [0, FORMAT + 1] {
        let mut bytes = votes.encode("billing", &vote(9));
        bytes[8..10].copy_from_slice(&found.to_be_bytes());
        let content = bytes.len() - DIGEST_SIZE;
        let digest = Sha256::digest(&bytes[..content]);
        bytes[content..].copy_from_slice(&digest);
        fs::write(&path, &bytes).unwrap();
        assert_eq!(
            votes.load("billing"),
            Err(invalid(&path, format!("the vote has format {found}, expected {FORMAT}")))
        );
        assert_eq!(fs::read(&path).unwrap(), bytes, "the file is unchanged");
    }
    fs::write(&path, vec![0; MAX_FILE_SIZE as usize + 1]).unwrap();
    assert_eq!(votes.load("billing"), Err(invalid(&path, NOT_A_VOTE)), "the file is too large");
}

/// If the vote cannot be written, the previous one remains.
#[test]
fn failed_write_keeps_the_previous_vote() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    votes.store("billing", &vote(7)).unwrap();
    // The superuser can write to read-only directories, but no file can replace a directory.
    let obstacle = votes.file("billing").with_extension("new");
    fs::create_dir(&obstacle).unwrap();
    assert_matches!(votes.store("billing", &vote(8)), Err(ElectionError::VoteFile { path, .. }) if path == votes.file("billing"));
    assert_eq!(votes.load("billing"), Ok(Some(vote(7))));
    fs::remove_dir(&obstacle).unwrap();
    votes.store("billing", &vote(8)).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(8))));
}

/// Files from an interrupted write are ignored and do not prevent the next write.
#[test]
fn interrupted_write_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let votes = open(directory.path()).unwrap();
    votes.store("billing", &vote(7)).unwrap();
    let temporary = votes.file("billing").with_extension("new");
    fs::write(&temporary, &votes.encode("billing", &vote(8))[..20]).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(7))));
    votes.store("billing", &vote(9)).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(9))));
}

proptest! {
    #[test]
    fn random_bytes_are_not_decoded_as_a_vote(bytes in proptest::collection::vec(any::<u8>(), 0..200), has_magic: bool) {
        let directory = tempfile::tempdir().unwrap();
        let votes = open(directory.path()).unwrap();
        let content = if has_magic { [&MAGIC[..], &[0, 1], &bytes].concat() } else { bytes.clone() };
        prop_assert!(votes.decode(Path::new("x"), "billing", &content).is_err());
        // Also with a valid checksum.
        let digest = Sha256::digest(&content);
        prop_assert!(votes.decode(Path::new("x"), "billing", &[&content[..], &digest].concat()).is_err());
    }

    #[test]
    fn encoded_vote_decodes_to_the_same_vote(
        (term, seen, version, index, led) in (any::<u64>(), any::<u64>(), any::<u64>(), 0..3u8, any::<bool>()),
    ) {
        let directory = tempfile::tempdir().unwrap();
        let votes = open(directory.path()).unwrap();
        let choice = [VotedFor::Nobody, VotedFor::For(name("c")), VotedFor::Unknown][usize::from(index)].clone();
        let vote = Vote { set: set(version, &["a", "c"]), term, choice, led: led.then(|| set(seen, &["c"])), seen };
        let bytes = votes.encode("billing", &vote);
        prop_assert_eq!(votes.decode(Path::new("x"), "billing", &bytes), Ok(vote));
    }
}

#[test]
#[cfg_attr(windows, ignore = "Windows cannot rename a directory that contains an open file")]
fn directory_that_is_unmounted_while_open_is_not_written() {
    let directory = tempfile::tempdir().unwrap();
    let (path, volume) = (directory.path().join("votes"), directory.path().join("volume"));
    fs::create_dir(&path).unwrap();
    open(&path).unwrap().store("billing", &vote(7)).unwrap();
    let votes = open(&path).unwrap();

    fs::rename(&path, &volume).unwrap();
    fs::create_dir(&path).unwrap();
    let empty = ElectionError::VoteDirEmpty(path.clone());
    assert_eq!(votes.load("billing"), Ok(None), "the voter recovers its vote");
    assert_eq!(votes.store("billing", &vote(8)), Err(empty));

    fs::rename(&volume, &path).unwrap();
    assert_eq!(votes.load("billing"), Ok(Some(vote(7))));
}
