//! Decides which frames the leader of a region's `system/usage` lane writes: billing facts from the catalog, stream
//! creations and deletions, and the seal frames that finalise usage windows.
//!
//! Progress is read back from the ledger, so a frame whose publish failed is produced again, and duplicates are
//! harmless. A window is never sealed based on the local clock alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{NodeId, Origin, ShardId, Timestamp};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::facts::BillingHistory;
use crate::ledger::Ledger;
use crate::region::RegionLedger;
use crate::time::{
    DAY_MS, MAX_FRAME_TIME_AHEAD_MS, MINUTE_MS, SECOND_MS, UsageWindowSchedule, add_ms, sub_ms,
};

/// The size limit for the facts in one frame. A larger fact gets its own frame.
const MAX_FACT_FRAME_BYTES: usize = 200_000;
/// Maximum stream creations and deletions in one frame. Each takes at most 35 bytes.
const MAX_LIFECYCLE_EVENTS_PER_FRAME: usize = 5_000;
/// Maximum frames of one kind produced per step. The rest are produced in the next step.
const MAX_FRAMES_PER_STEP: usize = 16;

/// The local node's view of its region and the catalog.
#[derive(Clone, Debug, Default)]
pub struct UsageWriterInputs {
    pub node: NodeId,
    /// The region's current origin.
    pub origin: Origin,
    /// The metering settings from the catalog.
    pub metering_config: v1::Metering,
    /// The region's nodes, all of which are expected to report.
    pub nodes: Vec<NodeId>,
    /// The region's own and mirrored shards, all of which are expected to send readings.
    pub shards: Vec<ShardId>,
    /// The billing facts that the catalog still retains, ordered by number.
    pub pending_facts: Vec<Arc<v1::BillingFact>>,
    /// The number of the catalog's newest billing fact.
    pub last_fact_number: u64,
    /// The monotonic time since this writer started.
    pub writer_uptime: Duration,
}

/// A node's reported clock, and the time at which the writer saw it.
#[derive(Clone, Copy, Debug)]
struct NodeClockSample {
    reported_time: Timestamp,
    estimated_time: Timestamp,
    writer_uptime_ms: u64,
}

/// Produces a region's usage frames for as long as this node leads the usage shard.
#[derive(Clone, Debug, Default)]
pub struct UsageWriter {
    node_clocks: BTreeMap<NodeId, NodeClockSample>,
    /// The clock readings at the previous step: the estimate of the region's time, and the writer's elapsed time in
    /// milliseconds.
    last_step_time_and_uptime_ms: Option<(Timestamp, u64)>,
    /// When the writer's estimate of the current time last jumped, in milliseconds on the writer's elapsed-time clock.
    last_clock_jump_uptime_ms: u64,
}

impl UsageWriter {
    /// Returns the frames to publish now, in order. `ledger` must include everything committed to the region's own
    /// lane.
    pub fn step(&mut self, ledger: &Ledger, view: &UsageWriterInputs, now: Timestamp) -> Vec<v1::UsageFrame> {
        let empty_region = RegionLedger::default();
        let region = ledger.regions.get(&view.origin.region).unwrap_or(&empty_region);
        let seal = self.next_window_seal(region, view, now);
        // Put the frame that seals a window first. It carries the current time, which is needed to check the stream
        // creation and deletion times in the later frames.
        let has_seal_time = seal.is_some() || region.last_seal_time().is_some();
        let mut frames: Vec<Frame> = seal.map(Frame::Seal).into_iter().collect();
        frames.extend(
            build_fact_frames(ledger.billing_history(), &view.pending_facts).into_iter().map(Frame::Facts),
        );
        if has_seal_time {
            frames.extend(
                build_stream_lifecycle_frames(
                    ledger.billing_history(),
                    view,
                    region.last_lifecycle_fact_number,
                )
                .into_iter()
                .map(Frame::Lives),
            );
        }
        frames.into_iter().map(|frame| v1::UsageFrame { frame: Some(frame) }).collect()
    }

