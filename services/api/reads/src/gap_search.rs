//! Finds the gaps that a lane read reaches, and chooses the region that fills each. Performs no I/O.

use meridian_storage::index::TransactionStatus;
use meridian_types::{Offset, RegionName};

use crate::lane_read::LaneBatch;
use crate::remote_ranges::RemoteRange;

/// How a reader treats transactions and gaps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReadMode {
    /// Kafka's `read_uncommitted`: the outcome of a transaction does not matter.
    Uncommitted,
    /// Kafka's `read_committed`: a batch with an unknown outcome is still returned if no other region knows more.
    Committed,
    /// Subscriptions: a batch with an unknown outcome is a gap, and a failed fetch is reported as a gap instead of being retried.
    Subscription,
}

/// Offsets, starting at the reader's position, that this region cannot serve.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalGap {
    /// The first offset after the gap.
    pub next: Offset,
    /// The lane's end in this region when the gap was found.
    pub lane_end: Offset,
    /// Whether the gap ends with batches that this region stores but whose transaction outcome it does not know.
    pub is_undecided: bool,
}

/// Truncates a read before the first gap that follows readable batches, and returns the gap at `from`, if there is one.
pub(crate) fn split_at_gap(
    batches: &mut Vec<LaneBatch>,
    from: Offset,
    lane_end: Offset,
    mode: ReadMode,
) -> Option<LocalGap> {
    let is_unknown =
        |batch: &LaneBatch| mode != ReadMode::Uncommitted && batch.fate == TransactionStatus::Unknown;
    batches.retain(|batch| batch.next() > from);
    let is_break =
        |pair: &[LaneBatch]| pair[1].base > pair[0].next() || (is_unknown(&pair[1]) && !is_unknown(&pair[0]));
    if let Some(last) = batches.windows(2).position(is_break) {
        batches.truncate(last + 1);
    }
    let first = batches.first()?.base;
    match batches.iter().take_while(|batch| is_unknown(batch)).last() {
        Some(last) if first <= from || mode == ReadMode::Subscription => {
            Some(LocalGap { next: last.next(), lane_end, is_undecided: true })
        }
        _ => (first > from).then_some(LocalGap { next: first, lane_end, is_undecided: false }),
    }
}

/// The next step after no other region has returned the requested offset.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fallback {
    /// The reader is told that events resume at this offset.
    SkipTo(Offset),
    /// The reader gets what this region has.
    ReadLocal,
    /// A fetch from this region failed. The events count as lost only once the region stops listing them.
    Retry(RegionName),
}

/// The search of other regions for the first offset of a [`LocalGap`].
pub(crate) struct GapSearch {
    from: Offset,
    gap: LocalGap,
    mode: ReadMode,
    /// The lowest offset after `read_offset` that some region is known to serve.
    resume_at: Offset,
    failed_region: Option<RegionName>,
}

impl GapSearch {
    pub fn new(from: Offset, gap: LocalGap, mode: ReadMode) -> Self {
        Self { from, gap, mode, resume_at: gap.next, failed_region: None }
    }

    /// Returns whether to fetch the missing offset from the node that stores `remote_range`. Trimmed offsets are never
    /// fetched, even if that node still has them.
    pub fn should_fetch(&mut self, holding: &RemoteRange, first_untrimmed: Offset) -> bool {
        let first = holding.start.max(first_untrimmed).max(self.from);
        if first > self.from && first < holding.end {
            self.resume_at = self.resume_at.min(first);
        }
        first == self.from && first < holding.end
    }

    /// Truncates a fetch to the batches that fill the gap, and returns whether any are left.
    pub fn accept(&mut self, batches: &mut Vec<LaneBatch>) -> bool {
        let needs_outcome = self.gap.is_undecided || self.mode == ReadMode::Subscription;
        let mode = if needs_outcome { ReadMode::Subscription } else { ReadMode::Uncommitted };
        if let Some(remote_gap) = split_at_gap(batches, self.from, self.gap.lane_end, mode) {
            self.resume_at = self.resume_at.min(remote_gap.next);
            return false;
        }
        let is_usable = |batch: &&LaneBatch| {
            batch.base < self.gap.next && !(needs_outcome && batch.fate == TransactionStatus::Open)
        };
        let usable = batches.iter().take_while(is_usable).count();
        batches.truncate(usable);
        usable > 0
    }

    pub fn record_failure(&mut self, holding: &RemoteRange) {
        self.failed_region = Some(holding.region.clone());
    }

    pub fn finish(self) -> Fallback {
        match (self.mode, self.failed_region) {
            (ReadMode::Subscription, _) if self.resume_at < self.gap.next => Fallback::SkipTo(self.resume_at),
            // Read locally again, because a transaction's outcome may have arrived since the gap was found.
            (ReadMode::Subscription, _) => Fallback::ReadLocal,
            (_, Some(region)) => Fallback::Retry(region),
            (_, None) if self.gap.is_undecided => Fallback::ReadLocal,
            (_, None) => Fallback::SkipTo(self.resume_at),
        }
    }
}

#[cfg(test)]
#[path = "gap_search_tests.rs"]
mod tests;
