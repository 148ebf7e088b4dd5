//! Creates a small PKI for a cluster: a certificate authority, and a certificate and key for each node.
//!
//! ```sh
//! cargo run --bin certs -- --out my-certs --node shop@10.0.0.2 --node shop@10.0.0.3
//! ```
//!
//! This creates `ca.pem` and `ca.key` in `my-certs`, and for each node a certificate and a key, such as
//! `shop@10.0.0.2.pem` and `shop@10.0.0.2.key`. Copy these two files and `ca.pem` to the host of the node. The
//! certificates contain the node in both forms that `CertificateNames` supports: its host, and its full name as a URI.
//! Keep `ca.key` away from the hosts of nodes, because its owner can sign a certificate for any node. To add nodes, run
//! the program again with their names and the same `--cluster` and `--subject`: it uses the existing authority. It
//! never overwrites a file.

use std::error::Error;
use std::fs::OpenOptions;
use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use clap::Parser;
use distribute::trust::CertificateNames;
use distribute::{Cookie, Identity, Node, NodeName};
use pem_rfc7468::LineEnding;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, SanType,
};
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

/// Creates a certificate authority, and a certificate and key for each node
#[derive(Parser)]
struct Options {
    /// Directory of the files
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Name of a node. May be repeated
    #[arg(long = "node", value_name = "NAME")]
    nodes: Vec<String>,
    /// Name of the cluster
    #[arg(long, value_name = "NAME", default_value = "default")]
    cluster: String,
    /// Validity in days
    #[arg(long, value_name = "N", default_value_t = 365)]
    days: u64,
    /// Organization in the certificates
    #[arg(long, value_name = "TEXT", default_value = "DEVELOPMENT ONLY")]
    subject: String,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let options = Options::parse();
    std::fs::create_dir_all(&options.out)?;
    let (authority, key) = authority(&options)?;
    let issuer = Issuer::from_params(&authority, &key);
    for text in &options.nodes {
        let name: NodeName = text.parse()?;
        let stem = text.replace(':', "_");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = node(&options, &name)?.signed_by(&key, &issuer)?;
        write(&options.out.join(format!("{stem}.pem")), 0o644, &pem("CERTIFICATE", certificate.der()))?;
        write(&options.out.join(format!("{stem}.key")), 0o600, &pem("PRIVATE KEY", &key.serialize_der()))?;
        println!("signed {name}");
    }
    if let Some(text) = options.nodes.first() {
        verify(&options, text).await?;
    }
    Ok(())
}

/// Loads the existing certificate authority, or creates one.
fn authority(options: &Options) -> Result<(CertificateParams, KeyPair)> {
    let (certificate_file, key_file) = (options.out.join("ca.pem"), options.out.join("ca.key"));
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(&format!("distribute authority of {}", options.cluster), &options.subject);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    valid_for(&mut params, options.days);
    if key_file.exists() {
        // A certificate refers to its issuer by name and key, and both are unchanged.
        let key =
            read_key(&key_file).map_err(|error| format!("{} is no PKCS#8 key in PEM: {error}", key_file.display()))?;
        return Ok((params, key));
    }
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
    let certificate = params.self_signed(&key)?;
    write(&key_file, 0o600, &pem("PRIVATE KEY", &key.serialize_der()))?;
    write(&certificate_file, 0o644, &pem("CERTIFICATE", certificate.der()))?;
    println!("created a certificate authority: {}", certificate_file.display());
    Ok((params, key))
}

fn read_key(path: &Path) -> Result<KeyPair> {
    let text = std::fs::read_to_string(path)?;
    let der = PrivatePkcs8KeyDer::from_pem_slice(text.trim_start_matches('\u{feff}').as_bytes())?;
    Ok(KeyPair::try_from(&der)?)
}

/// Returns the contents of a node's certificate.
fn node(options: &Options, name: &NodeName) -> Result<CertificateParams> {
    let mut params = CertificateParams::default();
    params.distinguished_name = subject(name.local(), &options.subject);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let host = name.host();
    let is_loopback = host == "localhost" || host.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
    let hosts = if is_loopback { &["127.0.0.1", "::1", "localhost"][..] } else { &[host] };
    for host in hosts {
        params.subject_alt_names.push(match host.parse() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => SanType::DnsName((*host).try_into()?),
        });
    }
    let uri = format!("distribute://{}/{}", options.cluster, percent_encode(name.as_str()));
    params.subject_alt_names.push(SanType::URI(uri.try_into()?));
    valid_for(&mut params, options.days);
    Ok(params)
}

/// Percent-encodes a name for a URI: non-ASCII characters and those with a special meaning.
fn percent_encode(name: &str) -> String {
    let encode = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'@' | b':' | b'[' | b']' => {
            char::from(byte).to_string()
        }
        _ => format!("%{byte:02X}"),
    };
    name.bytes().map(encode).collect()
}

fn subject(name: &str, organization: &str) -> DistinguishedName {
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, organization);
    // The limit of RFC 5280.
    subject.push(DnType::CommonName, name.chars().take(64).collect::<String>());
    subject
}

/// Validity starts a day ago, because clocks differ. It ends in the year 9999 at the latest.
fn valid_for(params: &mut CertificateParams, days: u64) {
    const DAY: u64 = 86_400;
    let now = rcgen::date_time_ymd(1970, 1, 1) + UNIX_EPOCH.elapsed().unwrap_or_default();
    let longest = (rcgen::date_time_ymd(9999, 12, 31) - now).unsigned_abs();
    params.not_before = now - Duration::from_secs(DAY);
    params.not_after = now + Duration::from_secs(days.saturating_mul(DAY)).min(longest);
}

fn pem(label: &str, der: &[u8]) -> String {
    pem_rfc7468::encode_string(label, LineEnding::LF, der).expect("the label is valid")
}

/// Writes a new file. Fails if it exists.
fn write(path: &Path, mode: u32, text: &str) -> Result<()> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    let mut file = options.open(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(file.write_all(text.as_bytes())?)
}

/// Starts the first node with its new certificate, so that the library checks the files.
async fn verify(options: &Options, text: &str) -> Result<()> {
    let name: NodeName = text.parse()?;
    let file = |end: &str| options.out.join(format!("{}.{end}", text.replace(':', "_")));
    let identity = Identity::from_pem(options.out.join("ca.pem"), file("pem"), file("key"))?;
    let identity = identity.certificate_names(CertificateNames::Uri).with_cookie(Cookie::generate());
    // Binds to another address, because the node may belong to another host or already run on this one.
    let node =
        Node::member(&name, identity).cluster(&*options.cluster).bind(([127, 0, 0, 1], 0).into()).start().await?;
    println!("{name} starts with its certificate; its key is {}", node.trust().fingerprint());
    node.shutdown().await;
    Ok(())
}
