//! Fault 11: the leader is paused for 30 s and then resumes. Other nodes must take over, and it must not acknowledge on
//! its own any request received before or during the pause.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::harness::PARTITIONS;
use crate::scenario::quorum::three_node_spec;
use crate::scenario::raw::RawClient;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

const PAUSE_DURATION: Duration = Duration::from_secs(30);
const SHORT_PAUSE_DURATION: Duration = Duration::from_secs(6);
/// Time allowed until other nodes acknowledge in all lanes.
const MAX_STALL: Duration = Duration::from_secs(4);

pub fn run(options: RunOptions) -> ScenarioResult {
    Harness::run(options, three_node_spec(DiskKind::Plain), PublishLoad::default(), |harness| {
        let pause = if options.short { SHORT_PAUSE_DURATION } else { PAUSE_DURATION };
        for _ in 0..options.rounds(3, 1) {
            let leader = harness.leader()?;
            let name = harness.cluster.node(leader).name.clone();
            let led_count = harness.cluster.leadership(1)?.led_by(leader).len();
            let fault_time = harness.recorder.elapsed();
            harness.cluster.node_mut(leader).signal(Signal::STOP);
            harness.log_fault(format!("{name}, which leads {led_count} shards, stands still"));
            // The node reads these requests first when it resumes, while it still believes that it leads.
            let raw_client = RawClient::for_node(harness, leader)?;
            let mut pending = Vec::new();
            for partition in 0..PARTITIONS {
                let batch = raw_client.batch_for_partition(&harness.recorder, partition, None, 3);
                pending.push(raw_client.send(harness, &batch)?);
            }
            std::thread::sleep(pause.saturating_sub(harness.recorder.elapsed() - fault_time));
            let stall = harness.stall_since(fault_time)?;
            harness.log_stall("while it stood", stall);
            let resumed_at = harness.recorder.elapsed();
            harness.cluster.node_mut(leader).signal(Signal::CONT);
            let (mut acked_count, mut rejected_count) = (0, 0);
            for pending in pending {
                match harness.cluster.clients.join(pending)? {
                    Ok(Ok(_)) => acked_count += 1,
                    _ => rejected_count += 1,
                }
            }
            // The invariants verify the positions of any acknowledged events.
            harness.log_step(format!(
                "{name} goes on; of what it found waiting, {acked_count} acknowledged, {rejected_count} not"
            ));
            harness.wait_healthy()?;
            let stall_after_resume = harness.wait_acks_resume(resumed_at, Duration::from_secs(20))?;
            harness.log_stall("since it goes on", stall_after_resume);
            if stall > MAX_STALL {
                return Err(ChaosError::violation(format!("others acknowledged only after {stall:.1?}")));
            }
        }
        Ok(())
    })
}
