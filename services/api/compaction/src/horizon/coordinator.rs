//! Queries the nodes about the streams that are due, and proposes their next horizons.
//!
//! A placement leader does this. Two coordinators are harmless, because each advance is conditional on the generation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use meridian_gateway::Gateway;
use meridian_gateway::gateway::stream_counts::qualified_stream_name;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CompactionHorizon, StreamRow, horizon_precondition,
};
use meridian_reads::residency::stores_stream;
use meridian_transport::metrics::StreamReasonLabel;
use meridian_types::{Cursor, Lane, NodeId, Offset, Origin, Partition, RegionId, StreamId};
use meridian_wire::v1;
use tokio::time::Instant;

use super::decision::{Decision, Pause, RoundTime, StreamSurvey, StreamTimers, offset_in};
use super::monitor::{CompactionMonitor, MAX_STREAMS_PER_GAUGE, compacted_streams, next_round};
use super::peers::{list_due_streams, read_reports};
use super::unsettled_commits::find_unsettled_commits;

/// Streams are added to a query, and to its catalog command, until it has this many lanes.
const LANES_PER_BATCH: usize = 500;
/// After this many check intervals, a slow or failing node no longer delays the other nodes' compaction.
const MAX_INTERVALS_OF_WAITING_FOR_NODES: u32 = 60;

/// Advances the horizons of the streams that this node coordinates. Never returns.
pub async fn run_horizon_coordinator(monitor: CompactionMonitor, interval: Duration) {
    let (gateway, started_at) = (monitor.gateway.clone(), Instant::now());
    let mut coordinator = Coordinator {
        monitor,
        timers: BTreeMap::new(),
        pauses: BTreeMap::new(),
        unreachable_nodes: BTreeSet::new(),
        last_checked: StreamId(0),
    };
    let max_wait_for_nodes = interval.saturating_mul(MAX_INTERVALS_OF_WAITING_FOR_NODES);
    loop {
        tokio::time::sleep(interval).await;
        let time = RoundTime { now: gateway.clock().now(), uptime: started_at.elapsed(), max_wait_for_nodes };
        let catalog = gateway.catalog().state();
        Box::pin(coordinator.run_round(&catalog, time)).await;
        let series = coordinator.pauses.iter().take(MAX_STREAMS_PER_GAUGE).map(|(stream, pause)| {
            (StreamReasonLabel { stream: qualified_stream_name(&catalog, *stream), reason: pause.label() }, 1)
        });
        gateway.metrics().log_compaction_paused.replace_series(series.collect());
    }
}

fn regions_of(catalog: &Catalog, row: &StreamRow) -> Vec<RegionId> {
    let regions = catalog.event_storing_regions().map(|region| region.id);
    regions.filter(|region| stores_stream(catalog, *region, row)).collect()
}

/// Returns the region of the catalog's leader if it stores the stream, or else the stream's first region. Without a
/// leader, returns `None`: all regions then report the pause.
fn coordinating_region(catalog: &Catalog, leader: Option<NodeId>, stream: StreamId) -> Option<RegionId> {
    let (preferred, regions) = (catalog.node(leader?)?.region, regions_of(catalog, catalog.stream(stream)?));
    if regions.contains(&preferred) { Some(preferred) } else { regions.first().copied() }
}

/// Returns a survey without reports, or `None` during a move or a restore.
fn start_survey(catalog: &Catalog, stream: StreamId) -> Option<StreamSurvey> {
    horizon_precondition(catalog, stream)?;
    let (row, home) = (catalog.stream(stream)?, catalog.homes().get(stream));
    // A forced move is about to replace such a home, and only its cut decides the last commits.
    if catalog.homes().has_journal(stream) && home.is_some_and(|home| catalog.origin_has_ended(home.origin)) {
        return None;
    }
    let lanes = catalog.origins_of(row).flat_map(|origin| {
        (0..row.settings.partitions).map(move |number| Lane { stream, partition: Partition(number), origin })
    });
    let shards: BTreeMap<_, _> = lanes.filter_map(|lane| Some((lane, catalog.shard_of(lane)?))).collect();
    Some(StreamSurvey {
        policy: catalog.compaction_policy(stream)?,
        horizon: catalog
            .compaction_horizon(stream)
            .cloned()
            .unwrap_or_else(|| CompactionHorizon::start(stream)),
        home: home.cloned(),
        ended_shards: shards.values().copied().filter(|shard| catalog.shard_has_ended(*shard)).collect(),
        shards,
        reports: regions_of(catalog, row).into_iter().map(|region| (region, Vec::new())).collect(),
        has_unreachable_node: false,
        tier_generation: catalog
            .tiers()
            .of_stream(stream)
            .filter(|tier| tier.has_segments())
            .map(|tier| tier.compacted_generation)
            .min(),
        repartitioned_late_segments: repartitioned_late_segments(catalog, row),
        quarantine_starts: quarantine_starts(catalog, stream),
        unsettled_starts: BTreeMap::new(),
    })
}

