//! The state machines of Kafka's share groups and two consumer group protocols, and the stored form of consumer groups.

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
