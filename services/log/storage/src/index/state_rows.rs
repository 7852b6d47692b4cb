//! Writes state rows ([`crate::state_row`]), such as consumer group positions, to the index when their frames are
//! applied. Each row records the seq of the frame that last wrote it.
//!
//! A deletion is stored as a tombstone row. Rows are removed only when a frame purges them.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_types::{Seq, ShardId, Timestamp};

use super::incomplete_state::IncompleteState;
use super::key_page::KeyPage;
use super::key_rows::{StoredKeyPage, write_key_pages};
use super::keys::{self, Family};
use super::rows::find_locations_row;
use super::superseded_rows::RowRemovals;
use super::{IndexError, KeyRange, KeyValueStore, KvBatch, RowError, ScanDirection};
use crate::partition_barrier::BarrierRowKind;
use crate::state_row::StateRow;
use crate::{DroppedFrameRun, FrameLocation};

/// Length of the seq that precedes each stored value.
pub(super) const SEQ_PREFIX_BYTES: usize = 8;
/// Number of rows scanned at a time during a purge.
const ROWS_PER_PURGE_SCAN: usize = 1024;

/// The state row changes made by the frames that are being applied. For each key, holds the latest value and the seq of
/// the frame that wrote that value.
#[derive(Default)]
pub(super) struct StateRowUpdates {
    rows: BTreeMap<Bytes, (Seq, Bytes)>,
    key_pages: Vec<StoredKeyPage>,
    /// The bytes of state rows that have been overwritten, keyed by the seq of the frame that first wrote them.
    overwritten_bytes_by_seq: BTreeMap<Seq, u64>,
    removals: RowRemovals,
    /// The last frame that replaces a row of the skipped frames, or zero.
    skipped_rows_replaced_at: Seq,
}

impl StateRowUpdates {
    /// Returns the changes of skipping `run`.
    pub fn for_skipped_frames(run: &DroppedFrameRun) -> Self {
        Self { skipped_rows_replaced_at: run.state_replaced_at(), ..Self::default() }
    }

    /// Adds the state rows in a frame's payload. A payload that this release cannot decode is ignored.
    pub fn add(&mut self, seq: Seq, payload: &Bytes) {
        for row in StateRow::decode_all(payload).into_iter().flatten() {
            if let Some(page) = KeyPage::from_row(&row) {
                self.key_pages.push(StoredKeyPage { seq, page });
                continue;
            }
            // A frame can purge only the rows of earlier frames.
            let purge_through_seq = row.purge_through_seq().unwrap_or_default().min(seq.prev());
            self.removals.purge_through_seq = self.removals.purge_through_seq.max(purge_through_seq);
            let StateRow { key, value } = row;
            if let Some((old_seq, old_value)) = self.rows.insert(key.clone(), (seq, value)) {
                *self.overwritten_bytes_by_seq.entry(old_seq).or_default() +=
                    (key.len() + old_value.len()) as u64;
                self.removals.supersede(&key, old_seq, &old_value);
            }
        }
    }

