//! Implements the gRPC `AccessService`, which manages tenants, service accounts, API keys and grants.

use std::fmt::Display;
use std::str::FromStr;
use std::time::{SystemTime, UNIX_EPOCH};

use meridian_access::{
    ApiKey, AuditEvent, AuditStage, AuthorizationSubject as _, Grant, HomeTenant, KeyId, Permission,
    PrincipalKind, PrincipalName, Resource, Role, StoredApiKey,
};
use meridian_metadata::catalog::FeatureLevel;
use meridian_metadata::catalog::{
    AccessChange, AccessControlState, CatalogChange, CommandOutcome, HomeChange, ServiceAccountRow,
    ShardSetChange,
};
use meridian_types::{TenantName, Timestamp, counted};
use meridian_wire::{ApiError, Reason, v1};
use tonic::{Request, Response, Status};

use super::pages::paginate;
use super::survival::{set_survival, survival_status, survival_to_wire};
use crate::access::new_key::build_stored_key;
use crate::admin::Admin;
use crate::homes::probes::reaches_majority;
use crate::move_messages::{tenant_move_progress, tenant_regions};
use crate::operate::move_stream::wait_for_switch;
use meridian_gateway::Gateway;
use meridian_gateway::audit::changes::AuditedCallOutcome;
use meridian_gateway::audit::request::NewKeyId;
use meridian_gateway::gateway::caller::{AuthMethod, Caller};
use meridian_transport::connections::Connection;

/// Maximum number of grants in a `WhoAmI` response.
const MAX_WHO_AM_I_GRANTS: usize = 1000;

pub struct AccessApi(pub Admin);

fn parse_arg<T: FromStr<Err: Display>>(text: &str) -> Result<T, ApiError> {
    text.parse().map_err(|error: T::Err| ApiError::new(Reason::InvalidArgument, error.to_string()))
}

/// Parses a page token, which names the last row of the previous page. Returns `None` for an empty token.
fn parse_page_token<T: FromStr>(token: &str) -> Result<Option<T>, ApiError> {
    let invalid_token_error = |_| {
        ApiError::new(
            Reason::InvalidArgument,
            "invalid page_token: use the token from the previous page of this list",
        )
    };
    if token.is_empty() { Ok(None) } else { token.parse().map(Some).map_err(invalid_token_error) }
}

fn parse_grant(grant: Option<v1::Grant>) -> Result<Grant, ApiError> {
    let grant = grant.ok_or_else(|| {
        ApiError::new(Reason::InvalidArgument, "invalid request: the `grant` field is required")
    })?;
    Ok(Grant {
        principal: parse_arg(&grant.principal)?,
        role: parse_arg(&grant.role)?,
        resource: parse_arg(&grant.resource)?,
    })
}

fn grant_to_wire(grant: &Grant) -> v1::Grant {
    v1::Grant {
        principal: grant.principal.to_string(),
        role: grant.role.to_string(),
        resource: grant.resource.to_string(),
    }
}

fn unix_millis(time: SystemTime) -> u64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
}

fn api_key_to_wire(key: &StoredApiKey) -> v1::ApiKey {
    v1::ApiKey {
        id: key.id.to_string(),
        principal: key.principal.to_string(),
        created_at_ms: key.created_at.0,
        expires_at_ms: key.expires_at.map_or(0, |timestamp| timestamp.0),
        last_used_ms: key.last_used_at.map_or(0, |timestamp| timestamp.0),
    }
}

/// Stores `key` for `principal` and adds the principal to the cluster's owners.
///
/// # Errors
/// Fails if the catalog is unavailable or rejects the change.
pub async fn add_cluster_owner(
    gateway: &Gateway,
    key: &ApiKey,
    principal: PrincipalName,
) -> Result<(), ApiError> {
    gateway.raise_feature_level(FeatureLevel::AccessControl).await?;
    let grant = Grant { principal: principal.clone(), resource: Resource::Cluster, role: Role::Owner };
    let (resource, details) =
        (Some(principal.to_string()), serde_json::json!({ "new_api_key": key.id().to_string() }));
    let stored_key = build_stored_key(gateway, key, principal, None).await?;
    let apply_changes = async {
        for change in [AccessChange::CreateGrant(grant), AccessChange::CreateApiKey(stored_key)] {
            gateway.propose_change(CatalogChange::ChangeAccess(change)).await?;
        }
        Ok(())
    };
    if !gateway.is_audit_enabled() {
        return apply_changes.await;
    }
    // Adding an owner is requested through a file, not an RPC, so the audit record names the CLI command.
    let audited_command = Some("auth new-owner".to_owned());
    let event = AuditEvent {
        call_name: audited_command,
        target: resource,
        details,
        ..gateway.audit_event(AuditStage::Requested)
    };
    // Boxed so that this rare operation does not enlarge the node's startup future.
    Box::pin(gateway.run_audited(event, apply_changes, AuditedCallOutcome::from_result)).await?
}

