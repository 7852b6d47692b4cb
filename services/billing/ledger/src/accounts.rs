//! A region's usage by tenant. Daily totals are kept forever, and totals per usage window until that window is sealed.
//!
//! A window is never reported twice: usage that arrives for a sealed window becomes an adjustment.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Counted, Day, Meter, Month};
use meridian_types::{TenantId, Timestamp};

use crate::events::{
    Adjustment, AdjustmentReason, FramePosition, LedgerEvent, SealedUsage, UsageAdded, UsageSource, Watcher,
};
use crate::id_map::IdMap;
use crate::posting::{Posting, merge_rows};
use crate::sums::{Flow, Level, LevelChanges, UsageSums, entry, to_signed};
use crate::time::{MAX_CLOCK_JUMP_MS, SECOND, Windows, after};

/// The maximum number of adjustments per month retained for display. All adjustments count towards usage.
const MAX_LISTED_ADJUSTMENTS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq)]
struct Account {
    /// The tenant's current stored bytes and stream count, indexed by [`Level`].
    levels: [i128; 2],
    /// The sums for each day that had activity.
    days: Vec<(Day, UsageSums)>,
}

/// A tenant's usage of one meter over an interval within one day.
struct UsageSpan {
    tenant: TenantId,
    meter: Meter,
    from: Timestamp,
    until: Timestamp,
    counted: Counted,
}

