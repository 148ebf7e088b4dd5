//! Connection ids and stateless resets (RFC 9000, section 10.3).
//!
//! An id consists of four random bytes and their message authentication code, which shows the key that made it. Without
//! the key, an attacker cannot create an id and request its reset token. A packet with an id of no known key may belong
//! to an earlier process with other secrets, so it draws [`Notice::Unrecognized`] instead of a token.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use quinn::crypto::{CryptoError, HmacKey};
use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid};

use super::notices::Notice;
use crate::identity::ResetKey;
use crate::transport::tls::Tls;
use crate::util::random::fill_random;

/// Minimum time between two resets of an endpoint. With quinn's default of 20 ms, a few stray packets would delay the
/// resets of a restarted node.
const RESET_INTERVAL: Duration = Duration::from_millis(1);

/// Reset keys of one endpoint. Endpoints must not share a key, because one would reveal the tokens of the other (RFC
/// 9000, section 21.11).
#[derive(Clone)]
pub(crate) struct ResetKeys {
    /// Key that later processes derive too, and the credentials. It makes ids only until these change, so that it does
    /// not outlive its secret.
    derived: Option<(ResetKey, Arc<OnceLock<Tls>>)>,
    random: ResetKey,
}

impl ResetKeys {
    /// Creates the keys of an endpoint whose address a later process may have.
    pub(crate) fn derived(key: ResetKey, identity: Arc<OnceLock<Tls>>) -> Self {
        Self { derived: Some((key, identity)), random: ResetKey::random() }
    }

    /// Creates the keys of an endpoint whose address ends with the process.
    pub(crate) fn random() -> Self {
        Self { derived: None, random: ResetKey::random() }
    }

    pub(crate) fn into_config(self) -> quinn::EndpointConfig {
        let mut config = quinn::EndpointConfig::new(Arc::new(self.clone()));
        config.cid_generator(move || Box::new(self.clone())).min_reset_interval(RESET_INTERVAL);
        config
    }

    /// Returns the key that made an id.
    fn key_of(&self, id: &[u8]) -> Option<&ResetKey> {
        let (random, mac) = id.split_at_checked(4)?;
        self.derived.iter().map(|(key, _)| key).chain([&self.random]).find(|key| code(key, random) == *mac)
    }
}

fn code(key: &ResetKey, random: &[u8]) -> [u8; 4] {
    let code = key.sign(&[b"connection id", random].concat());
    [code[0], code[1], code[2], code[3]]
}

impl ConnectionIdGenerator for ResetKeys {
    fn generate_cid(&mut self) -> ConnectionId {
        let key = match &self.derived {
            Some((key, identity)) if identity.get().is_none_or(|tls| tls.version() == 1) => key,
            _ => &self.random,
        };
        let mut random = [0; 4];
        fill_random(&mut random);
        ConnectionId::new(&[random, code(key, &random)].concat())
    }

    /// Decides whether a packet of an unknown connection gets a response.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        // Notices reach quinn as zeros.
        let may_be_of_earlier_process = self.derived.is_some() && id.iter().any(|byte| *byte != 0);
        if may_be_of_earlier_process || self.key_of(id).is_some() { Ok(()) } else { Err(InvalidCid) }
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

impl HmacKey for ResetKeys {
    /// quinn takes the first 16 bytes as the token, which is the end of a reset.
    fn sign(&self, id: &[u8], signature: &mut [u8]) {
        match self.key_of(id) {
            Some(key) => signature.copy_from_slice(&key.sign(id)),
            None => signature[..16].copy_from_slice(&Notice::Unrecognized.encode([0; 8])),
        }
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, id: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        if self.key_of(id).is_some_and(|key| key.verify(id, signature)) { Ok(()) } else { Err(CryptoError) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_a_connection_id_gives_its_token() {
        let token = |keys: &ResetKeys, id: &[u8]| {
            let mut signature = [0; 32];
            keys.sign(id, &mut signature);
            signature[..16].to_vec()
        };
        let (key, notice) = (ResetKey::random(), Notice::Unrecognized.encode([0; 8]));
        let [mut first, later, other] =
            [key.clone(), key, ResetKey::random()].map(|key| ResetKeys::derived(key, Arc::default()));
        let id = first.generate_cid();
        assert!(token(&later, &id) == token(&first, &id) && token(&first, &id) != notice);
        assert_eq!(token(&other, &id), notice);
        for wrong in [&id[..4], &id[..3], &[]] {
            assert_eq!(token(&later, wrong), notice);
        }
        assert!(ResetKeys::random().validate(&id).is_err());
    }
}
