//! Value types shared by all Meridian crates: ids, offsets, epochs, clocks, cursors, names, limits and checksums.
//!
//! These types perform no I/O and do not depend on a protocol. Functions that need the time take it as an argument.

#![warn(missing_docs)]

pub mod checksum;
mod clock;
mod cursor;
#[doc(hidden)]
pub mod feature_level;
pub mod generation;
mod hlc;
pub mod home;
mod ids;
pub mod limits;
#[doc(hidden)]
pub mod merge;
#[doc(hidden)]
pub mod mutant;
mod names;
mod partitioner;
mod principal;
mod priority;
pub mod settings;
mod shard_of;
mod size;
mod suggestions;
mod text;

pub use clock::{Clock, ManualClock, SteadyClock, SystemClock, Timestamp};
pub use cursor::{Cursor, CursorError};
pub use hlc::Hlc;
pub use ids::{
    Boot, ClusterUuid, DiskUuid, Incarnation, Lane, LeaderEpoch, LogEnd, LogEpoch, NodeId, Offset, Origin,
    Partition, ProducerEpoch, ProducerId, RegionId, Seq, SetVersion, ShardId, ShardNo, StreamId, TenantId,
};
pub use names::{NameError, RegionName, StreamName, TenantName, ZoneName};
pub use partitioner::{murmur2, partition_for_key};
pub use principal::Principal;
pub use priority::Priority;
pub use shard_of::{ShardRange, shard_of, shard_of_group};
pub use size::{parse_byte_quantity, parse_bytes, parse_duration};
pub use suggestions::did_you_mean;
pub use text::{NumbersError, counted, format_bytes, format_exact_duration, listed, there_are, writer_name};
