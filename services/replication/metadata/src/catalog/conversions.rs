//! Validates and applies the two commands that change a stream's kind (docs/internals/conversions.md).

use std::collections::BTreeSet;

use meridian_types::home::{Move, StreamHome};
use meridian_types::{Cursor, Offset, Origin, RegionId, StreamId, Timestamp};
use meridian_wire::v1;

use super::domain_changes::convert_ordered_stream;
use super::error::{CatalogError, malformed_error};
use super::fields::{field_to_u16, parse_cursor};
use super::home_changes::{check_home_region, require_stream_home, start_journalled_term, stream_home_error};
use super::homes::StreamHomes;
use super::ordered_conversion::{check_may_order, start_order};
use super::rows::StreamRow;
use super::state::Catalog;

impl StreamHomes {
    /// Returns a stream's last conversion, which may be pending, finished or cancelled.
    pub fn last_conversion(&self, stream: StreamId) -> Option<&v1::CatalogConversion> {
        self.conversions.get(&stream)
    }

    /// Returns the conversion in progress, during which no region accepts events.
    pub fn pending_conversion(&self, stream: StreamId) -> Option<&v1::CatalogConversion> {
        self.last_conversion(stream).filter(|row| row.is_pending)
    }

    pub fn pending_conversions(&self) -> impl Iterator<Item = &v1::CatalogConversion> {
        self.converting_streams.iter().filter_map(|stream| self.last_conversion(*stream))
    }

    /// Returns the revision with which a stream's move fences and batch stamps are compared. It never decreases.
    pub fn write_revision(&self, stream: StreamId) -> u64 {
        match self.get(stream) {
            Some(home) => home.revision,
            None => self.last_conversion(stream).map_or(0, |row| row.revision),
        }
    }

    /// Raises the [write revision](Self::write_revision) of a stream, and returns it. It must not be that of a pending
    /// conversion or move of the home.
    pub(super) fn raise_write_revision(&mut self, stream: StreamId) -> u64 {
        let revision = self.write_revision(stream) + 1;
        if let Some(home) = self.get(stream).map(|home| StreamHome::clone(home)) {
            self.insert(stream, StreamHome { revision, ..home });
        } else {
            let last = self.last_conversion(stream).cloned().unwrap_or_default();
            self.store_conversion(v1::CatalogConversion { stream_id: stream.0, revision, ..last });
        }
        revision
    }

    pub(super) fn store_conversion(&mut self, row: v1::CatalogConversion) {
        let stream = StreamId(row.stream_id);
        if row.is_pending {
            self.converting_streams.insert_mut(stream);
        } else {
            self.converting_streams.remove_mut(&stream);
        }
        self.conversions.insert_mut(stream, row);
    }

    /// Records the outcome of a pending conversion. `failure` is empty if it succeeded.
    pub(super) fn close_conversion(&mut self, row: v1::CatalogConversion, failure: String) {
        self.store_conversion(v1::CatalogConversion {
            revision: row.revision + 1,
            is_pending: false,
            failure,
            ..row
        });
    }
}

pub(super) fn begin_conversion(
    catalog: &mut Catalog,
    begin: v1::CatalogBeginConversion,
) -> Result<bool, CatalogError> {
    let v1::CatalogBeginConversion { stream_id, region, ordered } = begin;
    let row = catalog.require_non_system_stream(StreamId(stream_id))?;
    let reject = |problem: &str| stream_home_error(format!("cannot convert stream {}: {problem}", row.name));
    if let Some(pending) = catalog.homes.pending_conversion(row.id) {
        return match (pending.region, pending.ordered) == (region, ordered) {
            true => Ok(false),
            false => Err(reject("another conversion is in progress; wait for it to finish")),
        };
    }
    let origin = check_convertible(catalog, &row, region).map_err(|error| reject(&error.message))?;
    let home = catalog.homes.home_of_any_stream(row.id).map(|home| StreamHome::clone(home));
    if let Some(home) = &home {
        if !home.accepts_events_from(origin) {
            return Err(reject(
                "a move is in progress, or its home is another region; check `meridian stream list`, and try again",
            ));
        }
        if home.is_ordered() == ordered {
            // A home stream that a failover domain has converted is still reported as ordered.
            return Ok(catalog.homes.converted_streams.remove_mut(&row.id));
        }
        if home.term == u16::MAX {
            return Err(reject("its home has moved too often; copy its events to a new stream"));
        }
    }
    if ordered {
        require_stream_home(catalog, row.id)?;
        check_may_order(catalog, &row)?;
    }
    let mut revision = catalog.homes.write_revision(row.id) + 1;
    if let Some(mut home) = home {
        home.begin_move(Move { to: origin.region, is_forced: false });
        revision = revision.max(home.revision);
        catalog.homes.insert(row.id, StreamHome { revision, ..home });
    }
    let failure = String::new();
    catalog.homes.store_conversion(v1::CatalogConversion {
        stream_id,
        region,
        ordered,
        revision,
        is_pending: true,
        failure,
    });
    Ok(true)
}

