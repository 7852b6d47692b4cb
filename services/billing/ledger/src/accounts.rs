//! A region's usage by tenant. Daily totals are retained for ever, and per-window totals until the window is sealed.
//!
//! A window is never reported twice: usage that arrives for a sealed window becomes an adjustment.

use std::collections::{BTreeMap, VecDeque};

use meridian_rating::{Counted, Day, Meter, Month};
use meridian_types::{TenantId, Timestamp};

use crate::booked::{Added, Adjusted, AdjustmentReason, Booked, FrameAt, Sealed, Source, Watcher};
use crate::id_map::IdMap;
use crate::posting::{Posting, merged};
use crate::sums::{Flow, Level, Ramp, Sums, entry, signed};
use crate::time::{LEAP, SECOND, Windows, after};

/// The maximum number of adjustments per month retained for display. All adjustments count towards usage.
const SHOWN_ADJUSTMENTS: usize = 10_000;

#[derive(Clone, Debug, Default, PartialEq)]
struct Account {
    /// The current levels, indexed by [`Level`].
    levels: [i128; 2],
    /// The sums for each day that had activity.
    days: Vec<(Day, Sums)>,
}

/// A tenant's usage of one meter over an interval within one day.
struct Span {
    tenant: TenantId,
    meter: Meter,
    from: Timestamp,
    until: Timestamp,
    counted: Counted,
}

impl Span {
    /// Returns the event for a level meter, which accrues over time. `None` for flows, which were added by the frames
    /// that reported them.
    fn added(&self, frame: FrameAt, source: impl Fn(u64) -> Source) -> Option<Booked> {
        Level::METERS.contains(&self.meter).then(|| {
            Booked::Added(Added {
                frame,
                tenant: self.tenant,
                stream: None,
                meter: self.meter,
                window: self.from,
                day: Day::of(self.from),
                counted: signed(self.counted),
                source: source((self.until.0 - self.from.0) / SECOND),
            })
        })
    }
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Accounts {
    /// The window length, taken from the first seal.
    pub windows: Option<Windows>,
    /// Windows that end by this time have been sealed and reported. Never decreases.
    pub sealed: Timestamp,
    /// The time of the latest level change.
    changed_at: Timestamp,
    tenants: IdMap<TenantId, Account>,
    /// Unsealed usage, keyed by any time within its window, because the window length is unknown before the first seal.
    open: BTreeMap<Timestamp, IdMap<TenantId, Sums>>,
    pub adjustments: BTreeMap<Month, VecDeque<Adjusted>>,
}

impl Accounts {
    pub fn post(&mut self, posting: Posting<'_, '_>) {
        let Posting { frame, dating, day, flows, levels, watcher } = posting;
        let adjusted = |tenant, meter, window, counted, reason: AdjustmentReason| Adjusted {
            frame,
            tenant,
            meter,
            window,
            booked: dating.booked,
            counted,
            reason,
        };
        let reason = dating.moved.or((dating.window < self.sealed).then_some(dating.late));
        for (tenant, flows) in merged(flows) {
            let sums = Sums { flows, ..Sums::default() };
            entry(&mut self.tenants.entry(tenant).or_default().days, day).add(&sums);
            let Some(reason) = reason else {
                self.open.entry(dating.window).or_default().entry(tenant).or_default().add(&sums);
                continue;
            };
            for (meter, counted) in Flow::METERS.into_iter().zip(flows).filter(|(_, counted)| *counted > 0) {
                self.adjust(adjusted(tenant, meter, dating.window, signed(counted), reason), watcher);
            }
        }

        let mut corrections: BTreeMap<(TenantId, Meter, Day), (Timestamp, i128)> = BTreeMap::new();
        for ((tenant, at), changes) in merged(levels) {
            self.change(tenant, at, changes);
            let mut from = at;
            while from < self.sealed {
                let day = Day::of(from);
                let until = day.end().min(self.sealed);
                for (meter, change) in
                    Level::METERS.into_iter().zip(changes).filter(|(_, change)| *change != 0)
                {
                    let window = self.windows.unwrap_or_default().of(from);
                    corrections.entry((tenant, meter, day)).or_insert((window, 0)).1 +=
                        change * i128::from((until.0 - from.0) / SECOND);
                }
                from = until;
            }
        }
        for ((tenant, meter, day), (window, counted)) in
            corrections.into_iter().filter(|(_, (_, sum))| *sum != 0)
        {
            let source = Source::Correction;
            watcher.tell(|| {
                Booked::Added(Added { frame, tenant, stream: None, meter, window, day, counted, source })
            });
            self.adjust(adjusted(tenant, meter, window, counted, dating.late), watcher);
        }
    }

    fn change(&mut self, tenant: TenantId, at: Timestamp, changes: [i128; 2]) {
        let sums = Sums { levels: changes.map(|change| Ramp::new(change, at)), ..Sums::default() };
        let account = self.tenants.entry(tenant).or_default();
        account.levels.iter_mut().zip(changes).for_each(|(level, change)| *level += change);
        entry(&mut account.days, Day::of(at)).add(&sums);
        self.changed_at = self.changed_at.max(at);
        if at >= self.sealed {
            let window = self.windows.map_or(at, |windows| windows.of(at));
            self.open.entry(window).or_default().entry(tenant).or_default().add(&sums);
        }
    }

