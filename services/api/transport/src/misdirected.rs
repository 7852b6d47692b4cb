//! Detects Kafka clients that connect to the gRPC port. Their protocol cannot carry an explanation, so the node logs
//! the correct port.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connections::Connection;

/// Minimum time between warnings, since these clients reconnect immediately.
const SAY_AGAIN: Duration = Duration::from_secs(60);

/// Produces rate-limited warnings about Kafka clients on the gRPC port.
#[derive(Debug)]
pub(super) struct Misdirected {
    /// `None` if this node has no Kafka listener.
    kafka_port: Option<u16>,
    said: Mutex<Option<Instant>>,
}

impl Misdirected {
    pub fn new(kafka_port: Option<u16>) -> Self {
        Self { kafka_port, said: Mutex::default() }
    }

    /// Returns the warning to log for a failed HTTP/2 handshake, or `None` if the client is not a Kafka client or a
    /// warning was logged recently.
    pub fn advice(&self, connection: &Connection) -> Option<String> {
        let mut said = self.said.lock();
        // A Kafka request starts with a four-byte length, and the first request is short, so its first byte is zero.
        if connection.first_byte() != Some(0) || said.is_some_and(|at| at.elapsed() < SAY_AGAIN) {
            return None;
        }
        *said = Some(Instant::now());
        let (from, remedy) = (
            connection.remote_address()?,
            match self.kafka_port {
                Some(port) => format!("configure the client to use port {port}"),
                None => "set listen.kafka, and configure the client to use that port".to_owned(),
            },
        );
        Some(format!("a client at {from} sent a Kafka request to the gRPC port; {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::StreamExt as _;
    use meridian_tls::{Audience, ServerTls};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::connections::{ConnectionPlaces, accept};

    async fn that_begins(with: &[u8]) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(with).await.unwrap();
        let mut incoming = std::pin::pin!(accept(listener, "test", ConnectionPlaces::new(1), Arc::default()));
        let new = incoming.next().await.unwrap().unwrap();
        let mut stream = new.greet(&ServerTls::off(Audience::Clients)).await.unwrap();
        stream.read_u16().await.unwrap();
        stream.connection().clone()
    }

    #[tokio::test]
    async fn the_log_says_once_a_minute_which_port_a_client_of_kafka_wants() {
        let (kafka, http) =
            (that_begins(b"\0\0\0\x0a\0\x12\0\0").await, that_begins(b"GET / HTTP/1.1").await);
        let misdirected = Misdirected::new(Some(9092));
        assert_eq!(misdirected.advice(&http), None);
        assert!(misdirected.advice(&kafka).unwrap().ends_with("use port 9092"));
        assert_eq!(misdirected.advice(&kafka), None);
        tokio::time::pause();
        tokio::time::advance(SAY_AGAIN).await;
        assert!(misdirected.advice(&kafka).is_some());
        assert!(Misdirected::new(None).advice(&kafka).unwrap().contains("set listen.kafka"));
    }
}
