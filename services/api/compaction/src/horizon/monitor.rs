//! Measures the uncompacted events of this node's lanes, to find the streams that are due and to report to the coordinator.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use meridian_gateway::Gateway;
use meridian_gateway::gateway::stream_counts::qualified_stream_name;
use meridian_metadata::catalog::Catalog;
use meridian_mirror::FaultReason;
use meridian_reads::compaction_progress::LaneProgress;
use meridian_reads::extents::StoredLaneExtent;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::residency::stores_stream;
use meridian_shard::{LogReader, ReadError, first_offset_after_time};
use meridian_storage::index::LaneState;
use meridian_transport::metrics::StreamLabel;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::settings::CompactionPolicy;
use meridian_types::{Cursor, Hlc, Lane, Offset, ShardId, StreamId, Timestamp};
use meridian_wire::{ApiError, v1};
use parking_lot::Mutex;

use super::decision::{NodeReport, offset_in};
use super::erasure_delays::ErasureDelays;
use super::tiered_events::{TieredEvents, add_tiered_hlcs, first_batch_from};

/// With more compacted streams than this, each is checked less often, so that the load stays constant.
const MAX_STREAMS_PER_ROUND: usize = 1000;
pub const MAX_STREAMS_PER_GAUGE: usize = 100;

/// Returns the compacted streams that this node's region stores.
pub fn compacted_streams(gateway: &Gateway, catalog: &Catalog) -> BTreeMap<StreamId, CompactionPolicy> {
    let region = gateway.shard_host().local_origin().region;
    let rows = catalog.compacted_or_tiered_streams().filter(|row| stores_stream(catalog, region, row));
    rows.filter_map(|row| Some((row.id, catalog.compaction_policy(row.id)?))).collect()
}

/// Selects the streams of one round from a sorted list, continuing after `last`.
pub fn next_round(mut streams: Vec<StreamId>, last: &mut StreamId) -> Vec<StreamId> {
    let position = streams.partition_point(|stream| *stream <= *last);
    streams.rotate_left(position);
    streams.truncate(MAX_STREAMS_PER_ROUND);
    *last = streams.last().copied().unwrap_or_default();
    streams
}

/// The dirty events of a lane that have been measured, so that each frame is counted once.
#[derive(Clone)]
struct DirtyRange {
    offsets: Range<Offset>,
    bytes: u64,
    first_received_at: Timestamp,
}

#[derive(Default)]
struct Findings {
    dirty_ranges: BTreeMap<Lane, DirtyRange>,
    due_streams: BTreeSet<StreamId>,
    overdue_seconds: BTreeMap<StreamId, u64>,
}

/// Tracks which compacted streams are due on this node. Cheap to clone.
#[derive(Clone)]
pub struct CompactionMonitor {
    pub(super) gateway: Gateway,
    findings: Arc<Mutex<Findings>>,
}

impl CompactionMonitor {
    pub fn new(gateway: Gateway) -> Self {
        Self { gateway, findings: Arc::default() }
    }

    pub(super) fn due_streams(&self) -> Vec<u64> {
        self.findings.lock().due_streams.iter().map(|stream| stream.0).collect()
    }

    /// Checks the compacted streams in turn. Removed events should leave the volume's files within `erase_within`. Never returns.
    pub async fn run(self, interval: Duration, erase_within: Duration) {
        let (mut last_checked, mut delays) = (StreamId(0), ErasureDelays::default());
        loop {
            tokio::time::sleep(interval).await;
            let catalog = self.gateway.catalog().state();
            let streams = compacted_streams(&self.gateway, &catalog);
            for stream in next_round(streams.keys().copied().collect(), &mut last_checked) {
                if let Err(error) = Box::pin(self.measure(stream, None, self.gateway.clock().now())).await {
                    tracing::debug!(%stream, %error, "failed to check whether log compaction is due");
                }
            }
            let late_erasures = self.find_late_erasures(&catalog, &streams, &mut delays, erase_within).await;
            self.update_gauge(&catalog, &streams, late_erasures);
        }
    }

