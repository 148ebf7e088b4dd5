//! TLS to proxies and ingresses.

use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error, SignatureScheme};
use tokio_rustls::TlsConnector;

use crate::transport::tls::crypto;

/// Trusts the authorities of the system, which include the authority of a company's proxy. TLS 1.2 is enough, because
/// the packets inside have their own encryption.
pub(super) fn tls_connector() -> io::Result<TlsConnector> {
    let found = rustls_native_certs::load_native_certs();
    let Some(verifier) = Verifier::new(found.certs) else {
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

pub(super) fn describe_tls(error: &io::Error) -> String {
    let hint = match error.get_ref().and_then(|cause| cause.downcast_ref()) {
        Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "; add its authority to the system, or set SSL_CERT_FILE"
        }
        Some(Error::InvalidCertificate(CertificateError::NotValidForNameContext { .. })) => {
            "; the host must be in its subjectAltName"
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
}

impl Verifier {
    /// Returns `None` without a valid certificate.
    fn new(trusted: Vec<CertificateDer<'static>>) -> Option<Self> {
        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let webpki = WebPkiServerVerifier::builder_with_provider(roots.into(), crypto()).build().ok()?;
        Some(Self { webpki, trusted })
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
        match self.webpki.verify_server_cert(der, intermediates, name, ocsp_response, now) {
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
        let verifier = Verifier::new(vec![trusted.clone()]).unwrap();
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
}
