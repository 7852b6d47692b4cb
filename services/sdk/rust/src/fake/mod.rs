//! An in-memory bus for unit tests. Requires the `fake` feature.
//!
//! [`FakeBus::client`] returns an ordinary [`Client`] that connects to an in-process, single-node region instead of the
//! network. Publishers, consumers, groups, queue workers and their administration calls run the normal client code.
//!
//! ```
//! use meridian_sdk::fake::FakeBus;
//! use meridian_sdk::{Event, Job, PublisherOptions, WorkerOptions};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = FakeBus::new().with_stream("jobs", 4).client();
//! let publisher = client.publisher("jobs", PublisherOptions::default()).await?;
//! publisher.send(Event::new("cat.png")).await?.await?;
//!
//! let worker = client.queue_worker("jobs", "thumbnails", WorkerOptions::default());
//! let stopper = worker.stopper();
//! worker
//!     .run(move |job: Job| {
//!         stopper.stop();
//!         async move {
//!             assert_eq!(job.value.as_deref(), Some(&b"cat.png"[..]));
//!             Ok(())
//!         }
//!     })
//!     .await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Time
//!
//! The fake bus uses Tokio's clock. With `#[tokio::test(start_paused = true)]`, leases, delays and session timeouts expire
//! as soon as all tasks are idle, and `tokio::time::advance` moves the clock. Both require Tokio's `test-util` feature.
//!
//! # Limits
//!
//! The fake bus does not support multiple regions, permissions, retention, reading the latest event of each key, or node
//! administration. Such calls return an error. All events stay in memory until the bus and its clients are dropped.

mod group;
mod hooks;
mod queue;
mod region;
mod serve;
mod stream;
mod testing;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use meridian_types::Timestamp;
use meridian_wire::v1;
use meridian_wire::v1::event_service_server::EventServiceServer;
use meridian_wire::v1::group_service_server::GroupServiceServer;
use meridian_wire::v1::queue_service_server::QueueServiceServer;
use meridian_wire::v1::stream_service_server::StreamServiceServer;
use tokio::io::DuplexStream;
use tonic::transport::Server;

#[doc(hidden)]
pub use self::hooks::Hooks;
use self::region::Region;
use self::serve::FakeService;
use crate::client::{InProcessConnector, MAX_MESSAGE_BYTES};
use crate::{Client, ClientOptions};

/// The buffer size of an in-memory connection.
const PIPE_BUFFER_BYTES: usize = 1024 * 1024;

/// An in-memory bus. Clones share the same state.
#[derive(Clone)]
pub struct FakeBus {
    region: Arc<Region>,
}

impl Default for FakeBus {
    fn default() -> Self {
        Self::new()
    }
}

impl FakeBus {
    /// Creates a bus without streams.
    pub fn new() -> Self {
        let now = UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64);
        Self { region: Arc::new(Region::new(Timestamp(now))) }
    }

    /// Adds a stream. You can also use [`Admin::create_stream`](crate::Admin::create_stream).
    ///
    /// # Panics
    /// If `partitions` is not between 1 and 1,024, or if the stream already exists.
    #[must_use]
    pub fn with_stream(self, name: &str, partitions: u32) -> Self {
        let stream_ref = stream_ref(name);
        let settings = v1::StreamSettings { partitions, ..v1::StreamSettings::default() };
        let create_result =
            self.region.with_state(|state, now| state.create_stream(Some(&stream_ref), settings, now));
        assert!(matches!(create_result, Ok((_, true))), "cannot create stream {name}: {create_result:?}");
        self
    }

    /// Returns a client of this bus, with default options.
    pub fn client(&self) -> Client {
        self.client_with(ClientOptions::default())
    }

    /// Returns a client of this bus, with the given options.
    pub fn client_with(&self, options: ClientOptions) -> Client {
        let region = Arc::clone(&self.region);
        Client::in_process(InProcessConnector(Arc::new(move || open_connection(&region))), options)
    }
}

/// Names a stream of the default tenant.
fn stream_ref(name: &str) -> v1::StreamRef {
    v1::StreamRef { tenant: ClientOptions::default().tenant.into(), stream: name.to_owned() }
}

/// Opens an in-memory connection and serves its other end.
fn open_connection(region: &Arc<Region>) -> DuplexStream {
    let service = FakeService(Arc::clone(region));
    let (client_io, server_io) = tokio::io::duplex(PIPE_BUFFER_BYTES);
    let events = EventServiceServer::new(service.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES);
    let server = Server::builder()
        .add_service(events)
        .add_service(StreamServiceServer::new(service.clone()))
        .add_service(GroupServiceServer::new(service.clone()))
        .add_service(QueueServiceServer::new(service));
    // This task ends immediately, because the server spawns a separate task to serve the connection.
    tokio::spawn(server.serve_with_incoming(tokio_stream::once(Ok::<_, Infallible>(server_io))));
    client_io
}
