//! Elections among complete nodes: leaders, leases and followers.

use std::assert_matches;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use distribute::election::{Election, FencingToken, LeaderEvent, Leadership, StepDownReason, Voters};
use distribute::error::{ElectionError, StartError};
use distribute::{Bytes, Config, Name, Node, NodeName};
use kit::{World, ip, millis, secs, within};
use tempfile::TempDir;
use tokio::time::Instant;

const WORK: Name<u64> = Name::new("work");

/// Documented failover time for three voters. With more voters, split votes are more frequent.
const FAILOVER: Duration = Duration::from_secs(5);

/// Nodes with the name `n` on hosts from 1 on. The vote directory of each node survives restarts.
struct Cluster {
    world: World,
    directories: Vec<TempDir>,
}

fn name(host: u8) -> String {
    format!("n@10.0.0.{host}")
}

fn names(hosts: &[u8]) -> Vec<String> {
    hosts.iter().map(|host| name(*host)).collect()
}

fn voters(version: u64, hosts: &[u8]) -> Voters {
    Voters::new(version, names(hosts).iter().map(String::as_str))
}

impl Cluster {
    fn new(seed: u64) -> Self {
        Self { world: World::new(seed), directories: (0..9).map(|_| tempfile::tempdir().unwrap()).collect() }
    }

    fn directory(&self, host: u8) -> &Path {
        self.directories[usize::from(host)].path()
    }

    async fn node(&self, host: u8) -> Node {
        let builder = self.world.builder("n", host).vote_dir(self.directory(host)).bootstrap_expect(1);
        let first = if host == 1 { name(2) } else { name(1) };
        within(secs(10), builder.join(first.as_str()).start()).await.unwrap()
    }

    /// Starts nodes on these hosts and waits until they see each other.
    async fn nodes(&self, hosts: &[u8]) -> Vec<Node> {
        let mut nodes = Vec::new();
        for host in hosts {
            nodes.push(self.node(*host).await);
        }
        for node in &nodes {
            within(secs(30), node.membership().wait_for_alive(hosts.len())).await.unwrap();
        }
        nodes
    }

    /// Cuts a host off from all others, so that it appears dead to them at once.
    fn kill(&self, host: u8) {
        let others: Vec<_> = (1..9).filter(|other| *other != host).map(ip).collect();
        self.world.network.partition(&[ip(host)], &others);
    }
}

fn host_of(name: &NodeName) -> u8 {
    name.as_str().split(['.', ':']).nth(3).unwrap().parse().unwrap()
}

/// Each of these nodes joins the election, and every voter is a candidate for as long as it runs.
async fn campaign_on_all(nodes: &[Node], voters: &Voters) -> Vec<Election> {
    let mut elections = Vec::new();
    for node in nodes {
        let election = node.election("leader", voters.clone()).await.unwrap();
        if election.is_voter() {
            let candidate = election.clone();
            tokio::spawn(async move { candidate.while_leading(|_| std::future::pending::<()>()).await });
        }
        elections.push(election);
    }
    elections
}

/// Returns the leader that a node knows.
fn leader_of(election: &Election) -> Option<(FencingToken, NodeName)> {
    election.leader().map(|leader| (leader.token, leader.node))
}

/// Waits until all elections report the same leader, with a fencing token greater than `after`.
async fn wait_for_agreement(elections: &[&Election], after: Option<FencingToken>) -> (FencingToken, NodeName) {
    within(secs(60), async {
        loop {
            let leaders: Vec<_> = elections.iter().map(|election| leader_of(election)).collect();
            if let Some(Some((token, leader))) = leaders.first()
                && leaders.iter().all(|other| other.as_ref() == leaders[0].as_ref())
                && after.is_none_or(|after| *token > after)
            {
                return (*token, leader.clone());
            }
            tokio::time::sleep(millis(10)).await;
        }
    })
    .await
}

/// Waits until the leadership is lost, and returns the reason.
async fn wait_for_loss(leadership: &Leadership) -> StepDownReason {
    within(secs(30), leadership.lost()).await
}

