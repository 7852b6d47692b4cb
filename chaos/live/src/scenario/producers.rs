//! Faults 17 and 18: a producer retries a batch, both across restarts and while the original batch is still in flight;
//! and a producer uses an outdated epoch.

use std::time::{Duration, Instant};

use meridian_sdk::v1::Producer;

use crate::cluster::{ClusterSpec, DiskKind};
use crate::disk::{BlockedSyncOutcome, PowerLossMode};
use crate::error::ChaosError;
use crate::record::PublishLoad;
use crate::scenario::raw::{LaneAndOffset, PublishBatchResult, RawGrpcClient};
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

const EVENTS_PER_BATCH: u64 = 3;
const VOLUME_FILE_PATTERN: &str = "volume/volume-";

pub(super) fn expect_acked(result: PublishBatchResult) -> Result<Vec<LaneAndOffset>, ChaosError> {
    result.map_err(|rejection| ChaosError::violation(format!("a producer in order is refused: {rejection}")))
}

pub(super) fn check_same_positions(
    label: &str,
    original_positions: &[LaneAndOffset],
    retried_positions: &[LaneAndOffset],
) -> Result<(), ChaosError> {
    if original_positions == retried_positions {
        Ok(())
    } else {
        Err(ChaosError::violation(format!(
            "{label}: first at {original_positions:?}, then at {retried_positions:?}"
        )))
    }
}

/// Tests that a retried batch is stored once, at its original offsets (fault 17 in docs/internals/invariants.md).
pub fn retry_stored_batch(options: RunOptions) -> ScenarioResult {
    let spec = ClusterSpec { disk: DiskKind::PowerLossFs, ..ClusterSpec::default() };
    ScenarioHarness::run(options, spec, PublishLoad::default(), |harness| {
        let us_node = harness.cluster.first_node_of("us")?;
        let raw_client = RawGrpcClient::new(harness, 1)?;
        let (id, epoch) = raw_client.init_producer(harness)?;
        let mut sequence = 0;
        for round in 0..options.repeat_count(4, 1) {
            let producer = |sequence| Some(Producer { id, epoch, sequence });
            // Check that retrying an acknowledged batch returns the original positions, even after a restart. Every
            // other round also simulates a power loss.
            let batch = raw_client.build_batch(&harness.recorder, producer(sequence), EVENTS_PER_BATCH);
            sequence += EVENTS_PER_BATCH as i32;
            let original_positions = expect_acked(raw_client.publish(harness, &batch)?)?;
            check_same_positions(
                "a retry at once",
                &original_positions,
                &expect_acked(raw_client.publish(harness, &batch)?)?,
            )?;
            harness.cluster.kill(&[us_node])?;
            if round % 2 == 1 {
                harness.cluster.node(us_node).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
            }
            harness.log_fault("us restarts between a batch and its retry");
            harness.restart(&[us_node])?;
            check_same_positions(
                "a retry over a restart",
                &original_positions,
                &expect_acked(raw_client.publish(harness, &batch)?)?,
            )?;

            // Send a retry while the original is still uncommitted.
            let batch = raw_client.build_batch(&harness.recorder, producer(sequence), EVENTS_PER_BATCH);
            sequence += EVENTS_PER_BATCH as i32;
            block_volume_sync(harness, us_node)?;
            let (original_ack, duplicate) =
                (raw_client.send(harness, &batch)?, raw_client.send(harness, &batch)?);
            harness.log_fault("a retry meets its original");
            std::thread::sleep(Duration::from_secs(1));
            if original_ack.is_finished() || duplicate.is_finished() {
                return Err(ChaosError::violation("a batch is answered before it is synced"));
            }
            harness.cluster.node(us_node).power_loss_fs()?.release_syncs(BlockedSyncOutcome::Proceed);
            let original_ack = expect_acked(harness.cluster.client_runtime.join(original_ack)??)?;
            check_same_positions(
                "both tries",
                &original_ack,
                &expect_acked(harness.cluster.client_runtime.join(duplicate)??)?,
            )?;

            // Lose power while a batch is in flight, so that its outcome is unknown, then retry it.
            let batch = raw_client.build_batch(&harness.recorder, producer(sequence), EVENTS_PER_BATCH);
            sequence += EVENTS_PER_BATCH as i32;
            block_volume_sync(harness, us_node)?;
            let interrupted_send = raw_client.send(harness, &batch)?;
            std::thread::sleep(Duration::from_millis(300));
            harness.cluster.node_mut(us_node).signal(rustix::process::Signal::KILL);
            harness
                .cluster
                .node(us_node)
                .power_loss_fs()?
                .release_syncs(BlockedSyncOutcome::SucceedWithoutSync);
            harness.cluster.node_mut(us_node).wait_for_exit(Duration::from_secs(30))?;
            if let Ok(Ok(Ok(positions))) = harness.cluster.client_runtime.join(interrupted_send) {
                return Err(ChaosError::violation(format!("acknowledged without a sync: {positions:?}")));
            }
            harness.cluster.node(us_node).power_loss_fs()?.lose_power(PowerLossMode::AllUnsyncedData)?;
            harness.log_fault("power is lost under a batch");
            harness.restart(&[us_node])?;
            let original_positions = expect_acked(raw_client.publish(harness, &batch)?)?;
            check_same_positions(
                "a retry of what was lost",
                &original_positions,
                &expect_acked(raw_client.publish(harness, &batch)?)?,
            )?;
        }
        Ok(())
    })
}

