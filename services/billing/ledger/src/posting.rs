//! Adds up the usage in one usage frame per tenant, so that the sums can be added to the tenants' totals in the ledger.

use std::ops::AddAssign;

use meridian_rating::{Day, UsageQuantity};
use meridian_types::{StreamId, TenantId, Timestamp};

use crate::events::{
    AdjustmentReason, LedgerEvent, LedgerWatcher, UsageAdded, UsageFramePosition, UsageSource,
};
use crate::sums::{CounterMeter, GaugeMeter, GaugeValues};
use crate::time::{MAX_CLOCK_JUMP_MS, add_ms};

/// The times at which a frame's usage is recorded.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UsageRecordingTimes {
    /// The start of the usage window that receives the frame's ingress, egress, transfer and requests.
    pub window_start: Timestamp,
    /// When the frame's changes to stored bytes and stream counts take effect.
    pub gauge_change_at: Timestamp,
    pub current_window_start: Timestamp,
    /// Usage windows that end by this time are sealed, so their totals are final.
    pub sealed_through: Timestamp,
    /// Why the frame's usage is recorded at the current time instead of its reported time. `None` if the reported time
    /// is used.
    pub time_override_reason: Option<AdjustmentReason>,
    /// The adjustment reason to use if the frame's usage window is already sealed.
    pub reason_if_window_sealed: AdjustmentReason,
}

pub(crate) struct FrameUsageCollector<'a, 'w> {
    pub frame: UsageFramePosition,
    pub recording_times: UsageRecordingTimes,
    /// The day that contains the frame's usage window.
    pub day: Day,
    pub counter_totals: Vec<(TenantId, [UsageQuantity; 4])>,
    pub gauge_changes: Vec<((TenantId, Timestamp), GaugeValues)>,
    pub watcher: &'a mut LedgerWatcher<'w>,
}

impl<'a, 'w> FrameUsageCollector<'a, 'w> {
    pub fn new(
        frame: UsageFramePosition,
        recording_times: UsageRecordingTimes,
        watcher: &'a mut LedgerWatcher<'w>,
    ) -> Self {
        Self {
            frame,
            recording_times,
            day: Day::of(recording_times.window_start),
            counter_totals: Vec::new(),
            gauge_changes: Vec::new(),
            watcher,
        }
    }

    pub fn add_counter_usage(
        &mut self,
        (tenant, stream): (TenantId, Option<StreamId>),
        flow: CounterMeter,
        quantity: u64,
        source: UsageSource,
    ) {
        if quantity == 0 {
            return;
        }
        add_to_keyed_sums(&mut self.counter_totals, tenant, flow as usize, quantity.into());
        let (frame, window_start, day, meter) =
            (self.frame, self.recording_times.window_start, self.day, CounterMeter::METERS[flow as usize]);
        let quantity = quantity.into();
        self.watcher.notify(|| {
            LedgerEvent::UsageAdded(UsageAdded {
                frame,
                tenant,
                stream,
                meter,
                window_start,
                day,
                quantity,
                source,
            })
        });
    }

    /// Returns when a change of stored bytes or stream count takes effect. A change dated more than
    /// [`MAX_CLOCK_JUMP_MS`] before `sealed_through` is moved to `sealed_through`.
    pub fn effective_time(&self, reported_at: Timestamp) -> Timestamp {
        if add_ms(reported_at, MAX_CLOCK_JUMP_MS) < self.recording_times.sealed_through {
            self.recording_times.sealed_through
        } else {
            reported_at
        }
    }

    pub fn add_gauge_change(
        &mut self,
        tenant: TenantId,
        level: GaugeMeter,
        change: i128,
        reported_at: Timestamp,
    ) {
        add_to_keyed_sums(&mut self.gauge_changes, (tenant, reported_at), level as usize, change);
    }
}

/// Adds `delta` to the last entry of `rows` if that entry has `key`, or else appends a new entry. Checking only the
/// last entry suffices because a tenant's streams are usually adjacent in a usage frame.
fn add_to_keyed_sums<K: Eq, T: AddAssign + Copy + Default, const N: usize>(
    rows: &mut Vec<(K, [T; N])>,
    key: K,
    sum_index: usize,
    delta: T,
) {
    match rows.last_mut() {
        Some((last_key, sums)) if *last_key == key => sums[sum_index] += delta,
        _ => {
            let mut sums = [T::default(); N];
            sums[sum_index] = delta;
            rows.push((key, sums));
        }
    }
}

/// Sorts rows by key and sums those with equal keys.
pub(crate) fn sum_rows_by_key<K: Ord + Copy, T: AddAssign + Copy, const N: usize>(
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
