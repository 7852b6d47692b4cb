//! Accepts connections for non-gRPC protocols, such as Kafka, and performs their TLS handshakes.

use std::io;
use std::net::SocketAddr;

use futures::{Stream, StreamExt as _};
use meridian_access::CertificateIdentity;
use meridian_gateway::admission::credentials::certificate_identity;
use meridian_tls::ServerTls;

use meridian_transport::connections::{ClientStream, NewConnection};

/// A connection whose transport handshake is complete.
pub struct AcceptedConnection {
    /// The decrypted byte stream. It closes when the client's certificate is no longer valid.
    pub stream: ClientStream,
    pub peer_addr: SocketAddr,
    /// The identity in the client's certificate, if it presented one.
    pub certificate: Option<CertificateIdentity>,
}

impl AcceptedConnection {
    fn from_stream(stream: ClientStream) -> Option<Self> {
        let connection = stream.connection();
        let certificate =
            connection.certificate().map(|certificate| certificate_identity(certificate.info()));
        Some(Self { peer_addr: connection.remote_address()?, certificate, stream })
    }
}

/// Maps each incoming connection to its handshake future, so that handshakes can run concurrently.
///
/// A future yields `None` if `tls_config` rejected the connection and logged the reason, or if the connection limit is
/// reached. A connection over the limit is closed immediately, because not every protocol has an error for that case.
pub fn handshake_futures(
    incoming: impl Stream<Item = io::Result<NewConnection>> + Send + 'static,
    tls_config: ServerTls,
) -> impl Stream<Item = impl Future<Output = Option<AcceptedConnection>> + Send + 'static> + Send + 'static {
    incoming.map(move |connection| {
        let tls_config = tls_config.clone();
        async move {
            let connection = connection.ok().filter(|connection| !connection.is_rejected())?;
            AcceptedConnection::from_stream(connection.negotiate_tls(&tls_config).await?)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_tls::ListenerAudience;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use meridian_transport::connections::{ConnectionSlots, accept};

    #[tokio::test]
    async fn idle_client_does_not_block_and_excess_connection_is_closed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = accept(listener, "test", ConnectionSlots::new(2), Arc::default());
        let finished_handshakes =
            handshake_futures(incoming, ServerTls::disabled(ListenerAudience::Clients)).buffer_unordered(9);
        let mut accepted_connections = std::pin::pin!(finished_handshakes.filter_map(std::future::ready));
        let _idle_client = TcpStream::connect(address).await.unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"hello").await.unwrap();
        let mut connection = accepted_connections.next().await.unwrap();
        assert_eq!((connection.peer_addr, connection.certificate), (client.local_addr().unwrap(), None));
        let mut buffer = [0; 5];
        connection.stream.read_exact(&mut buffer).await.unwrap();
        assert_eq!(&buffer, b"hello");

        let mut excess_client = TcpStream::connect(address).await.unwrap();
        let excess_read = async { excess_client.read(&mut buffer).await.unwrap_or(0) };
        tokio::select! {
            _ = accepted_connections.next() => panic!("the connection limit should have been reached"),
            bytes = excess_read => assert_eq!(bytes, 0, "it is closed"),
        }
    }
}
