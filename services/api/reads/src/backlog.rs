//! Computes how far each other region is behind this node's replicas, from the log positions that those regions last
//! reported as durable. This also works while they are unreachable.

use std::time::Duration;

use meridian_mirror::{DurableMark, FrameAges};
use meridian_shard::Reader;
use meridian_storage::FrameKind;
use meridian_types::{RegionName, Seq, ShardId, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::local_replicas::run_blocking;
use crate::loss::{MissingFrames, potential_loss};
use crate::reads::Reads;

/// Size and maximum number of the reads that search for a shard's next event.
const SEARCH_READ_BYTES: usize = 16 * 1024;
const MAX_SEARCH_READS: usize = 64;

/// The backlog of each other region, and the data that no other region has.
pub type RiskReport = (Vec<v1::Link>, v1::AtRisk);

/// Computes the other regions' backlog for the given shards from this node's replicas.
pub async fn local_at_risk(reads: &Reads, shards: Vec<ShardId>) -> Result<RiskReport, ApiError> {
    let task_reads = reads.clone();
    run_blocking(move || Ok(read_at_risk(&task_reads, &shards))).await
}

/// Blocking form of [`local_at_risk`]: computes the other regions' backlog from this node's replicas.
pub fn read_at_risk(reads: &Reads, shards: &[ShardId]) -> RiskReport {
    let state = reads.catalog().state();
    let other_regions =
        state.regions().map(|row| &row.name).filter(|name| **name != reads.local_node().region);
    let other_regions: Vec<&RegionName> = other_regions.collect();
    let mut backlogs = vec![v1::Backlog::default(); other_regions.len()];
    let mut is_backlog_known = vec![true; other_regions.len()];
    let mut at_risk = v1::AtRisk::default();
    for shard in shards.iter().filter_map(|shard| reads.host().get(*shard)) {
        reads.shard_ages().observe(&shard);
        let frame_ages = reads.shard_ages().get(shard.id);
        let event_ages = EventAges {
            reader: reads.host().reader(),
            shard: shard.id,
            frame_ages,
            now: reads.shard_ages().now(),
        };
        let local_totals = shard.progress().totals;
        let reported_marks = reads.durable_marks().for_shard(shard.id);
        let mark = |name: &&RegionName| {
            reported_marks.iter().find(|(region, _)| region == *name).map(|(_, mark)| *mark)
        };
        let region_marks: Vec<Option<DurableMark>> = other_regions.iter().map(mark).collect();
        for (index, mark) in region_marks.iter().enumerate() {
            let missing = MissingFrames::beyond(mark.unwrap_or_default(), local_totals);
            // A non-zero backlog is only an upper bound, because the other region may have received more through a
            // third region.
            is_backlog_known[index] &= missing.totals.events == 0;
            add_missing_frames(&mut backlogs[index], &missing, &event_ages);
        }
        match potential_loss(local_totals, event_ages.frame_ages.initial_end_seq(), &region_marks) {
            Some(missing) => {
                let mut potential_loss_backlog = v1::Backlog::default();
                add_missing_frames(&mut potential_loss_backlog, &missing, &event_ages);
                add_risk(&mut at_risk, &risk_from_backlog(potential_loss_backlog));
            }
            None => at_risk.unknown_shards += 1,
        }
    }
    let links =
        other_regions.into_iter().zip(backlogs).zip(is_backlog_known).map(|((region, backlog), known)| {
            v1::Link {
                origin: reads.local_node().region.to_string(),
                region: region.to_string(),
                backlog: Some(backlog),
                known: Some(known),
                ..v1::Link::default()
            }
        });
    (links.collect(), at_risk)
}

/// Looks up the ages of a shard's events.
struct EventAges {
    reader: Reader,
    shard: ShardId,
    frame_ages: FrameAges,
    now: Timestamp,
}

impl EventAges {
    /// Returns the age of the first event after log position `seq`, or `None` if it is unknown or unreadable.
    fn age_after(&self, seq: Seq) -> Option<Duration> {
        let mut next_seq = seq.next();
        for _ in 0..MAX_SEARCH_READS {
            let frames = self.reader.frames(self.shard, next_seq, SEARCH_READ_BYTES).ok()?;
            // Skip frames without events, such as the one that each new leader writes.
            if let Some(frame) = frames.iter().find(|frame| frame.header.kind == FrameKind::Events) {
                return self.frame_ages.age(frame.header.seq, frame.header.hlc.time(), self.now);
            }
            next_seq = frames.last()?.header.last_seq().next();
        }
        None
    }
}

fn add_missing_frames(backlog: &mut v1::Backlog, missing: &MissingFrames, event_ages: &EventAges) {
    if missing.totals.events == 0 {
        return;
    }
    let age = event_ages.age_after(missing.last_mirrored_seq);
    let shard_backlog = v1::Backlog {
        events: missing.totals.events,
        bytes: missing.totals.bytes,
        oldest_ms: age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        age_unknown: age.is_none(),
    };
    add_backlog(backlog, &shard_backlog);
}

pub fn add_backlog(total: &mut v1::Backlog, part: &v1::Backlog) {
    total.events += part.events;
    total.bytes += part.bytes;
    total.oldest_ms = total.oldest_ms.max(part.oldest_ms);
    total.age_unknown |= part.age_unknown;
}

pub fn risk_from_backlog(potential_loss_backlog: v1::Backlog) -> v1::AtRisk {
    let v1::Backlog { events, bytes, oldest_ms, age_unknown } = potential_loss_backlog;
    v1::AtRisk { events, bytes, oldest_ms, age_unknown, unknown_shards: 0 }
}

pub fn add_risk(total: &mut v1::AtRisk, part: &v1::AtRisk) {
    total.events += part.events;
    total.bytes += part.bytes;
    total.oldest_ms = total.oldest_ms.max(part.oldest_ms);
    total.age_unknown |= part.age_unknown;
    total.unknown_shards += part.unknown_shards;
}