/// The leader shuts down, is killed, and shuts down again. Each time, all remaining nodes agree on one new leader with
/// a greater fencing token. New nodes and the loss of other nodes do not change the leader.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn leader_changes_only_when_it_leaves_or_dies() {
    let cluster = Cluster::new(1);
    let seven = [1, 2, 3, 4, 5, 6, 7];
    let nodes = cluster.nodes(&seven).await;
    let elections = campaign_on_all(&nodes, &voters(1, &seven)).await;
    let mut remaining: Vec<_> = nodes.iter().zip(&elections).collect();
    let mut last = None;
    for is_graceful in [true, false, true] {
        let (token, leader) =
            wait_for_agreement(&remaining.iter().map(|(_, election)| *election).collect::<Vec<_>>(), last).await;
        let index = remaining.iter().position(|(node, _)| *node.name() == leader).unwrap();
        let (node, _) = remaining.remove(index);
        let started = Instant::now();
        if is_graceful {
            // The shutdown waits for messages that dead nodes have not read, so it runs in the background.
            let node = (*node).clone();
            tokio::spawn(async move { node.shutdown().await });
        } else {
            cluster.kill(host_of(&leader));
        }
        let (next, _) =
            wait_for_agreement(&remaining.iter().map(|(_, election)| *election).collect::<Vec<_>>(), Some(token)).await;
        let bound = if is_graceful { secs(2) } else { FAILOVER };
        assert!(started.elapsed() < bound, "{:?}, graceful: {is_graceful}", started.elapsed());
        assert!(next > token);
        last = Some(token);
    }
    let current = wait_for_agreement(&remaining.iter().map(|(_, election)| *election).collect::<Vec<_>>(), last).await;

    let newcomer = cluster.node(8).await;
    let observer = newcomer.election("leader", voters(1, &seven)).await.unwrap();
    let leader = within(secs(5), observer.wait_for_leader()).await;
    assert_eq!((leader, leader_of(&observer)), (observer.leader(), Some(current.clone())));
    assert_matches!(observer.campaign().await, Err(ElectionError::NotAVoter(_)));
    let mut changes = observer.subscribe();
    assert_eq!(changes.next().await, Some(LeaderEvent::Snapshot(observer.leader())));
    // There are seven declared voters and four remain, so none may be lost for good. This one is only frozen for a
    // moment.
    let other = remaining.iter().find(|(node, _)| *node.name() != current.1).unwrap().0;
    newcomer.shutdown().await;
    tokio::time::sleep(secs(5)).await;
    let host = host_of(other.name());
    cluster.world.network.freeze(ip(host));
    tokio::time::sleep(millis(800)).await;
    cluster.world.network.thaw(ip(host));
    tokio::time::sleep(secs(5)).await;
    for (node, election) in &remaining {
        assert_eq!(leader_of(election), Some(current.clone()), "{}", node.name());
    }
}

/// A leader that is cut off with a minority steps down before the majority elects another one, and is not elected again
/// by the minority.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn leader_in_minority_steps_down_before_next_is_elected() {
    for seed in 0..3 {
        let cluster = Cluster::new(seed);
        let nodes = cluster.nodes(&[1, 2, 3, 4, 5]).await;
        let voters = voters(1, &[1, 2, 3, 4, 5]);
        let mut elections = Vec::new();
        for node in &nodes {
            elections.push(node.election("leader", voters.clone()).await.unwrap());
        }
        let before = within(secs(10), elections[0].campaign()).await.unwrap();
        assert!(before.is_current());
        cluster.world.network.partition(&[ip(1), ip(2)], &[ip(3), ip(4), ip(5)]);
        let cut = Instant::now();
        let (lost, after) = tokio::join!(async { (before.lost().await, Instant::now()) }, async {
            (within(FAILOVER, elections[2].campaign()).await.unwrap(), Instant::now())
        },);
        assert_eq!(lost.0, StepDownReason::LeaseExpired);
        assert!(lost.1 < after.1, "seed {seed}: lost {:?} after the cut", lost.1 - cut);
        assert!(!before.is_current() && after.0.is_current());
        assert!(after.0.token() > before.token());
        drop(before);

        let candidate = elections[0].clone();
        let minority = tokio::spawn(async move { candidate.campaign().await });
        tokio::time::sleep(secs(60)).await;
        assert!(!minority.is_finished(), "the minority elects no leader");
        cluster.world.network.heal_all();
        let leader = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
        assert_eq!(leader.0, after.0.token());
        tokio::time::sleep(secs(20)).await;
        assert!(after.0.is_current(), "seed {seed}: the heal does not change the leader");
        assert!(!minority.is_finished());
        minority.abort();
    }
}

