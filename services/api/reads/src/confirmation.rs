//! Waits until a write to a failover domain is sure to survive the loss of a region.

use std::time::Duration;

use meridian_metadata::catalog::{Catalog, FailoverDomain};
use meridian_types::{Hlc, Lane, Offset, Seq, ShardId, TenantId};
use meridian_wire::{ApiError, Reason};
use tokio::time::{Instant, timeout_at};

use crate::context::NodeContext;

const CLIENT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The reason why a stored write was not confirmed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unconfirmed {
    /// The write may still be confirmed later.
    TimedOut,
    /// The write's term has ended. The new home knows whether it has the write.
    HomeMoved,
}

impl From<Unconfirmed> for ApiError {
    fn from(error: Unconfirmed) -> Self {
        let (reason, message) = match error {
            Unconfirmed::TimedOut => (
                Reason::DeadlineExceeded,
                "the write is not confirmed, because too few regions stored it in time; it may still take effect. Try again, and check `meridian lag`",
            ),
            Unconfirmed::HomeMoved => (
                Reason::NotLeader,
                "the write is not confirmed, because the tenant's home has moved; try again",
            ),
        };
        ApiError::new(reason, message).retry_after(CLIENT_RETRY_DELAY)
    }
}

/// Waits until `is_confirmed`, which must need at least the domain's required copies of the frame.
/// `known_frame` is that frame or a recent one, with which the receipts must agree.
async fn wait_until(
    node: &NodeContext,
    tenant: TenantId,
    (shard, seq): (ShardId, Seq),
    known_frame: (Seq, Hlc),
    deadline: Instant,
    is_confirmed: impl Fn(&Catalog, &FailoverDomain) -> Result<bool, Unconfirmed>,
) -> Result<(), Unconfirmed> {
    let (era, mut next_chance) = (node.catalog().state().shard_era(shard), None);
    loop {
        let catalog = node.catalog().state();
        let domain = catalog.homes().domain(tenant).ok_or(Unconfirmed::HomeMoved)?;
        if catalog.shard_era(shard) != era {
            // The restored shard may give `seq` to another frame.
            return Err(Unconfirmed::TimedOut);
        }
        // Compare after the first check, so that the comparison covers every receipt that has counted.
        if is_confirmed(&catalog, domain)?
            && (!node.receipts().void_lost_history(shard, known_frame) || is_confirmed(&catalog, domain)?)
        {
            return Ok(());
        }
        // Check again after registering, so that no receipt is missed.
        match next_chance.take() {
            None => next_chance = Some(node.receipts().next_chance(shard, domain.required_copies, seq)),
            Some(chance) => drop(timeout_at(deadline, chance).await.map_err(|_| Unconfirmed::TimedOut)?),
        }
    }
}

/// Waits until the state rows up to `frame`, which this region wrote as the home in `term`, are confirmed.
///
/// # Errors
/// The deadline has passed, or the term has ended.
pub async fn confirm_rows(
    node: &NodeContext,
    tenant: TenantId,
    term: u64,
    frame: (ShardId, Seq),
    deadline: Instant,
) -> Result<(), Unconfirmed> {
    let (shard, seq) = frame;
    let progress = node.shard_host().get(shard).map(|replica| replica.progress());
    let last_applied =
        progress.map(|progress| (progress.applied_seq, progress.applied_hlc)).unwrap_or_default();
    wait_until(node, tenant, frame, last_applied, deadline, |catalog, domain| {
        if domain.term != term || domain.home != shard.origin {
            return Err(Unconfirmed::HomeMoved);
        }
        Ok(node.receipts().confirmed_seq(catalog, domain, shard) >= Some(seq))
    })
    .await
}

/// Whether a failover has cut off the batch at `offset`, so that no reader receives it.
pub fn is_quarantined(catalog: &Catalog, lane: Lane, offset: Offset) -> bool {
    catalog.homes().quarantined_ranges(lane).any(|range| range.contains(&offset))
        || catalog.homes().quarantined_tail_start(lane).is_some_and(|start| offset >= start)
}

/// Whether a stored batch must pass [`confirm_batch`]. A quarantined batch fails there even after its domain is deleted.
pub fn needs_confirmation(catalog: &Catalog, lane: Lane, offset: Offset) -> bool {
    catalog.domain_of(lane.stream).is_some() || is_quarantined(catalog, lane, offset)
}

/// Waits until the batch at `offset`, which is in frame `seq`, is confirmed. Any node can wait for any region's lane.
/// Succeeds as soon as the batch no longer [needs confirmation](needs_confirmation). `hlc` is zero if unknown.
///
/// # Errors
/// The deadline has passed, or the batch is past a cut.
pub async fn confirm_batch(
    node: &NodeContext,
    lane: Lane,
    offset: Offset,
    (shard, seq, hlc): (ShardId, Seq, Hlc),
    deadline: Instant,
) -> Result<(), Unconfirmed> {
    let catalog = node.catalog().state();
    if !needs_confirmation(&catalog, lane, offset) {
        return Ok(());
    }
    let tenant = catalog.domain_of(lane.stream).ok_or(Unconfirmed::HomeMoved)?.tenant;
    wait_until(node, tenant, (shard, seq), (seq, hlc), deadline, |catalog, domain| {
        match catalog.homes().get(lane.stream) {
            // The domain's first cut decides whether an ordered stream keeps the batch.
            None => Ok(catalog.stream(lane.stream).is_none()),
            Some(_) if is_quarantined(catalog, lane, offset) => Err(Unconfirmed::HomeMoved),
            Some(home) if offset < home.ordered_end(lane.partition, lane.origin) => Ok(true),
            Some(home) if home.origin != lane.origin => Err(Unconfirmed::HomeMoved),
            Some(_) => Ok(node.receipts().confirmed_seq(catalog, domain, shard) >= Some(seq)),
        }
    })
    .await
    .or_else(|error| {
        if needs_confirmation(&node.catalog().state(), lane, offset) { Err(error) } else { Ok(()) }
    })
}
