//! Fields of certificates and revocation lists (RFC 5280) that webpki does not expose.

use std::time::Duration;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;
use yasna::tags::{TAG_GENERALIZEDTIME, TAG_UTCTIME};
use yasna::{ASN1Result, BERReader, Tag};

use crate::identity::CertificateFault;

/// Last components of the object identifiers of extensions, which start with 2.5.29.
const SUBJECT_KEY_ID: u8 = 14;
const KEY_USAGE: u8 = 15;
const BASIC_CONSTRAINTS: u8 = 19;
const CRL_NUMBER: u8 = 20;
const AUTHORITY_KEY_ID: u8 = 35;

const SEQUENCE: u8 = 0x30;

/// Validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::transport::tls) struct Validity {
    pub(super) not_before: UnixTime,
    pub(in crate::transport::tls) not_after: UnixTime,
}

impl Validity {
    pub(in crate::transport::tls) fn lifetime(&self) -> Duration {
        Duration::from_secs(self.not_after.as_secs().saturating_sub(self.not_before.as_secs()))
    }
}

/// A certificate or a revocation list, split into the signed data and the signature.
pub(super) struct Signed<'a> {
    data: &'a [u8],
    /// Content of the algorithm identifier.
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl<'a> Signed<'a> {
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let [data, algorithm, signature] = elements(der)?[..] else { return None };
        // The first byte of a bit string is the number of unused bits.
        Some(Self { data, algorithm: content(algorithm)?, signature: content(signature)?.strip_prefix(&[0])?.to_vec() })
    }

    /// Returns an error if no key can verify the signature.
    pub(super) fn check_algorithm(&self, supported: &WebPkiSupportedAlgorithms) -> Result<(), CertificateFault> {
        let is_supported = supported.all.iter().any(|known| *known.signature_alg_id() == self.algorithm);
        if is_supported { Ok(()) } else { Err(unsupported_algorithm(&self.algorithm)) }
    }

    pub(super) fn is_signed_by(&self, issuer: &Certificate, supported: &WebPkiSupportedAlgorithms) -> bool {
        let key = SubjectPublicKeyInfoDer::from(&issuer.key[..]);
        let Ok(key) = RawPublicKeyEntity::try_from(&key) else { return false };
        let mut algorithms = supported.all.iter().filter(|known| *known.signature_alg_id() == self.algorithm);
        algorithms.any(|algorithm| key.verify_signature(*algorithm, self.data, &self.signature).is_ok())
    }
}

/// Returns the fault for the content of an algorithm identifier.
pub(super) fn unsupported_algorithm(id: &[u8]) -> CertificateFault {
    let algorithm = match id {
        // The OIDs of RFC 3279 and RFC 5758: 1.2.840.113549.1.1.n for RSA, and 1.2.840.10045.4.n for ECDSA.
        [6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 5, ..] | [6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 1] => {
            "SHA-1, a hash function"
        }
        [6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 4, ..] => "MD5, a hash function",
        _ => "an algorithm",
    };
    CertificateFault::SignatureAlgorithm { algorithm }
}

/// Fields of a certificate. Names are the contents of their sequences, as in webpki.
#[derive(Clone)]
pub(super) struct Certificate {
    pub(super) is_version_3: bool,
    pub(super) serial: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) validity: Validity,
    pub(super) subject: Vec<u8>,
    /// The whole SubjectPublicKeyInfo.
    pub(super) key: Vec<u8>,
    pub(super) key_id: Option<Vec<u8>>,
    pub(super) is_authority: bool,
    pub(super) may_sign_lists: bool,
}

impl Certificate {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let fields = elements(Signed::parse(der)?.data)?;
        let (version, fields) = fields.split_at(usize::from(fields.first()?.starts_with(&[0xa0])));
        let [serial, _, issuer, validity, subject, key, ref rest @ ..] = *fields else { return None };
        let [not_before, not_after] = elements(validity)?[..] else { return None };
        let extension = |id| extension(rest.last()?, 3, id);
        let constraints = extension(BASIC_CONSTRAINTS).and_then(|value| content(&value));
        let usages = extension(KEY_USAGE).and_then(|value| content(&value));
        Some(Self {
            is_version_3: version.first().is_some_and(|version| version.ends_with(&[2])),
            serial: content(serial)?,
            issuer: content(issuer)?,
            validity: Validity { not_before: time(not_before)?, not_after: time(not_after)? },
            subject: content(subject)?,
            key: key.to_vec(),
            key_id: extension(SUBJECT_KEY_ID).and_then(|value| content(&value)),
            // The first field is the boolean `cA`.
            is_authority: constraints.is_some_and(|fields| fields.starts_with(&[1, 1, 0xff])),
            // `cRLSign` is bit 6, counted from the highest bit.
            may_sign_lists: usages.is_none_or(|bits| bits.get(1).is_some_and(|bits| bits & 2 != 0)),
        })
    }

    pub(super) fn has_short_rsa_key(&self) -> bool {
        /// The OID 1.2.840.113549.1.1.1.
        const RSA: [u8; 11] = [6, 9, 0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 1, 1, 1];
        /// Size of the SubjectPublicKeyInfo with 2048 bits and the shortest exponent, in bytes.
        const MIN_SIZE: usize = 292;
        self.key.len() < MIN_SIZE && self.key.windows(RSA.len()).any(|window| window == RSA)
    }
}

