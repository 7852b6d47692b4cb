//! Detects Kafka clients that connect to the gRPC port. The Kafka protocol has no way to tell a client about this
//! mistake, so the node logs a warning with the correct port.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::connections::Connection;

/// Minimum time between warnings, because misdirected Kafka clients reconnect immediately.
const MIN_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Produces rate-limited warnings about Kafka clients on the gRPC port.
#[derive(Debug)]
pub(super) struct KafkaClientDetector {
    /// `None` if this node has no Kafka listener.
    kafka_port: Option<u16>,
    last_warning_at: Mutex<Option<Instant>>,
}

impl KafkaClientDetector {
    pub fn new(kafka_port: Option<u16>) -> Self {
        Self { kafka_port, last_warning_at: Mutex::default() }
    }

    /// Returns the warning to log for a failed HTTP/2 handshake, or `None` if the client is not a Kafka client or a
    /// warning was logged recently.
    pub fn warning_for(&self, connection: &Connection) -> Option<String> {
        let mut last_warning_at = self.last_warning_at.lock();
        // A Kafka request starts with a four-byte length, and the first request is short, so its first byte is zero.
        if connection.first_byte() != Some(0)
            || last_warning_at.is_some_and(|logged_at| logged_at.elapsed() < MIN_WARNING_INTERVAL)
        {
            return None;
        }
        *last_warning_at = Some(Instant::now());
        let (peer, remedy) = (
            connection.remote_address()?,
            match self.kafka_port {
                Some(port) => format!("configure the client to use port {port}"),
                None => "set listen.kafka, and configure the client to use that port".to_owned(),
            },
        );
        Some(format!("a client at {peer} sent a Kafka request to the gRPC port; {remedy}"))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::StreamExt as _;
    use meridian_tls::{ListenerAudience, ServerTls};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::connections::{ConnectionSlots, accept};

    async fn connection_starting_with(bytes: &[u8]) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        client.write_all(bytes).await.unwrap();
        let mut incoming = std::pin::pin!(accept(listener, "test", ConnectionSlots::new(1), Arc::default()));
        let new_connection = incoming.next().await.unwrap().unwrap();
        let mut stream =
            new_connection.negotiate_tls(&ServerTls::disabled(ListenerAudience::Clients)).await.unwrap();
        stream.read_u16().await.unwrap();
        stream.connection().clone()
    }

    #[tokio::test]
    async fn advises_kafka_port_once_per_minute() {
        let (kafka, http) = (
            connection_starting_with(b"\0\0\0\x0a\0\x12\0\0").await,
            connection_starting_with(b"GET / HTTP/1.1").await,
        );
        let detector = KafkaClientDetector::new(Some(9092));
        assert_eq!(detector.warning_for(&http), None);
        assert!(detector.warning_for(&kafka).unwrap().ends_with("use port 9092"));
        assert_eq!(detector.warning_for(&kafka), None);
        tokio::time::pause();
        tokio::time::advance(MIN_WARNING_INTERVAL).await;
        assert!(detector.warning_for(&kafka).is_some());
        assert!(KafkaClientDetector::new(None).warning_for(&kafka).unwrap().contains("set listen.kafka"));
    }
}
