//! What a listener speaks: TLS, plain text, or both on one port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustls::HandshakeKind;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::client::ClientTls;
use crate::error::{Holder, TlsError};
use crate::files::TlsFiles;
use crate::read_ahead::ReadAhead;
use crate::store::{Audience, Role, Store, TlsStatus};
use crate::stream::MaybeTlsStream;
use crate::trust::PeerCertificate;

/// How long a connection may take until its handshake is done.
const HANDSHAKE_WITHIN: Duration = Duration::from_secs(10);
/// How often the files are looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// How long a caller that speaks the wrong way waits until it is told.
const ANSWER_AFTER: Duration = Duration::from_millis(100);
/// How long a refused connection goes on being read: a side that still sends would be reset otherwise, and never read why.
const LINGER: Duration = Duration::from_secs(1);
/// What each connection of TLS begins with: a record of its handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// A listener's side of TLS. Clones share one.
#[derive(Clone)]
pub struct ServerTls {
    audience: Audience,
    store: Arc<Store>,
    takes_plain: bool,
}

impl ServerTls {
    /// Reads the files of a listener that speaks TLS, and plain text too if `takes_plain`. A certificate that is expired, not valid yet,
    /// or of a CA that the node's own file does not name is taken, and logged: the clock may be what is wrong, others may have another
    /// file, and this one can be replaced while the node runs.
    ///
    /// # Errors
    /// A file is missing, open to others, or no good.
    pub fn read(audience: Audience, files: TlsFiles, takes_plain: bool) -> Result<Self, TlsError> {
        let store = Arc::new(Store::read(Role::Listener(audience), files)?);
        store.warn_of_own();
        Ok(Self { audience, store, takes_plain })
    }

    /// Whether others that trust the same would take a listener with these files.
    ///
    /// # Errors
    /// Why not: what [`Self::read`] refuses, and what it logs.
    pub fn check(audience: Audience, files: TlsFiles) -> Result<(), TlsError> {
        Store::read(Role::Listener(audience), files)?.check_own_among_nodes()
    }

    /// A listener without a certificate: it speaks plain text, and says so to whoever tries TLS.
    pub fn off(audience: Audience) -> Self {
        Self { audience, store: Arc::new(Store::empty(Role::Listener(audience))), takes_plain: true }
    }