/// Records of a singleton on all nodes.
#[derive(Default)]
struct Log {
    /// The numbers that were read, with the fencing token of the reader.
    read: Mutex<Vec<(FencingToken, u64)>>,
    starts: Mutex<Vec<(FencingToken, Instant)>>,
    running: AtomicUsize,
    max_running: AtomicUsize,
}

/// Starts a singleton on each voter. It logs the numbers that it reads.
fn start_singletons(elections: &[Election], log: &Arc<Log>) {
    struct Running(Arc<Log>);
    impl Drop for Running {
        fn drop(&mut self) {
            self.0.running.fetch_sub(1, Ordering::SeqCst);
        }
    }
    for election in elections.iter().filter(|election| election.is_voter()) {
        let (election, log) = (election.clone(), log.clone());
        tokio::spawn(async move {
            let reading = election.singleton(WORK, |lease, mut mailbox| {
                let log = log.clone();
                async move {
                    let running = log.running.fetch_add(1, Ordering::SeqCst) + 1;
                    log.max_running.fetch_max(running, Ordering::SeqCst);
                    let _running = Running(log.clone());
                    log.starts.lock().unwrap().push((lease.token(), Instant::now()));
                    while let Some(number) = mailbox.recv().await {
                        log.read.lock().unwrap().push((lease.token(), number));
                    }
                    std::future::pending::<()>().await
                }
            });
            reading.await
        });
    }
}

/// Three of six nodes die at the same time, among them the leader. One new singleton starts within the failover time,
/// and there are never two.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn one_singleton_runs_after_half_of_the_nodes_die() {
    let cluster = Cluster::new(7);
    let nodes = cluster.nodes(&[1, 2, 3, 4, 5, 6]).await;
    let five = voters(1, &[1, 2, 3, 4, 5]);
    let mut elections = Vec::new();
    for node in &nodes {
        elections.push(node.election("leader", five.clone()).await.unwrap());
    }
    let log = Arc::new(Log::default());
    start_singletons(&elections, &log);
    let (token, leader) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
    for node in &nodes {
        let found = within(secs(10), node.registry().wait_for(WORK).into_future()).await.unwrap();
        assert_eq!(found.id().node().name(), &leader, "every node finds the singleton");
    }
    let voter = (1..=5).find(|host| name(*host) != leader.as_str() && *host != host_of(&leader)).unwrap();
    for host in [host_of(&leader), voter, 6] {
        cluster.kill(host);
    }
    let died = Instant::now();
    let remaining: Vec<_> = (1..=5)
        .filter(|host| ![host_of(&leader), voter].contains(host))
        .map(|host| &elections[host as usize - 1])
        .collect();
    let (next, successor) = wait_for_agreement(&remaining, Some(token)).await;
    assert!(next > token && died.elapsed() < FAILOVER, "{:?}", died.elapsed());
    let successor = nodes.iter().find(|node| *node.name() == successor).unwrap();
    // The arbiters of the name may be dead as well.
    within(secs(30), async {
        while successor.registry().entry(WORK).is_none_or(|entry| entry.owner.node().name() != successor.name()) {
            tokio::time::sleep(millis(50)).await;
        }
    })
    .await;
    let entry = successor.registry().entry(WORK).unwrap();
    assert_eq!(&entry.metadata[..], next.to_string().as_bytes());
    tokio::time::sleep(secs(30)).await;
    let starts = log.starts.lock().unwrap().clone();
    assert_eq!(starts.iter().map(|(token, _)| *token).collect::<Vec<_>>(), [token, next]);
    assert_eq!((log.running.load(Ordering::SeqCst), log.max_running.load(Ordering::SeqCst)), (1, 1));
}

