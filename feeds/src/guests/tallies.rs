//! The number of publications that each call of a guest has passed to a member.
//!
//! A guest that has missed a receipt asks for this number, through any gate, so that it neither repeats nor omits a publication.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};

use distribute::__companion::serve_until_drained;
use distribute::error::RegistryError;
use distribute::{Node, NodeName};

use super::protocol::{CLOSE_TALLY, CloseTally, Tally, Ticket};
use crate::error::FeedError;
use crate::lock;

/// Maximum number of remembered calls that have ended.
const MAX_ENDED: usize = 1 << 15;

#[derive(Default)]
pub(super) struct Tallies {
    last_serial: u64,
    calls: BTreeMap<u64, Call>,
    /// The oldest one is first.
    ended: VecDeque<u64>,
}

struct Call {
    guest: NodeName,
    tally: Tally,
    is_closed: bool,
}

#[derive(Default)]
struct Served(OnceLock<Result<Arc<Mutex<Tallies>>, RegistryError>>);

impl Tallies {
    pub(super) fn of(member: &Node) -> Result<Arc<Mutex<Self>>, FeedError> {
        let serve = || {
            let tallies = Arc::new(Mutex::new(Self::default()));
            let served = tallies.clone();
            serve_until_drained(&member.handle_inline(CLOSE_TALLY, move |request| lock(&served).close(&request))?);
            Ok(tallies)
        };
        member.extension(Served::default).0.get_or_init(serve).clone().map_err(FeedError::of_registry)
    }

    /// Returns the serial of the call.
    pub(super) fn start(&mut self, guest: NodeName) -> u64 {
        self.last_serial += 1;
        self.calls.insert(self.last_serial, Call { guest, tally: Tally::default(), is_closed: false });
        self.last_serial
    }

    /// Returns `None` if a later call of the guest has taken over.
    pub(super) fn get(&mut self, serial: u64) -> Option<&mut Tally> {
        self.calls.get_mut(&serial).filter(|call| !call.is_closed).map(|call| &mut call.tally)
    }

    pub(super) fn end(&mut self, serial: u64) {
        if self.ended.len() == MAX_ENDED
            && let Some(oldest) = self.ended.pop_front()
        {
            self.calls.remove(&oldest);
        }
        self.ended.push_back(serial);
    }

    fn close(&mut self, request: &CloseTally) -> Option<Tally> {
        let call = self.calls.get_mut(&request.serial).filter(|call| call.guest == request.guest)?;
        call.is_closed = true;
        Some(call.tally)
    }
}

/// Ends an earlier call of a guest. Returns `None` if its member is unreachable, or has forgotten it.
pub(super) async fn close(member: &Node, guest: NodeName, ticket: Ticket) -> Option<Tally> {
    // A guest must not make the member dial other addresses.
    member.membership().member(ticket.member.name()).filter(|it| it.id == ticket.member && it.state.is_live())?;
    member.call(&ticket.member, CLOSE_TALLY, CloseTally { guest, serial: ticket.serial }).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_its_guest_closes_a_call_until_that_is_forgotten() {
        let [guest, other] = ["a@shop:1", "b@shop:1"].map(|name| name.parse::<NodeName>().unwrap());
        let mut tallies = Tallies::default();
        let serial = tallies.start(guest.clone());
        assert_eq!(tallies.close(&CloseTally { guest: other.clone(), serial }), None);
        tallies.get(serial).unwrap().handled = 7;
        tallies.end(serial);
        let request = CloseTally { guest, serial };
        for _ in 0..MAX_ENDED {
            assert_eq!(tallies.close(&request).unwrap().handled, 7);
            assert_eq!(tallies.get(serial), None);
            let later = tallies.start(other.clone());
            tallies.end(later);
        }
        assert_eq!(tallies.close(&request), None);
    }
}
