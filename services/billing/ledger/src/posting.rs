//! Collects one frame's usage by tenant before it is posted to the accounts.

use std::ops::AddAssign;

use meridian_rating::{Counted, Day};
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::booked::{Added, AdjustmentReason, Booked, FrameAt, Source, Watcher};
use crate::sums::{Flow, Level};
use crate::time::{LEAP, after};

/// The times at which a frame's usage is recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dating {
    /// The window that the frame's flows are added to.
    pub window: Timestamp,
    /// The time at which the frame's levels change.
    pub at: Timestamp,
    pub booked: Timestamp,
    /// Windows that end by this time are sealed.
    pub sealed: Timestamp,
    /// The reason that the frame is not recorded at its reported time, if any.
    pub moved: Option<AdjustmentReason>,
    /// The adjustment reason to use if the frame's window is sealed.
    pub late: AdjustmentReason,
}

pub(crate) struct Posting<'a, 'w> {
    pub frame: FrameAt,
    pub dating: Dating,
    /// The day that contains the window.
    pub day: Day,
    pub flows: Vec<(TenantId, [Counted; 4])>,
    pub levels: Vec<((TenantId, Timestamp), [i128; 2])>,
    pub watcher: &'a mut Watcher<'w>,
}

impl<'a, 'w> Posting<'a, 'w> {
    pub fn new(frame: FrameAt, dating: Dating, watcher: &'a mut Watcher<'w>) -> Self {
        Self { frame, dating, day: Day::of(dating.window), flows: Vec::new(), levels: Vec::new(), watcher }
    }

    pub fn flow(
        &mut self,
        (tenant, stream): (TenantId, Option<StreamId>),
        flow: Flow,
        counted: u64,
        source: Source,
    ) {
        if counted == 0 {
            return;
        }
        note(&mut self.flows, tenant, flow as usize, counted.into());
        let (frame, window, day, meter) =
            (self.frame, self.dating.window, self.day, Flow::METERS[flow as usize]);
        let counted = counted.into();
        self.watcher
            .tell(|| Booked::Added(Added { frame, tenant, stream, meter, window, day, counted, source }));
    }

    /// Returns when a level change reported for `at` takes effect. No change is backdated by more than
    /// [`MAX_CLOCK_JUMP_MS`].
    pub fn reach(&self, at: Timestamp) -> Timestamp {
        if after(at, LEAP) < self.dating.sealed { self.dating.sealed } else { at }
    }

    pub fn level(&mut self, tenant: TenantId, level: Level, change: i128, at: Timestamp) {
        note(&mut self.levels, (tenant, at), level as usize, change);
    }
}

/// Adds to the last row or starts a new one. A tenant's streams are usually adjacent in a frame.
fn note<K: Eq, T: AddAssign + Copy + Default, const N: usize>(
    rows: &mut Vec<(K, [T; N])>,
    key: K,
    place: usize,
    more: T,
) {
    match rows.last_mut() {
        Some((last, sums)) if *last == key => sums[place] += more,
        _ => {
            let mut sums = [T::default(); N];
            sums[place] = more;
            rows.push((key, sums));
        }
    }
}

/// Sorts rows by key and sums those with equal keys.
pub(crate) fn merged<K: Ord + Copy, T: AddAssign + Copy, const N: usize>(
    mut rows: Vec<(K, [T; N])>,
) -> Vec<(K, [T; N])> {
    rows.sort_unstable_by_key(|(key, _)| *key);
    rows.dedup_by(|(key, more), (kept, sums)| {
        if key == kept {
            sums.iter_mut().zip(more).for_each(|(sum, more)| *sum += *more);
        }
        key == kept
    });
    rows
}
