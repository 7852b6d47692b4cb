//! Fault 8: a node is killed or loses power right after compacting a volume file.
//!
//! The crash happens at a random point, or during the sync of one of these: the index with the frames' new locations,
//! the next volume file (which records the old file's release), or the rewritten data. All retained events must
//! survive, including the newest events of a stream that retention trims continuously.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use meridian_sdk::v1::StreamSettings;

use crate::cluster::{ClusterSpec, DiskKind};
use crate::error::{ChaosError, Context as _};
use crate::record::{
    HistoryEntryKind, HistoryRecorder, PublishLoad, RecordingPublisher, StoredEvent, read_stream_from_region,
};
use crate::scenario::power::{SLOW_SYNC_DELAY, VOLUME_FILE_PATTERN};
use crate::scenario::quorum::US_REGION;
use crate::scenario::{RunOptions, ScenarioHarness, ScenarioResult};

/// The points at which the node crashes, used one after another. A path pattern means a crash during the sync of a
/// matching file. `None` means a crash at a random time.
const CRASH_DURING_SYNC_PATHS: [Option<&str>; 4] =
    [Some("index/"), Some("volume/stock-"), Some(VOLUME_FILE_PATTERN), None];
/// Storage settings that make a node compact a volume file as soon as any of its data is deleted.
const IMMEDIATE_COMPACTION_SETTINGS: &[(&str, &str)] =
    &[("retention_check_every", "200ms"), ("dropped_leaves_within", "0s")];
/// The stream that retention trims to `RETENTION_BYTES` per lane. It shares files with the main stream.
const SIZE_LIMITED_STREAM: &str = "short";
const RETENTION_BYTES: u64 = 20 << 10;
const SCENARIO_STEP_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between polls while waiting for a volume file to be compacted. It is shorter than a slow sync, so that the
/// scenario does not miss the syncs that follow compaction.
const COMPACTION_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub fn run(options: RunOptions) -> ScenarioResult {
    let cluster_spec = ClusterSpec {
        storage_settings: IMMEDIATE_COMPACTION_SETTINGS,
        ..ClusterSpec::replicated_region_with_mirror(1, DiskKind::PowerLossFs)
    };
    ScenarioHarness::run(options, cluster_spec, PublishLoad::default(), |harness| {
        let trimmed_stream = SizeLimitedStream::start(harness)?;
        for round in 0..options.repeat_count(16, 6) as usize {
            // Run each crash point twice: once with a plain kill, after which the OS still writes unsynced data, and
            // once with a power loss.
            let (iteration, loses_power) = (round / 2, round % 2 == 1);
            // Shift the choice of node after each pass through `CRASH_DURING_SYNC_PATHS`, so that every node is tested at every
            // crash point.
            let victim =
                (iteration + iteration / CRASH_DURING_SYNC_PATHS.len()) % harness.cluster.node_count();
            let crash_point = CRASH_DURING_SYNC_PATHS[iteration % CRASH_DURING_SYNC_PATHS.len()];
            // Restart the node to trigger compaction. A running node pauses between compactions, but a starting node
            // compacts at once.
            harness.cluster.kill(&[victim])?;
            harness
                .cluster
                .node(victim)
                .power_loss_fs()?
                .set_sync_delay(crash_point.map(|pattern| (pattern, SLOW_SYNC_DELAY)));
            harness.cluster.launch(victim)?;
            wait_for_compacted_file(harness, victim)?;
            match crash_point {
                Some(pattern) if !loses_power => {
                    harness.kill_during_next_sync(victim, pattern)?;
                    harness.cluster.node(victim).power_loss_fs()?.set_sync_delay(None);
                    let name = harness.node_name(victim);
                    harness.log_fault(format!("{name} is killed in a sync of {pattern}"));
                }
                Some(pattern) => {
                    harness.kill_during_next_sync(victim, pattern)?;
                    let power_loss_mode = harness.random_power_loss_mode();
                    let power_loss_fs = harness.cluster.node(victim).power_loss_fs()?;
                    let unsynced_bytes = power_loss_fs.unsynced_bytes("");
                    power_loss_fs.set_sync_delay(None);
                    power_loss_fs.lose_power(power_loss_mode)?;
                    let name = harness.node_name(victim);
                    harness.log_fault(format!(
                        "power lost on {name} in a sync of {pattern}: {unsynced_bytes} bytes, {power_loss_mode:?}"
                    ));
                }
                None => {
                    harness.sleep_random(100);
                    if loses_power {
                        harness.cut_power(&[victim])?
                    } else {
                        harness.cluster.kill(&[victim])?
                    }
                }
            }
            harness.restart(&[victim])?;
            harness.wait_for_region_acks(&harness.cluster.regions()[victim], 20, SCENARIO_STEP_TIMEOUT)?;
        }
        trimmed_stream.stop_and_verify(harness)?;
        harness.check_nothing_trimmed()
    })
}

