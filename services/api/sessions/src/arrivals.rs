//! Accepts connections for other protocols and performs their TLS handshakes.

use std::io;
use std::net::SocketAddr;

use futures::{Stream, StreamExt as _};
use meridian_tls::{CertificateNames, ServerTls};

use meridian_transport::connections::{ClientStream, NewConnection};

/// A connection whose transport handshake is complete.
pub struct Arrival {
    /// The decrypted byte stream. It closes when the client's certificate is no longer valid.
    pub stream: ClientStream,
    pub from: SocketAddr,
    /// The identity in the client's certificate, if it presented one.
    pub certificate: Option<String>,
}

impl Arrival {
    fn of(stream: ClientStream) -> Option<Self> {
        let connection = stream.connection();
        let name = |names: &CertificateNames| names.caller().unwrap_or_else(|| names.to_string());
        let certificate = connection.certificate().map(|certificate| name(certificate.names()));
        Some(Self { from: connection.remote_address()?, certificate, stream })
    }
}

/// Maps each incoming connection to its handshake future, so that handshakes can run concurrently.
///
/// A future yields `None` if `tls` rejected the connection and logged the reason, or if the connection limit is
/// reached. In that case the connection is closed immediately, because not every protocol has an error for it.
pub fn arrivals(
    incoming: impl Stream<Item = io::Result<NewConnection>> + Send + 'static,
    tls: ServerTls,
) -> impl Stream<Item = impl Future<Output = Option<Arrival>> + Send + 'static> + Send + 'static {
    incoming.map(move |new| {
        let tls = tls.clone();
        async move {
            let new = new.ok().filter(|new| !new.is_refused())?;
            Arrival::of(new.greet(&tls).await?)
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_tls::Audience;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use meridian_transport::connections::{ConnectionPlaces, accept};

    #[tokio::test]
    async fn who_says_nothing_holds_up_nobody_and_who_has_no_place_hears_nothing() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let incoming = accept(listener, "test", ConnectionPlaces::new(2), Arc::default());
        let greeted = arrivals(incoming, ServerTls::off(Audience::Clients)).buffer_unordered(9);
        let mut arrivals = std::pin::pin!(greeted.filter_map(std::future::ready));
        let _silent = TcpStream::connect(address).await.unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"hello").await.unwrap();
        let mut arrival = arrivals.next().await.unwrap();
        assert_eq!((arrival.from, arrival.certificate), (client.local_addr().unwrap(), None));
        let mut said = [0; 5];
        arrival.stream.read_exact(&mut said).await.unwrap();
        assert_eq!(&said, b"hello");

        let mut third = TcpStream::connect(address).await.unwrap();
        let hears = async { third.read(&mut said).await.unwrap_or(0) };
        tokio::select! {
            _ = arrivals.next() => panic!("the connection limit should have been reached"),
            bytes = hears => assert_eq!(bytes, 0, "it is closed"),
        }
    }
}
