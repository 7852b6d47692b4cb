//! Validates and applies the commands for home streams and ordered streams.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use meridian_types::feature_level::FeatureLevel;
use meridian_types::home::{Move, SegmentKind, StreamHome};
use meridian_types::limits::PARTITIONS;
use meridian_types::{Lane, Partition, RegionId, ShardNo, StreamId, TenantId, Timestamp, listed};
use meridian_wire::v1;
use meridian_wire::v1::catalog_home_change::Change as HomeChange;

use super::domains::FailoverDomain;
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::fields::{field_to_u16, parse_cursor};
use super::homes::voters_from_wire;
use super::order_resets::{record_lost_voters, reset_order};
use super::region_state::RegionState;
use super::reply::{CommandOutcome, Reply};
use super::rows::{RegionRow, StreamRow};
use super::shard_set_rows::ShardSetMembership;
use super::state::Catalog;

/// Minimum number of regions and witnesses for failover, so that a majority remains when one is lost.
const MIN_FAILOVER_LOCATIONS: usize = 3;

pub(super) fn stream_home_error(message: String) -> CatalogError {
    catalog_error(Code::Home, message)
}

/// Iterates over the regions that can be a stream's home, in id order.
pub fn possible_homes<'a>(
    catalog: &'a Catalog,
    stream: &StreamRow,
) -> impl Iterator<Item = &'a Arc<RegionRow>> + use<'a> {
    let id = stream.id;
    regions_of_shard(catalog, stream.first_shard())
        .filter(move |region| !catalog.is_leaving_stream(id, region.id))
}

/// Iterates over the active regions that store a shard, in id order.
pub fn regions_of_shard(catalog: &Catalog, shard: ShardNo) -> impl Iterator<Item = &Arc<RegionRow>> {
    catalog.active_regions().filter(move |region| {
        catalog.shard_set_membership(region.id, shard) == Some(ShardSetMembership::Active)
            && catalog.nodes().any(|node| node.region == region.id)
    })
}

/// Iterates over the regions and witnesses that take part in deciding a stream's automatic failover.
pub fn failover_voters(catalog: &Catalog) -> impl Iterator<Item = &Arc<RegionRow>> {
    catalog.regions_and_witnesses().filter(|region| {
        matches!(region.state, RegionState::Active | RegionState::Witness)
            && catalog.nodes_and_witnesses().any(|node| node.region == region.id)
    })
}

/// Returns the region with this name if it can be the stream's home.
///
/// # Errors
/// The region is not an active region of the stream.
pub fn check_home_region<'a>(
    catalog: &'a Catalog,
    stream: &StreamRow,
    name: &str,
) -> Result<&'a Arc<RegionRow>, CatalogError> {
    possible_homes(catalog, stream).find(|region| region.name.as_str() == name).ok_or_else(|| {
        stream_home_error(format!(
            "region {name} cannot be the home of stream {}: it is not an active region of the stream; choose one of: {}",
            stream.name,
            listed(possible_homes(catalog, stream).map(|region| &region.name))
        ))
    })
}

pub(super) fn check_automatic_failover(catalog: &Catalog, is_enabled: bool) -> Result<(), CatalogError> {
    let locations = failover_voters(catalog).count();
    if is_enabled && locations < MIN_FAILOVER_LOCATIONS {
        return Err(stream_home_error(format!(
            "automatic failover needs {MIN_FAILOVER_LOCATIONS} regions or witnesses, so that a majority remains when one \
             fails, but the cluster has {locations}; add a region or a witness with `meridian region add`"
        )));
    }
    Ok(())
}

/// Whether the catalog keeps its majority when one region is lost.
pub fn survives_region_loss(catalog: &Catalog) -> bool {
    failover_voters(catalog).count() >= MIN_FAILOVER_LOCATIONS
}