    fn next_window_seal(
        &mut self,
        region: &RegionLedger,
        view: &UsageWriterInputs,
        now: Timestamp,
    ) -> Option<v1::WindowSeal> {
        let window_grid = UsageWindowSchedule::new(view.metering_config.window_ms).unwrap_or_default();
        let elapsed_ms = u64::try_from(view.writer_uptime.as_millis()).unwrap_or(u64::MAX);
        let current_time = self.estimate_current_time(region, view, now, elapsed_ms, window_grid)?;
        let has_clock_jumped = |(previous, previous_elapsed): (Timestamp, u64)| {
            add_ms(previous, elapsed_ms.saturating_sub(previous_elapsed)).0.abs_diff(current_time.0)
                > MAX_FRAME_TIME_AHEAD_MS
        };
        if self.last_step_time_and_uptime_ms.replace((current_time, elapsed_ms)).is_none_or(has_clock_jumped)
        {
            self.last_clock_jump_uptime_ms = elapsed_ms;
        }

        let any_node_stopped = view.nodes.iter().any(|node| region.report_tracker.has_stopped(*node));
        let running_nodes = view.nodes.iter().filter(|node| !region.report_tracker.has_stopped(**node));
        let nodes_reported_through = running_nodes
            .map(|node| region.report_tracker.reported_through(*node))
            .min()
            .unwrap_or(current_time);
        let shards_scanned_through = view
            .shards
            .iter()
            .map(|shard| region.shard_scanned_through(*shard))
            .min()
            .unwrap_or(current_time);
        let shards_scanned_through = if region.last_lifecycle_fact_number < view.last_fact_number {
            Timestamp(0)
        } else {
            shards_scanned_through
        };
        let mut seal_through = nodes_reported_through.min(shards_scanned_through).min(current_time);
        // Start the grace period for late reports only when this writer could first receive reports, because after an
        // outage every node has a backlog of reports.
        if elapsed_ms.saturating_sub(self.last_clock_jump_uptime_ms) >= window_grid.seal_grace_ms() {
            seal_through = seal_through.max(sub_ms(current_time, window_grid.seal_grace_ms()));
        } else if region.watermark().0 > 0 && seal_through > add_ms(region.watermark(), DAY_MS) {
            // The clock has not yet been steady for the grace period, so postpone a seal that would cover more than a
            // day of usage. Otherwise a brief clock error could finalise whole months.
            seal_through = region.watermark();
        }
        let seal_through = window_grid.window_start_of(seal_through);

        let is_seal_due = region.last_seal_time().is_none_or(|last_present| {
            let seal_interval_ms = if region.has_deferred_frames() { SECOND_MS } else { MINUTE_MS };
            seal_through > region.seal_requested_through
                || last_present.0.abs_diff(current_time.0) >= seal_interval_ms
        });
        is_seal_due.then(|| v1::WindowSeal {
            through_ms: seal_through.0,
            present_ms: current_time.0,
            window_length_ms: window_grid.length_ms(),
            nodes_missing: any_node_stopped || nodes_reported_through < seal_through,
            shards_missing: shards_scanned_through < seal_through,
        })
    }