/// Blocks the node's volume syncs and waits until one is blocked.
pub(super) fn block_volume_sync(harness: &ScenarioHarness, index: usize) -> Result<(), ChaosError> {
    let power_fs = harness.cluster.node(index).power_loss_fs()?;
    power_fs.block_syncs(VOLUME_FILE_PATTERN);
    let deadline = Instant::now() + Duration::from_secs(20);
    while power_fs.blocked_sync_count() == 0 {
        if Instant::now() > deadline {
            return Err(ChaosError::harness_failure("no sync comes that could be held"));
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Fault 18: a producer with an outdated epoch must be rejected with FENCED.
pub fn reject_outdated_producer_epoch(options: RunOptions) -> ScenarioResult {
    ScenarioHarness::run(options, ClusterSpec::default(), PublishLoad::default(), |harness| {
        let us_node = harness.cluster.first_node_of("us")?;
        let raw_client = RawGrpcClient::new(harness, 1)?;
        for round in 0..options.repeat_count(4, 1) {
            let (id, epoch) = raw_client.init_producer(harness)?;
            let send_batch = |harness: &ScenarioHarness, epoch, sequence| {
                let batch = raw_client.build_batch(
                    &harness.recorder,
                    Some(Producer { id, epoch, sequence }),
                    EVENTS_PER_BATCH,
                );
                raw_client.publish(harness, &batch)
            };
            expect_acked(send_batch(harness, epoch, 0)?)?;
            expect_acked(send_batch(harness, epoch + 1, 0)?)?;
            for (restart, sequence) in
                [(false, EVENTS_PER_BATCH as i32), (true, EVENTS_PER_BATCH as i32), (false, 0)]
            {
                if restart && round % 2 == 0 {
                    harness.cluster.kill(&[us_node])?;
                    harness.restart(&[us_node])?;
                }
                harness.log_fault(format!("a producer of epoch {epoch} where {} is at work", epoch + 1));
                match send_batch(harness, epoch, sequence)? {
                    Err(rejection) if rejection.contains("FENCED") => {}
                    other => {
                        return Err(ChaosError::violation(format!(
                            "an older epoch is answered by {other:?}"
                        )));
                    }
                }
            }
            expect_acked(send_batch(harness, epoch + 1, EVENTS_PER_BATCH as i32)?)?;
        }
        Ok(())
    })
}
