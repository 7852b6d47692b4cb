//! Tests the isolation of jobs that crash their workers.

use super::*;

/// Runs workers of concurrency 10 that crash on the jobs in `poison`. Returns the offsets of the dead jobs.
fn dead_after_crashes(max_tries: u32, poison: &[u64]) -> Vec<u64> {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { max_tries, ..settings(false) });
    arrive(&mut queue, 0, 0, &[""; 40]);
    for round in 0..200 {
        let now = at(begun, round * 10_000);
        let leased = take(&mut queue, 10, now);
        assert!(leased.iter().all(|leased| leased.tries <= max_tries));
        if leased.iter().all(|leased| !poison.contains(&leased.place.offset.0)) {
            for leased in leased {
                queue.settle(leased.place, leased.number, Outcome::Done, now).unwrap();
            }
        }
    }
    let dead: Vec<u64> = queue.jobs.dying().iter().map(|place| place.offset.0).collect();
    assert_eq!(queue.jobs.iter().count(), dead.len(), "all other jobs are done");
    dead
}

#[test]
fn only_jobs_that_crash_their_worker_die() {
    for max_tries in 2..=5 {
        assert_eq!(dead_after_crashes(max_tries, &[3, 5, 27]), [3, 5, 27], "{max_tries} tries");
    }
    assert_eq!(dead_after_crashes(1, &[3]).len(), 10, "a queue with one try never repeats a job");
}

#[test]
fn one_busy_worker_is_drained_for_a_suspect_and_the_others_continue() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { max_tries: 2, ..settings(false) });
    arrive(&mut queue, 0, 0, &[""; 9]);
    let take_as = |queue: &mut Queue, id: &str, millis| {
        queue.take(&Wish { worker: worker_key("host", id), ..wish("", 1) }, at(begun, millis)).0
    };
    take_as(&mut queue, "crashes", 0);
    let first = take_as(&mut queue, "a", 5_000).remove(0);
    take_as(&mut queue, "b", 5_000);
    assert_eq!(queue.workers().keys().map(|name| &**name).collect::<Vec<_>>(), ["host"]);
    assert_eq!(take_as(&mut queue, "a", 10_000), []);
    assert_eq!(places(&take_as(&mut queue, "b", 10_000)), [(0, 3)]);
    queue.settle(first.place, first.number, Outcome::Done, at(begun, 10_000)).unwrap();
    assert_eq!(places(&take_as(&mut queue, "a", 10_000)), [(0, 0)]);
    assert_eq!(take_as(&mut queue, "a", 10_000), [], "the suspect runs alone");
}

#[test]
fn a_last_try_that_shared_a_crashed_worker_is_repeated_alone() {
    let (mut queue, begun) = (queue(false), Instant::now());
    queue.set(Settings { max_tries: 2, ..settings(false) });
    arrive(&mut queue, 0, 0, &[""; 2]);
    let failed = take(&mut queue, 1, at(begun, 0)).remove(0);
    queue.settle(failed.place, failed.number, back(Some(0), false), at(begun, 0)).unwrap();
    assert_eq!(take(&mut queue, 2, at(begun, 0)).len(), 2);
    let alone = take(&mut queue, 2, at(begun, 10_000));
    assert_eq!((places(&alone), alone[0].tries, queue.has_dying()), (vec![(0, 0)], 2, false));
}

#[test]
fn a_queue_is_idle_from_its_last_worker_request_and_not_from_the_lease_expiry() {
    let (mut queue, begun) = (queue(false), Instant::now());
    let idle = |queue: &Queue, time| queue.idle_time(at(begun, time)).as_millis();
    assert_eq!(idle(&queue, 5_000), 0, "unknown");
    arrive(&mut queue, 0, 0, &[""; 2]);
    let leased = take(&mut queue, 2, at(begun, 5_000));
    queue.settle(leased[0].place, leased[0].number, Outcome::Done, at(begun, 5_100)).unwrap();
    queue.pass(at(begun, 605_100));
    assert_eq!((queue.workers().len(), idle(&queue, 605_100)), (0, 600_000));
    reject(&mut queue, at(begun, 605_100));
    assert_eq!(idle(&queue, 609_000), 0, "a dead letter is pending");
}
