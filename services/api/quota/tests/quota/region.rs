//! Simulates a region's nodes sharing a rate limit. They report at different times, and reports are delayed or lost.

use std::time::Duration;

use meridian_quota::{Pace, Rate, Share, TELL_EVERY, TOLD_FOR};
use proptest::prelude::*;

const LIMIT: u64 = 1_000_000;
const SECONDS: u64 = 40;
const STEP_MS: u64 = 5;

#[derive(Clone, Debug)]
struct World {
    /// The time of each node's first report, in milliseconds.
    phases: Vec<u64>,
    /// Network delay of a report.
    delay_ms: u64,
    /// One in this many reports is lost.
    loses: u64,
    batch: u64,
}

fn worlds() -> impl Strategy<Value = World> {
    let phases = prop::collection::vec((0..40u64).prop_map(|phase| phase * STEP_MS), 2..6);
    (phases, 0..60u64, 7..50u64, prop_oneof![100..2000u64, 2000..100_000u64])
        .prop_map(|(phases, delay_ms, loses, batch)| World { phases, delay_ms, loses, batch })
}

struct Node {
    rate: Rate,
    pace: Pace,
    /// Each peer's last reported debt, and when the report arrived.
    heard: Vec<Option<(f64, Duration)>>,
    /// Units that the node's clients are ready to send.
    ready: f64,
}

#[derive(Debug)]
struct Outcome {
    /// Admitted units, by node and second.
    passed: Vec<Vec<u64>>,
    held_back: u64,
}

impl Outcome {
    /// Returns the units admitted by all nodes during `seconds`, as a fraction of the limit.
    fn part(&self, seconds: std::ops::Range<usize>) -> f64 {
        let passed: u64 = self.passed.iter().flat_map(|node| &node[seconds.clone()]).sum();
        passed as f64 / (LIMIT * seconds.len() as u64) as f64
    }
}

/// Runs a scenario. Given a node and a second, `load` returns the offered load as a multiple of the limit, and
/// `is_dead` whether the node is down.
fn run(world: &World, load: impl Fn(usize, u64) -> f64, is_dead: impl Fn(usize, u64) -> bool) -> Outcome {
    let count = world.phases.len();
    let pace = Pace::new(Share::of(LIMIT, 0.0, &[], count), Duration::ZERO);
    let node = |_| Node { rate: Rate::default(), pace, heard: vec![None; count], ready: 0.0 };
    let mut nodes: Vec<Node> = (0..count).map(node).collect();
    let mut outcome = Outcome { passed: vec![vec![0; SECONDS as usize]; count], held_back: 0 };
    let (mut words, mut said) = (Vec::<(u64, usize, usize, f64)>::new(), 0);
    for millis in (0..SECONDS * 1000).step_by(STEP_MS as usize) {
        let (now, second) = (Duration::from_millis(millis), millis / 1000);
        for (_, from, to, owed) in words.extract_if(.., |word| word.0 <= millis) {
            nodes[to].heard[from] = Some((owed, now));
        }
        for (at, node) in nodes.iter_mut().enumerate().filter(|(at, _)| !is_dead(*at, second)) {
            if millis % TELL_EVERY.as_millis() as u64 == world.phases[at] {
                let owed = node.pace.owed(node.rate.mark(), now);
                let fresh = node.heard.iter().flatten().filter(|(_, when)| now - *when < TOLD_FOR);
                let others: Vec<f64> = fresh.map(|(owed, _)| *owed).collect();
                node.pace = node.pace.changed(Share::of(LIMIT, owed, &others, count), now);
                for to in (0..count).filter(|to| *to != at) {
                    said += 1;
                    if said % world.loses != 0 {
                        words.push((millis + world.delay_ms, at, to, owed));
                    }
                }
            }
            node.ready += load(at, second) * (LIMIT * STEP_MS) as f64 / 1000.0;
            while node.ready >= world.batch as f64 {
                node.ready -= world.batch as f64;
                if node.pace.over(node.rate.mark(), now).is_some() {
                    outcome.held_back += 1;
                    continue;
                }
                node.rate.take(&node.pace, now, world.batch);
                outcome.passed[at][second as usize] += world.batch;
            }
        }
    }
    outcome
}

fn lives(_: usize, _: u64) -> bool {
    false
}

/// Asserts that throughput is within 10% of the limit, over the whole run and over any ten seconds after the initial
/// burst.
fn keeps_the_limit(outcome: &Outcome) -> Result<(), TestCaseError> {
    let all = SECONDS as usize;
    for seconds in (4..=all - 10).map(|from| from..from + 10).chain(std::iter::once(0..all)) {
        let part = outcome.part(seconds.clone());
        prop_assert!((0.9..=1.1).contains(&part), "{part} of the limit in seconds {seconds:?}");
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn all_load_is_on_one_node(world in worlds()) {
        keeps_the_limit(&run(&world, |node, _| if node == 0 { 10.0 } else { 0.0 }, lives))?;
    }

    #[test]
    fn all_nodes_want_more_and_get_alike(world in worlds()) {
        let outcome = run(&world, |node, _| 2.0 + 4.0 * node as f64, lives);
        keeps_the_limit(&outcome)?;
        let equal = (LIMIT * SECONDS) as f64 / world.phases.len() as f64;
        for node in &outcome.passed {
            prop_assert!(node.iter().sum::<u64>() as f64 > 0.85 * equal, "{outcome:?}");
        }
    }

    #[test]
    fn load_moves_between_nodes(world in worlds(), stays in 1..8u64) {
        let count = world.phases.len() as u64;
        keeps_the_limit(&run(&world, |node, second| if second / stays % count == node as u64 { 10.0 } else { 0.0 }, lives))?;
    }

    #[test]
    fn a_node_that_wants_little_gets_it_and_the_rest_is_not_lost(world in worlds()) {
        let outcome = run(&world, |node, _| if node == 0 { 10.0 } else { 0.08 }, lives);
        keeps_the_limit(&outcome)?;
        let offered = 0.08 * (LIMIT * SECONDS) as f64;
        prop_assert!(outcome.passed[1].iter().sum::<u64>() as f64 > 0.95 * offered);
    }

    #[test]
    fn who_is_under_the_limit_is_never_held_back(world in worlds(), stays in 3..8u64) {
        let count = world.phases.len() as u64;
        let moving = run(&world, |node, second| if second / stays % count == node as u64 { 0.8 } else { 0.0 }, lives);
        let on_one = run(&world, |node, _| if node == 0 { 0.95 } else { 0.0 }, lives);
        let on_all = run(&world, |_, _| 0.9 / count as f64, lives);
        prop_assert_eq!((moving.held_back, on_one.held_back, on_all.held_back), (0, 0, 0));
    }

    #[test]
    fn the_part_of_a_node_that_falls_silent_goes_to_the_others(world in worlds()) {
        let outcome = run(&world, |_, _| 10.0, |node, second| node == 0 && second >= 20);
        for seconds in [4..20, 22..40] {
            let part = outcome.part(seconds);
            prop_assert!((0.9..=1.1).contains(&part), "{part}");
        }
    }
}
