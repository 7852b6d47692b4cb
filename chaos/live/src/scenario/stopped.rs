//! Fault 11: the leader is paused for 30 s and then resumes. Other nodes must take over, and it must not acknowledge on
//! its own any request received before or during the pause.

use std::time::Duration;

use rustix::process::Signal;

use crate::record::Load;
use crate::scenario::quorum::plan;
use crate::scenario::raw::Raw;
use crate::scenario::stage::PARTITIONS;
use crate::scenario::{Outcome, Run, Stage};
use crate::trouble::Trouble;
use crate::world::DiskKind;

const STOPPED: Duration = Duration::from_secs(30);
const STOPPED_SHORT: Duration = Duration::from_secs(6);
/// Time allowed until other nodes acknowledge in all lanes.
const RESUMES_WITHIN: Duration = Duration::from_secs(4);

pub fn run(run: Run) -> Outcome {
    Stage::play(run, plan(DiskKind::Plain), Load::default(), |stage| {
        let stopped = if run.short { STOPPED_SHORT } else { STOPPED };
        for _ in 0..run.rounds(3, 1) {
            let leader = stage.leader()?;
            let name = stage.world.node(leader).name.clone();
            let led = stage.world.leading(1)?.led_by(leader).len();
            let since = stage.recorder.elapsed();
            stage.world.node_mut(leader).signal(Signal::STOP);
            stage.fault(format!("{name}, which leads {led} shards, stands still"));
            // The node reads these requests first when it resumes, while it still believes that it leads.
            let raw = Raw::of_node(stage, leader)?;
            let mut asked = Vec::new();
            for partition in 0..PARTITIONS {
                let batch = raw.batch_in(&stage.recorder, partition, None, 3);
                asked.push(raw.send(stage, &batch)?);
            }
            std::thread::sleep(stopped.saturating_sub(stage.recorder.elapsed() - since));
            let stall = stage.stall(since)?;
            stage.figure("while it stood", stall);
            let resumed = stage.recorder.elapsed();
            stage.world.node_mut(leader).signal(Signal::CONT);
            let (mut acked, mut refused) = (0, 0);
            for asked in asked {
                match stage.world.clients.join(asked)? {
                    Ok(Ok(_)) => acked += 1,
                    _ => refused += 1,
                }
            }
            // The invariants verify the positions of any acknowledged events.
            stage.step(format!(
                "{name} goes on; of what it found waiting, {acked} acknowledged, {refused} not"
            ));
            stage.wait_well()?;
            let after = stage.wait_flows(resumed, Duration::from_secs(20))?;
            stage.figure("since it goes on", after);
            if stall > RESUMES_WITHIN {
                return Err(Trouble::broken(format!("others acknowledged only after {stall:.1?}")));
            }
        }
        Ok(())
    })
}
