//! The Rust client for Meridian, a multi-region event bus.
//!
//! A [`Client`] connects to one region. It publishes events to that region, and consumes the events of all regions from
//! there.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use meridian_sdk::{Client, ClientOptions, Event, PublisherOptions};
//!
//! let client = Client::connect(vec!["http://127.0.0.1:7401".into()], ClientOptions::default())?;
//! let publisher = client.publisher("orders", PublisherOptions::default()).await?;
//! let delivery = publisher.send(Event::new("paid").with_key("order-17")).await?;
//! let ack = delivery.await?;
//! println!("stored at {} offset {}", ack.lane, ack.offset);
//! # Ok(())
//! # }
//! ```
//!
//! # Where to start
//!
//! | Task | API |
//! | --- | --- |
//! | Publish events | [`Client::publisher`] |
//! | Publish with failover to another region | [`Client::failover_publisher`] |
//! | Publish an event once, even across restarts | [`Event::with_idempotency_key`] |
//! | Schedule a job | [`Event::deliver_at`] |
//! | Receive only matching events | [`Consumer::filter`], [`GroupOptions::filter`] |
//! | Read a stream from a position that you store | [`Client::consumer`] |
//! | Share a stream's partitions in a consumer group | [`Client::group_consumer`] |
//! | Process a work queue with retries and a dead-letter queue | [`Client::queue_worker`] |
//! | Find events by key, value, header, JSON field or time | [`Client::search`] |
//! | Connect with a context or the `MERIDIAN_*` environment variables | [`Settings::connect`] |
//! | Configure authentication and TLS | [`Client::with_api_key`], [`Client::with_tls`] |
//! | Manage streams, schemas, nodes, access control and billing | [`Client::admin`] |
//! | Verify that all regions store the same data | [`verify`] |
//!
//! # Terms
//!
//! - A *stream* is the equivalent of a Kafka topic.
//! - A *lane* is the log of one partition, as written by one region. Other regions mirror it at the same offsets.
//! - A lane's *origin* is the region that writes it, in one *incarnation*. A region gets a new incarnation when it is restored.
//! - A *cursor* is a consumer's position: the next offset of each lane. It is valid in every region.
//! - A *shard* is a replicated log that stores many lanes. Each of its entries is a *frame*, which holds a batch of events.
//!
//! # Guarantees
//!
//! - Retries never duplicate or reorder the events of a partition. Republishing after a failover to another region can
//!   create duplicates, and is opt-in: see [`Failover::repeat_elsewhere`].
//! - Consumers never skip events silently. They report missing offsets as a [`Gap`] or an error. See [`GapPolicy`].
//! - Buffers stay within the limits set in the options.
//!
//! # Cargo features
//!
//! - `opentelemetry`: propagates the current trace context in event headers. See [`Trace`].
//! - `fake`: adds the `fake` module, an in-memory bus for unit tests.

#![warn(missing_docs)]

mod access;
mod admin;
mod api_key;
mod backup;
mod batches;
mod billing;
mod calls;
mod client;
mod consumer;
mod digests;
mod error;
#[cfg(feature = "fake")]
pub mod fake;
mod filter_failures;
mod groups;
mod groups_admin;
mod homes;
mod node_errors;
mod options;
mod publisher;
mod queue;
mod queue_admin;
mod regions;
pub mod residency;
mod schemas;
mod search;
#[doc(hidden)]
pub mod settings;
mod shell;
mod stalls;
pub mod topology;
mod trace;
pub mod verify;

pub use admin::{Admin, DryRun, LaneExtent, RangeDigest};
pub use api_key::{ApiKeyError, api_key_of_environment, read_api_key};
pub use batches::StoredAt;
pub use billing::Resource;
pub use client::Client;
pub use consumer::{
    ConsumeError, ConsumedEvent, Consumer, Gap, GapError, GapPolicy, Item, Latest, Mark, NextError,
    StoredBatch, StoredItem,
};
pub use digests::{Digested, LaneRange};
pub use error::SdkError;
pub use filter_failures::FilterFailure;
pub use groups::{GroupConsumer, GroupError, GroupEvent, GroupItem, GroupOptions, GroupScope, Stopper};
pub use meridian_access::{ApiKey, KeyError};
pub use meridian_batch::{BatchError, Codec, Header, NoTraceContext, TraceContext};
pub use meridian_tls::{CertificateError, TlsOptions};
pub use meridian_types as types;
pub use meridian_wire::{ApiError, Reason, Rpc, v1};
pub use options::{ClientOptions, ConsumerOptions, PublisherOptions, StartFrom};
pub use publisher::{Ack, Delivery, Event, Failover, PublishError, Publisher, Stored, TrySendError};
pub use queue::{Job, JobError, QueueWorker, WorkerOptions};
pub use search::{Search, SearchPage};
#[doc(inline)]
pub use settings::{Settings, contexts::ContextName, credentials::CredentialFiles, error::SettingsError};
pub use stalls::StalledTransactions;
pub use trace::Trace;

/// Compiles the manual's code examples as doc tests.
#[cfg(doctest)]
mod manual {
    #[doc = include_str!("../../../../docs/develop/groups.md")]
    struct GroupClient;
    #[doc = include_str!("../../../../docs/develop/queues.md")]
    struct QueueClient;
}
