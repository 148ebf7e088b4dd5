//! Fields of certificates and revocation lists (RFC 5280) that webpki does not expose, or only for version 3.
//!
//! x509-cert refuses authorities with a date before 1970, and both it and x509-parser would slow down each first build.
#![allow(missing_docs, reason = "it is hidden")]

use std::time::Duration;

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime};
use webpki::RawPublicKeyEntity;
use yasna::tags::{TAG_GENERALIZEDTIME, TAG_INTEGER, TAG_SEQUENCE, TAG_UTCTIME};
use yasna::{ASN1Result, BERReader, Tag};

use crate::identity::CertificateFault;

const COMMON_NAME: &[u64] = &[2, 5, 4, 3];
const SUBJECT_KEY_ID: &[u64] = &[2, 5, 29, 14];
const KEY_USAGE: &[u64] = &[2, 5, 29, 15];
const ALTERNATIVE_NAMES: &[u64] = &[2, 5, 29, 17];
const BASIC_CONSTRAINTS: &[u64] = &[2, 5, 29, 19];
const CRL_NUMBER: &[u64] = &[2, 5, 29, 20];
const NAME_CONSTRAINTS: &[u64] = &[2, 5, 29, 30];
const AUTHORITY_KEY_ID: &[u64] = &[2, 5, 29, 35];

// RFC 3279 and RFC 5758.
const RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 1];
const MD5_WITH_RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 4];
const SHA1_WITH_RSA: &[u64] = &[1, 2, 840, 113_549, 1, 1, 5];
const SHA1_WITH_ECDSA: &[u64] = &[1, 2, 840, 10_045, 4, 1];

/// Validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: UnixTime,
    pub not_after: UnixTime,
}

impl Validity {
    pub(in crate::transport::tls) fn lifetime(&self) -> Duration {
        Duration::from_secs(self.not_after.as_secs().saturating_sub(self.not_before.as_secs()))
    }
}

/// A certificate or a revocation list, split into the signed data and the signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Signed {
    data: Vec<u8>,
    /// Content of the algorithm identifier.
    algorithm: Vec<u8>,
    signature: Vec<u8>,
}

impl Signed {
    pub(super) fn parse(der: &[u8]) -> Option<Self> {
        let [data, algorithm, signature] = elements(der)?[..] else { return None };
        Some(Self { data: data.to_vec(), algorithm: content(algorithm)?, signature: bits(signature)? })
    }

    /// Returns an error if no key can verify the signature.
    pub(super) fn check_algorithm(&self, supported: &WebPkiSupportedAlgorithms) -> Result<(), CertificateFault> {
        let is_supported = supported.all.iter().any(|known| *known.signature_alg_id() == self.algorithm);
        if is_supported { Ok(()) } else { Err(unsupported_algorithm(&self.algorithm)) }
    }

    pub(super) fn is_signed_by(&self, issuer: &Certificate, supported: &WebPkiSupportedAlgorithms) -> bool {
        let mut algorithms = supported.all.iter().filter(|known| *known.signature_alg_id() == self.algorithm);
        algorithms.any(|algorithm| issuer.has_signed(*algorithm, &self.data, &self.signature))
    }
}

/// Returns the fault for the content of an algorithm identifier.
pub(super) fn unsupported_algorithm(id: &[u8]) -> CertificateFault {
    let algorithm = match identified(&sequence_of(id)).as_ref().map(|(id, _)| &id[..]) {
        Some(SHA1_WITH_RSA | SHA1_WITH_ECDSA) => "SHA-1, a hash function",
        Some(MD5_WITH_RSA) => "MD5, a hash function",
        _ => "an algorithm",
    };
    CertificateFault::SignatureAlgorithm { algorithm }
}

/// Fields of a certificate. Names are the contents of their sequences, as in webpki.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Certificate {
    /// From 1 to 3.
    pub version: u8,
    pub serial: Vec<u8>,
    pub issuer: Vec<u8>,
    pub validity: Validity,
    pub subject: Vec<u8>,
    /// The whole SubjectPublicKeyInfo.
    pub key: Vec<u8>,
    pub is_authority: bool,
    /// Maximum number of further authorities below this one.
    pub max_depth: Option<u64>,
    pub has_name_constraints: bool,
    /// Whether an alternative name is of this type, or the names are malformed.
    pub has_dns_name: bool,
    pub has_ip_address: bool,
    pub(super) key_id: Option<Vec<u8>>,
    pub(super) may_sign_lists: bool,
    pub(super) signed: Signed,
}