/// Checks that an ordered stream in `region_count` regions stays readable if one region is lost.
fn check_ordered_stream_regions(catalog: &Catalog, region_count: usize) -> Result<(), CatalogError> {
    if region_count > 1 && !survives_region_loss(catalog) {
        return Err(stream_home_error(
            "an ordered stream in two regions needs a witness, because its readers would otherwise stop whenever either \
             region is down; add a region or a witness with `meridian region add`, or use a home stream"
                .to_owned(),
        ));
    }
    Ok(())
}

/// Checks that the stream's new `regions` include its home, and any region to which the home is moving.
pub(super) fn check_regions_include_home(
    catalog: &Catalog,
    stream: &StreamRow,
    regions: &BTreeSet<RegionId>,
) -> Result<(), CatalogError> {
    let Some(home) = catalog.homes.home_of_any_stream(stream.id) else { return Ok(()) };
    let needed =
        [home.origin.region].into_iter().chain(home.pending_move.map(|pending_move| pending_move.to));
    // A removed home is taken over by whichever region the stream has.
    let is_needed =
        |region: &&Arc<RegionRow>| !region.is_removed() || !catalog.has_feature_level(FeatureLevel::V0_4);
    match needed.filter(|id| !regions.contains(id)).filter_map(|id| catalog.region(id)).find(is_needed) {
        Some(region) => Err(stream_home_error(format!(
            "cannot remove region {0} from stream {1}: it is the stream's home. Move the home first, with `meridian \
             stream move {1} --to REGION`, or all of the region's homes with `meridian region failover {0} --to REGION`",
            region.name, stream.name
        ))),
        None => Ok(()),
    }
}

/// If `outcome` created a stream, records the stream's home. If the stream already existed, checks that it is of the
/// requested kind.
pub(super) fn add_stream_home(
    catalog: &mut Catalog,
    outcome: &CommandOutcome,
    settings: &v1::HomeSettings,
) -> Result<(), CatalogError> {
    let CommandOutcome::StreamCreated { stream, is_new } = outcome else { return Ok(()) };
    if *is_new && catalog.domain_of(stream.id).is_some() {
        // The stream already has its domain's home. Ignoring the requested one lets applications start after a failover.
        if settings.global_order {
            catalog.homes.converted_streams.insert_mut(stream.id);
        }
    } else if *is_new {
        catalog.homes.remove(stream.id);
        let origin = check_home_region(catalog, stream, &settings.region)?.origin();
        let mut home = StreamHome::new(origin, settings.automatic_failover || settings.global_order);
        if settings.global_order {
            home.voters = possible_homes(catalog, stream).map(|region| region.origin()).collect();
            check_ordered_stream_regions(catalog, home.voters.len())?;
        } else {
            check_automatic_failover(catalog, settings.automatic_failover)?;
        }
        start_journalled_term(catalog, stream.id, &home, None);
        catalog.homes.insert(stream.id, home);
    } else if catalog.homes.home_of_any_stream(stream.id).is_none()
        || catalog.homes.was_created_as_ordered(stream.id) != settings.global_order
    {
        let kind = if settings.global_order { "an ordered" } else { "a home" };
        let message = format!(
            "stream {} already exists and is not {kind} stream; choose another name, or run `meridian stream convert`",
            stream.name
        );
        return Err(catalog_error(Code::StreamExists, message));
    }
    Ok(())
}

/// Returns a stream and a copy of its home.
///
/// # Errors
/// The stream does not exist, or has no home.
pub fn require_stream_home(
    catalog: &Catalog,
    id: StreamId,
) -> Result<(Arc<StreamRow>, StreamHome), CatalogError> {
    let stream = catalog
        .stream(id)
        .ok_or_else(|| catalog_error(Code::StreamNotFound, format!("stream {id} does not exist")))?;
    let home = catalog.homes.home_of_any_stream(id).ok_or_else(|| {
        stream_home_error(format!(
            "stream {} has no home; give it one with `meridian stream convert`",
            stream.name
        ))
    })?;
    Ok((stream.clone(), StreamHome::clone(home)))
}

