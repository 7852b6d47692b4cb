//! Helpers for data residency: they read from API messages which regions store a restricted stream or tenant.

use crate::v1;
use crate::v1::stream_region::State;

/// Returns the names of the regions that accept publishes, given the `regions` of a [`v1::Stream`] or [`v1::Tenant`].
/// The result is empty if there is no restriction.
pub fn active_regions(regions: &[v1::StreamRegion]) -> Vec<String> {
    regions.iter().filter(|row| row.state() == State::Active).map(|row| row.name.clone()).collect()
}

/// Whether `region` serves reads of a stream or tenant, given the `regions` of its [`v1::Stream`] or [`v1::Tenant`].
pub fn is_stored_in(regions: &[v1::StreamRegion], region: &str) -> bool {
    let is_stored = |row: &v1::StreamRegion| matches!(row.state(), State::Active | State::Draining);
    regions.is_empty() || regions.iter().any(|row| row.name == region && is_stored(row))
}

/// Whether the settings have regions or a priority, which nodes older than release 0.3.0 ignore.
pub fn has_regions_or_priority(settings: &v1::StreamSettings) -> bool {
    settings.regions.as_ref().is_some_and(|regions| !regions.names.is_empty())
        || matches!(settings.priority(), v1::StreamPriority::Low | v1::StreamPriority::High)
}
