//! Finds users' content that is stored in group state without a content key, for `meridian verify`.

use meridian_storage::StateRow;
use meridian_types::{StreamId, TenantId};
use meridian_wire::{Message as _, v1};

use crate::commit_journal::{JOURNAL_KEY_PREFIX, journal_key_prefix};
use crate::content_key::{client_metadata, key_id_of_note};
use crate::stored::{GroupId, tenant_jobs_key_prefix, tenant_positions_key_prefix};
use crate::transactions::TRANSACTION_KEY_PREFIX;

/// Returns the key prefixes of a tenant's rows that can hold users' content.
pub fn content_row_prefixes(tenant: TenantId) -> [Vec<u8>; 4] {
    let transactions = [&TRANSACTION_KEY_PREFIX[..], &tenant.0.to_be_bytes()[..]].concat();
    [
        tenant_positions_key_prefix(tenant),
        tenant_jobs_key_prefix(tenant),
        transactions,
        journal_key_prefix(tenant),
    ]
}

/// Whether a row with one of the [`content_row_prefixes`] has a readable error text, key hash or commit metadata of
/// `stream`. Rows of earlier terms and deleted groups count, because they are still stored.
pub fn has_unencrypted_content(row: &StateRow, stream: StreamId) -> bool {
    let is_readable = |note: &str| !client_metadata(note).is_empty() && key_id_of_note(note).is_none();
    let has_readable_note = |lanes: &[v1::CommittedLane]| {
        lanes.iter().any(|position| {
            position.lane.is_some_and(|lane| lane.stream_id == stream.0) && is_readable(&position.note)
        })
    };
    let value = &row.value[..];
    if row.key.starts_with(&TRANSACTION_KEY_PREFIX) {
        let transaction = v1::StoredTransaction::decode(value).unwrap_or_default();
        return transaction.positions.iter().any(|positions| has_readable_note(&positions.lanes));
    }
    if row.key.starts_with(&JOURNAL_KEY_PREFIX) {
        let record = v1::CommitRecord::decode(value).unwrap_or_default();
        return record
            .parts
            .iter()
            .flat_map(|part| part.positions.values())
            .any(|commit| has_readable_note(&commit.lanes));
    }
    let Some((_, id)) = GroupId::parse_row_key(&row.key).filter(|(_, id)| id.stream == stream) else {
        return false;
    };
    if row.key.starts_with(&id.jobs_key_prefix()) {
        let page = v1::StoredJobs::decode(value).unwrap_or_default();
        return page.jobs.iter().any(|job| job.key.is_some() || !job.reason.is_empty());
    }
    let positions = v1::StoredPositions::decode(value).unwrap_or_default();
    positions.lanes.iter().any(|position| is_readable(&position.note))
        || positions.history.is_some_and(|history| has_readable_note(&history.base))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::content_key::ContentKey;
    use crate::stored::encode_row;

    #[test]
    fn finds_readable_metadata_in_every_kind_of_row() {
        let id = GroupId { tenant: TenantId(1), name: "mails".into(), stream: StreamId(2) };
        let mut encrypted = "secret".to_owned();
        ContentKey::new([1; 8], [2; 32]).encrypt_note(&mut encrypted);
        for (note, is_readable) in [("secret", true), (encrypted.as_str(), false), ("\u{1}7\u{1}", false)] {
            let lane = Some(v1::Lane { stream_id: 2, ..Default::default() });
            let lanes = vec![v1::CommittedLane { lane, note: note.into(), ..Default::default() }];
            let position = v1::StoredPosition { note: note.into(), ..Default::default() };
            let history = Some(v1::PositionHistory { base: lanes.clone(), ..Default::default() });
            let positions = vec![v1::TransactionPositions { lanes: lanes.clone(), ..Default::default() }];
            let mut part = v1::CommitPart::default();
            part.positions.insert(0, v1::PartitionCommit { lanes, ..Default::default() });
            let [_, _, transaction_key, journal_key] = content_row_prefixes(id.tenant);
            for row in [
                encode_row(
                    id.positions_key_prefix(),
                    &v1::StoredPositions { lanes: vec![position], ..Default::default() },
                ),
                encode_row(id.positions_key_prefix(), &v1::StoredPositions { history, ..Default::default() }),
                encode_row(transaction_key, &v1::StoredTransaction { positions, ..Default::default() }),
                encode_row(journal_key, &v1::CommitRecord { parts: vec![part], ..Default::default() }),
            ] {
                assert_eq!(has_unencrypted_content(&row, id.stream), is_readable, "{row:?}");
                assert!(!has_unencrypted_content(&row, StreamId(3)));
            }
        }
    }
}
