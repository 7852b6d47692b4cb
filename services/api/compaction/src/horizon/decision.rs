//! Decides when, and how far, a stream's horizon advances, from the reports of the nodes that may store the stream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_metadata::catalog::CompactionHorizon;
use meridian_types::home::StreamHome;
use meridian_types::settings::CompactionPolicy;
use meridian_types::{Cursor, Hlc, Lane, Offset, RegionId, ShardId, Timestamp};
use meridian_wire::v1::{LaneCompactionReport, ReplicaCompactionReport};

/// Fewer dirty bytes than this wait for `segment.ms`, unless `segment.bytes` is lower.
const MIN_DIRTY_BYTES: u64 = 1 << 20;
/// Limits how long an event that was stamped by a wrong clock can delay a purge.
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
/// Limits how long backups and verifications can delay an erasure beyond the maximum lag.
const MAX_HOLD_DELAY: Duration = Duration::from_secs(24 * 3600);

/// Why a horizon that is due cannot advance. The runbook explains each label.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pause {
    UnreachableRegion,
    UnreachableNode,
    DivergedMirror,
    ReplicationLag,
    OpenTransaction,
    MoveOrRestore,
    LateEvents,
    Backup,
    LaggingNode,
    LaggingBucket,
    OlderEvents,
    CatalogUnavailable,
}

impl Pause {
    pub const fn label(self) -> &'static str {
        match self {
            Self::UnreachableRegion => "unreachable_region",
            Self::UnreachableNode => "unreachable_node",
            Self::DivergedMirror => "diverged_mirror",
            Self::ReplicationLag => "replication_lag",
            Self::OpenTransaction => "open_transaction",
            Self::MoveOrRestore => "move_or_restore",
            Self::LateEvents => "late_events",
            Self::Backup => "backup",
            Self::LaggingNode => "lagging_node",
            Self::LaggingBucket => "lagging_bucket",
            Self::OlderEvents => "older_events",
            Self::CatalogUnavailable => "catalog_unavailable",
        }
    }
}

/// A parsed `StreamCompactionReport`.
#[derive(Clone, Debug, Default)]
pub struct NodeReport {
    pub replicas: BTreeMap<ShardId, ReplicaCompactionReport>,
    pub lanes: BTreeMap<Lane, LaneCompactionReport>,
    pub is_held: bool,
}

impl NodeReport {
    /// Whether the policy asks for this node's lanes to be compacted from `from` up to `to`, or to their eligible ends.
    pub fn is_due(&self, policy: &CompactionPolicy, from: &Cursor, to: Option<&Cursor>) -> bool {
        let (mut dirty_bytes, mut retained_bytes, mut oldest_ms) = (0.0, 0.0, None);
        for (&lane, report) in &self.lanes {
            retained_bytes += report.retained_bytes as f64;
            let (start, eligible_end) = (offset_in(from, lane), Offset(report.eligible_end));
            let end = to.map_or(eligible_end, |to| offset_in(to, lane).min(eligible_end));
            if start < end && report.dirty_bytes > 0 {
                let count_to = |end: Offset| end.count_since(start).max(1) as f64;
                dirty_bytes += report.dirty_bytes as f64 * (count_to(end) / count_to(eligible_end)).min(1.0);
                oldest_ms = oldest_ms.max(Some(report.dirty_age_ms));
            }
        }
        let Some(age) = oldest_ms.map(Duration::from_millis) else { return false };
        let is_worthwhile =
            dirty_bytes >= policy.segment_bytes.min(MIN_DIRTY_BYTES) as f64 || age >= policy.segment_age;
        (is_worthwhile && dirty_bytes >= policy.min_dirty_ratio * retained_bytes)
            || policy.max_lag.is_some_and(|max_lag| age >= max_lag)
    }
}

pub fn offset_in(cursor: &Cursor, lane: Lane) -> Offset {
    cursor.next(lane.origin, lane.partition)
}

