//! Queries the state rows ([`crate::state_row`]) in the index.

use bytes::Bytes;
use meridian_types::ShardId;

use super::kept::{SEQ_BYTES, name, split};
use super::keys::Family;
use super::{Direction, Index, IndexError, KeyRange};
use crate::Frame;
use crate::kept::KeptRow;

impl Index {
    /// Returns up to `limit` rows of a shard whose keys start with `prefix`, in key order, starting after `after`.
    /// Includes tombstones.
    ///
    /// # Errors
    /// Fails if the index cannot be read.
    pub fn kept(
        &self,
        shard: ShardId,
        prefix: &[u8],
        after: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<KeptRow>, IndexError> {
        let (all, own) = (name(shard, prefix), name(shard, &[]).len());
        let range = match after {
            // Appending a zero byte gives the smallest key after `after`.
            Some(after) => KeyRange::prefix_from(&all, &[&name(shard, after)[..], &[0]].concat()),
            None => KeyRange::prefix(&all),
        };
        let pairs = self.kv.scan(Family::Cursors, &range, Direction::Forward, limit)?;
        let row = |(name, value): (Vec<u8>, Vec<u8>)| {
            split(&name, &value)?;
            Ok(KeptRow { key: Bytes::from(name).slice(own..), value: Bytes::from(value).slice(SEQ_BYTES..) })
        };
        pairs.into_iter().map(row).collect()
    }

    /// Returns whether any row written by `frame` is still current. An undecodable payload counts as live.
    pub(crate) fn keeps(&self, frame: &Frame) -> Result<bool, IndexError> {
        let shard = frame.header.shard_id();
        let Some(rows) = KeptRow::read(&frame.payload) else { return Ok(true) };
        for row in rows {
            let name = name(shard, &row.key);
            if let Some(value) = self.kv.get(Family::Cursors, &name)?
                && split(&name, &value)?.0 == frame.header.seq
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use meridian_types::{
        Hlc, LogEpoch, Offset, Origin, Partition, RegionId, Seq, ShardNo, StreamId, TenantId, Timestamp,
    };

    use super::*;
    use crate::index::{FrameEffects, MemoryKeyValue};
    use crate::{Chain, Dropped, FrameHeader, FrameKind, Place};

    const SHARD: ShardId = ShardId { origin: Origin::first(RegionId(1)), no: ShardNo(0) };

    fn index() -> Index {
        Index::open(Arc::new(MemoryKeyValue::new())).unwrap()
    }

    fn row(key: &'static str, value: &'static str) -> KeptRow {
        KeptRow { key: key.into(), value: value.into() }
    }

    fn frame(seq: Seq, before: Chain, payload: Bytes) -> Frame {
        let fields = FrameHeader {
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
            events: 0,
            payload_len: 0,
            payload_crc: 0,
            chain: Chain::GENESIS,
        };
        Frame::build(fields, before, payload)
    }

    fn log(frames: &[&[KeptRow]]) -> Vec<Frame> {
        let mut log: Vec<Frame> = Vec::new();
        for (seq, rows) in (1..).zip(frames) {
            let before = log.last().map_or(Chain::GENESIS, |last| last.header.chain);
            log.push(frame(Seq(seq), before, KeptRow::payload(rows)));
        }
        log
    }

    fn place(frame: &Frame) -> Place {
        Place { file: frame.header.seq.0, at: 4096, len: 100 }
    }

    fn apply(index: &Index, frames: &[Frame]) {
        let effects = |frame: &Frame| FrameEffects {
            transaction: None,
            header: frame.header,
            place: place(frame),
            producer: None,
            max_timestamp: Timestamp(0),
            kept: Some(frame.payload.clone()),
        };
        index.apply(SHARD, &frames.iter().map(effects).collect::<Vec<_>>()).unwrap();
    }

    fn rows(index: &Index) -> Vec<KeptRow> {
        let mut rows = index.kept(SHARD, &[], None, usize::MAX).unwrap();
        rows.retain(|row| row.forgets().is_none());
        rows
    }

    #[test]
    fn a_frame_that_a_later_version_wrote_stays() {
        let payload = KeptRow::payload(&[row("key", "value")]);
        let later = [&[payload[0] + 1], &payload[1..]].concat();
        let keeps = |payload| index().keeps(&frame(Seq(1), Chain::GENESIS, payload)).unwrap();
        assert!(!keeps(payload), "the index has no such row");
        assert!(keeps(later.into()));
    }

    #[test]
    fn what_is_forgotten_holds_no_frame_and_is_gone_in_copies_that_lack_frames_too() {
        let log = log(&[
            &[row("deleted", "1"), row("old", "1"), row("stays", "1")],
            &[row("deleted", "")],
            &[row("later", "1"), row("stays", "1")],
            &[KeptRow::forget(Seq(2))],
        ]);
        let left = [row("later", "1"), row("stays", "1")];
        let (one_by_one, at_once) = (index(), index());
        log.iter().for_each(|frame| apply(&one_by_one, std::slice::from_ref(frame)));
        apply(&at_once, &log);
        for index in [one_by_one, at_once] {
            assert_eq!(rows(&index), left);
            let keeps: Vec<bool> = log.iter().map(|frame| index.keeps(frame).unwrap()).collect();
            assert_eq!(keeps, [false, false, true, true]);
            let dead: Vec<u64> = index.dead_files().into_keys().collect();
            assert_eq!(dead, [1, 2], "their room comes back");
        }

        let copy = index();
        apply(&copy, &log[..1]);
        copy.skip(SHARD, &Dropped::new(&log[1].header, Timestamp(0)), place(&log[1])).unwrap();
        assert_eq!(rows(&copy).len(), 3, "it never heard that one is gone");
        apply(&copy, &log[2..]);
        assert_eq!(rows(&copy), left);
    }
}