    /// Returns the seconds by which the bucket or the volume's files are late, for each stream with a maximum lag.
    async fn find_late_erasures(
        &self,
        catalog: &Catalog,
        streams: &BTreeMap<StreamId, CompactionPolicy>,
        delays: &mut ErasureDelays,
        erase_within: Duration,
    ) -> BTreeMap<StreamId, u64> {
        delays.retain_streams(|stream| streams.contains_key(stream));
        if streams.is_empty() {
            return BTreeMap::new();
        }
        let (reader, now) = (self.gateway.shard_host().reader(), self.gateway.clock().now());
        let list_files = move || {
            // The index keeps the row of a file that a restart has deleted.
            let existing = BTreeMap::from_iter(reader.volume().file_numbers_and_lengths());
            let mut files = reader.files_with_dead_data();
            files.retain(|(file, _)| existing.contains_key(file));
            Ok(files)
        };
        let files = run_blocking(list_files).await.unwrap_or_default();
        let volume_delay = delays.of_volume(files, now).saturating_sub(erase_within);
        let region = self.gateway.shard_host().local_origin().region;
        let late =
            streams.iter().filter(|(_, policy)| policy.max_lag.is_some()).filter_map(|(&stream, _)| {
                let generation = catalog.compaction_horizon(stream)?.generation;
                let tier = catalog.tiers().get(stream, region).filter(|tier| tier.has_segments());
                let reached = tier.map_or(generation, |tier| tier.compacted_generation);
                Some((stream, delays.of_bucket(stream, reached, generation, now).max(volume_delay).as_secs()))
            });
        late.filter(|(_, seconds)| *seconds > 0).collect()
    }

    fn update_gauge(
        &self,
        catalog: &Catalog,
        streams: &BTreeMap<StreamId, CompactionPolicy>,
        mut overdue: BTreeMap<StreamId, u64>,
    ) {
        let mut findings = self.findings.lock();
        findings.dirty_ranges.retain(|lane, _| streams.contains_key(&lane.stream));
        findings.due_streams.retain(|stream| streams.contains_key(stream));
        findings.overdue_seconds.retain(|stream, seconds| *seconds > 0 && streams.contains_key(stream));
        for (&stream, &seconds) in &findings.overdue_seconds {
            let longest = overdue.entry(stream).or_default();
            *longest = seconds.max(*longest);
        }
        let mut overdue: Vec<_> = overdue.iter().collect();
        overdue.sort_by_key(|(_, seconds)| Reverse(**seconds));
        let series = overdue.into_iter().take(MAX_STREAMS_PER_GAUGE).map(|(stream, seconds)| {
            (StreamLabel { stream: qualified_stream_name(catalog, *stream) }, *seconds)
        });
        self.gateway.metrics().log_compaction_overdue_seconds.replace_series(series.collect());
    }

    /// Returns this node's report on the stream of `cursor`.
    pub(super) async fn report(
        &self,
        cursor: Cursor,
        now: Timestamp,
    ) -> Result<v1::StreamCompactionReport, ApiError> {
        let (reads, stream) = (self.gateway.reads(), cursor.stream);
        let lanes = self.measure(stream, Some(cursor), now).await?.lanes.into_values().collect();
        let diverged_shards: BTreeSet<ShardId> = reads
            .links()
            .statuses()
            .into_iter()
            .flat_map(|link| link.faults)
            .filter(|fault| {
                matches!(fault.reason, FaultReason::ChainHashMismatch | FaultReason::OriginLogShorter)
            })
            .map(|fault| fault.shard)
            .collect();
        let (catalog, placement) = (reads.catalog().state(), reads.region().placement());
        let mut shards = catalog.stream(stream).map(|row| reads.shards_of_stream(row)).unwrap_or_default();
        let node = reads.local_node().node;
        shards.retain(|shard| {
            placement.shard(*shard).is_some_and(|row| row.is_voter(node) || row.learner == Some(node))
        });
        let replicas = shards.into_iter().map(|shard| v1::ReplicaCompactionReport {
            shard: Some(shard.into()),
            serves_reads: reads.region().serves_reads(shard),
            is_leader: reads
                .shard_host()
                .get(shard)
                .is_some_and(|replica| replica.progress().leader_epoch.is_some()),
            has_diverged: diverged_shards.contains(&shard),
        });
        // Check the holds last: a backup that starts later has a cut at or after these lane ends.
        Ok(v1::StreamCompactionReport {
            replicas: replicas.collect(),
            lanes,
            is_held: reads.compaction_holds().is_held(stream),
        })
    }

