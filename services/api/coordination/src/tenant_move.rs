//! The state rows that take part in moving a tenant's groups, queues and transactions to other shards.

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_types::TenantId;
use meridian_wire::Message as _;

use crate::commit_journal::JOURNAL_KEY_PREFIX;
use crate::stored::{ROW_KIND_GROUP, decode_group};
use crate::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TRANSACTION_KEY_PREFIX};

/// Rows up to this kind belong to a tenant, whose ID follows the kind in their keys.
const LAST_TENANT_ROW_KIND: u8 = JOURNAL_KEY_PREFIX[0];
pub const TENANT_MOVE_FENCE_KEY: &[u8] = &[9];

/// A shard's record of the last tenant move that it took part in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantMoveFence {
    /// A node whose catalog has a lower coordinator generation must not coordinate the shard.
    pub generation: u64,
    /// The last step for which the shard has done its part.
    pub completed_step: u64,
}

impl TenantMoveFence {
    pub fn to_row(self) -> StateRow {
        let value = [self.generation.to_be_bytes(), self.completed_step.to_be_bytes()].concat();
        StateRow { key: Bytes::from_static(TENANT_MOVE_FENCE_KEY), value: value.into() }
    }

    pub fn from_row(row: &StateRow) -> Option<Self> {
        let (generation, rest) = row.value.split_first_chunk::<8>()?;
        let completed_step = u64::from_be_bytes(*rest.first_chunk::<8>()?);
        Some(Self { generation: u64::from_be_bytes(*generation), completed_step })
    }
}

/// Returns the key prefixes of all of a tenant's rows. Main rows come last, because a log that has a group's main row
/// must have its other rows.
pub fn tenant_row_prefixes(tenant: TenantId) -> Vec<Vec<u8>> {
    (ROW_KIND_GROUP..=LAST_TENANT_ROW_KIND)
        .rev()
        .map(|kind| [&[kind][..], &tenant.0.to_be_bytes()].concat())
        .collect()
}

/// Returns a row's tenant, and the group name that selects its shard. `None` if the row belongs to no tenant.
pub fn row_owner(key: &[u8]) -> Option<(TenantId, &str)> {
    let (&[kind, a, b, c, d], rest) = key.split_first_chunk::<5>()?;
    let name = if kind > LAST_TENANT_ROW_KIND {
        return None;
    } else if [TRANSACTION_KEY_PREFIX, JOURNAL_KEY_PREFIX].contains(&[kind]) {
        TRANSACTION_COORDINATOR_GROUP_NAME
    } else {
        // The name ends with 0, or with 1 in the key of a failover domain's Kafka membership.
        std::str::from_utf8(rest.split(|byte| *byte <= 1).next()?).ok()?
    };
    Some((TenantId(u32::from_be_bytes([a, b, c, d])), name))
}

/// Returns the row as the target shard stores it. A handover's seq refers to the old log, and is no longer needed,
/// because every region has the copy before it is used.
pub fn copy_of_row(row: StateRow) -> StateRow {
    if row.key.starts_with(&[ROW_KIND_GROUP])
        && let Some(mut group) = decode_group(&row.value)
        && let Some(handover) = &mut group.handover
    {
        handover.seq = 0;
        return StateRow { key: row.key, value: group.encode_to_vec().into() };
    }
    row
}

#[cfg(test)]
mod tests {
    use meridian_types::StreamId;
    use meridian_wire::v1;

    use super::*;
    use crate::commit_journal::journal_key_prefix;
    use crate::kafka::stored::{domain_membership_row_key, membership_row_key};
    use crate::stored::GroupId;

    const TENANT: TenantId = TenantId(256);

    fn group() -> GroupId {
        GroupId { tenant: TENANT, name: "billing".to_owned(), stream: StreamId(7) }
    }

    #[test]
    fn finds_every_kind_of_row_and_the_name_that_selects_its_shard() {
        let id = group();
        for (key, name) in [
            (id.group_key(), "billing"),
            (id.positions_key_prefix(), "billing"),
            (id.settled_rows_key_prefix(), "billing"),
            (id.jobs_key_prefix(), "billing"),
            (id.dead_letters_key(), "billing"),
            (membership_row_key(TENANT, "billing"), "billing"),
            (domain_membership_row_key(TENANT, "billing"), "billing"),
            (vec![5, 0, 0, 1, 0, 0xFF], "transactions"),
            (journal_key_prefix(TENANT), "transactions"),
        ] {
            assert_eq!(row_owner(&key), Some((TENANT, name)));
            assert!(tenant_row_prefixes(TENANT).iter().any(|prefix| key.starts_with(prefix)));
        }
        assert_eq!(row_owner(&[8, 0, 0, 1, 0, b'a', 0]), None);
    }

    #[test]
    fn a_copied_handover_loses_only_its_seq() {
        let row = |seq| {
            let handover = Some(v1::GroupHandover { region: 2, term: 4, seq, ..Default::default() });
            let value = v1::StoredGroup { term: 4, handover, ..Default::default() }.encode_to_vec();
            StateRow { key: group().group_key().into(), value: value.into() }
        };
        assert_eq!(copy_of_row(row(900)), row(0));
    }

    #[test]
    fn fence_encoding_is_stable() {
        let fence = TenantMoveFence { generation: 2, completed_step: 5 };
        assert_eq!(fence.to_row().value[..], [0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(TenantMoveFence::from_row(&fence.to_row()), Some(fence));
    }
}