impl AccessApi {
    /// Commits an access change and waits until all reachable nodes have applied it. Returns `false` for a no-op.
    async fn commit_access_change(&self, change: AccessChange) -> Result<bool, ApiError> {
        self.0.gateway().raise_feature_level(change.required_feature_level()).await?;
        match self.0.gateway().commit_change(CatalogChange::ChangeAccess(change)).await? {
            CommandOutcome::AccessChanged(changed) => Ok(changed),
            other => Err(ApiError::new(
                Reason::Internal,
                format!("unexpected response from the catalog: {other:?}"),
            )),
        }
    }

    fn who_am_i(&self) -> v1::WhoAmIResponse {
        let tenant = self.0.gateway().default_tenant().map(|tenant| tenant.to_string()).unwrap_or_default();
        let Caller::Authenticated(caller) = self.0.gateway().caller() else {
            return v1::WhoAmIResponse { tenant, ..v1::WhoAmIResponse::default() };
        };
        let state = self.0.catalog().state();
        let (grants, authentication) = (state.access().grants(), &caller.authentication);
        let names = std::iter::once(authentication.principal())
            .chain(grants.user_groups_with_grants_for(&authentication.identity));
        let caller_grants = names.flat_map(|name| grants.for_principal(name));
        let (key, token) =
            (authentication.api_key_id().and_then(|id| state.access().key(id)), authentication.token());
        let certificate = caller.connection.as_ref().and_then(Connection::certificate);
        let certificate =
            certificate.filter(|_| matches!(authentication.method, AuthMethod::Certificate { .. }));
        v1::WhoAmIResponse {
            principal: authentication.principal().to_string(),
            api_key_id: authentication.api_key_id().map(|id| id.to_string()).unwrap_or_default(),
            api_key_expires_at_ms: key.and_then(|key| key.expires_at).map_or(0, |timestamp| timestamp.0),
            grants: caller_grants.take(MAX_WHO_AM_I_GRANTS).map(|grant| grant_to_wire(&grant)).collect(),
            tenant,
            certificate_expires_at_ms: certificate.map_or(0, |cert| unix_millis(cert.info().not_after)),
            groups: authentication.identity.groups().iter().map(ToString::to_string).collect(),
            token_issuer: token.map(|token| token.issuer.to_string()).unwrap_or_default(),
            token_expires_at_ms: token.map_or(0, |token| token.expires_at.0),
        }
    }

    fn evaluate_access(&self, request: &v1::CheckAccessRequest) -> Result<v1::CheckAccessResponse, ApiError> {
        let (permission, resource): (Permission, Resource) =
            (parse_arg(&request.permission)?, parse_arg(&request.resource)?);
        let state = self.0.catalog().state();
        let caller = self.0.gateway().identity();
        let subject: Option<PrincipalName> = Some(&request.principal)
            .filter(|name| !name.is_empty())
            .map(|name| parse_arg(name))
            .transpose()?;
        let decision = match (subject, caller) {
            (Some(subject), Some(caller)) if subject != *caller.principal() => {
                let caller_decision =
                    state.access().authorize(caller, Permission::ManageAccess, &Resource::Cluster);
                caller_decision
                    .map_err(|denial| ApiError::new(Reason::PermissionDenied, denial.to_string()))?;
                state.access().authorize(&subject, permission, &resource)
            }
            (Some(subject), None) => state.access().authorize(&subject, permission, &resource),
            (_, Some(caller)) => state.access().authorize(caller, permission, &resource),
            // Authentication is disabled, so everything is allowed.
            (None, None) => Ok(()),
        };
        Ok(match decision {
            Ok(()) => v1::CheckAccessResponse { allowed: true, ..v1::CheckAccessResponse::default() },
            Err(denial) => v1::CheckAccessResponse {
                allowed: false,
                why: denial.to_string(),
                smallest_role: denial
                    .smallest_sufficient_role()
                    .map(|role| role.to_string())
                    .unwrap_or_default(),
            },
        })
    }