    /// Measures a stream's local lanes, and records whether it is due. With a `cursor`, also reads the HLCs around it.
    async fn measure(
        &self,
        stream: StreamId,
        cursor: Option<Cursor>,
        now: Timestamp,
    ) -> Result<NodeReport, ApiError> {
        let (catalog, reader) = (self.gateway.catalog().state(), self.gateway.shard_host().reader());
        let policy = catalog.compaction_policy(stream).unwrap_or_default();
        let horizon = catalog
            .compaction_horizon(stream)
            .map_or_else(|| Cursor::start(stream), |horizon| horizon.compact_before.clone());
        let mut states = BTreeMap::from_iter(run_blocking(move || reader.lanes_of(stream)).await?);
        states.retain(|lane, _| lane.partition != ORDER_PARTITION);
        if states.is_empty() {
            return Ok(NodeReport::default());
        }
        let shards: BTreeSet<ShardId> = states.values().map(|state| state.shard).collect();
        let extents = self.gateway.reads().local_lane_extents(stream, Vec::from_iter(shards), None).await?;
        let (monitor, reader) = (self.clone(), self.gateway.shard_host().reader());
        let mut scan = LaneMeasurement {
            monitor,
            reader,
            catalog,
            policy,
            horizon,
            cursor,
            now,
            tiered: BTreeMap::new(),
        };
        Box::pin(scan.measure_tier(&extents)).await?;
        let (mut report, scan) =
            run_blocking(move || Ok((scan.measure_stream(&states, extents)?, scan))).await?;
        let Some(cursor) = &scan.cursor else { return Ok(report) };
        // This catalog is newer than the evictions that the measurement has seen.
        let (catalog, region) =
            (self.gateway.catalog().state(), self.gateway.shard_host().local_origin().region);
        for (&lane, report) in &mut report.lanes {
            let (horizon, cursor) = (offset_in(&scan.horizon, lane), offset_in(cursor, lane));
            if catalog.tiers().lane(lane, region).is_some_and(|tiered| cursor <= tiered.end) {
                add_tiered_hlcs(self.gateway.reads(), lane, horizon, cursor, report).await?;
            }
        }
        Ok(report)
    }
}

/// The inputs for measuring one stream's lanes. The synchronous methods block on disk I/O.
struct LaneMeasurement {
    monitor: CompactionMonitor,
    reader: LogReader,
    catalog: Arc<Catalog>,
    policy: CompactionPolicy,
    horizon: Cursor,
    cursor: Option<Cursor>,
    now: Timestamp,
    tiered: BTreeMap<Lane, TieredEvents>,
}

impl LaneMeasurement {
    /// Returns the time after which events are younger than the minimum lag, if there is one.
    fn cutoff(&self) -> Option<Timestamp> {
        let lag_ms = u64::try_from(self.policy.min_lag.as_millis()).unwrap_or(u64::MAX);
        (lag_ms > 0).then(|| Timestamp(self.now.0.saturating_sub(lag_ms)))
    }

    fn overdue_seconds(&self, age_ms: u64) -> u64 {
        Duration::from_millis(age_ms).saturating_sub(self.policy.max_lag.unwrap_or(Duration::MAX)).as_secs()
    }

