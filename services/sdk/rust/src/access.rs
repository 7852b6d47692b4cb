//! Admin calls for access control: tenants, service accounts, API keys and grants.

use std::time::Duration;

use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::v1::{self, Grant};
use meridian_wire::{ApiError, Reason};

use crate::calls::{all_rows, call, service};
use crate::client::Channel;
use crate::error::explain_unimplemented;
use crate::residency::active_regions;
use crate::{Admin, SdkError};

/// Timeout of `SetSurvival`. The server gives up on each of its steps well before this timeout, and reports why.
const SET_SURVIVAL_TIMEOUT: Duration = Duration::from_secs(90);

impl Admin {
    service!(access, AccessServiceClient);

    /// Returns the principal that this client is authenticated as.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn who_am_i(&self) -> Result<v1::WhoAmIResponse, SdkError> {
        call!(self.access, who_am_i, v1::WhoAmIRequest {})
    }

    /// Checks whether a principal has a permission. If the request names no principal, checks this client's principal.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn check_access(
        &self,
        principal: Option<&str>,
        permission: &str,
        resource: &str,
    ) -> Result<v1::CheckAccessResponse, SdkError> {
        let principal = principal.unwrap_or_default().to_owned();
        let (permission, resource) = (permission.to_owned(), resource.to_owned());
        call!(self.access, check_access, v1::CheckAccessRequest { principal, permission, resource })
    }

    /// Creates a tenant. Returns `false` if it already existed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create_tenant(&self, name: &str) -> Result<bool, SdkError> {
        Ok(call!(self.access, create_tenant, v1::CreateTenantRequest { name: name.to_owned() })?.created)
    }

    /// Creates a tenant that is restricted to `regions`. Returns `false` if it already existed. The restriction is also
    /// applied to an existing tenant that has no streams, unless that tenant is already restricted to other regions.
    ///
    /// # Errors
    /// The errors of [`Admin::set_tenant_regions`]. A tenant that this call created is then deleted again.
    pub async fn create_restricted_tenant(&self, name: &str, regions: &[String]) -> Result<bool, SdkError> {
        let was_created = self.create_tenant(name).await?;
        let current = active_regions(&self.tenant_regions(name).await?);
        let is_subset = |left: &[String], right: &[String]| left.iter().all(|region| right.contains(region));
        let is_unchanged = is_subset(&current, regions) && is_subset(regions, &current);
        if !current.is_empty() && !is_unchanged {
            let message = format!(
                "tenant {name} already exists, and is restricted to {}; to change that, run `meridian tenant update`",
                current.join(", ")
            );
            return Err(ApiError::new(Reason::CatalogRefused, message).into());
        }
        let result = self.set_tenant_regions(name, regions).await;
        if result.is_err() && was_created {
            // Do not leave an unrestricted tenant behind. If the deletion fails too, report only the first error.
            let _ = self.delete_tenant(name).await;
        }
        result.map(|()| was_created)
    }

    /// Restricts a tenant's streams, dead letters and group state to `regions`, or to all regions if the list is empty.
    /// A region that is no longer listed erases its copy, and only [`Admin::move_tenant_to_regions`] can add it again.
    ///
    /// # Errors
    /// [`SdkError`], for example if an unrestricted tenant already has streams, or if a node runs an older release.
    pub async fn set_tenant_regions(&self, name: &str, regions: &[String]) -> Result<(), SdkError> {
        let request = v1::SetTenantRegionsRequest {
            name: name.to_owned(),
            regions: regions.to_vec(),
            move_streams: false,
        };
        call!(self.access, set_tenant_regions, request).map(drop)
    }

    /// Like [`Admin::set_tenant_regions`], but also restricts a tenant that has streams, or adds a region that has
    /// erased the tenant. The tenant's data then moves in the background.
    ///
    /// # Errors
    /// [`SdkError`], for example if a locked tenant would gain a region.
    pub async fn move_tenant_to_regions(&self, name: &str, regions: &[String]) -> Result<(), SdkError> {
        let request = v1::SetTenantRegionsRequest {
            name: name.to_owned(),
            regions: regions.to_vec(),
            move_streams: true,
        };
        call!(self.access, set_tenant_regions, request).map(drop)
    }

    /// Locks or unlocks a restricted tenant's regions. A locked tenant can lose regions, but cannot gain any.
    /// [`Admin::list_tenants`] reports the lock.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the tenant to lock is not restricted or the upgrade to 0.4.0 is
    /// not finalised, or [`Reason::VersionUnsupported`] if the node runs an earlier release.
    pub async fn set_tenant_regions_lock(&self, name: &str, regions_locked: bool) -> Result<(), SdkError> {
        let request = v1::SetTenantRegionsLockRequest { name: name.to_owned(), regions_locked };
        let response = call!(self.access, set_tenant_regions_lock, request);
        response.map(drop).map_err(|error| explain_unimplemented(error, "lock or unlock a tenant's regions"))
    }

    /// Returns the regions that store a tenant's data, or once did. The result is empty if the tenant is not restricted,
    /// or if this client cannot see it.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn tenant_regions(&self, name: &str) -> Result<Vec<v1::StreamRegion>, SdkError> {
        let tenant = self.list_tenants().await?.into_iter().find(|tenant| tenant.name == name);
        Ok(tenant.map(|tenant| tenant.regions).unwrap_or_default())
    }

    /// Replaces the defaults for the topics and consumer groups that a tenant's Kafka clients create. Returns `false`
    /// if nothing changed. [`Admin::list_tenants`] reports the current defaults.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionUnsupported`] if the node runs a release before 0.3.0.
    pub async fn set_kafka_defaults(
        &self,
        tenant: &str,
        defaults: v1::KafkaDefaults,
    ) -> Result<bool, SdkError> {
        let request = v1::SetKafkaDefaultsRequest { tenant: tenant.to_owned(), defaults: Some(defaults) };
        let response = call!(self.access, set_kafka_defaults, request);
        Ok(response.map_err(|error| explain_unimplemented(error, "set Kafka defaults"))?.changed)
    }

    /// Sets which failure a tenant's acknowledged writes survive, or moves the tenant's home, and waits until the tenant
    /// can fail over. The call is idempotent. [`Admin::list_tenants`] reports the current setting.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::CatalogRefused`] if the cluster or a stream does not allow the setting,
    /// [`Reason::DeadlineExceeded`] if a region does not catch up in time, or [`Reason::VersionUnsupported`] if the
    /// node runs a release before 0.4.0.
    pub async fn set_survival(
        &self,
        request: v1::SetSurvivalRequest,
    ) -> Result<v1::SetSurvivalResponse, SdkError> {
        let attempt = |channel: Channel| {
            let request = request.clone();
            async move { AccessServiceClient::new(channel).set_survival(request).await }
        };
        Box::pin(self.call_waiting_for_moves(SET_SURVIVAL_TIMEOUT, attempt)).await.map_err(
            |error| match error {
                SdkError::Foreign { code, .. } if code == "Unimplemented" => {
                    let message = "cannot set the survival goal: a node runs a release older than 0.4.0; \
                               upgrade all nodes";
                    ApiError::new(Reason::VersionUnsupported, message).into()
                }
                error => error,
            },
        )
    }

    /// Lists the tenants in which this client has any permission.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_tenants(&self) -> Result<Vec<v1::Tenant>, SdkError> {
        all_rows!(self.access, list_tenants, v1::ListTenantsRequest::default(), tenants)
    }

    /// Deletes a tenant, which must have no streams. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_tenant(&self, name: &str) -> Result<bool, SdkError> {
        Ok(call!(self.access, delete_tenant, v1::DeleteTenantRequest { name: name.to_owned() })?.deleted)
    }

    /// Creates a service account or updates its description. Returns `false` if nothing changed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create_service_account(&self, name: &str, description: &str) -> Result<bool, SdkError> {
        let (name, description) = (name.to_owned(), description.to_owned());
        let request = v1::CreateServiceAccountRequest { name, description, has_description: false };
        Ok(call!(self.access, create_service_account, request)?.changed)
    }

    /// Lists the service accounts.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_service_accounts(&self) -> Result<Vec<v1::ServiceAccount>, SdkError> {
        all_rows!(
            self.access,
            list_service_accounts,
            v1::ListServiceAccountsRequest::default(),
            service_accounts
        )
    }

    /// Deletes a service account with its API keys and grants. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_service_account(&self, name: &str) -> Result<bool, SdkError> {
        let request = v1::DeleteServiceAccountRequest { name: name.to_owned() };
        Ok(call!(self.access, delete_service_account, request)?.deleted)
    }

    /// Sets a principal's home tenant, which applies to requests that name no tenant. An empty tenant clears the
    /// setting. Returns `false` if nothing changed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn set_home_tenant(&self, home: v1::HomeTenant) -> Result<bool, SdkError> {
        let request = v1::SetHomeTenantRequest { home_tenant: Some(home) };
        Ok(call!(self.access, set_home_tenant, request)?.changed)
    }

    /// Lists the principals that have a home tenant.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_home_tenants(&self) -> Result<Vec<v1::HomeTenant>, SdkError> {
        all_rows!(self.access, list_home_tenants, v1::ListHomeTenantsRequest::default(), home_tenants)
    }

    /// Creates an API key. The secret is returned only once. If `expires_at_ms` is 0, the key never expires.
    ///
    /// If the call is retried after a connection failure, the first attempt may leave an extra key whose secret was
    /// never delivered.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create_api_key(
        &self,
        principal: &str,
        expires_at_ms: u64,
    ) -> Result<v1::CreateApiKeyResponse, SdkError> {
        let principal = principal.to_owned();
        call!(self.access, create_api_key, v1::CreateApiKeyRequest { principal, expires_at_ms })
    }

    /// Lists the API keys, without their secrets.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_api_keys(&self) -> Result<Vec<v1::ApiKey>, SdkError> {
        all_rows!(self.access, list_api_keys, v1::ListApiKeysRequest::default(), keys)
    }

    /// Revokes an API key. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn revoke_api_key(&self, id: &str) -> Result<bool, SdkError> {
        Ok(call!(self.access, revoke_api_key, v1::RevokeApiKeyRequest { id: id.to_owned() })?.revoked)
    }

    /// Grants a role to a principal. Returns `false` if the grant already existed.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create_grant(&self, grant: Grant) -> Result<bool, SdkError> {
        Ok(call!(self.access, create_grant, v1::CreateGrantRequest { grant: Some(grant.clone()) })?.created)
    }

    /// Lists the grants that this client has permission to delete.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_grants(&self) -> Result<Vec<Grant>, SdkError> {
        all_rows!(self.access, list_grants, v1::ListGrantsRequest::default(), grants)
    }

    /// Deletes a grant. Returns `false` if it did not exist.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_grant(&self, grant: Grant) -> Result<bool, SdkError> {
        Ok(call!(self.access, delete_grant, v1::DeleteGrantRequest { grant: Some(grant.clone()) })?.deleted)
    }
}
