//! Splits a PEM or DER file into its certificates, revocation lists and keys.
//!
//! The PEM parser of rustls skips every line that it does not recognise, such as a BEGIN line after a byte order mark,
//! and with it a whole revocation list. Here, each block is either returned or causes an error.

use std::path::Path;
use std::{fmt, io};

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use super::x509;
use crate::error::IdentityError;
use crate::identity::{CertificateFault, MAX_REVOCATIONS, PemText, files};

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// Contents of a file, in DER and in their order.
#[derive(Default)]
#[allow(missing_docs, reason = "it is hidden")]
pub struct Blocks {
    pub certificates: Vec<CertificateDer<'static>>,
    pub revocations: Vec<Vec<u8>>,
    pub keys: Vec<Zeroizing<Vec<u8>>>,
    pub(super) has_encrypted_key: bool,
}

/// Hides the keys.
impl fmt::Debug for Blocks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blocks").finish_non_exhaustive()
    }
}

/// A PEM block whose END line has not been read yet.
struct OpenBlock<'a> {
    label: &'a str,
    line: usize,
    body: Vec<&'a str>,
}

impl Blocks {
    pub(in crate::transport::tls) fn read(source: &PemText) -> Result<Self, IdentityError> {
        Self::parse(source.bytes()).map_err(|fault| source.invalid(fault))
    }

    /// Reads a file. The error does not name it.
    pub fn load(path: &Path) -> io::Result<Self> {
        Self::parse(&files::read(path, MAX_REVOCATIONS)?.bytes).map_err(io::Error::other)
    }

    fn parse(bytes: &[u8]) -> Result<Self, CertificateFault> {
        let mut blocks = Self::default();
        // A DER sequence starts with the character `0`, but soon has a tag that is no character of a text.
        let is_der = bytes.first() == Some(&0x30) && bytes.iter().take(8).any(|byte| matches!(byte, 2 | 0x81..=0x83));
        let read = if is_der { blocks.read_der(bytes) } else { blocks.read_pem(bytes) };
        read.map(|()| blocks)
    }

    fn read_der(&mut self, mut rest: &[u8]) -> Result<(), CertificateFault> {
        while !rest.trim_ascii().is_empty() {
            let der = x509::split_off_sequence(&mut rest).ok_or(CertificateFault::NotDer)?;
            if PrivateKeyDer::try_from(der).is_ok() {
                self.keys.push(Zeroizing::new(der.to_vec()));
            } else if x509::ListHeader::parse(der).is_some() {
                self.revocations.push(der.to_vec());
            } else if x509::Certificate::parse(der).is_some() {
                self.certificates.push(der.to_vec().into());
            } else {
                return Err(CertificateFault::NotDer);
            }
        }
        Ok(())
    }

    fn read_pem(&mut self, bytes: &[u8]) -> Result<(), CertificateFault> {
        // The start of the object identifiers in names and extensions.
        if bytes.windows(3).any(|window| window == [6, 3, 0x55]) {
            return Err(CertificateFault::NotDer);
        }
        // PEM is ASCII. The filter removes byte order marks and the zeros of UTF-16, wherever concatenation put them.
        // The capacity is reserved, because growing would leave copies of a key in memory.
        let mut text = Zeroizing::new(String::with_capacity(bytes.len()));
        text.extend(bytes.iter().filter(|byte| matches!(byte, 1..=0x7f)).map(|byte| char::from(*byte)));

        let mut open: Option<OpenBlock<'_>> = None;
        for (line, content) in (1..).zip(text.lines().flat_map(|line| line.split('\r'))) {
            let damaged = |line, problem| Err(CertificateFault::NotPem { line, problem });
            let mut rest = content.trim();
            // Files without a final line break, and environment variables, put several parts on one line.
            while !rest.is_empty() {
                let Some(mut block) = open.take() else {
                    match boundary(rest, BEGIN) {
                        Some((label, after)) => {
                            (open, rest) = (Some(OpenBlock { label, line, body: Vec::new() }), after)
                        }
                        None if is_part_of_block(rest) => {
                            return damaged(
                                line,
                                "the BEGIN line of a block is missing, damaged, or follows other text",
                            );
                        }
                        None => break,
                    }
                    continue;
                };
                let (body, marker) = rest.split_at(rest.find(DASHES).unwrap_or(rest.len()));
                block.body.push(body);
                match boundary(marker, END) {
                    Some((label, after)) if label == block.label => {
                        self.add(&block)?;
                        rest = after;
                    }
                    _ if marker.is_empty() => (open, rest) = (Some(block), ""),
                    _ => return Err(block.unterminated()),
                }
            }
        }
        open.map_or(Ok(()), |block| Err(block.unterminated()))
    }

