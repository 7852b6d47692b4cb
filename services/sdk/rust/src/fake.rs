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
//! The fake bus does not support multiple regions, permissions, retention, filters, reading the latest event of each key,
//! or node administration. Such calls return an error. Events stay in memory until
//! [`Admin::trim_stream`](crate::Admin::trim_stream) deletes them, which lets you test gaps.

use std::ops::Deref;
use std::sync::Arc;

use meridian_fake::InMemoryServer;

use crate::client::InProcessConnector;
use crate::{Client, ClientOptions};

/// An in-memory bus. Clones share the same state.
#[derive(Clone, Default)]
pub struct FakeBus(InMemoryServer);

impl FakeBus {
    /// Creates a bus without streams.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a stream. You can also use [`Admin::create_stream`](crate::Admin::create_stream).
    ///
    /// # Panics
    /// If `partitions` is not between 1 and 1,024, or if the stream already exists.
    #[must_use]
    pub fn with_stream(self, name: &str, partitions: u32) -> Self {
        self.0.add_stream(name, partitions);
        self
    }

    /// Returns a client of this bus, with default options.
    pub fn client(&self) -> Client {
        self.client_with(ClientOptions::default())
    }

    /// Returns a client of this bus, with the given options.
    pub fn client_with(&self, options: ClientOptions) -> Client {
        let server = self.0.clone();
        Client::in_process(InProcessConnector(Arc::new(move || server.connect())), options)
    }
}

/// Gives Meridian's own tests access to fault injection. Not a stable API.
#[doc(hidden)]
impl Deref for FakeBus {
    type Target = InMemoryServer;

    fn deref(&self) -> &InMemoryServer {
        &self.0
    }
}
