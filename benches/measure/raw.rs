//! Baselines of the benchmarks: quinn, and TLS configurations for others. Both ends present certificates.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};

/// Largest UDP payload, as this library uses on loopback.
const MTU: u16 = 6500;

/// A certificate with its key, which both ends present and trust.
#[derive(Clone, Serialize, Deserialize)]
pub struct Identity {
    certificate: Vec<u8>,
    key: Vec<u8>,
}

impl Identity {
    pub fn generate() -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let certificate = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap().self_signed(&key).unwrap();
        Self { certificate: certificate.der().to_vec(), key: key.serialize_der() }
    }
}

/// Creates endpoints that share an identity.
pub struct Raw {
    identity: Identity,
    address: IpAddr,
    /// Largest UDP payload that the path MTU discovery tries.
    mtu: u16,
    roots: Arc<rustls::RootCertStore>,
    provider: Arc<rustls::crypto::CryptoProvider>,
}

impl Raw {
    pub fn new(identity: Identity) -> Self {
        Self::on(identity, Ipv4Addr::LOCALHOST.into(), None)
    }

    /// `mtu` is the largest UDP payload of the interface with this address.
    pub fn on(identity: Identity, address: IpAddr, mtu: Option<u16>) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from(identity.certificate.clone())).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        Self { identity, address, mtu: mtu.map_or(MTU, |mtu| mtu.min(MTU)), roots: Arc::new(roots), provider }
    }

    /// Returns an endpoint on a free port, which can dial and accept.
    pub fn endpoint(&self) -> quinn::Endpoint {
        let mut config = quinn::EndpointConfig::default();
        config.max_udp_payload_size(MTU).unwrap();
        let socket = std::net::UdpSocket::bind((self.address, 0)).unwrap();
        let runtime = Arc::new(quinn::TokioRuntime);
        quinn::Endpoint::new(config, Some(self.server()), socket, runtime).unwrap()
    }

    pub fn client(&self) -> quinn::ClientConfig {
        let tls = quinn::crypto::rustls::QuicClientConfig::try_from(self.client_tls()).unwrap();
        let mut client = quinn::ClientConfig::new(Arc::new(tls));
        client.transport_config(transport(self.mtu));
        client
    }

    pub fn client_tls(&self) -> rustls::ClientConfig {
        let mut tls = rustls::ClientConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_root_certificates(self.roots.clone())
            .with_client_auth_cert(self.chain(), self.key())
            .unwrap();
        tls.resumption = rustls::client::Resumption::disabled();
        tls
    }

    fn server(&self) -> quinn::ServerConfig {
        let tls = quinn::crypto::rustls::QuicServerConfig::try_from(self.server_tls()).unwrap();
        let mut server = quinn::ServerConfig::with_crypto(Arc::new(tls));
        server.transport_config(transport(self.mtu));
        server
    }

    pub fn server_tls(&self) -> rustls::ServerConfig {
        let clients =
            rustls::server::WebPkiClientVerifier::builder_with_provider(self.roots.clone(), self.provider.clone());
        let mut tls = rustls::ServerConfig::builder_with_provider(self.provider.clone())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .with_client_cert_verifier(clients.build().unwrap())
            .with_single_cert(self.chain(), self.key())
            .unwrap();
        tls.send_tls13_tickets = 0;
        tls
    }

    fn chain(&self) -> Vec<CertificateDer<'static>> {
        vec![CertificateDer::from(self.identity.certificate.clone())]
    }

    fn key(&self) -> PrivateKeyDer<'static> {
        PrivateKeyDer::Pkcs8(self.identity.key.clone().into())
    }
}

/// Returns quinn's default transport configuration with a larger MTU.
fn transport(mtu: u16) -> Arc<quinn::TransportConfig> {
    let mut discovery = quinn::MtuDiscoveryConfig::default();
    discovery.upper_bound(mtu);
    let mut transport = quinn::TransportConfig::default();
    transport.mtu_discovery_config(Some(discovery));
    Arc::new(transport)
}