/// Applies any `HomeChange` except the creation or conversion of a stream, and the change of a domain.
pub(super) fn change_homes(catalog: &mut Catalog, change: Option<HomeChange>, now: Timestamp) -> Reply {
    let changed = match change {
        Some(HomeChange::BeginMove(begin)) => {
            let changed = begin_home_move(catalog, begin)?;
            if changed {
                force_coupled_moves(catalog, &[begin]);
            }
            changed
        }
        Some(HomeChange::AbandonBatch(batch)) => catalog.homes.abandon_batch(batch),
        Some(HomeChange::ResetOrder(reset)) => reset_order(catalog, reset)?,
        Some(HomeChange::CoupleStreams(streams)) => catalog.homes.couple_streams(&streams.stream_ids),
        Some(HomeChange::EndMove(end)) if catalog.domain_of(StreamId(end.stream_id)).is_some() => false,
        Some(HomeChange::EndMove(end)) => end_home_move(catalog, &end, now)?,
        Some(HomeChange::MoveTogether(moves)) => move_together(catalog, &moves, now)?,
        Some(HomeChange::SetAutomaticFailover(v1::CatalogAutomaticFailover { stream_id, enabled })) => {
            let (stream, home) = require_stream_home(catalog, StreamId(stream_id))?;
            let changed = home.automatic_failover != enabled;
            if changed && catalog.homes.was_created_as_ordered(stream.id) {
                let reason = if home.is_ordered() { ", because moving its home loses nothing" } else { "" };
                return Err(stream_home_error(format!(
                    "cannot switch off the automatic failover of stream {}: an ordered stream always has it{reason}",
                    stream.name
                )));
            }
            if changed && catalog.domain_of(stream.id).is_some() {
                return Err(stream_home_error(format!(
                    "cannot switch off the automatic failover of stream {}: its tenant survives the loss of a region; \
                     run `meridian tenant update --survive none` first",
                    stream.name
                )));
            }
            check_automatic_failover(catalog, enabled && changed)?;
            catalog.homes.insert(stream.id, StreamHome { automatic_failover: enabled, ..home });
            changed
        }
        Some(HomeChange::SetKafkaDefaults(row)) => set_kafka_defaults(catalog, row)?,
        Some(
            HomeChange::CreateStream(_)
            | HomeChange::Domain(_)
            | HomeChange::BeginConversion(_)
            | HomeChange::EndConversion(_),
        )
        | None => {
            return Err(malformed_error("the command contains no change of a home"));
        }
    };
    Ok(CommandOutcome::HomesChanged(changed))
}

/// Records that a home stream's commits are journalled from now on, and the cut that ended its previous term.
pub(super) fn start_journalled_term(
    catalog: &mut Catalog,
    stream: StreamId,
    home: &StreamHome,
    cut: Option<v1::CatalogTransactionCut>,
) {
    if catalog.has_feature_level(FeatureLevel::V0_4) && !home.is_ordered() {
        let first = v1::CatalogTransactionCuts { first_term: home.term.into(), ..Default::default() };
        let mut history = catalog.homes.transaction_cuts.get(&stream).cloned().unwrap_or(first);
        history.cuts.extend(cut);
        catalog.homes.transaction_cuts.insert_mut(stream, history);
    }
}

/// Applies all changes or none. Deleted streams are ignored.
fn move_together(
    catalog: &mut Catalog,
    moves: &v1::CatalogMoveTogether,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let revision_of = |stream| catalog.homes.get(StreamId(stream)).map(|home| home.revision);
    let (mut changed_catalog, mut changed) = (catalog.clone(), false);
    for &begin in moves.begin.iter().filter(|begin| revision_of(begin.stream_id).is_some()) {
        if begin.revision.is_some() && begin.revision != revision_of(begin.stream_id) {
            return Ok(false);
        }
        changed |= begin_home_move(&mut changed_catalog, begin)?;
    }
    force_coupled_moves(&mut changed_catalog, &moves.begin);
    for end in moves.end.iter().filter(|end| revision_of(end.stream_id).is_some()) {
        changed = catalog.domain_of(StreamId(end.stream_id)).is_none()
            && end_home_move(&mut changed_catalog, end, now)?;
        if !changed {
            return Ok(false);
        }
    }
    if let Some(cut) = moves
        .end
        .iter()
        .filter(|end| end.transactions.is_some())
        .find_map(|end| catalog.stream(StreamId(end.stream_id)))
    {
        restart_forced_moves(&mut changed_catalog, cut.tenant);
    }
    *catalog = changed_catalog;
    Ok(changed)
}

