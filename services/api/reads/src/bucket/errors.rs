//! Builds and recognises the errors of tiered reads. Such an error means that the events exist, so no caller may turn
//! it into a gap.

use std::fmt::Display;
use std::time::Duration;

use meridian_wire::{ApiError, Reason};

/// The error detail that marks these errors. It reaches other nodes too.
const TIER_DETAIL_KEY: &str = "tier";
const LOADING: &str = "loading";
const RETRY_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn unavailable_error(cause: impl Display) -> ApiError {
    ApiError::new(Reason::NotReady, format!("tiered storage is unavailable: {cause}"))
        .with(TIER_DETAIL_KEY, "unavailable")
        .retry_after(RETRY_DELAY)
}

pub(crate) fn damaged_error(cause: impl Display) -> ApiError {
    ApiError::new(Reason::Damaged, format!("tiered events are lost or damaged: {cause}"))
        .with(TIER_DETAIL_KEY, "damaged")
}

/// Tells another node to repeat its request, which would otherwise stay open until the bucket responds.
pub fn loading_error() -> ApiError {
    ApiError::new(Reason::NotReady, "the events are being loaded from the bucket; try again")
        .with(TIER_DETAIL_KEY, LOADING)
}

pub fn is_tier_error(error: &ApiError) -> bool {
    error.metadata.contains_key(TIER_DETAIL_KEY)
}

pub(crate) fn is_loading_error(error: &ApiError) -> bool {
    error.metadata.get(TIER_DETAIL_KEY).is_some_and(|state| state == LOADING)
}
