//! Validates and applies the commands for failover domains.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::home::{Move, StreamHome};
use meridian_types::limits::PARTITIONS;
use meridian_types::{
    Cursor, Lane, Offset, Origin, Partition, RegionId, StreamId, TenantId, Timestamp, listed,
};
use meridian_wire::v1;

use super::command::DomainChange;
use super::cut_lanes::{LastCut, parse_lane};
use super::domains::{
    FailoverDomain, domain_move_from_wire, log_ends_from_wire, origin_from_wire, regions_from_wire,
};
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::fields::{field_to_u16, parse_cursor};
use super::home_changes::{
    begin_domain_move, check_automatic_failover, end_home_move, regions_of_domain, start_journalled_term,
    store_domain, stream_home_error,
};
use super::order_resets::{add_hole_after_conversion, record_lost_voters};
use super::reply::{CommandOutcome, Reply};
use super::rows::{StreamRow, StreamSettings};
use super::shard_set_rules::is_placed_as_configured;
use super::state::Catalog;

const MAX_STREAMS_IN_MESSAGE: usize = 50;
/// A cut must fit into one command of 8 MiB. It takes about 35 bytes per stream, and 16 per partition for each of the old
/// and the new home. These limits leave over 3 MiB for transactions.
const MAX_COVERED_STREAMS: u64 = 50_000;
const MAX_COVERED_PARTITIONS: u64 = 100_000;

pub(super) fn change_domain(
    catalog: &mut Catalog,
    command: v1::CatalogDomainChange,
    now: Timestamp,
) -> Reply {
    let tenant = TenantId(command.tenant_id);
    let current = catalog.homes.domain(tenant).map(|domain| FailoverDomain::clone(domain));
    if command.revision.is_some() && command.revision != current.as_ref().map(|domain| domain.revision) {
        return Ok(CommandOutcome::HomesChanged(false));
    }
    let change =
        command.change.ok_or_else(|| malformed_error("the command contains no change of a domain"))?;
    let mut next = catalog.clone();
    match (change, current) {
        (DomainChange::Put(settings), None) => create_domain(&mut next, tenant, &settings)?,
        (_, None) => {}
        (DomainChange::Put(settings), Some(domain)) => update_domain(&mut next, domain, &settings)?,
        (DomainChange::Close(_), Some(domain)) => {
            check_no_undecided_transactions(catalog, &domain)?;
            store_domain(&mut next, FailoverDomain { is_closing: true, ..domain });
        }
        (DomainChange::Delete(_), Some(domain)) => {
            check_no_undecided_transactions(catalog, &domain)?;
            end_move(&mut next, domain, None, now)?;
            delete_domain(&mut next, tenant);
        }
        (DomainChange::BeginMove(requested), Some(domain)) => {
            begin_domain_move(&mut next, domain, domain_move_from_wire(requested)?)?;
        }
        (DomainChange::EndMove(cut), Some(domain)) => end_move(&mut next, domain, Some(cut), now)?,
        (DomainChange::CancelMove(_), Some(domain)) => end_move(&mut next, domain, None, now)?,
        (DomainChange::SetCopies(copies), Some(domain)) => set_copies(&mut next, domain, copies)?,
        (DomainChange::RecordOutcomes(outcomes), Some(domain)) => {
            // A cut relies on the outcomes that it sees at the start of its move.
            for lane in outcomes.lanes.iter().filter(|_| domain.pending_move.is_none()) {
                next.homes.cut_lanes.record_outcomes(tenant, lane)?;
            }
        }
    }
    let changed = next.homes.domain_revision != catalog.homes.domain_revision
        || next.homes.cut_lanes != catalog.homes.cut_lanes;
    *catalog = next;
    Ok(CommandOutcome::HomesChanged(changed))
}

