//! TLS to proxies and ingresses.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use rustls_native_certs::CertificateResult;
use tokio::sync::Mutex;
use tokio_rustls::TlsConnector;

use super::tcp::Stream;
use crate::transport::tls::crypto;

/// Maximum number of certificates in a chain that webpki accepts, without its root.
const MAX_CHAIN_LEN: usize = 7;

/// Trusts the authorities of the system, which include the authority of a company's proxy.
pub(super) struct TlsClient {
    load_roots: fn() -> CertificateResult,
    ignores_dates: bool,
    connector: Mutex<Option<TlsConnector>>,
}

impl TlsClient {
    pub(super) fn new(ignores_dates: bool) -> Self {
        Self { load_roots: rustls_native_certs::load_native_certs, ignores_dates, connector: Mutex::default() }
    }

    pub(super) async fn connect(&self, name: ServerName<'static>, stream: Stream) -> io::Result<Stream> {
        let error = match self.connector().await?.connect(name, stream).await {
            Ok(stream) => return Ok(Box::new(stream)),
            Err(error) => error,
        };
        if matches!(cause_of(&error), Some(Error::InvalidCertificate(_))) {
            // An operator may add or replace an authority before the next attempt.
            *self.connector.lock().await = None;
        }
        Err(error)
    }

    async fn connector(&self) -> io::Result<TlsConnector> {
        let mut cached = self.connector.lock().await;
        if let Some(connector) = &*cached {
            return Ok(connector.clone());
        }
        let Self { load_roots, ignores_dates, .. } = *self;
        let connector = tokio::task::spawn_blocking(move || tls_connector(load_roots(), ignores_dates)).await??;
        *cached = Some(connector.clone());
        Ok(connector)
    }
}

/// TLS 1.2 is enough, because the packets inside have their own encryption.
fn tls_connector(found: CertificateResult, ignores_dates: bool) -> io::Result<TlsConnector> {
    let Some(verifier) = Verifier::new(found.certs, ignores_dates) else {
        let cause = found.errors.first().map(|error| format!(" ({error})")).unwrap_or_default();
        let hint = "install the package ca-certificates, or set SSL_CERT_FILE";
        return Err(io::Error::other(format!("no certificate of an authority was found{cause}; {hint}")));
    };
    let builder = rustls::ClientConfig::builder_with_provider(crypto()).with_safe_default_protocol_versions();
    let builder = builder.map_err(io::Error::other)?.dangerous();
    let mut config = builder.with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Arc::new(config).into())
}

fn cause_of(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

/// Returns the nearest time within the period of a certificate that was rejected for its dates.
fn nearest_valid_time(error: &Error) -> Option<UnixTime> {
    match error {
        Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. }) => Some(*not_before),
        Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. }) => Some(*not_after),
        _ => None,
    }
}

pub(super) fn describe_tls(error: &io::Error) -> String {
    let hint = match cause_of(error) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "; add its authority to the system, or set SSL_CERT_FILE"
        }
        Some(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
            "; the host must be in its subjectAltName"
        }
        Some(cause) if nearest_valid_time(cause).is_some() => {
            "; check the clock of this host; a device without a reliable one needs `ignore_tunnel_certificate_dates`"
        }
        Some(Error::InvalidMessage(_)) => "; a port without TLS needs ws://",
        _ => "",
    };
    format!("TLS failed: {error}{hint}")
}

/// Also accepts a trusted certificate as that of the server. `openssl req -x509` marks it as an authority, which webpki
/// rejects in this place.
#[derive(Debug)]
struct Verifier {
    webpki: Arc<WebPkiServerVerifier>,
    trusted: Vec<CertificateDer<'static>>,
    ignores_dates: bool,
}

