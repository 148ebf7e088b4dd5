//! Pings to all live members.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::ConnectError;
use crate::id::NodeId;
use crate::shared::Shared;

/// Maximum number of concurrent pings.
const MAX_CONCURRENT_PINGS: usize = 16;

/// Pings all other live members and returns the results, sorted by name.
///
/// The time is divided equally among the batches. Members that respond early leave the rest of their time to later
/// ones.
pub(super) async fn ping_all(shared: Arc<Shared>, timeout: Duration) -> Vec<(NodeId, Result<Duration, ConnectError>)> {
    let start = Instant::now();
    let own = shared.id();
    let members: Vec<_> = shared.members.live().into_iter().filter(|id| id.name() != own.name()).collect();
    let count = members.len();
    let mut waiting = members.iter().cloned().enumerate();
    // A ping has no result if the runtime of the node ends.
    let mut results: Vec<_> = members.iter().map(|id| (id.clone(), Err(ConnectError::Shutdown))).collect();
    let mut pings = JoinSet::new();
    loop {
        while pings.len() < MAX_CONCURRENT_PINGS
            && let Some((at, id)) = waiting.next()
        {
            let limit = timeout.mul_f64(time_share(at, count)).saturating_sub(start.elapsed());
            let pinging = shared.clone();
            shared.in_runtime(|| pings.spawn(async move { (at, pinging.ping(id.name(), limit).await) }));
        }
        match pings.join_next().await {
            Some(Ok((at, result))) => results[at].1 = result,
            Some(Err(_)) => {}
            None => return results,
        }
    }
}

/// Returns the fraction of the timeout after which the ping of member number `at` ends.
fn time_share(at: usize, count: usize) -> f64 {
    (at / MAX_CONCURRENT_PINGS + 1) as f64 / count.div_ceil(MAX_CONCURRENT_PINGS) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_divided_equally_among_ping_batches() {
        assert_eq!([time_share(0, 1), time_share(0, 16), time_share(15, 16)], [1.0; 3], "all are asked at once");
        assert_eq!([time_share(0, 17), time_share(15, 17), time_share(16, 17)], [0.5, 0.5, 1.0]);
        assert_eq!(
            [time_share(15, 64), time_share(16, 64), time_share(48, 64), time_share(63, 64)],
            [0.25, 0.5, 1.0, 1.0]
        );
    }

    /// With 40 unresponsive members, the responsive one is still pinged, and the operation ends in time.
    #[cfg(feature = "sim")]
    #[tokio::test(start_paused = true)]
    async fn ping_all_pings_all_members_within_its_timeout() {
        use crate::api::node::handle::Node;
        use crate::identity::Cookie;
        use crate::proto::membership::{Member, MemberChange, MemberState};
        use crate::sim::Network;

        let network = Network::new(1);
        let cookie = Cookie::generate();
        let node = async |name: &str, host| {
            let builder = Node::member(name, cookie.clone()).network(&network.host([10, 0, 0, host]));
            builder.start().await.unwrap()
        };
        let (a, z) = (node("a@10.0.0.1:4370", 1).await, node("z@10.0.0.2:4370", 2).await);
        let unresponsive = (100..140).map(|host| NodeId::new(format!("m@10.0.0.{host}:4370").parse().unwrap(), 1));
        let others: Vec<_> = unresponsive.chain([z.id()]).collect();
        for id in others.clone() {
            let (metadata, addresses) = (bytes::Bytes::new(), Vec::new());
            let (state, outbound_only, client) = (MemberState::Alive, false, false);
            let member = Member { id, state, incarnation: 0, metadata, addresses, outbound_only, client };
            a.shared().members.apply(MemberChange::Joined(member));
        }
        let begin = Instant::now();
        let results = a.membership().ping_all().timeout(Duration::from_secs(3)).await;
        assert_eq!(begin.elapsed().as_secs(), 3);
        assert_eq!(results.iter().map(|(id, _)| id.clone()).collect::<Vec<_>>(), others, "not itself");
        let (last, unresponsive) = results.split_last().unwrap();
        assert!(last.1.is_ok(), "{last:?}");
        for (_, result) in unresponsive {
            assert_eq!(*result, Err(ConnectError::Timeout(Duration::from_secs(1))), "a third of the time each");
        }
    }
}
