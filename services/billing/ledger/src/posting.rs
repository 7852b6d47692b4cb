//! Collects one frame's usage by tenant before it is posted to the accounts.

use std::ops::AddAssign;

use meridian_rating::{Counted, Day};
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::events::{AdjustmentReason, FramePosition, LedgerEvent, UsageAdded, UsageSource, Watcher};
use crate::sums::{Flow, Level};
use crate::time::{MAX_CLOCK_JUMP_MS, after};

/// The times at which a frame's usage is recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timing {
    /// The start of the usage window that receives the frame's ingress, egress, transfer and requests.
    pub window: Timestamp,
    /// When the frame's changes to stored bytes and stream counts take effect.
    pub at: Timestamp,
    pub current_window: Timestamp,
    /// Usage windows that end by this time are sealed, so their totals are final.
    pub sealed_through: Timestamp,
    /// Why the frame's usage is recorded at the current time instead of its reported time. `None` if the reported time
    /// is used.
    pub moved_reason: Option<AdjustmentReason>,
    /// The adjustment reason to use if the frame's usage window is already sealed.
    pub late_reason: AdjustmentReason,
}

pub(crate) struct Posting<'a, 'w> {
    pub frame: FramePosition,
    pub timing: Timing,
    /// The day that contains the frame's usage window.
    pub day: Day,
    pub flows: Vec<(TenantId, [Counted; 4])>,
    pub levels: Vec<((TenantId, Timestamp), [i128; 2])>,
    pub watcher: &'a mut Watcher<'w>,
}

impl<'a, 'w> Posting<'a, 'w> {
    pub fn new(frame: FramePosition, timing: Timing, watcher: &'a mut Watcher<'w>) -> Self {
        Self { frame, timing, day: Day::of(timing.window), flows: Vec::new(), levels: Vec::new(), watcher }
    }

    pub fn add_flow(
        &mut self,
        (tenant, stream): (TenantId, Option<StreamId>),
        flow: Flow,
        counted: u64,
        source: UsageSource,
    ) {
        if counted == 0 {
            return;
        }
        accumulate(&mut self.flows, tenant, flow as usize, counted.into());
        let (frame, window, day, meter) =
            (self.frame, self.timing.window, self.day, Flow::METERS[flow as usize]);
        let counted = counted.into();
        self.watcher.notify(|| {
            LedgerEvent::Added(UsageAdded { frame, tenant, stream, meter, window, day, counted, source })
        });
    }

    /// Returns when a change of stored bytes or stream count takes effect. A change reported more than
    /// [`MAX_CLOCK_JUMP_MS`] before the last sealed window is moved to the end of that window.
    pub fn effective_time(&self, at: Timestamp) -> Timestamp {
        if after(at, MAX_CLOCK_JUMP_MS) < self.timing.sealed_through {
            self.timing.sealed_through
        } else {
            at
        }
    }

    pub fn add_level_change(&mut self, tenant: TenantId, level: Level, change: i128, at: Timestamp) {
        accumulate(&mut self.levels, (tenant, at), level as usize, change);
    }
}

/// Adds `delta` to the last row if it has the same key, or else starts a new row. Checking only the last row suffices
/// because a tenant's streams are usually adjacent in a frame.
fn accumulate<K: Eq, T: AddAssign + Copy + Default, const N: usize>(
    rows: &mut Vec<(K, [T; N])>,
    key: K,
    index: usize,
    delta: T,
) {
    match rows.last_mut() {
        Some((last, sums)) if *last == key => sums[index] += delta,
        _ => {
            let mut sums = [T::default(); N];
            sums[index] = delta;
            rows.push((key, sums));
        }
    }
}

/// Sorts rows by key and sums those with equal keys.
pub(crate) fn merge_rows<K: Ord + Copy, T: AddAssign + Copy, const N: usize>(
    mut rows: Vec<(K, [T; N])>,
) -> Vec<(K, [T; N])> {
    rows.sort_unstable_by_key(|(key, _)| *key);
    rows.dedup_by(|(key, delta), (previous_key, sums)| {
        if key == previous_key {
            sums.iter_mut().zip(delta).for_each(|(sum, delta)| *sum += *delta);
        }
        key == previous_key
    });
    rows
}