    async fn create_tenant(&self, name: &str) -> Result<v1::CreateTenantResponse, ApiError> {
        Ok(v1::CreateTenantResponse {
            created: self.commit_access_change(AccessChange::CreateTenant(parse_arg(name)?)).await?,
        })
    }

    async fn restrict_tenant_regions(
        &self,
        request: &v1::SetTenantRegionsRequest,
    ) -> Result<v1::SetTenantRegionsResponse, ApiError> {
        let name: TenantName = parse_arg(&request.name)?;
        let regions = request.regions.iter().map(|region| parse_arg(region)).collect::<Result<_, _>>()?;
        let tenant = self.0.gateway().principal_for_tenant(name)?.tenant;
        // Clients also make this call to create a restricted tenant, which must not erase an existing one's events.
        let catalog = self.0.catalog().state();
        if !request.move_streams
            && catalog.tenant_move(tenant).is_none()
            && catalog.tenant_needs_move(tenant, &regions)
        {
            let is_first = catalog.stream_count(tenant) > 0
                && catalog.tenant(tenant).is_some_and(|row| row.shard_set_shards.is_none());
            let message = format!(
                "cannot change the regions of tenant {}: {}. To move it, run `meridian tenant update --regions` of \
                 release 0.4.0 or later, or set `move_streams`",
                request.name,
                if is_first { "it already has streams" } else { "its data must be copied to other shards" }
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        self.0
            .gateway()
            .commit_change(CatalogChange::ShardSets(ShardSetChange::RestrictTenant { tenant, regions }))
            .await?;
        Box::pin(wait_for_switch(&self.0, move |catalog| {
            let mut moving = catalog.moves().iter().filter_map(|pending| catalog.stream(pending.stream));
            catalog.tenant_move(tenant).is_some() || moving.any(|row| row.tenant == tenant)
        }))
        .await;
        Ok(v1::SetTenantRegionsResponse {})
    }

    async fn store_region_lock(
        &self,
        request: &v1::SetTenantRegionsLockRequest,
    ) -> Result<v1::SetTenantRegionsLockResponse, ApiError> {
        let name: TenantName = parse_arg(&request.name)?;
        let tenant = self.0.gateway().principal_for_tenant(name)?.tenant;
        self.0.gateway().raise_feature_level(FeatureLevel::V0_4).await?;
        let change = ShardSetChange::SetRegionLock { tenant, locked: request.regions_locked };
        self.0.gateway().commit_change(CatalogChange::ShardSets(change)).await?;
        Ok(v1::SetTenantRegionsLockResponse {})
    }

    async fn store_kafka_defaults(
        &self,
        request: v1::SetKafkaDefaultsRequest,
    ) -> Result<v1::SetKafkaDefaultsResponse, ApiError> {
        let tenant_id = self.0.gateway().authorize_tenant(&request.tenant)?.tenant.0;
        self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        let change =
            HomeChange::SetKafkaDefaults(v1::CatalogKafkaDefaults { tenant_id, defaults: request.defaults });
        let changed = self.0.gateway().commit_change(CatalogChange::from_home_change(change)).await?
            == CommandOutcome::HomesChanged(true);
        Ok(v1::SetKafkaDefaultsResponse { changed })
    }

    async fn delete_tenant(&self, name: &str) -> Result<v1::DeleteTenantResponse, ApiError> {
        let name: TenantName = parse_arg(name)?;
        Box::pin(self.0.check_assumed_confirmations(&name)).await?;
        Ok(v1::DeleteTenantResponse {
            deleted: self.commit_access_change(AccessChange::DeleteTenant(name)).await?,
        })
    }

    fn list_tenants(
        &self,
        request: &v1::ListTenantsRequest,
        has_majority: bool,
    ) -> Result<v1::ListTenantsResponse, ApiError> {
        let last_listed_name: Option<TenantName> = parse_page_token(&request.page_token)?;
        let state = self.0.catalog().state();
        let rows = state
            .tenants_after(last_listed_name.as_ref())
            .filter(|row| self.0.gateway().can_see_tenant(&row.name));
        let rows = rows.map(|row| v1::Tenant {
            name: row.name.to_string(),
            regions: tenant_regions(&state, row),
            move_progress: tenant_move_progress(&state, row),
            has_unerasable_group_state: state.has_unerasable_group_state(row.id),
            regions_locked: row.regions_locked,
            kafka_defaults: state.homes().kafka_defaults(row.id),
            survival: state.homes().domain(row.id).map(|domain| survival_to_wire(&state, domain)),
            survival_status: state.homes().domain(row.id).map(|domain| {
                let status = survival_status(&state, domain);
                v1::SurvivalStatus {
                    in_sync: status.in_sync && has_majority,
                    awaits_majority: status.in_sync && !has_majority,
                    ..status
                }
            }),
        });
        let (tenants, next_page_token) = paginate(rows, request.page_size, |row| row.name.clone());
        Ok(v1::ListTenantsResponse { tenants, next_page_token })
    }

    async fn create_account(
        &self,
        request: v1::CreateServiceAccountRequest,
    ) -> Result<v1::CreateServiceAccountResponse, ApiError> {
        let name: PrincipalName = parse_arg(&request.name)?;
        let clears_description = request.has_description && request.description.is_empty();
        let has_description = |access: &AccessControlState| {
            access.account(&name).is_some_and(|row| !row.description.is_empty())
        };
        if clears_description && has_description(self.0.catalog().state().access()) {
            let was_cleared =
                self.commit_access_change(AccessChange::ClearAccountDescription(name.clone())).await?;
            return Ok(v1::CreateServiceAccountResponse { changed: was_cleared });
        }
        let (description, created_at) = (request.description, self.0.clock().now());
        let row = ServiceAccountRow { name: name.clone(), description, created_at };
        let was_created = self.commit_access_change(AccessChange::CreateServiceAccount(row)).await?;
        Ok(v1::CreateServiceAccountResponse { changed: was_created })
    }

    async fn delete_account(&self, name: &str) -> Result<v1::DeleteServiceAccountResponse, ApiError> {
        let deleted = self.commit_access_change(AccessChange::DeleteServiceAccount(parse_arg(name)?)).await?;
        Ok(v1::DeleteServiceAccountResponse { deleted })
    }

    fn list_accounts(
        &self,
        request: &v1::ListServiceAccountsRequest,
    ) -> Result<v1::ListServiceAccountsResponse, ApiError> {
        let last_listed_name: Option<PrincipalName> = parse_page_token(&request.page_token)?;
        let state = self.0.catalog().state();
        let rows = state.access().accounts_after(last_listed_name.as_ref()).map(|row| v1::ServiceAccount {
            name: row.name.to_string(),
            description: row.description.clone(),
            created_at_ms: row.created_at.0,
        });
        let (service_accounts, next_page_token) = paginate(rows, request.page_size, |row| row.name.clone());
        Ok(v1::ListServiceAccountsResponse { service_accounts, next_page_token })
    }

    async fn update_home_tenant(
        &self,
        home_tenant: Option<v1::HomeTenant>,
    ) -> Result<v1::SetHomeTenantResponse, ApiError> {
        let v1::HomeTenant { principal, tenant, automatic: is_automatic } = home_tenant.unwrap_or_default();
        let principal: PrincipalName = parse_arg(&principal)?;
        let new_home_tenant = if tenant.is_empty() {
            None
        } else {
            Some(HomeTenant { tenant: parse_arg(&tenant)?, is_automatic })
        };
        let changed =
            self.commit_access_change(AccessChange::SetHomeTenant(principal, new_home_tenant)).await?;
        Ok(v1::SetHomeTenantResponse { changed })
    }

    fn list_home_tenants_page(
        &self,
        request: &v1::ListHomeTenantsRequest,
    ) -> Result<v1::ListHomeTenantsResponse, ApiError> {
        let last_listed_name: Option<PrincipalName> = parse_page_token(&request.page_token)?;
        let state = self.0.catalog().state();
        let rows = state.access().home_tenants_after(last_listed_name.as_ref()).map(
            |(principal, new_home_tenant)| v1::HomeTenant {
                principal: principal.to_string(),
                tenant: new_home_tenant.tenant.to_string(),
                automatic: new_home_tenant.is_automatic,
            },
        );
        let (home_tenants, next_page_token) = paginate(rows, request.page_size, |row| row.principal.clone());
        Ok(v1::ListHomeTenantsResponse { home_tenants, next_page_token })
    }

    /// Call before adding `grant`. If the grant gives a principal access to a second tenant, records the first tenant
    /// as the principal's home (default) tenant, so that its running clients keep using that tenant.
    async fn preserve_default_tenant(&self, grant: &Grant) -> Result<(), ApiError> {
        let state = self.0.catalog().state();
        let (access, principal) = (state.access(), &grant.principal);
        let Some(tenant) = access.default_tenant_changed_by_grant(grant) else { return Ok(()) };
        let caller_is_cluster_owner = self.0.gateway().can_see(&Resource::Cluster);
        let config = self.0.gateway().config();
        let may_have_running_clients = access.keys().any(|key| key.principal == *principal)
            || config.token_verifier.is_enabled()
            || (principal.kind() == PrincipalKind::Service && config.accepts_client_certificates);
        // Do not record a home (default) tenant for a principal that has no clients yet. Such a principal is still
        // being set up, and its home tenant must not depend on which grant was created first.
        if caller_is_cluster_owner && !may_have_running_clients {
            return Ok(());
        }
        if let Some(node) = state.nodes().find(|node| !node.supports_feature_level(FeatureLevel::V0_3)) {
            if caller_is_cluster_owner {
                return Ok(());
            }
            let message = format!(
                "cannot grant {principal} access to a second tenant: clients of this principal that do \
                 not specify a tenant would fail, because node {} is too old to support a default (home) \
                 tenant. Upgrade the node, or ask a cluster owner to create the grant",
                node.id
            );
            return Err(ApiError::new(Reason::CatalogRefused, message));
        }
        self.0.gateway().raise_feature_level(FeatureLevel::V0_3).await?;
        let change =
            AccessChange::SetHomeTenant(principal.clone(), Some(HomeTenant { tenant, is_automatic: true }));
        self.0.gateway().propose_change(CatalogChange::ChangeAccess(change)).await.map(drop)
    }

    async fn create_key(
        &self,
        request: &v1::CreateApiKeyRequest,
        id: KeyId,
    ) -> Result<v1::CreateApiKeyResponse, ApiError> {
        let now = self.0.clock().now();
        let expires_at = (request.expires_at_ms > 0).then_some(Timestamp(request.expires_at_ms));
        if let Some(expiry) = expires_at.filter(|expiry| *expiry <= now) {
            let message = format!(
                "the API key's expiry time is in the past, by {} on this node's clock. Specify a later time, and \
                 check the client's clock",
                counted((now.0 - expiry.0).div_ceil(1000), "second")
            );
            return Err(ApiError::new(Reason::InvalidArgument, message));
        }
        let key = ApiKey::new(id, rand::random());
        let stored_key =
            build_stored_key(self.0.gateway(), &key, parse_arg(&request.principal)?, expires_at).await?;
        let message = api_key_to_wire(&stored_key);
        self.commit_access_change(AccessChange::CreateApiKey(stored_key)).await?;
        let secret = if self.0.is_dry_run() { String::new() } else { key.reveal() };
        Ok(v1::CreateApiKeyResponse { key: Some(message), secret })
    }

    async fn revoke_key(&self, id: &str) -> Result<v1::RevokeApiKeyResponse, ApiError> {
        let id: KeyId = parse_arg(id)?;
        let was_revoked = self.commit_access_change(AccessChange::RevokeApiKey(id)).await?;
        Ok(v1::RevokeApiKeyResponse { revoked: was_revoked })
    }

    fn list_keys(&self, request: &v1::ListApiKeysRequest) -> Result<v1::ListApiKeysResponse, ApiError> {
        let last_listed_name: Option<KeyId> = parse_page_token(&request.page_token)?;
        let state = self.0.catalog().state();
        let rows = state.access().keys_after(last_listed_name).map(|key| {
            // Include uses of the API key that this node has not yet recorded in the catalog, such as the current
            // call.
            let last_used_at = self.0.gateway().used_api_keys().last_used_at(key.id).max(key.last_used_at);
            api_key_to_wire(&StoredApiKey { last_used_at, ..StoredApiKey::clone(key) })
        });
        let (keys, next_page_token) = paginate(rows, request.page_size, |key| key.id.clone());
        Ok(v1::ListApiKeysResponse { keys, next_page_token })
    }

    async fn create_grant(&self, grant: Option<v1::Grant>) -> Result<v1::CreateGrantResponse, ApiError> {
        let grant = parse_grant(grant)?;
        self.0.gateway().authorize(&grant.resource)?;
        // Validate here, because the catalog would reject an invalid grant only after the cluster's feature level had
        // been raised for it.
        grant.check_scope().map_err(|error| ApiError::new(Reason::InvalidArgument, error.to_string()))?;
        self.preserve_default_tenant(&grant).await?;
        let was_created = self.commit_access_change(AccessChange::CreateGrant(grant)).await?;
        Ok(v1::CreateGrantResponse { created: was_created })
    }

    async fn delete_grant(&self, grant: Option<v1::Grant>) -> Result<v1::DeleteGrantResponse, ApiError> {
        let grant = parse_grant(grant)?;
        self.0.gateway().authorize(&grant.resource)?;
        let was_deleted = self.commit_access_change(AccessChange::DeleteGrant(grant)).await?;
        Ok(v1::DeleteGrantResponse { deleted: was_deleted })
    }

    fn list_grants(&self, request: &v1::ListGrantsRequest) -> Result<v1::ListGrantsResponse, ApiError> {
        let last_listed_name: Option<Grant> = parse_page_token(&request.page_token)?;
        let state = self.0.catalog().state();
        let rows = state.access().grants().iter_after(last_listed_name.as_ref());
        let is_granted_to_caller = |grant: &Grant| {
            self.0.gateway().identity().is_some_and(|caller| {
                *caller.principal() == grant.principal || caller.groups().contains(&grant.principal)
            })
        };
        let rows =
            rows.filter(|grant| is_granted_to_caller(grant) || self.0.gateway().can_see(&grant.resource));
        let (grants, next_page_token) = paginate(rows, request.page_size, Grant::to_string);
        Ok(v1::ListGrantsResponse { grants: grants.iter().map(grant_to_wire).collect(), next_page_token })
    }
}

#[tonic::async_trait]
impl v1::access_service_server::AccessService for AccessApi {
    async fn who_am_i(
        &self,
        _request: Request<v1::WhoAmIRequest>,
    ) -> Result<Response<v1::WhoAmIResponse>, Status> {
        Ok(Response::new(self.who_am_i()))
    }

    async fn check_access(
        &self,
        request: Request<v1::CheckAccessRequest>,
    ) -> Result<Response<v1::CheckAccessResponse>, Status> {
        self.0.gateway().to_grpc_response(self.evaluate_access(request.get_ref()))
    }

    async fn create_tenant(
        &self,
        request: Request<v1::CreateTenantRequest>,
    ) -> Result<Response<v1::CreateTenantResponse>, Status> {
        self.0.gateway().to_grpc_response(self.create_tenant(&request.get_ref().name).await)
    }

    async fn set_tenant_regions(
        &self,
        request: Request<v1::SetTenantRegionsRequest>,
    ) -> Result<Response<v1::SetTenantRegionsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.restrict_tenant_regions(request.get_ref()).await)
    }

