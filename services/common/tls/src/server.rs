//! The server side of TLS. A listener accepts TLS, plaintext, or both on one port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::{HandshakeKind, ServerConfig};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::client::ClientTls;
use crate::error::{CertificateOwner, TlsError};
use crate::files::TlsFiles;
use crate::read_ahead::ReadAheadStream;
use crate::store::{CertificateStore, ListenerAudience, TlsRole, TlsStatus};
use crate::stream::{MAX_SEND_BUFFER_BYTES, MaybeTlsStream};
use crate::trust::PeerCertificate;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the certificate files are checked for changes.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before responding to a client that uses the wrong protocol.
const WRONG_PROTOCOL_RESPONSE_DELAY: Duration = Duration::from_millis(100);
/// How long to keep reading from a rejected connection, so that a client that is still sending is not reset before it
/// reads the error.
const REJECTED_CONNECTION_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// The first byte of every TLS connection: the content type of a handshake record.
const TLS_HANDSHAKE_CONTENT_TYPE: u8 = 0x16;

/// The server side of TLS for one listener. Clones share their state.
#[derive(Clone)]
pub struct ServerTls {
    audience: ListenerAudience,
    store: Arc<CertificateStore>,
    allows_plaintext: bool,
    /// Whether ALPN negotiates HTTP/1.1 instead of the listener's usual protocols.
    is_http1: bool,
}

impl ServerTls {
    /// Loads the files of a TLS listener, which also accepts plaintext if `allows_plaintext` is set.
    ///
    /// A certificate that is expired, not yet valid or not signed by one of the node's own CAs is logged but still
    /// loaded, because the clock may be wrong, peers may trust other CAs, and the file can be replaced at run time.
    ///
    /// # Errors
    /// Fails if a file is missing, accessible to other users, or invalid.
    pub fn read(
        audience: ListenerAudience,
        files: TlsFiles,
        allows_plaintext: bool,
    ) -> Result<Self, TlsError> {
        let store = Arc::new(CertificateStore::read(TlsRole::Listener(audience), files)?);
        store.warn_if_certificate_invalid();
        Ok(Self { audience, store, allows_plaintext, is_http1: false })
    }

    /// Checks that a peer that trusts the CAs in `files` would accept a listener that uses `files`.
    ///
    /// # Errors
    /// Any problem that [`Self::read`] rejects or logs.
    pub fn check_files(audience: ListenerAudience, files: TlsFiles) -> Result<(), TlsError> {
        CertificateStore::read(TlsRole::Listener(audience), files)?.check_local_certificate()
    }

    /// Creates a plaintext-only listener, which responds to TLS attempts with an explanation.
    pub fn disabled(audience: ListenerAudience) -> Self {
        Self {
            audience,
            store: Arc::new(CertificateStore::empty(TlsRole::Listener(audience))),
            allows_plaintext: true,
            is_http1: false,
        }
    }

    /// Negotiates HTTP/1.1, for a listener that shares the certificates of a gRPC listener.
    #[must_use]
    pub fn for_http1(self) -> Self {
        Self { is_http1: true, ..self }
    }

