//! The storage format of Kafka group membership: one state row per group ID in a shard's log.
//!
//! The row's key consists of `MEMBERSHIP_ROW_KIND`, the tenant ID (u32), the group name and a zero byte. The key
//! contains no stream, because a Kafka group can read any number of streams. A row is replaced by compare-and-swap, so
//! a former coordinator cannot overwrite the changes of its successor.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};
use std::time::Instant;

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_types::{StreamId, TenantId};
use meridian_wire::{Message as _, v1};
use v1::stored_kafka_group::Protocol;

use super::modern::ConsumerGroup;

/// The instance ID of the proxy member, which represents all members of a Kafka group in the Meridian group. All nodes
/// use the same ID, so that a new coordinator's proxy member replaces the old coordinator's.
pub const PROXY_MEMBER_INSTANCE_ID: &str = "kafka";
const MEMBERSHIP_ROW_KIND: u8 = 6;
/// Maximum size of a row, which must fit into one frame and one message between nodes.
pub const MAX_MEMBERSHIP_ROW_BYTES: usize = 3 << 20;

/// Returns the key of a Kafka group's membership row. No other row key has it as a prefix.
pub fn membership_row_key(tenant: TenantId, group: &str) -> Vec<u8> {
    [&[MEMBERSHIP_ROW_KIND][..], &tenant.0.to_be_bytes(), group.as_bytes(), &[0]].concat()
}

/// Returns the key of the row with a Kafka group's members in a failover domain. The row stays after the last member has
/// left, because it overrides the rows of earlier homes.
pub fn domain_membership_row_key(tenant: TenantId, group: &str) -> Vec<u8> {
    [&[MEMBERSHIP_ROW_KIND][..], &tenant.0.to_be_bytes(), group.as_bytes(), &[1]].concat()
}

/// Builds the stored membership of one Kafka group ID, versioned by a hash of its content. Returns `None` if it exceeds
/// [`MAX_MEMBERSHIP_ROW_BYTES`].
pub fn build_stored_membership(groups: Vec<v1::StoredKafkaGroup>) -> Option<v1::StoredKafkaMembership> {
    let mut membership = v1::StoredKafkaMembership { version: 0, groups, domain_term: 0 };
    if membership.encoded_len() > MAX_MEMBERSHIP_ROW_BYTES {
        return None;
    }
    if !membership.groups.is_empty() {
        let mut hasher = DefaultHasher::new();
        hasher.write(&membership.encode_to_vec());
        membership.version = hasher.finish().max(1);
    }
    Some(membership)
}

/// Decodes a row. A missing, deleted or unreadable row has no members, so its clients rejoin.
pub fn decode_membership(row: Option<&StateRow>) -> v1::StoredKafkaMembership {
    row.and_then(|row| v1::StoredKafkaMembership::decode(&row.value[..]).ok()).unwrap_or_default()
}

/// The members of a Kafka group ID that read one stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamMembershipSummary {
    pub member_count: usize,
    /// Whether any of the counted members belongs to a group that is not in Kafka's state `Stable`.
    pub is_rebalancing: bool,
}

/// Counts the members that read each stream. Streams without members are omitted.
pub fn summarise_members_by_stream(
    membership: v1::StoredKafkaMembership,
    now: Instant,
) -> BTreeMap<StreamId, StreamMembershipSummary> {
    let mut members_by_stream: BTreeMap<StreamId, StreamMembershipSummary> = BTreeMap::new();
    for v1::StoredKafkaGroup { protocol, mut clients } in membership.groups {
        // Ignore the clients that have not become members yet.
        let is_rebalancing = match protocol {
            Some(Protocol::Classic(classic)) => {
                clients.retain(|id, _| classic.members.contains_key(id));
                classic.phase() != v1::stored_classic_group::Phase::Stable
            }
            Some(Protocol::Modern(modern)) => {
                clients.retain(|id, _| modern.members.contains_key(id));
                ConsumerGroup::from_stored(modern, now).state() != "Stable"
            }
            None => continue,
        };
        for stream in clients.values().flat_map(|client| client.streams.keys()) {
            let members = members_by_stream.entry(StreamId(*stream)).or_default();
            members.member_count += 1;
            members.is_rebalancing |= is_rebalancing;
        }
    }
    members_by_stream
}

