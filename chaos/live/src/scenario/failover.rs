//! Fault 17 in a three-node region: leaders are killed repeatedly while idempotent publishers retry. An acknowledged
//! batch is retried at another node under a new leader.

use std::time::Duration;

use meridian_sdk::v1::Producer;
use rand::RngExt as _;

use crate::cluster::DiskKind;
use crate::error::ChaosError;
use crate::record::Load;
use crate::scenario::producers::{check_same_positions, expect_acked};
use crate::scenario::quorum::three_node_spec;
use crate::scenario::raw::RawClient;
use crate::scenario::{Harness, RunOptions, ScenarioResult};

const EVENTS_PER_BATCH: u64 = 3;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ATTEMPTS: usize = 40;

pub fn run(options: RunOptions) -> ScenarioResult {
    Harness::run(options, three_node_spec(DiskKind::Plain), Load::default(), |harness| {
        let mut raw = RawClient::for_node(harness, 0)?;
        let (id, epoch) = raw.init_producer(harness)?;
        let mut sequence = 0;
        for _ in 0..options.rounds(12, 3) {
            let victim = harness.leader()?;
            let others = harness.other_nodes(victim);
            let batch =
                raw.batch(&harness.recorder, Some(Producer { id, epoch, sequence }), EVENTS_PER_BATCH);
            sequence += EVENTS_PER_BATCH as i32;
            raw.switch_to(harness, victim);
            let first = expect_acked(raw.publish(harness, &batch)?)?;
            // Kill the leader at a random point while another batch is in flight.
            let in_flight =
                raw.batch(&harness.recorder, Some(Producer { id, epoch, sequence }), EVENTS_PER_BATCH);
            sequence += EVENTS_PER_BATCH as i32;
            let sent = raw.send(harness, &in_flight)?;
            harness.sleep_random(12);
            let since = harness.recorder.elapsed();
            harness.cluster.kill(&[victim])?;
            harness.log_fault(format!("{} is killed", harness.cluster.node(victim).name));
            let early = harness.cluster.clients.join(sent)?.ok().and_then(Result::ok);
            let other = others[harness.rng.random_range(0..others.len())];
            raw.switch_to(harness, other);
            check_same_positions(
                "a retry at another node",
                &first,
                &retry_until_acked(harness, &raw, &batch)?,
            )?;
            let retried = retry_until_acked(harness, &raw, &in_flight)?;
            if let Some(early) = early {
                check_same_positions("a retry of what was answered while its leader died", &early, &retried)?;
            }
            let stall = harness.wait_acks_resume(since, RECOVERY_TIMEOUT)?;
            harness.log_stall("killed", stall);
            harness.sleep_random(1500);
            harness.restart(&[victim])?;
        }
        Ok(())
    })
}

/// Retries a batch while it is rejected for lack of a leader, as a client would.
fn retry_until_acked(
    harness: &Harness,
    raw: &RawClient,
    batch: &crate::scenario::raw::Batch,
) -> Result<Vec<crate::scenario::raw::LaneOffset>, ChaosError> {
    let mut last_error = String::new();
    for _ in 0..MAX_ATTEMPTS {
        match raw.publish(harness, batch)? {
            Ok(positions) => return Ok(positions),
            Err(rejection) => last_error = rejection,
        }
        std::thread::sleep(Duration::from_millis(250));
    }
    Err(ChaosError::violation(format!("a retry is refused for ever: {last_error}")))
}
