//! Computes the digests (hashes of lane ranges) that `meridian verify` compares. The work runs on the region's nodes
//! that store the lanes, and reports its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_shard::{DigestPriority, LaneDigest, LaneRange, MAX_LANES_PER_DIGEST_PASS};
use meridian_types::{Cursor, Lane, NodeId, Offset, ShardId};
use meridian_wire::v1::range_digest::Outcome;
use meridian_wire::{ApiError, Reason, v1};

use crate::blocking::to_api_error;
use crate::compacted_digests::{hold_horizon, release_horizon, wait_until_compacted};
use crate::digest_progress::DigestProgress;
use crate::gather::{SHARD_QUERY_TIMEOUT, ShardQueryResponses};
use crate::reads::ReadRouter;
use crate::tier::digests::{digest_tiered_ranges, is_tiered_anywhere};

/// Bytes of memory reserved for each digest call, in addition to `DIGEST_MEMORY_BYTES_PER_LANE` for each lane in the call.
const DIGEST_MEMORY_BYTES_PER_CALL: u64 = 1 << 20;
const DIGEST_MEMORY_BYTES_PER_LANE: u64 = 6 << 10;

pub fn parse_ranges(ranges: &[v1::LaneRange]) -> Result<Vec<LaneRange>, ApiError> {
    let decode_range = |range: &v1::LaneRange| {
        let lane = range.lane.as_ref();
        let lane = lane.ok_or_else(|| {
            ApiError::new(Reason::InvalidArgument, "a range in the request does not specify a lane")
        })?;
        let (start_offset, end_offset) = (Offset(range.start), Offset(range.end));
        Ok(LaneRange {
            lane: Lane::try_from(lane)?,
            start_offset,
            end_offset,
            hashes_batches_only: range.of_batches,
        })
    };
    ranges.iter().map(decode_range).collect()
}

/// Returns the error for a lane whose origin is not in this node's catalog.
pub fn unknown_origin_error(lane: Lane) -> ApiError {
    let message = format!(
        "this node does not know the origin region of lane {lane}; if the region was just added or \
         restored, try again"
    );
    ApiError::new(Reason::NotReady, message).retry_after(Duration::from_millis(500))
}

fn digest_to_wire(digest: LaneDigest, batches_only: bool) -> v1::DigestLaneResponse {
    let (damaged_at, damage) = match digest.first_damage {
        Some((offset, reason)) => (Some(offset.0), reason),
        None => (None, String::new()),
    };
    v1::DigestLaneResponse {
        blake3: digest.blake3_hash.to_vec().into(),
        events: digest.event_count,
        frames: digest.frame_count,
        bytes: digest.bytes,
        damaged_at,
        damage,
        of_batches: batches_only,
    }
}

impl ReadRouter {
    /// Computes the digest of one range on this node's disk. The range is read at high priority, because the caller
    /// gets no progress reports while it waits.
    pub async fn local_digest(&self, range: LaneRange) -> Result<v1::DigestLaneResponse, ApiError> {
        let held = hold_horizon(self, &[range]).await?;
        let digests =
            self.compute_local_digests(vec![range], DigestPriority::Urgent, &Arc::default()).boxed().await;
        release_horizon(self, held).await?;
        let digest = digests?.pop().ok_or_else(|| self.not_ready_error())??;
        Ok(digest_to_wire(digest, range.hashes_batches_only))
    }

    /// Computes the digests of ranges on this node, in the given order.
    async fn local_digests(
        &self,
        ranges: Vec<LaneRange>,
        progress: &Arc<DigestProgress>,
    ) -> Result<Vec<Outcome>, ApiError> {
        let digests =
            self.compute_local_digests(ranges.clone(), DigestPriority::Background, progress).boxed().await?;
        let to_outcome = |(digest, range): (Result<LaneDigest, ApiError>, LaneRange)| match digest {
            Ok(digest) => Outcome::Digest(digest_to_wire(digest, range.hashes_batches_only)),
            Err(error) if error.reason == Reason::Damaged => Outcome::Damaged(error.message),
            Err(error) => Outcome::Unreachable(error.message),
        };
        Ok(digests.into_iter().zip(ranges).map(to_outcome).collect())
    }

    async fn compute_local_digests(
        &self,
        ranges: Vec<LaneRange>,
        priority: DigestPriority,
        progress: &Arc<DigestProgress>,
    ) -> Result<Vec<Result<LaneDigest, ApiError>>, ApiError> {
        let Some(stream) = ranges.first().map(|range| range.lane.stream) else { return Ok(Vec::new()) };
        let horizon = progress.report_progress_during(wait_until_compacted(self, &ranges)).await?;
        if !progress.report_progress_during(is_tiered_anywhere(self, stream)).await {
            return self.digest_volume(ranges, horizon, priority, progress).await;
        }
        let digest_both = async {
            let mut digests = digest_tiered_ranges(self, ranges.clone(), horizon.as_ref(), progress).await?;
            // The volume's copy must be intact too, although its digests are not comparable.
            let checks = self.digest_volume(ranges, None, priority, &Arc::default()).await?;
            for (digest, check) in digests.iter_mut().zip(checks) {
                digest.first_damage = digest.first_damage.take().or(check?.first_damage);
            }
            Ok(digests.into_iter().map(Ok).collect())
        };
        progress.report_progress_during(digest_both.boxed()).await
    }

