//! Queries the state rows ([`crate::state_row`]) in the index.

use bytes::Bytes;
use meridian_types::{Seq, ShardId, Timestamp};

use super::incomplete_state::IncompleteState;
use super::key_page::KeyPage;
use super::key_rows::page_key;
use super::keys::Family;
use super::state_rows::{SEQ_PREFIX_BYTES, split_seq_and_value, state_row_key};
use super::superseded_rows::superseded_since;
use super::{Index, IndexError, KeyRange, ScanDirection};
use crate::Frame;
use crate::state_row::{PURGE_MARKER_KEY, StateRow};

impl Index {
    /// Returns up to `limit` state rows of a shard whose keys start with `prefix`, in key order, starting after
    /// `after_key`. Includes tombstones.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_rows(
        &self,
        shard: ShardId,
        prefix: &[u8],
        after_key: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<StateRow>, IndexError> {
        let (key_prefix, shard_prefix_len) = (state_row_key(shard, prefix), state_row_key(shard, &[]).len());
        let key_range = match after_key {
            // Appending a zero byte gives the smallest key after `after_key`.
            Some(after_key) => KeyRange::with_prefix_starting_at(
                &key_prefix,
                &[&state_row_key(shard, after_key)[..], &[0]].concat(),
            ),
            None => KeyRange::prefix(&key_prefix),
        };
        let stored_entries = self.kv.scan(Family::Cursors, &key_range, ScanDirection::Forward, limit)?;
        let to_row = |(full_key, value): (Vec<u8>, Vec<u8>)| {
            split_seq_and_value(&full_key, &value)?;
            Ok(StateRow {
                key: Bytes::from(full_key).slice(shard_prefix_len..),
                value: Bytes::from(value).slice(SEQ_PREFIX_BYTES..),
            })
        };
        stored_entries.into_iter().map(to_row).collect()
    }

