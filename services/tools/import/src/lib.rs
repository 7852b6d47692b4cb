//! Imports topics, schemas and consumer group positions from a running Kafka cluster.
//!
//! It copies committed events into streams, positions groups at the same events, and reports when clients can switch.
//! It never changes Kafka, stores an event twice, skips one unless told to, or moves a group that already reads from
//! Meridian.
//!
//! No state is kept on the machine that runs it:
//!
//! | state | stored in | written |
//! | --- | --- | --- |
//! | each event's Kafka offset | [journal entries](journal_entry) in the stream [`JOURNAL_STREAM`] | before the events, and only where offsets have holes |
//! | a partition's copied event count | the [producer and sequence](tail) of its last batch | with the events |
//! | that count, in case retention deletes the batch | the journal | when the partition is idle, and when a run ends |
//! | a group's imported position, and whether it has switched | the journal | before and after the position is set |
//! | the run that owns a stream | the journal, where the last claim wins | first |
//!
//! Events are numbered in each partition as they are copied, and every run sends a given number with the same producer
//! and sequence. The cluster therefore stores it only once, even if a killed run still has requests in flight.
//! With [`OffsetMode::Keep`], each batch is placed at its Kafka offset instead, and the journal holds no offset map.

mod convert;
mod copier;
mod error;
mod groups;
mod import;
mod journal;
mod journal_entry;
mod kafka;
mod kept_offsets;
mod offset_map;
mod partition;
mod plan;
mod properties;
mod readiness;
mod resume_point;
mod schemas;
mod selection;
mod settings;
mod topic_settings;

pub use error::ImportError;
pub use groups::{GroupMigrationState, GroupStatus};
pub use import::{ImportProgress, RunningImport, TopicProgress};
pub use journal::JOURNAL_STREAM;
pub use offset_map::OffsetMode;
pub use partition::SkipOptions;
pub use plan::{DestinationState, ImportPlan, TopicPlan};
pub use readiness::ImportPhase;
pub use schemas::RegistrySettings;
pub use selection::{ImportSelection, NamePattern};
pub use settings::KafkaSettings;

/// The concurrency limit for calls that are made per partition, topic or group.
const MAX_CONCURRENT_CALLS: usize = 32;