/// Checks everything that a new failover domain needs, except that its streams have one home.
///
/// # Errors
/// The cluster or the tenant has too few regions, the tenant is too large, or a stream that is not excluded cannot be covered.
pub fn check_may_survive(
    catalog: &Catalog,
    tenant: TenantId,
    excluded: &BTreeSet<StreamId>,
) -> Result<(), CatalogError> {
    let Some(name) = catalog.tenant(tenant).filter(|_| tenant != TenantId::SYSTEM).map(|row| &row.name)
    else {
        return Err(catalog_error(
            Code::TenantNotFound,
            format!("tenant {tenant} does not exist, or is the system tenant"),
        ));
    };
    check_automatic_failover(catalog, true)?;
    if regions_of_domain(catalog, tenant).len() < 2
        || catalog.tenant_move(tenant).is_some_and(|pending| pending.regions.len() == 1)
    {
        return Err(stream_home_error(format!(
            "tenant {name} cannot survive the loss of a region, because only one region stores it; use a tenant with two or more regions"
        )));
    }
    // The domain ignores a region that the tenant has left, but its first move needs all streams in the others.
    let only_loses_regions = |stream: StreamId| {
        catalog.tenant_move_count(tenant) > 0
            && !catalog.regions().any(|region| catalog.is_joining_stream(stream, region.id))
    };
    let is_changing = |row: &&Arc<StreamRow>| {
        !excluded.contains(&row.id)
            && catalog.moves.get(row.id).is_some()
            && !is_placed_as_configured(catalog, row)
            && !only_loses_regions(row.id)
    };
    if let Some(row) = catalog.streams_of(tenant, None).find(is_changing) {
        return Err(stream_home_error(format!(
            "tenant {name} cannot survive the loss of a region yet, because stream {} is moving; wait for that move",
            row.name
        )));
    }
    let uncovered: Vec<_> = catalog
        .streams_of(tenant, None)
        .filter(|row| !excluded.contains(&row.id))
        .filter(|row| catalog.homes.home_of_any_stream(row.id).is_none() || !row.settings.regions.is_empty())
        .collect();
    if uncovered.is_empty() {
        return check_domain_size(catalog, tenant, excluded, 0, 0);
    }
    let mut names: Vec<String> =
        uncovered.iter().take(MAX_STREAMS_IN_MESSAGE).map(|row| row.name.to_string()).collect();
    names.extend(
        (uncovered.len() > names.len()).then(|| format!("and {} more", uncovered.len() - names.len())),
    );
    Err(stream_home_error(format!(
        "tenant {name} cannot survive the loss of a region, because these streams have no home or have regions of their own: {}. \
         Convert those without a home with --convert-streams, delete them, or leave them out with --exclude-streams",
        listed(&names)
    )))
}

/// Checks that a tenant's domain can still move after the given numbers of streams and partitions are added.
pub(super) fn check_domain_size(
    catalog: &Catalog,
    tenant: TenantId,
    excluded: &BTreeSet<StreamId>,
    added_streams: u32,
    added_partitions: u32,
) -> Result<(), CatalogError> {
    let mut streams = catalog.stream_count(tenant) as u64 + u64::from(added_streams);
    let mut partitions = catalog.partition_count(tenant) + u64::from(added_partitions);
    for row in excluded.iter().filter_map(|id| catalog.stream(*id)).filter(|row| row.tenant == tenant) {
        streams -= 1;
        partitions -= u64::from(row.settings.partitions);
    }
    for (resource, count, limit) in
        [("streams", streams, MAX_COVERED_STREAMS), ("partitions", partitions, MAX_COVERED_PARTITIONS)]
    {
        if count > limit {
            let name = catalog.tenant(tenant).map_or("", |row| row.name.as_str());
            let message = format!(
                "tenant {name} cannot fail over with {count} {resource}: `--survive region` covers at most {limit}; \
                 delete streams, or use another tenant"
            );
            return Err(stream_home_error(message).with_detail("limit", limit));
        }
    }
    Ok(())
}

fn create_domain(
    catalog: &mut Catalog,
    tenant: TenantId,
    settings: &v1::CatalogDomainSettings,
) -> Result<(), CatalogError> {
    let excluded_streams = settings.excluded_streams.iter().copied().map(StreamId).collect();
    check_may_survive(catalog, tenant, &excluded_streams)?;
    let region = RegionId(field_to_u16("region", settings.home_region)?);
    let home = catalog
        .region(region)
        .ok_or_else(|| malformed_error(format!("region {region} does not exist")))?
        .origin();
    let is_elsewhere =
        |stream| catalog.homes.get(stream).is_some_and(|other| !other.accepts_events_from(home));
    if let Some(row) = catalog
        .streams_of(tenant, None)
        .find(|row| !excluded_streams.contains(&row.id) && is_elsewhere(row.id))
    {
        return Err(stream_home_error(format!(
            "the home of stream {} is moving, or is not region {}; try again",
            row.name,
            catalog.origin_name(home)
        )));
    }
    let domain = FailoverDomain {
        tenant,
        home,
        term: 0,
        revision: 0,
        created_revision: catalog.revision + 1,
        pending_move: None,
        is_closing: false,
        preferred_regions: regions_from_wire(&settings.preferred_regions)?,
        excluded_streams,
        required_copies: majority_of_domain(catalog, tenant),
        guaranteed_copies: 1,
        has_been_in_sync: false,
        manual_failover_streams: Vec::new(),
        log_ends: BTreeMap::new(),
    };
    begin_domain_move(catalog, domain, Move { to: region, is_forced: false }).map(drop)
}

