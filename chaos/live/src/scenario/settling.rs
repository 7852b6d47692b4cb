//! Fault 8: a node is killed or loses power right after settling (compacting) a volume file.
//!
//! The crash hits the sync of the index with the new locations, of the next file that records the release, of the
//! rewritten data, or a random point. All retained events must survive, including the newest of a stream that retention
//! trims continuously.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;

use crate::record::{Load, Publishing, Recorder, Row, What, read_lanes};
use crate::scenario::power::{SLOW, VOLUME};
use crate::scenario::quorum::US;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::{Context as _, Trouble};
use crate::world::{DiskKind, Plan};

/// Path patterns of the syncs during which the node crashes, in turn. `None` is a random point.
const STEPS: [Option<&str>; 4] = [Some("index/"), Some("volume/stock-"), Some(VOLUME), None];
/// Storage settings that settle a file as soon as any of its data is deleted.
const AT_ONCE: &[(&str, &str)] = &[("retention_check_every", "200ms"), ("dropped_leaves_within", "0s")];
/// The stream that retention trims to `RETENTION_BYTES` per lane. It shares files with the main stream.
const SHORT: &str = "short";
const LEFT: u64 = 20 << 10;
const WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Shorter than a slow sync, so that the syncs after settling are not missed.
const WATCH_EVERY: Duration = Duration::from_millis(5);

pub fn run(run: Run) -> Outcome {
    let plan = Plan { storage: AT_ONCE, ..Plan::quorum(1, DiskKind::Power) };
    Stage::play(run, plan, Load::default(), |stage| {
        let short = Short::begin(stage)?;
        for round in 0..run.rounds(16, 6) as usize {
            // Run each crash point twice, because after a plain kill the OS still writes unsynced data.
            let (turn, loses_power) = (round / 2, round % 2 == 1);
            // Rotate so that every node gets every crash point.
            let victim = (turn + turn / STEPS.len()) % stage.world.nodes();
            let step = STEPS[turn % STEPS.len()];
            // Restart the node, because it pauses after settling files but settles immediately at start-up.
            stage.world.kill(&[victim])?;
            stage.world.node(victim).power()?.slow_syncs(step.map(|part| (part, SLOW)));
            stage.world.launch(victim)?;
            wait_settled(stage, victim)?;
            match step {
                Some(part) if !loses_power => {
                    stage.kill_within_next_sync(victim, part)?;
                    stage.world.node(victim).power()?.slow_syncs(None);
                    let name = stage.name(victim);
                    stage.fault(format!("{name} is killed in a sync of {part}"));
                }
                Some(part) => {
                    stage.kill_within_next_sync(victim, part)?;
                    let loss = stage.loss();
                    let power = stage.world.node(victim).power()?;
                    let unsynced = power.unsynced_bytes("");
                    power.slow_syncs(None);
                    power.lose_power(loss)?;
                    let name = stage.name(victim);
                    stage.fault(format!(
                        "power lost on {name} in a sync of {part}: {unsynced} bytes, {loss:?}"
                    ));
                }
                None => {
                    stage.pause(100);
                    if loses_power { stage.cut_power(&[victim])? } else { stage.world.kill(&[victim])? }
                }
            }
            stage.start_again(&[victim])?;
            stage.wait_acks_of(&stage.world.regions()[victim], 20, WITHIN)?;
        }
        short.end(stage)?;
        stage.nothing_was_dropped()
    })
}

/// Waits until a newly started node has settled a file.
fn wait_settled(stage: &Stage, index: usize) -> Result<(), Trouble> {
    let until = Instant::now() + WITHIN;
    while stage.world.metric(index, "meridian_settled_files_total", "").is_none_or(|files| files < 1.0) {
        if Instant::now() > until {
            let node = stage.world.node(index);
            return Err(Trouble::tool(format!("{} settles no file:\n{}", node.name, node.log_tail())));
        }
        std::thread::sleep(WATCH_EVERY);
    }
    Ok(())
}

/// The continuously trimmed stream and its publisher.
struct Short {
    publishing: Publishing,
    /// A separate history, because the common invariants assume that no event is deleted.
    recorder: Recorder,
}

impl Short {
    fn begin(stage: &Stage) -> Result<Self, Trouble> {
        let endpoints = stage.world.endpoints(US);
        stage.world.clients.run(async move {
            let settings =
                StreamSettings { partitions: 2, retention_bytes: Some(LEFT), ..StreamSettings::default() };
            let admin = crate::world::client(endpoints, WITHIN)?.admin();
            admin.create_stream(SHORT, settings).await.context("creating a stream")
        })??;
        let recorder = Recorder::begin(&stage.world.path("short.jsonl"))?;
        let load = Load { rate: 400, padding: 500, ..Load::default() };
        let publishing = Publishing::start(&stage.world, &recorder, US, 0, SHORT, load)?;
        Ok(Self { publishing, recorder })
    }

    /// Stops publishing and checks that every region has each lane's newest events at their acknowledged offsets.
    fn end(self, stage: &Stage) -> Result<(), Trouble> {
        self.publishing.stop(&stage.world)?;
        let mut acked: BTreeMap<String, BTreeMap<u64, String>> = BTreeMap::new();
        for entry in self.recorder.entries()? {
            if let What::Ack { id, lane, offset, .. } = entry.what {
                acked.entry(lane).or_default().insert(offset, id);
            }
        }
        if acked.is_empty() {
            return Err(Trouble::broken(format!("nothing was acknowledged in {SHORT}")));
        }
        for region in 1..=stage.regions() {
            let until = Instant::now() + WITHIN;
            let look = || read_lanes(&stage.world, region, SHORT).and_then(|held| has_newest(&held, &acked));
            // Retry, because a mirror may lag, and trimming during a read causes a gap.
            while let Err(trouble) = look() {
                if Instant::now() > until {
                    return Err(trouble);
                }
                std::thread::sleep(LOOK_EVERY);
            }
        }
        Ok(())
    }
}

/// Checks that each lane has lost a prefix and nothing else.
fn has_newest(
    held: &BTreeMap<String, Vec<Row>>,
    acked: &BTreeMap<String, BTreeMap<u64, String>>,
) -> Result<(), Trouble> {
    for (lane, acked) in acked {
        let held: BTreeMap<u64, &str> =
            held.get(lane).into_iter().flatten().map(|row| (row.offset, row.id.as_str())).collect();
        let first = held.first_key_value().map(|(first, _)| *first);
        let Some(first) = first.filter(|first| *first > 0) else {
            return Err(Trouble::broken(format!("{lane} of {SHORT} begins at {first:?}")));
        };
        let is_missing = |(offset, id): &(&u64, &String)| held.get(*offset) != Some(&id.as_str());
        // The last acknowledged event must always be present.
        let mut newest = acked.range(first..).chain(acked.last_key_value());
        if let Some((offset, id)) = newest.find(is_missing) {
            return Err(Trouble::broken(format!(
                "lost: {id}, acknowledged at {offset} of {lane} of {SHORT}, which begins at {first}"
            )));
        }
    }
    Ok(())
}
