//! The attached subscriptions of one call. Those with the same pattern are an *audience*; its maps are another one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::log::Found;
use crate::protocol::SubscriptionId;
use crate::tree::{TooManySteps, Tree};

/// Memory of a pattern beside its text and its inner nodes, in bytes. It includes its place in the line for early pages.
const PATTERN_OVERHEAD: usize = 400;

/// Maximum number of nodes that are visited to match one key. After that the key is sent, and the subscriber filters it.
const MATCH_STEPS: usize = 256;

/// Identifies an audience.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Selector {
    pub(super) pattern: Arc<str>,
    pub(super) is_map: bool,
}

pub(super) struct Audience {
    pub(super) selector: Selector,
    subscriptions: usize,
    /// They have all passed this number, and also the shared pages.
    pub(super) after: u64,
    /// The newest number when the last of them was attached.
    pub(super) seen: u64,
}

#[derive(Default)]
pub(super) struct Audiences {
    by_id: BTreeMap<SubscriptionId, Selector>,
    by_pattern: Tree<Vec<Audience>>,
    size: usize,
}

impl Selector {
    fn size(&self) -> usize {
        2 * self.pattern.len() + PATTERN_OVERHEAD
    }
}

impl Audiences {
    /// Returns their memory, in bytes.
    pub(super) fn size(&self) -> usize {
        self.size + self.by_pattern.inner_size()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns the selector of each subscription.
    pub(super) fn selectors(&self) -> impl Iterator<Item = &Selector> {
        self.by_id.values()
    }

    pub(super) fn get(&mut self, selector: &Selector) -> Option<&mut Audience> {
        self.by_pattern.get_mut(selector.pattern.as_bytes())?.iter_mut().find(|it| it.selector == *selector)
    }

    /// Adds a detached subscription that has passed the number `after`.
    pub(super) fn insert(&mut self, id: SubscriptionId, selector: Selector, after: u64, newest: u64) {
        if let Some(audience) = self.get(&selector) {
            audience.subscriptions += 1;
            audience.after = audience.after.min(after);
            audience.seen = newest;
        } else {
            let audience = Audience { selector: selector.clone(), subscriptions: 1, after, seen: newest };
            self.by_pattern.get_or_insert(selector.pattern.as_bytes(), Vec::with_capacity(1)).push(audience);
        }
        self.size += selector.size();
        self.by_id.insert(id, selector);
    }

    /// Returns the selector of the subscription if its audience has ended.
    pub(super) fn remove(&mut self, id: SubscriptionId) -> Option<Selector> {
        let selector = self.by_id.remove(&id)?;
        self.size -= selector.size();
        let audience = self.get(&selector)?;
        audience.subscriptions -= 1;
        if audience.subscriptions > 0 {
            return None;
        }
        let audiences = self.by_pattern.get_mut(selector.pattern.as_bytes())?;
        audiences.retain(|audience| audience.subscriptions > 0);
        if audiences.is_empty() {
            self.by_pattern.remove(selector.pattern.as_bytes());
        }
        Some(selector)
    }

    /// Visits the audiences that match a publication, and have not passed it.
    pub(super) fn visit(&self, found: &Found, mut visit: impl FnMut(&Selector)) -> Result<(), TooManySteps> {
        self.by_pattern.patterns_for(found.record.key(), MATCH_STEPS, |audiences| {
            for audience in audiences.iter().filter(|audience| audience.after < found.number) {
                visit(&audience.selector);
            }
        })
    }

    /// Returns whether such an audience may meet a condition.
    pub(super) fn any(&self, found: &Found, condition: impl Fn(&Selector) -> bool) -> bool {
        let mut is_met = false;
        self.visit(found, |selector| is_met |= condition(selector)).is_err() || is_met
    }
}