/// Extends the forced moves in `begun` to the coupled streams, which would otherwise keep parts of excluded commits.
fn force_coupled_moves(catalog: &mut Catalog, begun: &[v1::CatalogBeginMove]) {
    let mut streams_by_target: BTreeMap<u32, BTreeSet<StreamId>> = BTreeMap::new();
    for begin in begun.iter().filter(|begin| begin.forced) {
        streams_by_target.entry(begin.region).or_default().insert(StreamId(begin.stream_id));
    }
    for (region, streams) in streams_by_target {
        for stream in catalog.homes.coupled_streams(&streams) {
            if catalog.domain_of(stream).is_none() {
                let begin =
                    v1::CatalogBeginMove { stream_id: stream.0, region, forced: true, ..Default::default() };
                // A stream that the target does not store must not block the failover of the others.
                let _ = begin_home_move(catalog, begin);
            }
        }
    }
}

/// Invalidates the cuts that are being found for a tenant, because they may keep a commit that has just been excluded.
fn restart_forced_moves(catalog: &mut Catalog, tenant: TenantId) {
    for (stream, home) in catalog.homes.clone().iter() {
        if home.pending_move.is_some_and(|pending_move| pending_move.is_forced)
            && !home.is_ordered()
            && catalog.stream(stream).is_some_and(|row| row.tenant == tenant)
        {
            catalog
                .homes
                .insert(stream, StreamHome { revision: home.revision + 1, ..StreamHome::clone(home) });
        }
    }
}

/// Returns the regions that can be the home of a tenant's failover domain, in order of preference.
pub fn regions_of_domain(catalog: &Catalog, tenant: TenantId) -> Vec<RegionId> {
    let first_shard =
        catalog.tenant(tenant).and_then(|row| row.shard_set_shards).map_or(0, |shards| shards.first);
    let mut regions: Vec<RegionId> =
        regions_of_shard(catalog, ShardNo(first_shard)).map(|region| region.id).collect();
    if let Some(domain) = catalog.homes.domain(tenant) {
        regions.retain(|region| catalog.counts_for_domain(tenant, *region));
        regions.sort_by_key(|region| {
            domain.preferred_regions.iter().take_while(|other| *other != region).count()
        });
    }
    regions
}

pub(super) fn store_domain(catalog: &mut Catalog, domain: FailoverDomain) {
    let revision = catalog.revision + 1;
    catalog.homes.domain_revision = revision;
    catalog.homes.domains.insert_mut(domain.tenant, Arc::new(FailoverDomain { revision, ..domain }));
}

/// Begins the move of a domain and all of its home streams.
pub(super) fn begin_domain_move(
    catalog: &mut Catalog,
    domain: FailoverDomain,
    requested: Move,
) -> Result<bool, CatalogError> {
    let is_at_target =
        catalog.region(requested.to).is_some_and(|region| domain.is_active_in(region.origin()));
    if domain.pending_move == Some(requested) || (is_at_target && domain.has_started()) {
        return Ok(false);
    }
    let tenant = domain.tenant;
    let obstacle = if !regions_of_domain(catalog, tenant).contains(&requested.to) {
        "the target is not one of its active regions; choose another region"
    } else if domain.pending_move.is_some()
        && !(requested.is_forced && domain.has_started() && requested.to != domain.home.region)
    {
        "it is already moving; wait for that move"
    } else if catalog.home_streams_of_domain(tenant).any(|(_, home)| home.term == u16::MAX) {
        "one of its streams has moved too often; copy that stream's events to a new stream"
    } else {
        store_domain(catalog, FailoverDomain { pending_move: Some(requested), ..domain });
        for (row, home) in catalog.clone().home_streams_of_domain(tenant) {
            let mut home = StreamHome::clone(home);
            home.begin_move(requested);
            catalog.homes.insert(row.id, home);
        }
        return Ok(true);
    };
    let name = catalog.tenant(tenant).map(|row| row.name.to_string()).unwrap_or_default();
    Err(stream_home_error(format!("cannot move the home of tenant {name}: {obstacle}")))
}