    async fn digest_volume(
        &self,
        ranges: Vec<LaneRange>,
        horizon: Option<Cursor>,
        priority: DigestPriority,
        progress: &Arc<DigestProgress>,
    ) -> Result<Vec<Result<LaneDigest, ApiError>>, ApiError> {
        let lanes = ranges.len().min(MAX_LANES_PER_DIGEST_PASS) as u64;
        let bytes = DIGEST_MEMORY_BYTES_PER_CALL + lanes * DIGEST_MEMORY_BYTES_PER_LANE;
        let permit = match priority {
            DigestPriority::Urgent => None,
            DigestPriority::Background => {
                progress.report_progress_during(self.digest_memory_budget().acquire(bytes)).await
            }
        };
        let (part, shared_progress) = (progress.add_part(), progress.clone());
        let on_progress = move |digested| {
            // Move the permit into this callback, so that it is held until the read ends, even if the read outlives
            // this call.
            let _permit = &permit;
            shared_progress.set_progress(part, digested);
        };
        let digests =
            self.shard_host().reader().compute_digests(ranges, horizon, priority, on_progress).await;
        let digests = digests.ok_or_else(|| self.not_ready_error())?;
        Ok(digests.into_iter().map(|digest| digest.map_err(|error| to_api_error(&error))).collect())
    }

    /// Computes digests for another node. Ranges that this node does not serve are marked as unreachable.
    pub async fn compute_digests_for_peer(
        &self,
        ranges: &[LaneRange],
        progress: &Arc<DigestProgress>,
    ) -> Result<Vec<v1::RangeDigest>, ApiError> {
        let is_served_locally = |range: &LaneRange| {
            self.shard_of(range.lane).is_some_and(|shard| self.region().serves_reads(shard))
        };
        let (local, unserved_indexes): (Vec<usize>, Vec<usize>) =
            (0..ranges.len()).partition(|&index| is_served_locally(&ranges[index]));
        let local_ranges = local.iter().map(|&index| ranges[index]).collect();
        let outcomes = local.into_iter().zip(self.local_digests(local_ranges, progress).await?);
        let not_served_outcome = |index| {
            (index, Outcome::Unreachable("this node has no readable replica of the partition".to_owned()))
        };
        Ok(to_range_digests(outcomes.chain(unserved_indexes.into_iter().map(not_served_outcome))))
    }

    /// Computes the digests of ranges on the nodes that store them.
    pub async fn digest_ranges(
        &self,
        ranges: &[LaneRange],
        progress: &Arc<DigestProgress>,
    ) -> Result<Vec<v1::RangeDigest>, ApiError> {
        let held = progress.report_progress_during(hold_horizon(self, ranges)).await?;
        let mut range_indexes_by_shard: BTreeMap<ShardId, Vec<usize>> = BTreeMap::new();
        let mut unknown_origin_outcomes = Vec::new();
        for (index, range) in ranges.iter().enumerate() {
            match self.shard_of(range.lane) {
                Some(shard) => range_indexes_by_shard.entry(shard).or_default().push(index),
                None => unknown_origin_outcomes
                    .push((index, Outcome::Unreachable(unknown_origin_error(range.lane).message))),
            }
        }
        let ranges_in_shards = |shard_ids: &[ShardId]| -> (Vec<usize>, Vec<LaneRange>) {
            let indices = shard_ids.iter().filter_map(|shard| range_indexes_by_shard.get(shard)).flatten();
            indices.map(|&index| (index, ranges[index])).unzip()
        };
        let digest_locally = |shard_ids: Vec<ShardId>| {
            let (indices, ranges) = ranges_in_shards(&shard_ids);
            async move {
                let outcomes = self.local_digests(ranges, progress).await?;
                Ok(indices.into_iter().zip(outcomes).collect::<Vec<_>>())
            }
        };
        let digest_remotely = |node: NodeId, shard_ids: Vec<ShardId>| {
            let (indices, ranges) = ranges_in_shards(&shard_ids);
            async move {
                let outcomes = self.peers().fetch_digests(node, &ranges, progress).await?;
                let mut not_served_outcome = BTreeSet::new();
                let mut results = Vec::with_capacity(indices.len());
                for ((index, range), outcome) in indices.into_iter().zip(ranges).zip(outcomes) {
                    match outcome {
                        Outcome::Unreachable(_) => not_served_outcome.extend(self.shard_of(range.lane)),
                        outcome => results.push((index, outcome)),
                    }
                }
                Ok((results, not_served_outcome))
            }
        };
        let ShardQueryResponses { responses, unreachable_shards } = self
            .gather_from_shards(
                range_indexes_by_shard.keys().copied(),
                SHARD_QUERY_TIMEOUT,
                digest_locally,
                digest_remotely,
            )
            .await?;
        progress.report_progress_during(release_horizon(self, held)).await?;
        let unreachable_outcomes = unreachable_shards.iter().flat_map(|shard| {
            let reason = self.shard_unreachable_error(*shard).message;
            let indices = range_indexes_by_shard.get(shard).into_iter().flatten();
            indices.map(move |&index| (index, Outcome::Unreachable(reason.clone())))
        });
        Ok(to_range_digests(
            responses.into_iter().flatten().chain(unreachable_outcomes).chain(unknown_origin_outcomes),
        ))
    }
}

fn to_range_digests(outcomes: impl Iterator<Item = (usize, Outcome)>) -> Vec<v1::RangeDigest> {
    let to_range_digest = |(index, outcome)| v1::RangeDigest {
        range: u32::try_from(index).unwrap_or(u32::MAX),
        outcome: Some(outcome),
    };
    outcomes.map(to_range_digest).collect()
}
