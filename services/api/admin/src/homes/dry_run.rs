//! Finishes the moves of a dry run, whose fork no background task sees. A move ends with an empty cut if its target
//! can mirror from the regions that it needs.

use std::collections::BTreeSet;

use futures::future::join_all;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, DomainChange, HomeChange, StreamRow, possible_homes,
};
use meridian_types::home::StreamHome;
use meridian_types::{Cursor, RegionId, StreamId, TenantId, listed};
use meridian_wire::{ApiError, Reason, v1};

use super::probes::observer_reaches_region;
use crate::admin::Admin;
use crate::stream_message::region_name;

async fn apply_to_fork(admin: &Admin, change: CatalogChange) -> Result<(), ApiError> {
    assert!(admin.is_dry_run(), "an empty cut would lose real events");
    admin.gateway().propose_change(change).await.map(drop)
}

/// A move needs to mirror from `required_count` of `regions`, which can include its target.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MoveSources {
    target: RegionId,
    regions: Vec<RegionId>,
    required_count: usize,
}

impl MoveSources {
    pub(super) fn old_home(old_home: RegionId, target: RegionId) -> Self {
        Self { target, regions: vec![old_home], required_count: 1 }
    }

    fn of_pending_move(catalog: &Catalog, row: &StreamRow, home: &StreamHome) -> Option<Self> {
        let pending = home.pending_move?;
        let regions: Vec<RegionId> = if home.is_ordered() {
            let voters = home.voters.iter().filter(|voter| !catalog.origin_has_ended(**voter));
            voters.map(|voter| voter.region).collect()
        } else if !pending.is_forced {
            return Some(Self::old_home(home.origin.region, pending.to));
        } else if row.settings.min_regions > 1 || catalog.homes().is_coupled(row.id) {
            possible_homes(catalog, row).map(|region| region.id).collect()
        } else {
            return None;
        };
        // Any half overlaps every majority.
        let required_count = regions.len().max(home.voters.len()).div_ceil(2).min(regions.len());
        Some(Self { target: pending.to, regions, required_count })
    }

    /// The error is temporary, like that of a real move that times out, so the dry run is inconclusive.
    pub(super) async fn check_available(&self, admin: &Admin) -> Result<(), ApiError> {
        let (catalog, target) = (admin.catalog().state(), self.target);
        let mut probes = Vec::new();
        for &region in &self.regions {
            let is_paused = catalog.link_settings(region, target).is_paused(admin.clock().now());
            probes.push(async move {
                let is_missing =
                    is_paused || observer_reaches_region(admin, target, region).await != Some(true);
                is_missing.then_some(region)
            });
        }
        let missing: Vec<RegionId> = join_all(probes).await.into_iter().flatten().collect();
        if self.regions.len() - missing.len() >= self.required_count {
            return Ok(());
        }
        let message = format!(
            "the move may not finish: region {} cannot mirror from {}, because a region is unreachable or a link is \
             paused; check `meridian link list`",
            region_name(&catalog, target),
            listed(missing.into_iter().map(|region| region_name(&catalog, region)))
        );
        Err(ApiError::new(Reason::DeadlineExceeded, message))
    }
}

/// Ends the pending moves of `streams`, and of the streams that a forced move takes along.
pub(super) async fn finish_home_moves(
    admin: &Admin,
    mut streams: BTreeSet<StreamId>,
) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    let coupled = catalog.homes().coupled_streams(&streams);
    streams.extend(coupled);
    let mut checked = BTreeSet::new();
    for id in streams {
        let Some((row, home)) = catalog.stream(id).zip(catalog.homes().home_of_any_stream(id)) else {
            continue;
        };
        if let Some(sources) = MoveSources::of_pending_move(&catalog, row, home)
            && checked.insert(sources.clone())
        {
            sources.check_available(admin).await?;
        }
        let end = v1::CatalogEndMove {
            stream_id: id.0,
            revision: home.revision,
            ends: Cursor::start(id).to_bytes().into(),
            voters: possible_homes(&catalog, row).map(|region| v1::Origin::from(region.origin())).collect(),
            transactions: None,
        };
        apply_to_fork(admin, CatalogChange::from_home_change(HomeChange::EndMove(end))).await?;
    }
    Ok(())
}

/// Deletes a closing domain, or ends a domain's pending move. A new domain is then in sync.
pub(super) async fn settle_domain(admin: &Admin, tenant: TenantId) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    let Some(domain) = catalog.homes().domain(tenant) else { return Ok(()) };
    let apply =
        |change: DomainChange| apply_to_fork(admin, CatalogChange::from_domain_change(tenant, None, change));
    if domain.is_closing {
        return apply(DomainChange::Delete(true)).await;
    }
    if domain.pending_move.is_some() {
        let mut cut = v1::CatalogDomainCut::default();
        for (row, _) in catalog.home_streams_of_domain(tenant).filter(|(_, home)| home.is_ordered()) {
            let start = Cursor::start(row.id).to_bytes();
            cut.frozen_orders.push(v1::CatalogFrozenOrder {
                stream_id: row.id.0,
                order_ends: start.clone().into(),
                last_cut: start.into(),
                first_record: 0,
            });
        }
        apply(DomainChange::EndMove(cut)).await?;
    }
    if !domain.has_started() {
        let required = domain.required_copies;
        apply(DomainChange::SetCopies(v1::CatalogDomainCopies { required, guaranteed: required })).await?;
    }
    Ok(())
}
