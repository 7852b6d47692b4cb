//! Implements `ValidateChanges`, which calls the real services with a gateway whose state is forked
//! (docs/internals/dry-runs.md).

use std::time::Duration;

use http::uri::PathAndQuery;
use meridian_access::{Permission, Resource};
use meridian_gateway::Gateway;
use meridian_gateway::gateway::caller::Caller;
use meridian_gateway::gateway::dry_run::DryRun;
use meridian_metadata::catalog::Catalog;
use meridian_metadata::{ProposeError, RaftGroupHandle, StateMachine};
use meridian_transport::call_limits::CallKind;
use meridian_wire::dry_run::{DRY_RUN_CHANGES, DRY_RUN_READS};
use meridian_wire::{
    ApiError, EncodedCodec, FALLBACK_METADATA_KEY, Message as _, REQUEST_ID_KEY, Reason, Rpc, decode_message,
    v1,
};
use tokio::time::{Instant, timeout_at};
use tonic::client::Grpc;
use tonic::codegen::Bytes;
use tonic::metadata::MetadataMap;
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use crate::admin::Admin;
use crate::consequences::{of_change_at, of_replacement};

/// The changes that remain after this time, or after results of this size, are not checked.
const MAX_DURATION: Duration = Duration::from_secs(60);
const MAX_RESULT_BYTES: usize = 16 << 20;
/// A node runs longer lists one at a time, which bounds their memory and CPU use.
const MAX_CHANGES_IN_SHORT_LIST: usize = 32;
/// Time that a Raft group without a known leader gets to respond.
const LEADERLESS_BARRIER_TIMEOUT: Duration = Duration::from_millis(500);

pub struct DryRunApi {
    pub admin: Admin,
    /// Builds the services that have dry runs, including their admission.
    pub build_routes: fn(&Admin) -> Routes,
}

#[tonic::async_trait]
impl v1::dry_run_service_server::DryRunService for DryRunApi {
    async fn validate_changes(
        &self,
        request: Request<v1::ValidateChangesRequest>,
    ) -> Result<Response<v1::ValidateChangesResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        self.admin.gateway().to_grpc_response(self.validate(request.changes, &metadata).await)
    }
}

impl DryRunApi {
    async fn validate(
        &self,
        changes: Vec<v1::ProposedChange>,
        metadata: &MetadataMap,
    ) -> Result<v1::ValidateChangesResponse, ApiError> {
        self.admin.check_serves_reads()?;
        let limit = Instant::now() + MAX_DURATION;
        let deadline = self.admin.gateway().call_deadline().map_or(limit, |deadline| deadline.min(limit));
        let _turn = if changes.len() > MAX_CHANGES_IN_SHORT_LIST {
            let turn = timeout_at(deadline, self.admin.long_dry_run_lock().lock()).await;
            Some(turn.map_err(|_| limit_error())?)
        } else {
            None
        };
        let catalog_barrier = Box::pin(catch_up(self.admin.catalog())).await;
        let uses_placement = changes.iter().any(v1::ProposedChange::is_cluster_call);
        let placement_barrier =
            if uses_placement { Box::pin(catch_up(self.admin.placement_group())).await } else { Ok(()) };
        // A catalog that may be stale cannot show that a change is invalid.
        let mut lacks_earlier_change = catalog_barrier.is_err();
        let gateway =
            self.admin.gateway().with_dry_run(DryRun::new(&self.admin, catalog_barrier, placement_barrier));
        let routes = (self.build_routes)(&self.admin.with_gateway(gateway.clone())).prepare();

        let (mut results, mut result_bytes) = (Vec::new(), 0);
        let mut earlier_denial: Option<ApiError> = None;
        for change in changes {
            let before = gateway.catalog().state();
            let path =
                DRY_RUN_CHANGES.iter().chain(DRY_RUN_READS).copied().find(|path| *path == change.method);
            let is_read = path.is_some_and(|path| DRY_RUN_READS.contains(&path));
            if let Some(dry_run) = gateway.dry_run() {
                dry_run.set_viewer_scope(viewer_scope(&change));
            }
            let outcome = match path {
                _ if result_bytes > MAX_RESULT_BYTES || Instant::now() >= deadline => Err(limit_error()),
                Some(path) => {
                    let response = Box::pin(call(routes.clone(), &gateway, path, change.request, metadata));
                    timeout_at(deadline, response).await.unwrap_or_else(|_| Err(limit_error()))
                }
                None => {
                    let message = format!("method {:.100} has no dry run; leave it out", change.method);
                    Err(ApiError::new(Reason::InvalidArgument, message))
                }
            };
            let consequences = consequences_since(&gateway, &before, outcome.is_ok());
            let mut result = v1::ChangeResult { consequences, ..v1::ChangeResult::default() };
            let denial = gateway.dry_run().and_then(DryRun::take_deferred_denial);
            match outcome {
                Ok(response) => {
                    // A copy, because the response shares a much larger buffer.
                    result.response = Bytes::copy_from_slice(&response);
                    // A permitted change may depend on a denied one, so it does not pass either.
                    earlier_denial = denial.map(|denial| denial.error).or(earlier_denial);
                    if let Some(error) = earlier_denial.as_ref().filter(|_| !is_read) {
                        result.refusal = Some(error.clone().with("otherwise_valid", true).into());
                        result.inconclusive = true;
                    }
                }
                Err(error) => {
                    let hiding_denial =
                        denial.filter(|denial| !denial.may_view_tenant && describes_other_objects(&error));
                    let error = hiding_denial.map_or(error, |denial| denial.error);
                    result.inconclusive = lacks_earlier_change || path.is_none() || is_inconclusive(&error);
                    result.refusal = Some(error.into());
                    lacks_earlier_change |= result.inconclusive && !is_read;
                }
            }
            result_bytes += result.encoded_len();
            results.push(result);
            tokio::task::yield_now().await;
        }
        Ok(v1::ValidateChangesResponse { results })
    }
}