/// What the coordinator remembers of a stream between rounds. Durations named `uptime` are read from a monotonic clock.
#[derive(Debug, Default)]
pub struct StreamTimers {
    /// The generation of the pending purge, and the uptime at which its delete retention was first counted, with the
    /// time that had passed by then.
    purge_start: Option<(u64, Duration, Duration)>,
    /// Whether all nodes were ready for that purge in the previous round.
    was_ready_to_purge: bool,
    /// The generation for which a node was found to be lagging, and the uptime then.
    lag_start: Option<(u64, Duration)>,
}

impl StreamTimers {
    /// Whether the delete retention of the pending purge has passed. Ignores clock jumps after the first call.
    pub fn is_purge_due(
        &mut self,
        policy: &CompactionPolicy,
        horizon: &CompactionHorizon,
        now: Timestamp,
        uptime: Duration,
    ) -> bool {
        let Some(purge) = &horizon.pending_purge else { return false };
        if self.purge_start.take_if(|(generation, ..)| *generation != purge.generation).is_some() {
            self.was_ready_to_purge = false;
        }
        let age = Duration::from_millis(now.0.saturating_sub(purge.reached_at.0));
        let (_, since, age) = *self.purge_start.get_or_insert((purge.generation, uptime, age));
        age + uptime.saturating_sub(since) >= policy.delete_retention
    }

    /// Makes the purge wait for two more rounds.
    pub fn interrupt_purge(&mut self) {
        self.was_ready_to_purge = false;
    }
}

/// The clocks at the start of a coordinator's round.
#[derive(Clone, Copy, Debug)]
pub struct RoundTime {
    pub now: Timestamp,
    pub uptime: Duration,
    /// How long a generation waits for the nodes that are still compacting the previous one.
    pub max_wait_for_nodes: Duration,
}

/// The next generation of a horizon, before [`StreamSurvey::confirm`] has checked it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Advance {
    pub compact_before: Cursor,
    pub purges: bool,
}

/// A stream can advance one cursor while the other is paused.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Decision {
    pub advance: Option<Advance>,
    pub pause: Option<Pause>,
}

/// A stream's catalog state, and the reports of all nodes of its regions.
#[derive(Clone, Debug)]
pub struct StreamSurvey {
    pub policy: CompactionPolicy,
    pub horizon: CompactionHorizon,
    /// Set for a home stream, including a converted one.
    pub home: Option<Arc<StreamHome>>,
    /// The shard of every lane that the stream can have.
    pub shards: BTreeMap<Lane, ShardId>,
    /// The shards to which nothing is appended any more.
    pub ended_shards: BTreeSet<ShardId>,
    /// Has an entry for each of the stream's regions, even if no node responded.
    pub reports: BTreeMap<RegionId, Vec<NodeReport>>,
    pub has_unreachable_node: bool,
    /// The lowest generation through which a region's segments are compacted, if any region has segments.
    pub tier_generation: Option<u64>,
    /// The indexes of the home's late segments whose events a write to another partition can hide, in ascending order.
    pub repartitioned_late_segments: Vec<usize>,
    /// For each lane whose horizon ends in quarantined events, the offset at which those start.
    pub quarantine_starts: BTreeMap<Lane, Offset>,
    /// For each lane with a commit that a forced move may exclude, an offset at or before its first event.
    pub unsettled_starts: BTreeMap<Lane, Offset>,
}

impl StreamSurvey {
    fn nodes(&self) -> impl Iterator<Item = &NodeReport> {
        self.reports.values().flatten()
    }

