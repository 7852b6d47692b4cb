//! Decides which frames the leader of a region's `system/usage` lane writes: facts, stream creations and deletions, and
//! seals.
//!
//! Progress is read back from the ledger, so a frame whose publish failed is produced again, and duplicates are
//! harmless. A window is never sealed based on the local clock alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{NodeId, Origin, ShardId, Timestamp};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::facts::Facts;
use crate::ledger::Ledger;
use crate::region::RegionLedger;
use crate::time::{DAY, MAX_CLOCK_LEAD_MS, MINUTE, SECOND, Windows, after, before};

/// The size limit for the facts in one frame. A larger fact gets its own frame.
const MAX_FRAME_BYTES: usize = 200_000;
/// Maximum stream creations and deletions in one frame. Each takes at most 35 bytes.
const MAX_LIVES_PER_FRAME: usize = 5_000;
/// Maximum frames of one kind produced per step. The rest are produced in the next step.
const MAX_FRAMES_PER_STEP: usize = 16;

/// The local node's view of its region and the catalog.
#[derive(Clone, Debug, Default)]
pub struct UsageWriterView {
    /// The local node.
    pub node: NodeId,
    /// The region's current origin.
    pub origin: Origin,
    /// The metering settings from the catalog.
    pub metering: v1::Metering,
    /// The region's nodes, all of which are expected to report.
    pub nodes: Vec<NodeId>,
    /// The region's own and mirrored shards, all of which are expected to send readings.
    pub shards: Vec<ShardId>,
    /// The facts that the catalog still retains, ordered by number.
    pub outbox: Vec<Arc<v1::BillingFact>>,
    /// The number of the catalog's last fact.
    pub last_fact: u64,
    /// The monotonic time since this writer started.
    pub elapsed: Duration,
}

/// A node's reported clock, and the time at which the writer saw it.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    reported: Timestamp,
    clock: Timestamp,
    elapsed: u64,
}

/// Produces a region's usage frames for as long as this node leads the usage shard.
#[derive(Clone, Debug, Default)]
pub struct UsageWriter {
    clocks: BTreeMap<NodeId, ClockSample>,
    /// The region's estimated current time, and the writer's elapsed milliseconds, at the previous step.
    last_step: Option<(Timestamp, u64)>,
    /// The writer's elapsed milliseconds when its estimate of the current time last jumped.
    steady_since: u64,
}

impl UsageWriter {
    /// Returns the frames to publish now, in order. `ledger` must include everything committed to the region's own
    /// lane.
    pub fn step(&mut self, ledger: &Ledger, view: &UsageWriterView, now: Timestamp) -> Vec<v1::UsageFrame> {
        let empty_region = RegionLedger::default();
        let region = ledger.regions.get(&view.origin.region).unwrap_or(&empty_region);
        let seal = self.next_seal(region, view, now);
        // Write the seal frame first, because it carries the current time against which stream creation and deletion
        // times are checked.
        let has_present = seal.is_some() || region.reported_present().is_some();
        let mut frames: Vec<Frame> = seal.map(Frame::Seal).into_iter().collect();
        frames.extend(fact_frames(ledger.facts(), &view.outbox).into_iter().map(Frame::Facts));
        if has_present {
            frames.extend(
                lifecycle_frames(ledger.facts(), view, region.lifecycle_through)
                    .into_iter()
                    .map(Frame::Lives),
            );
        }
        frames.into_iter().map(|frame| v1::UsageFrame { frame: Some(frame) }).collect()
    }

    fn next_seal(
        &mut self,
        region: &RegionLedger,
        view: &UsageWriterView,
        now: Timestamp,
    ) -> Option<v1::WindowSeal> {
        let windows = Windows::new(view.metering.window_ms).unwrap_or_default();
        let elapsed = u64::try_from(view.elapsed.as_millis()).unwrap_or(u64::MAX);
        let present = self.estimate_present(region, view, now, elapsed, windows)?;
        let jumped = |(previous, previous_elapsed): (Timestamp, u64)| {
            after(previous, elapsed.saturating_sub(previous_elapsed)).0.abs_diff(present.0)
                > MAX_CLOCK_LEAD_MS
        };
        if self.last_step.replace((present, elapsed)).is_none_or(jumped) {
            self.steady_since = elapsed;
        }

        let stopped = view.nodes.iter().any(|node| region.boots.has_stopped(*node));
        let running = view.nodes.iter().filter(|node| !region.boots.has_stopped(**node));
        let nodes = running.map(|node| region.boots.reported_through(*node)).min().unwrap_or(present);
        let shards = view.shards.iter().map(|shard| region.shard_through(*shard)).min().unwrap_or(present);
        let shards = if region.lifecycle_through < view.last_fact { Timestamp(0) } else { shards };
        let mut through = nodes.min(shards).min(present);
        // The grace period starts when this writer could first receive reports, because every node has a backlog after
        // an outage.
        if elapsed.saturating_sub(self.steady_since) >= windows.grace() {
            through = through.max(before(present, windows.grace()));
        } else if region.watermark().0 > 0 && through > after(region.watermark(), DAY) {
            // Do not seal more than a day ahead until the clock has been steady, so that a brief clock error cannot
            // seal whole months.
            through = region.watermark();
        }
        let through = windows.start_of(through);

        let is_due = region.reported_present().is_none_or(|last_present| {
            let interval = if region.has_parked() { SECOND } else { MINUTE };
            through > region.reported_through || last_present.0.abs_diff(present.0) >= interval
        });
        is_due.then(|| v1::WindowSeal {
            through_ms: through.0,
            present_ms: present.0,
            window_length_ms: windows.length(),
            nodes_missing: stopped || nodes < through,
            shards_missing: shards < through,
        })
    }

