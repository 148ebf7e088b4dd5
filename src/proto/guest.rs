//! Decisions on the input between a guest and its gate, in both directions. Only calls to methods pass.
//!
//! The matches have no wildcard, so a new frame or kind of stream does not compile without a decision. Datagrams are
//! disabled in the settings of QUIC.
#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

pub(crate) mod impairment;
pub(crate) mod quotas;

use std::time::Duration;

use crate::error::GuestRefusal;
use crate::identity::guest::{Grant, Revocations, Timestamp};
use crate::wire::{CallHeader, CloseCode, ControlFrame, Purpose, StreamKind};

/// Time by which the clock of an issuer may be ahead. A gate that is far behind would admit expired credentials.
const MAX_CLOCK_ERROR: Duration = Duration::from_secs(300);

/// Memory for the schemas that the peer of one session declares, in bytes.
pub(crate) const MAX_DECLARED: usize = 256 << 10;

/// Handling of a frame that does not end the session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handling {
    Accept,
    Skip,
}

/// Checks whether a credential is valid at a gate.
pub(crate) fn check(grant: &Grant, revocations: Option<&Revocations>, now: Timestamp) -> Result<(), GuestRefusal> {
    if grant.expires.is_some_and(|expiry| now >= expiry) {
        return Err(GuestRefusal::Expired);
    }
    if revocations.ok_or(GuestRefusal::NoRevocations)?.covers(grant) {
        return Err(GuestRefusal::Revoked);
    }
    if now.until(grant.issued) > MAX_CLOCK_ERROR {
        return Err(GuestRefusal::NotYetValid);
    }
    Ok(())
}

pub(crate) fn allows_purpose(purpose: Purpose) -> bool {
    match purpose {
        Purpose::Hidden | Purpose::Tunnel => true,
        Purpose::Session | Purpose::Relay => false,
    }
}

pub(crate) fn allows_stream(kind: StreamKind) -> bool {
    match kind {
        StreamKind::Control | StreamKind::Calls | StreamKind::LargeCall | StreamKind::Items => true,
        StreamKind::Messages | StreamKind::LargeMessage | StreamKind::Membership | StreamKind::Directory => false,
    }
}

/// A request also needs the permission for its method.
pub(crate) fn on_call_frame(head: &CallHeader) -> Result<Handling, CloseCode> {
    match head {
        CallHeader::Request { .. }
        | CallHeader::StreamingRequest { .. }
        | CallHeader::Schema { .. }
        | CallHeader::Response { .. }
        | CallHeader::Cancel { .. }
        | CallHeader::End { .. }
        | CallHeader::TypeMismatch { .. }
        | CallHeader::Explained { .. }
        | CallHeader::StreamItem { .. }
        | CallHeader::MaxStreamData { .. }
        | CallHeader::RequestItem { .. }
        | CallHeader::RequestEnd { .. }
        | CallHeader::MaxRequestData { .. }
        | CallHeader::RequestBlocked { .. }
        | CallHeader::RequestAwaited { .. }
        | CallHeader::StopRequests { .. }
        | CallHeader::ResponseEnd { .. }
        | CallHeader::ResponseCreditReturned { .. }
        | CallHeader::RequestCreditReturned { .. }
        | CallHeader::RequestWithdrawn { .. } => Ok(Handling::Accept),
        CallHeader::MailboxCallsDrained => Ok(Handling::Skip),
        CallHeader::Reply { .. }
        | CallHeader::NoReply { .. }
        | CallHeader::MessageTypeMismatch { .. }
        | CallHeader::MessageExplained { .. } => Err(CloseCode::PROTOCOL_VIOLATION),
    }
}

pub(crate) fn on_control_frame(frame: &ControlFrame) -> Result<Handling, CloseCode> {
    match frame {
        ControlFrame::Ping { .. }
        | ControlFrame::Pong { .. }
        | ControlFrame::GoAway { .. }
        | ControlFrame::GoAwayAck
        | ControlFrame::CallsDrained
        | ControlFrame::GateImpaired { .. }
        | ControlFrame::CastsDiscarded { .. }
        | ControlFrame::PauseStream { .. } => Ok(Handling::Accept),
        ControlFrame::ObservedAddress { .. } | ControlFrame::CastsPileUp => Ok(Handling::Skip),
        ControlFrame::HelloAck
        | ControlFrame::Blocked { .. }
        | ControlFrame::MailboxClosed { .. }
        | ControlFrame::MessagesDiscarded { .. }
        | ControlFrame::Undecodable { .. }
        | ControlFrame::BroadcastAck { .. }
        | ControlFrame::SharedCredit { .. }
        | ControlFrame::SharedCreditWanted { .. }
        | ControlFrame::SharedCreditReturned { .. }
        | ControlFrame::MailboxRead { .. }
        | ControlFrame::BroadcastsReceived { .. }
        | ControlFrame::RelayRequest { .. }
        | ControlFrame::RelayResponse { .. }
        | ControlFrame::Candidates { .. }
        | ControlFrame::Sync
        | ControlFrame::AddressChanged { .. }
        | ControlFrame::DialBack
        | ControlFrame::DialBackResponse { .. } => Err(CloseCode::PROTOCOL_VIOLATION),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credential_is_valid_between_its_issue_and_its_expiry_or_revocation() {
        let text = "distribute guest 1\nname a@b\ncluster c\nissued 1970-01-01T00:10:00.000000Z\nexpires 1970-01-01T00:20:00.000000Z";
        let grant = Grant::parse(text).unwrap();
        let at = |micros| std::time::UNIX_EPOCH + Duration::from_micros(micros);
        let mut list = Revocations::default();
        list.revoke(&grant.name, at(599_999_999));
        let results = [299_999_999, 300_000_000, 1_199_999_999, 1_200_000_000]
            .map(|now| check(&grant, Some(&list), at(now).into()));
        assert_eq!(results, [Err(GuestRefusal::NotYetValid), Ok(()), Ok(()), Err(GuestRefusal::Expired)]);
        assert_eq!(check(&grant, None, grant.issued), Err(GuestRefusal::NoRevocations));
        list.revoke(&"a@b:7".parse().unwrap(), at(600_000_000));
        list.revoke(&grant.name, at(0));
        assert_eq!(check(&grant, Some(&list), grant.issued), Err(GuestRefusal::Revoked));
    }
}
