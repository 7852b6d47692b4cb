//! Decides how a read of a lane fills gaps (events that this region lacks). Finds each gap, and chooses another region
//! from which to fetch its events. Performs no I/O.

use meridian_storage::index::TransactionStatus;
use meridian_types::{Offset, RegionName};

use crate::lane_read::LaneBatch;
use crate::remote_ranges::RemoteOffsetRange;

/// How a reader treats transactions and gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Kafka's `read_uncommitted`: the outcome of a transaction does not matter.
    Uncommitted,
    /// Kafka's `read_committed`. A batch whose transaction outcome this region does not know is still returned if no
    /// other region knows the outcome either.
    Committed,
    /// Native subscriptions: a batch whose transaction outcome is unknown counts as a gap. A failed fetch is also
    /// reported as a gap instead of being retried.
    Subscription,
}

/// Offsets, starting at the reader's position, that this region cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalGap {
    /// The first offset after the gap.
    pub end_offset: Offset,
    /// The lane's end in this region when the gap was found.
    pub lane_end_offset: Offset,
    /// Whether the gap ends with batches that this region stores but whose transaction outcome it does not know.
    pub has_unknown_transaction_outcome: bool,
}

/// Truncates `batches` at the first gap that follows a readable batch. If the read starts in a gap at `from`, returns
/// that gap.
pub(crate) fn split_at_gap(
    batches: &mut Vec<LaneBatch>,
    from: Offset,
    lane_end_offset: Offset,
    read_mode: ReadMode,
) -> Option<LocalGap> {
    let has_unknown_outcome = |batch: &LaneBatch| {
        read_mode != ReadMode::Uncommitted && batch.transaction_status == TransactionStatus::Unknown
    };
    batches.retain(|batch| batch.next_offset() > from);
    let starts_gap = |pair: &[LaneBatch]| {
        pair[1].previous_end() > pair[0].next_offset()
            || (has_unknown_outcome(&pair[1]) && !has_unknown_outcome(&pair[0]))
    };
    if let Some(last) = batches.windows(2).position(starts_gap) {
        batches.truncate(last + 1);
    }
    let first_offset = batches.first()?.previous_end();
    match batches.iter().take_while(|batch| has_unknown_outcome(batch)).last() {
        Some(last) if first_offset <= from || read_mode == ReadMode::Subscription => Some(LocalGap {
            end_offset: last.next_offset(),
            lane_end_offset,
            has_unknown_transaction_outcome: true,
        }),
        _ => (first_offset > from).then_some(LocalGap {
            end_offset: first_offset,
            lane_end_offset,
            has_unknown_transaction_outcome: false,
        }),
    }
}

/// The reader's next step when no other region has returned the requested offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum GapFallback {
    /// The reader is told that events resume at this offset.
    SkipTo(Offset),
    /// The reader gets the batches that the local region stores.
    ReadLocalBatches,
    /// A fetch from the named region failed and must be retried. The events count as lost only once that region no
    /// longer reports having them.
    RetryFetchFrom(RegionName),
}

/// The state of a search for another region that can serve the first missing offset of a [`LocalGap`].
pub(crate) struct GapSearch {
    read_offset: Offset,
    gap: LocalGap,
    mode: ReadMode,
    /// The lowest offset after `read_offset` that some region is known to serve.
    resume_offset: Offset,
    failed_region: Option<RegionName>,
}

impl GapSearch {
    pub fn new(read_offset: Offset, gap: LocalGap, read_mode: ReadMode) -> Self {
        debug_assert!(read_offset < gap.end_offset, "a gap ends after the reader's position");
        Self { read_offset, gap, mode: read_mode, resume_offset: gap.end_offset, failed_region: None }
    }

    /// Returns whether to fetch the missing offset from the node that stores `remote_range`. Trimmed offsets are never
    /// fetched, even if that node still has them.
    pub fn should_fetch(&mut self, remote_range: &RemoteOffsetRange, first_untrimmed: Offset) -> bool {
        let first_offset = remote_range.start_offset.max(first_untrimmed).max(self.read_offset);
        if first_offset > self.read_offset && first_offset < remote_range.end_offset {
            self.resume_offset = self.resume_offset.min(first_offset);
        }
        first_offset == self.read_offset && first_offset < remote_range.end_offset
    }

    /// Truncates the fetched `batches` to those that fill the gap. Returns whether any usable batches remain.
    pub fn accept_batches(&mut self, batches: &mut Vec<LaneBatch>) -> bool {
        let needs_transaction_outcome =
            self.gap.has_unknown_transaction_outcome || self.mode == ReadMode::Subscription;
        let read_mode =
            if needs_transaction_outcome { ReadMode::Subscription } else { ReadMode::Uncommitted };
        if let Some(remote_gap) = split_at_gap(batches, self.read_offset, self.gap.lane_end_offset, read_mode)
        {
            self.resume_offset = self.resume_offset.min(remote_gap.end_offset);
            return false;
        }
        let is_usable = |batch: &&LaneBatch| {
            batch.previous_end() < self.gap.end_offset
                && !(needs_transaction_outcome && batch.transaction_status == TransactionStatus::Open)
        };
        let usable_batch_count = batches.iter().take_while(is_usable).count();
        batches.truncate(usable_batch_count);
        usable_batch_count > 0
    }

    pub fn record_failure(&mut self, remote_range: &RemoteOffsetRange) {
        self.failed_region = Some(remote_range.region.clone());
    }

    pub fn finish(self) -> GapFallback {
        debug_assert!(
            self.read_offset < self.resume_offset && self.resume_offset <= self.gap.end_offset,
            "a skip advances the reader, but not beyond the gap"
        );
        match (self.mode, self.failed_region) {
            (ReadMode::Subscription, _) if self.resume_offset < self.gap.end_offset => {
                GapFallback::SkipTo(self.resume_offset)
            }
            // Read locally again, because a transaction's outcome may have arrived since the gap was found.
            (ReadMode::Subscription, _) => GapFallback::ReadLocalBatches,
            (_, Some(region)) => GapFallback::RetryFetchFrom(region),
            (_, None) if self.gap.has_unknown_transaction_outcome => GapFallback::ReadLocalBatches,
            (_, None) => GapFallback::SkipTo(self.resume_offset),
        }
    }
}

#[cfg(test)]
#[path = "gap_search_tests.rs"]
mod tests;
