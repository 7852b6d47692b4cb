//! A queue's schedule: the events that wait for their delivery time, in pages that are stored as one row each.
//!
//! Page numbers are reused. At most one page of a lane is half empty, so memory is proportional to the number of events.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use meridian_types::{Lane, Offset, Timestamp};

use super::jobs::EventPosition;
use super::schedule_page::{EVENTS_PER_SCHEDULE_PAGE, ScheduleEntry, ScheduleKey, SchedulePage};

/// Estimated memory of one entry in `Schedule::last_time_by_key`.
const BYTES_PER_SCHEDULED_KEY: usize = 28;

/// The numbers of events in a schedule, by state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScheduleCounts {
    pub waiting: u64,
    pub due: u64,
    pub deleted: u64,
}

#[derive(Debug, Default)]
struct LanePages {
    /// The earliest time and the number of each page.
    by_time: BTreeSet<(Timestamp, u32)>,
    /// The page that receives new entries. It may have been removed since.
    open_page: Option<u32>,
}

#[derive(Debug, Default)]
pub struct Schedule {
    pages: BTreeMap<u32, SchedulePage>,
    lanes: BTreeMap<Lane, LanePages>,
    /// The earliest time of each lane.
    lanes_by_time: BTreeSet<(Timestamp, Lane)>,
    /// The latest time of each key, by [`ScheduleKey::fingerprint`].
    last_time_by_key: BTreeMap<u64, Timestamp>,
    /// The unused page numbers below `first_unused_page`.
    free_pages: BTreeSet<u32>,
    first_unused_page: u32,
    dirty_pages: BTreeSet<u32>,
    /// Whether entries were added or taken since [`Schedule::take_dirty_pages`].
    has_moved_entries: bool,
    page_bytes: usize,
}

