//! Carries the stored state of a group from one term of a failover domain to the next. Performs no I/O.
//!
//! The domain's term is stored in the upper half of the group's term. The record of the latest home therefore has the
//! highest term, also after the domain has been deleted.

use std::collections::BTreeSet;

use bytes::Bytes;
use meridian_storage::StateRow;
use meridian_wire::v1;

use super::stored::{GroupId, encode_row};

/// The upper halves below this value are the terms of single streams' homes.
const DOMAIN_TERM_OFFSET: u64 = 1 << 16;

/// Returns the lowest term that a group can have in a term of its domain.
pub fn first_group_term(domain_term: u64) -> u64 {
    (DOMAIN_TERM_OFFSET + domain_term) << 32
}

/// Returns the term of the last domain that has adopted or created the group, or 0 if there was none.
pub fn stored_domain_term(group: &v1::StoredGroup) -> u64 {
    (group.term.max(group.min_term) >> 32).saturating_sub(DOMAIN_TERM_OFFSET)
}

/// Returns a term above all those that a group in `group_term` can have started before a forced move ended `home_term`.
pub fn group_term_after_forced_move(group_term: u64, home_term: u16) -> u64 {
    if group_term < first_group_term(0) {
        u64::from(home_term) << 32
    } else {
        (group_term & !u64::from(u32::MAX)) | (u64::from(home_term) << 16)
    }
}

/// Returns the rows that copy a group or its tombstone into the home's log. `progress` holds the group's other rows, and
/// `stale` those that the home has from an earlier term.
///
/// Only `min_term` rises, so that positions and leases stay valid. The main row comes last, so that an interrupted
/// adoption is repeated.
pub fn adoption_rows(
    id: &GroupId,
    group: v1::StoredGroup,
    domain_term: u64,
    progress: Vec<StateRow>,
    stale: Vec<StateRow>,
) -> Vec<StateRow> {
    let kept: BTreeSet<Bytes> = progress.iter().map(|row| row.key.clone()).collect();
    let removed = stale.into_iter().filter(|row| !kept.contains(&row.key));
    let mut rows = progress;
    rows.extend(removed.map(|row| StateRow { key: row.key, value: Bytes::new() }));
    rows.sort();
    let group = v1::StoredGroup {
        min_term: first_group_term(domain_term),
        scope: v1::GroupScope::Global.into(),
        taken_from: 0,
        handover: None,
        home_term: 0,
        transaction_leader_epoch: 0,
        ..group
    };
    rows.push(encode_row(id.group_key(), &group));
    rows
}

#[cfg(test)]
mod tests {
    use meridian_types::{StreamId, TenantId};

    use super::super::stored::decode_group;
    use super::*;

    #[test]
    fn forced_moves_rank_between_domain_terms() {
        assert!(group_term_after_forced_move(7, u16::MAX) + 7 < first_group_term(1));
        let term = group_term_after_forced_move(first_group_term(9) + 7, 2);
        assert!(term > first_group_term(9) + 7);
        assert_eq!(stored_domain_term(&v1::StoredGroup { term, ..Default::default() }), 9);
    }

    #[test]
    fn adoption_replaces_stale_rows_and_keeps_the_term_of_the_positions() {
        let id = GroupId { tenant: TenantId(1), name: "billing".into(), stream: StreamId(1) };
        let row = |key: u8, value: &'static str| StateRow { key: vec![3, key].into(), value: value.into() };
        let group =
            v1::StoredGroup { term: 4, taken_from: 2, transaction_leader_epoch: 3, ..Default::default() };
        assert_eq!(stored_domain_term(&group), 0);
        let mut rows = adoption_rows(&id, group, 9, vec![row(2, "new")], vec![row(1, "old"), row(2, "old")]);
        let adopted = decode_group(&rows.pop().unwrap().value).unwrap();
        assert_eq!(rows, [row(1, ""), row(2, "new")]);
        assert_eq!((adopted.term, stored_domain_term(&adopted), adopted.taken_from), (4, 9, 0));
        assert_eq!((adopted.scope(), adopted.transaction_leader_epoch), (v1::GroupScope::Global, 0));
    }
}
