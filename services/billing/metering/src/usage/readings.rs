//! Meters the shards that this node leads, by reading their usage counters. Covers the region's own shards, the shards
//! of its past incarnations, and mirror shards.
//!
//! A lane's index row is never removed, even after the lane's stream is deleted, and the row's counters only increase.
//! A late scan therefore loses no usage, and the next leader reports any usage that this node has not reported.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;
use meridian_ledger::ShardUsageScanner;
use meridian_metadata::catalog::Catalog;
use meridian_shard::{LogReader as IndexReader, ReadError};
use meridian_storage::index::LaneState;
use meridian_types::generation::Generation;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, LeaderEpoch, Offset, RegionId, Seq, ShardId, StreamId, Timestamp};
use meridian_wire::v1;
use tokio_util::sync::CancellationToken;

use crate::usage::meter::UsageMeteringService;
use crate::usage::tiered_bytes::bytes_only_in_tier;
use crate::usage::writing::{MeteringContext, encode_usage_frames, frames_for_next_batch};

/// The metering state of a shard during one leader epoch of this node.
struct ShardMeteringState {
    epoch: LeaderEpoch,
    local_region: RegionId,
    /// The shard's applied seq, read before its lanes are scanned.
    applied_seq: Seq,
    usage_scanner: ShardUsageScanner,
    /// Whether this region is being removed or must erase the shard. The shard is then scanned at every poll.
    is_shard_being_removed: bool,
    /// The number of the newest billing fact at the last scan. `None` if there was no scan or it failed.
    last_scan_fact_number: Option<u64>,
    /// The lanes whose last reading had retained bytes.
    non_empty_lanes: BTreeSet<Lane>,
    /// Copies that a move has not switched to yet. The switch changes no index entry, so each scan revisits them.
    staged_lanes: BTreeSet<Lane>,
    /// The tier version of each stream at the last reading of its lanes.
    tier_versions: BTreeMap<StreamId, u64>,
}

type MeteringStateByShard = BTreeMap<ShardId, ShardMeteringState>;
/// All lanes in this module are stored lanes, unless they are called logical.
type LaneRows = Vec<(Lane, LaneState)>;

impl ShardMeteringState {
    fn is_scan_due(&self, now: Timestamp) -> bool {
        self.is_shard_being_removed || self.usage_scanner.is_scan_due(now)
    }

    /// Returns the lanes that changed since the last scan, or `None` if all must be reported.
    fn changed_lanes(
        &mut self,
        shard: ShardId,
        index: &IndexReader,
        catalog: &Catalog,
    ) -> Option<BTreeSet<Lane>> {
        // Take the set of changed lanes before scanning, so that a lane that changes during a full scan is reported
        // again.
        let mut changed_lanes = index.lane_changes().take_changed_lanes(shard)?;
        changed_lanes.append(&mut self.staged_lanes);
        if self.last_scan_fact_number? != catalog.billing().last_fact_number() {
            // Add the lanes of deleted streams explicitly, because their index entries do not change until their
            // events are dropped.
            changed_lanes
                .extend(self.non_empty_lanes.iter().filter(|lane| catalog.is_stream_deleted(lane.stream)));
        }
        // A commit to the tier changes no index entry either.
        let tiers = catalog.tiers();
        self.tier_versions.retain(|stream, _| tiers.get(*stream, self.local_region).is_some());
        for tier in tiers.in_region(self.local_region) {
            if self.tier_versions.insert(tier.stream, tier.version) != Some(tier.version) {
                changed_lanes.extend(
                    tier.lanes
                        .keys()
                        .filter(|lane| catalog.shard_of(**lane) == Some(shard))
                        .map(|lane| index.stored_lane(*lane)),
                );
            }
        }
        Some(changed_lanes)
    }

