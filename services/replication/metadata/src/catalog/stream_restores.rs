//! Moves a stream's restore from a backup through its phases (docs/internals/backups.md).

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::{Offset, StreamId, Timestamp};
use meridian_wire::v1::RestorePhase;
use meridian_wire::{parse_origin, v1};

use super::error::{CatalogError, CatalogErrorCode, catalog_error, malformed_error};
use super::fields::parse_uuid;
use super::reply::{CommandOutcome, Reply};
use super::restored_homes::install_order;
use super::rows::{MAX_PAST_PARTITION_COUNTS, StreamRow};
use super::state::Catalog;

pub(super) fn restore_stream(
    catalog: &mut Catalog,
    command: v1::CatalogRestoreStream,
    at: Timestamp,
) -> Reply {
    let mut stream = catalog.require_non_system_stream(StreamId(command.stream_id))?;
    let mut restore = catalog.restores.of_stream(stream.id).cloned().unwrap_or_default();
    let conflict = || {
        let message = format!("another restore of stream {} is running; run only one at a time", stream.name);
        catalog_error(CatalogErrorCode::VersionConflict, message)
    };
    if restore.revision != command.expected_revision {
        return Err(conflict());
    }
    match (restore.phase(), command.phase()) {
        (RestorePhase::Unspecified, RestorePhase::Fenced) => {
            merged_source(catalog, &stream, command.source.unwrap_or_default())?;
        }
        (RestorePhase::Fenced | RestorePhase::Placing, RestorePhase::Placing) => {
            let source = merged_source(catalog, &stream, command.source.unwrap_or_default())?;
            let counts = &mut Arc::make_mut(&mut stream).past_partition_counts;
            counts.extend(&source.past_partition_counts);
            counts.sort_unstable();
            counts.dedup();
            let excess = counts.len().saturating_sub(MAX_PAST_PARTITION_COUNTS);
            counts.drain(..excess);
            catalog.streams.insert_mut(stream.id, Arc::clone(&stream));
            restore.source = Some(source);
        }
        (RestorePhase::Fenced, RestorePhase::Unspecified) => {}
        (RestorePhase::Placing, RestorePhase::Unspecified) => {
            if let Some(order) = &command.order {
                install_order(catalog, &stream, order, at)?;
            }
            (restore.ended_at_ms, restore.retention_changed) = (Some(at.0), false);
            restore.ends = command.ends;
        }
        _ => return Err(conflict()),
    }
    (restore.stream_id, restore.phase, restore.revision) = (stream.id.0, command.phase, catalog.revision + 1);
    catalog.restores.streams.insert_mut(stream.id, Arc::new(restore));
    Ok(CommandOutcome::StreamUpdated(stream))
}

fn name_with_tenant(stream: &StreamRow) -> String {
    format!("{}/{}", stream.tenant.0, stream.name)
}

/// Returns the id and last era of the deleted stream that had this stream's name.
fn deleted_namesake(catalog: &Catalog, stream: &StreamRow) -> Option<(StreamId, u32)> {
    let name = name_with_tenant(stream);
    let row = catalog.restores.streams.values().find(|row| row.deleted_name == name)?;
    Some((StreamId(row.stream_id), row.deleted_era))
}

/// Returns the last era that a stream's Kafka offsets can have reached. With a home, they are sums of lanes and holes.
pub(super) fn last_offset_era(catalog: &Catalog, stream: &StreamRow) -> u32 {
    let (lane_era, homes) = (catalog.highest_era_of(stream), catalog.homes());
    let Some(home) = homes.home_of_any_stream(stream.id) else { return lane_era };
    let holes = home.segments.iter().filter(|segment| segment.is_hole());
    // Half an era is left for the events.
    let hole_total = holes
        .filter_map(|hole| hole.ends.iter().map(|length| length.0).max())
        .fold(Offset::ERA_LENGTH / 2, u64::saturating_add);
    let other_eras = if homes.home_of_cuts(stream.id).is_some() {
        // Cuts have holes too: those of the backup, and one for each loss, which can repeat the lanes' jumps.
        let jumps_per_lane = 1 + catalog.restores.order_loss_count(stream.id) as u32;
        lane_era * jumps_per_lane * catalog.origins_of(stream).count() as u32
            + catalog.restores.restored_before(stream.id).era().saturating_sub(1)
    } else {
        lane_era * home.origins().len() as u32
    };
    Offset(hole_total).era() + other_eras
}