/// Leadership changes by resignation, transfer and shutdown in turn. The next singleton starts when the previous one
/// has ended. Messages to its name arrive in order or are counted as lost.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn singletons_do_not_overlap_when_leader_steps_down() {
    let cluster = Cluster::new(3);
    let nodes = cluster.nodes(&[1, 2, 3, 4]).await;
    let three = voters(1, &[1, 2, 3]);
    let mut elections = Vec::new();
    for node in &nodes {
        elections.push(node.election("leader", three.clone()).await.unwrap());
    }
    let log = Arc::new(Log::default());
    start_singletons(&elections, &log);
    within(secs(10), nodes[3].registry().wait_for(WORK).into_future()).await.unwrap();
    let sender = nodes[3].clone();
    let sending = tokio::spawn(async move {
        let (mut sent, mut rejected) = (Vec::new(), 0);
        for number in 0..4000 {
            match sender.registry().send(WORK, number).await {
                Ok(()) => sent.push(number),
                Err(_) => rejected += 1,
            }
            tokio::time::sleep(millis(5)).await;
        }
        (sent, rejected)
    });
    let mut token = None;
    for end in 0..3 {
        let remaining: Vec<_> = elections[..3].iter().filter(|election| election.leader().is_some()).collect();
        let (current, leader) = wait_for_agreement(&remaining, token).await;
        token = Some(current);
        tokio::time::sleep(secs(3)).await;
        let index = nodes.iter().position(|node| *node.name() == leader).unwrap();
        let started = Instant::now();
        match end {
            0 => elections[index].resign().await,
            1 => {
                let successor = nodes[..3].iter().find(|node| *node.name() != leader).unwrap().name();
                elections[index].transfer(successor).await.unwrap();
                assert_eq!(elections[index].leader().map(|leader| leader.node).as_ref(), Some(successor));
            }
            _ => nodes[index].shutdown().await,
        }
        within(secs(3), async {
            while log.starts.lock().unwrap().len() < end + 2 {
                tokio::time::sleep(millis(1)).await;
            }
        })
        .await;
        let start = log.starts.lock().unwrap()[end + 1];
        println!("round {end}: the next singleton started after {:?}", start.1 - started);
        assert!(start.0 > current);
        let is_other = elections[3].leader().is_none_or(|next| next.node != leader);
        assert!(is_other || elections[3].leader().unwrap().token == current, "another node leads");
    }
    let (sent, rejected) = within(secs(60), sending).await.unwrap();
    tokio::time::sleep(secs(1)).await;
    let read: Vec<_> = log.read.lock().unwrap().clone();
    assert_eq!(log.max_running.load(Ordering::SeqCst), 1, "singletons overlap");
    assert!(read.windows(2).all(|pair| pair[0].1 < pair[1].1), "in order");
    assert!(read.windows(2).all(|pair| pair[0].0 <= pair[1].0), "tokens never decrease");
    let lost = sent.iter().filter(|number| !read.iter().any(|(_, read)| read == *number)).count();
    println!("{} read, {rejected} rejected, {lost} lost", read.len());
    assert_eq!(read.len() + lost, sent.len(), "no message is read twice");
    assert!(lost < 100 && read.len() > 3000);
}

/// One voter is replaced. The other voters continue with a later version of the voters, and the replaced voter cannot
/// elect a leader.
#[tokio::test(start_paused = true)]
async fn election_continues_after_a_voter_is_replaced() {
    let cluster = Cluster::new(5);
    let nodes = cluster.nodes(&[1, 2, 3]).await;
    let elections = campaign_on_all(&nodes, &voters(1, &[1, 2, 3])).await;
    let (first, _) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
    cluster.kill(3);
    let next = voters(2, &[1, 2, 4]);
    let conflicting = nodes[0].election("leader", next.clone()).await;
    let expected = ElectionError::ConflictingVoters { version: 2, stored: 1 };
    assert_matches!(conflicting, Err(error) if error == expected, "n1 and n3, n2 and n4: two majorities");
    let next = next.previous(names(&[1, 2, 3]).iter().map(String::as_str));
    let newcomer = cluster.node(4).await;
    // The new voter starts first. It cannot elect a leader alone.
    let mut later = campaign_on_all(std::slice::from_ref(&newcomer), &next).await;
    tokio::time::sleep(secs(10)).await;
    for node in &nodes[..2] {
        later.extend(campaign_on_all(std::slice::from_ref(node), &next).await);
    }
    let (second, leader) = wait_for_agreement(&later.iter().collect::<Vec<_>>(), Some(first)).await;
    assert_eq!((first.version(), second.version()), (1, 2));
    assert!(second > first && host_of(&leader) != 3);
    assert_matches!(
        elections[0].campaign().await,
        Err(ElectionError::VotersChanged),
        "a handle of the previous version"
    );
    let again = nodes[0].election("leader", voters(1, &[1, 2, 3])).await;
    assert_matches!(again, Err(ElectionError::StaleVoters { version: 1, stored: 2 }));
    let other = nodes[0].election("leader", voters(2, &[1, 2])).await;
    assert_matches!(other, Err(ElectionError::ConflictingVoters { version: 2, stored: 2 }));
    let disjoint = nodes[0].election("leader", voters(3, &[5, 6, 7])).await;
    assert_matches!(disjoint, Err(ElectionError::ConflictingVoters { .. }));

    cluster.world.network.heal_all();
    tokio::time::sleep(secs(30)).await;
    assert_eq!(wait_for_agreement(&later.iter().collect::<Vec<_>>(), None).await.0.version(), 2);
    assert!(
        elections[2].leader().is_some_and(|leader| leader.token.version() == 2),
        "the replaced voter has version 2"
    );
}