fn begin_home_move(catalog: &mut Catalog, begin: v1::CatalogBeginMove) -> Result<bool, CatalogError> {
    let (stream, mut home) = require_stream_home(catalog, StreamId(begin.stream_id))?;
    let requested = Move { to: RegionId(field_to_u16("region", begin.region)?), is_forced: begin.forced };
    if begin.revision.is_some_and(|revision| revision != home.revision)
        || home.pending_move == Some(requested)
    {
        return Ok(false);
    }
    let name_of =
        |id: RegionId| catalog.region(id).map_or_else(|| id.to_string(), |region| region.name.to_string());
    check_home_region(catalog, &stream, &name_of(requested.to))?;
    if let Some(domain) = catalog.domain_of(stream.id) {
        return begin_domain_move(catalog, FailoverDomain::clone(domain), requested);
    }
    if catalog.homes.pending_conversion(stream.id).is_some() && !requested.is_forced {
        return Err(stream_home_error(format!(
            "cannot move the home of stream {}: a conversion is in progress; try again afterwards",
            stream.name
        )));
    }
    // Reject the request if another move is pending. A pending move to the current home may be replaced, because it
    // only appends late events, which the requested move also does.
    if let Some(other) =
        home.pending_move.filter(|other| other.to != home.origin.region && !requested.is_forced)
    {
        return Err(stream_home_error(format!(
            "the home of stream {} is already moving to region {}; wait for that move, or replace it with --force",
            stream.name,
            name_of(other.to)
        )));
    }
    if home.term == u16::MAX {
        let message = format!(
            "the home of stream {} has moved too often; copy its events to a new stream",
            stream.name
        );
        return Err(stream_home_error(message));
    }
    home.begin_move(requested);
    catalog.homes.insert(stream.id, home);
    Ok(true)
}

pub(super) fn end_home_move(
    catalog: &mut Catalog,
    end: &v1::CatalogEndMove,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let (stream, mut home) = require_stream_home(catalog, StreamId(end.stream_id))?;
    let Some(pending_move) = home.pending_move.filter(|_| home.revision == end.revision) else {
        return Ok(false);
    };
    let target = possible_homes(catalog, &stream).find(|region| region.id == pending_move.to).cloned();
    match target {
        Some(region) if !end.ends.is_empty() => {
            let ends = parse_cursor(&end.ends)?;
            if ends.stream != stream.id || ends.lanes().any(|(lane, _)| lane.partition.0 >= PARTITIONS) {
                return Err(malformed_error(format!(
                    "the end offsets are not those of stream {}",
                    stream.name
                )));
            }
            if home.is_ordered() {
                home.voters = voters_from_wire(&end.voters)?;
                if !home.voters.contains(&region.origin()) {
                    return Err(malformed_error(format!(
                        "the home of stream {} is not a voter",
                        stream.name
                    )));
                }
                record_lost_voters(catalog, stream.id);
            }
            let domain = catalog.domain_of(stream.id).filter(|domain| domain.has_started());
            let is_in_domain = domain.is_some();
            // Nothing past a domain's cut was acknowledged or read, unless the only copy was lost with its home.
            let may_lose_events =
                domain.is_some_and(|domain| !domain.is_in_sync() && catalog.origin_has_ended(domain.home));
            if may_lose_events {
                home.pending_move = Some(Move { is_forced: true, ..pending_move });
            }
            home.finish_move(region.origin(), &ends, now);
            if is_in_domain && !may_lose_events {
                let mut terms = catalog.homes.quarantined_terms.get(&stream.id).cloned().unwrap_or_default();
                terms.push(u32::from(home.term - 1));
                catalog.homes.quarantined_terms.insert_mut(stream.id, terms);
            } else if catalog.has_feature_level(FeatureLevel::V0_4) {
                home.add_hole_after_cut(stream.settings.partitions);
                extend_hole_over_eras(catalog, stream.id, &mut home);
            }
            // Later homes commit the term's open transactions, so the old home's journal does not have them.
            if is_in_domain && let Some(history) = catalog.homes.transaction_cuts.get_mut(&stream.id) {
                history.first_term = home.term.into();
            }
            start_journalled_term(catalog, stream.id, &home, end.transactions.clone());
        }
        _ => home.cancel_move(),
    }
    record_ended_move(catalog, stream.id, &home);
    catalog.homes.insert(stream.id, home);
    Ok(true)
}

