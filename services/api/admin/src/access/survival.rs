//! Implements `SetSurvival`, which creates, changes, moves and deletes a tenant's failover domain.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use meridian_gateway::catalog_changes::CATALOG_PROPOSE_TIMEOUT;
use meridian_groups::region_inventory::conflicting_groups;
use meridian_metadata::catalog::{
    Catalog, CatalogChange, CommandOutcome, DomainChange, FailoverChange, FailoverDomain, FeatureLevel,
    check_may_survive, regions_of_domain, survives_region_loss,
};
use meridian_types::home::{Move, ORDER_PARTITION};
use meridian_types::{Lane, RegionId, StreamId, StreamName, TenantId, listed};
use meridian_wire::v1::survival::Goal;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;
use crate::homes::domain_mover::{
    check_domain_move, lagging_nodes, move_domain, nodes_unaware_of_domain, wait_for_domain,
};
use crate::homes::mover::move_together;
use crate::homes::probes::is_region_reachable;
use crate::operate::diverged_mirrors::check_no_divergence;
use crate::stream_message::region_name;

const MAX_GROUPS_IN_MESSAGE: usize = 50;

/// Omits deleted streams and removed regions, so that the result is valid in a request.
pub(super) fn survival_to_wire(catalog: &Catalog, domain: &FailoverDomain) -> v1::Survival {
    let preferred = regions_of_domain(catalog, domain.tenant)
        .into_iter()
        .filter(|id| domain.preferred_regions.contains(id));
    let excluded: BTreeSet<String> =
        domain.excluded_streams.iter().filter_map(|id| Some(catalog.stream(*id)?.name.to_string())).collect();
    v1::Survival {
        goal: Goal::Region.into(),
        preferred_regions: preferred.map(|id| region_name(catalog, id)).collect(),
        excluded_streams: excluded.into_iter().collect(),
    }
}

pub(super) fn survival_status(catalog: &Catalog, domain: &FailoverDomain) -> v1::SurvivalStatus {
    v1::SurvivalStatus {
        home: region_name(catalog, domain.home.region),
        moving_to: domain.pending_move.map(|pending| region_name(catalog, pending.to)).unwrap_or_default(),
        in_sync: domain.is_in_sync() && survives_region_loss(catalog),
        awaits_majority: false,
    }
}

/// Implements SetSurvival. Every step is idempotent, so a repeated call completes an interrupted one.
pub(super) async fn set_survival(
    admin: &Admin,
    request: v1::SetSurvivalRequest,
) -> Result<v1::SetSurvivalResponse, ApiError> {
    let principal = admin.gateway().authorize_tenant(&request.tenant)?;
    admin.check_serves_reads()?;
    admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await.map_err(|error| {
        ApiError::new(Reason::CatalogUnavailable, format!("cannot change the catalog: {error}"))
            .retry_after(CATALOG_PROPOSE_TIMEOUT)
    })?;
    let (catalog, tenant) = (&admin.catalog().state(), principal.tenant);
    let update = SurvivalUpdate { admin, catalog, tenant, name: principal.tenant_name.as_str() };
    let has_domain = catalog.homes().domain(tenant).is_some();
    let home = if request.home.is_empty() { None } else { Some(update.find_region(&request.home)?) };
    let only_moves_home = request.survival.is_none();
    let mut changed = match request.survival {
        Some(survival) if survival.goal() == Goal::Region => Box::pin(update.store(&survival, home)).await?,
        Some(survival) if survival.goal != i32::from(Goal::Unspecified) => {
            let problem = format!("unknown survival goal {}: expected GOAL_REGION", survival.goal);
            return Err(update.error(Reason::InvalidArgument, &problem));
        }
        None if has_domain && home.is_some() => false,
        survival => {
            if home.is_some() || survival.unwrap_or_default() != v1::Survival::default() {
                let problem = "--home, --prefer-regions and --exclude-streams apply only to a tenant that survives the \
                               loss of a region; use them with --survive region, or move a single stream with \
                               `meridian stream move`";
                return Err(update.error(Reason::InvalidArgument, problem));
            }
            let changed = Box::pin(update.switch_off()).await?;
            return Ok(v1::SetSurvivalResponse { changed, status: None });
        }
    };
    let domain = wait_for_domain(admin, tenant, |_, domain| domain.pending_move.is_none()).await;
    let domain = domain.ok_or_else(|| update.not_started_error())?;
    if let Some(to) = home.filter(|to| *to != domain.home.region) {
        let requested = Move { to, is_forced: false };
        update.check_reachable(to).await?;
        check_domain_move(catalog, &domain, requested, is_region_reachable(admin, domain.home.region).await)?;
        Box::pin(move_domain(admin, tenant, requested)).await?;
        changed = true;
    }
    let domain = wait_for_domain(admin, tenant, |catalog, domain| {
        survival_status(catalog, domain).in_sync || !survives_region_loss(catalog)
    })
    .await;
    let domain = domain.ok_or_else(|| update.not_started_error())?;
    if home.is_some() || !has_domain {
        // This also waits until all reachable nodes know the outcome.
        let keep_home = CatalogChange::from_failover_change(FailoverChange::KeepDomainHome(tenant.0));
        Box::pin(admin.gateway().commit_change(keep_home)).await?;
    }
    let status = survival_status(&admin.catalog().state(), &domain);
    if status.in_sync || only_moves_home {
        return Ok(v1::SetSurvivalResponse { changed, status: Some(status) });
    }
    let unaware_nodes = nodes_unaware_of_domain(admin, &domain).await;
    let cause = if !survives_region_loss(catalog) {
        "the cluster has three regions or witnesses; add one with `meridian region add`".to_owned()
    } else if unaware_nodes.is_empty() {
        format!("another region has caught up with region {}; check `meridian lag`", status.home)
    } else {
        format!("all nodes have applied it; start or remove these nodes: {}", listed(unaware_nodes))
    };
    let message = format!("the setting is stored, but tenant {} cannot fail over until {cause}", update.name);
    Err(ApiError::new(Reason::DeadlineExceeded, message))
}