fn quarantine_starts(catalog: &Catalog, stream: StreamId) -> BTreeMap<Lane, Offset> {
    let lanes =
        catalog.compaction_horizon(stream).into_iter().flat_map(|horizon| horizon.compact_before.lanes());
    let starts = lanes.filter_map(|(lane, end)| {
        let tail = catalog.homes().quarantined_tail_start(lane).map(|start| start..end);
        let mut ranges = catalog.homes().quarantined_ranges(lane).chain(tail);
        Some((lane, ranges.find(|range| range.start < end && end <= range.end)?.start))
    });
    starts.collect()
}

fn repartitioned_late_segments(catalog: &Catalog, row: &StreamRow) -> Vec<usize> {
    let Some(home) = catalog.homes().get(row.id).filter(|_| !row.past_partition_counts.is_empty()) else {
        return Vec::new();
    };
    let quarantined = catalog.homes().quarantined_segments(row.id);
    let late_segments = home.spans(Partition(0)).filter(|span| span.is_late).map(|span| span.segment_index);
    late_segments.filter(|index| !quarantined.contains(index)).collect()
}

/// Returns [`StreamSurvey::limit`]. An ordered stream gets the last decided cut within it, so that no event after the
/// horizon precedes a tombstone before it.
async fn find_limit(
    gateway: &Gateway,
    catalog: &Catalog,
    survey: &StreamSurvey,
) -> Result<Option<Cursor>, Pause> {
    let Some(limit) = survey.limit()? else { return Ok(None) };
    let (stream, mut cursor) = (limit.stream, survey.horizon.compact_before.clone());
    if catalog.homes().home_of_ordered_stream(stream).is_none() || limit == cursor {
        return Ok(Some(limit));
    }
    let surviving_end = |(origin, partition, offset): (Origin, Partition, Offset)| {
        let lane = Lane { stream, partition, origin };
        (lane, survey.without_lost_events(lane, offset))
    };
    let exceeds_limit = |(lane, end): (Lane, Offset)| end > offset_in(&limit, lane);
    let order = gateway.sequencer().ordered_stream(stream).ok_or(Pause::MoveOrRestore)?;
    let decided = order.decided_order().await.map_err(|_| Pause::ReplicationLag)?;
    let window = order.cut_window(&decided, |cut| cut.lane_offsets().map(surviving_end).any(exceeds_limit));
    let cut = window.await.map_err(|_| Pause::ReplicationLag)?.preceding_cut;
    for (lane, end) in cut.lane_offsets().map(surviving_end) {
        if exceeds_limit((lane, end)) {
            // The earlier cuts have expired.
            return Err(Pause::ReplicationLag);
        }
        if end > offset_in(&cursor, lane) {
            cursor.set(lane.origin, lane.partition, end);
        }
    }
    Ok(Some(cursor))
}

struct Coordinator {
    monitor: CompactionMonitor,
    timers: BTreeMap<StreamId, StreamTimers>,
    pauses: BTreeMap<StreamId, Pause>,
    /// The nodes that have failed in this round, so that each costs at most one timeout.
    unreachable_nodes: BTreeSet<NodeId>,
    last_checked: StreamId,
}

impl Coordinator {
    async fn run_round(&mut self, catalog: &Catalog, time: RoundTime) {
        self.unreachable_nodes.clear();
        let due = self.find_due_streams(catalog, time).await;
        self.pauses.retain(|stream, _| due.contains(stream));
        let (mut batch, mut lane_count) = (Vec::new(), 0);
        for stream in next_round(Vec::from_iter(due), &mut self.last_checked) {
            let Some(survey) = start_survey(catalog, stream) else {
                self.pause(stream, Pause::MoveOrRestore);
                continue;
            };
            lane_count += survey.shards.len();
            batch.push(survey);
            if lane_count >= LANES_PER_BATCH {
                lane_count = 0;
                self.advance_batch(catalog, std::mem::take(&mut batch), time).await;
            }
        }
        self.advance_batch(catalog, batch, time).await;
    }

    /// Asks only this region's nodes, which have every lane, so that idle streams cause no traffic between regions.
    async fn find_due_streams(&mut self, catalog: &Catalog, time: RoundTime) -> BTreeSet<StreamId> {
        let gateway = &self.monitor.gateway;
        let (region, leader) = (gateway.shard_host().local_origin().region, gateway.catalog().leader());
        let leads_placement = gateway.is_ready()
            && gateway.region().placement_group_status().1 == Some(gateway.local_node().node);
        let mut streams = if leads_placement { compacted_streams(gateway, catalog) } else { BTreeMap::new() };
        streams
            .retain(|stream, _| coordinating_region(catalog, leader, *stream).is_none_or(|id| id == region));
        self.timers.retain(|stream, _| streams.contains_key(stream));
        if streams.is_empty() {
            return BTreeSet::new();
        }
        let nodes = catalog.nodes().filter(|node| node.region == region);
        let queries: Vec<_> = nodes.map(|node| list_due_streams(&self.monitor, node.id)).collect();
        let mut due: BTreeSet<StreamId> =
            join_all(queries).await.into_iter().flatten().flatten().map(StreamId).collect();
        due.retain(|stream| streams.contains_key(stream));
        for (stream, policy) in streams {
            if let Some(horizon) = catalog.compaction_horizon(stream)
                && self.timers.entry(stream).or_default().is_purge_due(
                    &policy,
                    horizon,
                    time.now,
                    time.uptime,
                )
            {
                due.insert(stream);
            }
        }
        due
    }

