//! An in-memory Meridian server for unit tests. Applications use it through `meridian_sdk::fake`; its own API is not stable.

mod group;
mod hooks;
mod idempotency;
mod queue;
mod region;
mod serve;
mod stream;
mod testing;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Cursor, TenantName, Timestamp};
use meridian_wire::v1;
use meridian_wire::v1::event_service_server::EventServiceServer;
use meridian_wire::v1::group_service_server::GroupServiceServer;
use meridian_wire::v1::queue_service_server::QueueServiceServer;
use meridian_wire::v1::stream_service_server::StreamServiceServer;
use tokio::io::DuplexStream;
use tonic::transport::Server;

pub use self::hooks::Hooks;
use self::region::Region;
use self::serve::FakeService;

/// The buffer size of an in-memory connection.
const PIPE_BUFFER_BYTES: usize = 1024 * 1024;

/// The HTTP/2 stream limit, which equals that of a node.
const MAX_CALLS_PER_CONNECTION: u32 = 256;

/// The largest request that the server accepts.
const MAX_MESSAGE_BYTES: usize = BATCH_BYTES + 1024 * 1024;

/// The position at which a subscription, a group or a queue starts.
enum StartFrom {
    Start,
    End,
    Time(Timestamp),
    Cursor(Cursor),
}

/// An in-memory server. Clones share the same state.
#[derive(Clone)]
pub struct InMemoryServer {
    region: Arc<Region>,
}

impl Default for InMemoryServer {
    fn default() -> Self {
        Self::new()
    }
}

impl InMemoryServer {
    /// Creates an in-memory server that has no streams.
    pub fn new() -> Self {
        let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        Self { region: Arc::new(Region::new(Timestamp(now))) }
    }

    /// Adds a stream.
    ///
    /// # Panics
    /// If `partitions` is not between 1 and 1,024, or if the stream already exists.
    pub fn add_stream(&self, name: &str, partitions: u32) {
        let stream_ref = stream_ref(name);
        let settings = v1::StreamSettings { partitions, ..v1::StreamSettings::default() };
        let create_result =
            self.region.with_state(|state, now| state.create_stream(Some(&stream_ref), settings, now));
        assert!(matches!(create_result, Ok((_, true))), "cannot create stream {name}: {create_result:?}");
    }

    /// Opens an in-memory connection and serves its other end.
    pub fn connect(&self) -> DuplexStream {
        let service = FakeService(Arc::clone(&self.region));
        let (client_io, server_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
        let events = EventServiceServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
        let server = Server::builder()
            .max_concurrent_streams(MAX_CALLS_PER_CONNECTION)
            .add_service(events)
            .add_service(StreamServiceServer::new(service.clone()))
            .add_service(GroupServiceServer::new(service.clone()))
            .add_service(QueueServiceServer::new(service));
        // This task ends immediately, because the server spawns a separate task to serve the connection.
        tokio::spawn(server.serve_with_incoming(tokio_stream::once(Ok::<_, Infallible>(server_io))));
        client_io
    }
}

/// Names a stream of the default tenant.
fn stream_ref(name: &str) -> v1::StreamRef {
    v1::StreamRef { tenant: TenantName::default().into(), stream: name.to_owned() }
}
