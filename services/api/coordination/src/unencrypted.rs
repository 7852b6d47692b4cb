//! Finds and encrypts users' content that is stored in group state without a content key.

use std::collections::BTreeMap;

use meridian_storage::StateRow;
use meridian_types::{StreamId, TenantId};
use meridian_wire::{Message as _, v1};

use crate::commit_journal::{JOURNAL_KEY_PREFIX, journal_key_prefix};
use crate::content_key::{ContentKey, client_metadata, has_readable_content, key_id_of_note};
use crate::stored::{GroupId, tenant_groups_key_prefix, tenant_jobs_key_prefix, tenant_positions_key_prefix};
use crate::transactions::TRANSACTION_KEY_PREFIX;

/// Returns the key prefixes of a tenant's rows that can hold users' content.
pub fn content_row_prefixes(tenant: TenantId) -> [Vec<u8>; 5] {
    let transactions = [&TRANSACTION_KEY_PREFIX[..], &tenant.0.to_be_bytes()[..]].concat();
    [
        tenant_groups_key_prefix(tenant),
        tenant_positions_key_prefix(tenant),
        tenant_jobs_key_prefix(tenant),
        transactions,
        journal_key_prefix(tenant),
    ]
}

/// Readable content in a row.
enum Content<'a> {
    Note(&'a mut String),
    Jobs(&'a mut v1::StoredJobs),
}

/// Returns whether it has changed the content.
type ContentVisitor<'a> = &'a mut dyn FnMut(StreamId, Content<'_>) -> bool;

fn visit_note(stream: StreamId, note: &mut String, visit: ContentVisitor<'_>) -> bool {
    !client_metadata(note).is_empty() && key_id_of_note(note).is_none() && visit(stream, Content::Note(note))
}

fn visit_lanes<'a>(
    lanes: impl Iterator<Item = &'a mut v1::CommittedLane>,
    visit: ContentVisitor<'_>,
) -> bool {
    let mut has_changed = false;
    for position in lanes {
        let stream = StreamId(position.lane.unwrap_or_default().stream_id);
        has_changed |= visit_note(stream, &mut position.note, visit);
    }
    has_changed
}

/// Visits the readable content of a row of any kind, and returns the row's new value if that has changed.
fn visit_content(row: &StateRow, visit: ContentVisitor<'_>) -> Option<Vec<u8>> {
    let value = &row.value[..];
    if row.key.starts_with(&TRANSACTION_KEY_PREFIX) {
        let mut transaction = v1::StoredTransaction::decode(value).ok()?;
        let lanes = transaction.positions.iter_mut().flat_map(|positions| &mut positions.lanes);
        return visit_lanes(lanes, visit).then(|| transaction.encode_to_vec());
    }
    if row.key.starts_with(&JOURNAL_KEY_PREFIX) {
        let mut record = v1::CommitRecord::decode(value).ok()?;
        let commits = record.parts.iter_mut().flat_map(|part| part.positions.values_mut());
        return visit_lanes(commits.flat_map(|commit| &mut commit.lanes), visit)
            .then(|| record.encode_to_vec());
    }
    let (_, id) = GroupId::parse_row_key(&row.key)?;
    if row.key[..] == id.group_key()[..] {
        let mut group = v1::StoredGroup::decode(value).ok()?;
        return visit_note(id.stream, &mut group.filter, visit).then(|| group.encode_to_vec());
    }
    if row.key.starts_with(&id.jobs_key_prefix()) {
        let mut page = v1::StoredJobs::decode(value).ok()?;
        let is_readable = has_readable_content(&page);
        return (is_readable && visit(id.stream, Content::Jobs(&mut page))).then(|| page.encode_to_vec());
    }
    if !row.key.starts_with(&id.positions_key_prefix()) {
        return None;
    }
    let mut positions = v1::StoredPositions::decode(value).ok()?;
    let mut has_changed =
        visit_lanes(positions.history.iter_mut().flat_map(|history| &mut history.base), visit);
    for position in &mut positions.lanes {
        has_changed |= visit_note(id.stream, &mut position.note, visit);
    }
    has_changed.then(|| positions.encode_to_vec())
}

/// Whether a row has a readable error text, key hash, filter or commit metadata of `stream`. Rows of earlier terms and deleted
/// groups count, because they are still stored.
pub fn has_unencrypted_content(row: &StateRow, stream: StreamId) -> bool {
    visit_content(row, &mut |owner, _| owner == stream).is_some()
}

/// Encrypts a row's readable content of the streams in `keys`, and returns whether there was any.
pub fn encrypt_row(row: &mut StateRow, keys: &BTreeMap<StreamId, ContentKey>) -> bool {
    if keys.is_empty() {
        return false;
    }
    let encrypted = visit_content(row, &mut |stream, content| {
        let Some(key) = keys.get(&stream) else { return false };
        match content {
            Content::Note(note) => key.encrypt_note(note),
            Content::Jobs(page) => key.encrypt_jobs(page),
        }
        true
    });
    let Some(value) = encrypted else { return false };
    row.value = value.into();
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::encode_row;

    #[test]
    fn finds_and_encrypts_readable_metadata_in_every_kind_of_row() {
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
            let [_, _, _, transaction_key, journal_key] = content_row_prefixes(id.tenant);
            for mut row in [
                encode_row(id.group_key(), &v1::StoredGroup { filter: note.into(), ..Default::default() }),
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
                let keys_of = |stream| BTreeMap::from([(stream, ContentKey::new([3; 8], [4; 32]))]);
                assert!(!encrypt_row(&mut row, &keys_of(StreamId(3))));
                assert_eq!(encrypt_row(&mut row, &keys_of(id.stream)), is_readable);
                assert!(!row.value.windows(6).any(|text| text == b"secret"), "{row:?}");
            }
        }
    }
}