    fn build_readings(
        &mut self,
        lanes: LaneRows,
        index: &IndexReader,
        catalog: &Catalog,
        now: Timestamp,
    ) -> Result<Vec<v1::UsageFrame>, ReadError> {
        let mut readings = Vec::with_capacity(lanes.len());
        for (lane, row) in lanes.iter().filter(|(lane, _)| lane.partition.logical() != ORDER_PARTITION) {
            let (active, generation) = (catalog.active_generation(lane.stream), lane.partition.generation());
            if generation > active.number && !catalog.is_stream_deleted(lane.stream) {
                if !index.is_discarded(*lane) {
                    self.staged_lanes.insert(*lane);
                }
                continue;
            }
            // A region that the stream has left reports its last usage from the replaced copy.
            let replaced = Generation { number: generation, custodians: Vec::new() };
            let Some(logical) = active.logical_lane(*lane).or_else(|| replaced.logical_lane(*lane)) else {
                continue;
            };
            let bytes = index.published_bytes(*lane, row)?;
            let retained_bytes = if catalog.is_stream_deleted(lane.stream) {
                0
            } else {
                row.total_bytes.saturating_sub(row.dropped_bytes)
            };
            match retained_bytes {
                0 => self.non_empty_lanes.remove(lane),
                _ => self.non_empty_lanes.insert(*lane),
            };
            let uncopied_bytes = bytes.saturating_sub(row.total_bytes);
            let unfetched_range = match index.lane_changes().last_unreceived_byte_range(*lane) {
                Some(range) if range.start > 0 => range.start + uncopied_bytes..range.end + uncopied_bytes,
                range => 0..range.unwrap_or_default().end + uncopied_bytes,
            };
            let tier = catalog.tiers().get(lane.stream, self.local_region);
            let tier_lane = tier.and_then(|tier| tier.lanes.get(&logical));
            let measure =
                |part: Range<Offset>| index.stored().payload_bytes_between(*lane, part.start, part.end);
            let tiered_bytes = tier_lane.map_or(Ok(0), |tier_lane| {
                bytes_only_in_tier(tier_lane, row.start_offset..row.end_offset, retained_bytes, measure)
            })?;
            readings.push(v1::LaneReading {
                tenant: row.tenant.0,
                stream: lane.stream.0,
                partition: logical.partition.0,
                generation,
                origin: (logical.origin != lane.origin).then(|| logical.origin.into()),
                end: row.end_offset.0,
                bytes,
                kept_bytes: retained_bytes,
                predates: catalog.billing().predates_metering(lane.stream, logical.origin),
                unfetched_from: unfetched_range.start.min(bytes),
                unfetched_to: unfetched_range.end.min(bytes),
                tiered_bytes,
                filled_bytes: tier_lane.map_or(0, |tier_lane| tier_lane.filled_bytes),
                tier_version: tier.map_or(0, |tier| tier.version),
            });
        }
        self.last_scan_fact_number = Some(catalog.billing().last_fact_number());
        Ok(self.usage_scanner.scan(now, self.applied_seq, readings))
    }
}

/// Takes usage readings of the shards that are due, or of all shards if `is_final_scan`. A shard whose index rows
/// cannot be read reports nothing, not even its progress. Blocks the thread.
fn scan_shards(
    led_shards: &mut MeteringStateByShard,
    index: &IndexReader,
    catalog: &Catalog,
    now: Timestamp,
    is_final_scan: bool,
) -> Vec<v1::UsageFrame> {
    let mut lanes: BTreeMap<ShardId, LaneRows> = BTreeMap::new();
    let mut full_scan_shards = BTreeSet::new();
    for (&id, shard) in led_shards.iter_mut().filter(|(_, shard)| is_final_scan || shard.is_scan_due(now)) {
        match shard
            .changed_lanes(id, index, catalog)
            .map(|changed_lanes| read_lane_rows(&index.stored(), changed_lanes))
        {
            Some(Ok(rows)) => _ = lanes.insert(id, rows),
            Some(Err(_)) | None => _ = full_scan_shards.insert(id),
        }
        shard.last_scan_fact_number = None;
    }
    if !full_scan_shards.is_empty() {
        // Read all lanes once for all the shards, because the index orders its rows by stream and not by shard.
        match index.stored().all_lanes() {
            Ok(all_lanes) => {
                lanes.extend(full_scan_shards.iter().map(|id| (*id, Vec::new())));
                for row in all_lanes.into_iter().filter(|(_, row)| full_scan_shards.contains(&row.shard)) {
                    lanes.entry(row.1.shard).or_default().push(row);
                }
            }
            Err(error) => tracing::debug!(%error, "failed to read lane sizes for usage metering"),
        }
    }
    let frames = lanes
        .into_iter()
        .filter_map(|(id, rows)| led_shards.get_mut(&id)?.build_readings(rows, index, catalog, now).ok());
    frames.flatten().collect()
}