/// Fields of a revocation list.
pub(super) struct ListHeader {
    pub(super) this_update: UnixTime,
    /// The CRL number, ordered by its value: the length and the digits.
    pub(super) number: Option<(usize, Vec<u8>)>,
    pub(super) authority_key_id: Option<Vec<u8>>,
}

impl ListHeader {
    /// Parses a list of version 2.
    pub(super) fn parse(list: &Signed<'_>) -> Option<Self> {
        let [_, _, _, this_update, .., extensions] = elements(list.data)?[..] else { return None };
        let key_id = |value: Vec<u8>| content(elements(&value)?.first().filter(|field| field.starts_with(&[0x80]))?);
        let number = extension(extensions, 0, CRL_NUMBER).and_then(|value| content(&value));
        Some(Self {
            this_update: time(this_update)?,
            number: number.map(|digits| (digits.len(), digits)),
            authority_key_id: extension(extensions, 0, AUTHORITY_KEY_ID).and_then(key_id),
        })
    }
}

/// Returns whether this is a revocation list. The dates of a certificate are nested one level deeper.
pub(super) fn is_revocation_list(der: &[u8]) -> bool {
    let fields = Signed::parse(der).and_then(|signed| elements(signed.data));
    fields.is_some_and(|fields| fields.into_iter().any(|field| time(field).is_some()))
}

/// Returns whether a revocation list has no version field.
pub(super) fn is_version_1(list: &Signed<'_>) -> bool {
    elements(list.data).is_some_and(|fields| fields.first().is_some_and(|field| field.starts_with(&[SEQUENCE])))
}

/// Removes a sequence from the start of a file. yasna reads no value that other bytes follow.
pub(super) fn split_off_sequence<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = match **bytes {
        [SEQUENCE, size @ 0..=0x7f, ..] => 2 + usize::from(size),
        [SEQUENCE, count @ 0x81..=0x83, ref rest @ ..] => {
            let digits = rest.get(..usize::from(count - 0x80))?;
            2 + digits.len() + digits.iter().fold(0, |size, digit| size << 8 | usize::from(*digit))
        }
        _ => return None,
    };
    bytes.split_off(..size)
}

/// Returns the value of an extension, from the field with this context-specific tag.
fn extension(field: &[u8], tag: u64, id: u8) -> Option<Vec<u8>> {
    let list = yasna::parse_der(field, |reader| reader.read_tagged(Tag::context(tag), read_elements)).ok()?;
    let found = list.into_iter().filter_map(elements).find(|parts| parts.first() == Some(&&[6, 3, 0x55, 0x1d, id][..]));
    content(found?.last()?)
}

/// Returns the encoded elements of a sequence.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    yasna::parse_der(sequence, read_elements).ok()
}

fn read_elements<'a>(reader: BERReader<'a, '_>) -> ASN1Result<Vec<&'a [u8]>> {
    reader.collect_sequence_of(|reader| Ok(reader.read_with_buffer(|reader| reader.read_tagged_der())?.1))
}

/// Returns a value without its tag and length.
fn content(der: &[u8]) -> Option<Vec<u8>> {
    yasna::parse_der(der, |reader| reader.read_tagged_der()).ok().map(|value| value.value().to_vec())
}

/// Parses a time. Times before 1970 become the start of that year.
fn time(der: &[u8]) -> Option<UnixTime> {
    let seconds = yasna::parse_der(der, |reader| match reader.lookahead_tag()? {
        TAG_UTCTIME => Ok(Some(reader.read_utctime()?.datetime().unix_timestamp())),
        TAG_GENERALIZEDTIME => Ok(Some(reader.read_generalized_time()?.datetime().unix_timestamp())),
        _ => Ok(None),
    });
    Some(UnixTime::since_unix_epoch(Duration::from_secs(seconds.ok()??.try_into().unwrap_or(0))))
}