    async fn measure_tier(&mut self, extents: &[StoredLaneExtent]) -> Result<(), ApiError> {
        let (reads, stream) = (self.monitor.gateway.reads(), self.horizon.stream);
        let catalog = reads.catalog().state();
        let Some(tier) = catalog.tiers().get(stream, reads.shard_host().local_origin().region) else {
            return Ok(());
        };
        for &StoredLaneExtent { lane, start_offset, end_offset, .. } in extents {
            let start = offset_in(&self.horizon, lane).max(start_offset);
            let Some(summary) = tier.lanes.get(&lane).filter(|tiered| start < tiered.end.min(end_offset))
            else {
                continue;
            };
            let known = {
                let mut findings = self.monitor.findings.lock();
                let known = findings.dirty_ranges.get(&lane).filter(|known| known.offsets.start == start);
                let known = known.map(|known| known.first_received_at);
                // If the bucket fails, this lower bound still raises the alert.
                let age_ms = self.now.0.saturating_sub(known.unwrap_or(summary.last_hlc.time()).0);
                let overdue = findings.overdue_seconds.entry(stream).or_default();
                *overdue = self.overdue_seconds(age_ms).max(*overdue);
                known
            };
            let first_received_at = match known {
                Some(time) => time,
                None => first_batch_from(reads, lane, start)
                    .await?
                    .map_or(self.now, |batch| Hlc(batch.hlc).time().min(self.now)),
            };
            let events = TieredEvents::measure(
                reads,
                (&catalog, tier),
                (lane, start),
                first_received_at,
                self.cutoff(),
            )
            .await?;
            self.tiered.insert(lane, events);
        }
        Ok(())
    }

    fn measure_stream(
        &self,
        states: &BTreeMap<Lane, LaneState>,
        extents: Vec<StoredLaneExtent>,
    ) -> Result<NodeReport, ReadError> {
        let (mut report, mut oldest_ms) = (NodeReport::default(), 0);
        for extent in extents {
            let lane = extent.lane;
            let Some(state) = states.get(&lane) else { continue };
            let progress = LaneProgress::load(&self.reader, lane)?;
            let lane_report = self.measure_lane(state, extent, progress)?;
            oldest_ms = oldest_ms.max(lane_report.dirty_age_ms);
            let uncompacted_from = match progress.is_skipped {
                true => extent.local_start,
                false => progress.compacted_before.max(extent.local_start),
            };
            if self.policy.max_lag.is_some() && uncompacted_from < offset_in(&self.horizon, lane) {
                oldest_ms = oldest_ms.max(self.now.0 - self.first_received_at(lane, uncompacted_from)?.0);
            }
            report.lanes.insert(lane, lane_report);
        }
        let (stream, mut findings) = (self.horizon.stream, self.monitor.findings.lock());
        findings.overdue_seconds.insert(stream, self.overdue_seconds(oldest_ms));
        if report.is_due(&self.policy, &self.horizon, None) {
            findings.due_streams.insert(stream);
        } else {
            findings.due_streams.remove(&stream);
        }
        Ok(report)
    }