/// Keeps only the last era of a deleted stream, in which Kafka consumers may still have offsets.
pub(super) fn record_deletion(catalog: &mut Catalog, stream: &StreamRow) {
    let mut deleted_era = last_offset_era(catalog, stream);
    catalog.restores.streams.remove_mut(&stream.id);
    catalog.restores.order_resets.remove_mut(&stream.id);
    if deleted_era == 0 {
        return;
    }
    if let Some((id, era)) = deleted_namesake(catalog, stream) {
        catalog.restores.streams.remove_mut(&id);
        deleted_era = deleted_era.max(era);
    }
    let deleted_name = name_with_tenant(stream);
    let row =
        v1::CatalogStreamRestore { stream_id: stream.id.0, deleted_name, deleted_era, ..Default::default() };
    catalog.restores.streams.insert_mut(stream.id, Arc::new(row));
}

/// Validates a source, and combines it with that of an earlier backup of the same stream.
fn merged_source(
    catalog: &Catalog,
    stream: &StreamRow,
    mut source: v1::StreamSource,
) -> Result<v1::StreamSource, CatalogError> {
    let error = |problem: &str| malformed_error(format!("cannot restore stream {}: {problem}", stream.name));
    parse_uuid("the source's cluster", &source.cluster_uuid)?;
    let max_era = match catalog.homes().home_of_any_stream(stream.id) {
        Some(_) => Offset::max_restored_era_with_home(catalog.origins_of(stream).count()),
        None => Offset::MAX_RESTORED_ERA,
    };
    if let Some(previous) = catalog.restores.source(stream.id) {
        if previous.cluster_uuid != source.cluster_uuid || previous.stream_id != source.stream_id {
            return Err(error("it holds the backup of another stream; delete it, or choose another name"));
        }
        source.era = source.era.max(previous.era);
        source.origins.retain(|mapping| !previous.origins.contains(mapping));
        source.origins.extend_from_slice(&previous.origins);
    } else if let Some((_, era)) = deleted_namesake(catalog, stream) {
        source.era = source.era.max((era + 1).min(max_era));
    }
    if !source.past_partition_counts.iter().all(|count| (1..stream.settings.partitions).contains(count)) {
        return Err(error("each of `past_partition_counts` must be below its partition count"));
    }
    let (mut sources, mut targets) = (BTreeSet::new(), BTreeSet::new());
    for mapping in &source.origins {
        let from = parse_origin(mapping.source.as_ref()).map_err(|cause| error(&cause.to_string()))?;
        let to = parse_origin(mapping.target.as_ref()).map_err(|cause| error(&cause.to_string()))?;
        if !sources.insert(from) || !targets.insert(to) {
            return Err(error("`origins` must map one to one, and agree with its earlier restores"));
        }
        if catalog.origin_has_ended(to)
            || stream.custodian(to) != to
            || catalog.shard_range(to, stream.shard_set_shards).is_none()
        {
            return Err(error(&format!("origin {to} does not write to it; choose one of its regions")));
        }
    }
    let mut is_renumbered = false;
    for step in std::iter::once(&source).chain(&source.earlier) {
        if step.stream_id == 0 || !(1..=max_era).contains(&step.era) {
            return Err(error(&format!("a source needs a stream id, and an era from 1 to {max_era}")));
        }
        is_renumbered |= step.origins.iter().any(|mapping| mapping.source != mapping.target);
        if is_renumbered && step.stream_id == stream.id.0 {
            return Err(error(
                "it has the backed-up stream's id but other region ids, so old cursors would skip events; delete \
                 it and restore again, which gives it another id",
            ));
        }
    }
    Ok(source)
}