/// Returns the number of regions that form a majority of a failover domain's regions.
pub fn majority_of_domain(catalog: &Catalog, tenant: TenantId) -> u32 {
    regions_of_domain(catalog, tenant).len() as u32 / 2 + 1
}

/// Whether an earlier home may have acknowledged events of `stream` that are in no segment yet. A domain's first move
/// collects those of all live origins, which afterwards add only markers and quarantined events.
pub fn may_have_late_events(catalog: &Catalog, stream: StreamId, origin: Origin) -> bool {
    let is_collected = catalog.domain_of(stream).is_some_and(|domain| domain.has_started())
        && !catalog.origin_has_ended(origin);
    !is_collected
        && catalog.homes.get(stream).is_some_and(|home| home.origin != origin)
        && catalog.homes.quarantined_tail_start(Lane { stream, partition: Partition(0), origin }).is_none()
}

fn update_domain(
    catalog: &mut Catalog,
    domain: FailoverDomain,
    settings: &v1::CatalogDomainSettings,
) -> Result<(), CatalogError> {
    if let Some(row) = settings
        .excluded_streams
        .iter()
        .map(|id| StreamId(*id))
        .filter(|id| !domain.excluded_streams.contains(id))
        .find_map(|id| catalog.stream(id))
    {
        return Err(stream_home_error(format!(
            "cannot exclude stream {}, which is already covered; run `meridian tenant update --survive none` first",
            row.name
        )));
    }
    let preferred_regions = regions_from_wire(&settings.preferred_regions)?;
    if preferred_regions != domain.preferred_regions || domain.is_closing {
        store_domain(catalog, FailoverDomain { preferred_regions, is_closing: false, ..domain });
    }
    Ok(())
}

/// Only a domain can end a transaction that has batches in the lanes of several homes.
fn check_no_undecided_transactions(catalog: &Catalog, domain: &FailoverDomain) -> Result<(), CatalogError> {
    let stream =
        catalog.homes.cut_lanes.undecided(domain.tenant).find_map(|(lane, _)| catalog.stream(lane.stream));
    let Some(stream) = stream else { return Ok(()) };
    Err(stream_home_error(format!(
        "cannot switch off `--survive region` yet: a transaction in stream {} has been open since before the last move \
         of the tenant's home; try again when it has ended or timed out. If region {} is down and the tenant cannot \
         fail over, restart the region, restore it, or remove it with `meridian region remove --force`",
        stream.name,
        catalog.origin_name(domain.home)
    )))
}

/// Replaces the open transactions of the `origins` that a cut has listed. The cut's segments must be stored already.
fn store_cut_lanes(
    catalog: &mut Catalog,
    domain: &FailoverDomain,
    origins: &[v1::Origin],
    lanes: Vec<v1::CatalogCutLane>,
    lost_home: Option<(u64, Origin)>,
) -> Result<(), CatalogError> {
    let tenant = domain.tenant;
    catalog.homes.settle_recorded_commits(tenant, lost_home.map(|(_, home)| home));
    let mut lost_homes =
        catalog.homes.cut_lanes.last_cut(tenant).map(|cut| cut.lost_homes.clone()).unwrap_or_default();
    lost_homes.extend(lost_home);
    let before = catalog.homes.cut_lanes.clone();
    let mut listed_origins: BTreeSet<Origin> =
        origins.iter().map(Some).map(origin_from_wire).collect::<Result<_, _>>()?;
    catalog
        .homes
        .cut_lanes
        .remove_lanes(|owner, lane| owner == tenant && listed_origins.contains(&lane.origin));
    for mut row in lanes {
        let lane = parse_lane(&row)?;
        if let Some(home) = catalog.homes.get(lane.stream) {
            row.end = row.end.min(home.ordered_end(lane.partition, lane.origin).0);
        }
        if catalog.stream(lane.stream).is_some() {
            catalog.homes.cut_lanes.insert(tenant, lane, row);
        }
    }
    if let Some((_, home)) = lost_home {
        catalog.homes.cut_lanes.keep_undecided(&before, tenant, home);
    }
    if catalog.homes.domain(tenant).is_some_and(|previous| previous.has_started())
        && let Some(previous) = catalog.homes.cut_lanes.last_cut(tenant)
    {
        listed_origins.extend(&previous.listed_origins);
    }
    catalog.homes.cut_lanes.set_last_cut(LastCut {
        domain: Arc::new(domain.clone()),
        listed_origins,
        lost_homes,
    });
    Ok(())
}

