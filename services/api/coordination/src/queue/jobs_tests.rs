//! Tests the job table's slot allocation, memory use and counts.

use std::time::Duration;

use meridian_types::Timestamp;
use proptest::prelude::*;

use super::*;
use crate::group::CurrentTime;

fn position_at(offset: u64) -> EventPosition {
    EventPosition { lane: Lane::default(), offset: Offset(offset) }
}

fn job_with_lease(lease_id: u64) -> Job {
    Job { lease_id, tries: 1, ..Job::new(None) }
}

fn dirty_page_sizes(jobs: &mut JobTable) -> Vec<(u16, usize)> {
    jobs.take_dirty_pages().iter().map(|(page, jobs)| (*page, jobs.len())).collect()
}

impl JobTable {
    /// Asserts that the incremental counts match a scan of all jobs.
    pub fn check_invariants(&self) {
        let (mut counts, mut timers, mut failed) = (JobCounts::default(), BTreeSet::new(), BTreeSet::new());
        let mut leases_by_worker: HashMap<StringId, u32> = HashMap::new();
        for (position, job) in self.iter() {
            let slot = self.slot(&position).unwrap();
            match job.state {
                JobState::Leased { worker, expires_at } => {
                    counts.leased_jobs += 1;
                    timers.insert((expires_at, slot));
                    *leases_by_worker.entry(worker).or_default() += 1;
                }
                JobState::Delayed { retry_at } => {
                    counts.delayed_jobs += 1;
                    timers.insert((retry_at, slot));
                }
                JobState::Failed => {
                    failed.insert(position);
                }
                JobState::WaitingForWorker | JobState::Due | JobState::LeaseExpired { .. } => {}
            }
            counts.redriven_jobs += u64::from(job.is_active_from(JobSource::Redrive));
            counts.due_jobs += u64::from(job.is_active_from(JobSource::Schedule));
        }
        assert_eq!((self.counts, &self.deadlines, &self.failed_jobs), (counts, &timers, &failed));
        let tracked_leases: HashMap<StringId, u32> =
            self.load_by_worker.iter().map(|(worker, load)| (*worker, load.lease_count)).collect();
        assert_eq!((tracked_leases, self.job_count), (leases_by_worker, self.iter().count()));
        let has_free_slot =
            |page: &u16| self.storage_pages.get(page).is_none_or(|jobs| jobs.iter().any(Option::is_none));
        assert!(self.pages_with_space.iter().all(has_free_slot), "{:?}", self.pages_with_space);
    }
}

#[test]
fn fills_pages_in_order_and_reuses_slots() {
    let mut jobs = JobTable::default();
    (0..17).for_each(|offset| assert!(jobs.add(position_at(offset), job_with_lease(offset))));
    assert_eq!(dirty_page_sizes(&mut jobs), [(0, 16), (1, 1)]);
    assert_eq!(dirty_page_sizes(&mut jobs), []);
    jobs.update_without_marking_dirty(&position_at(1), |job, _| job.tries = 2).unwrap();
    assert_eq!(dirty_page_sizes(&mut jobs), [], "this need not be kept");
    jobs.update(&position_at(16), |job, _| job.tries = 2).unwrap();
    assert_eq!(jobs.remove(&position_at(3)), Some(job_with_lease(3)));
    assert_eq!(dirty_page_sizes(&mut jobs), [(0, 15), (1, 1)]);
    assert!(jobs.add(position_at(70), job_with_lease(70)));
    assert_eq!(dirty_page_sizes(&mut jobs), [(0, 16)]);
    jobs.remove(&position_at(16));
    assert_eq!(dirty_page_sizes(&mut jobs), [(1, 0)], "a page without events is kept as such");
}

#[test]
fn limits_job_count_and_memory() {
    let mut jobs = JobTable::default();
    (0..MAX_JOBS as u64).for_each(|offset| assert!(jobs.add(position_at(offset), job_with_lease(1))));
    assert_eq!(MAX_JOBS, 1_048_576);
    assert!(!jobs.has_capacity() && !jobs.add(position_at(MAX_JOBS as u64), job_with_lease(1)));
    let bytes_per_job = jobs.memory_bytes() / MAX_JOBS;
    assert!(bytes_per_job <= 154, "{bytes_per_job} bytes each");
    jobs.remove(&position_at(7));
    assert!(jobs.has_capacity() && jobs.add(position_at(MAX_JOBS as u64), job_with_lease(1)));
}