    async fn set_tenant_regions_lock(
        &self,
        request: Request<v1::SetTenantRegionsLockRequest>,
    ) -> Result<Response<v1::SetTenantRegionsLockResponse>, Status> {
        self.0.gateway().to_grpc_response(self.store_region_lock(request.get_ref()).await)
    }

    async fn set_kafka_defaults(
        &self,
        request: Request<v1::SetKafkaDefaultsRequest>,
    ) -> Result<Response<v1::SetKafkaDefaultsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.store_kafka_defaults(request.into_inner()).await)
    }

    async fn set_survival(
        &self,
        request: Request<v1::SetSurvivalRequest>,
    ) -> Result<Response<v1::SetSurvivalResponse>, Status> {
        self.0.gateway().to_grpc_response(Box::pin(set_survival(&self.0, request.into_inner())).await)
    }

    async fn list_tenants(
        &self,
        request: Request<v1::ListTenantsRequest>,
    ) -> Result<Response<v1::ListTenantsResponse>, Status> {
        // Without a majority, no tenant can fail over, and the catalog cannot record that.
        let has_domains = self.0.catalog().state().homes().has_domains();
        let has_majority = !has_domains || Box::pin(reaches_majority(&self.0)).await;
        self.0.gateway().to_grpc_response(self.list_tenants(request.get_ref(), has_majority))
    }

    async fn delete_tenant(
        &self,
        request: Request<v1::DeleteTenantRequest>,
    ) -> Result<Response<v1::DeleteTenantResponse>, Status> {
        self.0.gateway().to_grpc_response(self.delete_tenant(&request.get_ref().name).await)
    }

    async fn create_service_account(
        &self,
        request: Request<v1::CreateServiceAccountRequest>,
    ) -> Result<Response<v1::CreateServiceAccountResponse>, Status> {
        self.0.gateway().to_grpc_response(self.create_account(request.into_inner()).await)
    }

    async fn list_service_accounts(
        &self,
        request: Request<v1::ListServiceAccountsRequest>,
    ) -> Result<Response<v1::ListServiceAccountsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_accounts(request.get_ref()))
    }

    async fn delete_service_account(
        &self,
        request: Request<v1::DeleteServiceAccountRequest>,
    ) -> Result<Response<v1::DeleteServiceAccountResponse>, Status> {
        self.0.gateway().to_grpc_response(self.delete_account(&request.get_ref().name).await)
    }

    async fn set_home_tenant(
        &self,
        request: Request<v1::SetHomeTenantRequest>,
    ) -> Result<Response<v1::SetHomeTenantResponse>, Status> {
        self.0.gateway().to_grpc_response(self.update_home_tenant(request.into_inner().home_tenant).await)
    }

    async fn list_home_tenants(
        &self,
        request: Request<v1::ListHomeTenantsRequest>,
    ) -> Result<Response<v1::ListHomeTenantsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_home_tenants_page(request.get_ref()))
    }

    async fn create_api_key(
        &self,
        request: Request<v1::CreateApiKeyRequest>,
    ) -> Result<Response<v1::CreateApiKeyResponse>, Status> {
        // If auditing is on, the key id was chosen in advance and is already in the audit record.
        let preassigned_id = request.extensions().get::<NewKeyId>().map(|key| key.0);
        let id = preassigned_id.unwrap_or_else(|| KeyId(rand::random()));
        self.0.gateway().to_grpc_response(self.create_key(request.get_ref(), id).await)
    }

    async fn list_api_keys(
        &self,
        request: Request<v1::ListApiKeysRequest>,
    ) -> Result<Response<v1::ListApiKeysResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_keys(request.get_ref()))
    }

    async fn revoke_api_key(
        &self,
        request: Request<v1::RevokeApiKeyRequest>,
    ) -> Result<Response<v1::RevokeApiKeyResponse>, Status> {
        self.0.gateway().to_grpc_response(self.revoke_key(&request.get_ref().id).await)
    }

    async fn create_grant(
        &self,
        request: Request<v1::CreateGrantRequest>,
    ) -> Result<Response<v1::CreateGrantResponse>, Status> {
        self.0.gateway().to_grpc_response(self.create_grant(request.into_inner().grant).await)
    }

    async fn list_grants(
        &self,
        request: Request<v1::ListGrantsRequest>,
    ) -> Result<Response<v1::ListGrantsResponse>, Status> {
        self.0.gateway().to_grpc_response(self.list_grants(request.get_ref()))
    }

    async fn delete_grant(
        &self,
        request: Request<v1::DeleteGrantRequest>,
    ) -> Result<Response<v1::DeleteGrantResponse>, Status> {
        self.0.gateway().to_grpc_response(self.delete_grant(request.into_inner().grant).await)
    }
}
