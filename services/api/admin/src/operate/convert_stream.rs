//! Implements `ConvertStream`, which changes the kind of a live stream.

use futures::future::join_all;
use meridian_gateway::catalog_changes::{CATALOG_PROPOSE_TIMEOUT, DEFAULT_NODE_CONFIRMATION_TIMEOUT};
use meridian_metadata::catalog::{Catalog, FeatureLevel, StreamRow, check_home_region, possible_homes};
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{Lane, Partition, RegionId, listed};
use meridian_wire::v1::StreamKind;
use meridian_wire::{ApiError, Reason, v1};
use tokio::time::Instant;

use super::diverged_mirrors::check_no_divergence;
use crate::admin::Admin;
use crate::homes::conversion;
use crate::homes::probes::is_region_reachable;
use crate::stream_message::{home_settings, region_name, stream_to_wire};

fn refusal(reason: Reason, stream: &StreamRow, problem: &str) -> ApiError {
    ApiError::new(reason, format!("cannot convert stream {}: {problem}", stream.name))
}

pub(crate) async fn convert_stream(
    admin: &Admin,
    request: v1::ConvertStreamRequest,
) -> Result<v1::ConvertStreamResponse, ApiError> {
    let (principal, stream) = admin.gateway().resolve_stream(request.stream.as_ref()).await?;
    let is_ordered = match request.kind() {
        StreamKind::Home => false,
        StreamKind::Ordered => true,
        StreamKind::Ordinary | StreamKind::Unspecified => {
            let problem = "the new kind must be home or ordered. A stream cannot become ordinary again; an ordered \
                           stream also accepts events in every region";
            return Err(refusal(Reason::InvalidArgument, &stream, problem));
        }
    };
    // A stale catalog could report that the stream already has the kind.
    admin.catalog().read_barrier(CATALOG_PROPOSE_TIMEOUT).await.map_err(|error| {
        refusal(Reason::CatalogUnavailable, &stream, &error.to_string()).retry_after(CATALOG_PROPOSE_TIMEOUT)
    })?;
    let catalog = admin.catalog().state();
    let home = choose_home(&catalog, &stream, &request.home)?;
    let changed =
        !has_kind(&catalog, &stream, is_ordered) || catalog.homes().pending_conversion(stream.id).is_some();
    if changed {
        if !catalog.has_feature_level(FeatureLevel::V0_4) {
            let problem =
                "this requires feature level 14; upgrade all nodes, then run `meridian upgrade finalize`";
            return Err(refusal(Reason::CatalogRefused, &stream, problem));
        }
        check_regions_reachable(admin, &catalog, &stream).await?;
        Box::pin(check_mirrors_agree(admin, &catalog, &stream)).await?;
        Box::pin(conversion::convert_stream(admin, &stream, home, is_ordered)).await?;
        wait_for_nodes(admin).await;
    }
    let catalog = admin.catalog().state();
    let row = catalog.stream(stream.id).unwrap_or(&stream);
    let stream = Some(stream_to_wire(&catalog, principal.tenant_name.as_str(), row));
    Ok(v1::ConvertStreamResponse { stream, changed })
}

/// An ordered stream that `--survive region` has converted is still listed as ordered. Once the setting is off, it can
/// therefore be converted to either kind.
fn has_kind(catalog: &Catalog, stream: &StreamRow, is_ordered: bool) -> bool {
    let has_voters = catalog.homes().home_of_ordered_stream(stream.id).is_some();
    home_settings(catalog, stream).is_some_and(|home| home.global_order == is_ordered)
        && (has_voters == is_ordered || catalog.domain_of(stream.id).is_some())
}

/// The first home decides which Kafka offsets stay, so it never defaults to the region that receives the request.
fn choose_home(catalog: &Catalog, stream: &StreamRow, requested: &str) -> Result<RegionId, ApiError> {
    if let Some(home) = catalog.homes().home_of_any_stream(stream.id) {
        let name = region_name(catalog, home.origin.region);
        if requested.is_empty() || requested == name {
            return Ok(home.origin.region);
        }
        let problem = format!(
            "its home is already region {name}; omit the home, or move it first with `meridian stream move`"
        );
        return Err(refusal(Reason::CatalogRefused, stream, &problem));
    }
    if !requested.is_empty() {
        return Ok(check_home_region(catalog, stream, requested)?.id);
    }
    let regions: Vec<_> = possible_homes(catalog, stream).collect();
    if let [only] = regions.as_slice() {
        return Ok(only.id);
    }
    let problem = format!(
        "it needs a home region, whose events keep their Kafka offsets; choose one of: {}",
        listed(regions.iter().map(|region| &region.name))
    );
    Err(refusal(Reason::InvalidArgument, stream, &problem))
}

/// Fails if a mirror has diverged, because its repair would replace converted events.
async fn check_mirrors_agree(admin: &Admin, catalog: &Catalog, stream: &StreamRow) -> Result<(), ApiError> {
    let mut lanes = Vec::new();
    for origin in catalog.origins_of(stream) {
        let partitions = (0..stream.settings.partitions).map(Partition).chain([ORDER_PARTITION]);
        lanes.extend(partitions.map(|partition| Lane { stream: stream.id, partition, origin }));
    }
    check_no_divergence(admin, &lanes, &format!("convert stream {}", stream.name)).await
}

/// Fails if a region is down, because publishers would be paused until the conversion times out.
async fn check_regions_reachable(
    admin: &Admin,
    catalog: &Catalog,
    stream: &StreamRow,
) -> Result<(), ApiError> {
    let regions: Vec<RegionId> = possible_homes(catalog, stream).map(|region| region.id).collect();
    let probes: Vec<_> = regions.iter().map(|region| is_region_reachable(admin, *region)).collect();
    let results = join_all(probes).await;
    let Some(index) = results.iter().position(|is_reachable| !is_reachable) else { return Ok(()) };
    let problem = format!(
        "most nodes of region {} are unreachable; start them first",
        region_name(catalog, regions[index])
    );
    Err(refusal(Reason::CatalogRefused, stream, &problem))
}

/// Waits until the reachable nodes have this node's catalog, so that a client that starts next sees the change.
pub(super) async fn wait_for_nodes(admin: &Admin) {
    let nodes = admin.catalog().state().nodes().map(|node| node.id).collect();
    let entry_count = admin.catalog().status().applied_index.map_or(0, |index| index + 1);
    let limit = Instant::now() + DEFAULT_NODE_CONFIRMATION_TIMEOUT;
    let deadline = admin.gateway().call_deadline().map_or(limit, |deadline| deadline.min(limit));
    Box::pin(admin.catalog().wait_for_propagation(entry_count, nodes, deadline.into_std())).await;
}
