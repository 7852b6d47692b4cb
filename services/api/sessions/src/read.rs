//! Reads lanes for a protocol session, and waits for new events in them.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use meridian_batch::{Limits, decode, outside_transaction};
use meridian_metadata::catalog::StreamRow;
use meridian_region::Gap;
use meridian_shard::ReadError;
use meridian_storage::index::Fate;
use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Lane, Offset, Partition, Seq, ShardId, StreamId, Timestamp};
use meridian_wire::v1::stalled_transaction::State;
use meridian_wire::{ApiError, Reason};

use super::guest::Guest;
use meridian_gateway::Gateway;
use meridian_gateway::gateway::quota_table::limit::FETCHING;
use meridian_gateway::quotas::holding::HELD_AT_MOST;
use meridian_gateway::subscribe::delivered::count_delivered;
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::elsewhere::Lacking;
use meridian_reads::extents::Extent;
use meridian_reads::gap_search::{LocalGap, ReadMode};
use meridian_reads::gather::Gathered;
use meridian_reads::lane_read::{LaneBatch, damaged, read_with_room};
use meridian_reads::lane_reader::LaneReader;
use meridian_reads::lane_watch::{Grown, GrowthWatch};
use meridian_reads::own_replicas::blocking;
use meridian_reads::peers::PeerError;
use meridian_reads::read_source::ReadSource;

/// Maximum size of one read of a lane.
const AT_ONCE: usize = 4 << 20;
/// Poll interval for lanes of which this node has no replica.
const LOOK_ELSEWHERE: Duration = Duration::from_millis(100);
/// Maximum number of lanes whose last read position a session tracks.
const REMEMBERED: usize = 4096;
/// Maximum number of lanes in which a timestamp is looked up concurrently.
const TIMES: usize = 16;
/// How long readers are notified that a skipped transaction was committed.
const COMMIT_REPORTED_FOR_MS: u64 = 60 * 60 * 1000;

/// A request to read from one lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LanePart {
    pub lane: Lane,
    /// The first offset to read.
    pub from: Offset,
    /// Approximate size limit. The first batch is returned even if it is larger. With 0, only the lane's bounds are
    /// returned.
    pub bytes: usize,
    /// Whether to stop before the first open transaction.
    pub only_stable: bool,
}

/// The result of reading one lane.
pub struct GivenLane {
    /// Stored batches. The first one may start before the requested offset.
    pub batches: Vec<Bytes>,
    /// The first retained offset. If it is after the requested one, no reachable region has the offsets in between.
    pub start: Offset,
    /// The offset after the last event.
    pub end: Offset,
    /// The first offset of the oldest open transaction, or `end` if there is none.
    pub stable: Offset,
    /// Base offsets of the batches whose transactions were not committed.
    pub aborted: Vec<Offset>,
    /// Stalled and skipped transactions that concern a read with `only_stable`, each with an offset that identifies it.
    pub transactions: Vec<(State, Offset)>,
    /// Reserves the memory of `batches` in the node's budget until it is dropped.
    pub held: Box<dyn Any + Send + Sync>,
}

/// The range of a lane that this region stores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneExtent {
    pub lane: Lane,
    /// The first retained offset.
    pub start: Offset,
    /// The offset after the last event.
    pub end: Offset,
    /// The first offset of the oldest open transaction, or `end` if there is none.
    pub stable: Offset,
    /// The first offset at or after the requested time, or `None` if there is no such event.
    pub at: Option<Offset>,
    /// Size of the batches that this region retains.
    pub bytes: u64,
}

/// A lane's start, stable and end offsets.
type Ends = Result<(Offset, Offset, Offset), ApiError>;

impl Guest {
    /// Reads lanes without waiting, with one result per lane. A result has no batches if there are no new events, the
    /// node lacks memory, or the session is far over a quota.
    pub async fn read(&self, parts: &[LanePart]) -> Vec<Result<GivenLane, ApiError>> {
        let mut given = Vec::with_capacity(parts.len());
        let mut holds_some = false;
        for (part, ends) in parts.iter().zip(self.ends_of(parts).await) {
            let read = match ends {
                Ok(ends) => self.read_part(part, ends, holds_some).await,
                Err(error) => Err(error),
            };
            holds_some |= read.as_ref().is_ok_and(|given| !given.batches.is_empty());
            given.push(read.map_err(|error| self.0.reads.refused(error)));
        }
        given
    }