impl Verifier {
    /// Returns `None` without a valid certificate.
    fn new(trusted: Vec<CertificateDer<'static>>, ignores_dates: bool) -> Option<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let webpki = WebPkiServerVerifier::builder_with_provider(roots.into(), crypto()).build().ok()?;
        Some(Self { webpki, trusted, ignores_dates })
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        der: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify_at = |time| self.webpki.verify_server_cert(der, intermediates, name, ocsp_response, time);
        let mut result = verify_at(now);
        if self.ignores_dates {
            // webpki stops at a wrong date, so only another time lets it make the remaining checks.
            for _ in 0..MAX_CHAIN_LEN {
                let Some(time) = result.as_ref().err().and_then(nearest_valid_time) else { break };
                result = verify_at(time);
            }
        }
        match result {
            // webpki has checked the period of validity before this.
            Err(Error::InvalidCertificate(CertificateError::Other(cause)))
                if cause.0.downcast_ref() == Some(&webpki::Error::CaUsedAsEndEntity) => {}
            result => return result,
        }
        if !self.trusted.contains(der) {
            return Err(CertificateError::UnknownIssuer.into());
        }
        verify_server_name(&ParsedCertificate::try_from(der)?, name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls12_signature(message, der, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        der: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.webpki.verify_tls13_signature(message, der, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Returns a self-signed authority that is valid from 1980 to 2000.
    fn certificate() -> CertificateDer<'static> {
        let mut params = rcgen::CertificateParams::new(["ingress.example".to_owned()]).unwrap();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(1980, 1, 1);
        params.not_after = rcgen::date_time_ymd(2000, 1, 1);
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().into()
    }

    #[test]
    fn self_signed_certificate_needs_trust_and_its_name_and_period() {
        let trusted = certificate();
        let verifier = Verifier::new(vec![trusted.clone()], false).unwrap();
        let accepts = |der: &CertificateDer<'_>, name: &str, year: u64| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 24 * 3600));
            verifier.verify_server_cert(der, &[], &name.try_into().unwrap(), &[], now).is_ok()
        };
        assert!(accepts(&trusted, "ingress.example", 1990));
        assert!(!accepts(&certificate(), "ingress.example", 1990));
        assert!(!accepts(&trusted, "other.example", 1990));
        assert!(!accepts(&trusted, "ingress.example", 1979));
        assert!(!accepts(&trusted, "ingress.example", 2001));
    }

    /// Returns a root and its server. The intermediate certificate is valid for a part of the given years.
    fn ingress(from: i32, until: i32) -> (CertificateDer<'static>, tokio_rustls::TlsAcceptor) {
        let key = || rcgen::KeyPair::generate().unwrap();
        let params = |name: &str, margin: i32, is_ca| {
            let mut params = rcgen::CertificateParams::new([name.to_owned()]).unwrap();
            params.distinguished_name.push(rcgen::DnType::CommonName, name);
            params.not_before = rcgen::date_time_ymd(from + margin, 1, 1);
            params.not_after = rcgen::date_time_ymd(until - margin, 1, 1);
            params.is_ca = is_ca;
            params
        };
        let authority = |name| params(name, 1, rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained));
        let root = rcgen::CertifiedIssuer::self_signed(authority("root"), key()).unwrap();
        let issuer = rcgen::CertifiedIssuer::signed_by(authority("issuer"), key(), &root).unwrap();
        let key = key();
        let leaf = params("ingress.example", 0, rcgen::IsCa::NoCa).signed_by(&key, &issuer).unwrap();
        let builder = rustls::ServerConfig::builder_with_provider(crypto()).with_safe_default_protocol_versions();
        let chain = vec![leaf.into(), issuer.der().clone()];
        let config =
            builder.unwrap().with_no_client_auth().with_single_cert(chain, key.serialize_der().try_into().unwrap());
        (root.der().clone(), Arc::new(config.unwrap()).into())
    }

    async fn handshake(
        client: &TlsClient,
        server: &tokio_rustls::TlsAcceptor,
        name: &'static str,
    ) -> Result<(), String> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (result, _) = tokio::join!(client.connect(name.try_into().unwrap(), Box::new(near)), server.accept(far));
        result.map(drop).map_err(|error| describe_tls(&error))
    }

    #[tokio::test]
    async fn new_authority_applies_after_a_rejection_and_only_dates_can_be_ignored() {
        static ROOTS: Mutex<Vec<CertificateDer<'static>>> = Mutex::const_new(Vec::new());
        let load_roots = || {
            let mut found = CertificateResult::default();
            found.certs.clone_from(&ROOTS.blocking_lock());
            found
        };
        let [strict, lenient] = [false, true].map(|ignores| TlsClient { load_roots, ..TlsClient::new(ignores) });
        *ROOTS.lock().await = vec![certificate()];
        for (from, until, is_current) in [(1980, 3000, true), (1980, 1990, false), (2990, 3000, false)] {
            let (root, server) = ingress(from, until);
            for client in [&strict, &lenient] {
                assert!(handshake(client, &server, "ingress.example").await.is_err());
            }
            *ROOTS.lock().await = vec![root];
            let result = handshake(&strict, &server, "ingress.example").await;
            assert!(if is_current { result.is_ok() } else { result.unwrap_err().contains("check the clock") });
            assert_eq!(handshake(&lenient, &server, "ingress.example").await, Ok(()));
            assert!(handshake(&lenient, &server, "other.example").await.unwrap_err().contains("subjectAltName"));
        }
    }
}
