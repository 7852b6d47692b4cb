//! Fault 13: clocks that are ten minutes ahead or behind and jump back, and a clock that is ten years ahead. The
//! invariants must hold, and retention must not delete recent events.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use meridian_sdk::v1::StreamSettings;
use rand::RngExt as _;
use rustix::process::Signal;

use crate::record::{Load, What};
use crate::scenario::stage::STREAM;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::{Context as _, Trouble};
use crate::world::Plan;

const STEPS: [i64; 8] = [600, 0, -600, 600, -30, 30, -600, 0];
const TEN_YEARS: i64 = 3652 * 24 * 3600;
const WEEK_MS: u64 = 7 * 24 * 3600 * 1000;
/// Runs the retention check often enough to happen several times during `RETENTION_WAIT`.
const OFTEN: &[(&str, &str)] = &[("retention_check_every", "200ms")];
const LOOKS: Duration = Duration::from_millis(1500);
/// Message that a node logs when a retention check finds that its clock has jumped.
const DOUBTED: &str = "the clock jumped forward";
/// Generous, to allow for a busy machine.
const SEEN_WITHIN: Duration = Duration::from_secs(60);

/// Steps each node's clock in turn, with occasional restarts.
pub fn run(run: Run) -> Outcome {
    let plan = Plan { clocks: true, ..Plan::default() };
    Stage::play(run, plan, Load::default(), |stage| {
        for (round, seconds) in (0..run.rounds(16, 3) as usize).zip(STEPS.into_iter().cycle()) {
            let victim = round % stage.world.nodes();
            stage.world.node(victim).clock()?.step(seconds)?;
            stage.fault(format!("the clock of {} is {seconds:+} s off", stage.world.node(victim).name));
            std::thread::sleep(Duration::from_millis(1500 + stage.rng.random_range(0..1500)));
            if round == 0 {
                steps_are_seen(stage, seconds)?;
            }
            // A restart replays data that was written with a different clock offset.
            if stage.rng.random_bool(0.3) {
                stage.world.kill(&[victim])?;
                stage.start_again(&[victim])?;
            }
            stage.wait_acks(30)?;
        }
        Ok(())
    })
}

/// Sets a clock ten years ahead, across restarts, and then corrects it. With a week of retention, no region may delete
/// an event.
pub fn ten_years_ahead(run: Run) -> Outcome {
    let plan = Plan { clocks: true, storage: OFTEN, ..Plan::default() };
    Stage::play(run, plan, Load::default(), |stage| {
        keep_for_a_week(stage)?;
        for victim in 0..run.rounds(3, 1) as usize {
            let (name, region) = (stage.name(victim), stage.world.regions()[victim].clone());
            stage.world.node(victim).clock()?.step(TEN_YEARS)?;
            stage.fault(format!("the clock of {name} is ten years ahead"));
            if victim == 0 {
                steps_are_seen(stage, TEN_YEARS)?;
            }
            is_doubted(stage, victim)?;
            stage.wait_acks_of(&region, 30, SEEN_WITHIN)?;
            stage.nothing_was_dropped()?;

            // Stop gracefully first: a node killed before its first index flush knows no time other than that of its
            // newest event.
            stage.world.node_mut(victim).signal(Signal::TERM);
            stage.world.node_mut(victim).wait_gone(SEEN_WITHIN)?;
            stage.start_again(&[victim])?;
            stage.wait_acks_of(&region, 30, SEEN_WITHIN)?;
            // Also restart a second node, whose clock is correct but which has events from ten years ahead.
            let both = [victim, (victim + 1) % stage.world.nodes()];
            stage.world.kill(&both)?;
            stage.start_again(&both)?;
            stage.wait_acks_of(&region, 30, SEEN_WITHIN)?;
            std::thread::sleep(LOOKS);
            stage.nothing_was_dropped()?;

            stage.world.node(victim).clock()?.step(0)?;
            stage.step(format!("the clock of {name} is right again"));
            std::thread::sleep(LOOKS);
            stage.wait_acks_of(&region, 30, SEEN_WITHIN)?;
            stage.nothing_was_dropped()?;
        }
        Ok(())
    })
}

fn keep_for_a_week(stage: &Stage) -> Result<(), Trouble> {
    let endpoints = stage.world.endpoints(1);
    stage.world.clients.run(async move {
        let admin = crate::world::client(endpoints, SEEN_WITHIN)?.admin();
        let now = admin.get_stream(STREAM).await.context("the stream")?;
        let settings = StreamSettings { retention_ms: Some(WEEK_MS), ..now.settings.unwrap_or_default() };
        admin.update_stream(STREAM, settings, now.version).await.context("its retention")?;
        Ok(())
    })?
}

/// Waits until the node has run a retention check with its wrong clock.
fn is_doubted(stage: &Stage, index: usize) -> Result<(), Trouble> {
    let until = Instant::now() + SEEN_WITHIN;
    while !stage.world.node(index).log().contains(DOUBTED) {
        if Instant::now() > until {
            return Err(Trouble::broken(format!("{} believes its clock", stage.name(index))));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Verifies the fault injection by waiting for an event stamped with the skewed clock.
fn steps_are_seen(stage: &Stage, seconds: i64) -> Result<(), Trouble> {
    let begun = Instant::now();
    loop {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).context("the clock")?.as_millis() as i64;
        let entries = stage.recorder.entries()?;
        let stamped = entries.iter().filter_map(|entry| match entry.what {
            What::Ack { hlc, .. } => Some((hlc >> 16) as i64),
            _ => None,
        });
        let latest = stamped.max().unwrap_or_default();
        if latest - now > (seconds - 30) * 1000 {
            return Ok(());
        }
        if begun.elapsed() > SEEN_WITHIN {
            let ahead = latest - now;
            return Err(Trouble::tool(format!("a clock {seconds} s ahead stamps {ahead} ms ahead")));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}