pub(super) fn delete_domain(catalog: &mut Catalog, tenant: TenantId) {
    let Some(domain) = catalog.homes.domain(tenant).cloned() else { return };
    for &stream in &domain.manual_failover_streams {
        if let Some(home) = catalog.homes.get(stream).map(|home| StreamHome::clone(home)) {
            catalog.homes.insert(stream, StreamHome { automatic_failover: false, ..home });
        }
    }
    catalog.homes.domains.remove_mut(&tenant);
    catalog.homes.domain_revision = catalog.revision + 1;
}

/// Finishes the pending move at `cut`, or cancels it. Cancelling the first move deletes the domain.
fn end_move(
    catalog: &mut Catalog,
    mut domain: FailoverDomain,
    cut: Option<v1::CatalogDomainCut>,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let Some(requested) = domain.pending_move.take() else { return Ok(()) };
    let regions = regions_of_domain(catalog, domain.tenant);
    let target = catalog
        .region(requested.to)
        .filter(|region| regions.contains(&region.id))
        .map(|region| region.origin());
    let (mut ends, mut transactions, mut frozen_orders) = (None, None, BTreeMap::new());
    if let Some((cut, target)) = cut.zip(target) {
        let is_lossy = cut.streams.iter().any(|end| end.transactions.is_some());
        let lost_home = is_lossy.then_some((domain.term, domain.home));
        (domain.home, domain.term, domain.log_ends) =
            (target, catalog.revision + 1, log_ends_from_wire(&cut.log_ends)?);
        if requested.is_forced && regions.len() <= 2 {
            (domain.required_copies, domain.guaranteed_copies) = (1, 1);
        }
        frozen_orders =
            cut.frozen_orders.into_iter().map(|order| (StreamId(order.stream_id), order)).collect();
        transactions = Some((cut.listed_origins, cut.lanes, lost_home));
        ends = Some(
            cut.streams.into_iter().map(|end| (StreamId(end.stream_id), end)).collect::<BTreeMap<_, _>>(),
        );
    }
    for (row, home) in catalog.clone().home_streams_of_domain(domain.tenant) {
        let no_new_events =
            || v1::CatalogEndMove { ends: Cursor::start(row.id).to_bytes().into(), ..Default::default() };
        let end = ends.as_mut().map(|ends| ends.remove(&row.id).unwrap_or_else(no_new_events));
        if let Some(end) = end.as_ref().filter(|_| home.is_ordered()) {
            let frozen: v1::CatalogFrozenOrder = frozen_orders.remove(&row.id).ok_or_else(|| {
                malformed_error(format!("the cut does not end the order of stream {}", row.name))
            })?;
            convert_ordered_stream(catalog, row, StreamHome::clone(home), domain.home, &frozen, end, now)?;
            catalog.homes.converted_streams.insert_mut(row.id);
            // A domain writes no move fences, so the other regions may store batches past their segments.
            let last_term = catalog.homes.get(row.id).map(|home| u32::from(home.term - 1));
            catalog.homes.quarantined_terms.insert_mut(row.id, Vec::from_iter(last_term));
            continue;
        }
        if end.is_some() && !home.automatic_failover {
            domain.manual_failover_streams.push(row.id);
            catalog.homes.insert(row.id, StreamHome { automatic_failover: true, ..StreamHome::clone(home) });
        }
        end_home_move(
            catalog,
            &v1::CatalogEndMove { stream_id: row.id.0, revision: home.revision, ..end.unwrap_or_default() },
            now,
        )?;
        if catalog.homes.get(row.id).is_some_and(|home| !home.accepts_events_from(domain.home)) {
            return Err(malformed_error(format!("stream {} cannot follow the home of its tenant", row.name)));
        }
    }
    if let Some((origins, lanes, lost_home)) = transactions {
        store_cut_lanes(catalog, &domain, &origins, lanes, lost_home)?;
    }
    if domain.has_started() {
        store_domain(catalog, domain);
    } else {
        delete_domain(catalog, domain.tenant);
    }
    Ok(())
}

