//! What the leader of a region's lane of system/usage writes there: facts, the lives of streams, and seals.
//!
//! Flows in: the books, what the region has, and the time. Flows out: frames. What has been written is read from the books, so a frame
//! whose publish failed is made again, and one that is there twice does no harm. Must never seal by its own clock alone.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_types::{NodeId, Origin, ShardId, Timestamp};
use meridian_wire::v1::usage_frame::Frame;
use meridian_wire::{Message as _, v1};

use crate::books::Books;
use crate::facts::Facts;
use crate::region::Region;
use crate::time::{AHEAD, DAY, MINUTE, SECOND, Windows, after, before};

/// Of facts in a frame. One that is larger has a frame of its own.
const FRAME_BYTES: usize = 200_000;
/// A life takes 35 bytes at most.
const FRAME_LIVES: usize = 5_000;
/// Of each kind. The rest follows with the next step.
const STEP_FRAMES: usize = 16;

/// What the clerk's node knows of its region and of the catalog.
#[derive(Clone, Debug, Default)]
pub struct ClerkView {
    /// The node itself.
    pub node: NodeId,
    /// The region, as it writes now.
    pub origin: Origin,
    /// As the catalog has it.
    pub metering: v1::Metering,
    /// The region's nodes: all that are to report.
    pub nodes: Vec<NodeId>,
    /// The shards that the region holds, its own and copies: all that are to be read.
    pub shards: Vec<ShardId>,
    /// The facts that the catalog has not forgotten, by number.
    pub outbox: Vec<Arc<v1::BillingFact>>,
    /// The number of the catalog's last fact.
    pub last_fact: u64,
    /// For how long this clerk has been one, by a clock that nobody sets.
    pub elapsed: Duration,
}

/// What a node's clock said, and when the clerk learnt that.
#[derive(Clone, Copy, Debug)]
struct Heard {
    reported: Timestamp,
    clock: Timestamp,
    elapsed: u64,
}

/// The clerk of one leadership.
#[derive(Clone, Debug, Default)]
pub struct Clerk {
    clocks: BTreeMap<NodeId, Heard>,
    /// The present of the step before, and when that was.
    stepped: Option<(Timestamp, u64)>,
    /// Since when the present has gone on without a jump.
    steady_since: u64,
}

impl Clerk {
    /// What is to be published now, in this order. `books` hold all that is committed of the region's own lane.
    pub fn step(&mut self, books: &Books, view: &ClerkView, now: Timestamp) -> Vec<v1::UsageFrame> {
        let unwritten = Region::default();
        let region = books.regions.get(&view.origin.region).unwrap_or(&unwritten);
        let seal = self.seal(region, view, now);
        // The seal goes first: it tells the present by which the times of lives are judged.
        let has_present = seal.is_some() || region.told_present().is_some();
        let mut frames: Vec<Frame> = seal.map(Frame::Seal).into_iter().collect();
        frames.extend(facts(books.facts(), &view.outbox).into_iter().map(Frame::Facts));
        if has_present {
            frames.extend(lives(books.facts(), view, region.lives_through).into_iter().map(Frame::Lives));
        }
        frames.into_iter().map(|frame| v1::UsageFrame { frame: Some(frame) }).collect()
    }