    /// Performs the handshake, or detects a plaintext client. A rejected client is told why if its protocol allows, and
    /// the rejection is counted and logged with the client's address. The call can take ten seconds, so accept
    /// connections concurrently.
    ///
    /// # Errors
    /// The reason that the connection was rejected.
    pub async fn accept<IO>(&self, io: IO, client_address: SocketAddr) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let handshake_result = timeout(HANDSHAKE_TIMEOUT, self.handshake(io)).await;
        let handshake_result =
            handshake_result.unwrap_or(Err(TlsError::HandshakeTimeout { timeout: HANDSHAKE_TIMEOUT }));
        match &handshake_result {
            Ok(stream) if stream.is_encrypted() => self.store.record_accepted_connection(),
            Ok(_) => {}
            Err(error) => self.store.record_rejected_connection(client_address, error),
        }
        handshake_result
    }

    async fn handshake<IO>(&self, io: IO) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let ca_file = self.store.files.ca.as_deref();
        let to_tls_error = |error: io::Error| TlsError::from_io(&error, &CertificateOwner::Client, ca_file);
        let loaded_config = self.store.current_config();
        let mut io = ReadAheadStream::new(io);
        let first_bytes = io.peek().await.map_err(to_tls_error)?;
        let speaks_tls =
            first_bytes.first().ok_or(TlsError::ConnectionClosed)? == &TLS_HANDSHAKE_CONTENT_TYPE;
        let config = match (&loaded_config.server_config, speaks_tls) {
            (Some(config), true) if self.is_http1 => {
                let mut config = ServerConfig::clone(config);
                config.alpn_protocols = vec![b"http/1.1".to_vec()];
                Arc::new(config)
            }
            (Some(config), true) => config.clone(),
            (_, false) if self.allows_plaintext => return Ok(MaybeTlsStream::plain_from_read_ahead(io)),
            (_, speaks_tls) => {
                let error = if speaks_tls { TlsError::TlsOnPlainPort } else { TlsError::PlainText };
                let response = wrong_protocol_response(first_bytes, &error.to_string());
                // Delay the response, because an HTTP/2 client shows the error only if it has already sent a request.
                sleep(WRONG_PROTOCOL_RESPONSE_DELAY).await;
                let _ = io.write_all(&response).await;
                drain_and_close(io).await;
                return Err(error);
            }
        };
        let mut stream = match TlsAcceptor::from(config).accept(io).into_fallible().await {
            Ok(stream) => stream,
            Err((error, io)) => {
                drain_and_close(io).await;
                return Err(to_tls_error(error));
            }
        };
        if matches!(self.audience, ListenerAudience::Nodes(_)) {
            stream.get_mut().1.set_buffer_limit(Some(MAX_SEND_BUFFER_BYTES));
        }
        let (_, session) = stream.get_ref();
        let certificate = match (session.peer_certificates(), &loaded_config.trust_store) {
            (Some(chain), Some(trust)) => PeerCertificate::new(chain, self.audience.expected_peer(), trust),
            _ => None,
        };
        if let (Some(certificate), Some(trust), Some(HandshakeKind::Resumed)) =
            (&certificate, &loaded_config.trust_store, session.handshake_kind())
        {
            // A resumed session reuses an earlier verification, but the certificate may have expired since.
            let result = certificate.reverify_chain(trust);
            result.map_err(|error| TlsError::from_rustls(&error, &CertificateOwner::Client, ca_file))?;
        }
        let stream = TlsStream::Server(stream);
        Ok(MaybeTlsStream::tls(stream, self.store.clone(), CertificateOwner::Client, certificate))
    }

    /// Checks that a client's certificate is still valid. Call this to close a connection gracefully before the
    /// periodic check in [`MaybeTlsStream`] breaks it.
    ///
    /// # Errors
    /// Fails if the certificate has expired or was revoked, or its CA was removed.
    pub fn recheck_certificate(&self, certificate: &PeerCertificate) -> Result<(), TlsError> {
        let loaded_config = self.store.current_config();
        let Some(trust) = &loaded_config.trust_store else { return Ok(()) };
        let result = certificate.check_still_trusted(trust);
        result.map_err(|error| {
            TlsError::from_rustls(&error, &certificate.certificate_owner(), self.store.files.ca.as_deref())
        })
    }

    /// Returns a client that uses the same files, for connecting to other nodes.
    pub fn to_client_tls(&self) -> ClientTls {
        ClientTls::from_store(self.store.clone())
    }

    /// Reloads the files if they have changed, and returns whether they had. New connections use the new files; open
    /// ones continue while their certificates stay valid.
    ///
    /// # Errors
    /// Fails if the new files are invalid. The old ones stay in use.
    pub fn reload_if_changed(&self) -> Result<bool, TlsError> {
        self.store.reload_if_changed()
    }

    /// Reloads changed files every second and warns about expiring certificates. Never returns.
    pub async fn run_reload_loop(self) {
        if !self.is_enabled() {
            return std::future::pending().await;
        }
        loop {
            let store = self.store.clone();
            let reload_and_warn = move || {
                // `reload_if_changed` logs its own errors.
                let _ = store.reload_if_changed();
                store.warn_if_expiring();
            };
            let _ = tokio::task::spawn_blocking(reload_and_warn).await;
            tokio::time::sleep(CERTIFICATE_CHECK_INTERVAL).await;
        }
    }

    /// Returns certificate expiry times and counters, for metrics.
    pub fn status(&self) -> TlsStatus {
        self.store.status()
    }

    /// Returns why peers reject the listener's certificate. The reason is known only if the certificate fails this
    /// node's own checks, or if a peer recently rejected the certificate.
    pub fn peer_rejection_reason(&self) -> Option<String> {
        self.store.peer_rejection_reason()
    }

    /// Whether the listener has a certificate and so accepts TLS.
    pub fn is_enabled(&self) -> bool {
        self.store.files.certificate.is_some()
    }
}

/// Builds a plaintext error response for a client that uses the wrong protocol. The response is HTTP/2 if `first_bytes`
/// is the HTTP/2 preface, empty for a Kafka client, and otherwise HTTP/1.1. A TLS client reports an HTTP response as a
/// protocol error.
fn wrong_protocol_response(first_bytes: &[u8], error_message: &str) -> Vec<u8> {
    // Send nothing to a Kafka client, whose first byte is zero. The client would read "HTTP" as a huge frame length,
    // which makes Java clients run out of memory.
    if first_bytes.starts_with(&[0]) {
        return Vec::new();
    }
    if !first_bytes.starts_with(b"PRI ") {
        let payload_len = error_message.len() + 1;
        return format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {payload_len}\r\nConnection: close\r\n\r\n{error_message}\n"
        )
        .into_bytes();
    }
    // Build the HTTP/2 response (RFC 9113): an empty SETTINGS frame, then GOAWAY with INADEQUATE_SECURITY and the
    // error message.
    let payload_len = u32::try_from(8 + error_message.len()).unwrap_or(8).to_be_bytes();
    let mut response = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    response.extend_from_slice(&payload_len[1..]);
    response.extend_from_slice(&[7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c]);
    response.extend_from_slice(error_message.as_bytes());
    response
}

async fn drain_and_close<IO: AsyncRead + AsyncWrite + Unpin>(mut io: ReadAheadStream<IO>) {
    let drain_future = async {
        let _ = io.shutdown().await;
        let mut scratch = [0; 4096];
        while matches!(io.read(&mut scratch).await, Ok(1..)) {}
    };
    let _ = timeout(REJECTED_CONNECTION_DRAIN_TIMEOUT, drain_future).await;
}