    fn served_copy<'a>(&self, node: &'a NodeReport, lane: Lane) -> Option<&'a LaneCompactionReport> {
        let replica = node.replicas.get(self.shards.get(&lane)?)?;
        node.lanes.get(&lane).filter(|_| replica.serves_reads)
    }

    fn served_copies(&self, lane: Lane) -> impl Iterator<Item = &LaneCompactionReport> {
        self.nodes().filter_map(move |node| self.served_copy(node, lane))
    }

    /// Returns the highest value of `field` that every region has reached.
    fn common_end(&self, lane: Lane, field: fn(&LaneCompactionReport) -> u64) -> Offset {
        let region_ends = self.reports.values().map(|nodes| {
            nodes.iter().filter_map(|node| self.served_copy(node, lane)).map(field).max().unwrap_or(0)
        });
        Offset(region_ends.min().unwrap_or(0))
    }

    /// Lowers `offset` to the lane's end if the events between them were lost with their origin.
    pub fn without_lost_events(&self, lane: Lane, offset: Offset) -> Offset {
        if self
            .shards
            .get(&lane)
            .is_some_and(|shard| shard.origin == lane.origin && !self.ended_shards.contains(shard))
        {
            return offset;
        }
        offset.min(self.highest_end(lane))
    }

    fn highest_end(&self, lane: Lane) -> Offset {
        Offset(self.served_copies(lane).map(|copy| copy.end).max().unwrap_or(0))
    }

    fn check_may_advance(&self) -> Result<(), Pause> {
        if self.nodes().flat_map(|node| node.replicas.values()).any(|replica| replica.has_diverged) {
            return Err(Pause::DivergedMirror);
        }
        // Only a leader is sure to have all of a region's events, and to know of a divergence.
        for shard in self.shards.values().collect::<BTreeSet<_>>() {
            let has_ended = self.ended_shards.contains(shard);
            let is_current = |node: &NodeReport| {
                node.replicas
                    .get(shard)
                    .is_some_and(|replica| replica.serves_reads && (replica.is_leader || has_ended))
            };
            if !self.reports.values().all(|nodes| nodes.iter().any(is_current)) {
                return Err(Pause::UnreachableRegion);
            }
        }
        if let Some(home) = &self.home {
            for &lane in self.shards.keys().filter(|lane| lane.origin != home.origin) {
                let ordered_end = home.ordered_end(lane.partition, lane.origin);
                if self.served_copies(lane).any(|copy| copy.visible_end > ordered_end.0) {
                    return Err(Pause::LateEvents);
                }
            }
        }
        if self.nodes().any(|node| node.is_held) && !self.has_waited_too_long() {
            Err(Pause::Backup)
        } else {
            Ok(())
        }
    }

    fn has_waited_too_long(&self) -> bool {
        let Some(max_lag) = self.policy.max_lag else { return false };
        let limit = max_lag.max(self.policy.min_lag).saturating_add(MAX_HOLD_DELAY);
        self.shards
            .keys()
            .flat_map(|lane| self.served_copies(*lane))
            .any(|copy| Duration::from_millis(copy.dirty_age_ms) > limit)
    }

    /// Returns the ends of the repartitioned late segments that the horizon has not gone beyond.
    fn late_segment_ends(&self) -> Vec<Cursor> {
        let (Some(home), current) = (&self.home, &self.horizon.compact_before) else { return Vec::new() };
        let end_of_segment = |index: &usize| {
            let mut cursor = Cursor::start(current.stream);
            for &lane in self.shards.keys() {
                let spans = home
                    .spans(lane.partition)
                    .filter(|span| span.segment_index <= *index && span.origin == lane.origin);
                let end = spans.map(|span| span.lane_end).max().unwrap_or_default();
                let mut end = self.without_lost_events(lane, end).max(offset_in(current, lane).min(end));
                if self.quarantine_starts.get(&lane).is_some_and(|start| *start <= end) {
                    end = end.max(offset_in(current, lane));
                }
                if end > Offset::ZERO {
                    cursor.set(lane.origin, lane.partition, end);
                }
            }
            cursor
        };
        self.repartitioned_late_segments
            .iter()
            .map(end_of_segment)
            .filter(|end| end.has_reached(current))
            .collect()
    }

    /// Returns the end of a late segment at which the horizon must stop until all copies have removed its hidden events.
    /// Beyond it, the writes that hide them can be superseded or purged.
    fn late_barrier(&self) -> Option<Cursor> {
        let current = &self.horizon.compact_before;
        self.late_segment_ends().into_iter().find(|end| {
            !current.has_reached(end) || self.check_all_compacted(self.horizon.generation, current).is_err()
        })
    }

    /// Whether the horizon is at such an end. An unfinished upload may then still contain the hidden events.
    pub fn is_at_late_segment_end(&self) -> bool {
        self.late_segment_ends().iter().any(|end| self.horizon.compact_before.has_reached(end))
    }

    /// Returns the furthest cursor that may be compacted, or `None` while a home stream's closed segments are younger than
    /// the minimum lag. An ordered stream's cursor must still be lowered to a cut.
    pub fn limit(&self) -> Result<Option<Cursor>, Pause> {
        self.check_may_advance()?;
        let mut limit = self.horizon.compact_before.clone();
        for &lane in self.shards.keys() {
            let end = self.common_end(lane, |copy| copy.eligible_end);
            let end = self.unsettled_starts.get(&lane).map_or(end, |start| end.min(*start));
            if end > offset_in(&limit, lane) {
                limit.set(lane.origin, lane.partition, end);
            }
            let Some(home) = &self.home else { continue };
            let closed_end = self.without_lost_events(lane, home.ordered_end(lane.partition, lane.origin));
            if offset_in(&limit, lane) < closed_end {
                let is_stored = self.common_end(lane, |copy| copy.end) >= closed_end
                    && self.unsettled_starts.get(&lane).is_none_or(|start| *start >= closed_end);
                return match (is_stored, self.common_end(lane, |copy| copy.stable_end) >= closed_end) {
                    (true, true) => Ok(None),
                    (true, false) => Err(Pause::OpenTransaction),
                    (false, _) => Err(Pause::ReplicationLag),
                };
            }
        }
        Ok(Some(limit))
    }

    /// Whether all nodes that responded have compacted through a generation's cursor. A replica must also have received
    /// the events, because it could otherwise get a value whose tombstone is purged before it arrives.
    fn has_compacted(&self, generation: u64, cursor: &Cursor) -> bool {
        cursor.lanes().all(|(lane, offset)| {
            let highest_end = self.highest_end(lane).0;
            self.nodes().all(|node| {
                let is_replica =
                    self.shards.get(&lane).is_some_and(|shard| node.replicas.contains_key(shard));
                let copy = node.lanes.get(&lane).copied().unwrap_or_default();
                let required = offset.0.min(if is_replica { highest_end.max(copy.end) } else { copy.end });
                required == 0 || (copy.generation >= generation && copy.compacted_before >= required)
            })
        })
    }

    fn check_all_compacted(&self, generation: u64, cursor: &Cursor) -> Result<(), Pause> {
        if self.has_unreachable_node {
            Err(Pause::UnreachableNode)
        } else if !self.has_compacted(generation, cursor) {
            Err(Pause::LaggingNode)
        } else if self.tier_generation.is_some_and(|reached| reached < generation) {
            Err(Pause::LaggingBucket)
        } else {
            Ok(())
        }
    }

    fn check_ready_to_purge(&self) -> Result<(), Pause> {
        let purge = self.horizon.pending_purge.as_ref().ok_or(Pause::LaggingNode)?;
        self.check_all_compacted(purge.generation, &purge.cursor)
    }

    /// Iterates over the lanes whose next event after the queried cursor may be older than a tombstone of the purge.
    fn lanes_with_older_events(&self) -> impl Iterator<Item = Lane> {
        let newest = self.horizon.pending_purge.as_ref().map(|purge| {
            purge.newest_event_time.min(Timestamp(purge.reached_at.0.saturating_add(MAX_CLOCK_SKEW_MS)))
        });
        self.shards.keys().copied().filter(move |lane| {
            self.served_copies(*lane)
                .filter_map(|copy| copy.hlc_after)
                .any(|hlc| Some(Hlc(hlc).time()) <= newest)
        })
    }

    /// Decides from reports for the current horizon. `limit` comes from [`Self::limit`].
    pub fn decide(&self, limit: Option<Cursor>, timers: &mut StreamTimers, time: RoundTime) -> Decision {
        let (generation, current) = (self.horizon.generation, &self.horizon.compact_before);
        let is_due = |to: Option<&Cursor>| self.nodes().any(|node| node.is_due(&self.policy, current, to));
        let mut advances = limit.is_some() && is_due(limit.as_ref());
        let mut pause = (limit.is_some() && !advances && is_due(None)).then_some(Pause::ReplicationLag);
        let limit = limit.unwrap_or_else(|| current.clone());
        let may_advance = self.has_compacted(generation, current) || {
            timers.lag_start.take_if(|(lagging, _)| *lagging != generation);
            let (_, since) = *timers.lag_start.get_or_insert((generation, time.uptime));
            time.uptime.saturating_sub(since) >= time.max_wait_for_nodes
        };
        advances &= may_advance;

        let mut purges = false;
        if timers.is_purge_due(&self.policy, &self.horizon, time.now, time.uptime) {
            let readiness = self.check_ready_to_purge();
            // One round can miss a replica that moves between two nodes' reports.
            purges =
                std::mem::replace(&mut timers.was_ready_to_purge, readiness.is_ok()) && readiness.is_ok();
            pause = pause.or(readiness.err());
        } else {
            timers.interrupt_purge();
        }
        if purges {
            let lanes: Vec<Lane> = self.lanes_with_older_events().collect();
            if lanes.iter().all(|lane| may_advance && offset_in(&limit, *lane) > offset_in(current, *lane)) {
                advances |= !lanes.is_empty();
            } else {
                (purges, pause) = (false, pause.or(Some(Pause::OlderEvents)));
            }
        }
        if (advances || purges)
            && let Some(barrier) = self.late_barrier()
        {
            if current.has_reached(&barrier) || !limit.has_reached(&barrier) {
                let pause = self.check_all_compacted(generation, current).err().unwrap_or(Pause::LateEvents);
                return Decision { advance: None, pause: Some(pause) };
            }
            return Decision { advance: Some(Advance { compact_before: barrier, purges: false }), pause };
        }
        let compact_before = if advances { limit } else { current.clone() };
        Decision { advance: (advances || purges).then_some(Advance { compact_before, purges }), pause }
    }

    /// Checks an advance against new reports for its cursor, and withdraws its purge if that is unsafe. Returns the time
    /// of the newest event before the cursor.
    pub fn confirm(&self, advance: &mut Advance, now: Timestamp) -> Result<Timestamp, Pause> {
        self.check_may_advance()?;
        if self
            .late_barrier()
            .is_some_and(|barrier| advance.purges || !barrier.has_reached(&advance.compact_before))
        {
            return Err(Pause::LaggingNode);
        }
        let mut newest = self.horizon.newest_event_time;
        for (lane, offset) in advance.compact_before.lanes() {
            if offset <= offset_in(&self.horizon.compact_before, lane) {
                continue;
            }
            // This finds a divergence that no link has reported yet.
            let hlcs: BTreeSet<u64> = self.served_copies(lane).filter_map(|copy| copy.hlc_before).collect();
            if hlcs.len() > 1 {
                return Err(Pause::DivergedMirror);
            }
            // After a hole, the next event gives an upper bound.
            let hlc = hlcs
                .first()
                .copied()
                .or_else(|| self.served_copies(lane).filter_map(|copy| copy.hlc_after).min());
            newest = newest.max(hlc.map_or(now, |hlc| Hlc(hlc).time()));
        }
        advance.purges &=
            self.check_ready_to_purge().is_ok() && self.lanes_with_older_events().next().is_none();
        Ok(newest)
    }
}

#[cfg(test)]
#[path = "decision_tests.rs"]
mod tests;
