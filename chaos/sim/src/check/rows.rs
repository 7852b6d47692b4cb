//! Checks the key-value rows stored in logs, such as those of consumer groups.
//!
//! Each replica has the latest value of each key up to its applied seq. A replica that skipped deleted frames may
//! temporarily lack a row that a later frame rewrites.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_storage::{Frame, FrameKind, StateRow};
use meridian_types::{Seq, ShardId};

/// Tracks the values written under each key, in log order.
#[derive(Debug, Default)]
pub struct RowChecker {
    written: BTreeMap<ShardId, BTreeMap<Bytes, Vec<(Seq, Bytes)>>>,
}

impl RowChecker {
    /// Records the rows of the next committed frame.
    pub fn record_commit(&mut self, frame: &Frame) {
        let (shard, seq) = (frame.header.shard_id(), frame.header.seq);
        for StateRow { key, value } in rows_of(frame) {
            self.written.entry(shard).or_default().entry(key).or_default().push((seq, value));
        }
    }

    /// Checks a replica's key-value rows against the writes up to `applied_seq`. `has_dropped_frames` means that the
    /// replica skipped deleted frames.
    pub fn check_rows(
        &self,
        holder: &str,
        (shard, through): (ShardId, Seq),
        rows: &[StateRow],
        has_dropped: bool,
    ) -> Result<(), String> {
        let empty = BTreeMap::new();
        let written = self.written.get(&shard).unwrap_or(&empty);
        if let Some(row) = rows.iter().find(|row| !written.contains_key(&row.key)) {
            return Err(format!("{holder} has {row:?} of shard {shard}, which nobody has written"));
        }
        let rows: BTreeMap<&Bytes, &Bytes> = rows.iter().map(|row| (&row.key, &row.value)).collect();
        for (key, values) in written {
            let (before, later) = values.split_at(values.partition_point(|(seq, _)| *seq <= through));
            let (last, actual) = (before.last(), rows.get(key).copied());
            let is_earlier = actual.is_none_or(|actual| before.iter().any(|(_, value)| value == actual));
            let is_rewritten_later = has_dropped && !later.is_empty() && is_earlier;
            if actual != last.map(|(_, value)| value) && !is_rewritten_later {
                return Err(format!(
                    "{holder} has shard {shard} up to {through} and {actual:?} under {key:?}, but its log has {last:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the rows that an index rebuilt from `log` would contain.
pub fn latest_rows(log: &[Frame]) -> Vec<StateRow> {
    let last: BTreeMap<Bytes, Bytes> = log.iter().flat_map(rows_of).map(|row| (row.key, row.value)).collect();
    last.into_iter().map(|(key, value)| StateRow { key, value }).collect()
}

fn rows_of(frame: &Frame) -> Vec<StateRow> {
    let has_rows = frame.header.kind == FrameKind::CursorCommit;
    has_rows.then(|| StateRow::decode_all(&frame.payload)).flatten().unwrap_or_default()
}
