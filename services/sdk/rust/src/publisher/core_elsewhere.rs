//! Tests a publisher's failover to another region.

use std::collections::{HashMap, VecDeque};

use rand::RngExt as _;

use super::server::Server;
use super::*;

impl Bench {
    /// Switches to another region, connects and obtains a session there.
    fn go_elsewhere(&mut self, repeats: bool) {
        self.core.turn_to_region(self.now, repeats);
        self.core.on_connected(self.now, NODE);
        if self.core.wants_session() {
            assert!(self.send().is_empty(), "nobody there knows the old session");
            self.session();
        }
    }
}

fn contents(requests: &[PublishBatchesRequest]) -> Vec<(i64, i32, Vec<u64>)> {
    requests.iter().map(content).collect()
}

#[test]
fn what_may_be_stored_fails_and_the_rest_goes_on() {
    let mut bench = Bench::ready();
    (0..7).for_each(|_| _ = bench.push());
    let sent = bench.send();
    bench.ok(&sent[0], 0);
    bench.pass(Duration::from_secs(10));
    bench.go_elsewhere(false);
    let outcomes = bench.outcomes();
    assert_eq!((outcomes.len(), &outcomes[0]), (5, &(0, None)));
    for (event, error) in &outcomes[1..] {
        let Some(PublishError::Stalled { events: 6, sent: 4, stored: Stored::Unknown, .. }) = error else {
            panic!("{event}: {error:?}")
        };
        let text = error.as_ref().map(ToString::to_string).unwrap_or_default();
        assert!(text.contains("it is unknown whether this event is stored"), "{text}");
    }
    let there = bench.send();
    assert_eq!(contents(&there), [(1, 0, vec![5]), (1, 1, vec![6])]);
    there.iter().zip(0..).for_each(|(request, offset)| bench.ok(request, offset));
    assert_eq!((bench.acked(), bench.core.open()), (vec![5, 6], 0));
}

