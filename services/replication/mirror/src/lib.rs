//! Mirroring between regions: streams of a shard's committed frames, pushed within credit (docs/internals/mirroring.md).
//!
//! Sans-IO cores. [`Feed`] is the source's end of a link: it answers where a shard may be read from, and which frames
//! to push. [`LinkCore`] is the copy's end of a connection: it asks, checks, hands frames to the shard copies, gives
//! credit, notices one that makes no progress. [`Connections`] are the connections of a link: it decides which carries what. Their shells ([`PeerServer`], [`Links`]) speak gRPC. Neither touches the volume: frames
//! are appended through the shard and read through its reader.

mod connections;
mod contacts;
mod credit;
mod detour;
mod direct_line;
mod durable;
mod feed;
mod frame_ages;
mod frames;
mod hello;
mod link;
mod links;
mod protocol;
mod repair;
mod search;
mod server;
mod session;
mod sources;
mod stall;
mod status;
mod task;
#[cfg(test)]
mod tests_support;

pub use connections::{ConnectionId, Connections, ConnectionsEffect, ConnectionsInput};
pub use detour::DroppedFrames;
pub use durable::{AwaitsRegions, DurableBoard, DurableMark};
pub use feed::{Feed, FeedEffect, FeedInput};
pub use frame_ages::FrameAges;
pub use frames::{FramesError, join_frames, split_frames};
pub use hello::{NodeIdentity, PeerHello, Vetting};
pub use link::{CopyState, LinkConfig, LinkCore, LinkEffect, LinkInput};
pub use links::{Elsewhere, Links, copy_state};
pub use protocol::{RefusedReason, SourceMark};
pub use repair::{RepairSources, Repairs};
pub use server::{Neighbours, PeerServer};
pub use session::Dialer;
pub use sources::{KnownNodes, Source};
pub use status::{FaultReason, LinkState, LinkStatus, ShardFault};