    fn pause(&mut self, stream: StreamId, pause: Pause) {
        self.timers.entry(stream).or_default().interrupt_purge();
        self.record_pause(stream, Some(pause));
    }

    fn record_pause(&mut self, stream: StreamId, pause: Option<Pause>) {
        let previous = self.pauses.remove(&stream);
        let Some(pause) = pause else { return };
        self.pauses.insert(stream, pause);
        if previous != Some(pause) {
            tracing::debug!(%stream, reason = pause.label(), "log compaction is paused");
        }
    }

    /// Replaces the reports of each survey with those for the cursor at the same index.
    async fn collect_reports(&mut self, catalog: &Catalog, surveys: &mut [StreamSurvey], cursors: &[Cursor]) {
        let (monitor, mut queries) = (&self.monitor, Vec::new());
        for node in catalog.nodes().filter(|node| !self.unreachable_nodes.contains(&node.id)) {
            let stored =
                surveys.iter().zip(cursors).filter(|(survey, _)| survey.reports.contains_key(&node.region));
            let (node, cursors): (_, Vec<&Cursor>) = (node.id, stored.map(|(_, cursor)| cursor).collect());
            if !cursors.is_empty() {
                queries.push(async move { (node, read_reports(monitor, node, &cursors).await) });
            }
        }
        let mut responses = BTreeMap::new();
        for (node, response) in join_all(queries).await {
            match response {
                Ok(reports) => drop(responses.insert(node, reports)),
                Err(error) => {
                    tracing::debug!(%node, %error, "failed to read a node's progress of log compaction");
                    self.unreachable_nodes.insert(node);
                }
            }
        }
        for (survey, cursor) in surveys.iter_mut().zip(cursors) {
            survey.reports.values_mut().for_each(Vec::clear);
            for node in catalog.nodes() {
                let Some(reports) = survey.reports.get_mut(&node.region) else { continue };
                let report = responses.get_mut(&node.id).and_then(|streams| streams.remove(&cursor.stream));
                survey.has_unreachable_node |= report.is_none();
                reports.extend(report);
            }
        }
    }

    async fn advance_batch(&mut self, catalog: &Catalog, mut surveys: Vec<StreamSurvey>, time: RoundTime) {
        let gateway = self.monitor.gateway.clone();
        let cursors: Vec<_> = surveys.iter().map(|survey| survey.horizon.compact_before.clone()).collect();
        self.collect_reports(catalog, &mut surveys, &cursors).await;
        Box::pin(find_unsettled_commits(gateway.reads(), catalog, &mut surveys)).await;
        let searches: Vec<_> = surveys.iter().map(|survey| find_limit(&gateway, catalog, survey)).collect();
        let limits = join_all(searches).await;

        let (mut advancing, mut advances) = (Vec::new(), Vec::new());
        for (survey, limit) in surveys.into_iter().zip(limits) {
            let stream = survey.horizon.compact_before.stream;
            match limit.map(|limit| survey.decide(limit, self.timers.entry(stream).or_default(), time)) {
                Ok(Decision { advance, pause }) => {
                    self.record_pause(stream, pause);
                    advancing.extend(advance.is_some().then_some(survey));
                    advances.extend(advance);
                }
                Err(pause) => self.pause(stream, pause),
            }
        }

        let cursors: Vec<_> = advances.iter().map(|advance| advance.compact_before.clone()).collect();
        self.collect_reports(catalog, &mut advancing, &cursors).await;
        let mut confirmed = BTreeMap::new();
        for (survey, mut advance) in advancing.into_iter().zip(advances) {
            let stream = advance.compact_before.stream;
            match survey.confirm(&mut advance, gateway.clock().now()) {
                Ok(newest_event_time) => {
                    let command = v1::CatalogHorizonAdvance {
                        precondition: horizon_precondition(catalog, stream),
                        compact_before: advance.compact_before.to_bytes().into(),
                        newest_event_ms: newest_event_time.0,
                        purges: advance.purges,
                        fences_tiers: survey.is_at_late_segment_end(),
                    };
                    confirmed.insert(stream, command);
                }
                Err(pause) => self.pause(stream, pause),
            }
        }
        if confirmed.is_empty() {
            return;
        }
        let command = v1::CatalogAdvanceHorizons { streams: confirmed.values().cloned().collect() };
        if let Err(error) = gateway.propose_change(CatalogChange::AdvanceHorizons(command)).await {
            tracing::debug!(%error, "failed to advance compaction horizons");
            self.pauses.extend(confirmed.into_keys().map(|stream| (stream, Pause::CatalogUnavailable)));
        }
    }
}