/// A voter without a disk recovers its state from the other voters after a restart, and then its vote counts.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn voter_without_disk_votes_again_after_restart() {
    let cluster = Cluster::new(9);
    let mut nodes = cluster.nodes(&[1, 2, 3]).await;
    let three = voters(1, &[1, 2, 3]).in_memory(4);
    let mut elections = campaign_on_all(&nodes, &three).await;
    let (mut token, mut leader) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
    assert_eq!(token.epoch(), 4);
    for _ in 0..3 {
        // A follower restarts, and then the leader dies. The vote of the restarted node is needed for the next
        // election.
        let index = nodes.iter().position(|node| *node.name() != leader).unwrap();
        let host = host_of(nodes[index].name());
        nodes[index].shutdown().await;
        nodes[index] = cluster.node(host).await;
        elections[index] = campaign_on_all(&nodes[index..=index], &three).await.remove(0);
        tokio::time::sleep(secs(5)).await;
        assert_eq!(wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await, (token, leader.clone()));
        let dead = nodes.iter().position(|node| *node.name() == leader).unwrap();
        let dead_host = host_of(&leader);
        cluster.kill(dead_host);
        let died = Instant::now();
        let remaining: Vec<_> =
            elections.iter().enumerate().filter(|(index, _)| *index != dead).map(|(_, e)| e).collect();
        let (next, successor) = wait_for_agreement(&remaining, Some(token)).await;
        assert!(died.elapsed() < FAILOVER, "{:?}", died.elapsed());
        (token, leader) = (next, successor);
        cluster.world.network.heal_all();
        nodes[dead].shutdown().await;
        nodes[dead] = cluster.node(dead_host).await;
        elections[dead] = campaign_on_all(&nodes[dead..=dead], &three).await.remove(0);
        tokio::time::sleep(secs(5)).await;
    }
    let two = nodes[0].election("pair", voters(1, &[1, 2]).in_memory(1)).await;
    assert_matches!(two, Err(ElectionError::InvalidVoters(_)));
}

/// Fencing tokens increase across restarts of single nodes and of all nodes at once.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn fencing_tokens_never_decrease_across_restarts() {
    let cluster = Cluster::new(11);
    let three = voters(1, &[1, 2, 3]);
    let mut nodes = cluster.nodes(&[1, 2, 3]).await;
    let mut elections = campaign_on_all(&nodes, &three).await;
    let (mut token, _) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
    for round in 0..6 {
        if round % 2 == 0 {
            for index in 0..3 {
                nodes[index].shutdown().await;
                nodes[index] = cluster.node(index as u8 + 1).await;
                elections[index] = campaign_on_all(&nodes[index..=index], &three).await.remove(0);
                let (next, _) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
                assert!(next >= token, "round {round}: {next} after {token}");
                token = next;
            }
        } else {
            for node in &nodes {
                node.shutdown().await;
            }
            nodes = Vec::new();
            for host in 1..=3 {
                nodes.push(cluster.node(host).await);
            }
            elections = campaign_on_all(&nodes, &three).await;
            let (next, _) = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
            assert!(next > token, "round {round}: {next} after {token}");
            token = next;
        }
    }
}

