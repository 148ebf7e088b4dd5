//! Reasons why a guest gets no session.

/// Reason why a guest and a gate do not accept each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum GuestRefusal {
    /// The credential has expired by the clock of the gate.
    #[error("the credential has expired")]
    Expired = 1,
    /// The credential is on the gate's list of revocations.
    #[error("the credential is revoked")]
    Revoked = 2,
    /// The credential was issued more than five minutes after the time of the gate.
    #[error("the credential was issued in the future; check the clocks of the gate and the issuer")]
    NotYetValid = 3,
    /// The gate refuses all guests until it has a list of revocations.
    #[error("the gate is waiting for its list of revocations")]
    NoRevocations = 4,
    /// The name connects more than once per second, or has 16 connections already.
    #[error("this name connects too often, or has too many connections")]
    TooManyConnections = 5,
    /// The credential is for another name, or has a format that the gate does not know.
    #[error("the credential is for another name, or needs a newer gate")]
    InvalidCredential = 6,
    /// The credential and the gate have different cookies or names of clusters.
    #[error("the credential was issued with another cookie or cluster name than the gate has")]
    OtherIssuer = 7,
    /// The address belongs to a member or to another program.
    #[error("the node at this address is no gate; gates have their own port")]
    NotAGate = 8,
    /// The program of the gate is still adding its methods.
    #[error("the gate is not open yet")]
    NotOpen = 9,
    /// The guest has asked to move from a gate that is cut off, and stays there.
    #[error("this gate is also cut off from its cluster")]
    AlsoCutOff = 10,
}

impl GuestRefusal {
    /// Reads the reason with which a gate has closed a connection. It is the discriminant.
    pub(crate) fn from_reason(reason: &[u8]) -> Option<Self> {
        let sent = [
            Self::Expired,
            Self::Revoked,
            Self::NotYetValid,
            Self::NoRevocations,
            Self::TooManyConnections,
            Self::InvalidCredential,
            Self::NotOpen,
            Self::AlsoCutOff,
        ];
        sent.into_iter().find(|refusal| reason == [*refusal as u8])
    }
}

retryable!(GuestRefusal {
    permanent: Self::Expired | Self::Revoked | Self::InvalidCredential | Self::OtherIssuer | Self::NotAGate
});
