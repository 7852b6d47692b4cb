//! Finishes the moves of a dry run, whose fork no background task sees. Each move succeeds, with an empty cut.

use std::collections::BTreeSet;

use meridian_metadata::catalog::{CatalogChange, DomainChange, HomeChange, possible_homes};
use meridian_types::{Cursor, StreamId, TenantId};
use meridian_wire::{ApiError, v1};

use crate::admin::Admin;

async fn apply_to_fork(admin: &Admin, change: CatalogChange) -> Result<(), ApiError> {
    assert!(admin.is_dry_run(), "an empty cut would lose real events");
    admin.gateway().propose_change(change).await.map(drop)
}

/// Ends the pending moves of `streams`, and of the streams that a forced move takes along.
pub(super) async fn finish_home_moves(
    admin: &Admin,
    mut streams: BTreeSet<StreamId>,
) -> Result<(), ApiError> {
    let catalog = admin.catalog().state();
    let coupled = catalog.homes().coupled_streams(&streams);
    streams.extend(coupled);
    for id in streams {
        let Some((row, home)) = catalog.stream(id).zip(catalog.homes().home_of_any_stream(id)) else {
            continue;
        };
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