/// Ends the pending move of an ordered stream, and replaces the stream with a home stream that has the same order.
pub(super) fn convert_ordered_stream(
    catalog: &mut Catalog,
    row: &StreamRow,
    mut ordered: StreamHome,
    new_home: Origin,
    frozen: &v1::CatalogFrozenOrder,
    end: &v1::CatalogEndMove,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let cursors =
        [parse_cursor(&frozen.order_ends)?, parse_cursor(&frozen.last_cut)?, parse_cursor(&end.ends)?];
    if cursors
        .iter()
        .flat_map(Cursor::lanes)
        .any(|(lane, _)| lane.stream != row.id || lane.partition.0 >= PARTITIONS)
    {
        return Err(malformed_error(format!("the end offsets are not those of stream {}", row.name)));
    }
    let [order_ends, mut last_cut, ends] = cursors;
    let former_term = catalog.homes.former_home(row.id).map(|former| former.term);
    if former_term.is_some() {
        // Without a frozen segment, the next ones would count as regional.
        last_cut.advance(new_home, Partition(0), Offset::ZERO);
    }
    ordered.finish_move(new_home, &order_ends, now);
    // Even a region without events needs a segment, because it may store a batch past the cut.
    let writers = catalog.origins_of(row).filter(|origin| !catalog.origin_has_ended(*origin)).collect();
    let mut home = ordered.to_home_stream(&writers, &last_cut, &ends, now);
    home.revision = home.revision.max(catalog.homes.write_revision(row.id) + 1);
    record_lost_voters(catalog, row.id);
    add_hole_after_conversion(catalog, row, &mut home);
    if let Some(term) = former_term {
        // Kafka's leader epoch must not decrease.
        home.segments.iter_mut().filter(|segment| segment.term > 0).for_each(|segment| segment.term = term);
        home.term = term.saturating_add(1);
    }
    catalog.homes.remove_order(row.id);
    if let Some(history) = catalog.homes.transaction_cuts.get_mut(&row.id) {
        history.first_term = home.term.into();
    }
    if home.frozen_segments().next().is_some() {
        catalog.homes.frozen_orders.insert_mut(row.id, Arc::new(ordered));
    }
    catalog.failovers.paths.remove_mut(&row.id);
    start_journalled_term(catalog, row.id, &home, None);
    catalog.homes.insert(row.id, home);
    Ok(())
}

/// More copies can be guaranteed only after they have been required, because the home must first catch them up.
fn set_copies(
    catalog: &mut Catalog,
    domain: FailoverDomain,
    copies: v1::CatalogDomainCopies,
) -> Result<(), CatalogError> {
    let v1::CatalogDomainCopies { required, guaranteed } = copies;
    if !(1..=required.min(domain.required_copies)).contains(&guaranteed) {
        return Err(malformed_error(format!(
            "cannot guarantee {guaranteed} copies before they are required"
        )));
    }
    if domain.pending_move.is_none() {
        store_domain(
            catalog,
            FailoverDomain {
                required_copies: required,
                guaranteed_copies: guaranteed,
                has_been_in_sync: domain.has_been_in_sync || guaranteed > 1,
                ..domain
            },
        );
    }
    Ok(())
}

/// Checks the settings of a stream that a failover domain covers.
pub(super) fn check_covered_stream(name: &str, settings: &StreamSettings) -> Result<(), CatalogError> {
    if settings.regions.is_empty() {
        return Ok(());
    }
    Err(stream_home_error(format!(
        "stream {name} cannot have regions of its own, because it fails over with its tenant; restrict the tenant, or use another tenant"
    )))
}

/// Gives a new stream the home of its tenant's failover domain, if there is one, or records that it is excluded.
pub(super) fn add_stream_to_domain(catalog: &mut Catalog, stream: &StreamRow, is_covered: bool) {
    let Some(domain) = catalog.homes.domain(stream.tenant) else { return };
    if is_covered {
        let home = StreamHome { pending_move: domain.pending_move, ..StreamHome::new(domain.home, true) };
        start_journalled_term(catalog, stream.id, &home, None);
        catalog.homes.insert(stream.id, home);
    } else {
        let mut domain = FailoverDomain::clone(domain);
        domain.excluded_streams.insert(stream.id);
        store_domain(catalog, domain);
    }
}
