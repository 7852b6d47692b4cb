//! Fault 8: a node has just settled a file of its volume, and is killed or loses power within one of the syncs that follow: of the index, which is to know the
//! new places; of the next file, which tells what was released; of what is stored again; or wherever that meets it. What is kept is there, and so
//! are the newest events of a stream that loses its beginning all the time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;

use crate::record::{Load, Publishing, Recorder, Row, What, read_lanes};
use crate::scenario::power::{SLOW, VOLUME};
use crate::scenario::quorum::US;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::{Context as _, Trouble};
use crate::world::{DiskKind, Plan};

/// Whose syncs the node ends in, in turn; none: wherever that meets it.
const STEPS: [Option<&str>; 4] = [Some("index/"), Some("volume/stock-"), Some(VOLUME), None];
/// Whatever is dropped has its file settled at once.
const AT_ONCE: &[(&str, &str)] = &[("retention_check_every", "200ms"), ("dropped_leaves_within", "0s")];
/// The stream that loses its beginning, and what is left of each of its lanes. It shares files with what is kept.
const SHORT: &str = "short";
const LEFT: u64 = 20 << 10;
const WITHIN: Duration = Duration::from_secs(120);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// Less than a slow sync takes, or those that follow a settled file would be over.
const WATCH_EVERY: Duration = Duration::from_millis(5);

/// Runs it.
pub fn run(run: Run) -> Outcome {
    let plan = Plan { storage: AT_ONCE, ..Plan::quorum(1, DiskKind::Power) };
    Stage::play(run, plan, Load::default(), |stage| {
        let short = Short::begin(stage)?;
        for round in 0..run.rounds(16, 6) as usize {
            // Each step twice: after a mere kill the system still writes what was not synced.
            let (turn, loses_power) = (round / 2, round % 2 == 1);
            // So that each node meets each step.
            let victim = (turn + turn / STEPS.len()) % stage.world.nodes();
            let step = STEPS[turn % STEPS.len()];
            // A node that has settled files rests for a while. One that starts begins at once.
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

/// Waits until a node that was started just now has settled a file.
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

/// The stream that loses its beginning, and who publishes to it.
struct Short {
    publishing: Publishing,
    /// Of its own: the laws are checked over a stream of which nothing goes.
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

    /// Ends it. Every region has the newest events of each lane, where they were acknowledged.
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
            // A copy may be behind, and what goes while somebody reads is a gap.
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

/// Whether lanes have lost their beginning, and nothing else.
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
        // The last one is there in any case.
        let mut newest = acked.range(first..).chain(acked.last_key_value());
        if let Some((offset, id)) = newest.find(is_missing) {
            return Err(Trouble::broken(format!(
                "lost: {id}, acknowledged at {offset} of {lane} of {SHORT}, which begins at {first}"
            )));
        }
    }
    Ok(())
}
