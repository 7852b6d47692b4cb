//! Retains a node's counter reports until a second region has them. Performs no I/O.
//!
//! Unlike readings, these reports cannot be recreated, so they are resent if the region may have lost them. Readings
//! taken at shutdown are retained too, because the day they belong to cannot be recovered.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::usage::writing::first_batch;
use meridian_gateway::publish::durability::FramePlace;

/// Maximum bytes of locally stored reports to retain while no other region confirms them. The oldest are evicted, and
/// are then lost only if the region's disks are.
const STORED_BYTES: usize = 8 << 20;

/// Zeroes a saved reading's seq, so that any other reading overrides its retained bytes. After a restore, the shard may
/// be shorter than it was then.
fn outdated(report: Bytes) -> Bytes {
    match v1::UsageFrame::decode(report.clone()).ok().and_then(|frame| frame.frame) {
        Some(Frame::Readings(readings)) => {
            let frame = Some(Frame::Readings(v1::ShardReadings { seq: 0, ..readings }));
            v1::UsageFrame { frame }.encode_to_vec().into()
        }
        _ => report,
    }
}

/// Usage reports that are unsent, or stored in this region only.
#[derive(Debug, Default)]
pub(super) struct KeptReports {
    unsent: VecDeque<Bytes>,
    stored: VecDeque<(FramePlace, Bytes)>,
    stored_bytes: usize,
}

impl KeptReports {
    /// Decodes the output of [`PendingReports::encode`] as unsent reports. A truncated last report is ignored.
    pub fn of_saved(mut saved: Bytes) -> Self {
        let next = || {
            let length = usize::try_from(saved.try_get_u32_le().ok()?).ok()?;
            (1..=saved.len()).contains(&length).then(|| saved.split_to(length))
        };
        Self { unsent: std::iter::from_fn(next).map(outdated).collect(), ..Self::default() }
    }

    /// Encodes all reports, oldest first. Each is a little-endian `u32` length followed by a `UsageFrame`.
    pub fn saved(&self) -> Vec<u8> {
        let mut saved = Vec::new();
        for report in self.stored.iter().map(|(_, report)| report).chain(&self.unsent) {
            saved.put_u32_le(u32::try_from(report.len()).unwrap_or(u32::MAX));
            saved.put_slice(report);
        }
        saved
    }

    /// Queues reports to be sent.
    pub fn add(&mut self, reports: impl IntoIterator<Item = Bytes>) {
        self.unsent.extend(reports);
    }

    pub fn unsent(&self) -> usize {
        self.unsent.len()
    }

    /// Returns the number of reports, both unsent and stored.
    pub fn count(&self) -> usize {
        self.unsent.len() + self.stored.len()
    }

    /// Returns the oldest unsent reports that fit in one batch.
    pub fn next_batch(&self) -> Vec<Bytes> {
        first_batch(&self.unsent)
    }

    /// Records that the oldest `count` unsent reports are stored at `position`.
    pub fn sent(&mut self, count: usize, place: FramePlace) {
        for report in self.unsent.drain(..count.min(self.unsent.len())) {
            self.stored_bytes += report.len();
            self.stored.push_back((place, report));
        }
    }

    /// Drops stored reports that are mirrored or exceed `MAX_STORED_BYTES`. Returns how many were dropped.
    pub fn forget(&mut self, is_safe: impl Fn(FramePlace) -> bool) -> usize {
        let before = self.stored.len();
        while let Some((place, report)) = self.stored.front()
            && (self.stored_bytes > STORED_BYTES || is_safe(*place))
        {
            self.stored_bytes -= report.len();
            self.stored.pop_front();
        }
        before - self.stored.len()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Seq, ShardId};

    use super::*;

    fn at(seq: u64) -> FramePlace {
        FramePlace { shard: ShardId::default(), seq: Seq(seq) }
    }

    #[test]
    fn what_no_second_region_has_is_sent_by_the_next_start() {
        let mut kept = KeptReports::default();
        kept.add(["one", "two", "three"].map(Bytes::from));
        kept.sent(1, at(5));
        kept.sent(1, at(9));
        assert_eq!(kept.forget(|place| place.seq <= Seq(8)), 1);
        assert_eq!((kept.next_batch(), kept.count()), (vec![Bytes::from("three")], 2));
        let saved = Bytes::from(kept.saved());
        assert_eq!(KeptReports::of_saved(saved.clone()).next_batch(), ["two", "three"]);
        for cut in 0..saved.len() {
            assert_eq!(KeptReports::of_saved(saved.slice(..cut)).unsent(), usize::from(cut >= 7), "{cut}");
        }
    }

    #[test]
    fn a_saved_reading_keeps_its_time_and_yields_to_later_looks() {
        let reading = |seq| {
            let frame = Some(Frame::Readings(v1::ShardReadings { seq, at_ms: 5, ..Default::default() }));
            Bytes::from(v1::UsageFrame { frame }.encode_to_vec())
        };
        let mut kept = KeptReports::default();
        kept.add([reading(9)]);
        assert_eq!(kept.next_batch(), [reading(9)]);
        assert_eq!(KeptReports::of_saved(kept.saved().into()).next_batch(), [reading(0)]);
    }

    #[test]
    fn golden_saved_reports() {
        let mut kept = KeptReports::default();
        kept.add(["one", "three"].map(Bytes::from));
        assert_eq!(kept.saved(), b"\x03\0\0\0one\x05\0\0\0three");
    }

    #[test]
    fn only_what_is_stored_goes_for_want_of_room() {
        let mut kept = KeptReports::default();
        kept.add(std::iter::repeat_n(Bytes::from(vec![1; STORED_BYTES / 4]), 12));
        kept.sent(6, at(1));
        assert_eq!((kept.forget(|_| false), kept.unsent(), kept.count()), (2, 6, 10));
    }
}