    /// Returns the time that a majority of node clocks have reached. Returns `None` while that is uncertain, for at
    /// most one grace period.
    fn estimate_present(
        &mut self,
        region: &RegionLedger,
        view: &UsageWriterView,
        now: Timestamp,
        elapsed: u64,
        windows: Windows,
    ) -> Option<Timestamp> {
        self.clocks.retain(|node, _| view.nodes.contains(node));
        let mut clocks = vec![now.max(Timestamp(view.metering.since_ms))];
        for &node in view.nodes.iter().filter(|node| **node != view.node) {
            let Some(reported) = region.boots.clock(node) else { continue };
            // Start from the last seal frame's time if it is later, because a report sent before this writer started
            // may be a whole usage window old.
            let clock = reported.max(region.reported_present().unwrap_or_default());
            let sample = self.clocks.entry(node).or_insert(ClockSample { reported, clock, elapsed });
            if sample.reported != reported {
                *sample = ClockSample { reported, clock: reported, elapsed };
            }
            clocks.push(after(sample.clock, elapsed.saturating_sub(sample.elapsed)));
        }
        clocks.sort_unstable();
        let present = clocks[(clocks.len() - 1) / 2];
        // Distrust the estimate if the local clock is far ahead of it, because the region may have been down and fresh
        // reports may be in flight.
        let is_reliable = 2 * clocks.len() > view.nodes.len() && now <= after(present, MAX_CLOCK_LEAD_MS);
        (is_reliable || elapsed >= windows.grace()).then_some(present)
    }
}

/// Packs the facts that have not reached this region on any lane into frames.
fn fact_frames(recorded: &Facts, outbox: &[Arc<v1::BillingFact>]) -> Vec<v1::BillingFacts> {
    let mut frames: Vec<v1::BillingFacts> = Vec::new();
    let mut bytes = 0;
    for fact in outbox.iter().filter(|fact| !recorded.contains(fact.number)) {
        let size = fact.encoded_len() + 5;
        let is_full = frames.len() == MAX_FRAMES_PER_STEP;
        match frames.last_mut() {
            Some(frame) if bytes + size <= MAX_FRAME_BYTES => frame.facts.push(v1::BillingFact::clone(fact)),
            _ if is_full => break,
            _ => {
                bytes = 0;
                frames.push(v1::BillingFacts { facts: vec![v1::BillingFact::clone(fact)] });
            }
        }
        bytes += size;
    }
    frames
}

/// Packs the stream creations and deletions of the facts after `written_through` into frames. Times are clamped to the
/// region's creation.
fn lifecycle_frames(facts: &Facts, view: &UsageWriterView, written_through: u64) -> Vec<v1::StreamLives> {
    let Some(since) =
        facts.region_since(view.origin.region).filter(|_| facts.applied_through() > written_through)
    else {
        return Vec::new();
    };
    let (mut rest, mut after_fact, mut frames) =
        (facts.lifecycle_events_after(written_through), written_through, Vec::new());
    loop {
        let (chunk, later) = rest.split_at(rest.len().min(MAX_LIVES_PER_FRAME));
        // Count a fact as written only once all its events are, because deleting a tenant may delete more streams than
        // fit in a frame.
        let through_fact = later.first().map_or(facts.applied_through(), |(fact, _)| fact - 1);
        let lives = chunk.iter().map(|(_, life)| v1::StreamLife { at_ms: life.at_ms.max(since.0), ..*life });
        frames.push(v1::StreamLives { after_fact, through_fact, lives: lives.collect() });
        if later.is_empty() || (frames.len() >= MAX_FRAMES_PER_STEP && through_fact > written_through) {
            return frames;
        }
        (rest, after_fact) = (later, through_fact);
    }
}