impl Certificate {
    pub fn parse(der: &[u8]) -> Option<Self> {
        let signed = Signed::parse(der)?;
        let fields = elements(&signed.data)?;
        let (version, fields) = fields.split_at(usize::from(tag(fields.first()?)? == Tag::context(0)));
        let version = match version {
            [version] => yasna::parse_der(&content(version)?, |reader| reader.read_u8()).ok()?,
            _ => 0,
        };
        let [serial, _, issuer, validity, subject, key, ref rest @ ..] = *fields else { return None };
        let [not_before, not_after] = elements(validity)?[..] else { return None };
        let extensions = Extensions::parse(rest, 3)?;
        let (is_authority, max_depth) =
            extensions.get(BASIC_CONSTRAINTS).and_then(basic_constraints).unwrap_or_default();
        let has_name = |kind| {
            let is_listed = |names: Vec<&[u8]>| names.into_iter().any(|name| tag(name) == Some(Tag::context(kind)));
            extensions.get(ALTERNATIVE_NAMES).is_some_and(|names| elements(names).is_none_or(is_listed))
        };
        let usages = extensions.get(KEY_USAGE).and_then(content);
        Some(Self {
            version: version.checked_add(1)?,
            serial: content(serial)?,
            issuer: content(issuer)?,
            validity: Validity { not_before: time(not_before)?, not_after: time(not_after)? },
            subject: content(subject)?,
            key: key.to_vec(),
            is_authority,
            max_depth,
            has_name_constraints: extensions.get(NAME_CONSTRAINTS).is_some(),
            has_dns_name: has_name(2),
            has_ip_address: has_name(7),
            key_id: extensions.get(SUBJECT_KEY_ID).and_then(content),
            // `cRLSign` is bit 6, counted from the highest bit.
            may_sign_lists: usages.is_none_or(|bits| bits.get(1).is_some_and(|bits| bits & 2 != 0)),
            signed,
        })
    }

    pub fn is_signed_by(&self, issuer: &Self, supported: &WebPkiSupportedAlgorithms) -> bool {
        self.signed.is_signed_by(issuer, supported)
    }

    pub fn has_signed(&self, algorithm: &dyn SignatureVerificationAlgorithm, message: &[u8], signature: &[u8]) -> bool {
        let key = SubjectPublicKeyInfoDer::from(&self.key[..]);
        RawPublicKeyEntity::try_from(&key).is_ok_and(|key| key.verify_signature(algorithm, message, signature).is_ok())
    }

    pub(super) fn has_short_rsa_key(&self) -> bool {
        let modulus = || {
            let [algorithm, key] = elements(&self.key)?[..] else { return None };
            identified(algorithm).filter(|(id, _)| id == RSA)?;
            content(elements(&bits(key)?)?.first()?)
        };
        // With 2048 bits, a zero precedes the 256 bytes.
        modulus().is_some_and(|modulus| modulus.len() <= 256)
    }
}

/// Returns the first common name in a name.
pub fn common_name(name: &[u8]) -> Option<String> {
    let name = sequence_of(name);
    let sets: Vec<_> = elements(&name)?.into_iter().filter_map(content).map(|set| sequence_of(&set)).collect();
    let mut attributes = sets.iter().filter_map(|set| elements(set)).flatten().filter_map(identified);
    String::from_utf8(content(attributes.find(|(id, _)| id == COMMON_NAME)?.1)?).ok()
}

/// Fields of a revocation list.
#[derive(Debug)]
pub struct ListHeader {
    pub issuer: Vec<u8>,
    pub next_update: Option<UnixTime>,
    pub(super) is_version_1: bool,
    pub(super) this_update: UnixTime,
    /// The CRL number, ordered by its value: the length and the digits.
    pub(super) number: Option<(usize, Vec<u8>)>,
    pub(super) authority_key_id: Option<Vec<u8>>,
}

