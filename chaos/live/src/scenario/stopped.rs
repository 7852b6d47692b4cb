//! Tests failover when a leader's process is paused for 30 s and then resumes (fault 11). Other nodes must take over.
//! The old leader may have received requests before or during the pause, and must not acknowledge them without the
//! other replicas.

use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::harness::PARTITIONS;
use crate::scenario::quorum::three_node_cluster_spec;
use crate::scenario::raw::RawGrpcClient;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const LEADER_PAUSE_DURATION: Duration = Duration::from_secs(30);
const SHORT_RUN_LEADER_PAUSE_DURATION: Duration = Duration::from_secs(6);
/// Maximum time after a leader is paused until the other nodes acknowledge publishes in every lane again.
const MAX_ACK_STALL: Duration = Duration::from_secs(4);

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            let pause_duration =
                if options.is_short_run { SHORT_RUN_LEADER_PAUSE_DURATION } else { LEADER_PAUSE_DURATION };
            for _ in 0..options.repeat_count(3, 1) {
                let leader = harness.wait_for_node_leading_most_shards()?;
                let name = harness.cluster.node(leader).name.clone();
                let led_count = harness.cluster.query_shard_leadership(1)?.shards_led_by(leader).len();
                let fault_time = harness.recorder.elapsed();
                harness.cluster.node_mut(leader).signal(Signal::STOP);
                harness.log_fault(format!("{name}, which leads {led_count} shards, stands still"));
                // Send publishes to the paused leader. It reads them as soon as it resumes, while it still believes
                // that it leads.
                let raw_client = RawGrpcClient::for_node(harness, leader)?;
                let mut pending_publishes = Vec::new();
                for partition in 0..PARTITIONS {
                    let batch = raw_client.batch_for_partition(&harness.recorder, partition, None, 3);
                    pending_publishes.push(raw_client.send(harness, &batch)?);
                }
                std::thread::sleep(pause_duration.saturating_sub(harness.recorder.elapsed() - fault_time));
                let stall_duration = harness.longest_ack_stall_since(fault_time)?;
                harness.log_ack_stall("while it stood", stall_duration);
                let resumed_at = harness.recorder.elapsed();
                harness.cluster.node_mut(leader).signal(Signal::CONT);
                let (mut acked_count, mut rejected_count) = (0, 0);
                for pending_publish in pending_publishes {
                    match harness.cluster.client_runtime.join(pending_publish)? {
                        Ok(Ok(_)) => acked_count += 1,
                        _ => rejected_count += 1,
                    }
                }
                // The offsets of any acknowledged events are not checked here, because the invariant checks cover them.
                harness.log_step(format!(
                    "{name} resumes; pending publishes: {acked_count} acknowledged, {rejected_count} rejected"
                ));
                harness.wait_healthy()?;
                let stall_after_resume = harness.wait_acks_resume(resumed_at, Duration::from_secs(20))?;
                harness.log_ack_stall("since it resumed", stall_after_resume);
                if stall_duration > MAX_ACK_STALL {
                    return Err(ChaosError::violation(format!(
                        "others acknowledged only after {stall_duration:.1?}"
                    )));
                }
            }
            Ok(())
        },
    )
}