    /// Returns the bounds of each lane, or an error if the session may not read it.
    async fn ends_of(&self, parts: &[LanePart]) -> Vec<Ends> {
        let gateway = match self.0.reads.begin() {
            Ok(gateway) => gateway,
            Err(error) => return parts.iter().map(|_| Err(error.clone())).collect(),
        };
        let streams: BTreeSet<StreamId> = parts.iter().map(|part| part.lane.stream).collect();
        let refused: BTreeMap<StreamId, ApiError> = streams
            .into_iter()
            .filter_map(|stream| {
                let row = gateway.check_readable().and_then(|()| self.0.reads.stream(stream));
                let seated =
                    row.and_then(|row| gateway.payer(row.tenant).seat(gateway.caller().connection()));
                Some((stream, seated.err()?))
            })
            .collect();
        let allowed = parts.iter().map(|part| part.lane).filter(|lane| !refused.contains_key(&lane.stream));
        let (here, elsewhere): (Vec<Lane>, Vec<Lane>) = allowed.partition(|lane| serves_lane(gateway, *lane));
        self.remember(gateway, &here);
        let mut ends = ends_here(gateway, here).await;
        if !elsewhere.is_empty() {
            ends.extend(ends_elsewhere(gateway, elsewhere).await);
        }
        let unknown = |lane: Lane| Err(lane_unreachable(gateway, lane));
        let of = |part: &LanePart| match refused.get(&part.lane.stream) {
            Some(error) => Err(error.clone()),
            None => {
                let ends = ends.get(&part.lane).cloned().unwrap_or_else(|| unknown(part.lane));
                ends.map(|(start, stable, end)| {
                    let start = first_kept(gateway, part.lane, start, end);
                    (start, gateway.reads().stable_offset(part.lane, stable, end).max(start), end)
                })
            }
        };
        parts.iter().map(of).collect()
    }

    /// Records the applied seq of the shard of each lane that is about to be read.
    fn remember(&self, gateway: &Gateway, lanes: &[Lane]) {
        let mut read_to = self.0.read_to.lock();
        if read_to.len() > REMEMBERED {
            // A wait on an evicted lane returns immediately and finds no events, which is harmless.
            read_to.clear();
        }
        let applied =
            |lane: &Lane| Some(gateway.host().get(gateway.reads().shard_of(*lane)?)?.progress().applied);
        read_to.extend(lanes.iter().filter_map(|lane| Some((*lane, applied(lane)?))));
    }

    async fn read_part(
        &self,
        part: &LanePart,
        (start, mut stable, end): (Offset, Offset, Offset),
        holds_some: bool,
    ) -> Result<GivenLane, ApiError> {
        let LanePart { lane, from, bytes, only_stable } = *part;
        let is_blocked = stable <= from && stable < end;
        let transactions = |batches: &[LaneBatch]| match only_stable {
            true => transactions_to_report(self.0.reads.gateway(), lane, is_blocked, batches),
            false => Vec::new(),
        };
        let nothing = move |start| GivenLane {
            batches: Vec::new(),
            start,
            end,
            stable,
            aborted: Vec::new(),
            transactions: transactions(&[]),
            held: Box::new(()),
        };
        if from < start && from < self.0.reads.gateway().reads().first_untrimmed(lane) {
            return Ok(nothing(start));
        }
        // Events that this region has dropped may still be in another region.
        let mut gap = (from < start).then_some(LocalGap { next: start, lane_end: end, is_undecided: false });
        let start = start.min(from);
        let readable = if only_stable { stable } else { end };
        if bytes == 0 || from >= readable {
            return Ok(nothing(start));
        }
        let gateway = self.0.reads.begin()?;
        let payer = self.payer();
        if payer.as_ref().is_some_and(|payer| payer.check(FETCHING, HELD_AT_MOST).is_err()) {
            return Ok(nothing(start));
        }
        let own = payer.as_ref().and_then(|payer| payer.reader_budgets());
        let budget = own.map_or(&gateway.budgets().delivery, |own| &own.delivery);
        let reader = LaneReader {
            reads: gateway.reads(),
            lane,
            from,
            limit: bytes.min(AT_ONCE),
            mode: if only_stable { ReadMode::Committed } else { ReadMode::Uncommitted },
            source: if serves_lane(gateway, lane) { ReadSource::Here } else { ReadSource::Nowhere },
            holdings: Some(&self.0.shared.holdings),
            budget,
            holds_memory: holds_some,
        };
        let read = reader.read(&mut gap).await.map_err(|error| match error {
            PeerError::Unreachable(message) => ApiError::new(Reason::ShardUnreachable, message),
            PeerError::Refused(error) => error,
        })?;
        let Some((mut batches, later_end, room)) = read else { return Ok(nothing(start)) };
        if let Some(first) = batches.first().filter(|first| first.base > from) {
            // Kafka clients would take a jump in the offsets for compaction, and report nothing.
            return Ok(nothing(first.base));
        }
        // The batches may be newer than the bounds, or come from another node, so adjust the bounds.
        let first_open = batches.iter().find(|batch| batch.fate == Fate::Open).map(|batch| batch.base);
        if stable == end {
            stable = batches.last().map_or(end, LaneBatch::next).max(end);
        }
        let (stable, end) = (first_open.map_or(stable, |first| first.min(stable)), later_end.max(stable));
        batches.retain(|batch| !only_stable || batch.base < stable);
        let is_aborted = |batch: &&LaneBatch| matches!(batch.fate, Fate::Aborted | Fate::Unknown);
        let aborted = batches.iter().filter(is_aborted).map(|batch| batch.base).collect();
        let transactions = transactions(&batches);
        let (mut events, mut bytes) = (0, 0);
        let count = |batch: LaneBatch| {
            events += u64::from(batch.events);
            bytes += batch.batch.len() as u64;
            batch.batch
        };
        let batches = batches.into_iter().map(count).collect();
        count_delivered(gateway, lane.stream, events, bytes);
        Ok(GivenLane { batches, start, end, stable, aborted, transactions, held: Box::new(room) })
    }

