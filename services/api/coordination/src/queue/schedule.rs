//! A queue's schedule: the events that wait for their delivery time, in pages that are stored as one row each.
//!
//! Page numbers are reused. At most one page of a lane is half empty, so memory is proportional to the number of events.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use meridian_types::{Lane, Offset, Timestamp};
use meridian_wire::v1;

use super::jobs::EventPosition;
use super::schedule_keys::{InlineKeyIndex, SharedKeys};
use super::schedule_page::{
    EVENTS_PER_SCHEDULE_PAGE, PackedEntry, PackedKey, ScheduleEntry, ScheduleKey, SchedulePage,
};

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
    shared_keys: SharedKeys,
    /// Has the page of each key's last inline entry, and no page without an inline key of that tag.
    inline_keys: InlineKeyIndex,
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
        !self.inline_keys.is_empty() || !self.shared_keys.is_empty()
    }

    pub fn has_moved_entries(&self) -> bool {
        self.has_moved_entries
    }

    pub fn memory_bytes(&self) -> usize {
        self.page_bytes + self.shared_keys.memory_bytes() + self.inline_keys.memory_bytes()
    }

    /// Returns an empty schedule that deletes this one's rows.
    pub fn cleared(&self) -> Self {
        let dirty_pages = self.pages.keys().chain(&self.dirty_pages).copied().collect();
        Self { dirty_pages, ..Self::default() }
    }

    pub fn last_time_of_key(&self, key: ScheduleKey) -> Option<Timestamp> {
        self.shared_keys.last_time(key).or_else(|| self.last_inline_entry(key).map(|(time, _)| time))
    }

    pub fn add(&mut self, lane: Lane, entry: ScheduleEntry) {
        self.has_moved_entries = true;
        let open = self.open_page(lane).filter(|(_, count)| *count < EVENTS_PER_SCHEDULE_PAGE);
        let number = open.map_or_else(|| self.unused_page_number(), |(number, _)| number);
        self.dirty_pages.insert(number);
        self.push(number, lane, entry);
        self.lanes.entry(lane).or_default().open_page = Some(number);
    }

    /// Adds a stored page. Pages must be loaded in ascending order.
    pub fn load_page(&mut self, number: u32, lane: Lane, entries: &[ScheduleEntry]) {
        self.free_pages.extend(self.first_unused_page..=number);
        self.first_unused_page = self.first_unused_page.max(number.saturating_add(1));
        entries.iter().for_each(|entry| self.push(number, lane, *entry));
        self.update_page(number, SchedulePage::shrink_to_fit);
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
        let Some(&(_, number)) = self.lanes.get(&lane).and_then(|pages| pages.by_time.first()) else {
            return Vec::new();
        };
        let (mut due, mut rest): (Vec<_>, Vec<_>) =
            self.remove_page(number).into_iter().partition(|entry| entry.due_at <= time);
        due.sort_unstable_by_key(|entry| (entry.due_at, entry.offset));
        rest.extend(due.drain(limit.min(due.len())..));
        self.has_moved_entries = true;
        self.dirty_pages.insert(number);
        self.insert_page(number, lane, &rest);
        let due = due.into_iter().map(|entry| entry.map_key(|key| self.release_key(number, key))).collect();
        if (1..=EVENTS_PER_SCHEDULE_PAGE / 2).contains(&rest.len()) {
            let open = self
                .open_page(lane)
                .filter(|(open, count)| *open != number && count + rest.len() <= EVENTS_PER_SCHEDULE_PAGE);
            let open = open.map_or(number, |(open, _)| self.merge_pages(lane, number, open));
            self.lanes.entry(lane).or_default().open_page = Some(open);
        }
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
        pages
            .flat_map(move |page| self.entries_of(page))
            .filter(move |entry| (first..=last).contains(&entry.offset))
    }

    /// Returns the earliest event that has the key of `entry` and precedes it.
    pub fn first_of_key_before(&self, entry: ScheduleEntry) -> Option<EventPosition> {
        let key = entry.key?;
        let pages = self.pages.values().filter(|page| page.has_keys() && page.earliest() < entry.due_at);
        let entries = pages.flat_map(|page| self.entries_of(page).map(|other| (page.lane, other)));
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
    pub fn take_dirty_pages(&mut self) -> impl Iterator<Item = (u32, Option<v1::StoredSchedulePage>)> {
        self.has_moved_entries = false;
        let numbers = std::mem::take(&mut self.dirty_pages);
        let (pages, keys) = (&self.pages, &self.shared_keys);
        numbers.into_iter().rev().map(move |number| {
            (number, pages.get(&number).map(|page| page.to_stored(|key| keys.unpack(key))))
        })
    }

    fn entries_of(&self, page: &SchedulePage) -> impl Iterator<Item = ScheduleEntry> {
        page.entries().map(move |entry| entry.map_key(|key| self.shared_keys.unpack(key)))
    }

    /// Returns the time and the page number of a key's last inline entry.
    fn last_inline_entry(&self, key: ScheduleKey) -> Option<(Timestamp, u32)> {
        let last_in_page =
            |number: u32| Some((self.pages.get(&number)?.last_time_of_inline_key(key)?, number));
        self.inline_keys.pages(key.tag()).filter_map(last_in_page).max()
    }

    /// Records the key of an entry that is about to be added to page `number`.
    fn pack_key(&mut self, number: u32, key: ScheduleKey, due_at: Timestamp) -> PackedKey {
        if let Some(id) = self.shared_keys.add_entry(key, due_at) {
            return PackedKey::Shared(id);
        }
        if let Some((last_time, last_page)) = self.last_inline_entry(key) {
            if let Some(id) = self.shared_keys.insert(key, last_time.max(due_at)) {
                return PackedKey::Shared(id);
            }
            if due_at < last_time {
                return PackedKey::Inline(key);
            }
            if self.pages.get(&last_page).is_some_and(|page| !page.has_other_key_with_tag_of(key)) {
                self.inline_keys.remove(key.tag(), last_page);
            }
        }
        self.inline_keys.insert(key.tag(), number);
        PackedKey::Inline(key)
    }

    /// Unpacks the key of an entry that was removed from page `number`.
    fn release_key(&mut self, number: u32, packed: PackedKey) -> ScheduleKey {
        let key = self.shared_keys.unpack(packed);
        if let PackedKey::Shared(id) = packed {
            self.shared_keys.release_entry(id);
        } else if !self.pages.get(&number).is_some_and(|page| page.has_tag_of(key)) {
            self.inline_keys.remove(key.tag(), number);
        }
        key
    }

    /// Appends an entry to a page, which is created if necessary.
    fn push(&mut self, number: u32, lane: Lane, entry: ScheduleEntry) {
        let packed = entry.map_key(|key| self.pack_key(number, key, entry.due_at));
        let earliest = self.update_page(number, |page| {
            let earliest = page.earliest();
            page.push(packed);
            earliest
        });
        match earliest {
            None => self.insert_page(number, lane, &[packed]),
            Some(earliest) if entry.due_at < earliest => self.update_page_times(lane, |by_time| {
                by_time.remove(&(earliest, number));
                by_time.insert((entry.due_at, number))
            }),
            Some(_) => {}
        }
    }

    /// Returns the number of the merged page.
    fn merge_pages(&mut self, lane: Lane, first: u32, second: u32) -> u32 {
        // A backup reads the rows in ascending order, and would miss an entry that moved backwards.
        let (from, to) = (first.min(second), first.max(second));
        let mut entries = self.remove_page(from);
        for entry in &entries {
            if let Some(PackedKey::Inline(key)) = entry.key
                && self.inline_keys.remove(key.tag(), from)
            {
                self.inline_keys.insert(key.tag(), to);
            }
        }
        entries.extend(self.remove_page(to));
        self.insert_page(to, lane, &entries);
        self.dirty_pages.extend([from, to]);
        to
    }

    fn update_page<T>(&mut self, number: u32, change: impl FnOnce(&mut SchedulePage) -> T) -> Option<T> {
        let page = self.pages.get_mut(&number)?;
        self.page_bytes -= page.memory_bytes();
        let result = change(page);
        self.page_bytes += page.memory_bytes();
        Some(result)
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
    fn insert_page(&mut self, number: u32, lane: Lane, entries: &[PackedEntry]) {
        let Some(page) = SchedulePage::new(lane, entries) else { return };
        self.update_page_times(lane, |by_time| by_time.insert((page.earliest(), number)));
        self.free_pages.remove(&number);
        self.page_bytes += page.memory_bytes();
        self.pages.insert(number, page);
    }

    fn remove_page(&mut self, number: u32) -> Vec<PackedEntry> {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::jobs::KeyHash;
    use super::super::schedule_keys::MAX_SHARED_KEYS;
    use super::super::schedule_page::decode_entries;
    use super::*;

    const KEY_COUNT: u64 = 60;

    /// Returns one of three different keys with the same tag.
    fn key(number: u64) -> ScheduleKey {
        ScheduleKey { hash: KeyHash::new((number + 1) << 32 | 5), check: (number / 3) as u32 }
    }

    fn empty_schedule(shared_key_room: usize) -> Schedule {
        let mut schedule = Schedule::default();
        for number in (KEY_COUNT..).take(MAX_SHARED_KEYS - shared_key_room) {
            schedule.shared_keys.insert(key(number), Timestamp(0));
        }
        schedule
    }

    fn assert_last_times(schedule: &Schedule, entries: &[ScheduleEntry]) {
        for key in (0..KEY_COUNT).map(key) {
            let times = entries.iter().filter(|entry| entry.key == Some(key)).map(|entry| entry.due_at);
            assert_eq!(schedule.last_time_of_key(key), times.max(), "{key:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(6))]

        /// Only some of the keys fit into the table of shared keys. Pages fill up, merge and are loaded again.
        #[test]
        fn finds_the_last_time_of_keys_whose_tags_collide(
            shared_key_room in 0_usize..20,
            rounds in prop::collection::vec(prop::collection::vec((0..KEY_COUNT, 0_u64..400), 100..400), 8),
        ) {
            let (mut schedule, lane) = (empty_schedule(shared_key_room), Lane::default());
            let (mut waiting, mut offset) = (Vec::<ScheduleEntry>::new(), Offset(0));
            let mut rows = BTreeMap::<u32, Option<v1::StoredSchedulePage>>::new();
            for (round, shapes) in (0_u64..).zip(rounds) {
                let now = round * 300;
                for (key_number, delay) in shapes {
                    let key = key(key_number);
                    let after_key = schedule.last_time_of_key(key).map_or(0, |time| time.0 + 1);
                    let due_at = Timestamp(after_key.max(now + delay));
                    let entry = ScheduleEntry { offset, due_at, key: Some(key) };
                    schedule.add(lane, entry);
                    waiting.push(entry);
                    offset = offset.plus(1);
                }
                assert_last_times(&schedule, &waiting);
                rows.extend(schedule.take_dirty_pages());
                if round == 4 {
                    schedule = empty_schedule(shared_key_room);
                    for (number, row) in &rows {
                        let Some(row) = row else { continue };
                        let entries = Vec::from_iter(decode_entries(&row.times, &row.keys));
                        schedule.load_page(*number, lane, &entries);
                    }
                    assert_last_times(&schedule, &waiting);
                }
                let until = Timestamp(if round == 7 { u64::MAX } else { now + 300 });
                while schedule.earliest(|_| true).is_some_and(|(time, _)| time <= until) {
                    let next = schedule.earliest_in_other_pages(lane, |_| true).unwrap_or(until);
                    for entry in schedule.take_due(lane, next.min(until), 50) {
                        waiting.swap_remove(waiting.iter().position(|other| *other == entry).unwrap());
                    }
                }
                assert_last_times(&schedule, &waiting);
            }
            prop_assert!(waiting.is_empty() && schedule.is_empty() && schedule.inline_keys.is_empty());
        }
    }
}