#[test]
fn what_may_be_stored_is_sent_again_where_the_caller_allows_it() {
    let mut bench = Bench::ready();
    (0..6).for_each(|_| _ = bench.push());
    let sent = bench.send();
    // A permanent rejection, which the other region may not repeat.
    bench.refuse(&sent[1], Reason::BadBatch);
    bench.go_elsewhere(true);
    assert!(bench.outcomes().is_empty());
    let there = bench.send();
    let expected: Vec<(i64, i32, Vec<u64>)> = (0..5).map(|number| (1, number as i32, vec![number])).collect();
    assert_eq!(contents(&there), expected);
    there.iter().zip(0..).for_each(|(request, offset)| bench.ok(request, offset));
    bench.send().iter().for_each(|request| bench.ok(request, 5));
    assert_eq!(bench.acked(), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn what_a_quota_has_turned_away_is_not_in_doubt_but_for_an_earlier_try() {
    let quota = Fault::Retry { after: None, reason: Some(Reason::QuotaExceeded), text: String::new() };
    for (first, in_doubt) in [(&quota, 0), (&Fault::broken("connection reset"), 1)] {
        let mut bench = Bench::ready();
        _ = bench.push();
        for (fault, came_up) in [(first, true), (&quota, false)] {
            assert_eq!(bench.send().len(), 1);
            if !came_up {
                bench.core.never_sent(NODE);
            }
            bench.core.on_disconnected(NODE, Some(fault));
            bench.core.on_connected(bench.now, NODE);
        }
        bench.go_elsewhere(false);
        assert_eq!(bench.outcomes().len(), in_doubt);
    }
}

#[test]
fn what_was_taken_for_a_connection_that_never_came_up_was_sent_to_nobody() {
    let mut bench = Bench::ready();
    (0..2).for_each(|_| _ = bench.push());
    for _ in 0..3 {
        assert_eq!(bench.send().len(), 2);
        bench.core.never_sent(NODE);
        bench.core.on_disconnected(NODE, Some(&Fault::broken("connection refused")));
        bench.core.on_connected(bench.now, NODE);
    }
    bench.go_elsewhere(false);
    assert!(bench.outcomes().is_empty());
    assert_eq!(contents(&bench.send()), [(1, 0, vec![0]), (1, 1, vec![1])]);
}

#[test]
fn a_region_serves_as_long_as_it_deals_with_batches() {
    let mut bench = Bench::ready();
    bench.pass(Duration::from_secs(50));
    assert_eq!(bench.core.unserved_since(), None, "nothing is asked of it");
    let begun = bench.now;
    (0..4).for_each(|_| _ = bench.push());
    let sent = bench.send();
    bench.pass(Duration::from_secs(5));
    assert_eq!((bench.core.unserved_since(), bench.core.is_out_of_service()), (Some(begun), false));
    bench.refuse(&sent[0], Reason::NotLeader);
    assert_eq!((bench.core.unserved_since(), bench.core.is_out_of_service()), (Some(begun), true));
    // An overloaded region is still up.
    bench.refuse(&sent[1], Reason::Overloaded);
    assert_eq!((bench.core.unserved_since(), bench.core.is_out_of_service()), (Some(bench.now), false));
    bench.pass(Duration::from_secs(5));
    // The region answered a health check.
    bench.core.wait_anew(bench.now);
    assert_eq!(bench.core.unserved_since(), Some(bench.now));
}

/// The offset of an appended batch, and whether it was a duplicate.
type Answer = Result<(u64, bool), Reason>;

/// Connections break, responses are lost or late, and at a random point another region takes over.
#[test]
fn over_seeds_nothing_is_lost_and_what_comes_twice_was_allowed_to() {
    let (mut twice, mut unknown) = (0, 0);
    for seed in 0..2000 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (partitions, repeats) = (rng.random_range(1..4), seed % 2 == 0);
        let mut bench = Bench::new(partitions, rng.random_range(1..400));
        let (mut regions, mut at) = ([Server::new(partitions), Server::new(partitions)], 0);
        let mut wire: VecDeque<PublishBatchesRequest> = VecDeque::new();
        // Requests still in flight to a region from which no response will return.
        let mut ghosts: VecDeque<(usize, PublishBatchesRequest)> = VecDeque::new();
        let mut answers: Vec<(PublishBatchesRequest, Answer)> = Vec::new();
        let mut ends: HashMap<u64, Option<PublishError>> = HashMap::new();
        let (total, mut connected, mut steps) = (80, false, 0);
        let lost_after = rng.random_range(1..total);
        while (ends.len() as u64) < total {
            steps += 1;
            assert!(steps < 50_000, "seed {seed}: no end");
            let is_lost = at == 0 && bench.next > lost_after;
            match rng.random_range(0..14) {
                0..3 if bench.next < total => _ = bench.push(),
                3..6 => wire.extend(bench.core.next_request(bench.now, NODE)),
                6..8 => {
                    if let Some(request) = wire.pop_front() {
                        let result = regions[at].append(&request);
                        answers.push((request, result));
                    }
                }
                8..10 if !answers.is_empty() => match answers.remove(rng.random_range(0..answers.len())) {
                    (request, Ok((offset, duplicate))) => {
                        bench.core.on_answer(bench.now, published(&request, offset, duplicate));
                    }
                    (request, Err(reason)) => bench.refuse(&request, reason),
                },
                10 => {
                    if let Some((region, request)) = ghosts.pop_front() {
                        let _ = regions[region].append(&request);
                    }
                }
                which @ 11..13 if connected && rng.random_bool(0.1) => {
                    ghosts.extend(wire.drain(..).map(|request| (at, request)));
                    answers.clear();
                    if which == 11 && is_lost {
                        bench.core.turn_to_region(bench.now, repeats);
                        at = 1;
                    } else {
                        bench.core.on_disconnected(NODE, None);
                    }
                    connected = false;
                }
                _ => {
                    if !connected {
                        bench.core.on_connected(bench.now, NODE);
                        connected = true;
                    }
                    if bench.core.wants_session() {
                        bench.session();
                    }
                    bench.pass(Duration::from_millis(rng.random_range(0..300)));
                }
            }
            for (event, error) in bench.outcomes() {
                assert!(ends.insert(event, error).is_none(), "seed {seed}: two outcomes");
            }
        }
        let mut places: HashMap<u64, usize> = HashMap::new();
        for region in &regions {
            for events in (0..partitions).map(|partition| region.events(partition)) {
                assert!(events.is_sorted(), "seed {seed}: {events:?}");
                events.into_iter().for_each(|event| *places.entry(event).or_default() += 1);
            }
        }
        for (event, error) in ends {
            let times = places.get(&event).copied().unwrap_or_default();
            let is_right = match &error {
                None => times == 1 || repeats && times == 2,
                Some(PublishError::Stalled { stored: Stored::Unknown, .. }) => !repeats && times <= 1,
                Some(_) => false,
            };
            assert!(is_right, "seed {seed}: event {event} is stored {times} times after {error:?}");
            twice += usize::from(times == 2);
            unknown += usize::from(error.is_some());
        }
    }
    assert!(twice > 0 && unknown > 0, "{twice} came twice, and of {unknown} nobody knows");
}