/// A node whose disk is missing does not vote and reports write failures. It votes again when the disk is back.
#[tokio::test(start_paused = true)]
#[cfg_attr(windows, ignore = "Windows cannot rename a directory that contains an open file")]
#[cfg(feature = "full")]
async fn node_with_missing_disk_does_not_vote() {
    let cluster = Cluster::new(13);
    let nodes = cluster.nodes(&[1, 2, 3]).await;
    let three = voters(1, &[1, 2, 3]);
    let away = tempfile::tempdir().unwrap();
    let moved = |host: u8| away.path().join(host.to_string());
    // Simulates unmounted volumes on two nodes.
    for host in [2, 3] {
        std::fs::rename(cluster.directory(host), moved(host)).unwrap();
    }
    let mut elections = Vec::new();
    for node in &nodes {
        elections.push(node.election("leader", three.clone()).await.unwrap());
    }
    let candidate = elections[0].clone();
    let campaign = tokio::spawn(async move { candidate.campaign().await });
    tokio::time::sleep(secs(30)).await;
    assert!(!campaign.is_finished(), "two of three do not vote");
    assert!(elections[1].stats().write_failures > 0 && elections[2].stats().write_failures > 0);
    assert_eq!(elections[0].stats().write_failures, 0);
    assert_eq!((elections[1].leader(), elections[0].leader()), (None, None));
    std::fs::rename(moved(2), cluster.directory(2)).unwrap();
    let leadership = within(secs(10), campaign).await.unwrap().unwrap();
    assert!(leadership.is_current(), "a majority votes again");
    std::fs::rename(moved(3), cluster.directory(3)).unwrap();
}

/// An invalid election fails at once, and stored votes are not overwritten.
#[tokio::test(start_paused = true)]
async fn invalid_elections_are_rejected() {
    let cluster = Cluster::new(15);
    let one = cluster.node(1).await;
    let alone = voters(1, &[1]);
    let election = one.election("leader", alone.clone()).await.unwrap();
    let leadership = within(secs(10), election.campaign()).await.unwrap();
    let taken = cluster.world.builder("n", 2).vote_dir(cluster.directory(1)).start().await;
    assert_matches!(taken, Err(StartError::VoteDir(ElectionError::VoteDirInUse(path))) if path == cluster.directory(1));
    one.shutdown().await;
    assert_eq!(wait_for_loss(&leadership).await, StepDownReason::Shutdown);
    assert_matches!(election.campaign().await, Err(ElectionError::Shutdown));
    assert_matches!(one.election("leader", alone.clone()).await, Err(ElectionError::Shutdown));
    drop(leadership);

    let vote = std::fs::read_dir(cluster.directory(1)).unwrap().map(|entry| entry.unwrap().path());
    let vote = vote.into_iter().find(|path| path.extension().is_some_and(|ending| ending == "vote")).unwrap();
    let bytes = std::fs::read(&vote).unwrap();
    std::fs::write(&vote, &bytes[..bytes.len() / 2]).unwrap();
    let again = cluster.node(1).await;
    let rejected = again.election("leader", alone.clone()).await;
    assert_matches!(rejected, Err(ElectionError::VoteFile { path, .. }) if path == vote);
    assert_eq!(std::fs::read(&vote).unwrap(), &bytes[..bytes.len() / 2]);
    assert!(again.election("another", alone.clone()).await.is_ok(), "other elections are not affected");
    std::fs::write(&vote, &bytes).unwrap();
    assert!(again.election("leader", alone.clone()).await.is_ok());

    let diskless = cluster.world.node("n", 3).await;
    assert_matches!(diskless.election("leader", voters(1, &[3])).await, Err(ElectionError::NoVoteDir));
    assert!(diskless.election("leader", alone).await.is_ok_and(|election| !election.is_voter()));
    assert_matches!(diskless.election("", voters(1, &[3])).await, Err(ElectionError::InvalidName { .. }));
    let wrong = diskless.election("other", Voters::new(1, ["no name"])).await;
    assert_matches!(wrong, Err(ElectionError::InvalidName { name, .. }) if name == "no name");
    let client = cluster.world.builder("n", 4).client().vote_dir(cluster.directory(4)).start().await.unwrap();
    assert_matches!(client.election("leader", voters(1, &[4])).await, Err(ElectionError::InvalidVoters(_)));

    let mut config = Config::default();
    config.election.max_elections = 1;
    let limited = cluster.world.builder("n", 5).config(config).vote_dir(cluster.directory(5)).start().await.unwrap();
    limited.election("one", voters(1, &[5])).await.unwrap();
    assert!(limited.election("one", voters(1, &[5])).await.is_ok(), "an existing election does not count");
    assert_matches!(limited.election("two", voters(1, &[5])).await, Err(ElectionError::LimitReached { max: 1 }));
}