/// Checks the conditions that must hold at both commands, and returns the home.
fn check_convertible(catalog: &Catalog, row: &StreamRow, region: u32) -> Result<Origin, CatalogError> {
    let problem = if catalog.domain_of(row.id).is_some() {
        "it fails over with its tenant; run `meridian tenant update --survive none` first"
    } else if catalog.is_restoring(row.id) {
        "it is being restored; finish the restore first"
    } else if catalog.restores.order_resets(row.id).iter().any(|reset| reset.is_pending) {
        "the repair of its order has not finished; run `meridian shard repair` first"
    } else if catalog.highest_era_of(row) * catalog.origins_of(row).count() as u32 > Offset::MAX_ERA {
        "earlier restores have used up its offsets; copy its events to a new stream"
    } else {
        let id = RegionId(field_to_u16("region", region)?);
        let name = catalog.region(id).map_or_else(|| id.to_string(), |region| region.name.to_string());
        return Ok(check_home_region(catalog, row, &name)?.origin());
    };
    Err(stream_home_error(problem.to_owned()))
}

/// A conversion that cannot finish is cancelled, because a rejected command would leave its publishers paused.
pub(super) fn end_conversion(catalog: &mut Catalog, end: &v1::CatalogEndConversion, now: Timestamp) -> bool {
    let stream = StreamId(end.stream_id);
    let pending = catalog.homes.pending_conversion(stream).filter(|row| row.revision == end.revision);
    let Some(pending) = pending.cloned() else { return false };
    let mut failure = end.failure.clone();
    if failure.is_empty() {
        let mut converted = catalog.clone();
        match change_kind(&mut converted, &pending, end, now) {
            Ok(()) => *catalog = converted,
            Err(error) => failure = error.message,
        }
    }
    if !failure.is_empty()
        && let Ok((_, mut home)) = require_stream_home(catalog, stream)
    {
        home.cancel_move();
        catalog.homes.insert(stream, home);
    }
    catalog.homes.close_conversion(pending, failure);
    debug_assert_eq!(catalog.homes.write_revision(stream), end.revision + 1, "the move fences are lifted");
    true
}

fn change_kind(
    catalog: &mut Catalog,
    pending: &v1::CatalogConversion,
    end: &v1::CatalogEndConversion,
    now: Timestamp,
) -> Result<(), CatalogError> {
    let row = catalog.require_non_system_stream(StreamId(end.stream_id))?;
    let (origin, ends) = (check_convertible(catalog, &row, pending.region)?, parse_cursor(&end.ends)?);
    if ends.stream != row.id || ends.lanes().any(|(lane, _)| lane.partition.0 >= row.settings.partitions) {
        return Err(malformed_error(format!("the end offsets are not those of stream {}", row.name)));
    }
    match catalog.homes.home_of_any_stream(row.id).map(|home| StreamHome::clone(home)) {
        None => {
            merge_compaction_scopes(catalog, &ends);
            let mut home =
                StreamHome::from_ordinary_stream(origin, catalog.origins_of(&row).collect(), &ends, now);
            home.revision = end.revision + 1;
            start_journalled_term(catalog, row.id, &home, None);
            catalog.homes.insert(row.id, home);
        }
        Some(home) if home.origin != origin => {
            return Err(stream_home_error("its home region was restored meanwhile; try again".to_owned()));
        }
        Some(home) => {
            let order =
                end.frozen_order.as_ref().ok_or_else(|| malformed_error("the command has no order"))?;
            if pending.ordered {
                start_order(catalog, &row, order, now)?;
            } else {
                let end = v1::CatalogEndMove { ends: end.ends.clone(), ..Default::default() };
                convert_ordered_stream(catalog, &row, home, origin, order, &end, now)?;
            }
        }
    }
    Ok(())
}

/// Log compaction now compares the keys of different origins, so it must process the compacted events again.
fn merge_compaction_scopes(catalog: &mut Catalog, ends: &Cursor) {
    let origins: BTreeSet<Origin> = ends.lanes().map(|(lane, _)| lane.origin).collect();
    if let Some(mut horizon) = catalog.compaction_horizon(ends.stream).filter(|_| origins.len() > 1).cloned()
    {
        horizon.merge_scopes();
        catalog.compaction_horizons.insert_mut(ends.stream, horizon);
    }
}
