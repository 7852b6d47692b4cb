//! The client side of TLS, used by applications, commands and nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, TlsStream};

use crate::error::{CertificateOwner, TlsError};
use crate::files::TlsFiles;
use crate::node_name::NodeName;
use crate::read_ahead::ReadAheadStream;
use crate::store::{CertificateStore, TlsRole};
use crate::stream::{MAX_SEND_BUFFER_BYTES, MaybeTlsStream};
use crate::trust::{ExpectedPeer, PeerCertificate, PeerVerifier};
use crate::verification::{AnyHostVerifier, VerificationMode};

/// Before a handshake, the certificate files are checked for changes if the last check is older than this.
const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// After the handshake, the client waits for one round trip plus this time for the server to send its first bytes or to
/// reject the client certificate.
const CERTIFICATE_REJECTION_WAIT: Duration = Duration::from_millis(100);

/// The identity that a server's certificate must prove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ServerIdentity {
    /// A host name or IP address.
    Host(String),
    /// A specific node, at any address.
    Node(NodeName),
}

/// The client side of TLS. Clones share their state.
#[derive(Clone)]
pub struct ClientTls {
    store: Arc<CertificateStore>,
    /// The ALPN protocol to offer instead of HTTP/2.
    alpn_protocol: Option<&'static [u8]>,
    verification: VerificationMode,
}

impl ClientTls {
    /// Loads the trusted CAs (the system's if no file is given), and the client certificate and key, if any.
    ///
    /// # Errors
    /// Fails if a file is missing, accessible to other users, or invalid.
    pub fn read(files: TlsFiles) -> Result<Self, TlsError> {
        CertificateStore::read(TlsRole::Client, files).map(|store| Self::from_store(Arc::new(store)))
    }

    pub(crate) fn from_store(store: Arc<CertificateStore>) -> Self {
        Self { store, alpn_protocol: None, verification: VerificationMode::Full }
    }

    /// Offers HTTP/1.1 instead of HTTP/2, for servers such as object stores.
    #[must_use]
    pub fn for_http1(self) -> Self {
        Self { alpn_protocol: Some(b"http/1.1"), ..self }
    }

    /// Configures the client for PostgreSQL, whose users choose how strictly the certificate is verified.
    #[must_use]
    pub fn for_postgres(self, verification: VerificationMode) -> Self {
        Self { alpn_protocol: Some(b"postgresql"), verification, ..self }
    }

    /// Performs the handshake with `server` over `io`, after reloading any changed files.
    ///
    /// # Errors
    /// Fails if the server has another identity, does not speak TLS, or rejects the handshake. If the server requires a
    /// client certificate and there is none, the first read fails instead.
    pub async fn connect<IO>(&self, io: IO, server: &ServerIdentity) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake_result = self.handshake(io, server).await;
        if let ServerIdentity::Node(name) = server {
            self.store.record_peer_handshake_result(name.node, handshake_result.as_ref().err());
        }
        handshake_result
    }

    async fn handshake<IO>(&self, io: IO, server: &ServerIdentity) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let store = &self.store;
        store.reload_if_check_due(CERTIFICATE_RELOAD_INTERVAL);
        store.check_local_validity_period()?;
        let loaded_config = store.current_config();
        let (Some(config), Some(trust)) = (&loaded_config.client_config, &loaded_config.trust_store) else {
            return Err(TlsError::NoAuthority);
        };
        let invalid_host_error =
            |host: &str| TlsError::Other(format!("{host:?} is neither a host name nor an IP address"));
        let (config, name, expected_peer) = match server {
            ServerIdentity::Host(host) => {
                let name = ServerName::try_from(host.clone()).map_err(|_| invalid_host_error(host))?;
                (config.clone(), name.clone(), ExpectedPeer::Host(name))
            }
            ServerIdentity::Node(node) => {
                let name = ServerName::try_from(node.dns_name())
                    .map_err(|_| invalid_host_error(&node.dns_name()))?;
                let expected_peer = ExpectedPeer::Node(*node);
                let verifier =
                    PeerVerifier { trust_store: trust.clone(), expected_peer: Some(expected_peer.clone()) };
                let mut config = ClientConfig::clone(config);
                config.dangerous().set_certificate_verifier(Arc::new(verifier));
                (Arc::new(config), name, expected_peer)
            }
        };
        let ca_file = store.files.ca.as_deref();
        let config = if let Some(protocol) = self.alpn_protocol {
            let mut config = ClientConfig::clone(&config);
            config.alpn_protocols = vec![protocol.to_vec()];
            if self.verification != VerificationMode::Full {
                let trust = (self.verification == VerificationMode::CaOnly).then(|| trust.clone());
                config.dangerous().set_certificate_verifier(Arc::new(AnyHostVerifier(trust)));
            }
            Arc::new(config)
        } else {
            config
        };
        let to_tls_error = |error: io::Error| TlsError::from_io(&error, &CertificateOwner::Server, ca_file);
        let handshake_start = Instant::now();
        let handshake_result = TlsConnector::from(config).connect(name, ReadAheadStream::new(io)).await;
        let mut stream = handshake_result.map_err(to_tls_error)?;
        stream.get_mut().1.set_buffer_limit(Some(MAX_SEND_BUFFER_BYTES));
        if store.files.certificate.is_some() {
            // In TLS 1.3, the handshake ends before the server has verified the client's certificate. Wait for a
            // possible rejection now, because later it could not be told apart from any other broken connection.
            let read_timeout = 2 * handshake_start.elapsed() + CERTIFICATE_REJECTION_WAIT;
            if let Ok(first_read) = timeout(read_timeout, stream.fill_buf()).await {
                first_read.map_err(to_tls_error)?;
            }
        }
        // Keep the server's certificate chain, so that it can be rechecked later. A chain that was not fully verified
        // is not kept.
        let chain =
            stream.get_ref().1.peer_certificates().filter(|_| self.verification == VerificationMode::Full);
        let certificate = chain.and_then(|chain| PeerCertificate::new(chain, expected_peer, trust));
        Ok(MaybeTlsStream::tls(
            TlsStream::Client(stream),
            store.clone(),
            CertificateOwner::Server,
            certificate,
        ))
    }
}