    fn measure_lane(
        &self,
        state: &LaneState,
        extent: StoredLaneExtent,
        progress: LaneProgress,
    ) -> Result<v1::LaneCompactionReport, ReadError> {
        let (lane, visible) = (extent.lane, extent.visible());
        let quarantine_start = self.catalog.homes().quarantined_tail_start(lane);
        let visible_end = visible.end_offset.min(quarantine_start.unwrap_or(Offset(u64::MAX)));
        let mut stable_end = visible.last_stable_offset.min(visible_end);
        if quarantine_start == Some(stable_end) {
            // No reader will receive the tail, so the horizon can pass it.
            stable_end = extent.end_offset;
        }
        let mut report = v1::LaneCompactionReport {
            lane: Some(lane.into()),
            end: extent.end_offset.0,
            visible_end: visible_end.0,
            stable_end: stable_end.0,
            eligible_end: stable_end.0,
            generation: progress.generation,
            compacted_before: progress.compacted_before.0,
            retained_bytes: extent.retained_bytes,
            ..Default::default()
        };
        let start = offset_in(&self.horizon, lane).max(extent.start_offset);
        let known = self.monitor.findings.lock().dirty_ranges.remove(&lane);
        if start < visible_end.max(stable_end) {
            let dirty = self.extend_dirty_range(lane, state, known, start..stable_end.max(start))?;
            report.eligible_end = dirty.offsets.end.min(stable_end).0;
            report.dirty_bytes = dirty.bytes;
            report.dirty_age_ms = self.now.0.saturating_sub(dirty.first_received_at.0);
            self.monitor.findings.lock().dirty_ranges.insert(lane, dirty);
        }
        if let Some(offset) = self.cursor.as_ref().map(|cursor| offset_in(cursor, lane)) {
            if offset > start {
                let before = self.reader.header_at_offset(lane, Offset(offset.0 - 1))?;
                report.hlc_before = before.map(|header| header.event_hlc().0);
            }
            let after = self.reader.first_header_from(lane, offset.max(extent.start_offset))?;
            report.hlc_after =
                after.filter(|header| header.base_offset < visible_end).map(|header| header.event_hlc().0);
        }
        Ok(report)
    }

    /// Returns the part of `stable` that is older than the minimum lag.
    fn extend_dirty_range(
        &self,
        lane: Lane,
        state: &LaneState,
        known: Option<DirtyRange>,
        stable: Range<Offset>,
    ) -> Result<DirtyRange, ReadError> {
        let Range { start, mut end } = stable;
        let known = known.filter(|known| known.offsets.start == start);
        let tiered = self.tiered.get(&lane);
        let first_received_at = match (&known, tiered) {
            (Some(known), _) => known.first_received_at,
            (None, Some(tiered)) => tiered.first_received_at,
            (None, None) => self.first_received_at(lane, start)?,
        };
        if let Some(cutoff) = self.cutoff() {
            end = if first_received_at > cutoff {
                start
            } else if let Some(eligible_end) = tiered.and_then(|tiered| tiered.eligible_end) {
                eligible_end.min(end)
            } else {
                first_offset_after_time(&self.reader, lane, state, start.max(state.start_offset), cutoff)?
                    .clamp(start, end)
            };
        }
        let evicted_bytes =
            |from| tiered.map_or(0, |tiered| tiered.estimate_bytes(from..end.min(state.start_offset)));
        let bytes = if start <= state.start_offset && end >= state.end_offset {
            evicted_bytes(start) + state.total_bytes.saturating_sub(state.dropped_bytes)
        } else {
            let known = known.filter(|known| known.offsets.end <= end);
            let (from, bytes) = known.map_or((start, 0), |known| (known.offsets.end, known.bytes));
            bytes + evicted_bytes(from) + self.reader.payload_bytes_between(lane, from, end)?
        };
        Ok(DirtyRange { offsets: start..end, bytes, first_received_at })
    }

    /// An event that a wrong clock has stamped with a future time counts as received now, so that it still ages.
    fn first_received_at(&self, lane: Lane, from: Offset) -> Result<Timestamp, ReadError> {
        Ok(self
            .reader
            .first_header_from(lane, from)?
            .map_or(self.now, |header| header.received_hlc().time().min(self.now)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_bounded_and_reach_every_stream() {
        let (streams, mut last): (Vec<_>, _) = ((1..=2500).map(StreamId).collect(), StreamId(0));
        let checked: Vec<_> = (0..3).flat_map(|_| next_round(streams.clone(), &mut last)).collect();
        assert_eq!(checked, [&streams[..], &streams[..500]].concat());
        assert_eq!(next_round(vec![last], &mut last), [StreamId(500)]);
    }
}
