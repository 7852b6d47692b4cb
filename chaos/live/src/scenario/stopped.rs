//! Fault 11: the leader is paused for 30 s and then resumes. Other nodes must take over, and it must not acknowledge on
//! its own any request received before or during the pause.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::Load;
use crate::scenario::harness::PARTITIONS;
use crate::scenario::quorum::three_node_spec;
use crate::scenario::raw::RawClient;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

const PAUSE_DURATION: Duration = Duration::from_secs(30);
const SHORT_PAUSE_DURATION: Duration = Duration::from_secs(6);
/// Time allowed until other nodes acknowledge in all lanes.
const MAX_STALL: Duration = Duration::from_secs(4);

pub fn run(options: RunOptions) -> ScenarioResult {
    Harness::run(options, three_node_spec(DiskKind::Plain), Load::default(), |harness| {
        let pause = if options.short { SHORT_PAUSE_DURATION } else { PAUSE_DURATION };
        for _ in 0..options.rounds(3, 1) {
            let leader = harness.leader()?;
            let name = harness.cluster.node(leader).name.clone();
            let led_count = harness.cluster.leadership(1)?.led_by(leader).len();
            let since = harness.recorder.elapsed();
            harness.cluster.node_mut(leader).signal(Signal::STOP);
            harness.log_fault(format!("{name}, which leads {led_count} shards, stands still"));
            // The node reads these requests first when it resumes, while it still believes that it leads.
            let raw = RawClient::for_node(harness, leader)?;
            let mut pending = Vec::new();
            for partition in 0..PARTITIONS {
                let batch = raw.batch_for_partition(&harness.recorder, partition, None, 3);
                pending.push(raw.send(harness, &batch)?);
            }
            std::thread::sleep(pause.saturating_sub(harness.recorder.elapsed() - since));
            let stall = harness.stall_since(since)?;
            harness.log_stall("while it stood", stall);
            let resumed = harness.recorder.elapsed();
            harness.cluster.node_mut(leader).signal(Signal::CONT);
            let (mut acked, mut rejected) = (0, 0);
            for pending in pending {
                match harness.cluster.clients.join(pending)? {
                    Ok(Ok(_)) => acked += 1,
                    _ => rejected += 1,
                }
            }
            // The invariants verify the positions of any acknowledged events.
            harness.log_step(format!(
                "{name} goes on; of what it found waiting, {acked} acknowledged, {rejected} not"
            ));
            harness.wait_healthy()?;
            let after = harness.wait_acks_resume(resumed, Duration::from_secs(20))?;
            harness.log_stall("since it goes on", after);
            if stall > MAX_STALL {
                return Err(ChaosError::violation(format!("others acknowledged only after {stall:.1?}")));
            }
        }
        Ok(())
    })
}