/// The mount point of a volume that is not mounted is an empty directory.
#[tokio::test(start_paused = true)]
async fn only_voter_with_an_empty_directory_warns_and_keeps_its_tokens_rising() {
    const WARNING: &str = "vote directory is empty; node recovers its votes from the other voters";
    let (cluster, (log, _guard)) = (Cluster::new(16), kit::log::Log::capture(tracing::Level::WARN));
    let lead_once = async |directory: u8| {
        let node = cluster.world.builder("n", 1).vote_dir(cluster.directory(directory)).start().await.unwrap();
        let election = node.election("leader", voters(1, &[1])).await.unwrap();
        let token = within(secs(10), election.campaign()).await.unwrap().token();
        node.shutdown().await;
        token
    };
    let first = lead_once(1).await;
    assert_eq!(log.only(WARNING).field("path"), cluster.directory(1).to_str().unwrap());
    let second = lead_once(1).await;
    assert_eq!(log.with_message(WARNING).len(), 1);
    assert!(first < second && second < lead_once(2).await);
}

/// Voter 2 is behind, and voter 3 loses its directory. Only voter 1 has the latest term.
#[tokio::test(start_paused = true)]
async fn tokens_rise_after_a_voter_has_lost_its_directory() {
    for is_first_reachable in [false, true] {
        let mut cluster = Cluster::new(31);
        let (nodes, three) = (cluster.nodes(&[1, 2, 3]).await, voters(1, &[1, 2, 3]));
        let open = async |node: &Node| node.election("leader", three.clone()).await.unwrap();
        let lead = async |election: &Election| within(secs(60), election.campaign()).await.unwrap().token();
        let elections = [open(&nodes[0]).await, open(&nodes[1]).await, open(&nodes[2]).await];
        let mut last = lead(&elections[0]).await;
        cluster.kill(2);
        for _ in 0..3 {
            last = lead(&elections[0]).await;
        }
        nodes[2].shutdown().await;
        cluster.world.network.heal_all();
        if !is_first_reachable {
            cluster.kill(1);
        }
        cluster.directories[3] = tempfile::tempdir().unwrap();
        let restarted = cluster.node(3).await;
        let _election = open(&restarted).await;
        let next = lead(&elections[1]).await;
        assert!(next > last, "{next} follows {last}");
    }
}

#[tokio::test(start_paused = true)]
async fn new_voters_join_a_leader_while_another_one_is_down() {
    let cluster = Cluster::new(32);
    let (nodes, five) = (cluster.nodes(&[1, 2, 3, 4]).await, voters(1, &[1, 2, 3, 4, 5]));
    let elections = campaign_on_all(&nodes[..3], &five).await;
    let leader = wait_for_agreement(&elections.iter().collect::<Vec<_>>(), None).await;
    let late = campaign_on_all(&nodes[3..], &five).await;
    tokio::time::sleep(secs(10)).await;
    assert_eq!(leader_of(&late[0]), Some(leader.clone()));

    let host = host_of(&leader.1);
    cluster.kill(host);
    let others: Vec<_> =
        (1..).zip(elections.iter().chain(&late)).filter(|(at, _)| *at != host).map(|it| it.1).collect();
    wait_for_agreement(&others, Some(leader.0)).await;
}