    /// Returns the time that a majority of the nodes' clocks have reached. While that time is uncertain, returns
    /// `None`, but for no longer than one grace period.
    fn estimate_current_time(
        &mut self,
        region: &RegionLedger,
        view: &UsageWriterInputs,
        now: Timestamp,
        elapsed_ms: u64,
        window_grid: UsageWindowSchedule,
    ) -> Option<Timestamp> {
        self.node_clocks.retain(|node, _| view.nodes.contains(node));
        let mut clock_times = vec![now.max(Timestamp(view.metering_config.since_ms))];
        for &node in view.nodes.iter().filter(|node| **node != view.node) {
            let Some(reported_time) = region.report_tracker.newest_node_clock(node) else { continue };
            // Estimate the node's clock from its last report, or from the last seal frame if that frame is later. A
            // report that was sent before this writer started may be a whole usage window old.
            let estimated_time = reported_time.max(region.last_seal_time().unwrap_or_default());
            let sample = self.node_clocks.entry(node).or_insert(NodeClockSample {
                reported_time,
                estimated_time,
                writer_uptime_ms: elapsed_ms,
            });
            if sample.reported_time != reported_time {
                *sample = NodeClockSample {
                    reported_time,
                    estimated_time: reported_time,
                    writer_uptime_ms: elapsed_ms,
                };
            }
            clock_times
                .push(add_ms(sample.estimated_time, elapsed_ms.saturating_sub(sample.writer_uptime_ms)));
        }
        clock_times.sort_unstable();
        let current_time = clock_times[(clock_times.len() - 1) / 2];
        // Trust the estimated time only if it comes from a majority of the nodes and is not far behind the local
        // clock. If it is far behind, the region may have been down, and newer reports may still be in flight.
        let is_time_reliable =
            2 * clock_times.len() > view.nodes.len() && now <= add_ms(current_time, MAX_FRAME_TIME_AHEAD_MS);
        (is_time_reliable || elapsed_ms >= window_grid.seal_grace_ms()).then_some(current_time)
    }
}

/// Packs the catalog's pending billing facts into usage frames. Skips the facts in `recorded_facts`, which this region
/// has already received on some lane of `system/usage`.
fn build_fact_frames(
    recorded_facts: &BillingHistory,
    pending_facts: &[Arc<v1::BillingFact>],
) -> Vec<v1::BillingFacts> {
    let mut frames: Vec<v1::BillingFacts> = Vec::new();
    let mut frame_bytes = 0;
    for fact in pending_facts.iter().filter(|fact| !recorded_facts.has_received_fact(fact.number)) {
        let fact_bytes = fact.encoded_len() + 5;
        let is_full = frames.len() == MAX_FRAMES_PER_STEP;
        match frames.last_mut() {
            Some(frame) if frame_bytes + fact_bytes <= MAX_FACT_FRAME_BYTES => {
                frame.facts.push(v1::BillingFact::clone(fact))
            }
            _ if is_full => break,
            _ => {
                frame_bytes = 0;
                frames.push(v1::BillingFacts { facts: vec![v1::BillingFact::clone(fact)] });
            }
        }
        frame_bytes += fact_bytes;
    }
    frames
}

/// Builds usage frames for the stream creations and deletions whose billing fact number is above `last_written_fact`. A
/// time before the region's creation is replaced by the time of that creation.
fn build_stream_lifecycle_frames(
    facts: &BillingHistory,
    view: &UsageWriterInputs,
    last_written_fact: u64,
) -> Vec<v1::StreamLives> {
    let Some(metered_since) = facts
        .region_metered_since(view.origin.region)
        .filter(|_| facts.last_applied_fact_number() > last_written_fact)
    else {
        return Vec::new();
    };
    let events = facts.lifecycle_events_after(view.origin.region, last_written_fact);
    let (mut remaining_events, mut after_fact, mut frames) = (&events[..], last_written_fact, Vec::new());
    loop {
        let (chunk, later_events) =
            remaining_events.split_at(remaining_events.len().min(MAX_LIFECYCLE_EVENTS_PER_FRAME));
        // A billing fact counts as written only once all its stream events are written. One fact, such as a tenant's
        // deletion, may delete more streams than fit in a frame.
        let last_covered_fact =
            later_events.first().map_or(facts.last_applied_fact_number(), |(fact, _)| fact - 1);
        let lifecycle_records =
            chunk.iter().map(|(_, life)| v1::StreamLife { at_ms: life.at_ms.max(metered_since.0), ..*life });
        frames.push(v1::StreamLives {
            after_fact,
            through_fact: last_covered_fact,
            lives: lifecycle_records.collect(),
        });
        if later_events.is_empty()
            || (frames.len() >= MAX_FRAMES_PER_STEP && last_covered_fact > last_written_fact)
        {
            return frames;
        }
        (remaining_events, after_fact) = (later_events, last_covered_fact);
    }
}
