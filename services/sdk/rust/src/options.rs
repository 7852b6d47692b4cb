//! Options for clients, publishers and consumers. The defaults suit most applications.

use std::time::Duration;

use meridian_batch::Codec;
use meridian_types::{Cursor, TenantName, Timestamp};

/// The default time that an application may spend on an event before it counts as stuck.
pub(crate) const DEFAULT_HANDLER_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// Generates builder methods that each set the field of the same name.
macro_rules! setters {
    ($($(#[$text:meta])* $field:ident($value:ident: $type:ty);)+) => {
        $(
            $(#[$text])*
            #[must_use]
            pub fn $field(mut self, $value: $type) -> Self {
                self.$field = $value;
                self
            }
        )+
    };
}
pub(crate) use setters;

/// Options for a [`Client`](crate::Client).
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// The tenant whose streams the client uses. Default: `default`.
    pub tenant: TenantName,
    /// Whether the client discovers the region's other nodes and connects to their advertised addresses, in addition to
    /// the configured endpoints. Default: `true`.
    pub discover: bool,
    /// The timeout for establishing a TCP connection. Default: 5 s.
    pub connect_timeout: Duration,
    /// The timeout for one attempt of a call, after which the call is retried. Default: 30 s.
    pub attempt_timeout: Duration,
    /// The total time for which a call is retried while no node is available. Default: 30 s.
    pub retry_for: Duration,
    /// The initial delay between retries. It doubles after each attempt. Default: 50 ms.
    pub min_backoff: Duration,
    /// The maximum delay between retries. Default: 2 s.
    pub max_backoff: Duration,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            tenant: TenantName::default(),
            discover: true,
            connect_timeout: Duration::from_secs(5),
            attempt_timeout: Duration::from_secs(30),
            retry_for: Duration::from_secs(30),
            min_backoff: Duration::from_millis(50),
            max_backoff: Duration::from_secs(2),
        }
    }
}

/// Options for a [`Publisher`](crate::Publisher).
#[derive(Clone, Debug)]
pub struct PublisherOptions {
    /// The maximum batch size, in bytes before compression. A larger event is sent in its own batch. Default: 256 KiB.
    ///
    /// At most five batches per partition are in flight, so a partition's throughput is limited to five batches per
    /// round trip.
    pub batch_bytes: usize,
    /// The maximum size of all unacknowledged events, in bytes. When the buffer is full, `send` waits. Values below 4
    /// MiB are raised to 4 MiB. Default: 32 MiB.
    #[doc(alias = "buffer.memory")]
    pub memory_bytes: usize,
    /// The compression codec for batches. Default: LZ4.
    pub codec: Codec,
    /// The publisher fails with [`PublishError::Stalled`](crate::PublishError::Stalled) if it has pending events and
    /// receives no acknowledgement for this long. Default: 120 s.
    pub progress_timeout: Duration,
    /// The publisher reconnects if a connection has pending requests and receives no response for this long. Default:
    /// 40 s.
    #[doc(alias = "request_timeout")]
    pub answer_timeout: Duration,
    /// A partition that is idle for this long starts a new producer session, well before the server expires the old
    /// one. Default: 30 min.
    pub session_idle: Duration,
}

impl Default for PublisherOptions {
    fn default() -> Self {
        Self {
            batch_bytes: 256 * 1024,
            memory_bytes: 32 * 1024 * 1024,
            codec: Codec::Lz4,
            progress_timeout: Duration::from_secs(120),
            answer_timeout: Duration::from_secs(40),
            session_idle: Duration::from_secs(30 * 60),
        }
    }
}

/// The position at which a consumer starts reading.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartFrom {
    /// The earliest event that the region retains.
    Start,
    /// The end of the stream: only new events are delivered.
    End,
    /// A point in time. All events from this time onwards are delivered, regardless of their origin or when they
    /// arrive. Older events are skipped.
    Time(Timestamp),
    /// A saved cursor, which can come from any region.
    Cursor(Cursor),
}

/// Options for a [`Consumer`](crate::Consumer).
#[derive(Clone, Debug)]
pub struct ConsumerOptions {
    /// The start position. Default: [`StartFrom::Start`].
    pub from: StartFrom,
    /// The flow control window: the maximum size of the batches in flight, in bytes. Default: 8 MiB.
    pub credit_bytes: u64,
    /// The time for which the consumer tries to reconnect while no node of the region is reachable. Default: 120 s.
    pub timeout: Duration,
}

impl Default for ConsumerOptions {
    fn default() -> Self {
        Self { from: StartFrom::Start, credit_bytes: 8 * 1024 * 1024, timeout: Duration::from_secs(120) }
    }
}
