//! Revocation lists: which authority each one belongs to, and which certificates they revoke together.
//!
//! webpki parses the lists, but does not apply them. It would use only the first list with the name of the issuer,
//! although an authority may have several lists, and several authorities may have one name.

use std::collections::HashSet;

use rustls::crypto::WebPkiSupportedAlgorithms;
use sha2::{Digest, Sha256};
use webpki::{BorrowedCertRevocationList, CertRevocationList, OwnedCertRevocationList, RevocationReason};

use super::blocks::Blocks;
use super::x509::{Certificate, ListHeader, Signed};
use crate::error::IdentityError;
use crate::identity::{CertificateFault, Pem, PemText};

/// All revocation lists of a node.
pub(super) struct Revocations {
    lists: Vec<List>,
    algorithms: WebPkiSupportedAlgorithms,
}

struct List {
    entries: CertRevocationList<'static>,
    header: ListHeader,
    signer: Signer,
}

enum Signer {
    /// A trusted authority, or an intermediate one of this node.
    Known(Box<Certificate>),
    /// Perhaps an intermediate authority of a peer. The signature of this list, in DER, is verified with each chain.
    Unknown(Signed),
}

impl Revocations {
    /// Parses lists, and assigns each to the authority that signed it.
    pub(super) fn read(
        sources: Vec<(&PemText, Vec<u8>)>,
        anchors: &[Certificate],
        intermediates: &[Certificate],
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Result<Self, IdentityError> {
        let known: Vec<_> = anchors.iter().chain(intermediates).collect();
        let mut lists = Vec::new();
        let mut unknown = Vec::new();
        for (source, der) in sources {
            let list = List::read(&der, &known, &algorithms).map_err(|fault| source.invalid(fault))?;
            if matches!(list.signer, Signer::Unknown(_)) {
                unknown.push((source, list.entries.issuer().to_vec()));
            }
            lists.push(list);
        }
        for (source, name) in unknown {
            // Without another list of that name, this one is probably meant for the trusted authority.
            let is_assigned = |list: &List| matches!(&list.signer, Signer::Known(signer) if signer.subject == name);
            if anchors.iter().any(|anchor| anchor.subject == name) && !lists.iter().any(is_assigned) {
                return Err(source.invalid(CertificateFault::ListSignature));
            }
            tracing::warn!(
                target: "distribute::trust",
                place = source.place(),
                hint = "it applies only to peers with an intermediate certificate of that authority",
                "revocation list of an unknown authority"
            );
        }
        Ok(Self { lists, algorithms })
    }

    /// Checks a certificate against all lists of the authority that signed it.
    ///
    /// A revocation is final, so any list can revoke. Only a hold ends when a newer list omits it (RFC 5280, section
    /// 5.3.1). Distribution points do not limit a list, because serial numbers are unique for an authority.
    pub(super) fn check(&self, serial: &[u8], issuer: &Certificate) -> Result<(), webpki::Error> {
        let mut lists = Vec::new();
        for list in &self.lists {
            if list.belongs_to(issuer, &self.algorithms)? {
                lists.push((list, list.entries.find_serial(serial)?));
            }
        }
        if !lists.is_empty() && !issuer.may_sign_lists {
            return Err(webpki::Error::IssuerNotCrlSigner);
        }
        let is_replaced = |list: &List| lists.iter().any(|(other, _)| other.replaces(list));
        let is_revoked = lists.iter().any(|(list, entry)| {
            let reason = entry.as_ref().map(|entry| entry.reason_code);
            reason.is_some_and(|reason| reason != Some(RevocationReason::CertificateHold) || !is_replaced(list))
        });
        if is_revoked { Err(webpki::Error::CertRevoked) } else { Ok(()) }
    }

    /// Returns for each trusted authority whether another one revoked it or one of its issuers.
    pub(super) fn of_authorities(&self, authorities: &[Certificate]) -> Vec<bool> {
        let mut is_revoked = vec![false; authorities.len()];
        let mut signed = Vec::new();
        for (at, authority) in authorities.iter().enumerate() {
            for (by, issuer) in authorities.iter().enumerate() {
                if issuer.subject == authority.issuer
                    && issuer.key != authority.key
                    && authority.is_signed_by(issuer, &self.algorithms)
                {
                    is_revoked[at] |= self.check(&authority.serial, issuer).is_err();
                    signed.push((at, by));
                }
            }
        }
        while let Some(&(at, _)) = signed.iter().find(|(at, by)| is_revoked[*by] && !is_revoked[*at]) {
            is_revoked[at] = true;
        }
        is_revoked
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lists.is_empty()
    }
}

impl List {
    fn read(
        der: &[u8],
        known: &[&Certificate],
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<Self, CertificateFault> {
        let unsupported = |problem| CertificateFault::Revocations { problem };
        let malformed = || unsupported("is malformed, or has no next update or no extensions");
        let signed = Signed::parse(der).ok_or_else(malformed)?;
        let header = ListHeader::parse(der).ok_or_else(malformed)?;
        let entries = OwnedCertRevocationList::from_der(der).map_err(|error| match error {
            _ if header.is_version_1 => {
                unsupported("has version 1; issue it with a CRL number (`crlnumber` in the configuration of OpenSSL)")
            }
            webpki::Error::UnsupportedDeltaCrl => unsupported("is a delta list; use a complete one"),
            webpki::Error::UnsupportedIndirectCrl => unsupported("is indirect; use a list of the authority itself"),
            webpki::Error::UnsupportedRevocationReasonsPartitioning => unsupported("is limited to some reasons"),
            webpki::Error::UnsupportedCrlIssuingDistributionPoint => {
                unsupported("has an issuing distribution point without a full name")
            }
            webpki::Error::UnsupportedCriticalExtension => unsupported("has an unsupported critical extension"),
            webpki::Error::UnsupportedRevocationReason => unsupported("has an unknown reason code"),
            _ => malformed(),
        })?;
        let entries = CertRevocationList::from(entries);
        let (namesakes, others): (Vec<&Certificate>, Vec<_>) =
            known.iter().partition(|known| known.subject == entries.issuer());
        // Some tools encode the name in a list differently than in the certificate, so the key decides.
        let signer = match namesakes.iter().chain(&others).find(|known| signed.is_signed_by(known, algorithms)) {
            Some(signer) if !signer.may_sign_lists => return Err(CertificateFault::NotListSigner),
            Some(signer) => Signer::Known(Box::new((*signer).clone())),
            None if namesakes.iter().any(|namesake| !header.has_other_key_than(namesake)) => {
                signed.check_algorithm(algorithms)?;
                return Err(CertificateFault::ListSignature);
            }
            None => Signer::Unknown(signed),
        };
        Ok(Self { entries, header, signer })
    }

    /// Returns whether an authority signed this list. Returns an error if the list claims so, but is damaged.
    fn belongs_to(&self, issuer: &Certificate, algorithms: &WebPkiSupportedAlgorithms) -> Result<bool, webpki::Error> {
        match &self.signer {
            Signer::Known(signer) => Ok(signer.subject == issuer.subject && signer.key == issuer.key),
            Signer::Unknown(_) if self.entries.issuer() != issuer.subject => Ok(false),
            Signer::Unknown(list) if list.is_signed_by(issuer, algorithms) => Ok(true),
            Signer::Unknown(_) if self.header.has_other_key_than(issuer) => Ok(false),
            Signer::Unknown(_) => Err(webpki::Error::InvalidCrlSignatureForPublicKey),
        }
    }

    /// Returns whether this list of an authority is a later issue of another one. Date and number must not disagree.
    fn replaces(&self, other: &Self) -> bool {
        let by_date = self.header.this_update.cmp(&other.header.this_update);
        let by_number = match (&self.header.number, &other.header.number) {
            (Some(own), Some(other)) => own.cmp(other),
            _ => by_date,
        };
        let has_same_scope = self.entries.issuing_distribution_point() == other.entries.issuing_distribution_point();
        has_same_scope && by_date.min(by_number).is_ge() && by_date.max(by_number).is_gt()
    }
}

impl ListHeader {
    /// Returns whether the key identifiers show that the list is not one of this authority.
    fn has_other_key_than(&self, authority: &Certificate) -> bool {
        matches!((&self.authority_key_id, &authority.key_id), (Some(one), Some(other)) if one != other)
    }
}

/// Returns the lists of `old` that have an entry which all lists of `new` lack. Signatures are verified later.
pub(crate) fn lost_lists(old: &Pem, new: &Pem) -> Result<Vec<PemText>, IdentityError> {
    let mut known = HashSet::new();
    for list in lists_of(new)? {
        known.extend(entries_of(&list).unwrap_or_default());
    }
    let mut lost = Vec::new();
    for list in lists_of(old)? {
        let count = known.len();
        known.extend(entries_of(&list).unwrap_or_default());
        if known.len() > count {
            lost.push(PemText::given("an earlier revocation list", &list));
        }
    }
    Ok(lost)
}

fn lists_of(pem: &Pem) -> Result<Vec<Vec<u8>>, IdentityError> {
    let lists = pem.texts().map(|text| Ok(Blocks::read(text)?.revocations));
    Ok(lists.collect::<Result<Vec<_>, IdentityError>>()?.concat())
}

#[derive(PartialEq, Eq, Hash)]
struct Entry {
    /// The hash of the name and the key identifier of the authority.
    issuer: [u8; 32],
    serial: Vec<u8>,
    is_hold: bool,
}

/// Returns `None` if the list is malformed.
fn entries_of(der: &[u8]) -> Option<Vec<Entry>> {
    let header = ListHeader::parse(der)?;
    let key_id = header.authority_key_id.unwrap_or_default();
    let issuer = Sha256::new().chain_update(header.issuer).chain_update(key_id).finalize().into();
    let list = BorrowedCertRevocationList::from_der(der).ok()?;
    let entries = list.into_iter().map(|entry| {
        let entry = entry.ok()?;
        let is_hold = entry.reason_code == Some(RevocationReason::CertificateHold);
        Some(Entry { issuer, serial: entry.serial_number.to_vec(), is_hold })
    });
    entries.collect()
}
