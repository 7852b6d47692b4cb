//! The state rows that take part in moving a tenant's groups, queues and transactions to other shards.

use meridian_storage::StateRow;
use meridian_types::{Seq, TenantId};
use meridian_wire::Message as _;

use crate::commit_journal::JOURNAL_KEY_PREFIX;
use crate::stored::{ROW_KIND_GROUP, decode_group};
use crate::transactions::{TRANSACTION_COORDINATOR_GROUP_NAME, TRANSACTION_KEY_PREFIX};

/// Rows up to this kind belong to a tenant, whose ID follows the kind in their keys.
const LAST_TENANT_ROW_KIND: u8 = JOURNAL_KEY_PREFIX[0];
pub const TENANT_MOVE_FENCE_PREFIX: [u8; 1] = [9];

/// A shard's record of the last step of a tenant's move that it has completed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TenantMoveFence {
    pub tenant: TenantId,
    /// A leader whose catalog has not reached this step must not serve the tenant.
    pub step: u64,
    /// A seq that covers the rows which the step has written.
    pub work_end: Seq,
}

impl TenantMoveFence {
    pub fn key(tenant: TenantId) -> Vec<u8> {
        [&TENANT_MOVE_FENCE_PREFIX[..], &tenant.0.to_be_bytes()].concat()
    }

    pub fn to_row(self) -> StateRow {
        let value = [self.step.to_be_bytes(), self.work_end.0.to_be_bytes()].concat();
        StateRow { key: Self::key(self.tenant).into(), value: value.into() }
    }

    pub fn from_row(row: &StateRow) -> Option<Self> {
        let tenant = row.key.strip_prefix(&TENANT_MOVE_FENCE_PREFIX)?.first_chunk::<4>()?;
        let (step, rest) = row.value.split_first_chunk::<8>()?;
        Some(Self {
            tenant: TenantId(u32::from_be_bytes(*tenant)),
            step: u64::from_be_bytes(*step),
            work_end: Seq(u64::from_be_bytes(*rest.first_chunk::<8>()?)),
        })
    }
}

/// Returns the key prefixes of all of a tenant's rows.
pub fn tenant_row_prefixes(tenant: TenantId) -> Vec<Vec<u8>> {
    (ROW_KIND_GROUP..=LAST_TENANT_ROW_KIND)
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

/// Returns the row without the seqs and epochs of the source shards. A handover needs no seq, because every region has
/// the copy before it is used.
pub fn copy_of_row(row: StateRow) -> StateRow {
    if row.key.starts_with(&[ROW_KIND_GROUP])
        && let Some(mut group) = decode_group(&row.value)
    {
        group.handover.iter_mut().for_each(|handover| handover.seq = 0);
        group.transaction_leader_epoch = 0;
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
    fn a_copied_group_loses_only_the_seqs_and_epochs_of_its_source() {
        let row = |seq, transaction_leader_epoch| {
            let handover = Some(v1::GroupHandover { region: 2, term: 4, seq, ..Default::default() });
            let value = v1::StoredGroup { term: 4, handover, transaction_leader_epoch, ..Default::default() }
                .encode_to_vec();
            StateRow { key: group().group_key().into(), value: value.into() }
        };
        assert_eq!(copy_of_row(row(900, 7)), row(0, 0));
    }

    #[test]
    fn fence_encoding_is_stable() {
        let fence = TenantMoveFence { tenant: TENANT, step: 2, work_end: Seq(5) };
        assert_eq!(fence.to_row().key[..], [9, 0, 0, 1, 0]);
        assert_eq!(fence.to_row().value[..], [0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0, 5]);
        assert_eq!(TenantMoveFence::from_row(&fence.to_row()), Some(fence));
    }
}
