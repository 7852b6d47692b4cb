//! What one frame adds, gathered by tenant before it goes into the accounts.

use std::ops::AddAssign;

use meridian_rating::{Counted, Day};
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::booked::{Added, AdjustmentReason, Booked, FrameAt, Source, Watcher};
use crate::sums::{Flow, Level};
use crate::time::{LEAP, after};

/// Where in time a frame's usage goes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Dating {
    /// The window of its flows.
    pub window: Timestamp,
    /// When its levels change.
    pub at: Timestamp,
    /// The region's present window.
    pub booked: Timestamp,
    /// The windows that end by then are sealed.
    pub sealed: Timestamp,
    /// Why it is not booked when it claims to be.
    pub moved: Option<AdjustmentReason>,
    /// Why it is an adjustment, if its window is sealed.
    pub late: AdjustmentReason,
}

pub(crate) struct Posting<'a, 'w> {
    pub frame: FrameAt,
    pub dating: Dating,
    /// That of the window.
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

    /// When a level changes that claims to at `at`: no change reaches back further than a [`LEAP`].
    pub fn reach(&self, at: Timestamp) -> Timestamp {
        if after(at, LEAP) < self.dating.sealed { self.dating.sealed } else { at }
    }

    pub fn level(&mut self, tenant: TenantId, level: Level, change: i128, at: Timestamp) {
        note(&mut self.levels, (tenant, at), level as usize, change);
    }
}

/// Adds to the last row, or begins one: a frame mostly has a tenant's streams side by side.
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

/// One row of each key, in their order.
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