    /// Does the handshake, or finds that the caller speaks plain text. Who is refused is told why as far as its protocol allows; that
    /// is counted, and logged with its address. Takes up to ten seconds, so that it should run beside other connections'.
    ///
    /// # Errors
    /// Why the connection was refused.
    pub async fn accept<IO>(&self, io: IO, from: SocketAddr) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let accepted = timeout(HANDSHAKE_WITHIN, self.greet(io)).await;
        let accepted = accepted.unwrap_or(Err(TlsError::TooSlow { within: HANDSHAKE_WITHIN }));
        match &accepted {
            Ok(stream) if stream.is_encrypted() => self.store.note_accepted(),
            Ok(_) => {}
            Err(error) => self.store.note_refused(from, error),
        }
        accepted
    }

    async fn greet<IO>(&self, io: IO) -> Result<MaybeTlsStream<IO>, TlsError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let ca = self.store.files.ca.as_deref();
        let broken = |error: io::Error| TlsError::of_connection(&error, &Holder::Caller, ca);
        let current = self.store.current();
        let mut io = ReadAhead::new(io);
        let first = io.first_bytes().await.map_err(broken)?;
        let speaks_tls = first.first().ok_or(TlsError::HungUp)? == &HANDSHAKE_RECORD;
        let config = match (&current.server, speaks_tls) {
            (Some(config), true) => config.clone(),
            (_, false) if self.takes_plain => return Ok(MaybeTlsStream::plain_after(io)),
            (_, speaks_tls) => {
                let error = if speaks_tls { TlsError::TlsOnPlainPort } else { TlsError::PlainText };
                let answer = plain_answer(first, &error.to_string());
                // Clients of HTTP/2 show why only for calls that they have sent by then.
                sleep(ANSWER_AFTER).await;
                let _ = io.write_all(&answer).await;
                linger(io).await;
                return Err(error);
            }
        };
        let stream = match TlsAcceptor::from(config).accept(io).into_fallible().await {
            Ok(stream) => stream,
            Err((error, io)) => {
                linger(io).await;
                return Err(broken(error));
            }
        };
        let (_, session) = stream.get_ref();
        let certificate = match (session.peer_certificates(), &current.trust) {
            (Some(chain), Some(trust)) => PeerCertificate::new(chain, self.audience.expected(), trust),
            _ => None,
        };
        if let (Some(certificate), Some(trust), Some(HandshakeKind::Resumed)) =
            (&certificate, &current.trust, session.handshake_kind())
        {
            // What was checked is a former handshake's; it may have expired since.
            let passed = certificate.check_in_full(trust);
            passed.map_err(|error| TlsError::of_tls(&error, &Holder::Caller, ca))?;
        }
        let stream = TlsStream::Server(stream);
        Ok(MaybeTlsStream::tls(stream, self.store.clone(), Holder::Caller, certificate))
    }

    /// Whether a caller's certificate would pass now. A [`MaybeTlsStream`] asks by itself; this is for who wants to say goodbye first.
    ///
    /// # Errors
    /// Why not: it has expired, was revoked, or its CA was removed.
    pub fn still_trusts(&self, certificate: &PeerCertificate) -> Result<(), TlsError> {
        let current = self.store.current();
        let Some(trust) = &current.trust else { return Ok(()) };
        let passed = certificate.check(trust);
        passed
            .map_err(|error| TlsError::of_tls(&error, &certificate.holder(), self.store.files.ca.as_deref()))
    }

    /// Calls others with the same files: what nodes do.
    pub fn dialer(&self) -> ClientTls {
        ClientTls::sharing(self.store.clone())
    }

    /// Reads the files again if they have changed. New connections use what is new; open ones go on while their certificate passes.
    /// True: they were changed, and are in use.
    ///
    /// # Errors
    /// They are no good, and the old ones stay in use.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        self.store.refresh()
    }

    /// Does that every second, and warns of certificates that expire soon; for ever.
    pub async fn keep_fresh(self) {
        if !self.is_on() {
            return std::future::pending().await;
        }
        loop {
            let store = self.store.clone();
            let look = move || {
                // It logs what is wrong.
                let _ = store.refresh();
                store.warn_of_expiry();
            };
            let _ = tokio::task::spawn_blocking(look).await;
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// How its certificates do, for metrics.
    pub fn status(&self) -> TlsStatus {
        self.store.status()
    }

    /// Why others refuse the listener's certificate, if that is known: it fails [`Self::check`], or a peer has just refused it.
    pub fn refusal(&self) -> Option<String> {
        self.store.refusal()
    }

    /// Whether it speaks TLS at all.
    pub fn is_on(&self) -> bool {
        self.store.files.certificate.is_some()
    }
}

/// Says something in plain text that the other side is likely to show: HTTP/2 where it speaks that, HTTP/1.1 otherwise. A client of TLS
/// can read neither, and says so.
fn plain_answer(first: &[u8], text: &str) -> Vec<u8> {
    // Kafka's clients begin so. They would take "HTTP" for a length, and Java's run out of memory at it.
    if first.starts_with(&[0]) {
        return Vec::new();
    }
    if !first.starts_with(b"PRI ") {
        let length = text.len() + 1;
        return format!(
            "HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{text}\n"
        )
        .into_bytes();
    }
    // RFC 9113: an empty SETTINGS frame, and GOAWAY with INADEQUATE_SECURITY and a text.
    let length = u32::try_from(8 + text.len()).unwrap_or(8).to_be_bytes();
    let mut answer = vec![0, 0, 0, 4, 0, 0, 0, 0, 0];
    answer.extend_from_slice(&length[1..]);
    answer.extend_from_slice(&[7, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x0c]);
    answer.extend_from_slice(text.as_bytes());
    answer
}

async fn linger<IO: AsyncRead + AsyncWrite + Unpin>(mut io: ReadAhead<IO>) {
    let reading = async {
        let _ = io.shutdown().await;
        let mut unread = [0; 4096];
        while matches!(io.read(&mut unread).await, Ok(1..)) {}
    };
    let _ = timeout(LINGER, reading).await;
}