impl UsageSpan {
    /// Returns the ledger event for usage that accrues over time (storage or streams). `None` for other meters, because
    /// their usage was already added by the frames that reported it.
    fn to_added_event(
        &self,
        frame: FramePosition,
        source: impl Fn(u64) -> UsageSource,
    ) -> Option<LedgerEvent> {
        Level::METERS.contains(&self.meter).then(|| {
            LedgerEvent::Added(UsageAdded {
                frame,
                tenant: self.tenant,
                stream: None,
                meter: self.meter,
                window: self.from,
                day: Day::of(self.from),
                counted: to_signed(self.counted),
                source: source((self.until.0 - self.from.0) / SECOND),
            })
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Accounts {
    /// The length of the usage windows, taken from the first seal frame.
    pub windows: Option<Windows>,
    /// Usage windows that end by this time have been sealed (made final) and reported. Never decreases.
    pub sealed_through: Timestamp,
    /// When any tenant's stored bytes or stream count last changed.
    changed_at: Timestamp,
    tenants: IdMap<TenantId, Account>,
    /// Usage in windows that are not sealed yet. The key is any time within the window, because the window length is
    /// unknown before the first seal.
    open_windows: BTreeMap<Timestamp, IdMap<TenantId, UsageSums>>,
    pub adjustments: BTreeMap<Month, VecDeque<Adjustment>>,
}

impl Accounts {
    pub fn post(&mut self, posting: Posting<'_, '_>) {
        let Posting { frame, timing, day, flows, levels, watcher } = posting;
        let adjustment = |tenant, meter, window, counted, reason: AdjustmentReason| Adjustment {
            frame,
            tenant,
            meter,
            window,
            booked_window: timing.current_window,
            counted,
            reason,
        };
        let reason =
            timing.moved_reason.or((timing.window < self.sealed_through).then_some(timing.late_reason));
        for (tenant, flows) in merge_rows(flows) {
            let sums = UsageSums { flows, ..UsageSums::default() };
            entry(&mut self.tenants.entry(tenant).or_default().days, day).add(&sums);
            let Some(reason) = reason else {
                self.open_windows.entry(timing.window).or_default().entry(tenant).or_default().add(&sums);
                continue;
            };
            for (meter, counted) in Flow::METERS.into_iter().zip(flows).filter(|(_, counted)| *counted > 0) {
                self.record_adjustment(
                    adjustment(tenant, meter, timing.window, to_signed(counted), reason),
                    watcher,
                );
            }
        }

        let mut corrections: BTreeMap<(TenantId, Meter, Day), (Timestamp, i128)> = BTreeMap::new();
        for ((tenant, at), changes) in merge_rows(levels) {
            self.change_levels(tenant, at, changes);
            let mut from = at;
            while from < self.sealed_through {
                let day = Day::of(from);
                let until = day.end().min(self.sealed_through);
                for (meter, change) in
                    Level::METERS.into_iter().zip(changes).filter(|(_, change)| *change != 0)
                {
                    let window = self.windows.unwrap_or_default().start_of(from);
                    corrections.entry((tenant, meter, day)).or_insert((window, 0)).1 +=
                        change * i128::from((until.0 - from.0) / SECOND);
                }
                from = until;
            }
        }
        for ((tenant, meter, day), (window, counted)) in
            corrections.into_iter().filter(|(_, (_, sum))| *sum != 0)
        {
            let source = UsageSource::Correction;
            watcher.notify(|| {
                LedgerEvent::Added(UsageAdded {
                    frame,
                    tenant,
                    stream: None,
                    meter,
                    window,
                    day,
                    counted,
                    source,
                })
            });
            self.record_adjustment(adjustment(tenant, meter, window, counted, timing.late_reason), watcher);
        }
    }

    fn change_levels(&mut self, tenant: TenantId, at: Timestamp, changes: [i128; 2]) {
        let sums =
            UsageSums { levels: changes.map(|change| LevelChanges::new(change, at)), ..UsageSums::default() };
        let account = self.tenants.entry(tenant).or_default();
        account.levels.iter_mut().zip(changes).for_each(|(level, change)| *level += change);
        entry(&mut account.days, Day::of(at)).add(&sums);
        self.changed_at = self.changed_at.max(at);
        if at >= self.sealed_through {
            let window = self.windows.map_or(at, |windows| windows.start_of(at));
            self.open_windows.entry(window).or_default().entry(tenant).or_default().add(&sums);
        }
    }

    fn record_adjustment(&mut self, adjustment: Adjustment, watcher: &mut Watcher<'_>) {
        watcher.notify(|| LedgerEvent::Adjusted(adjustment.clone()));
        let listed = self.adjustments.entry(Month::of(adjustment.window)).or_default();
        if listed.len() == MAX_LISTED_ADJUSTMENTS {
            listed.pop_front();
        }
        listed.push_back(adjustment);
    }

    /// Seals the windows that end by `through`, advancing by at most [`MAX_CLOCK_JUMP_MS`]. Returns whether any window
    /// was sealed.
    pub fn seal(&mut self, frame: FramePosition, through: Timestamp, watcher: &mut Watcher<'_>) -> bool {
        let through =
            self.first_open_window().map_or(through, |from| through.min(after(from, MAX_CLOCK_JUMP_MS)));
        let through = self.windows.unwrap_or_default().start_of(through);
        if through <= self.sealed_through {
            return false;
        }
        if let Some(watcher) = &mut watcher.0 {
            self.for_each_span(through, &mut |span| {
                span.to_added_event(frame, |seconds| UsageSource::Stored { seconds })
                    .into_iter()
                    .for_each(&mut *watcher);
                let UsageSpan { tenant, meter, from, until, counted } = span;
                watcher(LedgerEvent::Sealed(SealedUsage {
                    region: frame.origin.region,
                    tenant,
                    meter,
                    from,
                    until,
                    counted,
                }));
            });
        }
        self.open_windows = self.open_windows.split_off(&through);
        self.sealed_through = through;
        true
    }

    /// Reports the storage and stream usage accrued since the last sealed usage window.
    pub fn report_accruing(
        &self,
        frame: FramePosition,
        horizon: Timestamp,
        watcher: &mut dyn FnMut(LedgerEvent),
    ) {
        self.for_each_span(horizon, &mut |span| {
            span.to_added_event(frame, |seconds| UsageSource::Accruing { seconds })
                .into_iter()
                .for_each(&mut *watcher);
        });
    }

    /// Returns the start of the first open window that may have usage.
    fn first_open_window(&self) -> Option<Timestamp> {
        if self.sealed_through.0 > 0 {
            return (!self.tenants.is_empty()).then_some(self.sealed_through);
        }
        self.open_windows.keys().next().map(|first| self.windows.unwrap_or_default().start_of(*first))
    }

    /// Returns the time up to which storage and stream usage has accrued at `now`. Stored bytes and stream counts do
    /// not change between that time and the end of its month.
    pub fn horizon(&self, now: Timestamp) -> Timestamp {
        let furthest = Month::of(after(self.first_open_window().unwrap_or(now), MAX_CLOCK_JUMP_MS)).end();
        now.max(self.sealed_through).max(self.changed_at).min(furthest)
    }

    /// Visits the usage of the open windows up to `end`, ordered by time, tenant and meter.
    fn for_each_span(&self, end: Timestamp, emit: &mut dyn FnMut(UsageSpan)) {
        let Some(mut from) = self.first_open_window() else { return };
        let windows = self.windows.unwrap_or_default();
        let mut levels: BTreeMap<TenantId, [i128; 2]> =
            self.tenants.iter().map(|(tenant, account)| (*tenant, account.levels)).collect();
        for (tenant, sums) in self.open_windows.values().flatten() {
            let levels = levels.entry(*tenant).or_default();
            levels.iter_mut().zip(sums.levels).for_each(|(level, changes)| *level -= changes.net);
        }
        while from < end {
            let until = match self.open_windows.range(from..).next().map(|(time, _)| windows.start_of(*time))
            {
                Some(next_active) if next_active == from => after(from, windows.length()),
                next => Day::of(from).end().min(next.unwrap_or(end)),
            };
            let activity: Vec<_> = self.open_windows.range(from..until).map(|(_, tenants)| tenants).collect();
            let until = until.min(end);
            for (&tenant, levels) in &mut levels {
                let mut sums = UsageSums::default();
                activity
                    .iter()
                    .filter_map(|tenants| tenants.get(&tenant))
                    .for_each(|window_sums| sums.add(window_sums));
                for (meter, counted) in
                    sums.usage_between(levels, from, until).filter(|(_, counted)| *counted > 0)
                {
                    emit(UsageSpan { tenant, meter, from, until, counted });
                }
            }
            from = until;
        }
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
    ) -> Option<[[Counted; 31]; 6]> {
        let account = self.tenants.get(&tenant)?;
        let later_days = &account.days[account.days.partition_point(|(day, _)| day.month() < month)..];
        let mut levels = account.levels;
        for (_, sums) in later_days {
            levels.iter_mut().zip(sums.levels).for_each(|(level, changes)| *level -= changes.net);
        }
        let (mut used, mut later_days, empty) =
            ([[0; 31]; 6], later_days.iter().peekable(), UsageSums::default());
        for day in month.days() {
            let sums = later_days.next_if(|(next, _)| *next == day).map_or(&empty, |(_, sums)| sums);
            for (meter, counted) in sums.usage_between(&mut levels, day.start(), day.end().min(horizon)) {
                used[meter as usize][day.index()] = counted;
            }
        }
        Some(used)
    }

    pub fn stored_bytes(&self, tenant: TenantId) -> u64 {
        let stored = self.tenants.get(&tenant).map_or(0, |account| account.levels[Level::Storage as usize]);
        u64::try_from(stored).unwrap_or(u64::MAX)
    }

    pub fn transferred(&self, tenant: TenantId, month: Month) -> Counted {
        let days = self.tenants.get(&tenant).into_iter().flat_map(|account| account.days.iter().rev());
        let days =
            days.skip_while(|(day, _)| day.month() > month).take_while(|(day, _)| day.month() == month);
        days.map(|(_, sums)| sums.flows[Flow::Transfer as usize]).sum()
    }
}
