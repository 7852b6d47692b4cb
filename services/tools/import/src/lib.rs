//! Copies of topics and of the positions of groups from a running Kafka.
//!
//! Flows in: what Kafka's brokers give a reader of committed events. Flows out: streams with the same events, groups that go on at the same
//! event, and word of when one can switch. Must never change anything in Kafka, store an event twice, leave one out unasked, or move a group that
//! reads here.
//!
//! Nothing is kept on the machine that runs it:
//!
//! | what | where | written |
//! | --- | --- | --- |
//! | which offset each event had in Kafka | [notes](notes) in the stream [`NOTES`] | before the events, and only where offsets have holes |
//! | how many events of a partition are copied | the [producer and sequence](tail) of its last batch | with the events |
//! | the same, for when retention has taken that batch | the notes | when the partition is quiet, and when a run ends |
//! | where a group was put, and that it has moved | the notes | before and after it is put |
//! | which run copies a stream | the notes: the last to say so | first |
//!
//! Events are numbered in each partition as they are copied, and every run sends a number under the same producer and sequence. So the bus
//! takes it from one of them only, whatever is still under way from a run that was killed.

mod choice;
mod copier;
mod error;
mod groups;
mod import;
mod journal;
mod kafka;
mod notes;
mod offset_map;
mod partition;
mod plan;
mod properties;
mod readiness;
mod settings;
mod sift;
mod tail;

pub use choice::{Choice, Pattern};
pub use error::ImportError;
pub use groups::{GroupRow, GroupState};
pub use import::{Import, Progress, TopicRow};
pub use journal::NOTES;
pub use partition::Skips;
pub use plan::{Plan, State, TopicPlan};
pub use readiness::Phase;
pub use settings::Settings;

/// So many calls are under way at once where there is one for each partition, topic or group.
const AT_ONCE: usize = 32;