impl Schedule {
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }

    pub fn has_keys(&self) -> bool {
        !self.last_time_by_key.is_empty()
    }

    pub fn has_moved_entries(&self) -> bool {
        self.has_moved_entries
    }

    pub fn memory_bytes(&self) -> usize {
        self.page_bytes + self.last_time_by_key.len() * BYTES_PER_SCHEDULED_KEY
    }

    /// Returns an empty schedule that deletes this one's rows.
    pub fn cleared(&self) -> Self {
        let dirty_pages = self.pages.keys().chain(&self.dirty_pages).copied().collect();
        Self { dirty_pages, ..Self::default() }
    }

    pub fn last_time_of_key(&self, key: ScheduleKey) -> Option<Timestamp> {
        self.last_time_by_key.get(&key.fingerprint()).copied()
    }

    pub fn add(&mut self, lane: Lane, entry: ScheduleEntry) {
        self.index_key(entry);
        self.has_moved_entries = true;
        let open = self.open_page(lane).filter(|(_, count)| *count < EVENTS_PER_SCHEDULE_PAGE);
        let number = open.map_or_else(|| self.unused_page_number(), |(number, _)| number);
        self.dirty_pages.insert(number);
        match self.pages.get_mut(&number) {
            // Most entries change no index.
            Some(page) if page.earliest() <= entry.due_at => {
                self.page_bytes -= page.memory_bytes();
                page.push(entry);
                self.page_bytes += page.memory_bytes();
            }
            _ => {
                let mut entries = self.remove_page(number);
                entries.push(entry);
                self.insert_page(number, lane, &entries);
                self.lanes.entry(lane).or_default().open_page = Some(number);
            }
        }
    }

    /// Adds a stored page. Pages must be loaded in ascending order.
    pub fn load_page(&mut self, number: u32, lane: Lane, entries: &[ScheduleEntry]) {
        self.free_pages.extend(self.first_unused_page..=number);
        self.first_unused_page = self.first_unused_page.max(number.saturating_add(1));
        entries.iter().for_each(|entry| self.index_key(*entry));
        self.insert_page(number, lane, entries);
        if !entries.is_empty() && self.open_page(lane).is_none_or(|(_, count)| entries.len() < count) {
            self.lanes.entry(lane).or_default().open_page = Some(number);
        }
    }

    /// Returns the earliest time in the selected lanes, and its lane.
    pub fn earliest(&self, is_selected: impl Fn(Lane) -> bool) -> Option<(Timestamp, Lane)> {
        self.lanes_by_time.iter().copied().find(|(_, lane)| is_selected(*lane))
    }

    /// Returns the earliest time in the selected lanes, apart from the page that [`Schedule::take_due`] reads in `lane`.
    pub fn earliest_in_other_pages(
        &self,
        lane: Lane,
        is_selected: impl Fn(Lane) -> bool,
    ) -> Option<Timestamp> {
        let in_lane = self.lanes.get(&lane).and_then(|pages| pages.by_time.iter().nth(1));
        let in_other_lanes = self.earliest(|other| other != lane && is_selected(other));
        in_lane.map(|(time, _)| *time).into_iter().chain(in_other_lanes.map(|(time, _)| time)).min()
    }

    /// Removes up to `limit` entries that are due at `time` from the lane's earliest page, and returns them in time order.
    pub fn take_due(&mut self, lane: Lane, time: Timestamp, limit: usize) -> Vec<ScheduleEntry> {
        let Some(&(_, mut number)) = self.lanes.get(&lane).and_then(|pages| pages.by_time.first()) else {
            return Vec::new();
        };
        let (mut due, mut rest): (Vec<_>, Vec<_>) =
            self.remove_page(number).into_iter().partition(|entry| entry.due_at <= time);
        due.sort_unstable_by_key(|entry| (entry.due_at, entry.offset));
        rest.extend(due.drain(limit.min(due.len())..));
        for entry in &due {
            if let Some(key) = entry.key.filter(|key| self.last_time_of_key(*key) == Some(entry.due_at)) {
                self.last_time_by_key.remove(&key.fingerprint());
            }
        }
        self.has_moved_entries = true;
        self.dirty_pages.insert(number);
        if (1..=EVENTS_PER_SCHEDULE_PAGE / 2).contains(&rest.len()) {
            if let Some((open, count)) = self.open_page(lane)
                && count + rest.len() <= EVENTS_PER_SCHEDULE_PAGE
            {
                rest.extend(self.remove_page(open));
                self.dirty_pages.insert(open);
                // A backup reads the rows in ascending order, and would miss an entry that moved backwards.
                number = number.max(open);
            }
            self.lanes.entry(lane).or_default().open_page = Some(number);
        }
        self.insert_page(number, lane, &rest);
        due
    }

    /// Iterates over a lane's entries with the given offsets.
    pub fn entries_in(
        &self,
        lane: Lane,
        offsets: RangeInclusive<Offset>,
    ) -> impl Iterator<Item = ScheduleEntry> {
        let (first, last) = offsets.into_inner();
        let pages = self.pages.values().filter(move |page| {
            page.lane == lane && *page.offsets.start() <= last && first <= *page.offsets.end()
        });
        pages.flat_map(SchedulePage::entries).filter(move |entry| (first..=last).contains(&entry.offset))
    }

    /// Returns the earliest event that has the key of `entry` and precedes it.
    pub fn first_of_key_before(&self, entry: ScheduleEntry) -> Option<EventPosition> {
        let key = entry.key?;
        let pages = self.pages.values().filter(|page| page.has_keys() && page.earliest() < entry.due_at);
        let entries = pages.flat_map(|page| page.entries().map(|other| (page.lane, other)));
        let earlier = entries.filter(|(_, other)| other.key == Some(key) && other.due_at < entry.due_at);
        let (lane, first) = earlier.min_by_key(|(_, other)| other.due_at)?;
        Some(EventPosition { lane, offset: first.offset })
    }

    /// Iterates over the lane and the lowest offset of each page.
    pub fn first_offsets(&self) -> impl Iterator<Item = (Lane, Offset)> {
        self.pages.values().map(|page| (page.lane, *page.offsets.start()))
    }

    /// Counts the entries. `first_retained` returns the offset before which a lane's events are deleted.
    pub fn counts(&self, now: Timestamp, first_retained: impl Fn(Lane) -> Offset) -> ScheduleCounts {
        let mut counts = ScheduleCounts::default();
        for page in self.pages.values() {
            let retained = first_retained(page.lane);
            let mut count =
                |offset: Offset, due_at: Timestamp, events: usize| match (offset < retained, due_at <= now) {
                    (true, _) => counts.deleted += events as u64,
                    (false, true) => counts.due += events as u64,
                    (false, false) => counts.waiting += events as u64,
                };
            let has_one_state =
                retained <= *page.offsets.start() && (now < page.earliest() || *page.due_times.end() <= now);
            if has_one_state || *page.offsets.end() < retained {
                count(*page.offsets.start(), page.earliest(), page.entry_count());
            } else {
                page.entries().for_each(|entry| count(entry.offset, entry.due_at, 1));
            }
        }
        counts
    }

    /// Returns the first `limit` of the events that [`Schedule::counts`] counts as waiting, in time order.
    pub fn next_waiting(
        &self,
        limit: usize,
        now: Timestamp,
        first_retained: impl Fn(Lane) -> Offset,
    ) -> BTreeSet<(Timestamp, EventPosition)> {
        let mut pages: Vec<&SchedulePage> =
            self.pages.values().filter(|page| now < *page.due_times.end()).collect();
        pages.sort_unstable_by_key(|page| (page.earliest(), page.lane, *page.offsets.start()));
        let mut waiting = BTreeSet::<(Timestamp, EventPosition)>::new();
        for page in pages {
            let (lane, retained) = (page.lane, first_retained(page.lane));
            let lower_bound = (page.earliest(), EventPosition { lane, offset: *page.offsets.start() });
            if waiting.len() == limit && waiting.last().is_none_or(|last| *last < lower_bound) {
                break;
            }
            for entry in page.entries().filter(|entry| now < entry.due_at && retained <= entry.offset) {
                waiting.insert((entry.due_at, EventPosition { lane, offset: entry.offset }));
                if waiting.len() > limit {
                    waiting.pop_last();
                }
            }
        }
        waiting
    }

    /// Marks a page's row for rewriting, or for deletion if the schedule has no such page.
    pub fn mark_dirty(&mut self, number: u32) {
        self.dirty_pages.insert(number);
    }

    pub fn mark_pages_dirty(&mut self, is_selected: impl Fn(&SchedulePage) -> bool) {
        self.dirty_pages
            .extend(self.pages.iter().filter(|(_, page)| is_selected(page)).map(|(number, _)| number));
    }

    /// Takes the pages that have changed since the last call, with `None` for a removed page. The highest number comes
    /// first, so that a merged page precedes the removal of its other half.
    pub fn take_dirty_pages(&mut self) -> impl Iterator<Item = (u32, Option<&SchedulePage>)> {
        self.has_moved_entries = false;
        let (numbers, pages) = (std::mem::take(&mut self.dirty_pages), &self.pages);
        numbers.into_iter().rev().map(move |number| (number, pages.get(&number)))
    }

    fn index_key(&mut self, entry: ScheduleEntry) {
        if let Some(key) = entry.key {
            let last_time = self.last_time_by_key.entry(key.fingerprint()).or_default();
            *last_time = entry.due_at.max(*last_time);
        }
    }

    /// Returns the number and the entry count of the page that receives a lane's new entries.
    fn open_page(&self, lane: Lane) -> Option<(u32, usize)> {
        let number = self.lanes.get(&lane)?.open_page?;
        self.pages.get(&number).filter(|page| page.lane == lane).map(|page| (number, page.entry_count()))
    }

    fn unused_page_number(&mut self) -> u32 {
        self.free_pages.pop_first().unwrap_or_else(|| {
            self.first_unused_page += 1;
            self.first_unused_page - 1
        })
    }

    /// Does nothing if there are no entries.
    fn insert_page(&mut self, number: u32, lane: Lane, entries: &[ScheduleEntry]) {
        let Some(page) = SchedulePage::new(lane, entries) else { return };
        self.update_page_times(lane, |by_time| by_time.insert((page.earliest(), number)));
        self.free_pages.remove(&number);
        self.page_bytes += page.memory_bytes();
        self.pages.insert(number, page);
    }

    fn remove_page(&mut self, number: u32) -> Vec<ScheduleEntry> {
        let Some(page) = self.pages.remove(&number) else { return Vec::new() };
        self.update_page_times(page.lane, |by_time| by_time.remove(&(page.earliest(), number)));
        self.free_pages.insert(number);
        self.page_bytes -= page.memory_bytes();
        page.entries().collect()
    }

    fn update_page_times(
        &mut self,
        lane: Lane,
        change: impl FnOnce(&mut BTreeSet<(Timestamp, u32)>) -> bool,
    ) {
        let by_time = &mut self.lanes.entry(lane).or_default().by_time;
        if let Some((time, _)) = by_time.first() {
            self.lanes_by_time.remove(&(*time, lane));
        }
        change(by_time);
        self.lanes_by_time.extend(by_time.first().map(|(time, _)| (*time, lane)));
    }
}