    fn seal(&mut self, region: &Region, view: &ClerkView, now: Timestamp) -> Option<v1::WindowSeal> {
        let windows = Windows::new(view.metering.window_ms).unwrap_or_default();
        let elapsed = u64::try_from(view.elapsed.as_millis()).unwrap_or(u64::MAX);
        let present = self.present(region, view, now, elapsed, windows)?;
        let jumped = |(was, then): (Timestamp, u64)| {
            after(was, elapsed.saturating_sub(then)).0.abs_diff(present.0) > AHEAD
        };
        if self.stepped.replace((present, elapsed)).is_none_or(jumped) {
            self.steady_since = elapsed;
        }

        let stopped = view.nodes.iter().any(|node| region.boots.has_stopped(*node));
        let running = view.nodes.iter().filter(|node| !region.boots.has_stopped(**node));
        let nodes = running.map(|node| region.boots.through(*node)).min().unwrap_or(present);
        let shards = view.shards.iter().map(|shard| region.shard_through(*shard)).min().unwrap_or(present);
        let shards = if region.lives_through < view.last_fact { Timestamp(0) } else { shards };
        let mut through = nodes.min(shards).min(present);
        // Grace is counted from when this clerk could hear them: after an outage all have something to tell.
        if elapsed.saturating_sub(self.steady_since) >= windows.grace() {
            through = through.max(before(present, windows.grace()));
        } else if region.watermark().0 > 0 && through > after(region.watermark(), DAY) {
            // Clocks that are wrong for a moment are not to seal months.
            through = region.watermark();
        }
        let through = windows.of(through);

        let is_due = region.told_present().is_none_or(|told| {
            let pause = if region.has_parked() { SECOND } else { MINUTE };
            through > region.told_through || told.0.abs_diff(present.0) >= pause
        });
        is_due.then(|| v1::WindowSeal {
            through_ms: through.0,
            present_ms: present.0,
            window_length_ms: windows.length(),
            nodes_missing: stopped || nodes < through,
            shards_missing: shards < through,
        })
    }

    /// The time that most of the nodes' clocks have reached. `None` while that is in doubt, for a grace at most.
    fn present(
        &mut self,
        region: &Region,
        view: &ClerkView,
        now: Timestamp,
        elapsed: u64,
        windows: Windows,
    ) -> Option<Timestamp> {
        self.clocks.retain(|node, _| view.nodes.contains(node));
        let mut clocks = vec![now.max(Timestamp(view.metering.since_ms))];
        for &node in view.nodes.iter().filter(|node| **node != view.node) {
            let Some(reported) = region.boots.clock(node) else { continue };
            // A report from before this clerk may be a window old. The last seal is younger then.
            let clock = reported.max(region.told_present().unwrap_or_default());
            let heard = self.clocks.entry(node).or_insert(Heard { reported, clock, elapsed });
            if heard.reported != reported {
                *heard = Heard { reported, clock: reported, elapsed };
            }
            clocks.push(after(heard.clock, elapsed.saturating_sub(heard.elapsed)));
        }
        clocks.sort_unstable();
        let present = clocks[(clocks.len() - 1) / 2];
        // Where its own clock is far ahead of theirs, the region may have been down, and their new reports are on the way.
        let is_sure = 2 * clocks.len() > view.nodes.len() && now <= after(present, AHEAD);
        (is_sure || elapsed >= windows.grace()).then_some(present)
    }
}

/// The facts that no lane has brought to this region.
fn facts(known: &Facts, outbox: &[Arc<v1::BillingFact>]) -> Vec<v1::BillingFacts> {
    let mut frames: Vec<v1::BillingFacts> = Vec::new();
    let mut bytes = 0;
    for fact in outbox.iter().filter(|fact| !known.has(fact.number)) {
        let size = fact.encoded_len() + 5;
        let is_full = frames.len() == STEP_FRAMES;
        match frames.last_mut() {
            Some(frame) if bytes + size <= FRAME_BYTES => frame.facts.push(v1::BillingFact::clone(fact)),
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

/// The lives of the facts after `told`. A region has no stream before it is there itself.
fn lives(facts: &Facts, view: &ClerkView, told: u64) -> Vec<v1::StreamLives> {
    let Some(since) = facts.region_since(view.origin.region).filter(|_| facts.through() > told) else {
        return Vec::new();
    };
    let (mut rest, mut after_fact, mut frames) = (facts.lives_after(told), told, Vec::new());
    loop {
        let (chunk, later) = rest.split_at(rest.len().min(FRAME_LIVES));
        // A tenant's deletion may end more lives than a frame holds. That fact is through with the last of them.
        let through_fact = later.first().map_or(facts.through(), |(fact, _)| fact - 1);
        let lives = chunk.iter().map(|(_, life)| v1::StreamLife { at_ms: life.at_ms.max(since.0), ..*life });
        frames.push(v1::StreamLives { after_fact, through_fact, lives: lives.collect() });
        if later.is_empty() || (frames.len() >= STEP_FRAMES && through_fact > told) {
            return frames;
        }
        (rest, after_fact) = (later, through_fact);
    }
}