/// Returns the scope for [`DryRun::set_viewer_scope`], or `None` if a viewer must not validate the change: it could
/// give permissions in the fork, or its result shows more than `view` does.
fn viewer_scope(change: &v1::ProposedChange) -> Option<Resource> {
    fn request<R: Rpc>(change: &v1::ProposedChange) -> Option<R> {
        decode_message(change.request.clone()).ok()
    }
    let tenant = |name: String| name.parse().ok().map(Resource::Tenant);
    match change.method.as_str() {
        v1::CreateStreamRequest::PATH
        | v1::UpdateStreamRequest::PATH
        | v1::DeleteStreamRequest::PATH
        | v1::MoveHomeRequest::PATH
        | v1::ConvertStreamRequest::PATH
        | v1::MoveStreamRequest::PATH
        | v1::UpdateGroupRequest::PATH
        | v1::DeleteGroupRequest::PATH
        | v1::PutQueueRequest::PATH
        | v1::PutShareGroupSettingsRequest::PATH
        | v1::RegisterSchemaRequest::PATH
        | v1::UpdateSchemaSettingsRequest::PATH
        | v1::PutStreamContractRequest::PATH
        | v1::SetKafkaDefaultsRequest::PATH
        | v1::SetSurvivalRequest::PATH
        | v1::UpdateLinkRequest::PATH => Some(Resource::Cluster),
        // A start time and the check for a schema's use both search events.
        v1::CreateGroupRequest::PATH => {
            let from = request::<v1::CreateGroupRequest>(change)?.start.and_then(|start| start.from);
            (!matches!(from, Some(v1::group_start::From::TimeMs(_)))).then_some(Resource::Cluster)
        }
        v1::DeleteSchemaVersionsRequest::PATH => {
            let deletion = request::<v1::DeleteSchemaVersionsRequest>(change)?;
            (!deletion.permanent || deletion.force).then_some(Resource::Cluster)
        }
        v1::CreateTenantRequest::PATH => tenant(request::<v1::CreateTenantRequest>(change)?.name),
        v1::DeleteTenantRequest::PATH => tenant(request::<v1::DeleteTenantRequest>(change)?.name),
        v1::SetTenantRegionsRequest::PATH => tenant(request::<v1::SetTenantRegionsRequest>(change)?.name),
        v1::SetTenantRegionsLockRequest::PATH => {
            tenant(request::<v1::SetTenantRegionsLockRequest>(change)?.name)
        }
        // A principal's quota has no tenant.
        v1::PutQuotaRequest::PATH => tenant(request::<v1::PutQuotaRequest>(change)?.quota?.tenant),
        v1::DeleteQuotaRequest::PATH => tenant(request::<v1::DeleteQuotaRequest>(change)?.tenant),
        _ => None,
    }
}

/// Whether a refusal shows the tenant's quota, or names a group that prevents a stream's deletion.
fn describes_other_objects(error: &ApiError) -> bool {
    error.reason == Reason::QuotaUsedUp
        || (error.reason == Reason::CatalogRefused && error.metadata.contains_key("group"))
}

