//! Fault 28: a link stays connected but makes no progress, as behind a router that drops only large packets. The stall
//! must show in a metric within seconds and lead to a reconnect.
//!
//! The stalled time rises whether the link or HTTP/2 pings close the connection, however long the link's timeout has
//! grown. If the link closes it, the stall count rises first.

use std::time::{Duration, Instant};

use crate::record::Load;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::Trouble;
use crate::world::Plan;

/// Large enough for handshakes, acks and pings, but not for batches.
const LARGEST: usize = 250;
/// Ten seconds for detection, plus time for data to become pending and for the metric to be polled.
const NOTICED_WITHIN: Duration = Duration::from_secs(12);
/// Allows time to mirror the backlog from the previous stall.
const LIVE_WITHIN: Duration = Duration::from_secs(90);

pub fn run(run: Run) -> Outcome {
    let load = Load { padding: 1500, ..Load::default() };
    Stage::play(run, Plan::default(), load, |stage| {
        let eu = stage.world.first_of("eu")?;
        for _ in 0..run.rounds(2, 1) {
            is_live(stage, eu)?;
            let before = noticed(stage, eu);
            stage.world.relay.change(1, 2, |profile| profile.largest = Some(LARGEST));
            stage.fault("large packets from us to eu vanish");
            let begun = Instant::now();
            while !noticed(stage, eu).is_more_than(&before) {
                if begun.elapsed() > NOTICED_WITHIN {
                    return Err(Trouble::broken(format!(
                        "no metric says within {NOTICED_WITHIN:?} that a link makes no progress: \
                         {before:?} -> {:?}",
                        noticed(stage, eu)
                    )));
                }
                std::thread::sleep(Duration::from_millis(100));
            }
            stage.step(format!(
                "noticed after {:.1?}: {before:?} -> {:?}",
                begun.elapsed(),
                noticed(stage, eu)
            ));
            std::thread::sleep(Duration::from_secs(if run.short { 2 } else { 25 }));
            stage.world.relay.change(1, 2, |profile| profile.largest = None);
            stage.step(format!("large packets pass again: {:?}", noticed(stage, eu)));
        }
        Ok(())
    })
}

/// The stalled time and stall count from eu's metrics, and the number of lost links from its log.
#[derive(Debug)]
struct Noticed {
    stalled_ms: u64,
    stalls: u64,
    #[expect(dead_code, reason = "shown")]
    lost: usize,
}

impl Noticed {
    /// Returns whether either metric has risen. Which rises first depends on what closes the connection.
    fn is_more_than(&self, before: &Self) -> bool {
        self.stalled_ms > before.stalled_ms || self.stalls > before.stalls
    }
}

fn noticed(stage: &Stage, eu: usize) -> Noticed {
    let metric = |name| stage.world.metric(eu, name, "").unwrap_or(0.0) as u64;
    Noticed {
        stalled_ms: metric("meridian_link_stalled_ms"),
        stalls: metric("meridian_link_stalls"),
        lost: stage.world.node(eu).log().matches("the link is lost").count(),
    }
}

/// Waits until both links of eu have caught up and eu reads from us directly. A stall needs pending progress, and
/// traffic relayed through a third region (possible right after start-up) bypasses the faulty link.
fn is_live(stage: &Stage, eu: usize) -> Result<(), Trouble> {
    let links = stage.world.nodes() as u64 - 1;
    let until = Instant::now() + LIVE_WITHIN;
    while stage.world.metric(eu, "meridian_link_live", "").unwrap_or(0.0) as u64 != links
        || is_relayed(stage, eu)
    {
        if Instant::now() > until {
            return Err(Trouble::broken(format!("the links of eu are not live within {LIVE_WITHIN:?}")));
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Returns whether eu receives the events of us through another region, according to its latest log line for that link.
fn is_relayed(stage: &Stage, eu: usize) -> bool {
    let log = stage.world.node(eu).log();
    let said = |line: &&str| {
        line.contains("region=us")
            && (line.contains("the link is connected") || line.contains("the origin is reachable again"))
    };
    log.lines().rfind(said).is_none_or(|line| line.contains("through=") && !line.contains("through=us"))
}
