//! Computes the other regions' backlog for this node's replicas, from the durable marks that they sent. It is known
//! even while they are unreachable.

use std::time::Duration;

use meridian_mirror::{DurableMark, FrameAges};
use meridian_shard::Reader;
use meridian_storage::FrameKind;
use meridian_types::{RegionName, Seq, ShardId, Timestamp};
use meridian_wire::{ApiError, v1};

use crate::loss::{Missing, loss};
use crate::own_replicas::blocking;
use crate::reads::Reads;

/// Size and maximum number of the reads that search for a shard's next event.
const SEARCHED: usize = 16 * 1024;
const SEARCHES: usize = 64;

/// The backlog of each other region, and the data that no other region has.
pub type AtRisk = (Vec<v1::Link>, v1::AtRisk);

/// Computes the other regions' backlog for the given shards from this node's replicas.
pub async fn at_risk_here(reads: &Reads, shards: Vec<ShardId>) -> Result<AtRisk, ApiError> {
    let this = reads.clone();
    blocking(move || Ok(read_at_risk(&this, &shards))).await
}

/// The blocking form of [`Self::local_at_risk`].
pub fn read_at_risk(reads: &Reads, shards: &[ShardId]) -> AtRisk {
    let state = reads.catalog().state();
    let others = state.regions().map(|row| &row.name).filter(|name| **name != reads.me().region);
    let others: Vec<&RegionName> = others.collect();
    let mut lacks = vec![v1::Backlog::default(); others.len()];
    let mut is_known = vec![true; others.len()];
    let mut at_risk = v1::AtRisk::default();
    for shard in shards.iter().filter_map(|shard| reads.host().get(*shard)) {
        reads.shard_ages().look(&shard);
        let births = reads.shard_ages().of(shard.id);
        let ages =
            Ages { reader: reads.host().reader(), shard: shard.id, births, now: reads.shard_ages().now() };
        let held = shard.progress().totals;
        let board = reads.board().of(shard.id);
        let mark =
            |name: &&RegionName| board.iter().find(|(region, _)| region == *name).map(|(_, mark)| *mark);
        let marks: Vec<Option<DurableMark>> = others.iter().map(mark).collect();
        for (at, mark) in marks.iter().enumerate() {
            let missing = Missing::beyond(mark.unwrap_or_default(), held);
            // The region may have received more through a third region.
            is_known[at] &= missing.totals.events == 0;
            add(&mut lacks[at], &missing, &ages);
        }
        match loss(held, ages.births.found(), &marks) {
            Some(missing) => {
                let mut lost = v1::Backlog::default();
                add(&mut lost, &missing, &ages);
                add_risk(&mut at_risk, &of_backlog(lost));
            }
            None => at_risk.unknown_shards += 1,
        }
    }
    let links = others.into_iter().zip(lacks).zip(is_known).map(|((region, backlog), known)| v1::Link {
        origin: reads.me().region.to_string(),
        region: region.to_string(),
        backlog: Some(backlog),
        known: Some(known),
        ..v1::Link::default()
    });
    (links.collect(), at_risk)
}

/// Looks up the ages of a shard's events.
struct Ages {
    reader: Reader,
    shard: ShardId,
    births: FrameAges,
    now: Timestamp,
}

impl Ages {
    /// Returns the age of the first event after frame `seq`, or `None` if it is unknown or unreadable.
    fn after(&self, seq: Seq) -> Option<Duration> {
        let mut next = seq.next();
        for _ in 0..SEARCHES {
            let frames = self.reader.frames(self.shard, next, SEARCHED).ok()?;
            // Each leadership begins with a frame without events.
            if let Some(frame) = frames.iter().find(|frame| frame.header.kind == FrameKind::Events) {
                return self.births.age(frame.header.seq, frame.header.hlc.time(), self.now);
            }
            next = frames.last()?.header.last_seq().next();
        }
        None
    }
}

fn add(backlog: &mut v1::Backlog, missing: &Missing, ages: &Ages) {
    if missing.totals.events == 0 {
        return;
    }
    let age = ages.after(missing.after);
    let more = v1::Backlog {
        events: missing.totals.events,
        bytes: missing.totals.bytes,
        oldest_ms: age.map_or(0, |age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
        age_unknown: age.is_none(),
    };
    add_backlog(backlog, &more);
}

pub fn add_backlog(all: &mut v1::Backlog, more: &v1::Backlog) {
    all.events += more.events;
    all.bytes += more.bytes;
    all.oldest_ms = all.oldest_ms.max(more.oldest_ms);
    all.age_unknown |= more.age_unknown;
}

pub fn of_backlog(lost: v1::Backlog) -> v1::AtRisk {
    let v1::Backlog { events, bytes, oldest_ms, age_unknown } = lost;
    v1::AtRisk { events, bytes, oldest_ms, age_unknown, unknown_shards: 0 }
}

pub fn add_risk(all: &mut v1::AtRisk, more: &v1::AtRisk) {
    all.events += more.events;
    all.bytes += more.bytes;
    all.oldest_ms = all.oldest_ms.max(more.oldest_ms);
    all.age_unknown |= more.age_unknown;
    all.unknown_shards += more.unknown_shards;
}