    /// Resolves once one of these lanes has events beyond its last read. May resolve spuriously.
    pub async fn until_grown(&self, lanes: &[Lane]) {
        let Ok(gateway) = self.0.reads.begin() else { return };
        let wanted: BTreeSet<Lane> = lanes.iter().copied().collect();
        let mut since: BTreeMap<(StreamId, ShardId), Seq> = BTreeMap::new();
        let mut is_any_elsewhere = false;
        {
            let read_to = self.0.read_to.lock();
            for lane in &wanted {
                match gateway.reads().shard_of(*lane).filter(|_| serves_lane(gateway, *lane)) {
                    Some(shard) => {
                        let seq = read_to.get(lane).copied().unwrap_or(Seq::ZERO);
                        let first = since.entry((lane.stream, shard)).or_insert(seq);
                        *first = seq.min(*first);
                    }
                    None => is_any_elsewhere = true,
                }
            }
        }
        let mut watches: BTreeMap<StreamId, GrowthWatch> = BTreeMap::new();
        for ((stream, shard), seq) in since {
            if let Some(shard) = gateway.host().get(shard) {
                let watch = watches.entry(stream).or_insert_with(|| GrowthWatch::new(stream, gateway.host()));
                watch.watch_after(&shard, seq);
            }
        }
        let mut watching: FuturesUnordered<_> =
            watches.into_values().map(|watch| until_any_of(watch, &wanted)).collect();
        let grown = async {
            if watching.next().await.is_none() {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            () = grown => {}
            () = tokio::time::sleep(LOOK_ELSEWHERE), if is_any_elsewhere => {}
        }
    }

    /// Start and end offsets of a stream's lanes in this region, including closed incarnations. The region's own lanes include every event
    /// acknowledged before the call. Lanes that no reachable node serves are omitted.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, NOT_READY, NOT_LEADER, DAMAGED.
    pub async fn extents(
        &self,
        stream: StreamId,
        since: Option<Timestamp>,
    ) -> Result<Vec<LaneExtent>, ApiError> {
        let found = async {
            let gateway = self.0.looks.begin()?;
            let row = self.0.looks.stream(stream)?;
            gateway.check_ready()?;
            extents_now(gateway, &row, since).await
        };
        found.await.map_err(|error| self.0.looks.refused(error))
    }
}

async fn until_any_of(mut watch: GrowthWatch, wanted: &BTreeSet<Lane>) {
    loop {
        match watch.next().await {
            Some(Grown::Lanes(lanes)) if !lanes.iter().any(|lane| wanted.contains(lane)) => {}
            Some(_) => return,
            None => return std::future::pending().await,
        }
    }
}

/// Returns whether this node's replica serves readers of a lane.
fn serves_lane(gateway: &Gateway, lane: Lane) -> bool {
    gateway.reads().shard_of(lane).is_some_and(|shard| gateway.region().serves(shard))
}

/// Returns the transaction notices that a read-committed reader gets with these batches. `is_blocked` is true if it has
/// reached an open transaction.
fn transactions_to_report(
    gateway: &Gateway,
    lane: Lane,
    is_blocked: bool,
    batches: &[LaneBatch],
) -> Vec<(State, Offset)> {
    let (placement, now) = (gateway.region().placement(), gateway.clock().now());
    let mut found = Vec::new();
    if is_blocked && is_stalled(gateway, lane) {
        // One notice for each lane, wherever the reader waits.
        found.push((State::Stalled, Offset::ZERO));
    }
    for batch in batches.iter().filter(|batch| batch.fate == Fate::Unknown) {
        // There is no skip if the marker was lost, or the origin was restored.
        let skip = placement.skips_of(lane).find(|skip| (skip.first..skip.next).contains(&batch.base));
        found.push((State::Skipped, skip.map_or(Offset::ZERO, |skip| skip.first)));
    }
    found.dedup();
    for skip in placement.skips_of(lane) {
        if skip.committed_at.is_some_and(|at| now.0.saturating_sub(at.0) < COMMIT_REPORTED_FOR_MS) {
            found.push((State::Committed, skip.first));
        }
    }
    found
}

/// Whether the lane's open transactions wait for an unreachable origin. Only a node with a replica knows whether a relay still feeds it.
fn is_stalled(gateway: &Gateway, lane: Lane) -> bool {
    let (notes, has_replica) = (gateway.reads().world_notes(), serves_lane(gateway, lane));
    let now = notes.now();
    let stalls = notes.stalls.lock();
    match has_replica {
        true => stalls.stalled_for(lane, now).is_some(),
        false => stalls.is_unreachable(lane.origin.region, now),
    }
}

/// Returns a lane's start offset for readers. Trimmed events disappear immediately, although their space is freed
/// later.
fn first_kept(gateway: &Gateway, lane: Lane, start: Offset, end: Offset) -> Offset {
    start.max(gateway.reads().first_untrimmed(lane).min(end))
}

fn lane_unreachable(gateway: &Gateway, lane: Lane) -> ApiError {
    gateway
        .reads()
        .shard_of(lane)
        .map_or_else(|| gateway.not_ready(), |shard| gateway.reads().shard_unreachable(shard))
}

/// Returns the bounds of lanes in this node's replicas.
async fn ends_here(gateway: &Gateway, lanes: Vec<Lane>) -> BTreeMap<Lane, Ends> {
    let (reader, asked) = (gateway.host().reader(), lanes.clone());
    let read = blocking(move || {
        let ends = |lane: Lane| {
            // A lane that is not in the index has never been written to.
            let Some(state) = reader.lane(lane)? else { return Ok((lane, Ok(Default::default()))) };
            Ok((lane, Ok((state.start, reader.stable(lane, &state)?, state.end))))
        };
        asked.into_iter().map(ends).collect::<Result<BTreeMap<Lane, Ends>, ReadError>>()
    });
    read.await.unwrap_or_else(|error| lanes.into_iter().map(|lane| (lane, Err(error.clone()))).collect())
}

/// Returns the bounds of lanes on other nodes. Lanes that no reachable node serves are omitted.
async fn ends_elsewhere(gateway: &Gateway, lanes: Vec<Lane>) -> BTreeMap<Lane, Ends> {
    let mut by_stream: BTreeMap<StreamId, Vec<Lane>> = BTreeMap::new();
    lanes.into_iter().for_each(|lane| by_stream.entry(lane.stream).or_default().push(lane));
    let mut ends = BTreeMap::new();
    for (stream, lanes) in by_stream {
        let shards: BTreeSet<ShardId> =
            lanes.iter().filter_map(|lane| gateway.reads().shard_of(*lane)).collect();
        match gateway.reads().extents_in_reach(stream, shards, None, Duration::ZERO).await {
            Ok(gathered) => {
                let known = by_lane(gathered, |lane| gateway.reads().shard_of(lane), lanes);
                ends.extend(
                    known
                        .into_iter()
                        .map(|(lane, extent)| (lane, Ok((extent.start, extent.stable, extent.end)))),
                );
            }
            Err(error) => ends.extend(lanes.into_iter().map(|lane| (lane, Err(error.clone())))),
        }
    }
    ends
}

async fn extents_now(
    gateway: &Gateway,
    row: &StreamRow,
    since: Option<Timestamp>,
) -> Result<Vec<LaneExtent>, ApiError> {
    let (state, home) = (gateway.catalog().state(), gateway.host().home());
    let partitions = || (0..row.settings.partitions).map(Partition);
    let lanes: Vec<Lane> = state
        .regions()
        .flat_map(|region| region.origins())
        .flat_map(|origin| partitions().map(move |partition| Lane { stream: row.id, partition, origin }))
        .collect();
    let shards = lanes.iter().filter_map(|lane| gateway.reads().shard_of(*lane));
    let (own, others): (BTreeSet<ShardId>, BTreeSet<ShardId>) =
        shards.partition(|shard| shard.origin == home);
    let mut confirmed = gateway.reads().confirmed(row.id, own.clone()).await?;
    if since.is_some() {
        confirmed = gateway.reads().extents(row.id, own, since).await?;
    }
    let mut gathered = gateway.reads().extents_in_reach(row.id, others, since, Duration::ZERO).await?;
    gathered.parts.push(confirmed);
    let known = by_lane(gathered, |lane| gateway.reads().shard_of(lane), lanes);
    // A reader must not skip events that are missing from this region by starting after them.
    let is_affected = |(lane, extent): &(Lane, Extent), missed: &Gap| {
        missed.lane == *lane && (since.is_some() || missed.first < extent.start)
    };
    let has_gaps =
        gateway.reads().missed_of(row.id).iter().any(|gap| known.iter().any(|one| is_affected(one, gap)));
    let lacking =
        &if has_gaps { gateway.reads().lacking_since(row.id, since).await } else { Lacking::default() };
    let exact =
        futures::stream::iter(known).map(|(lane, Extent { start, end, at, stable, bytes, .. })| async move {
            let kept = first_kept(gateway, lane, start, end);
            let (start, at) = (lacking.first_available(lane, kept), at.max(kept));
            let at = match (since, lacking.begin(lane, at).max(start)) {
                (Some(_), earlier) if earlier < at => Some(earlier),
                (Some(since), _) if at < end => Some(first_from(gateway, lane, at, since).await?),
                _ => None,
            };
            Ok::<_, ApiError>(LaneExtent { lane, start, end, stable: stable.max(kept), at, bytes })
        });
    exact.buffered(TIMES).collect::<Vec<_>>().await.into_iter().collect()
}

/// Returns the offset of the first event at or after `since`. The batch at `at` is the first that contains one.
async fn first_from(gateway: &Gateway, lane: Lane, at: Offset, since: Timestamp) -> Result<Offset, ApiError> {
    let read = || read_anywhere(gateway.reads(), lane, at, 1);
    let (batches, _, _room) = read_with_room(&gateway.budgets().delivery, 1, read).await?;
    let Some(LaneBatch { base, batch, .. }) =
        batches.into_iter().find(|batch| batch.events > 0 && !batch.is_hidden())
    else {
        return Ok(at);
    };
    let _opened = gateway.budgets().opened.acquire(BATCH_BYTES as u64).await;
    let find = move || {
        let mut records = decode(outside_transaction(batch), &Limits::STORED)
            .map_err(|error| damaged(lane, base, &error))?;
        let found = records.find(|record| record.offset >= at && record.event.timestamp >= since);
        Ok::<_, ApiError>(found.map_or(at, |record| record.offset))
    };
    tokio::task::spawn_blocking(find).await.map_err(|_| gateway.not_ready())?
}

/// Returns the extent of each lane. A lane without one is empty, or omitted if its shard did not respond.
fn by_lane(
    gathered: Gathered<Vec<Extent>>,
    shard_of: impl Fn(Lane) -> Option<ShardId>,
    lanes: Vec<Lane>,
) -> Vec<(Lane, Extent)> {
    let Gathered { parts, missing } = gathered;
    let known: BTreeMap<Lane, Extent> =
        parts.into_iter().flatten().map(|extent| (extent.lane, extent)).collect();
    let is_asked = |lane: &Lane| shard_of(*lane).is_some_and(|shard| !missing.contains(&shard));
    let empty = |lane| Extent {
        lane,
        start: Offset::ZERO,
        end: Offset::ZERO,
        bytes: 0,
        at: Offset::ZERO,
        stable: Offset::ZERO,
    };
    let of = |lane: Lane| (lane, known.get(&lane).copied().unwrap_or_else(|| empty(lane)));
    lanes.into_iter().filter(is_asked).map(of).collect()
}
