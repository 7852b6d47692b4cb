//! Tests the isolation of jobs that crash their workers.

use super::*;

/// Simulates workers that lease 10 jobs at a time and crash whenever one of those jobs is in `poison_offsets`. Returns
/// the offsets of the jobs that failed permanently.
fn dead_offsets_after_crashes(max_tries: u32, poison_offsets: &[u64]) -> Vec<u64> {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { max_tries, ..settings(false) });
    feed_events(&mut queue, 0, 0, &[""; 40]);
    for round in 0..200 {
        let now = time_at(start, round * 10_000);
        let leased = lease_events(&mut queue, 10, now);
        assert!(leased.iter().all(|leased| leased.tries <= max_tries));
        if leased.iter().all(|leased| !poison_offsets.contains(&leased.position.offset.0)) {
            for job in leased {
                queue.settle(job.position, job.lease_id, JobOutcome::Done, now).unwrap();
            }
        }
    }
    let failed_offsets: Vec<u64> =
        queue.jobs.failed_jobs().iter().map(|position| position.offset.0).collect();
    assert_eq!(queue.jobs.iter().count(), failed_offsets.len(), "all other jobs are done");
    failed_offsets
}

#[test]
fn dead_letters_only_poison_jobs() {
    for max_tries in 2..=5 {
        assert_eq!(dead_offsets_after_crashes(max_tries, &[3, 5, 27]), [3, 5, 27], "{max_tries} tries");
    }
    assert_eq!(dead_offsets_after_crashes(1, &[3]).len(), 10, "a queue with one try never repeats a job");
}

#[test]
fn withholds_jobs_from_only_one_worker_to_isolate_suspect_job() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { max_tries: 2, ..settings(false) });
    feed_events(&mut queue, 0, 0, &[""; 9]);
    let lease_as_worker = |queue: &mut Queue, id: &str, millis| {
        queue
            .lease_events(
                &LeaseRequest { worker: worker_key("host", id), ..lease_request("", 1) },
                time_at(start, millis),
            )
            .0
    };
    lease_as_worker(&mut queue, "crashes", 0);
    let first_lease = lease_as_worker(&mut queue, "a", 5_000).remove(0);
    lease_as_worker(&mut queue, "b", 5_000);
    assert_eq!(queue.lease_holders().keys().map(|name| &**name).collect::<Vec<_>>(), ["host"]);
    assert_eq!(lease_as_worker(&mut queue, "a", 10_000), []);
    assert_eq!(leased_positions(&lease_as_worker(&mut queue, "b", 10_000)), [(0, 3)]);
    queue
        .settle(first_lease.position, first_lease.lease_id, JobOutcome::Done, time_at(start, 10_000))
        .unwrap();
    assert_eq!(leased_positions(&lease_as_worker(&mut queue, "a", 10_000)), [(0, 0)]);
    assert_eq!(lease_as_worker(&mut queue, "a", 10_000), [], "the suspect runs alone");
}

#[test]
fn retries_job_alone_if_last_try_ran_alongside_others() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { max_tries: 2, ..settings(false) });
    feed_events(&mut queue, 0, 0, &[""; 2]);
    let failed_lease = lease_events(&mut queue, 1, time_at(start, 0)).remove(0);
    queue
        .settle(
            failed_lease.position,
            failed_lease.lease_id,
            retry_outcome(Some(0), false),
            time_at(start, 0),
        )
        .unwrap();
    assert_eq!(lease_events(&mut queue, 2, time_at(start, 0)).len(), 2);
    let isolated_leases = lease_events(&mut queue, 2, time_at(start, 10_000));
    assert_eq!(
        (leased_positions(&isolated_leases), isolated_leases[0].tries, queue.has_failed_jobs()),
        (vec![(0, 0)], 2, false)
    );
}

#[test]
fn refunds_expired_undelivered_try_once() {
    // The second try is the last one, or the one before it.
    for max_tries in [2, 3] {
        let (mut queue, start) = (queue(false), Instant::now());
        let (now, after_expiry) = (time_at(start, 0), time_at(start, 10_000));
        queue.set_settings(QueueSettings { max_tries, ..settings(false) });
        feed_events(&mut queue, 0, 0, &[""; 2]);
        for (at, is_exempt) in [(now, false), (after_expiry, true)] {
            for job in lease_events(&mut queue, 2, now) {
                queue.settle(job.position, job.lease_id, retry_outcome(Some(0), is_exempt), at).unwrap();
            }
        }
        let tries: Vec<u16> = queue.jobs.iter().map(|(_, job)| job.tries).collect();
        assert_eq!(tries, [1, 1], "{max_tries} tries");
    }
}

#[test]
fn last_try_counts_only_once_it_is_sent() {
    let (mut queue, start) = (queue(false), Instant::now());
    queue.set_settings(QueueSettings { max_tries: 1, ..settings(false) });
    feed_events(&mut queue, 0, 0, &[""]);
    let unsent = lease_events(&mut queue, 1, time_at(start, 0));
    queue.mark_leases_unsent(&unsent);

    let after_expiry = time_at(start, 10_000);
    let sent = lease_events(&mut queue, 1, after_expiry);
    assert_eq!((leased_positions(&sent), sent[0].tries), (vec![(0, 0)], 1));
    queue.mark_leases_unsent(&sent);
    assert!(!queue.mark_lease_sent(unsent[0].lease_id));
    assert!(queue.mark_lease_sent(sent[0].lease_id));
    queue.tick(time_at(start, 20_000));
    assert!(queue.has_failed_jobs());
}

#[test]
fn idle_time_counts_from_last_worker_request() {
    let (mut queue, start) = (queue(false), Instant::now());
    let idle_ms_at = |queue: &Queue, time| queue.idle_time(time_at(start, time)).as_millis();
    assert_eq!(idle_ms_at(&queue, 5_000), 0, "unknown");
    feed_events(&mut queue, 0, 0, &[""; 2]);
    let leased_events = lease_events(&mut queue, 2, time_at(start, 5_000));
    queue
        .settle(leased_events[0].position, leased_events[0].lease_id, JobOutcome::Done, time_at(start, 5_100))
        .unwrap();
    queue.tick(time_at(start, 605_100));
    assert_eq!((queue.lease_holders().len(), idle_ms_at(&queue, 605_100)), (0, 600_000));
    lease_and_reject(&mut queue, time_at(start, 605_100));
    assert_eq!(idle_ms_at(&queue, 609_000), 0, "a dead letter is pending");
}