    pub fn barrier_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.rows.iter().filter(|(key, (_, value))| is_live_barrier(key, value)).map(|(key, _)| key)
    }

    /// Adds the state rows to `batch` and returns, for each volume file, the bytes of older rows that they supersede.
    /// `locations` holds the locations of the frames being applied, starting at `first_seq`.
    pub fn write(
        self,
        kv: &dyn KeyValueStore,
        (shard, incomplete_state): (ShardId, &mut IncompleteState),
        (first_seq, locations): (Seq, &[FrameLocation]),
        now: Timestamp,
        batch: &mut KvBatch,
    ) -> Result<BTreeMap<u64, u64>, IndexError> {
        let Self {
            mut rows,
            key_pages,
            mut overwritten_bytes_by_seq,
            mut removals,
            skipped_rows_replaced_at,
        } = self;
        let applied_seq = Seq(first_seq.0 + locations.len() as u64).prev();
        let changes = (removals.purge_through_seq, skipped_rows_replaced_at);
        let purge_through_seq = incomplete_state.advance(shard, applied_seq, changes, batch);
        removals.purge_through_seq = purge_through_seq;
        write_key_pages(kv, shard, key_pages, &mut overwritten_bytes_by_seq, batch)?;
        if purge_through_seq > Seq::ZERO {
            purge_state_rows(
                kv,
                shard,
                purge_through_seq,
                &rows,
                (&mut overwritten_bytes_by_seq, &mut *batch),
            )?;
            rows.retain(|key, (seq, value)| {
                let is_retained = *seq > purge_through_seq || is_live_barrier(key, value);
                if !is_retained {
                    *overwritten_bytes_by_seq.entry(*seq).or_default() += (key.len() + value.len()) as u64;
                }
                is_retained
            });
        }
        for (key, (seq, value)) in rows {
            let full_key = state_row_key(shard, &key);
            if let Some(old_value) = kv.get(Family::Cursors, &full_key)? {
                let (old_seq, old_value) = split_seq_and_value(&full_key, &old_value)?;
                *overwritten_bytes_by_seq.entry(old_seq).or_default() += (key.len() + old_value.len()) as u64;
                removals.supersede(&key, old_seq, old_value);
            }
            batch.put(Family::Cursors, full_key, [&seq.0.to_le_bytes()[..], &value].concat());
        }
        removals.write(kv, shard, now, batch)?;
        let mut dead_bytes = BTreeMap::new();
        for (seq, bytes) in overwritten_bytes_by_seq {
            let location_if_new =
                seq.0.checked_sub(first_seq.0).and_then(|index| locations.get(usize::try_from(index).ok()?));
            let location = match location_if_new {
                Some(location) => Some(*location),
                None => find_locations_row(kv, shard, seq)?.and_then(|(first_seq, row)| {
                    row.locations.get(usize::try_from(seq.0 - first_seq.0).ok()?).copied()
                }),
            };
            if let Some(location) = location {
                *dead_bytes.entry(location.file_number).or_default() += bytes;
            }
        }
        Ok(dead_bytes)
    }
}

/// A partition barrier survives purges, because it must stay before the events that follow it.
fn is_live_barrier(key: &[u8], value: &[u8]) -> bool {
    key.starts_with(&[BarrierRowKind::Barrier as u8]) && !value.is_empty()
}

/// Deletes the state rows that were last written at or before `through_seq`, except for partition barriers. A key's last
/// write may be in `new_rows`.
fn purge_state_rows(
    kv: &dyn KeyValueStore,
    shard: ShardId,
    through_seq: Seq,
    new_rows: &BTreeMap<Bytes, (Seq, Bytes)>,
    (overwritten, batch): (&mut BTreeMap<Seq, u64>, &mut KvBatch),
) -> Result<(), IndexError> {
    let prefix = state_row_key(shard, &[]);
    let mut range = KeyRange::prefix(&prefix);
    loop {
        let stored_entries = kv.scan(Family::Cursors, &range, ScanDirection::Forward, ROWS_PER_PURGE_SCAN)?;
        for (full_key, value) in &stored_entries {
            let ((seq, value), key) = (split_seq_and_value(full_key, value)?, &full_key[prefix.len()..]);
            let (last_seq, last_value) = new_rows.get(key).map_or((seq, value), |new| (new.0, &new.1[..]));
            if last_seq <= through_seq && !is_live_barrier(key, last_value) {
                *overwritten.entry(seq).or_default() += (key.len() + value.len()) as u64;
                batch.delete(Family::Cursors, full_key.clone());
            }
        }
        let Some((last_key, _)) =
            stored_entries.last().filter(|_| stored_entries.len() == ROWS_PER_PURGE_SCAN)
        else {
            return Ok(());
        };
        range = KeyRange::with_prefix_starting_at(&prefix, &[&last_key[..], &[0]].concat());
    }
}

/// Returns the key under which the index's key-value store holds the state row `key` of `shard`.
pub(super) fn state_row_key(shard: ShardId, key: &[u8]) -> Vec<u8> {
    keys::metadata_row_key(keys::STATE_ROW_KEY_TAG, &[&keys::shard_key(shard)[..], key].concat())
}

/// Splits a stored state row into the seq of the frame that wrote it, and its value.
pub(super) fn split_seq_and_value<'a>(
    full_key: &[u8],
    value: &'a [u8],
) -> Result<(Seq, &'a [u8]), IndexError> {
    let (seq, value) =
        value.split_first_chunk::<SEQ_PREFIX_BYTES>().ok_or_else(|| IndexError::InvalidRow {
            family: Family::Cursors,
            key: full_key.to_vec(),
            error: RowError::ValueTooShort,
        })?;
    Ok((Seq(u64::from_le_bytes(*seq)), value))
}
