//! Tracks a region's usage per tenant. Daily totals are kept forever. The totals of a usage window are kept until that
//! window is sealed.
//!
//! A window is never reported twice: usage that arrives for a sealed window becomes an adjustment.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};
use std::io;

use meridian_rating::{Day, Meter, Month, UsageQuantity};
use meridian_types::{RegionId, TenantId, Timestamp};

use crate::archive::LedgerArchive;
use crate::archived::Archived;
use crate::codec::persist_struct;
use crate::events::{
    Adjustment, AdjustmentReason, LedgerEvent, LedgerWatcher, SealedUsage, UsageAdded, UsageFramePosition,
    UsageSource,
};
use crate::id_map::IdMap;
use crate::posting::{FrameUsageCollector, sum_rows_by_key};
use crate::sums::{
    CounterMeter, GaugeChanges, GaugeMeter, GaugeValues, UsageSums, saturating_to_i128,
    sorted_list_entry_or_default,
};
use crate::time::{MAX_CLOCK_JUMP_MS, SECOND_MS, UsageWindowSchedule, add_ms};

/// The maximum number of adjustments per month retained for display. All adjustments count towards usage.
const MAX_LISTED_ADJUSTMENTS_PER_MONTH: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq)]
struct TenantAccount {
    /// The tenant's current stored bytes and stream count, indexed by [`GaugeMeter`].
    current_gauge_values: GaugeValues,
    /// The usage sums for each day that had activity. For an archived month, holds only the usage that arrived after
    /// archiving.
    daily_sums: Vec<(Day, UsageSums)>,
    /// The newest archived month, and the list of all archived months. A month is listed again if its late usage is
    /// archived.
    archived_months: Option<(Month, Archived<Vec<ArchivedMonth>>)>,
}

#[derive(Clone, Debug, PartialEq)]
struct ArchivedMonth {
    month: Month,
    /// The month's net change in stored bytes and stream count, indexed by [`GaugeMeter`]. It spares a query for a
    /// later month from loading this month's `daily_sums`.
    net_gauge_changes: GaugeValues,
    daily_sums: Archived<Vec<(Day, UsageSums)>>,
}

impl TenantAccount {
    /// Moves the months before `end` to the archive. After an error, the account is unchanged.
    fn archive_before(&mut self, end: Month, archive: &LedgerArchive) -> io::Result<()> {
        let day_count = self.daily_sums.partition_point(|(day, _)| day.month() < end);
        if day_count == 0 {
            return Ok(());
        }
        let mut months = self.archived_months.as_ref().map(|(_, months)| months.load()).unwrap_or_default();
        for days in self.daily_sums[..day_count].chunk_by(|left, right| left.0.month() == right.0.month()) {
            let mut total = UsageSums::default();
            days.iter().for_each(|(_, sums)| total.add(sums));
            months.push(ArchivedMonth {
                month: days[0].0.month(),
                net_gauge_changes: total.gauge_changes.map(|changes| changes.net_change),
                daily_sums: Archived::store(archive, &days.to_vec())?,
            });
        }
        let newest_month = months.iter().map(|archived| archived.month).max().unwrap_or(end);
        self.archived_months = Some((newest_month, Archived::store(archive, &months)?));
        self.daily_sums = self.daily_sums[day_count..].to_vec();
        Ok(())
    }

    /// Returns an account that has the same usage in `month` as this one, without needing the archive.
    fn with_month_loaded(&self, month: Month) -> Cow<'_, Self> {
        let Some((_, months)) = self.archived_months.as_ref().filter(|(newest, _)| *newest >= month) else {
            return Cow::Borrowed(self);
        };
        let mut account = self.clone();
        for archived in months.load() {
            if archived.month == month {
                for (day, sums) in archived.daily_sums.load() {
                    sorted_list_entry_or_default(&mut account.daily_sums, day).add(&sums);
                }
            } else if archived.month > month {
                let levels = account.current_gauge_values.iter_mut();
                levels.zip(archived.net_gauge_changes).for_each(|(level, change)| *level -= change);
            }
        }
        Cow::Owned(account)
    }
}

/// A tenant's usage of one meter over an interval within one day.
struct IntervalUsage {
    tenant: TenantId,
    meter: Meter,
    start_time: Timestamp,
    end_time: Timestamp,
    quantity: UsageQuantity,
}

impl IntervalUsage {
    fn into_sealed(self, region: RegionId) -> SealedUsage {
        let Self { tenant, meter, start_time, end_time, quantity } = self;
        SealedUsage { region, tenant, meter, start_time, end_time, quantity }
    }

