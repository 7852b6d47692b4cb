//! Mirrors shards between regions by pushing committed frames under credit-based flow control
//! (docs/internals/mirroring.md).
//!
//! The logic lives in sans-IO cores:
//! - [`Feed`] is the source's end of a link. It validates fetches and picks the frames to push.
//! - [`LinkCore`] is the mirror's end of one connection. It fetches and validates frames, hands them to the shards,
//!   grants credit and detects stalls.
//! - [`LinkConnections`] assigns a link's shards to its connections, and applies the link's pause and bandwidth limit.
//!
//! [`PeerServer`] and [`Links`] drive the cores over gRPC. Neither touches the volume: frames are appended through the
//! shard and read through its reader.

mod budget;
mod compression;
mod connections;
#[cfg(test)]
mod controls_tests;
mod credit;
mod decoder;
mod durable;
mod encoder;
mod feed;
mod frame_ages;
mod frames;
mod gap_fill;
mod hello;
mod history;
mod link;
mod links;
mod memory;
mod nearest;
mod origin_probe;
mod policy;
mod protocol;
mod repair;
mod schedule;
mod schemas;
mod search;
mod server;
mod session;
mod session_pool;
mod silence;
mod sources;
mod stall;
mod status;
mod task;
#[cfg(test)]
mod tests_support;
mod throttle;
mod window;

pub use connections::{ConnectionId, ConnectionsEffect, ConnectionsInput, LinkConnections, LinkControls};
pub use durable::{DurabilityWaiter, DurableMark, DurableMarks};
pub use encoder::{EncodedMessages, EncodedMessagesMiddleware, MessageEncoder, ProtobufFieldPath};
pub use feed::{Feed, FeedEffect, FeedInput};
pub use frame_ages::FrameAgeEstimator;
pub use frames::{FramesError, is_compacted_checkpoint, join_frames, split_frames};
pub use gap_fill::DroppedFramesHandler;
pub use hello::{NodeIdentity, PeerHello, PeerValidator};
pub use history::HistoryLimit;
pub use link::{LinkConfig, LinkCore, LinkEffect, LinkInput, LinkRole, MirrorState};
pub use links::{IsShardOnOtherNodesFn, Links, mirror_state};
pub use memory::LinkMemory;
pub use policy::{LinkPolicy, LinkSettings};
pub use protocol::{FetchRejectReason, SourcePosition};
pub use repair::{FrameRepairer, RepairSources};
pub use schemas::KnownSchemas;
pub use server::{PeerServer, RegionPeers};
pub use session::Dialer;
pub use sources::{KnownNodes, SourceNode};
pub use status::{FaultReason, LinkRestriction, LinkState, LinkStatus, ShardFault};
pub use throttle::BandwidthDemand;
