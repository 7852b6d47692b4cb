//! Computes digests of lane ranges on any of the region's nodes, and reports progress meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use meridian_shard::{DIGESTED_AT_ONCE, DigestPriority, LaneDigest, LaneRange, ReadError};
use meridian_types::{Lane, NodeId, Offset, ShardId};
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::{ApiError, Reason, v1};

use crate::digest_progress::DigestProgress;
use crate::gather::{Gathered, SEEK_WITHIN};
use crate::own_replicas::unreadable;
use crate::reads::Reads;

/// Memory that is reserved for a call, and for each of its lanes.
const CALL_BYTES: u64 = 1 << 20;
const LANE_BYTES: u64 = 6 << 10;

pub fn ranges_of(ranges: &[v1::LaneRange]) -> Result<Vec<LaneRange>, ApiError> {
    let range = |range: &v1::LaneRange| {
        let lane = range.lane.as_ref();
        let lane = lane.ok_or_else(|| {
            ApiError::new(Reason::InvalidArgument, "a range in the request does not specify a lane")
        })?;
        let (start, end) = (Offset(range.start), Offset(range.end));
        Ok(LaneRange { lane: Lane::try_from(lane)?, start, end, of_batches: range.of_batches })
    };
    ranges.iter().map(range).collect()
}

/// Returns the error for a lane whose origin is not in this node's catalog.
pub fn unknown_writer(lane: Lane) -> ApiError {
    let message =
        format!("this node does not know the origin of lane {lane}; if the origin is new, try again");
    ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(500))
}

fn to_wire(digest: LaneDigest, of_batches: bool) -> v1::DigestLaneResponse {
    let (damaged_at, damage) = match digest.damaged {
        Some((offset, why)) => (Some(offset.0), why),
        None => (None, String::new()),
    };
    v1::DigestLaneResponse {
        blake3: digest.blake3.to_vec().into(),
        events: digest.events,
        frames: digest.frames,
        bytes: digest.bytes,
        damaged_at,
        damage,
        of_batches,
    }
}

impl Reads {
    /// Computes the digest of one range on this node's disk. It has no progress reports, so it is read with priority.
    pub async fn digest_here(&self, range: LaneRange) -> Result<v1::DigestLaneResponse, ApiError> {
        let digests = self.host().reader().digests(vec![range], DigestPriority::Urgent, |_| {}).await;
        let digest = digests.and_then(|mut digests| digests.pop()).ok_or_else(|| self.not_ready())?;
        digest.map(|digest| to_wire(digest, range.of_batches)).map_err(|error| unreadable(&error))
    }

    /// Computes the digests of ranges on this node's disk, in the given order.
    async fn digests_here(
        &self,
        ranges: Vec<LaneRange>,
        tally: &Arc<DigestProgress>,
    ) -> Result<Vec<Outcome>, ApiError> {
        let lanes = ranges.len().min(DIGESTED_AT_ONCE) as u64;
        let room = tally.while_waiting(self.digest_budget().acquire(CALL_BYTES + lanes * LANE_BYTES)).await;
        let (part, counted) = (tally.begin(), tally.clone());
        let told = move |so_far| {
            // The permit is held until reading ends, which may outlive this call.
            let _held = &room;
            counted.count(part, so_far);
        };
        let of_batches: Vec<bool> = ranges.iter().map(|range| range.of_batches).collect();
        let digests = self.host().reader().digests(ranges, DigestPriority::Background, told).await;
        let outcome = |(digest, of_batches): (Result<LaneDigest, ReadError>, bool)| match digest {
            Ok(digest) => Outcome::Digest(to_wire(digest, of_batches)),
            Err(error) if error.is_passing() => Outcome::Unreachable(unreadable(&error).message),
            Err(error) => Outcome::Damaged(error.to_string()),
        };
        let digests = digests.ok_or_else(|| self.not_ready())?;
        Ok(digests.into_iter().zip(of_batches).map(outcome).collect())
    }

    /// Computes digests for another node. Ranges that this node does not serve are marked as unreachable.
    pub async fn served_digests(
        &self,
        ranges: &[LaneRange],
        tally: &Arc<DigestProgress>,
    ) -> Result<Vec<v1::RangeDigest>, ApiError> {
        let is_served =
            |range: &LaneRange| self.shard_of(range.lane).is_some_and(|shard| self.region().serves(shard));
        let (here, elsewhere): (Vec<usize>, Vec<usize>) =
            (0..ranges.len()).partition(|&at| is_served(&ranges[at]));
        let wanted = here.iter().map(|&at| ranges[at]).collect();
        let outcomes = here.into_iter().zip(self.digests_here(wanted, tally).await?);
        let not_here = |at| (at, Outcome::Unreachable("this node does not serve the lane".to_owned()));
        Ok(numbered(outcomes.chain(elsewhere.into_iter().map(not_here))))
    }

    /// Computes the digests of ranges on the nodes that store them.
    pub async fn digest_ranges(
        &self,
        ranges: &[LaneRange],
        tally: &Arc<DigestProgress>,
    ) -> Result<Vec<v1::RangeDigest>, ApiError> {
        let mut shards: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        let mut unknown = Vec::new();
        for (at, range) in ranges.iter().enumerate() {
            match self.shard_of(range.lane) {
                Some(shard) => shards.entry(shard).or_default().push(at),
                None => unknown.push((at, Outcome::Unreachable(unknown_writer(range.lane).message))),
            }
        }
        let of_shards = |wanted: &[ShardId]| -> (Vec<usize>, Vec<LaneRange>) {
            let numbers = wanted.iter().filter_map(|shard| shards.get(shard)).flatten();
            numbers.map(|&at| (at, ranges[at])).unzip()
        };
        let here = |wanted: Vec<ShardId>| {
            let (numbers, ranges) = of_shards(&wanted);
            async move {
                let outcomes = self.digests_here(ranges, tally).await?;
                Ok(numbers.into_iter().zip(outcomes).collect::<Vec<_>>())
            }
        };
        let there = |node: NodeId, wanted: Vec<ShardId>| {
            let (numbers, ranges) = of_shards(&wanted);
            async move {
                let outcomes = self.peers().digests(node, &ranges, tally).await?;
                let mut not_here = BTreeSet::new();
                let mut found = Vec::with_capacity(numbers.len());
                for ((at, range), outcome) in numbers.into_iter().zip(ranges).zip(outcomes) {
                    match outcome {
                        Outcome::Unreachable(_) => not_here.extend(self.shard_of(range.lane)),
                        outcome => found.push((at, outcome)),
                    }
                }
                Ok((found, not_here))
            }
        };
        let Gathered { parts, missing } =
            self.gather(shards.keys().copied(), SEEK_WITHIN, here, there).await?;
        let nobody = missing.iter().flat_map(|shard| {
            let why = self.shard_unreachable(*shard).message;
            let numbers = shards.get(shard).into_iter().flatten();
            numbers.map(move |&at| (at, Outcome::Unreachable(why.clone())))
        });
        Ok(numbered(parts.into_iter().flatten().chain(nobody).chain(unknown)))
    }
}

fn numbered(outcomes: impl Iterator<Item = (usize, Outcome)>) -> Vec<v1::RangeDigest> {
    let digest = |(at, outcome)| v1::RangeDigest {
        range: u32::try_from(at).unwrap_or(u32::MAX),
        outcome: Some(outcome),
    };
    outcomes.map(digest).collect()
}
