//! Sums a tenant's usage. Counters, such as ingress bytes, are added up. Gauges, such as stored bytes, are integrated
//! over time.

use meridian_rating::{Meter, UsageQuantity};
use meridian_types::Timestamp;

use crate::codec::persist_struct;
use crate::time::SECOND_MS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CounterMeter {
    Ingress,
    Egress,
    Transfer,
    Requests,
}

impl CounterMeter {
    /// The meter of each kind of summed usage, indexed by `CounterMeter as usize`.
    pub const METERS: [Meter; 4] = [Meter::Ingress, Meter::Egress, Meter::Transfer, Meter::Requests];
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum GaugeMeter {
    Storage,
    Streams,
    TieredStorage,
}

/// A value for each gauge, indexed by [`GaugeMeter`].
pub(crate) type GaugeValues = [i128; GaugeMeter::METERS.len()];

impl GaugeMeter {
    /// The meter of each kind of usage that accrues over time, indexed by `GaugeMeter as usize`.
    pub const METERS: [Meter; 3] = [Meter::Storage, Meter::Streams, Meter::TieredStorage];
    /// The gauges of stored bytes. Each byte counts in only one of them.
    pub const STORED_BYTES: [Self; 2] = [Self::Storage, Self::TieredStorage];
}

/// Accumulates changes to stored bytes or a stream count, so that the integral over time can be computed without
/// storing each change. For an integral that ends at time `until`, a change of `d` at time `t` adds `d × (until − t)`.
/// Changes may arrive in any order.
///
/// Arithmetic wraps modulo 2^128, so every result that fits in 128 bits is exact even if an intermediate value
/// overflows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct GaugeChanges {
    /// The sum of the changes.
    pub net_change: i128,
    /// The sum of `change × Unix time in seconds` over all changes, from which the gauge's integral over time is
    /// computed.
    time_weighted_sum: i128,
}

persist_struct!(GaugeChanges { net_change, time_weighted_sum });

fn unix_seconds(time: Timestamp) -> i128 {
    i128::from(time.0 / SECOND_MS)
}

impl GaugeChanges {
    pub fn new(change: i128, at: Timestamp) -> Self {
        Self { net_change: change, time_weighted_sum: change.wrapping_mul(unix_seconds(at)) }
    }

    pub fn add(&mut self, other: Self) {
        self.net_change = self.net_change.wrapping_add(other.net_change);
        self.time_weighted_sum = self.time_weighted_sum.wrapping_add(other.time_weighted_sum);
    }

    /// Returns the integral over `from..until` of a value that starts at `level` and then undergoes these changes. No
    /// change may be later than `until`.
    pub fn integrate_over_time(self, level: i128, from: Timestamp, until: Timestamp) -> UsageQuantity {
        if until <= from {
            return 0;
        }
        let baseline_integral = level.wrapping_mul(unix_seconds(until) - unix_seconds(from));
        let change_integral =
            self.net_change.wrapping_mul(unix_seconds(until)).wrapping_sub(self.time_weighted_sum);
        UsageQuantity::try_from(baseline_integral.wrapping_add(change_integral)).unwrap_or(0)
    }
}

/// A tenant's summed usage, and its changes in stored bytes and stream count, in one usage window or day.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct UsageSums {
    /// Totals of ingress, egress, transfer and requests, indexed by [`CounterMeter`]. They sum 64-bit values, so they cannot
    /// overflow in practice.
    pub counter_totals: [UsageQuantity; 4],
    /// Changes in stored bytes and stream count, indexed by [`GaugeMeter`].
    pub gauge_changes: [GaugeChanges; GaugeMeter::METERS.len()],
}

persist_struct!(UsageSums { counter_totals, gauge_changes });

impl UsageSums {
    pub fn add(&mut self, other: &Self) {
        self.counter_totals.iter_mut().zip(other.counter_totals).for_each(|(sum, delta)| *sum += delta);
        self.gauge_changes
            .iter_mut()
            .zip(other.gauge_changes)
            .for_each(|(changes, delta)| changes.add(delta));
    }

    /// Returns the usage between `from` and `until`. `levels` holds the stored bytes and stream count at `from`, and is
    /// updated to their values at `until`.
    pub fn usage_between(
        &self,
        levels: &mut GaugeValues,
        from: Timestamp,
        until: Timestamp,
    ) -> impl Iterator<Item = (Meter, UsageQuantity)> + use<> {
        let integrals: [UsageQuantity; GaugeMeter::METERS.len()] = std::array::from_fn(|level| {
            self.gauge_changes[level].integrate_over_time(levels[level], from, until)
        });
        levels.iter_mut().zip(self.gauge_changes).for_each(|(level, changes)| *level += changes.net_change);
        CounterMeter::METERS
            .into_iter()
            .zip(self.counter_totals)
            .chain(GaugeMeter::METERS.into_iter().zip(integrals))
    }
}

/// Converts to `i128`, saturating on overflow.
pub(crate) fn saturating_to_i128(counted: UsageQuantity) -> i128 {
    i128::try_from(counted).unwrap_or(i128::MAX)
}

/// Returns the value for `key` in a short sorted list, inserting a default if it is missing. A list is used because it
/// needs a tenth of a map's memory.
pub(crate) fn sorted_list_entry_or_default<K: Ord, V: Default>(list: &mut Vec<(K, V)>, key: K) -> &mut V {
    let search_result = match list.last() {
        Some((last_key, _)) if *last_key == key => Ok(list.len() - 1),
        _ => list.binary_search_by(|(entry_key, _)| entry_key.cmp(&key)),
    };
    let index = search_result.unwrap_or_else(|index| {
        list.reserve_exact(if list.len() < list.capacity() { 0 } else { 1 + list.len() / 4 });
        list.insert(index, (key, V::default()));
        index
    });
    &mut list[index].1
}
