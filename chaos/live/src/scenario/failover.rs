//! Tests idempotent retries across leader changes (fault 17 in `docs/internals/invariants.md`). In a three-node region,
//! the leader is killed repeatedly. Each time, an acknowledged batch is sent again to another node, and must get its
//! original offsets.

use std::time::Duration;

use meridian_sdk::v1::Producer;
use rand::RngExt as _;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::producers::{check_same_positions, expect_acked};
use crate::scenario::quorum::three_node_cluster_spec;
use crate::scenario::raw::RawGrpcClient;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const EVENTS_PER_BATCH: u64 = 3;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_PUBLISH_ATTEMPTS: usize = 40;

pub fn run(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(
        options,
        three_node_cluster_spec(DiskKind::Plain),
        PublishLoad::default(),
        |harness| {
            let mut raw_client = RawGrpcClient::for_node(harness, 0)?;
            let (id, epoch) = raw_client.init_producer(harness)?;
            let mut sequence = 0;
            for _ in 0..options.repeat_count(12, 3) {
                let victim = harness.wait_for_node_leading_most_shards()?;
                let other_nodes = harness.other_nodes(victim);
                let batch = raw_client.build_batch(
                    &harness.recorder,
                    Some(Producer { id, epoch, sequence }),
                    EVENTS_PER_BATCH,
                );
                sequence += EVENTS_PER_BATCH as i32;
                raw_client.switch_to_node(harness, victim);
                let original_positions = expect_acked(raw_client.publish(harness, &batch)?)?;
                // Kill the leader at a random point while another batch is in flight.
                let in_flight_batch = raw_client.build_batch(
                    &harness.recorder,
                    Some(Producer { id, epoch, sequence }),
                    EVENTS_PER_BATCH,
                );
                sequence += EVENTS_PER_BATCH as i32;
                let send_task = raw_client.send(harness, &in_flight_batch)?;
                harness.sleep_random(12);
                let fault_time = harness.recorder.elapsed();
                harness.cluster.kill(&[victim])?;
                harness.log_fault(format!("{} is killed", harness.cluster.node(victim).name));
                let first_attempt_positions =
                    harness.cluster.client_runtime.join(send_task)?.ok().and_then(Result::ok);
                let retry_node = other_nodes[harness.rng.random_range(0..other_nodes.len())];
                raw_client.switch_to_node(harness, retry_node);
                check_same_positions(
                    "a retry at another node",
                    &original_positions,
                    &retry_until_acked(harness, &raw_client, &batch)?,
                )?;
                let retried_positions = retry_until_acked(harness, &raw_client, &in_flight_batch)?;
                if let Some(first_attempt_positions) = first_attempt_positions {
                    check_same_positions(
                        "a retry of what was answered while its leader died",
                        &first_attempt_positions,
                        &retried_positions,
                    )?;
                }
                let ack_stall = harness.wait_acks_resume(fault_time, RECOVERY_TIMEOUT)?;
                harness.log_ack_stall("killed", ack_stall);
                harness.sleep_random(1500);
                harness.restart(&[victim])?;
            }
            Ok(())
        },
    )
}

/// Retries a batch while it is rejected for lack of a leader, as a client would.
fn retry_until_acked(
    harness: &ScenarioHarness,
    raw_client: &RawGrpcClient,
    batch: &crate::scenario::raw::RawPublishBatch,
) -> Result<Vec<crate::scenario::raw::LaneAndOffset>, ChaosError> {
    let mut last_error = String::new();
    for _ in 0..MAX_PUBLISH_ATTEMPTS {
        match raw_client.publish(harness, batch)? {
            Ok(positions) => return Ok(positions),
            Err(rejection) => last_error = rejection,
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    Err(ChaosError::violation(format!("a retry is refused for ever: {last_error}")))
}