    fn add(&mut self, block: &OpenBlock<'_>) -> Result<(), CertificateFault> {
        let is_encrypted = block.body.iter().any(|line| line.contains("Proc-Type:"));
        match block.label {
            "CERTIFICATE" => self.certificates.push(block.decode()?.into()),
            "X509 CRL" => self.revocations.push(block.decode()?),
            "ENCRYPTED PRIVATE KEY" => self.has_encrypted_key = true,
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" if is_encrypted => self.has_encrypted_key = true,
            "PRIVATE KEY" | "RSA PRIVATE KEY" | "EC PRIVATE KEY" => self.keys.push(Zeroizing::new(block.decode()?)),
            // These contain neither certificates nor revocations.
            label if [" KEY", " PARAMETERS", " REQUEST"].iter().any(|end| label.ends_with(end)) => {}
            label => return Err(CertificateFault::UnsupportedBlock { line: block.line, label: label.to_owned() }),
        }
        Ok(())
    }
}

impl OpenBlock<'_> {
    /// Decodes the body as that of a key, for which rustls takes constant time.
    fn decode(&self) -> Result<Vec<u8>, CertificateFault> {
        let body = self.body.iter().flat_map(|line| line.split_ascii_whitespace());
        let parts = ["-----BEGIN PRIVATE KEY-----\n"].into_iter().chain(body).chain(["\n-----END PRIVATE KEY-----"]);
        let clean = Zeroizing::new(parts.collect::<Vec<_>>().concat());
        let invalid = |_| CertificateFault::NotPem { line: self.line, problem: "the block is not valid base64" };
        let decoded = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(clean.as_bytes()).map_err(invalid)?);
        Ok(decoded.secret_pkcs8_der().to_vec())
    }

    fn unterminated(&self) -> CertificateFault {
        CertificateFault::NotPem { line: self.line, problem: "the block has no END line; the file may be truncated" }
    }
}

/// Returns the label of the BEGIN or END marker at the start of a text, and the text after the marker.
fn boundary<'a>(text: &'a str, start: &str) -> Option<(&'a str, &'a str)> {
    let (label, after) = text.strip_prefix(start)?.split_once(DASHES)?;
    let is_label =
        label.len() <= 64 && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b" #.".contains(&byte));
    is_label.then(|| (label, after.trim_start()))
}

/// Returns whether a line outside of all blocks is the remainder of one, rather than a comment.
fn is_part_of_block(line: &str) -> bool {
    let contains = |part: &str| line.as_bytes().windows(part.len()).any(|at| at.eq_ignore_ascii_case(part.as_bytes()));
    let has_marker = ["--BEGIN", "--END ", "CRL--", "CERTIFICATE--", "KEY--"].into_iter().any(contains);
    let is_truncated_marker = line.len() > DASHES.len() && BEGIN.starts_with(line);
    // The base64 of a DER sequence with more than 127 bytes.
    let is_base64 = line.len() >= 64
        && line.starts_with("MI")
        && line.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+/=".contains(&byte));
    !line.starts_with('#') && (has_marker || is_truncated_marker || is_base64)
}
