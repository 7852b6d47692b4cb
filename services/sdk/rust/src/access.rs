//! Admin calls for access control: tenants, service accounts, API keys and grants.

use meridian_wire::v1::access_service_client::AccessServiceClient;
use meridian_wire::v1::{self, Grant};
use tonic::{Response, Status};

use crate::calls::{all_rows, call};
use crate::client::Channel;
use crate::{Admin, SdkError};

type AccessClient = AccessServiceClient<Channel>;

impl Admin {
    async fn access<T, F>(&self, call: impl Fn(AccessClient) -> F) -> Result<T, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let timeout = self.client().options().attempt_timeout;
        let response = self.client().call(timeout, |channel| call(AccessServiceClient::new(channel))).await?;
        Ok(response.value)
    }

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
