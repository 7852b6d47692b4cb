//! Connects to PostgreSQL according to `sslmode`, using Meridian's own TLS stack.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use meridian_tls::{ClientTls, MaybeTlsStream, ServerIdentity, TlsError, VerificationMode};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio_postgres::tls::{ChannelBinding, TlsConnect, TlsStream};
use tokio_postgres::{Client, config};

use crate::config::{DatabaseConfig, SinkConfig, SslMode};
use crate::error::format_with_causes;
use crate::secret::SecretSource;

pub(super) struct PostgresConnector {
    database: DatabaseConfig,
    password: Option<SecretSource>,
    tls: Option<ClientTls>,
}

/// A connection that closes when dropped, even if the server is unresponsive.
pub(super) struct PostgresConnection {
    pub client: Client,
    io_task: JoinHandle<Result<(), tokio_postgres::Error>>,
}

impl Drop for PostgresConnection {
    fn drop(&mut self) {
        self.io_task.abort();
    }
}

impl PostgresConnector {
    pub fn new(sink: &SinkConfig, database: &DatabaseConfig) -> Result<Self, String> {
        sink.secret.as_ref().map(SecretSource::read).transpose()?;
        let tls_verification = match database.sslmode {
            SslMode::Disable => None,
            // Like libpq, verify against the CA if one is configured.
            SslMode::Prefer | SslMode::Require if sink.tls.ca.is_none() => Some(VerificationMode::Disabled),
            SslMode::Prefer | SslMode::Require | SslMode::VerifyCa => Some(VerificationMode::CaOnly),
            SslMode::VerifyFull => Some(VerificationMode::Full),
        };
        let tls = tls_verification.map(|tls_verification| {
            ClientTls::read(sink.tls.clone()).map(|tls| tls.for_postgres(tls_verification))
        });
        let tls = tls.transpose().map_err(|error| error.to_string())?;
        Ok(Self { database: database.clone(), password: sink.secret.clone(), tls })
    }

    pub async fn connect(&self) -> Result<PostgresConnection, String> {
        let DatabaseConfig { host, port, name, user, schema, sslmode } = &self.database;
        let mut settings = config::Config::new();
        settings.user(user).dbname(name).application_name("meridian sink").ssl_mode(match sslmode {
            SslMode::Disable => config::SslMode::Disable,
            SslMode::Prefer => config::SslMode::Prefer,
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => config::SslMode::Require,
        });
        // The idle-in-transaction timeout makes PostgreSQL release the locks of a sink process that has died.
        settings.options(format!("-c search_path={schema} -c idle_in_transaction_session_timeout=60s"));
        if let Some(password) = &self.password {
            settings.password(password.read()?.reveal());
        }
        let describe_error =
            |error: &dyn std::error::Error| format!("{host}:{port}: {}", format_with_causes(error));
        let tcp_stream =
            TcpStream::connect((host.as_str(), *port)).await.map_err(|error| describe_error(&error))?;
        tcp_stream.set_nodelay(true).map_err(|error| describe_error(&error))?;
        let handshake = TlsHandshake { tls: self.tls.clone(), host: host.clone() };
        let (client, connection) =
            settings.connect_raw(tcp_stream, handshake).await.map_err(|error| describe_error(&error))?;
        Ok(PostgresConnection { client, io_task: tokio::spawn(connection) })
    }
}

struct TlsHandshake {
    tls: Option<ClientTls>,
    host: String,
}

impl TlsConnect<TcpStream> for TlsHandshake {
    type Stream = EncryptedStream;
    type Error = TlsError;
    type Future = BoxFuture<'static, Result<EncryptedStream, TlsError>>;

    fn connect(self, tcp_stream: TcpStream) -> Self::Future {
        Box::pin(async move {
            let tls = self.tls.ok_or(TlsError::NoAuthority)?;
            tls.connect(tcp_stream, &ServerIdentity::Host(self.host)).await.map(EncryptedStream)
        })
    }
}

struct EncryptedStream(MaybeTlsStream<TcpStream>);

impl TlsStream for EncryptedStream {
    fn channel_binding(&self) -> ChannelBinding {
        ChannelBinding::none()
    }
}

impl AsyncRead for EncryptedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buf)
    }
}

impl AsyncWrite for EncryptedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
