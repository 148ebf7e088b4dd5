//! Resolution of conflicts: two claims of one name.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;

use crate::event_log::target;
use crate::names::ByName;
use crate::proto::registry::Resolution;
use crate::views::names::{NameEntry, NameView};

/// Decides which of two claims of one name wins, after a partition or a membership change allowed both.
///
/// Give it to [`ConflictPolicy::custom`](crate::registry::ConflictPolicy::custom), the same on all nodes. Only the node
/// of the older claim calls it; all other nodes follow its decision.
///
/// ```
/// use distribute::registry::{Conflict, ConflictPolicy, ConflictResolver, Resolution};
///
/// /// The claim with the greater metadata wins.
/// struct Fullest;
///
/// impl ConflictResolver for Fullest {
///     async fn resolve(&self, conflict: Conflict) -> Resolution {
///         let is_newer_fuller = conflict.newer.metadata > conflict.older.metadata;
///         if is_newer_fuller { Resolution::KeepNewer } else { Resolution::KeepOlder }
///     }
/// }
///
/// let policy = ConflictPolicy::custom(Fullest);
/// ```
pub trait ConflictResolver: Send + Sync + 'static {
    /// Returns the claim that wins.
    ///
    /// The future runs in a task of its own and is dropped after
    /// [`RegistryConfig::resolver_timeout`](crate::config::RegistryConfig::resolver_timeout). If it times out or
    /// panics, the older claim wins; this is logged and counted
    /// ([`RegistryStats::resolver_failures`](crate::stats::RegistryStats::resolver_failures)). It may use the registry,
    /// but must not block. Other names are not affected meanwhile.
    fn resolve(&self, conflict: Conflict) -> impl Future<Output = Resolution> + Send;
}

/// Two claims of one name.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Conflict {
    /// Scope of the name; empty for the default scope.
    pub scope: Arc<str>,
    /// The name.
    pub name: Arc<str>,
    /// The earlier claim. Its mailbox belongs to the node that runs the resolver.
    pub older: NameEntry,
    /// The later claim.
    pub newer: NameEntry,
}

type Resolve = dyn Fn(Conflict) -> Pin<Box<dyn Future<Output = Resolution> + Send>> + Send + Sync;

/// A [`ConflictResolver`] of any type.
#[derive(Clone)]
pub(crate) struct Resolver(Arc<Resolve>);

impl Resolver {
    pub(crate) fn new(resolver: impl ConflictResolver) -> Self {
        let resolver = Arc::new(resolver);
        Self(Arc::new(move |conflict| {
            let resolver = resolver.clone();
            Box::pin(async move { resolver.resolve(conflict).await })
        }))
    }
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Resolver")
    }
}

/// Resolvers of the conflict policies.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resolvers {
    /// Resolver of the default conflict policy, if it has one.
    pub(crate) default: Option<Resolver>,
    /// Resolvers of names and families with a policy of their own.
    pub(crate) by_name: ByName<Resolver>,
}

impl Resolvers {
    fn of(&self, name: &str) -> Option<&Resolver> {
        self.by_name.of(name).or(self.default.as_ref())
    }
}

/// Returns the decision of the resolver, or to keep the older claim if it fails.
pub(crate) async fn resolve(
    resolvers: &Resolvers,
    names: &NameView,
    limit: std::time::Duration,
    conflict: Conflict,
) -> Resolution {
    /// Aborts the resolver at the timeout, or when the caller is dropped.
    struct Abort(tokio::task::AbortHandle);
    impl Drop for Abort {
        fn drop(&mut self) {
            self.0.abort();
        }
    }
    let Some(Resolver(resolve)) = resolvers.of(&conflict.name) else { return Resolution::KeepOlder };
    let scope = conflict.scope.clone();
    let name = conflict.name.clone();
    let task = tokio::spawn(resolve(conflict));
    let _abort = Abort(task.abort_handle());
    let error = match tokio::time::timeout(limit, task).await {
        Ok(Ok(resolution)) => return resolution,
        Ok(Err(_)) => "panic",
        Err(_) => "timeout",
    };
    names.resolver_failed();
    tracing::warn!(target: target::CONFLICT, %scope, %name, error, "conflict resolver failed; keeping the older registration");
    Resolution::KeepOlder
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::proto::node::directory::RegistryStats;
    use crate::views::names::tests::named;

    enum Mood {
        Returns(Resolution),
        Panics,
        PanicsAtOnce,
        Sleeps,
    }

    impl ConflictResolver for Mood {
        fn resolve(&self, conflict: Conflict) -> impl Future<Output = Resolution> + Send {
            assert!(!matches!(self, Self::PanicsAtOnce), "a user's mistake");
            async move {
                match self {
                    Self::Returns(resolution) => {
                        assert_eq!((&*conflict.name, conflict.older.owner.serial()), ("n", 1));
                        assert_eq!(conflict.newer.owner.serial(), 2);
                        *resolution
                    }
                    Self::Sleeps => std::future::pending().await,
                    _ => panic!("a user's mistake"),
                }
            }
        }
    }

    /// The decision of the resolver is final. If it fails or times out, the older claim wins, and the failure is
    /// counted.
    #[tokio::test(start_paused = true)]
    async fn older_claim_is_kept_if_the_resolver_fails() {
        strict_tokio::expect_panics("a user's mistake");
        let limit = Duration::from_secs(1);
        let cases = [
            (Mood::Returns(Resolution::KeepNewer), Resolution::KeepNewer, 0),
            (Mood::Returns(Resolution::KeepNeither), Resolution::KeepNeither, 0),
            (Mood::Panics, Resolution::KeepOlder, 1),
            (Mood::PanicsAtOnce, Resolution::KeepOlder, 1),
            (Mood::Sleeps, Resolution::KeepOlder, 1),
        ];
        for (at, (mood, expected, failures)) in cases.into_iter().enumerate() {
            let names = NameView::new(8, []);
            let resolvers = Resolvers { default: Some(Resolver::new(mood)), ..Resolvers::default() };
            let [older, newer] = [1, 2].map(|serial| NameEntry::new("n".into(), &named("a@h", serial)));
            let conflict = Conflict { scope: "".into(), name: "n".into(), older, newer };
            let began = tokio::time::Instant::now();
            assert_eq!(resolve(&resolvers, &names, limit, conflict).await, expected, "{at}");
            assert!(began.elapsed() <= limit + Duration::from_millis(1), "{at}");
            assert_eq!(names.add_counters(RegistryStats::default()).resolver_failures, failures, "{at}");
        }
    }
}