/// A read barrier that does not wait out an outage, because clients make a dry run before each emergency change too.
async fn catch_up<M: StateMachine>(group: &RaftGroupHandle<M>) -> Result<(), ProposeError> {
    if group.read_barrier_failing_on_outage().await.is_ok() {
        return Ok(());
    }
    // A busy leader may only have been late with its heartbeats.
    group.read_barrier(LEADERLESS_BARRIER_TIMEOUT).await
}

fn limit_error() -> ApiError {
    ApiError::new(
        Reason::Overloaded,
        "the dry run reached its limit of time or size; send fewer changes at once",
    )
}

/// Makes one call with the credentials of the gateway's caller.
async fn call(
    routes: Routes,
    gateway: &Gateway,
    path: &'static str,
    request: Bytes,
    metadata: &MetadataMap,
) -> Result<Bytes, ApiError> {
    CallKind::from_path(path).required_permit_bytes(request.len() as u64)?;
    let mut request = Request::new(request);
    // Never copy `meridian-node`: the other node would make the change.
    if let Some(endpoint) = metadata.get(FALLBACK_METADATA_KEY) {
        request.metadata_mut().insert(FALLBACK_METADATA_KEY, endpoint.clone());
    }
    if let Caller::Authenticated(caller) = gateway.caller() {
        request.extensions_mut().insert(caller.authentication.clone());
    }
    let mut services = Grpc::new(routes).max_decoding_message_size(MAX_RESULT_BYTES);
    let Ok(()) = services.ready().await;
    let response = services.unary(request, PathAndQuery::from_static(path), EncodedCodec).await;
    response.map(Response::into_inner).map_err(|mut status| {
        // No audit record has this id.
        status.metadata_mut().remove(REQUEST_ID_KEY);
        ApiError::from_status(&status).unwrap_or_else(|| {
            ApiError::new(
                Reason::InvalidArgument,
                format!("invalid request for {path}: {}", status.message()),
            )
        })
    })
}

/// Whether the same change may succeed for another principal, in another region or at another time.
fn is_inconclusive(error: &ApiError) -> bool {
    error.reason == Reason::PermissionDenied
        || error.reason.is_passing()
        || error.allowed_regions().is_some()
        || (error.reason == Reason::GroupInUse && error.metadata.contains_key("region"))
}

/// Returns the consequences of the last call. A refused call has those of the commands that it had already applied.
fn consequences_since(gateway: &Gateway, before: &Catalog, is_accepted: bool) -> Vec<v1::Consequence> {
    let Some(dry_run) = gateway.dry_run() else { return Vec::new() };
    let mut consequences = dry_run.take_consequences();
    if !is_accepted {
        consequences.clear();
    }
    let after = gateway.catalog().state();
    if after.revision() != before.revision() {
        consequences.extend(of_change_at(before, &after, gateway.clock().now()));
        consequences.extend(of_replacement(&dry_run.initial_catalog, before, &after));
    }
    consequences.sort_by_key(|consequence| consequence.kind);
    let Some(identity) = gateway.identity() else { return consequences };
    // Every role includes `view`, so only a call on one stream or subject can affect objects that its caller may not
    // see: other streams of the tenant.
    let is_hidden = |resource: &Resource| {
        resource.tenant().is_some_and(|tenant| before.tenant_by_name(tenant).is_some())
            && before.access().authorize(identity, Permission::View, resource).is_err()
    };
    for consequence in &mut consequences {
        if consequence.object.starts_with("stream ") || consequence.object.ends_with(" streams") {
            consequence.object = redact_names(&consequence.object, &is_hidden);
            consequence.message = redact_names(&consequence.message, &is_hidden);
        }
    }
    consequences
}

/// Replaces the hidden `TENANT/STREAM` names in a text.
fn redact_names(text: &str, is_hidden: &dyn Fn(&Resource) -> bool) -> String {
    const SEPARATORS: [char; 4] = [' ', ',', '(', ')'];
    let mut redacted = String::new();
    for part in text.split_inclusive(SEPARATORS) {
        let word = part.trim_end_matches(SEPARATORS);
        let is_redacted = word.parse::<Resource>().is_ok_and(|resource| is_hidden(&resource));
        redacted.push_str(if is_redacted { "<hidden>" } else { word });
        redacted.push_str(&part[word.len()..]);
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redacts_only_hidden_names() {
        let is_hidden = |resource: &Resource| resource.to_string() != "shop/a.b";
        assert_eq!(
            redact_names("12 streams (shop/a, shop/a.b and 10 more) will follow shop/c", &is_hidden),
            "12 streams (<hidden>, shop/a.b and 10 more) will follow <hidden>"
        );
    }
}
