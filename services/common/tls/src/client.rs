//! Whoever dials with TLS: programs, commands, and nodes.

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

/// A dialled connection looks at the files again once the last look is so old.
const LOOK_AFTER: Duration = Duration::from_secs(2);

/// How long a server may take to say something, besides the way there and back: one of HTTP/2 speaks first.
const HEAR_WITHIN: Duration = Duration::from_millis(100);

/// Who is dialled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Whom {
    /// A host's name or IP address, which its certificate must have.
    Host(String),
    /// A node, which its certificate must name, wherever it is.
    Node(NodeName),
}

/// A client's side of TLS. Clones share one.
#[derive(Clone)]
pub struct ClientTls {
    store: Arc<Store>,
    /// What it offers in place of HTTP/2.
    protocol: Option<&'static [u8]>,
    scrutiny: Scrutiny,
}

impl ClientTls {
    /// Reads the CAs whose servers are trusted (without a file those of the system), and the certificate and key to show, if any.
    ///
    /// # Errors
    /// A file is missing, open to others, or no good.
    pub fn read(files: TlsFiles) -> Result<Self, TlsError> {
        Store::read(Role::Client, files).map(|store| Self::sharing(Arc::new(store)))
    }

    pub(crate) fn sharing(store: Arc<Store>) -> Self {
        Self { store, protocol: None, scrutiny: Scrutiny::Whole }
    }

    /// The same for servers of HTTP/1.1, as object stores are.
    #[must_use]
    pub fn for_http1(self) -> Self {
        Self { protocol: Some(b"http/1.1"), ..self }
    }

    /// The same for PostgreSQL, whose users choose how much of its certificate is checked.
    #[must_use]
    pub fn for_postgres(self, scrutiny: Scrutiny) -> Self {
        Self { protocol: Some(b"postgresql"), scrutiny, ..self }
    }

    /// Does the handshake with `whom`, over a connection that leads there. Files that have changed are read again before.
    ///
    /// # Errors
    /// The other side is somebody else, does not speak TLS, or refuses. A server that wants a certificate where there is none says so at the
    /// first read of the stream.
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
            // With TLS 1.3 this side is done before the other has looked at its certificate. Later a refusal would look like any
            // connection that breaks.
            let within = 2 * begun.elapsed() + HEAR_WITHIN;
            if let Ok(heard) = timeout(within, stream.fill_buf()).await {
                heard.map_err(broken)?;
            }
        }
        // Only what has passed the whole check is looked at again later.
        let chain = stream.get_ref().1.peer_certificates().filter(|_| self.scrutiny == Scrutiny::Whole);
        let certificate = chain.and_then(|chain| PeerCertificate::new(chain, expected, trust));
        Ok(MaybeTlsStream::tls(TlsStream::Client(stream), store.clone(), Holder::Server, certificate))
    }
}
