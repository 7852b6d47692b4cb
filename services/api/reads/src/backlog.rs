//! Computes each other region's mirroring backlog for the shards on this node. The backlog starts at the log position
//! that the region last reported as durable, so it is known even while the region is unreachable.

use std::time::Duration;

use futures::future::join_all;
use meridian_mirror::{DurableMark, FrameAgeEstimator};
use meridian_region::diverged_shards;
use meridian_shard::{LogReader, ShardTotals};
use meridian_storage::FrameKind;
use meridian_types::{Seq, ShardId, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::local_replicas::run_blocking;
use crate::loss::{MissingFrames, frames_at_risk};
use crate::reads::ReadRouter;
use crate::shard_copies::is_confirmed_leader;
use crate::skipped_history::ShardMirror;
use crate::sole_copies::sole_copies_of;
use crate::sole_copy_survey::SurveyScope;

/// The size of each read in the search for a shard's next event.
const MAX_BYTES_PER_EVENT_LOOKUP_READ: usize = 16 * 1024;
const MAX_READS_PER_EVENT_LOOKUP: usize = 64;

/// The data that each other region has not yet mirrored, and the data at risk, which no other region has mirrored.
pub type DataAtRiskReport = (Vec<v1::Link>, v1::AtRisk);

/// Computes the other regions' backlog for the given shards from this node's replicas. A shard counts as unknown unless
/// a majority confirms that this node leads it, because any other replica may lack acknowledged events.
pub async fn local_data_at_risk(
    reads: &ReadRouter,
    shards: Vec<ShardId>,
) -> Result<DataAtRiskReport, ApiError> {
    let mut confirmations = Vec::new();
    for id in shards {
        confirmations.push(async move { (id, is_confirmed_leader(reads, id).await) });
    }
    let shards: Vec<(ShardId, bool)> = join_all(confirmations).await;
    let reads_for_task = reads.clone();
    run_blocking(move || Ok(compute_risk_report(&reads_for_task, &shards))).await
}

/// Blocking part of [`local_data_at_risk`]. Each shard is paired with whether this node is its confirmed leader.
pub fn compute_risk_report(reads: &ReadRouter, shards: &[(ShardId, bool)]) -> DataAtRiskReport {
    let catalog = reads.catalog().state();
    let other_regions: Vec<_> =
        catalog.event_storing_regions().filter(|row| row.name != reads.local_node().region).collect();
    let mut region_backlogs = vec![v1::Backlog::default(); other_regions.len()];
    let mut is_backlog_known = vec![true; other_regions.len()];
    let mut at_risk = v1::AtRisk { sole_copies: Some(v1::SoleCopies::default()), ..v1::AtRisk::default() };
    let local_origin = reads.shard_host().local_origin();
    let diverged = diverged_shards(reads.region());
    for &(id, is_leader) in
        shards.iter().filter(|(shard, _)| catalog.may_store_shard(local_origin.region, shard.no))
    {
        let Some(shard) = reads.shard_host().get(id) else {
            add_unknown_shard(&mut at_risk, id.origin == local_origin);
            continue;
        };
        let scope = SurveyScope::of(&catalog, local_origin, id);
        let sole_copies = |counted: ShardTotals| {
            sole_copies_of(reads, &shard, &scope, counted)
                .filter(|_| is_leader && !diverged.contains(&id))
                .unwrap_or(v1::SoleCopies { unknown_shards: 1, ..Default::default() })
        };
        if !scope.has_backlog {
            add_sole_copies(&mut at_risk, sole_copies(ShardTotals::default()));
            continue;
        }
        let mirrors =
            other_regions.iter().enumerate().filter(|(_, row)| catalog.may_store_shard(row.id, id.no));
        reads.frame_ages_by_shard().sample_applied_seq(&shard);
        let frame_ages = reads.frame_ages_by_shard().get(shard.id);
        let event_ages = EventAgeLookup {
            reader: reads.shard_host().reader(),
            shard: shard.id,
            frame_ages,
            now: reads.frame_ages_by_shard().now(),
        };
        let local_totals = shard.progress().totals;
        let reported_marks = reads.mirrored_positions().marks_for_shard(shard.id);
        let mut region_marks: Vec<Option<DurableMark>> = Vec::new();
        let mut copies = Vec::new();
        for (index, row) in mirrors {
            let mark = reported_marks.iter().find(|(region, _)| *region == row.name).map(|(_, mark)| *mark);
            let mark = mark.filter(|mark| mark.is_from(row.incarnation));
            region_marks.push(mark);
            copies.push(ShardMirror {
                history_start_time: row.history_start(),
                durable_seq: mark.unwrap_or_default().seq,
            });
            let missing_frames =
                MissingFrames::after_mirrored_position(mark.unwrap_or_default(), local_totals);
            // A non-zero backlog is only an upper bound, because the other region may have received more through a
            // third region.
            is_backlog_known[index] &= missing_frames.totals.event_count == 0;
            add_missing_frames(&mut region_backlogs[index], &missing_frames, &event_ages);
        }
        // Count the events that every reporting region skipped. A non-zero count is trusted only if all regions have
        // reported, because a region that has not may store those events.
        let skipped = reads
            .never_mirrored_offsets_cache()
            .never_mirrored_totals(&event_ages.reader, &catalog, &shard, &copies)
            .ok();
        let skipped =
            skipped.filter(|skipped| skipped.event_count == 0 || region_marks.iter().all(Option::is_some));
        add_sole_copies(&mut at_risk, sole_copies(skipped.unwrap_or_default()));
        match frames_at_risk(local_totals, event_ages.frame_ages.initial_end_seq(), &region_marks)
            .zip(skipped)
        {
            Some((missing_frames, skipped)) => {
                at_risk.unknown_shards += u32::from(!is_leader);
                at_risk.events += skipped.event_count;
                at_risk.skipped_events += skipped.event_count;
                at_risk.bytes += skipped.payload_bytes;
                let mut potential_loss_backlog = v1::Backlog::default();
                add_missing_frames(&mut potential_loss_backlog, &missing_frames, &event_ages);
                add_data_at_risk(&mut at_risk, &data_at_risk_from_backlog(potential_loss_backlog));
            }
            None => at_risk.unknown_shards += 1,
        }
    }
    let links = other_regions.into_iter().zip(region_backlogs).zip(is_backlog_known).map(
        |((region, backlog), known)| v1::Link {
            origin: reads.local_node().region.to_string(),
            region: region.name.to_string(),
            backlog: Some(backlog),
            known: Some(known),
            ..v1::Link::default()
        },
    );
    (links.collect(), at_risk)
}

/// Looks up the ages of a shard's events.
struct EventAgeLookup {
    reader: LogReader,
    shard: ShardId,
    frame_ages: FrameAgeEstimator,
    now: Timestamp,
}

impl EventAgeLookup {
    /// Returns the age of the first event after log position `seq`, or `None` if it is unknown or unreadable.
    fn age_of_event_after(&self, seq: Seq) -> Option<Duration> {
        let mut next_seq = seq.next();
        for _ in 0..MAX_READS_PER_EVENT_LOOKUP {
            let frames = self
                .reader
                .read_applied_frames(self.shard, next_seq, MAX_BYTES_PER_EVENT_LOOKUP_READ)
                .ok()?;
            // Skip frames without events, such as the one that each new leader writes.
            if let Some(frame) = frames.iter().find(|frame| frame.header.kind == FrameKind::Events) {
                return self.frame_ages.frame_age(frame.header.seq, frame.header.hlc.time(), self.now);
            }
            next_seq = frames.last()?.header.last_seq().next();
        }
        None
    }
}

fn add_missing_frames(backlog: &mut v1::Backlog, missing: &MissingFrames, event_ages: &EventAgeLookup) {
    if missing.totals.event_count == 0 {
        return;
    }
    let oldest_missing_age = event_ages.age_of_event_after(missing.last_mirrored_seq);
    let shard_backlog = v1::Backlog {
        events: missing.totals.event_count,
        bytes: missing.totals.payload_bytes,
        oldest_ms: oldest_missing_age.map_or(0, |oldest_missing_age| {
            u64::try_from(oldest_missing_age.as_millis()).unwrap_or(u64::MAX)
        }),
        age_unknown: oldest_missing_age.is_none(),
    };
    add_backlog(backlog, &shard_backlog);
}

pub fn add_backlog(total: &mut v1::Backlog, part: &v1::Backlog) {
    total.events += part.events;
    total.bytes += part.bytes;
    total.oldest_ms = total.oldest_ms.max(part.oldest_ms);
    total.age_unknown |= part.age_unknown;
}

pub fn data_at_risk_from_backlog(potential_loss_backlog: v1::Backlog) -> v1::AtRisk {
    let v1::Backlog { events, bytes, oldest_ms, age_unknown } = potential_loss_backlog;
    v1::AtRisk { events, bytes, oldest_ms, age_unknown, ..v1::AtRisk::default() }
}

pub fn add_data_at_risk(total: &mut v1::AtRisk, part: &v1::AtRisk) {
    total.events += part.events;
    total.bytes += part.bytes;
    total.oldest_ms = total.oldest_ms.max(part.oldest_ms);
    total.age_unknown |= part.age_unknown;
    total.unknown_shards += part.unknown_shards;
    total.skipped_events += part.skipped_events;
    if let Some(sole_copies) = part.sole_copies {
        add_sole_copies(total, sole_copies);
    }
}

/// Counts a shard without figures. Only a shard that this region writes can have a backlog.
pub fn add_unknown_shard(total: &mut v1::AtRisk, is_written_here: bool) {
    total.unknown_shards += u32::from(is_written_here);
    total.sole_copies.get_or_insert_default().unknown_shards += 1;
}

fn add_sole_copies(total: &mut v1::AtRisk, part: v1::SoleCopies) {
    let total = total.sole_copies.get_or_insert_default();
    total.events += part.events;
    total.bytes += part.bytes;
    total.unknown_shards += part.unknown_shards;
    total.age_ms = total.age_ms.max(part.age_ms);
}
