//! Checks that replicas store the correct state rows: the keys and values in a shard's log, such as consumer group
//! positions.
//!
//! Each replica has the latest value of each key up to its applied seq. A replica that skipped deleted frames may
//! temporarily lack a row that a later frame rewrites.

use std::collections::BTreeMap;

use bytes::Bytes;
use meridian_storage::{Frame, FrameKind, StateRow};
use meridian_types::{Seq, ShardId};

/// Tracks the values written under each key, in log order.
#[derive(Debug, Default)]
pub struct StateRowChecker {
    writes_by_shard_and_key: BTreeMap<ShardId, BTreeMap<Bytes, Vec<(Seq, Bytes)>>>,
}

impl StateRowChecker {
    /// Records the rows of the next committed frame.
    pub fn record_commit(&mut self, frame: &Frame) {
        let (shard, seq) = (frame.header.shard_id(), frame.header.seq);
        for StateRow { key, value } in decode_state_rows(frame) {
            self.writes_by_shard_and_key.entry(shard).or_default().entry(key).or_default().push((seq, value));
        }
    }

    /// Checks a replica's key-value rows against the writes up to `applied_seq`. `has_dropped_frames` means that the
    /// replica skipped deleted frames.
    pub fn check_rows(
        &self,
        replica_name: &str,
        (shard, applied_seq): (ShardId, Seq),
        rows: &[StateRow],
        has_dropped_frames: bool,
    ) -> Result<(), String> {
        let no_writes = BTreeMap::new();
        let writes_by_key = self.writes_by_shard_and_key.get(&shard).unwrap_or(&no_writes);
        if let Some(row) = rows.iter().find(|row| !writes_by_key.contains_key(&row.key)) {
            return Err(format!("{replica_name} has {row:?} of shard {shard}, which nobody has written"));
        }
        let rows: BTreeMap<&Bytes, &Bytes> = rows.iter().map(|row| (&row.key, &row.value)).collect();
        for (key, values) in writes_by_key {
            let (applied_writes, later_writes) =
                values.split_at(values.partition_point(|(seq, _)| *seq <= applied_seq));
            let (last_write, actual) = (applied_writes.last(), rows.get(key).copied());
            let is_older_value =
                actual.is_none_or(|actual| applied_writes.iter().any(|(_, value)| value == actual));
            let is_rewritten_later = has_dropped_frames && !later_writes.is_empty() && is_older_value;
            if actual != last_write.map(|(_, value)| value) && !is_rewritten_later {
                return Err(format!(
                    "{replica_name} has shard {shard} up to {applied_seq} and {actual:?} under {key:?}, but its log has {last_write:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Returns the rows that an index rebuilt from `log` would contain.
pub fn latest_state_rows(log: &[Frame]) -> Vec<StateRow> {
    let latest_values: BTreeMap<Bytes, Bytes> =
        log.iter().flat_map(decode_state_rows).map(|row| (row.key, row.value)).collect();
    latest_values.into_iter().map(|(key, value)| StateRow { key, value }).collect()
}

fn decode_state_rows(frame: &Frame) -> Vec<StateRow> {
    let has_rows = frame.header.kind == FrameKind::CursorCommit;
    has_rows.then(|| StateRow::decode_all(&frame.payload)).flatten().unwrap_or_default()
}