struct SurvivalUpdate<'a> {
    admin: &'a Admin,
    /// The catalog before the update.
    catalog: &'a Catalog,
    tenant: TenantId,
    name: &'a str,
}

impl SurvivalUpdate<'_> {
    fn error(&self, reason: Reason, problem: &str) -> ApiError {
        ApiError::new(reason, format!("cannot update tenant {}: {problem}", self.name))
    }

    fn not_started_error(&self) -> ApiError {
        let problem = "--survive region is off, because the home did not mirror the other regions in time, a Kafka \
                       transaction uses an excluded stream, or another \
                       request removed the setting; check `meridian lag` and `meridian link list`, and try again";
        self.error(Reason::DeadlineExceeded, problem)
    }

    fn find_region(&self, name: &str) -> Result<RegionId, ApiError> {
        let regions = regions_of_domain(self.catalog, self.tenant);
        regions.iter().copied().find(|id| region_name(self.catalog, *id) == name).ok_or_else(|| {
            let names = listed(regions.iter().map(|id| region_name(self.catalog, *id)));
            self.error(
                Reason::InvalidArgument,
                &format!("{name:?} is not one of its active regions: {names}"),
            )
        })
    }

    /// Fails if a region that a move needs is down, because writes would be paused until the move times out.
    async fn check_reachable(&self, region: RegionId) -> Result<(), ApiError> {
        if is_region_reachable(self.admin, region).await {
            return Ok(());
        }
        let problem = format!(
            "most nodes of region {} are unreachable; start them first",
            region_name(self.catalog, region)
        );
        Err(self.error(Reason::CatalogRefused, &problem))
    }

    async fn commit(&self, change: DomainChange) -> Result<bool, ApiError> {
        let change = CatalogChange::from_domain_change(self.tenant, None, change);
        Ok(Box::pin(self.admin.gateway().commit_change(change)).await? == CommandOutcome::HomesChanged(true))
    }

    /// Lets the home delete the domain, unless no home can. Returns whether anything changed.
    async fn switch_off(&self) -> Result<bool, ApiError> {
        let Some(domain) = self.catalog.homes().domain(self.tenant) else { return Ok(false) };
        let has_home = domain.is_in_sync() || is_region_reachable(self.admin, domain.home.region).await;
        if !has_home || !domain.has_started() {
            return self.commit(DomainChange::Delete(true)).await;
        }
        self.commit(DomainChange::Close(true)).await?;
        if wait_for_domain(self.admin, self.tenant, |_, domain| !domain.is_closing).await.is_some() {
            let problem = "--survive region stays on until the home has mirrored the offsets of its Kafka \
                           transactions; check `meridian lag` and `meridian link list`, and try again";
            return Err(self.error(Reason::DeadlineExceeded, problem));
        }
        // The revision is outdated, so this only waits until all reachable nodes know of the deletion.
        let repeated =
            CatalogChange::from_domain_change(self.tenant, Some(domain.revision), DomainChange::Delete(true));
        Box::pin(self.admin.gateway().commit_change(repeated)).await.map(|_| true)
    }

    /// Creates the domain or changes its settings. Returns whether anything changed.
    async fn store(&self, survival: &v1::Survival, home: Option<RegionId>) -> Result<bool, ApiError> {
        if !self.catalog.has_feature_level(FeatureLevel::V0_4) {
            let problem = "--survive region requires feature level 14; upgrade all nodes, then run `meridian upgrade finalize`";
            return Err(self.error(Reason::CatalogRefused, problem));
        }
        let current = self.catalog.homes().domain(self.tenant);
        let (mut preferred, mut excluded) = (Vec::new(), BTreeSet::new());
        for name in &survival.preferred_regions {
            let region = self.find_region(name)?;
            if preferred.contains(&region) {
                return Err(self.error(
                    Reason::InvalidArgument,
                    &format!("the preferred region {name} is listed twice"),
                ));
            }
            preferred.push(region);
        }
        for name in &survival.excluded_streams {
            let row = StreamName::new(name.as_str())
                .ok()
                .and_then(|name| self.catalog.stream_by_name(self.tenant, &name));
            // A repeated request can name a stream that has been deleted since.
            if row.is_none() && current.is_none() {
                return Err(self.error(
                    Reason::InvalidArgument,
                    &format!("the excluded stream {name:?} does not exist"),
                ));
            }
            excluded.extend(row.map(|row| row.id));
        }
        let home = match current {
            Some(domain) => domain.home.region,
            None => {
                Box::pin(self.check_new_domain(&excluded)).await?;
                Box::pin(self.gather_homes(&excluded, home.or(preferred.first().copied()))).await?
            }
        };
        let settings = v1::CatalogDomainSettings {
            home_region: home.0.into(),
            preferred_regions: preferred.iter().map(|region| region.0.into()).collect(),
            excluded_streams: excluded.iter().map(|stream| stream.0).collect(),
        };
        self.commit(DomainChange::Put(settings)).await
    }

    async fn check_new_domain(&self, excluded: &BTreeSet<StreamId>) -> Result<(), ApiError> {
        check_may_survive(self.catalog, self.tenant, excluded)?;
        for region in regions_of_domain(self.catalog, self.tenant) {
            self.check_reachable(region).await?;
        }
        let nodes = lagging_nodes(self.admin, self.tenant).await;
        if !nodes.is_empty() {
            let problem =
                format!("these nodes are unreachable: {}; start or remove them first", listed(nodes));
            return Err(self.error(Reason::CatalogRefused, &problem));
        }
        if self.catalog.stream_count(self.tenant) == 0 {
            return Ok(());
        }
        Box::pin(self.check_orders_repaired(excluded)).await?;
        let groups = Box::pin(conflicting_groups(self.admin.groups(), self.tenant, excluded)).await?;
        if groups.is_empty() {
            return Ok(());
        }
        let problem = format!(
            "these groups or queues cannot fail over: {}{}. Keep each in only one region, use other group IDs for \
             excluded streams, or change --exclude-streams",
            listed(groups.iter().take(MAX_GROUPS_IN_MESSAGE)),
            if groups.len() > MAX_GROUPS_IN_MESSAGE { ", and more" } else { "" }
        );
        Err(self.error(Reason::CatalogRefused, &problem))
    }

    /// A conversion fixes a stream's offsets, so a later mirror repair could not add its hole.
    async fn check_orders_repaired(&self, excluded: &BTreeSet<StreamId>) -> Result<(), ApiError> {
        let (catalog, mut order_lanes) = (self.catalog, Vec::new());
        for row in catalog.streams_of(self.tenant, None) {
            if excluded.contains(&row.id) || catalog.homes().home_of_ordered_stream(row.id).is_none() {
                continue;
            }
            for origin in catalog.origins_of(row).filter(|origin| !catalog.origin_has_ended(*origin)) {
                if catalog.restores().streams_awaiting_repair(origin).contains(&row.id) {
                    let problem = format!(
                        "the repair of ordered stream {} has not finished; run `meridian shard repair {}` first",
                        row.name,
                        region_name(catalog, origin.region)
                    );
                    return Err(self.error(Reason::CatalogRefused, &problem));
                }
                order_lanes.push(Lane { stream: row.id, partition: ORDER_PARTITION, origin });
            }
        }
        let action = format!("convert the ordered streams of tenant {}", self.name);
        check_no_divergence(self.admin, &order_lanes, &action).await
    }

    /// Moves the covered home streams to the domain's first home, and returns that region.
    async fn gather_homes(
        &self,
        excluded: &BTreeSet<StreamId>,
        requested: Option<RegionId>,
    ) -> Result<RegionId, ApiError> {
        let (catalog, local_region) = (self.catalog, self.admin.shard_host().local_origin().region);
        let homes: Vec<_> = catalog
            .streams_of(self.tenant, None)
            .filter(|row| !excluded.contains(&row.id))
            .filter_map(|row| Some((row, catalog.homes().get(row.id)?)))
            .collect();
        let most_common = regions_of_domain(catalog, self.tenant).into_iter().min_by_key(|region| {
            let stream_count = homes.iter().filter(|(_, home)| home.origin.region == *region).count();
            (Reverse(stream_count), *region != local_region)
        });
        let to = requested.or(most_common).unwrap_or(local_region);
        let streams: Vec<_> = homes
            .into_iter()
            .filter(|(_, home)| home.origin.region != to || home.pending_move.is_some())
            .map(|(row, _)| (row.clone(), None))
            .collect();
        let results = move_together(self.admin, &streams, Move { to, is_forced: false }).await;
        results.into_iter().find_map(Result::err).map_or(Ok(to), Err)
    }
}