impl ListHeader {
    pub fn parse(der: &[u8]) -> Option<Self> {
        let (is_version_1, fields) = list_fields(der)?;
        let [_, issuer, this_update, ref rest @ ..] = fields[..] else { return None };
        let extensions = Extensions::parse(rest, 0)?;
        let key_id = |value| content(elements(value)?.first().filter(|field| tag(field) == Some(Tag::context(0)))?);
        Some(Self {
            issuer: content(issuer)?,
            next_update: rest.first().and_then(|field| time(field)),
            is_version_1,
            this_update: time(this_update)?,
            number: extensions.get(CRL_NUMBER).and_then(content).map(|digits| (digits.len(), digits)),
            authority_key_id: extensions.get(AUTHORITY_KEY_ID).and_then(key_id),
        })
    }
}

/// Returns the serial numbers in a revocation list.
pub fn revoked_serials(der: &[u8]) -> Option<Vec<Vec<u8>>> {
    let (_, fields) = list_fields(der)?;
    let entries = fields.get(3..)?.iter().find(|field| tag(field) == Some(TAG_SEQUENCE));
    let entries = entries.map_or(Some(Vec::new()), |entries| elements(entries))?;
    entries.into_iter().map(|entry| content(elements(entry)?.first()?)).collect()
}

/// Returns whether a revocation list lacks a version, and its other fields.
fn list_fields(der: &[u8]) -> Option<(bool, Vec<&[u8]>)> {
    let mut fields = elements(elements(der)?.first()?)?;
    let is_version_1 = tag(fields.first()?)? != TAG_INTEGER;
    Some((is_version_1, fields.split_off(usize::from(!is_version_1))))
}

/// The object identifiers and values of extensions.
struct Extensions(Vec<(Vec<u64>, Vec<u8>)>);

impl Extensions {
    /// Reads the last of these fields, if it has this context-specific tag.
    fn parse(fields: &[&[u8]], number: u64) -> Option<Self> {
        let field = fields.last().filter(|field| tag(field) == Some(Tag::context(number)));
        let list = field.map_or_else(|| Some(sequence_of(&[])), |field| content(field))?;
        // The identifier of an unknown extension may have components above 64 bits.
        let extensions = elements(&list)?.into_iter().filter_map(identified);
        extensions.map(|(id, value)| Some((id, content(value)?))).collect::<Option<_>>().map(Self)
    }

    fn get(&self, id: &[u64]) -> Option<&[u8]> {
        self.0.iter().find(|(other, _)| other == id).map(|(_, value)| &value[..])
    }
}

fn basic_constraints(value: &[u8]) -> Option<(bool, Option<u64>)> {
    let read = yasna::parse_der(value, |reader| {
        reader.read_sequence(|fields| {
            let is_authority = fields.read_optional(|field| field.read_bool())?;
            Ok((is_authority == Some(true), fields.read_optional(|field| field.read_u64())?))
        })
    });
    read.ok()
}

/// Removes a sequence from the start of a file. yasna reads no value that other bytes follow.
pub(super) fn split_off_sequence<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    const SEQUENCE: u8 = 0x30;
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

/// Returns the object identifier with which a sequence begins, and its last element.
fn identified(sequence: &[u8]) -> Option<(Vec<u64>, &[u8])> {
    let parts = elements(sequence)?;
    let id = yasna::parse_der(parts.first()?, |reader| reader.read_oid()).ok()?;
    Some((id.into_components(), parts.last()?))
}

/// Returns the encoded elements of a sequence.
fn elements(sequence: &[u8]) -> Option<Vec<&[u8]>> {
    yasna::parse_der(sequence, read_elements).ok()
}

fn read_elements<'a>(reader: BERReader<'a, '_>) -> ASN1Result<Vec<&'a [u8]>> {
    reader.collect_sequence_of(|reader| Ok(reader.read_with_buffer(|reader| reader.read_tagged_der())?.1))
}

/// The inverse of [`content`] for a sequence.
fn sequence_of(content: &[u8]) -> Vec<u8> {
    yasna::construct_der(|writer| writer.write_sequence(|writer| writer.next().write_der(content)))
}

fn tag(der: &[u8]) -> Option<Tag> {
    yasna::parse_der(der, |reader| reader.read_tagged_der()).ok().map(|value| value.tag())
}

/// Returns a value without its tag and length.
fn content(der: &[u8]) -> Option<Vec<u8>> {
    yasna::parse_der(der, |reader| reader.read_tagged_der()).ok().map(|value| value.value().to_vec())
}

/// Returns a bit string of whole bytes. Its content begins with the number of unused bits.
fn bits(der: &[u8]) -> Option<Vec<u8>> {
    Some(content(der)?.strip_prefix(&[0])?.to_vec())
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
