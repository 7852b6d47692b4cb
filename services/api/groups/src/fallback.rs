//! Keeps a client that has fallen back to this region from creating or using a second regional group or queue, which
//! would process the stream again.

use meridian_coordination::stored::GroupId;
use meridian_types::RegionId;
use meridian_wire::{ApiError, FALLBACK_METADATA_KEY, Reason, v1};
use tonic::metadata::MetadataMap;
use v1::ask_group_request::Ask;
use v1::ask_group_response::Answer;

use crate::errors::CLIENT_RETRY_DELAY;
use crate::manager::GroupManager;

/// Returns the `host:port` of the client's first endpoint, if the client reports that it has fallen back from it.
pub(crate) fn fallback_source(metadata: &MetadataMap) -> Option<String> {
    metadata.get(FALLBACK_METADATA_KEY).map(|value| value.to_str().unwrap_or_default().to_owned())
}

/// Like [`fallback_source`], but ignores an endpoint that no node advertises. The client may then still be in its own region,
/// so an explicit request to create a group or queue must succeed.
pub(crate) fn known_fallback_source(manager: &GroupManager, metadata: &MetadataMap) -> Option<String> {
    fallback_source(metadata).filter(|endpoint| region_of_endpoint(manager, endpoint).is_some())
}

fn region_of_endpoint(manager: &GroupManager, endpoint: &str) -> Option<RegionId> {
    let state = manager.catalog().state();
    state
        .nodes()
        .find(|node| host_and_port(&node.client_address).eq_ignore_ascii_case(endpoint))
        .map(|node| node.region)
}

/// Checks that a client that has fallen back from `first_endpoint` may use or create the group in this region.
///
/// If no node advertises that endpoint, its region is unknown, and only the creation of a second group is rejected.
///
/// # Errors
/// NOT_LEADER, so that the client tries its other endpoints.
pub(crate) async fn check_fallback(
    manager: &GroupManager,
    id: &GroupId,
    first_endpoint: &str,
    is_queue: bool,
) -> Result<(), ApiError> {
    let state = manager.catalog().state();
    let first_region = region_of_endpoint(manager, first_endpoint);
    if first_region == Some(manager.shard_host().local_origin().region)
        || state.domain_of(id.stream).is_some()
    {
        return Ok(());
    }
    let lookup = Ask::Get(v1::GetGroupRequest::default());
    let exists_here = match manager.call_coordinator(id, Vec::new(), lookup).await {
        Ok(Answer::Group(v1::CreateGroupResponse { group: Some(group), .. }))
            if first_region.is_none() || group.scope() == v1::GroupScope::Global =>
        {
            return Ok(());
        }
        Ok(_) => true,
        Err(error) if error.reason == Reason::GroupNotFound => false,
        Err(error) => return Err(error),
    };
    let mut others = manager.same_name_groups(id).await?;
    others.retain(|_, record| record.stored_group.queue.is_some() == is_queue);
    let owner = match first_region {
        Some(region) if others.contains_key(&region) => state.region(region),
        _ if exists_here => None,
        _ => others.keys().find_map(|region| state.region(*region)),
    };
    owner.map_or(Ok(()), |region| Err(wrong_region_error(id, region.name.as_str(), is_queue)))
}

fn host_and_port(endpoint: &str) -> &str {
    endpoint.split_once("://").map_or(endpoint, |(_, authority)| authority).trim_end_matches('/')
}

pub(crate) fn wrong_region_error(id: &GroupId, region: &str, is_queue: bool) -> ApiError {
    let kind = if is_queue { "queue" } else { "group" };
    let message = format!(
        "{kind} {} belongs to region {region}, so its clients do not fail over to other regions. To enable \
         failover, make it global with `meridian {kind} update --scope global`. To use a separate {kind} in \
         this region, list this node as the first endpoint",
        id.name
    );
    ApiError::new(Reason::NotLeader, message).with("region", region).retry_after(CLIENT_RETRY_DELAY)
}
