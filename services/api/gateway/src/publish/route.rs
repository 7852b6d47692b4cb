//! Routes the publishes of a home stream to its home region, and builds the errors for when that region cannot accept
//! them.

use meridian_types::feature_level::FeatureLevel;
use meridian_types::home::StreamHome;
use meridian_types::mutant::NodeMutant;
use meridian_types::{RegionId, StreamId};
use meridian_wire::{ApiError, Reason};

use crate::gateway::Gateway;

/// The destination of a stream's next batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HomeRoute {
    /// This region is the home, or the stream has none.
    Local,
    Remote(RegionId),
    /// The stream is being converted or is switching shards, or its home is moving, or must move because its region
    /// was restored or removed.
    PausedForMove,
    /// This region is the home as far as this node knows, but may have been replaced by an automatic failover.
    LeaseExpired,
}

pub(crate) fn home_route(gateway: &Gateway, stream: StreamId) -> HomeRoute {
    let catalog = gateway.catalog().state();
    let has_fence = !NodeMutant::NoWriteFence.is_enabled();
    match catalog.homes().get(stream) {
        _ if catalog.moves().is_switching(stream) => HomeRoute::PausedForMove,
        Some(home) if (has_fence && home.pending_move.is_some()) || catalog.origin_has_ended(home.origin) => {
            HomeRoute::PausedForMove
        }
        Some(home) if home.origin != gateway.shard_host().local_origin() => {
            HomeRoute::Remote(home.origin.region)
        }
        Some(home) if has_lease_expired(gateway, stream, home) => HomeRoute::LeaseExpired,
        // The domain's first move is converting an ordered stream.
        None if catalog.domain_of(stream).is_some() => HomeRoute::PausedForMove,
        None if catalog.homes().pending_conversion(stream).is_some() => HomeRoute::PausedForMove,
        _ => HomeRoute::Local,
    }
}

pub(crate) fn has_lease_expired(gateway: &Gateway, stream: StreamId, home: &StreamHome) -> bool {
    home.automatic_failover
        && gateway.catalog().state().has_feature_level(FeatureLevel::V0_4)
        && !gateway.catalog().has_home_lease(stream)
        && !NodeMutant::NoLease.is_enabled()
}

pub(crate) fn expired_lease_message(gateway: &Gateway, stream: StreamId) -> String {
    let (stream, region) =
        stream_and_region_names(gateway, stream, gateway.shard_host().local_origin().region);
    format!(
        "region {region} has no lease for stream {stream}, which fails over automatically: a majority of the regions \
         and witnesses has not confirmed the stream's home. Try again, or connect to another region"
    )
}

/// Returns the names of a stream and of a region.
fn stream_and_region_names(gateway: &Gateway, stream: StreamId, region: RegionId) -> (String, String) {
    let catalog = gateway.catalog().state();
    let stream = catalog.stream(stream).map(|row| row.name.to_string()).unwrap_or_default();
    (stream, catalog.region(region).map(|row| row.name.to_string()).unwrap_or_default())
}

/// Rewords a NOT_LEADER error if the cause is a moving or unreachable home region, rather than an election in this
/// region.
pub(crate) fn explain_missing_leader(gateway: &Gateway, stream: StreamId, error: ApiError) -> ApiError {
    let message = match home_route(gateway, stream) {
        HomeRoute::Local => return error,
        HomeRoute::PausedForMove if gateway.catalog().state().moves().is_switching(stream) => {
            "the batch was not stored: the stream is switching to other shards; try again".to_owned()
        }
        HomeRoute::PausedForMove => {
            "the batch was not stored: the stream's home is moving; try again".to_owned()
        }
        HomeRoute::LeaseExpired => {
            format!("the batch was not stored: {}", expired_lease_message(gateway, stream))
        }
        HomeRoute::Remote(_) if gateway.catalog().state().domain_of(stream).is_some() => {
            "the batch is not confirmed: the tenant's home is unreachable or is failing over; try again"
                .to_owned()
        }
        HomeRoute::Remote(region) => {
            let (stream, region) = stream_and_region_names(gateway, stream, region);
            format!(
                "the batch was not stored: region {region}, the home of stream {stream}, is unreachable or has no \
                 leader for the partition. Try again; if the region is down, run `meridian region failover {region} \
                 --to {}`",
                gateway.local_node().region
            )
        }
    };
    ApiError { message, ..error }
}

/// Returns the error for a transactional batch that is published outside its stream's home region. Only the home's
/// coordinator can end a transaction in the home's lanes.
pub(crate) fn transaction_outside_home_error(
    gateway: &Gateway,
    stream: StreamId,
    home: RegionId,
) -> ApiError {
    let (stream, region) = stream_and_region_names(gateway, stream, home);
    let message = format!(
        "a transaction can write to stream {stream} only in its home region, {region}; connect the producer to that \
         region, or move the home with `meridian stream move {stream} --to {}`",
        gateway.local_node().region
    );
    ApiError::new(Reason::PlacementRefused, message).with("home", region)
}
