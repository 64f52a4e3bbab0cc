//! Mutual TLS between the nodes of `consul agent` that share an `encrypt` key.
//!
//! Each node derives the same authority from the key and the datacenter, and signs its own
//! certificate. Every agent can do that, so a certificate proves only that its node has the key: it
//! names no user, and only the LAN port trusts this authority.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use sha2::{Digest as _, Sha256};
use tenure_machine::MemberId;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::version::TLS13;
use tokio_rustls::rustls::{ClientConfig, ServerConfig};

use crate::authority::{Authority, ClusterSecret, MEMBER_NAME, TIME_MAX, roots};

/// Both sides of a node's connections on LAN ports.
#[derive(Clone, Debug)]
pub struct LanTls {
    pub server: Arc<ServerConfig>,
    pub client: Arc<ClientConfig>,
    /// The name in every node's certificate.
    pub name: ServerName<'static>,
}

impl LanTls {
    /// Fails only if the system provides no random numbers.
    pub fn new(datacenter: &str, key: &str) -> io::Result<Self> {
        Self::build(&ClusterSecret(
            Sha256::digest(format!("tenure lan authority\0{datacenter}\0{key}")).into(),
        ))
        .map_err(io::Error::other)
    }

    /// Configures both sides of mutual TLS, with one certificate from the secret's authority.
    fn build(secret: &ClusterSecret) -> Result<Self, Box<dyn std::error::Error + Send + Sync>> {
        let authority = Authority::of(secret)?;
        let provider = Arc::new(crate::crypto_provider());
        // An expiry would protect nothing, and would shut out a node whose clock is wrong.
        let (certificate, key) = authority.certificate(MemberId(0), Duration::ZERO, TIME_MAX)?;
        let roots = roots(&[authority.key]);

        let verifier =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone()).build()?;
        let server = ServerConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?;
        let mut server = server
            .with_client_cert_verifier(verifier)
            .with_single_cert(vec![certificate.clone()], key.clone_key())?;
        server.send_tls13_tickets = 0;

        let client =
            ClientConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13])?;
        let mut client =
            client.with_root_certificates(roots).with_client_auth_cert(vec![certificate], key)?;
        // Do not send `MEMBER_NAME` in the handshake: a peer port would take it for a call from a
        // former cluster.
        client.enable_sni = false;

        Ok(Self { server: server.into(), client: client.into(), name: MEMBER_NAME.try_into()? })
    }
}
