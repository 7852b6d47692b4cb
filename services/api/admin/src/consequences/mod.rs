//! Derives the consequences of a change from the catalog before and after it. Performs no I/O and reads no clock.
//!
//! Each module compares properties of one kind of object, so it does not matter which command changed them. A harmless
//! change has no consequences. Clients ask for confirmation on `DataErased`, so it is reserved for events and schemas.

mod access;
mod billing;
mod change;
mod cluster;
mod kinds;
pub(crate) mod link_pause;
mod report;
mod residency;
mod schemas;
mod streams;
mod tenants;
#[cfg(test)]
pub(crate) mod tests;
mod tiers;

use meridian_metadata::catalog::{Catalog, CommandOutcome};
use meridian_types::Timestamp;
use meridian_wire::v1;

use self::change::Change;
use self::report::Report;

/// Like [`of_change_at`], but assumes that earlier link pauses with an end time are over.
pub fn of_change(before: &Catalog, after: &Catalog) -> Vec<v1::Consequence> {
    of_change_at(before, after, Timestamp(u64::MAX))
}

/// Returns the consequences of the one call that turned `before` into `after`, ordered by kind.
pub fn of_change_at(before: &Catalog, after: &Catalog, now: Timestamp) -> Vec<v1::Consequence> {
    let (change, mut report) = (Change { before, after }, Report::default());
    cluster::compare(change, &mut report);
    tenants::compare(change, &mut report);
    streams::compare(change, &mut report);
    tiers::compare(change, &mut report);
    link_pause::compare(change, now, &mut report);
    schemas::compare(change, &mut report);
    access::compare(change, &mut report);
    billing::compare(change, &mut report);
    report.into_consequences()
}

/// Returns the further consequences of a call in a list that began at `initial`, if it recreates a stream of `initial`.
pub(crate) fn of_replacement(initial: &Catalog, before: &Catalog, after: &Catalog) -> Vec<v1::Consequence> {
    let mut report = Report::default();
    for outcome in after.outcomes_since(before).unwrap_or_default() {
        if let CommandOutcome::StreamCreated { stream, is_new: true } = outcome
            && initial.stream_by_name(stream.tenant, &stream.name).is_some()
        {
            streams::compare_with_predecessor(Change { before: initial, after }, stream, &mut report);
        }
    }
    report.into_consequences()
}
