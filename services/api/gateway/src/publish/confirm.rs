//! Holds back a shard's reply to a batch of a failover domain until no failover can make it untrue
//! (docs/internals/failover-domains.md).

use std::collections::BTreeSet;

use meridian_reads::confirmation::{Unconfirmed, confirm_batch, needs_confirmation};
use meridian_reads::log_ends::{SURVEY_TIMEOUT, log_ends_by_region};
use meridian_shard::{PublishAck, PublishRejection};
use meridian_types::StreamId;
use meridian_wire::ApiError;
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::publish::sent_batch::SentBatchInfo;

/// Whether the reply must pass [`confirm_reply`]. A domain can start while a batch is queued, so this cannot be decided
/// any earlier.
pub(crate) fn must_confirm_reply(
    gateway: &Gateway,
    stream: StreamId,
    reply: &Result<PublishAck, PublishRejection>,
) -> bool {
    match reply {
        Ok(ack) => needs_confirmation(&gateway.catalog().state(), ack.lane, ack.base_offset),
        Err(PublishRejection::OutOfSequence { .. } | PublishRejection::ProducerExpired) => {
            gateway.catalog().state().domain_of(stream).is_some()
        }
        Err(_) => false,
    }
}

/// Waits until a reply from a shard of this region is final. Returns the regions that store the batch.
///
/// # Errors
/// DEADLINE_EXCEEDED or NOT_LEADER. Clients retry both with the same sequence number.
pub(crate) async fn confirm_reply(
    gateway: &Gateway,
    sent: &SentBatchInfo,
    reply: &Result<PublishAck, PublishRejection>,
    deadline: Instant,
) -> Result<Vec<String>, ApiError> {
    let Ok(ack) = reply else {
        confirm_home(gateway, sent.stream, deadline).await?;
        return Ok(Vec::new());
    };
    let frame = gateway.frame_position(ack, sent.shard);
    confirm_batch(gateway.reads(), ack.lane, ack.base_offset, (frame.shard, ack.seq, ack.hlc), deadline)
        .await?;
    let (mut known_regions, min_regions) = (gateway.regions_with_receipt(frame), sent.min_regions);
    let mut regions = gateway.regions_storing_frame_with(frame, &known_regions);
    if regions.len() < min_regions as usize {
        if ack.lane.origin == gateway.shard_host().local_origin() {
            gateway.wait_for_regions(frame, min_regions, deadline).await;
        } else {
            // No region reports its progress in an earlier home's log to this region.
            let shards = BTreeSet::from([frame.shard]);
            let reports =
                Box::pin(log_ends_by_region(gateway.reads(), &shards, |_| true, SURVEY_TIMEOUT)).await;
            for (region, report) in reports {
                known_regions.extend((report.ends.get(&frame.shard) >= Some(&frame.seq)).then_some(region));
            }
        }
        regions = gateway.regions_storing_frame_with(frame, &known_regions);
    }
    if regions.len() < min_regions as usize {
        return Err(Unconfirmed::TimedOut.into());
    }
    Ok(regions)
}

/// Checks that this region is still the home. A replaced home does not know what its successor has stored, and after a
/// sequence error a client would publish those events again as new ones.
async fn confirm_home(gateway: &Gateway, stream: StreamId, deadline: Instant) -> Result<(), Unconfirmed> {
    let timeout = deadline.saturating_duration_since(Instant::now());
    Box::pin(gateway.catalog().read_barrier(timeout)).await.map_err(|_| Unconfirmed::TimedOut)?;
    let (catalog, local) = (gateway.catalog().state(), gateway.shard_host().local_origin());
    match catalog.homes().get(stream) {
        Some(home) if home.origin != local => Err(Unconfirmed::HomeMoved),
        _ => Ok(()),
    }
}