/// A campaign waits until the previous leadership of the same node has ended. A task runs only during its own
/// leadership.
#[tokio::test(start_paused = true)]
async fn campaign_waits_for_previous_leadership_of_same_node() {
    let cluster = Cluster::new(17);
    let nodes = cluster.nodes(&[1, 2, 3]).await;
    let three = voters(1, &[1, 2, 3]);
    let mut elections = Vec::new();
    for node in &nodes {
        elections.push(node.election("leader", three.clone()).await.unwrap());
    }
    let first = within(secs(10), elections[0].campaign()).await.unwrap();
    let (a, b) = (elections[0].clone(), elections[0].clone());
    let waiting = tokio::spawn(async move { a.campaign().await });
    tokio::time::sleep(secs(5)).await;
    assert!(!waiting.is_finished() && first.is_current());
    waiting.abort();
    let _ = waiting.await;
    assert!(first.is_current(), "cancelling another campaign has no effect");
    assert_matches!(elections[1].transfer(nodes[2].name()).await, Err(ElectionError::NotLeader));
    assert_matches!(b.transfer(nodes[0].name()).await, Err(ElectionError::NotAVoter(_)));
    let late = b.transfer(nodes[1].name()).await;
    assert_matches!(late, Err(ElectionError::TransferTimeout { .. }), "the target is no candidate: {late:?}");
    assert_eq!(wait_for_loss(&first).await, StepDownReason::Transferred);
    drop(first);

    let leadership = within(secs(10), elections[1].campaign()).await.unwrap();
    let starts = Arc::new(AtomicUsize::new(0));
    let counter = starts.clone();
    let running = tokio::spawn(leadership.run(move |lease| async move {
        counter.fetch_add(1, Ordering::SeqCst);
        let _lease = lease;
        std::future::pending::<()>().await
    }));
    tokio::time::sleep(millis(100)).await;
    assert_eq!(starts.load(Ordering::SeqCst), 1);
    elections[1].resign().await;
    assert_eq!(running.await.unwrap(), Err(StepDownReason::Resigned));
    let next = within(secs(2), elections[2].campaign()).await.unwrap();
    assert!(next.is_current(), "the next leader did not wait for the lease");
    let stats = elections[2].stats();
    assert!(stats.elected == 1 && stats.campaigns >= 1, "{stats:?}");
    drop(next);
    let done = within(secs(10), elections[0].while_leading(|lease| async move { lease.token() })).await.unwrap();
    let observed = elections[0].leader();
    assert!(observed.is_none_or(|leader| leader.token >= done), "the leader resigned when its task ended");
}

/// Heartbeats are not delayed by large messages or by thousands of name registrations.
#[tokio::test(start_paused = true)]
#[cfg(feature = "full")]
async fn heartbeats_are_not_delayed_by_bulk_traffic() {
    let cluster = Cluster::new(19);
    let nodes = cluster.nodes(&[1, 2, 3]).await;
    let three = voters(1, &[1, 2, 3]);
    let mut elections = Vec::new();
    for node in &nodes {
        elections.push(node.election("leader", three.clone()).await.unwrap());
        within(secs(10), node.ready()).await.unwrap();
    }
    let leadership = within(secs(10), elections[0].campaign()).await.unwrap();
    // 4 Mbit/s, with a queue of about 130 ms.
    let narrow = distribute::sim::Conditions::default().latency(millis(5)).bandwidth(500_000).queue(64 << 10);
    cluster.world.network.set_conditions(narrow);
    let mut bulk = Vec::new();
    for to in &nodes[1..] {
        let mut mailbox = to.mailbox::<Bytes>();
        let registry = nodes[0].registry().clone();
        let name = Name::<Bytes>::parse(format!("bulk/{}", to.name())).unwrap();
        to.registry().register(name.clone(), &mailbox).await.unwrap();
        bulk.push(tokio::spawn(async move {
            for _ in 0..4 {
                mailbox.recv().await.unwrap();
            }
        }));
        bulk.push(tokio::spawn(async move {
            let address = registry.wait_for(name).await.unwrap();
            for _ in 0..4 {
                address.send(vec![7; 1 << 20].into()).await.unwrap();
            }
        }));
    }
    let registrant = nodes[0].clone();
    let names = tokio::spawn(async move {
        let mailbox = registrant.mailbox::<u64>();
        let registry = registrant.registry();
        for number in 0..3000 {
            let name = Name::<u64>::parse(format!("name/{number}/{}", "x".repeat(200))).unwrap();
            registry.register(name, &mailbox).await.unwrap();
        }
    });
    let started = Instant::now();
    tokio::select! {
        reason = leadership.lost() => panic!("lost after {:?}: {reason:?}", started.elapsed()),
        () = async {
            for sending in bulk {
                within(secs(120), sending).await.unwrap();
            }
        } => {}
    }
    assert!(started.elapsed() > secs(5), "the connections were full for {:?}", started.elapsed());
    assert!(leadership.is_current());
    names.abort();
    let token = leadership.token();
    assert!(elections.iter().all(|election| election.leader().is_some_and(|leader| leader.token == token)));
}