fn read_lane_rows(index: &IndexReader, lanes: BTreeSet<Lane>) -> Result<LaneRows, ReadError> {
    let read_lane_row = |lane| Ok(index.lane_state(lane)?.map(|row| (lane, row)));
    lanes.into_iter().map(read_lane_row).filter_map(Result::transpose).collect()
}

impl UsageMeteringService {
    /// Takes shard readings until the node stops, pausing while the region cannot write. Returns the readings not yet
    /// published, including those taken at shutdown. The caller saves these readings, so that their usage is dated
    /// correctly after a restart.
    pub(super) async fn run_shard_reading_loop(
        &self,
        context: &MeteringContext,
        saved_reports_sent: &CancellationToken,
    ) -> VecDeque<Bytes> {
        let (mut led_shards, mut unsent_frames) = (MeteringStateByShard::new(), VecDeque::new());
        let shutdown_token = &self.ledger_state().final_report_due_signal;
        // Usage is dated by the first shard reading that reports it. Before taking new readings, therefore wait until
        // the readings saved at the last shutdown have been sent.
        shutdown_token.run_until_cancelled(saved_reports_sent.cancelled()).await;
        loop {
            let (now, is_final) = (self.clock().now(), shutdown_token.is_cancelled());
            self.update_metered_shards(context, &mut led_shards);
            if is_final || led_shards.values().any(|shard| shard.is_scan_due(now)) {
                let (index, catalog) = (self.shard_host().reader(), self.catalog().state());
                let scan = tokio::task::spawn_blocking(move || {
                    let frames: Vec<Bytes> =
                        encode_usage_frames(scan_shards(&mut led_shards, &index, &catalog, now, is_final))
                            .collect();
                    (led_shards, frames)
                });
                // Awaiting the scan task fails only if the node is shutting down, so the error is ignored.
                let frames;
                (led_shards, frames) = scan.await.unwrap_or_default();
                unsent_frames.extend(frames);
            }
            if is_final {
                return unsent_frames;
            }
            let send_and_wait = async {
                while !unsent_frames.is_empty() {
                    let batch = frames_for_next_batch(&unsent_frames);
                    self.write_usage_with_retry(context, &batch, unsent_frames.len()).await;
                    unsent_frames.drain(..batch.len());
                }
                tokio::time::sleep(context.time_until_next_poll(self.clock().now())).await;
            };
            shutdown_token.run_until_cancelled(send_and_wait).await;
        }
    }

    /// Refreshes `led_shards`. A shard is included once this node leads it and has applied all its earlier commits.
    fn update_metered_shards(&self, context: &MeteringContext, led_shards: &mut MeteringStateByShard) {
        let mut previously_led_shards = std::mem::take(led_shards);
        let (catalog, local_region) = (self.catalog().state(), self.shard_host().local_origin().region);
        let is_region_draining = self.is_region_draining();
        for handle in self.shard_host().all_shards() {
            let (id, progress) = (handle.id, handle.progress());
            let Some(epoch) = progress.leader_epoch.filter(|_| progress.accepts_writes) else { continue };
            let shard = previously_led_shards
                .remove(&id)
                .filter(|shard| shard.epoch == epoch)
                .unwrap_or_else(|| ShardMeteringState {
                    epoch,
                    local_region,
                    applied_seq: Seq::ZERO,
                    usage_scanner: ShardUsageScanner::new(
                        self.local_node().node,
                        id,
                        &context.metering_config,
                    ),
                    is_shard_being_removed: false,
                    last_scan_fact_number: None,
                    non_empty_lanes: BTreeSet::new(),
                    staged_lanes: BTreeSet::new(),
                    tier_versions: BTreeMap::new(),
                });
            let is_shard_being_removed = is_region_draining || catalog.must_erase_shard(local_region, id.no);
            led_shards.insert(
                id,
                ShardMeteringState { applied_seq: progress.applied_seq, is_shard_being_removed, ..shard },
            );
        }
        let shard_reader = self.shard_host().reader();
        previously_led_shards.into_keys().for_each(|shard| shard_reader.lane_changes().unwatch(shard));
    }
}