    /// Returns the `LedgerEvent::UsageAdded` event for this interval if its meter accrues over time (storage or
    /// streams). Returns `None` for other meters, whose events are emitted for the frames that report the usage.
    fn to_usage_added_event(
        &self,
        frame: UsageFramePosition,
        source: impl Fn(u64) -> UsageSource,
    ) -> Option<LedgerEvent> {
        GaugeMeter::METERS.contains(&self.meter).then(|| {
            LedgerEvent::UsageAdded(UsageAdded {
                frame,
                tenant: self.tenant,
                stream: None,
                meter: self.meter,
                window_start: self.start_time,
                day: Day::of(self.start_time),
                quantity: saturating_to_i128(self.quantity),
                source: source((self.end_time.0 - self.start_time.0) / SECOND_MS),
            })
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RegionUsageAccounts {
    /// The length of the usage windows, taken from the first seal frame.
    pub window_schedule: Option<UsageWindowSchedule>,
    /// Usage windows that end by this time have been sealed (made final) and reported. Never decreases.
    pub sealed_through: Timestamp,
    /// When any tenant's stored bytes or stream count last changed.
    gauge_meters_changed_at: Timestamp,
    tenants: IdMap<TenantId, TenantAccount>,
    /// Usage in windows that are not sealed yet. The key is any time within the window, because the window length is
    /// unknown before the first seal.
    open_windows: BTreeMap<Timestamp, IdMap<TenantId, UsageSums>>,
    pub adjustments: BTreeMap<Month, VecDeque<Adjustment>>,
}

impl RegionUsageAccounts {
    pub fn record_frame_usage(&mut self, posting: FrameUsageCollector<'_, '_>) {
        let FrameUsageCollector {
            frame,
            recording_times,
            day,
            counter_totals: flow_totals,
            gauge_changes,
            watcher,
        } = posting;
        let build_adjustment = |tenant, meter, window_start, quantity, reason: AdjustmentReason| Adjustment {
            frame,
            tenant,
            meter,
            window_start,
            recorded_in_window_start: recording_times.current_window_start,
            quantity,
            reason,
        };
        let reason =
            recording_times.time_override_reason.or((recording_times.window_start < self.sealed_through)
                .then_some(recording_times.reason_if_window_sealed));
        for (tenant, totals) in sum_rows_by_key(flow_totals) {
            let sums = UsageSums { counter_totals: totals, ..UsageSums::default() };
            sorted_list_entry_or_default(&mut self.tenants.entry(tenant).or_default().daily_sums, day)
                .add(&sums);
            let Some(reason) = reason else {
                self.open_windows
                    .entry(recording_times.window_start)
                    .or_default()
                    .entry(tenant)
                    .or_default()
                    .add(&sums);
                continue;
            };
            for (meter, quantity) in
                CounterMeter::METERS.into_iter().zip(totals).filter(|(_, quantity)| *quantity > 0)
            {
                self.record_adjustment(
                    build_adjustment(
                        tenant,
                        meter,
                        recording_times.window_start,
                        saturating_to_i128(quantity),
                        reason,
                    ),
                    watcher,
                );
            }
        }

        let mut corrections: BTreeMap<(TenantId, Meter, Day), (Timestamp, i128)> = BTreeMap::new();
        for ((tenant, change_time), changes) in sum_rows_by_key(gauge_changes) {
            self.apply_gauge_changes(tenant, change_time, changes);
            let mut span_start = change_time;
            while span_start < self.sealed_through {
                let day = Day::of(span_start);
                let span_end = day.end().min(self.sealed_through);
                for (meter, change) in
                    GaugeMeter::METERS.into_iter().zip(changes).filter(|(_, change)| *change != 0)
                {
                    let window_start = self.window_schedule.unwrap_or_default().window_start_of(span_start);
                    corrections.entry((tenant, meter, day)).or_insert((window_start, 0)).1 +=
                        change * i128::from((span_end.0 - span_start.0) / SECOND_MS);
                }
                span_start = span_end;
            }
        }
        for ((tenant, meter, day), (window_start, quantity)) in
            corrections.into_iter().filter(|(_, (_, sum))| *sum != 0)
        {
            let source = UsageSource::Correction;
            watcher.notify(|| {
                LedgerEvent::UsageAdded(UsageAdded {
                    frame,
                    tenant,
                    stream: None,
                    meter,
                    window_start,
                    day,
                    quantity,
                    source,
                })
            });
            self.record_adjustment(
                build_adjustment(
                    tenant,
                    meter,
                    window_start,
                    quantity,
                    recording_times.reason_if_window_sealed,
                ),
                watcher,
            );
        }
    }

    fn apply_gauge_changes(&mut self, tenant: TenantId, change_time: Timestamp, changes: GaugeValues) {
        let sums = UsageSums {
            gauge_changes: changes.map(|change| GaugeChanges::new(change, change_time)),
            ..UsageSums::default()
        };
        let account = self.tenants.entry(tenant).or_default();
        account.current_gauge_values.iter_mut().zip(changes).for_each(|(level, change)| *level += change);
        sorted_list_entry_or_default(&mut account.daily_sums, Day::of(change_time)).add(&sums);
        self.gauge_meters_changed_at = self.gauge_meters_changed_at.max(change_time);
        if change_time >= self.sealed_through {
            let window_start =
                self.window_schedule.map_or(change_time, |windows| windows.window_start_of(change_time));
            self.open_windows.entry(window_start).or_default().entry(tenant).or_default().add(&sums);
        }
    }

    fn record_adjustment(&mut self, adjustment: Adjustment, watcher: &mut LedgerWatcher<'_>) {
        watcher.notify(|| LedgerEvent::AdjustmentRecorded(adjustment.clone()));
        let month_adjustments = self.adjustments.entry(Month::of(adjustment.window_start)).or_default();
        if month_adjustments.len() == MAX_LISTED_ADJUSTMENTS_PER_MONTH {
            month_adjustments.pop_front();
        }
        month_adjustments.push_back(adjustment);
    }

    /// Seals the usage windows that end at or before `seal_through`, advancing by at most [`MAX_CLOCK_JUMP_MS`].
    /// Returns whether any window was sealed.
    pub fn seal_windows(
        &mut self,
        frame: UsageFramePosition,
        seal_through: Timestamp,
        watcher: &mut LedgerWatcher<'_>,
    ) -> bool {
        let seal_through = self
            .first_open_window()
            .map_or(seal_through, |span_start| seal_through.min(add_ms(span_start, MAX_CLOCK_JUMP_MS)));
        let seal_through = self.window_schedule.unwrap_or_default().window_start_of(seal_through);
        if seal_through <= self.sealed_through {
            return false;
        }
        if let Some(watcher) = &mut watcher.0 {
            self.for_each_unsealed_interval(seal_through, &mut |span| {
                span.to_usage_added_event(frame, |seconds| UsageSource::SealedAccrual { seconds })
                    .into_iter()
                    .for_each(&mut *watcher);
                watcher(LedgerEvent::WindowSealed(span.into_sealed(frame.origin.region)));
            });
        }
        self.open_windows = self.open_windows.split_off(&seal_through);
        self.sealed_through = seal_through;
        true
    }

    /// Reports the storage and stream usage accrued since the last sealed usage window.
    pub fn emit_unsealed_accrued_usage(
        &self,
        frame: UsageFramePosition,
        horizon: Timestamp,
        watcher: &mut dyn FnMut(LedgerEvent),
    ) {
        self.for_each_unsealed_interval(horizon, &mut |span| {
            span.to_usage_added_event(frame, |seconds| UsageSource::UnsealedAccrual { seconds })
                .into_iter()
                .for_each(&mut *watcher);
        });
    }

    /// Returns the usage of the open windows up to `horizon`, as if those windows were sealed.
    pub fn unsealed_usage(&self, region: RegionId, horizon: Timestamp) -> Vec<SealedUsage> {
        // Include the last window even if `horizon` is its very start.
        let window_grid = self.window_schedule.unwrap_or_default();
        let last_window = self.open_windows.keys().next_back().map(|time| window_grid.window_start_of(*time));
        let end = last_window.map_or(horizon, |start| horizon.max(add_ms(start, 1)));
        let mut usage = Vec::new();
        self.for_each_unsealed_interval(end, &mut |span| usage.push(span.into_sealed(region)));
        usage
    }

    /// Returns the start of the first open window that may have usage.
    fn first_open_window(&self) -> Option<Timestamp> {
        if self.sealed_through.0 > 0 {
            return (!self.tenants.is_empty()).then_some(self.sealed_through);
        }
        self.open_windows
            .keys()
            .next()
            .map(|first_time| self.window_schedule.unwrap_or_default().window_start_of(*first_time))
    }

    /// Returns the time up to which storage and stream usage has accrued at `now`. Stored bytes and stream counts do
    /// not change between that time and the end of its month.
    pub fn accrued_through(&self, now: Timestamp) -> Timestamp {
        let max_accrual_time =
            Month::of(add_ms(self.first_open_window().unwrap_or(now), MAX_CLOCK_JUMP_MS)).end();
        now.max(self.sealed_through).max(self.gauge_meters_changed_at).min(max_accrual_time)
    }

    /// Visits the usage of the open windows up to `end`, ordered by time, tenant and meter.
    fn for_each_unsealed_interval(&self, end: Timestamp, emit: &mut dyn FnMut(IntervalUsage)) {
        let Some(mut span_start) = self.first_open_window() else { return };
        let window_grid = self.window_schedule.unwrap_or_default();
        let mut tenant_levels: BTreeMap<TenantId, GaugeValues> =
            self.tenants.iter().map(|(tenant, account)| (*tenant, account.current_gauge_values)).collect();
        for (tenant, sums) in self.open_windows.values().flatten() {
            let levels = tenant_levels.entry(*tenant).or_default();
            levels
                .iter_mut()
                .zip(sums.gauge_changes)
                .for_each(|(level, changes)| *level -= changes.net_change);
        }
        while span_start < end {
            let span_end = match self
                .open_windows
                .range(span_start..)
                .next()
                .map(|(time, _)| window_grid.window_start_of(*time))
            {
                Some(next_active) if next_active == span_start => add_ms(span_start, window_grid.length_ms()),
                next => Day::of(span_start).end().min(next.unwrap_or(end)),
            };
            let active_windows: Vec<_> =
                self.open_windows.range(span_start..span_end).map(|(_, tenants)| tenants).collect();
            let span_end = span_end.min(end);
            for (&tenant, levels) in &mut tenant_levels {
                let mut sums = UsageSums::default();
                active_windows
                    .iter()
                    .filter_map(|tenants| tenants.get(&tenant))
                    .for_each(|window_sums| sums.add(window_sums));
                for (meter, quantity) in
                    sums.usage_between(levels, span_start, span_end).filter(|(_, quantity)| *quantity > 0)
                {
                    emit(IntervalUsage {
                        tenant,
                        meter,
                        start_time: span_start,
                        end_time: span_end,
                        quantity,
                    });
                }
            }
            span_start = span_end;
        }
    }

    pub fn archive_before(&mut self, end: Month, archive: &LedgerArchive) -> io::Result<()> {
        // Sort the tenants, so that equal ledgers write identical archives.
        let accounts = BTreeMap::from_iter(&mut self.tenants);
        accounts.into_values().try_for_each(|account| account.archive_before(end, archive))
    }

    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.tenants.keys().copied()
    }

    /// Returns a tenant's usage on each day of `month`, per meter in the order of [`Meter::ALL`].
    pub fn daily_usage(
        &self,
        tenant: TenantId,
        month: Month,
        horizon: Timestamp,
    ) -> Option<[[UsageQuantity; 31]; Meter::ALL.len()]> {
        let account = self.tenants.get(&tenant)?.with_month_loaded(month);
        let later_days =
            &account.daily_sums[account.daily_sums.partition_point(|(day, _)| day.month() < month)..];
        let mut levels = account.current_gauge_values;
        for (_, day_sums) in later_days {
            levels
                .iter_mut()
                .zip(day_sums.gauge_changes)
                .for_each(|(level, changes)| *level -= changes.net_change);
        }
        let (mut daily_quantities, mut later_days, empty_sums) =
            ([[0; 31]; Meter::ALL.len()], later_days.iter().peekable(), UsageSums::default());
        for day in month.days() {
            let day_sums =
                later_days.next_if(|(next, _)| *next == day).map_or(&empty_sums, |(_, day_sums)| day_sums);
            for (meter, counted) in day_sums.usage_between(&mut levels, day.start(), day.end().min(horizon)) {
                daily_quantities[meter as usize][day.index_in_month()] = counted;
            }
        }
        Some(daily_quantities)
    }

    pub fn stored_bytes(&self, tenant: TenantId) -> u64 {
        let stored_bytes = self.tenants.get(&tenant).map_or(0, |account| {
            GaugeMeter::STORED_BYTES
                .into_iter()
                .map(|gauge| account.current_gauge_values[gauge as usize])
                .sum::<i128>()
        });
        u64::try_from(stored_bytes).unwrap_or(u64::MAX)
    }

    pub fn transferred_bytes(&self, tenant: TenantId, month: Month) -> UsageQuantity {
        let account = self.tenants.get(&tenant).map(|account| account.with_month_loaded(month));
        let days = account.iter().flat_map(|account| account.daily_sums.iter().rev());
        let days =
            days.skip_while(|(day, _)| day.month() > month).take_while(|(day, _)| day.month() == month);
        days.map(|(_, sums)| sums.counter_totals[CounterMeter::Transfer as usize]).sum()
    }
}

persist_struct!(ArchivedMonth { month, net_gauge_changes, daily_sums });
persist_struct!(TenantAccount { current_gauge_values, daily_sums, archived_months });
persist_struct!(RegionUsageAccounts {
    window_schedule,
    sealed_through,
    gauge_meters_changed_at,
    tenants,
    open_windows,
    adjustments,
});