    /// Returns since when a shard's frames have held old values of state rows, or `None` if a purge would remove none.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_rows_superseded_since(&self, shard: ShardId) -> Result<Option<Timestamp>, IndexError> {
        superseded_since(&*self.kv, shard)
    }

    /// Returns the last frame that replaces a state row which this replica has skipped, or zero. The replica's state rows
    /// are incomplete until it has applied that frame.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn state_complete_at(&self, shard: ShardId) -> Result<Seq, IndexError> {
        Ok(IncompleteState::read(&*self.kv, shard)?.complete_at)
    }

    /// Returns the last frame that has replaced or purged a state row of `frame`, which is zero if it has only key pages.
    /// Returns `None` if one of its rows is live, or its payload cannot be decoded.
    pub(crate) fn state_rows_replaced_at(&self, frame: &Frame) -> Result<Option<Seq>, IndexError> {
        let (shard, mut replaced_at) = (frame.header.shard_id(), Seq::ZERO);
        let Some(rows) = StateRow::decode_all(&frame.payload) else { return Ok(None) };
        let last_write = |full_key: Vec<u8>| -> Result<Option<Seq>, IndexError> {
            let value = self.kv.get(Family::Cursors, &full_key)?;
            value.map(|value| Ok(split_seq_and_value(&full_key, &value)?.0)).transpose()
        };
        for row in rows {
            let page = KeyPage::from_row(&row);
            let seq = last_write(match &page {
                Some(page) => page_key(shard, page.lane, page.number),
                None => state_row_key(shard, &row.key),
            })?;
            match seq {
                Some(seq) if seq == frame.header.seq => return Ok(None),
                _ if page.is_some() => {}
                Some(seq) => replaced_at = replaced_at.max(seq),
                None => {
                    let purge_seq = last_write(state_row_key(shard, PURGE_MARKER_KEY))?;
                    replaced_at = replaced_at.max(purge_seq.unwrap_or_default());
                }
            }
        }
        Ok(Some(replaced_at))
    }

    #[cfg(test)]
    pub(crate) fn has_live_state_rows(&self, frame: &Frame) -> Result<bool, IndexError> {
        Ok(self.state_rows_replaced_at(frame)?.is_none())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{
        Hlc, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardNo, StreamId, TenantId, Timestamp,
    };

    use super::*;
    use crate::index::keys::PURGE_TAG;
    use crate::index::{
        FrameIndexUpdate, KeyValueStore, MemoryKeyValueStore, RocksConfig, RocksKeyValueStore,
    };
    use crate::partition_barrier::{BarrierRowKind, PartitionBarrier};
    use crate::{ChainHash, DroppedFrameRun, FrameHeader, FrameKind, FrameLocation};

    const SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };

    fn new_index() -> Index {
        Index::open(Arc::new(MemoryKeyValueStore::new())).unwrap()
    }

    fn row(key: &'static str, value: &'static str) -> StateRow {
        StateRow { key: key.into(), value: value.into() }
    }

    fn frame(seq: Seq, prev_chain: ChainHash, payload: Bytes) -> Frame {
        let header_fields = FrameHeader {
            kind: FrameKind::CursorCommit,
            origin: SHARD.origin,
            shard: SHARD.no,
            seq,
            log_epoch: LogEpoch(1),
            hlc: Hlc(seq.0),
            tenant: TenantId(0),
            stream: StreamId(0),
            partition: Partition(0),
            base_offset: Offset::ZERO,
            event_count: 0,
            payload_len: 0,
            payload_crc: 0,
            extension: Default::default(),
            chain_hash: ChainHash::GENESIS,
        };
        Frame::build(header_fields, prev_chain, payload)
    }

    fn build_log(frames: &[&[StateRow]]) -> Vec<Frame> {
        let mut log: Vec<Frame> = Vec::new();
        for (seq, rows) in (1..).zip(frames) {
            let prev_chain_hash = log.last().map_or(ChainHash::GENESIS, |last| last.header.chain_hash);
            log.push(frame(Seq(seq), prev_chain_hash, StateRow::encode_all(rows)));
        }
        log
    }

    fn fake_location_of(frame: &Frame) -> FrameLocation {
        FrameLocation { file_number: frame.header.seq.0, byte_offset: 4096, len: 100 }
    }

    fn apply(index: &Index, frames: &[Frame]) {
        let to_effects = |frame: &Frame| FrameIndexUpdate {
            transaction: None,
            header: frame.header,
            location: fake_location_of(frame),
            producer: None,
            max_timestamp: Timestamp(0),
            state_rows: Some(frame.payload.clone()),
        };
        index.apply(SHARD, &frames.iter().map(to_effects).collect::<Vec<_>>()).unwrap();
    }

    fn stored_rows(index: &Index) -> Vec<StateRow> {
        let mut rows = index.state_rows(SHARD, &[], None, usize::MAX).unwrap();
        rows.retain(|row| row.purge_through_seq().is_none());
        rows
    }

    #[test]
    fn retains_frame_from_newer_version() {
        let payload = StateRow::encode_all(&[row("key", "value")]);
        let newer_payload = [&[payload[0] + 1], &payload[1..]].concat();
        let is_live =
            |payload| new_index().has_live_state_rows(&frame(Seq(1), ChainHash::GENESIS, payload)).unwrap();
        assert!(!is_live(payload), "the index has no such row");
        assert!(is_live(newer_payload.into()));
    }

    #[test]
    fn barrier_keeps_its_frame_until_it_is_deleted() {
        let barrier = [PartitionBarrier::empty(3).to_row(BarrierRowKind::Barrier, StreamId(6))];
        let log = build_log(&[
            &barrier,
            &[StateRow::purge_marker(Seq(1))],
            &[StateRow { key: barrier[0].key.clone(), value: Bytes::new() }],
            &[StateRow::purge_marker(Seq(3))],
        ]);
        for frames_per_run in [1, 2] {
            let index = new_index();
            log[..2].chunks(frames_per_run).for_each(|run| apply(&index, run));
            assert_eq!(stored_rows(&index), barrier);
            assert!(index.has_live_state_rows(&log[0]).unwrap());
            log[2..].chunks(frames_per_run).for_each(|run| apply(&index, run));
            assert!(stored_rows(&index).is_empty());
        }
    }

    #[test]
    fn barrier_counts_survive_a_restart() {
        let (index, stream) = (new_index(), StreamId(6));
        let rows = [(BarrierRowKind::Barrier, 3), (BarrierRowKind::Barrier, 5), (BarrierRowKind::Seal, 7)]
            .map(|(kind, count)| PartitionBarrier::empty(count).to_row(kind, stream));
        apply(&index, &build_log(&[&rows]));
        for index in [Index::open(index.kv.clone()).unwrap(), index] {
            index.barrier_counts().record(stream, 4);
            assert_eq!([stream, StreamId(7)].map(|stream| index.barrier_counts().get(stream)), [5, 0]);
        }
    }

    #[test]
    fn superseded_rows_are_reported_until_a_purge_covers_their_frames() {
        let fence = |value: &'static str| StateRow {
            key: BarrierRowKind::MoveFence.key(StreamId(6), 1).into(),
            value: value.into(),
        };
        let steps: [(&[StateRow], bool); 8] = [
            (&[row("a", "1"), row("b", "1"), row("empty", ""), fence("1")], false),
            (&[row("empty", ""), fence("")], false),
            (&[row("a", "2")], true),
            // The first purge has its cutoff here, and misses a value that is replaced while it rewrites the rows.
            (&[row("a", "2"), row("b", "1")], true),
            (&[row("a", "3")], true),
            (&[StateRow::purge_marker(Seq(3))], true),
            (&[row("a", "3"), row("b", "1")], true),
            (&[StateRow::purge_marker(Seq(6))], false),
        ];
        let log = build_log(&steps.map(|(rows, _)| rows));
        for (end, (_, is_reported)) in (1..).zip(steps) {
            for frames_per_run in 1..=end {
                let index = new_index();
                log[..end].chunks(frames_per_run).for_each(|run| apply(&index, run));
                let since = index.state_rows_superseded_since(SHARD).unwrap();
                assert_eq!(since.is_some(), is_reported, "{end} frames in runs of {frames_per_run}");
            }
        }
    }

    #[test]
    fn purged_rows_leave_the_index_files() {
        let dir = tempfile::tempdir().unwrap();
        let kv = Arc::new(RocksKeyValueStore::open(dir.path(), &RocksConfig::default()).unwrap());
        let index = Index::open(kv.clone()).unwrap();
        let has_secret = || {
            let files = std::fs::read_dir(dir.path()).unwrap();
            let mut contents = files.filter_map(|file| std::fs::read(file.unwrap().path()).ok());
            contents.any(|bytes| bytes.windows(8).any(|window| window == b"q7Zk2xWv"))
        };
        let log = build_log(&[&[row("job", "q7Zk2xWv")], &[StateRow::purge_marker(Seq(1))]]);
        for frame in log.chunks(1) {
            apply(&index, frame);
            kv.flush().unwrap();
        }
        assert!(has_secret());
        index.compact_purged_state_rows().unwrap();
        assert!(!has_secret());
        let purges = kv.scan(Family::Cursors, &KeyRange::prefix(&[PURGE_TAG]), ScanDirection::Forward, 1);
        assert!(purges.unwrap().is_empty());
    }

    #[test]
    fn purge_frees_frames_even_on_replica_with_gap() {
        let log = build_log(&[
            &[row("deleted", "1"), row("old", "1"), row("stays", "1")],
            &[row("deleted", "")],
            &[row("later", "1"), row("stays", "1")],
            &[StateRow::purge_marker(Seq(2))],
        ]);
        let expected_rows = [row("later", "1"), row("stays", "1")];
        let (unbatched_index, batched_index) = (new_index(), new_index());
        log.iter().for_each(|frame| apply(&unbatched_index, std::slice::from_ref(frame)));
        apply(&batched_index, &log);
        for index in [unbatched_index, batched_index] {
            assert_eq!(stored_rows(&index), expected_rows);
            let is_live: Vec<bool> =
                log.iter().map(|frame| index.has_live_state_rows(frame).unwrap()).collect();
            assert_eq!(is_live, [false, false, true, true]);
            let files_with_dead_bytes: Vec<u64> = index.dead_bytes_by_file().into_keys().collect();
            assert_eq!(files_with_dead_bytes, [1, 2], "their room comes back");
        }

        let replica_index = new_index();
        apply(&replica_index, &log[..1]);
        replica_index
            .skip_dropped_frames(
                SHARD,
                &DroppedFrameRun::new(&log[1].header, Timestamp(0)),
                fake_location_of(&log[1]),
            )
            .unwrap();
        assert_eq!(stored_rows(&replica_index).len(), 3, "the replica skipped the deletion");
        apply(&replica_index, &log[2..]);
        assert_eq!(stored_rows(&replica_index), expected_rows);
    }

    fn skip(index: &Index, frame: &Frame, replaced_at: Seq) {
        let mut run = DroppedFrameRun::new(&frame.header, Timestamp(0));
        run.mark_state_replaced_at(replaced_at);
        index.skip_dropped_frames(SHARD, &run, fake_location_of(frame)).unwrap();
    }

    #[test]
    fn replica_defers_a_purge_until_the_skipped_rows_are_replaced() {
        let log = build_log(&[
            &[row("deleted", "1"), row("kept", "1")],
            &[row("kept", "1")],
            &[StateRow::purge_marker(Seq(1))],
            &[row("kept", "2")],
        ]);
        let origin = new_index();
        apply(&origin, &log);
        let replaced_at: Vec<_> =
            log.iter().map(|frame| origin.state_rows_replaced_at(frame).unwrap()).collect();
        assert_eq!(replaced_at, [Some(Seq(4)), Some(Seq(4)), None, None]);

        // An earlier release drops the last frame without saying what has replaced it.
        for is_last_frame_skipped in [false, true] {
            let replica = new_index();
            apply(&replica, &log[..1]);
            skip(&replica, &log[1], Seq(4));
            apply(&replica, &log[2..3]);
            let replica = Index::open(replica.kv.clone()).unwrap();
            assert_eq!(replica.state_complete_at(SHARD).unwrap(), Seq(4));
            assert_eq!(stored_rows(&replica), [row("deleted", "1"), row("kept", "1")]);
            if is_last_frame_skipped {
                skip(&replica, &log[3], Seq::ZERO);
                assert!(stored_rows(&replica).is_empty());
            } else {
                apply(&replica, &log[3..]);
                assert_eq!(stored_rows(&replica), [row("kept", "2")]);
            }
        }
    }

    #[test]
    fn purged_row_is_replaced_by_the_marker() {
        let (log, index) = (build_log(&[&[row("key", "1")], &[StateRow::purge_marker(Seq(1))]]), new_index());
        apply(&index, &log);
        assert_eq!(index.state_rows_replaced_at(&log[0]).unwrap(), Some(Seq(2)));
    }
}
