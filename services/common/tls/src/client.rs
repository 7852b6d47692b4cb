//! The client side of TLS, used by applications, commands and nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout};
use tokio_rustls::{TlsConnector, TlsStream};

use crate::error::{Holder, TlsError};
use crate::files::TlsFiles;
use crate::node_name::NodeName;
use crate::read_ahead::ReadAhead;
use crate::scrutiny::{AnyHost, Scrutiny};
use crate::store::{Role, Store};
use crate::stream::MaybeTlsStream;
use crate::trust::{Expected, PeerCertificate, Verifier};

/// Before a handshake, the files are checked for changes if the last check is older than this.
const LOOK_AFTER: Duration = Duration::from_secs(2);

/// How long to wait for the server's first bytes, in addition to the round trip. An HTTP/2 server sends first.
const HEAR_WITHIN: Duration = Duration::from_millis(100);

/// The identity that a server's certificate must prove.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whom {
    /// A host name or IP address.
    Host(String),
    /// A specific node, at any address.
    Node(NodeName),
}

/// The client side of TLS. Clones share their state.
#[derive(Clone)]
pub struct ClientTls {
    store: Arc<Store>,
    /// The ALPN protocol to offer instead of HTTP/2.
    protocol: Option<&'static [u8]>,
    scrutiny: Scrutiny,
}

impl ClientTls {
    /// Loads the trusted CAs (the system's if no file is given), and the client certificate and key, if any.
    ///
    /// # Errors
    /// Fails if a file is missing, accessible to other users, or invalid.
    pub fn read(files: TlsFiles) -> Result<Self, TlsError> {
        Store::read(Role::Client, files).map(|store| Self::sharing(Arc::new(store)))
    }

    pub(crate) fn sharing(store: Arc<Store>) -> Self {
        Self { store, protocol: None, scrutiny: Scrutiny::Whole }
    }

    /// Offers HTTP/1.1 instead of HTTP/2, for servers such as object stores.
    #[must_use]
    pub fn for_http1(self) -> Self {
        Self { protocol: Some(b"http/1.1"), ..self }
    }

    /// Configures the client for PostgreSQL, whose users choose how strictly the certificate is verified.
    #[must_use]
    pub fn for_postgres(self, scrutiny: Scrutiny) -> Self {
        Self { protocol: Some(b"postgresql"), scrutiny, ..self }
    }

    /// Performs the handshake with `server` over `io`, after reloading any changed files.
    ///
    /// # Errors
    /// Fails if the server has another identity, does not speak TLS, or rejects the handshake. If the server requires a
    /// client certificate and there is none, the first read fails instead.
    pub async fn connect<IO>(&self, io: IO, whom: &Whom) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let connected = self.handshake(io, whom).await;
        if let Whom::Node(name) = whom {
            self.store.note_dialled(name.node, connected.as_ref().err());
        }
        connected
    }

    async fn handshake<IO>(&self, io: IO, whom: &Whom) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let store = &self.store;
        store.refresh_after(LOOK_AFTER);
        store.check_own()?;
        let current = store.current();
        let (Some(config), Some(trust)) = (&current.client, &current.trust) else {
            return Err(TlsError::NoAuthority);
        };
        let bad_name =
            |host: &str| TlsError::Other(format!("{host:?} is neither a host name nor an IP address"));
        let (config, name, expected) = match whom {
            Whom::Host(host) => {
                let name = ServerName::try_from(host.clone()).map_err(|_| bad_name(host))?;
                (config.clone(), name.clone(), Expected::Host(name))
            }
            Whom::Node(node) => {
                let name = ServerName::try_from(node.dns()).map_err(|_| bad_name(&node.dns()))?;
                let expected = Expected::Node(*node);
                let verifier = Verifier { trust: trust.clone(), expected: Some(expected.clone()) };
                let mut config = ClientConfig::clone(config);
                config.dangerous().set_certificate_verifier(Arc::new(verifier));
                (Arc::new(config), name, expected)
            }
        };
        let ca = store.files.ca.as_deref();
        let config = if let Some(protocol) = self.protocol {
            let mut config = ClientConfig::clone(&config);
            config.alpn_protocols = vec![protocol.to_vec()];
            if self.scrutiny != Scrutiny::Whole {
                let trust = (self.scrutiny == Scrutiny::Authority).then(|| trust.clone());
                config.dangerous().set_certificate_verifier(Arc::new(AnyHost(trust)));
            }
            Arc::new(config)
        } else {
            config
        };
        let broken = |error: io::Error| TlsError::of_connection(&error, &Holder::Server, ca);
        let begun = Instant::now();
        let connected = TlsConnector::from(config).connect(name, ReadAhead::new(io)).await;
        let mut stream = connected.map_err(broken)?;
        if store.files.certificate.is_some() {
            // In TLS 1.3 the client finishes before the server has verified its certificate. Wait for a rejection now,
            // because later it would look like any broken connection.
            let within = 2 * begun.elapsed() + HEAR_WITHIN;
            if let Ok(heard) = timeout(within, stream.fill_buf()).await {
                heard.map_err(broken)?;
            }
        }
        // Only fully verified certificates are rechecked later.
        let chain = stream.get_ref().1.peer_certificates().filter(|_| self.scrutiny == Scrutiny::Whole);
        let certificate = chain.and_then(|chain| PeerCertificate::new(chain, expected, trust));
        Ok(MaybeTlsStream::tls(TlsStream::Client(stream), store.clone(), Holder::Server, certificate))
    }
}