/// Waits until a newly started node has compacted a volume file.
fn wait_for_compacted_file(harness: &ScenarioHarness, index: usize) -> Result<(), ChaosError> {
    let deadline = Instant::now() + SCENARIO_STEP_TIMEOUT;
    while harness
        .cluster
        .metric_sum(index, "meridian_settled_files_total", "")
        .is_none_or(|files| files < 1.0)
    {
        if Instant::now() > deadline {
            let node = harness.cluster.node(index);
            return Err(ChaosError::harness_failure(format!(
                "{} settles no file:\n{}",
                node.name,
                node.log_tail()
            )));
        }
        std::thread::sleep(COMPACTION_POLL_INTERVAL);
    }
    Ok(())
}

/// A stream whose events are continuously deleted by a size-based retention limit, and the publisher that fills it.
struct SizeLimitedStream {
    publisher: RecordingPublisher,
    /// A separate history, because the common invariants assume that no event is deleted.
    recorder: HistoryRecorder,
}

impl SizeLimitedStream {
    fn start(harness: &ScenarioHarness) -> Result<Self, ChaosError> {
        let endpoints = harness.cluster.endpoints(US_REGION);
        harness.cluster.client_runtime.run(async move {
            let settings = StreamSettings {
                partitions: 2,
                retention_bytes: Some(RETENTION_BYTES),
                ..StreamSettings::default()
            };
            let admin = crate::cluster::build_client(endpoints, SCENARIO_STEP_TIMEOUT)?.admin();
            admin.create_stream(SIZE_LIMITED_STREAM, settings).await.context("creating a stream")
        })??;
        let recorder = HistoryRecorder::create(&harness.cluster.path_in_cluster_dir("short.jsonl"))?;
        let load = PublishLoad { events_per_sec: 400, padding_bytes: 500, ..PublishLoad::default() };
        let publisher =
            RecordingPublisher::start(&harness.cluster, &recorder, US_REGION, 0, SIZE_LIMITED_STREAM, load)?;
        Ok(Self { publisher, recorder })
    }

    /// Stops publishing and checks that every region has each lane's newest events at their acknowledged offsets.
    fn stop_and_verify(self, harness: &ScenarioHarness) -> Result<(), ChaosError> {
        self.publisher.stop(&harness.cluster)?;
        let mut acked_by_lane: BTreeMap<String, BTreeMap<u64, String>> = BTreeMap::new();
        for entry in self.recorder.entries()? {
            if let HistoryEntryKind::PublishAcked { event_id, lane, offset, .. } = entry.kind {
                acked_by_lane.entry(lane).or_default().insert(offset, event_id);
            }
        }
        if acked_by_lane.is_empty() {
            return Err(ChaosError::violation(format!("nothing was acknowledged in {SIZE_LIMITED_STREAM}")));
        }
        for region in 1..=harness.region_count() {
            let deadline = Instant::now() + SCENARIO_STEP_TIMEOUT;
            let check_trimmed_lanes = || {
                read_stream_from_region(&harness.cluster, region, SIZE_LIMITED_STREAM)
                    .and_then(|stored| check_newest_events_retained(&stored, &acked_by_lane))
            };
            // Retry, because a mirror may lag, and trimming during a read causes a gap.
            while let Err(error) = check_trimmed_lanes() {
                if Instant::now() > deadline {
                    return Err(error);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

/// Checks that trimming removed the oldest events of each lane, and that all later acknowledged events are still
/// stored.
fn check_newest_events_retained(
    stored_by_lane: &BTreeMap<String, Vec<StoredEvent>>,
    acked_by_lane: &BTreeMap<String, BTreeMap<u64, String>>,
) -> Result<(), ChaosError> {
    for (lane, acked) in acked_by_lane {
        let stored: BTreeMap<u64, &str> =
            stored_by_lane.get(lane).into_iter().flatten().map(|row| (row.offset, row.id.as_str())).collect();
        let first_offset = stored.first_key_value().map(|(first_offset, _)| *first_offset);
        let Some(first_offset) = first_offset.filter(|first_offset| *first_offset > 0) else {
            return Err(ChaosError::violation(format!(
                "{lane} of {SIZE_LIMITED_STREAM} begins at {first_offset:?}"
            )));
        };
        let is_missing = |(offset, id): &(&u64, &String)| stored.get(*offset) != Some(&id.as_str());
        // Always expect the last acknowledged event, even if the lane starts after it, because retention must never
        // delete it.
        let mut expected_events = acked.range(first_offset..).chain(acked.last_key_value());
        if let Some((offset, id)) = expected_events.find(is_missing) {
            return Err(ChaosError::violation(format!(
                "lost: {id}, acknowledged at {offset} of {lane} of {SIZE_LIMITED_STREAM}, which begins at {first_offset}"
            )));
        }
    }
    Ok(())
}