    fn adjust(&mut self, adjusted: Adjusted, watcher: &mut Watcher<'_>) {
        watcher.tell(|| Booked::Adjusted(adjusted.clone()));
        let shown = self.adjustments.entry(Month::of(adjusted.window)).or_default();
        if shown.len() == SHOWN_ADJUSTMENTS {
            shown.pop_front();
        }
        shown.push_back(adjusted);
    }

    /// Seals the windows that end by `through`, advancing by at most [`MAX_CLOCK_JUMP_MS`]. Returns whether any window
    /// was sealed.
    pub fn seal(&mut self, frame: FrameAt, through: Timestamp, watcher: &mut Watcher<'_>) -> bool {
        let through = self.open_from().map_or(through, |from| through.min(after(from, LEAP)));
        let through = self.windows.unwrap_or_default().of(through);
        if through <= self.sealed {
            return false;
        }
        if let Some(watcher) = &mut watcher.0 {
            self.spans(through, &mut |span| {
                span.added(frame, |seconds| Source::Held { seconds }).into_iter().for_each(&mut *watcher);
                let Span { tenant, meter, from, until, counted } = span;
                watcher(Booked::Sealed(Sealed {
                    region: frame.origin.region,
                    tenant,
                    meter,
                    from,
                    until,
                    counted,
                }));
            });
        }
        self.open = self.open.split_off(&through);
        self.sealed = through;
        true
    }

    /// Reports the level usage accrued since the last sealed window.
    pub fn accruing(&self, frame: FrameAt, horizon: Timestamp, watcher: &mut dyn FnMut(Booked)) {
        self.spans(horizon, &mut |span| {
            span.added(frame, |seconds| Source::Accruing { seconds }).into_iter().for_each(&mut *watcher);
        });
    }

    /// Returns the start of the first open window that may have usage.
    fn open_from(&self) -> Option<Timestamp> {
        if self.sealed.0 > 0 {
            return (!self.tenants.is_empty()).then_some(self.sealed);
        }
        self.open.keys().next().map(|first| self.windows.unwrap_or_default().of(*first))
    }

    /// Returns the time up to which levels are counted at `now`. No level change lies between that time and the end of
    /// its month.
    pub fn horizon(&self, now: Timestamp) -> Timestamp {
        let furthest = Month::of(after(self.open_from().unwrap_or(now), LEAP)).end();
        now.max(self.sealed).max(self.changed_at).min(furthest)
    }

    /// Visits the usage of the open windows up to `end`, ordered by time, tenant and meter.
    fn spans(&self, end: Timestamp, tell: &mut dyn FnMut(Span)) {
        let Some(mut from) = self.open_from() else { return };
        let windows = self.windows.unwrap_or_default();
        let mut levels: BTreeMap<TenantId, [i128; 2]> =
            self.tenants.iter().map(|(tenant, account)| (*tenant, account.levels)).collect();
        for (tenant, sums) in self.open.values().flatten() {
            let levels = levels.entry(*tenant).or_default();
            levels.iter_mut().zip(sums.levels).for_each(|(level, ramp)| *level -= ramp.net);
        }
        while from < end {
            let until = match self.open.range(from..).next().map(|(time, _)| windows.of(*time)) {
                Some(busy) if busy == from => after(from, windows.length()),
                next => Day::of(from).end().min(next.unwrap_or(end)),
            };
            let happened: Vec<_> = self.open.range(from..until).map(|(_, tenants)| tenants).collect();
            let until = until.min(end);
            for (&tenant, levels) in &mut levels {
                let mut sums = Sums::default();
                happened.iter().filter_map(|tenants| tenants.get(&tenant)).for_each(|more| sums.add(more));
                for (meter, counted) in sums.used(levels, from, until).filter(|(_, counted)| *counted > 0) {
                    tell(Span { tenant, meter, from, until, counted });
                }
            }
            from = until;
        }
    }

    pub fn tenants(&self) -> impl Iterator<Item = TenantId> {
        self.tenants.keys().copied()
    }

    /// Returns a tenant's usage on each day of `month`, per meter in the order of [`Meter::ALL`].
    pub fn month(&self, tenant: TenantId, month: Month, horizon: Timestamp) -> Option<[[Counted; 31]; 6]> {
        let account = self.tenants.get(&tenant)?;
        let since = &account.days[account.days.partition_point(|(day, _)| day.month() < month)..];
        let mut levels = account.levels;
        for (_, sums) in since {
            levels.iter_mut().zip(sums.levels).for_each(|(level, ramp)| *level -= ramp.net);
        }
        let (mut used, mut since, nothing) = ([[0; 31]; 6], since.iter().peekable(), Sums::default());
        for day in month.days() {
            let sums = since.next_if(|(next, _)| *next == day).map_or(&nothing, |(_, sums)| sums);
            for (meter, counted) in sums.used(&mut levels, day.start(), day.end().min(horizon)) {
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