/// Checks that the estimated memory per job covers the actual size. The calculation relies on undocumented details of
/// the standard B-tree: a node has capacity for 11 entries and holds at least 5, and an inner node has at least 6
/// children.
#[test]
fn memory_estimate_covers_job_size() {
    let btree_bytes_per_entry = |entry: usize| (11 * entry + 16) / 5 + (11 * entry + 16 + 12 * 8) / (6 * 5);
    let slot_bytes = size_of::<Option<JobEntry>>();
    assert!(slot_bytes <= BYTES_PER_JOB_SLOT, "{slot_bytes}");
    let index_bytes = btree_bytes_per_entry(size_of::<Offset>() + size_of::<JobStorageSlot>())
        + btree_bytes_per_entry(size_of::<(MillisecondTick, JobStorageSlot)>());
    assert!(index_bytes <= OVERHEAD_BYTES_PER_JOB, "{index_bytes}");
}

#[test]
fn restore_prefers_later_lease() {
    let mut jobs = JobTable::default();
    jobs.restore(4, position_at(1), job_with_lease(7), |_, _| {});
    jobs.restore(5, position_at(1), job_with_lease(6), |_, _| {});
    assert_eq!(jobs.get(&position_at(1)), Some(job_with_lease(7)));
    jobs.restore(6, position_at(1), job_with_lease(8), |_, _| {});
    assert_eq!(jobs.get(&position_at(1)), Some(job_with_lease(8)));
    assert_eq!(dirty_page_sizes(&mut jobs), [(4, 0), (5, 0), (6, 1)]);
    assert!(jobs.add(position_at(2), job_with_lease(9)));
    assert_eq!(dirty_page_sizes(&mut jobs), [(0, 1)], "pages before it are used, too");
    jobs.restore(65_535, position_at(3), job_with_lease(1), |_, _| {});
    assert!(jobs.has_capacity() && jobs.add(position_at(4), job_with_lease(1)));
    jobs.check_invariants();
}

proptest! {
    #[test]
    fn counts_match_table_contents(steps in prop::collection::vec((0_u8..8, 0_u64..40, 0_u64..5), 1..200)) {
        let (mut jobs, start) = (JobTable::default(), Instant::now());
        for (lease_id, (step, offset, variant)) in (1..).zip(steps) {
            let now = start + Duration::from_millis(lease_id);
            jobs.clock.update(CurrentTime { instant: now, wall_time: Timestamp(lease_id) });
            let until = jobs.clock.to_tick(now + Duration::from_millis(variant));
            let name = format!("w{variant}");
            let build_job_state = |strings: &mut StringPool| match step {
                0 | 1 => JobState::Leased { worker: strings.intern(&name), expires_at: until },
                2 => JobState::LeaseExpired { worker: strings.intern(&name), is_try_refunded: false },
                3 => JobState::Delayed { retry_at: until },
                4 => JobState::Failed,
                _ => JobState::WaitingForWorker,
            };
            let job_position = position_at(offset);
            if step == 7 {
                jobs.remove(&job_position);
            } else if jobs.get(&job_position).is_some() {
                jobs.update(&job_position, |job, strings| {
                    job.state = build_job_state(strings);
                    job.last_failure_reason = strings.intern(&name);
                });
                prop_assert_eq!(jobs.resolve_string(jobs.get(&job_position).unwrap().last_failure_reason), name.as_str());
            } else {
                let source = match variant {
                    0 => JobSource::Redrive,
                    1 => JobSource::Schedule,
                    _ => JobSource::Stream,
                };
                jobs.add(job_position, Job { source, ..job_with_lease(lease_id) });
            }
            jobs.check_invariants();
        }
        for offset in 0..40 {
            jobs.remove(&position_at(offset));
        }
        jobs.check_invariants();
        prop_assert_eq!(jobs.memory_bytes(), 0);
    }
}