/// Returns the row to write, or `None` if `current_version` differs from `expected_version`. A retry, whose new version
/// is already current, also succeeds. A membership without groups or term encodes to an empty value, which deletes
/// the row.
pub fn compare_and_swap_membership(
    key: Vec<u8>,
    current_version: u64,
    expected_version: u64,
    new_membership: &v1::StoredKafkaMembership,
) -> Option<StateRow> {
    let build_row = || StateRow { key: key.into(), value: Bytes::from(new_membership.encode_to_vec()) };
    (current_version == expected_version || current_version == new_membership.version).then(build_row)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compaction::CompactionPlan;

    fn groups_with_leader(leader: &str) -> Vec<v1::StoredKafkaGroup> {
        let classic_group = v1::StoredClassicGroup { leader: leader.to_owned(), ..Default::default() };
        let protocol = Some(Protocol::Classic(classic_group));
        vec![v1::StoredKafkaGroup { protocol, ..Default::default() }]
    }

    #[test]
    fn key_format_is_stable() {
        assert_eq!(membership_row_key(TenantId(0x0102_0304), "ab"), [6, 1, 2, 3, 4, b'a', b'b', 0]);
        assert_eq!(domain_membership_row_key(TenantId(0x0102_0304), "ab"), [6, 1, 2, 3, 4, b'a', b'b', 1]);
    }

    #[test]
    fn stale_writer_cannot_replace_the_row() {
        let [first, second] =
            ["a", "b"].map(|leader| build_stored_membership(groups_with_leader(leader)).unwrap());
        let write_membership = |current, expected, new| {
            compare_and_swap_membership(membership_row_key(TenantId(1), "app"), current, expected, new)
        };
        let membership_row = write_membership(0, 0, &first).unwrap();
        assert_eq!(decode_membership(Some(&membership_row)), first);
        assert_eq!(write_membership(first.version, 0, &first), Some(membership_row), "a retry succeeds");
        assert_eq!(write_membership(first.version, 0, &second), None);
        assert!(write_membership(first.version, first.version, &second).is_some());
    }

    #[test]
    fn row_survives_compaction_until_the_last_member_leaves() {
        let write_membership = |groups| {
            compare_and_swap_membership(
                membership_row_key(TenantId(1), "app"),
                0,
                0,
                &build_stored_membership(groups).unwrap(),
            )
            .unwrap()
        };
        assert!(CompactionPlan::default().retains(&write_membership(groups_with_leader("a"))));
        let deletion_row = write_membership(Vec::new());
        assert!(!CompactionPlan::default().retains(&deletion_row));
        assert_eq!(decode_membership(Some(&deletion_row)), decode_membership(None));
    }

    #[test]
    fn counts_members_per_stream() {
        let mut classic = v1::StoredClassicGroup::default();
        classic.set_phase(v1::stored_classic_group::Phase::Stable);
        classic.members.extend(["a", "b"].map(|id| (id.to_owned(), v1::StoredClassicMember::default())));
        let mut modern = v1::StoredModernGroup { epoch: 2, ..Default::default() };
        modern.members.insert("c".to_owned(), v1::StoredModernMember { epoch: 1, ..Default::default() });
        let group = |protocol, subscriptions: &[(&str, u64)]| {
            let mut group = v1::StoredKafkaGroup { protocol: Some(protocol), ..Default::default() };
            for &(id, stream) in subscriptions {
                group.clients.entry(id.to_owned()).or_default().streams.insert(stream, String::new());
            }
            group
        };
        let groups = vec![
            group(Protocol::Classic(classic), &[("a", 1), ("b", 1), ("b", 2), ("joining", 1)]),
            group(Protocol::Modern(modern), &[("c", 3)]),
        ];
        let members = |member_count, is_rebalancing| StreamMembershipSummary { member_count, is_rebalancing };
        assert_eq!(
            summarise_members_by_stream(build_stored_membership(groups).unwrap(), Instant::now()),
            BTreeMap::from([
                (StreamId(1), members(2, false)),
                (StreamId(2), members(1, false)),
                (StreamId(3), members(1, true)),
            ])
        );
    }

    #[test]
    fn oversized_membership_is_not_stored() {
        assert_eq!(build_stored_membership(groups_with_leader(&"x".repeat(MAX_MEMBERSHIP_ROW_BYTES))), None);
    }
}
