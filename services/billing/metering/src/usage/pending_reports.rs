//! Protects a node's usage reports against the loss of its region, by keeping each report until a second region has
//! mirrored it. Performs no I/O.
//!
//! A lost shard reading can be recreated by scanning the shard again, but a gateway report cannot, so reports are
//! resent if the region may have lost them. Shard readings taken at shutdown are retained too, because a later scan
//! would attribute their usage to the wrong time.

use std::collections::VecDeque;

use bytes::{Buf as _, BufMut as _, Bytes};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::usage::writing::frames_for_next_batch;
use meridian_gateway::publish::durability::FramePosition;

/// Maximum bytes of usage reports kept in memory until another region has mirrored them. Above this limit, the oldest
/// reports are evicted from memory. An evicted report is lost only if this region loses its disks before the report is
/// mirrored.
const MAX_UNMIRRORED_REPORT_BYTES: usize = 8 << 20;

/// If a saved report holds a shard's readings, sets its seq to 0 so that the stored-bytes value of any other reading
/// takes precedence. After a restore the shard's log may be shorter, so newer readings may have lower seqs.
fn zero_seq_in_shard_readings(report: Bytes) -> Bytes {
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
pub(super) struct PendingUsageReports {
    unsent_reports: VecDeque<Bytes>,
    unmirrored_reports: VecDeque<(FramePosition, Bytes)>,
    unmirrored_bytes: usize,
}

impl PendingUsageReports {
    /// Decodes the output of [`PendingUsageReports::encode`] as unsent reports. A truncated last report is ignored.
    pub fn decode(mut file_bytes: Bytes) -> Self {
        let read_next_report = || {
            let length = usize::try_from(file_bytes.try_get_u32_le().ok()?).ok()?;
            (1..=file_bytes.len()).contains(&length).then(|| file_bytes.split_to(length))
        };
        Self {
            unsent_reports: std::iter::from_fn(read_next_report).map(zero_seq_in_shard_readings).collect(),
            ..Self::default()
        }
    }

    /// Encodes all reports, oldest first. Each is a little-endian `u32` length followed by a `UsageFrame`.
    pub fn encode(&self) -> Vec<u8> {
        let mut file_bytes = Vec::new();
        for report in self.unmirrored_reports.iter().map(|(_, report)| report).chain(&self.unsent_reports) {
            file_bytes.put_u32_le(u32::try_from(report.len()).unwrap_or(u32::MAX));
            file_bytes.put_slice(report);
        }
        file_bytes
    }

    /// Queues reports to be sent.
    pub fn add(&mut self, reports: impl IntoIterator<Item = Bytes>) {
        self.unsent_reports.extend(reports);
    }

    pub fn unsent_count(&self) -> usize {
        self.unsent_reports.len()
    }

    /// Returns the number of reports that are unsent, or written but not yet mirrored to a second region.
    pub fn count(&self) -> usize {
        self.unsent_reports.len() + self.unmirrored_reports.len()
    }

    /// Returns the oldest unsent reports that fit in one batch.
    pub fn next_batch(&self) -> Vec<Bytes> {
        frames_for_next_batch(&self.unsent_reports)
    }

    /// Records that the oldest `count` unsent reports are stored at `position`.
    pub fn mark_sent(&mut self, count: usize, position: FramePosition) {
        for report in self.unsent_reports.drain(..count.min(self.unsent_reports.len())) {
            self.unmirrored_bytes += report.len();
            self.unmirrored_reports.push_back((position, report));
        }
    }

    /// Drops written reports, oldest first, while the oldest is mirrored in a second region or the reports' total size
    /// exceeds `MAX_UNMIRRORED_REPORT_BYTES`. Returns the number of reports dropped.
    pub fn prune_mirrored_or_excess_reports(&mut self, is_mirrored: impl Fn(FramePosition) -> bool) -> usize {
        let count_before = self.unmirrored_reports.len();
        while let Some((position, report)) = self.unmirrored_reports.front()
            && (self.unmirrored_bytes > MAX_UNMIRRORED_REPORT_BYTES || is_mirrored(*position))
        {
            self.unmirrored_bytes -= report.len();
            self.unmirrored_reports.pop_front();
        }
        count_before - self.unmirrored_reports.len()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{Seq, ShardId};

    use super::*;

    fn position_at(seq: u64) -> FramePosition {
        FramePosition { shard: ShardId::default(), seq: Seq(seq), shard_era: None, tenant_and_hlc: None }
    }

    #[test]
    fn resends_unmirrored_reports_after_restart() {
        let mut pending = PendingUsageReports::default();
        pending.add(["one", "two", "three"].map(Bytes::from));
        pending.mark_sent(1, position_at(5));
        pending.mark_sent(1, position_at(9));
        assert_eq!(pending.prune_mirrored_or_excess_reports(|position| position.seq <= Seq(8)), 1);
        assert_eq!((pending.next_batch(), pending.count()), (vec![Bytes::from("three")], 2));
        let file_bytes = Bytes::from(pending.encode());
        assert_eq!(PendingUsageReports::decode(file_bytes.clone()).next_batch(), ["two", "three"]);
        for truncated_len in 0..file_bytes.len() {
            assert_eq!(
                PendingUsageReports::decode(file_bytes.slice(..truncated_len)).unsent_count(),
                usize::from(truncated_len >= 7),
                "{truncated_len}"
            );
        }
    }

    #[test]
    fn saved_shard_reading_keeps_timestamp_but_clears_seq() {
        let encode_reading = |seq| {
            let frame = Some(Frame::Readings(v1::ShardReadings { seq, at_ms: 5, ..Default::default() }));
            Bytes::from(v1::UsageFrame { frame }.encode_to_vec())
        };
        let mut pending = PendingUsageReports::default();
        pending.add([encode_reading(9)]);
        assert_eq!(pending.next_batch(), [encode_reading(9)]);
        assert_eq!(PendingUsageReports::decode(pending.encode().into()).next_batch(), [encode_reading(0)]);
    }

    #[test]
    fn saved_reports_encoding_is_stable() {
        let mut pending = PendingUsageReports::default();
        pending.add(["one", "three"].map(Bytes::from));
        assert_eq!(pending.encode(), b"\x03\0\0\0one\x05\0\0\0three");
    }

    #[test]
    fn size_limit_evicts_only_stored_reports() {
        let mut pending = PendingUsageReports::default();
        pending.add(std::iter::repeat_n(Bytes::from(vec![1; MAX_UNMIRRORED_REPORT_BYTES / 4]), 12));
        pending.mark_sent(6, position_at(1));
        assert_eq!(
            (pending.prune_mirrored_or_excess_reports(|_| false), pending.unsent_count(), pending.count()),
            (2, 6, 10)
        );
    }
}
