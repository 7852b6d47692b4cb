//! The state row that stores the membership of a Kafka group ID in a shard's log.
//!
//! The row's key consists of `MEMBERSHIP_ROW_KIND`, the tenant ID (u32), the group name and a zero byte. The key
//! contains no stream, because a Kafka group can read any number of streams. A row is replaced by compare-and-swap, so
//! a former coordinator cannot overwrite the changes of its successor.

use std::hash::{DefaultHasher, Hasher as _};

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_types::TenantId;
use meridian_wire::{Message as _, v1};

const MEMBERSHIP_ROW_KIND: u8 = 6;
/// Maximum size of a row, which must fit into one frame and one message between nodes.
pub const MAX_ROW_BYTES: usize = 3 << 20;

/// Returns the key of a Kafka group's membership row. No other row key has it as a prefix.
pub fn membership_key(tenant: TenantId, group: &str) -> Vec<u8> {
    [&[MEMBERSHIP_ROW_KIND][..], &tenant.0.to_be_bytes(), group.as_bytes(), &[0]].concat()
}

/// Builds the stored membership of one Kafka group ID, versioned by a hash of its content. Returns `None` if it exceeds
/// [`MAX_ROW_BYTES`].
pub fn build_membership(groups: Vec<v1::StoredKafkaGroup>) -> Option<v1::StoredKafkaMembership> {
    let mut membership = v1::StoredKafkaMembership { version: 0, groups };
    if membership.encoded_len() > MAX_ROW_BYTES {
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

/// Returns the row to write, or `None` if `current_version` differs from `expected_version`. A retry, whose new version
/// is already current, also succeeds. A membership without groups encodes to an empty value, which deletes the row.
pub fn compare_and_swap(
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
        let protocol = Some(v1::stored_kafka_group::Protocol::Classic(classic_group));
        vec![v1::StoredKafkaGroup { protocol, ..Default::default() }]
    }

    #[test]
    fn key_format_is_stable() {
        assert_eq!(membership_key(TenantId(0x0102_0304), "ab"), [6, 1, 2, 3, 4, b'a', b'b', 0]);
    }

    #[test]
    fn stale_writer_cannot_replace_the_row() {
        let [first, second] = ["a", "b"].map(|leader| build_membership(groups_with_leader(leader)).unwrap());
        let write_membership = |current, expected, new| {
            compare_and_swap(membership_key(TenantId(1), "app"), current, expected, new)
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
            compare_and_swap(membership_key(TenantId(1), "app"), 0, 0, &build_membership(groups).unwrap())
                .unwrap()
        };
        assert!(CompactionPlan::default().retains(&write_membership(groups_with_leader("a"))));
        let deletion_row = write_membership(Vec::new());
        assert!(!CompactionPlan::default().retains(&deletion_row));
        assert_eq!(decode_membership(Some(&deletion_row)), decode_membership(None));
    }

    #[test]
    fn oversized_membership_is_not_stored() {
        assert_eq!(build_membership(groups_with_leader(&"x".repeat(MAX_ROW_BYTES))), None);
    }
}
