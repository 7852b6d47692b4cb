//! Decides which clients with the same group ID are members of one group. Performs no I/O.
//!
//! Permissions are granted per stream, so two teams can use the same ID without being able to see each other's topics.
//! If both teams were in one group, a group leader from one team would assign no partitions to the other team. Clients
//! therefore share a group only if they share a [`Claim`] (a principal, stream or protocol type), directly or through
//! other members.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::StreamId;

/// A principal, stream or protocol type. Clients with the same group ID form one group only if shared claims connect
/// them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// The authenticated principal. Empty if authentication is off, so that all clients with the same group ID share
    /// this claim and form one group.
    Principal(String),
    /// A stream that the member subscribes to and may consume.
    Stream(StreamId),
    /// The protocol type of a member that is not a consumer, such as a Kafka Connect worker.
    Protocol(Arc<str>),
}

/// The principal, streams and protocol type that determine which group a member belongs to.
pub type Claims = BTreeSet<Claim>;

/// Whether all `members` are connected, directly or through other members. Two members are directly connected if they
/// share a [`Claim`].
pub fn are_linked_by_claims<'a>(members: impl Iterator<Item = &'a Claims>) -> bool {
    let mut unvisited: BTreeSet<&Claims> = members.collect();
    let mut connected_claims = unvisited.pop_first().cloned().unwrap_or_default();
    while let Some(member_claims) =
        unvisited.iter().copied().find(|claims| !claims.is_disjoint(&connected_claims))
    {
        unvisited.remove(member_claims);
        connected_claims.extend(member_claims.iter().cloned());
    }
    unvisited.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(principal: &str, streams: &[u64]) -> Claims {
        let streams = streams.iter().map(|stream| Claim::Stream(StreamId(*stream)));
        streams.chain([Claim::Principal(principal.to_owned())]).collect()
    }

    #[test]
    fn connects_members_by_principal_or_stream() {
        let (invoices, search) = (member("invoices", &[1]), member("search", &[2]));
        assert!(are_linked_by_claims([].iter()));
        assert!(!are_linked_by_claims([&invoices, &search].into_iter()));
        assert!(are_linked_by_claims([&invoices, &member("invoices", &[3])].into_iter()));
        assert!(are_linked_by_claims([&invoices, &member("invoices-v2", &[1])].into_iter()));
        assert!(are_linked_by_claims([&invoices, &search, &member("z", &[1, 2])].into_iter()));
    }
}
