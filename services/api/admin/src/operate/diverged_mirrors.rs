//! Rejects the changes that must wait for the repair of a diverged mirror (docs/internals/mirroring.md#diverged-mirrors).

use std::collections::BTreeSet;

use meridian_metadata::catalog::FeatureLevel;
use meridian_mirror::FaultReason;
use meridian_types::{Lane, ShardId};
use meridian_wire::{ApiError, Reason, v1};

use super::overview::get_world::cluster_overview;
use crate::admin::Admin;
use crate::stream_message::region_name;

/// Fails if a reachable region reports that its mirror of a lane's shard has diverged, and a repair is possible.
pub(crate) async fn check_no_divergence(admin: &Admin, lanes: &[Lane], action: &str) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    let mut shards: BTreeSet<ShardId> = lanes.iter().filter_map(|lane| catalog.shard_of(*lane)).collect();
    shards.retain(|shard| !catalog.shard_has_ended(*shard));
    if shards.is_empty() || !catalog.has_feature_level(FeatureLevel::V0_4) {
        return Ok(());
    }
    let real = admin.outside_dry_run();
    let overview = Box::pin(cluster_overview(&real, &v1::GetWorldRequest::default())).await?;
    for shard in shards {
        if let Some(link) = overview.links.iter().find(|link| reports_divergence(link, shard)) {
            let message = format!(
                "cannot {action}: the mirror of shard {} in region {} has diverged; run `meridian shard repair {}` first",
                catalog.shard_name(shard),
                link.region,
                region_name(&catalog, shard.origin.region)
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
    }
    Ok(())
}

/// The state excludes the last report of an unreachable region, which can predate a repair.
fn reports_divergence(link: &v1::WorldLink, shard: ShardId) -> bool {
    let reasons = [FaultReason::ChainHashMismatch.name(), FaultReason::OriginLogShorter.name()];
    link.state() == v1::world_link::State::Faulted
        && link.link.iter().flat_map(|status| &status.faults).any(|fault| {
            fault.origin == Some(v1::Origin::from(shard.origin))
                && fault.shard == u32::from(shard.no.0)
                && reasons.contains(&fault.reason.as_str())
        })
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1::world_link::State;

    use super::*;

    #[test]
    fn only_a_current_divergence_of_the_same_shard_counts() {
        let shard = ShardId::default();
        for (state, number, reason, expected) in [
            (State::Faulted, 0, "CHAIN_DIFFERS", true),
            (State::Faulted, 0, "ORIGIN_SHORTER", true),
            (State::Faulted, 0, "DAMAGED", false),
            (State::Faulted, 1, "CHAIN_DIFFERS", false),
            (State::Unreachable, 0, "CHAIN_DIFFERS", false),
        ] {
            let fault = v1::ShardFault {
                origin: Some(shard.origin.into()),
                shard: number,
                reason: reason.to_owned(),
                ..Default::default()
            };
            let link = Some(v1::Link { faults: vec![fault], ..Default::default() });
            let link = v1::WorldLink { state: state.into(), link, ..Default::default() };
            assert_eq!(reports_divergence(&link, shard), expected, "{state:?} {number} {reason}");
        }
    }
}
