//! Tests the job table's slot allocation, memory use and counts.

use std::time::Duration;

use meridian_types::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::group::Now;

fn place(offset: u64) -> Place {
    Place { lane: Lane::default(), offset: Offset(offset) }
}

fn job(number: u64) -> Job {
    Job { number, tries: 1, ..Job::new(None) }
}

fn sizes(jobs: &mut Jobs) -> Vec<(u16, usize)> {
    jobs.take_changed().iter().map(|(page, jobs)| (*page, jobs.len())).collect()
}

impl Jobs {
    /// Asserts that the incremental counts match a scan of all jobs.
    pub fn check(&self) {
        let (mut tally, mut timers, mut dying) = (Tally::default(), BTreeSet::new(), BTreeSet::new());
        let mut workers: HashMap<Text, u32> = HashMap::new();
        for (place, job) in self.iter() {
            let slot = self.slot(&place).unwrap();
            match job.stand {
                Stand::Leased { worker, until } => {
                    tally.leased += 1;
                    timers.insert((until, slot));
                    *workers.entry(worker).or_default() += 1;
                }
                Stand::Delayed { until } => {
                    tally.delayed += 1;
                    timers.insert((until, slot));
                }
                Stand::Dying => {
                    dying.insert(place);
                }
                Stand::Waiting | Stand::Overdue { .. } => {}
            }
            tally.again += u64::from(job.again && job.stand != Stand::Dying);
        }
        assert_eq!((self.tally, &self.timers, &self.dying), (tally, &timers, &dying));
        let counted: HashMap<Text, u32> =
            self.workers.iter().map(|(worker, at_work)| (*worker, at_work.events)).collect();
        assert_eq!((counted, self.len), (workers, self.iter().count()));
        let is_open = |page: &u16| self.pages.get(page).is_none_or(|jobs| jobs.iter().any(Option::is_none));
        assert!(self.open.iter().all(is_open), "{:?}", self.open);
    }
}

#[test]
fn pages_are_filled_from_the_first_on_and_used_again() {
    let mut jobs = Jobs::default();
    (0..17).for_each(|offset| assert!(jobs.add(place(offset), job(offset))));
    assert_eq!(sizes(&mut jobs), [(0, 16), (1, 1)]);
    assert_eq!(sizes(&mut jobs), []);
    jobs.look_at(&place(1), |job, _| job.tries = 2).unwrap();
    assert_eq!(sizes(&mut jobs), [], "this need not be kept");
    jobs.change(&place(16), |job, _| job.tries = 2).unwrap();
    assert_eq!(jobs.remove(&place(3)), Some(job(3)));
    assert_eq!(sizes(&mut jobs), [(0, 15), (1, 1)]);
    assert!(jobs.add(place(70), job(70)));
    assert_eq!(sizes(&mut jobs), [(0, 16)]);
    jobs.remove(&place(16));
    assert_eq!(sizes(&mut jobs), [(1, 0)], "a page without events is kept as such");
}

#[test]
fn a_million_events_are_under_way_at_most_and_take_little_memory() {
    let mut jobs = Jobs::default();
    (0..EVENTS as u64).for_each(|offset| assert!(jobs.add(place(offset), job(1))));
    assert_eq!(EVENTS, 1_048_576);
    assert!(!jobs.has_room() && !jobs.add(place(EVENTS as u64), job(1)));
    let each = jobs.memory() / EVENTS;
    assert!(each <= 154, "{each} bytes each");
    jobs.remove(&place(7));
    assert!(jobs.has_room() && jobs.add(place(EVENTS as u64), job(1)));
}

/// Relies on undocumented details of the standard B-tree: a node has capacity for 11 entries and holds at least 5, and
/// an inner node has at least 6 children.
#[test]
fn an_event_takes_as_much_as_it_is_counted_as() {
    let in_a_tree = |entry: usize| (11 * entry + 16) / 5 + (11 * entry + 16 + 12 * 8) / (6 * 5);
    let slot = size_of::<Option<Kept>>();
    assert!(slot <= SLOT_BYTES, "{slot}");
    let listed = in_a_tree(size_of::<Offset>() + size_of::<Slot>()) + in_a_tree(size_of::<(Tick, Slot)>());
    assert!(listed <= LISTED_BYTES, "{listed}");
}

#[test]
fn of_two_rows_for_one_event_the_later_lease_counts() {
    let mut jobs = Jobs::default();
    jobs.restore(4, place(1), job(7), |_, _| {});
    jobs.restore(5, place(1), job(6), |_, _| {});
    assert_eq!(jobs.get(&place(1)), Some(job(7)));
    jobs.restore(6, place(1), job(8), |_, _| {});
    assert_eq!(jobs.get(&place(1)), Some(job(8)));
    assert_eq!(sizes(&mut jobs), [(4, 0), (5, 0), (6, 1)]);
    assert!(jobs.add(place(2), job(9)));
    assert_eq!(sizes(&mut jobs), [(0, 1)], "pages before it are used, too");
    jobs.restore(65_535, place(3), job(1), |_, _| {});
    assert!(jobs.has_room() && jobs.add(place(4), job(1)));
    jobs.check();
}

proptest! {
    #[test]
    fn what_is_counted_is_what_is_there(steps in prop::collection::vec((0_u8..8, 0_u64..40, 0_u64..5), 1..200)) {
        let (mut jobs, begun) = (Jobs::default(), Instant::now());
        for (number, (step, offset, other)) in (1..).zip(steps) {
            let now = begun + Duration::from_millis(number);
            jobs.clock.hear(Now { instant: now, time: Timestamp(number) });
            let until = jobs.clock.tick(now + Duration::from_millis(other));
            let name = format!("w{other}");
            let stand = |texts: &mut Texts| match step {
                0 | 1 => Stand::Leased { worker: texts.note(&name), until },
                2 => Stand::Overdue { worker: texts.note(&name) },
                3 => Stand::Delayed { until },
                4 => Stand::Dying,
                _ => Stand::Waiting,
            };
            let place = place(offset);
            if step == 7 {
                jobs.remove(&place);
            } else if jobs.get(&place).is_some() {
                jobs.change(&place, |job, texts| {
                    job.stand = stand(texts);
                    job.reason = texts.note(&name);
                });
                prop_assert_eq!(jobs.text(jobs.get(&place).unwrap().reason), name.as_str());
            } else {
                jobs.add(place, Job { again: other == 0, ..job(number) });
            }
            jobs.check();
        }
        for offset in 0..40 {
            jobs.remove(&place(offset));
        }
        jobs.check();
        prop_assert_eq!(jobs.memory(), 0);
    }
}