/// Lengthens the hole of a forced move that has just finished, where the cut precedes the old lane's jump to its era. The
/// old home may have served offsets after that jump.
fn extend_hole_over_eras(catalog: &Catalog, stream: StreamId, home: &mut StreamHome) {
    let Some(index) = home.segments.iter().position(|segment| segment.term + 1 == home.term) else { return };
    if let [cut, hole, ..] = &mut home.segments[index..]
        && cut.kind == SegmentKind::Forced
        && cut.origin != home.origin
        && hole.is_hole()
    {
        for (number, length) in hole.ends.iter_mut().enumerate() {
            let era =
                catalog.era_of(Lane { stream, partition: Partition(number as u32), origin: cut.origin });
            let end = cut.ends.get(number).copied().unwrap_or_default();
            *length = length.plus(end.advanced_to_era(era).0 - end.0);
        }
    }
}

/// Updates the failover path of a stream whose move has ended. Must be called before `new_home` is stored.
fn record_ended_move(catalog: &mut Catalog, stream: StreamId, new_home: &StreamHome) {
    let Some(old_home) = catalog.homes.home_of_any_stream(stream) else { return };
    if !catalog.has_feature_level(FeatureLevel::V0_4) {
        return;
    }
    if catalog.domain_of(stream).is_some() {
        // The domain has one path for all its streams and groups.
        catalog.failovers.paths.remove_mut(&stream);
        return;
    }
    catalog.failovers.update_paths(stream, |paths| {
        let was_assigned = paths.assigned_revision.take() == Some(old_home.revision);
        if was_assigned && new_home.term > old_home.term {
            paths.keep_home();
        } else {
            paths.home.locate(old_home.origin.region, Some(new_home.origin.region));
            paths.home.locate(new_home.origin.region, None);
        }
    });
}

fn set_kafka_defaults(catalog: &mut Catalog, row: v1::CatalogKafkaDefaults) -> Result<bool, CatalogError> {
    let (tenant, defaults) = (TenantId(row.tenant_id), row.defaults.unwrap_or_default());
    if tenant == TenantId::SYSTEM || catalog.tenant(tenant).is_none() {
        return Err(catalog_error(
            Code::TenantNotFound,
            format!("tenant {tenant} does not exist, or is the system tenant"),
        ));
    }
    if defaults == catalog.homes.kafka_defaults(tenant).unwrap_or_default() {
        return Ok(false);
    }
    if defaults.automatic_failover && !defaults.home_topics {
        return Err(malformed_error(
            "automatic failover applies only to home streams; make new topics home streams too",
        ));
    }
    if defaults.ordered_topics {
        if !defaults.home_topics {
            return Err(malformed_error(
                "`ordered_topics` requires `home_topics`, which applies to compacted topics",
            ));
        }
        check_ordered_stream_regions(catalog, catalog.active_regions().count())?;
    }
    check_automatic_failover(catalog, defaults.automatic_failover)?;
    if defaults == v1::KafkaDefaults::default() {
        catalog.homes.kafka_defaults.remove_mut(&tenant);
    } else {
        catalog.homes.kafka_defaults.insert_mut(tenant, defaults);
    }
    Ok(true)
}
