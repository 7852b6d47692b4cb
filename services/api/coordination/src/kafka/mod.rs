//! State machines for Kafka's group protocols: classic, consumer (KIP-848) and share (KIP-932). Also defines how
//! consumer group membership is stored.

pub mod assignors;
pub mod classic;
pub mod member_attributes;
pub mod modern;
pub mod share;
pub mod stored;

/// Maximum number of members in a group.
pub const MAX_MEMBERS_PER_GROUP: usize = 1000;
/// Estimated memory of a member, without its metadata and assignment.
pub const MEMBER_OVERHEAD_BYTES: usize = 1 << 10;
