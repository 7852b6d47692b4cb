//! Separates unrelated Kafka clients that use the same group ID into different groups. Performs no I/O.
//!
//! Permissions are granted per stream, so two teams can use the same ID without being able to see each other's topics.
//! If both teams were in one group, a group leader from one team would assign no partitions to the other team. Clients
//! therefore share a group only if they share a [`MemberAttribute`] (a principal, stream or protocol type), directly or through
//! other members.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::StreamId;

/// A principal, stream or protocol type. Clients with the same group ID form one group only if shared attributes
/// connect them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MemberAttribute {
    /// The authenticated principal. Empty if authentication is off, so that all clients with the same group ID share
    /// this attribute and form one group.
    Principal(String),
    /// A stream that the member subscribes to and may consume.
    Stream(StreamId),
    /// The protocol type of a member that is not a consumer, such as a Kafka Connect worker.
    Protocol(Arc<str>),
}

/// The principal, streams and protocol type that determine which group a member belongs to.
pub type MemberAttributes = BTreeSet<MemberAttribute>;

/// Whether all `members` are connected, directly or through other members. Two members are directly connected if they
/// share a [`MemberAttribute`].
pub fn are_members_connected<'a>(members: impl Iterator<Item = &'a MemberAttributes>) -> bool {
    let mut unvisited: BTreeSet<&MemberAttributes> = members.collect();
    let mut connected_attributes = unvisited.pop_first().cloned().unwrap_or_default();
    while let Some(member_attributes) =
        unvisited.iter().copied().find(|attributes| !attributes.is_disjoint(&connected_attributes))
    {
        unvisited.remove(member_attributes);
        connected_attributes.extend(member_attributes.iter().cloned());
    }
    unvisited.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(principal: &str, streams: &[u64]) -> MemberAttributes {
        let streams = streams.iter().map(|stream| MemberAttribute::Stream(StreamId(*stream)));
        streams.chain([MemberAttribute::Principal(principal.to_owned())]).collect()
    }

    #[test]
    fn connects_members_by_principal_or_stream() {
        let (invoices, search) = (member("invoices", &[1]), member("search", &[2]));
        assert!(are_members_connected([].iter()));
        assert!(!are_members_connected([&invoices, &search].into_iter()));
        assert!(are_members_connected([&invoices, &member("invoices", &[3])].into_iter()));
        assert!(are_members_connected([&invoices, &member("invoices-v2", &[1])].into_iter()));
        assert!(are_members_connected([&invoices, &search, &member("z", &[1, 2])].into_iter()));
    }
}
