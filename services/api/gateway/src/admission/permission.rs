//! Authorizes calls against the caller's grants, and rechecks long-running calls.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Request};
use meridian_access::{
    AccessRequirement, Identity, PermissionScope, PrincipalName, Resource, access_requirement_for,
};
use meridian_oidc::LoginConfig;
use meridian_types::{StreamName, TenantName};
use meridian_wire::{ApiError, PRINCIPAL_METADATA_KEY, Reason};
use parking_lot::Mutex;

use super::credentials::{AuthError, authenticate, revalidate_authentication};
use crate::admission::key_usage::record_key_use;
use crate::gateway::Gateway;
use crate::gateway::caller::{AuthMethod, AuthenticatedCaller, Authentication, Caller};
use meridian_transport::connections::Connection;

/// Interval at which an open call is authorized again.
const REAUTHORIZE_INTERVAL: Duration = Duration::from_secs(1);
/// Metadata key for the groups of a forwarded call's principal. They are separated by tabs, which no name contains.
const PRINCIPAL_GROUPS_METADATA_KEY: &str = "meridian-groups";

fn forwarded_identity(headers: &HeaderMap) -> Option<Identity> {
    // `HeaderValue::to_str` would accept only ASCII.
    let text = |key: &str| str::from_utf8(headers.get(key)?.as_bytes()).ok();
    let groups = text(PRINCIPAL_GROUPS_METADATA_KEY).unwrap_or_default().split('\t');
    Some(Identity::new(
        text(PRINCIPAL_METADATA_KEY)?.parse().ok()?,
        groups.filter_map(|name| name.parse().ok()),
    ))
}

impl Gateway {
    /// Authenticates a client call and returns a gateway scoped to its caller.
    ///
    /// # Errors
    /// UNAUTHENTICATED. PERMISSION_DENIED if the call needs a cluster-wide permission that the caller lacks.
    pub(crate) fn admit_call<B>(&self, request: &Request<B>) -> Result<Self, ApiError> {
        let connection = request.extensions().get::<Connection>().cloned();
        if !self.config().auth_required {
            return Ok(self.on_behalf_of(Caller::Anonymous(connection)));
        }
        let state = self.catalog().state();
        let (verifier, rejects_older) =
            (&self.config().token_verifier, self.config().rejects_older_certificates);
        let authentication = authenticate(&state, verifier, rejects_older, self.clock().now(), request)
            .map_err(|error| self.authentication_error(error))?;
        if let Some(id) = authentication.api_key_id() {
            record_key_use(self, &state, id);
        }
        self.admit_principal(request.uri().path(), authentication, connection)
    }

    /// Converts an authentication failure into an API error: NOT_READY if this node may just not know the caller yet.
    pub(super) fn authentication_error(&self, error: AuthError) -> ApiError {
        match &self.config().login_config {
            _ if error.may_indicate_stale_catalog() && !self.is_ready() => self.not_ready_error(),
            Some(login) if error == AuthError::MissingCredentials => {
                let message = format!("{error}. To use single sign-on, run `meridian login`");
                ApiError::new(Reason::Unauthenticated, message)
                    .with(LoginConfig::API_ERROR_DETAIL_KEY, login.to_json())
            }
            _ => error.into(),
        }
    }

    /// Replaces the credentials of a call that is forwarded to another node with the caller's identity, which
    /// [`Gateway::admit_forwarded_call`] reads.
    pub fn forward_identity(&self, headers: &mut HeaderMap) {
        for name in
            [http::header::AUTHORIZATION.as_str(), PRINCIPAL_METADATA_KEY, PRINCIPAL_GROUPS_METADATA_KEY]
        {
            headers.remove(name);
        }
        let (Some((principal, identity)), state) =
            (self.principal().zip(self.identity()), self.catalog().state())
        else {
            return;
        };
        let groups: Vec<&str> = state
            .access()
            .grants()
            .user_groups_with_grants_for(identity)
            .map(PrincipalName::as_str)
            .collect();
        for (name, text) in [
            (PRINCIPAL_METADATA_KEY, principal.as_str()),
            (PRINCIPAL_GROUPS_METADATA_KEY, &groups.join("\t")),
        ] {
            if let Ok(value) = HeaderValue::from_bytes(text.as_bytes()) {
                headers.insert(name, value);
            }
        }
    }

    /// Admits a call forwarded by another node, which has already authenticated the caller.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the call needs the client's identity and the other node did not forward it. Otherwise, the
    /// same errors as [`Gateway::admit_call`].
    pub fn admit_forwarded_call(&self, path: &str, headers: &HeaderMap) -> Result<Self, ApiError> {
        if !self.config().auth_required {
            return Ok(self.on_behalf_of(Caller::Anonymous(None)));
        }
        match forwarded_identity(headers) {
            Some(identity) => self.admit_principal(
                path,
                Authentication { identity, method: AuthMethod::ForwardedByPeer },
                None,
            ),
            // A call without a client identity is accepted as the other node's own call, but only if the method needs
            // no permission.
            None if access_requirement_for(path) == Some(AccessRequirement::Authenticated) => {
                Ok(self.on_behalf_of(Caller::Internal))
            }
            None => Err(ApiError::new(
                Reason::Unauthenticated,
                "cannot authenticate the request: another node forwarded it without the client's \
                 identity; enable `auth.required` on all nodes of the cluster",
            )),
        }
    }

    /// Returns a gateway scoped to an authenticated caller for calls to `path`.
    ///
    /// # Errors
    /// As for [`Gateway::admit_call`]: in particular, PERMISSION_DENIED if the call needs a cluster-wide permission
    /// that the caller lacks, or if no client may call `path`.
    pub fn admit_principal(
        &self,
        path: &str,
        authentication: Authentication,
        connection: Option<Connection>,
    ) -> Result<Self, ApiError> {
        let Some(access_requirement) = access_requirement_for(path) else {
            // Deny by default: a method that is missing from the permission table must not reach the service, even
            // though the service would also reject the call.
            return Err(ApiError::new(
                Reason::PermissionDenied,
                format!("cannot call {path}: this node does not allow any client to call this method"),
            ));
        };
        let caller = AuthenticatedCaller {
            authentication,
            connection,
            access_requirement,
            last_authorized_resource: Mutex::new(None),
        };
        let admitted_gateway = self.on_behalf_of(Caller::Authenticated(Arc::new(caller)));
        if matches!(access_requirement, AccessRequirement::Permission(_, PermissionScope::Cluster)) {
            admitted_gateway.authorize(&Resource::Cluster)?;
        }
        Ok(admitted_gateway)
    }

    /// Checks that the caller has the call's permission on `resource`.
    ///
    /// # Errors
    /// PERMISSION_DENIED, whether or not the resource exists.
    pub fn authorize(&self, resource: &Resource) -> Result<(), ApiError> {
        let Caller::Authenticated(caller) = self.caller() else { return Ok(()) };
        self.check_permission(caller, resource)?;
        let mut last_resource = caller.last_authorized_resource.lock();
        if last_resource.as_ref() != Some(resource) {
            *last_resource = Some(resource.clone());
        }
        Ok(())
    }

    fn check_permission(&self, caller: &AuthenticatedCaller, resource: &Resource) -> Result<(), ApiError> {
        let AccessRequirement::Permission(permission, scope) = caller.access_requirement else {
            return Ok(());
        };
        let state = self.catalog().state();
        let grants = state.access().grants();
        if scope == PermissionScope::Rows
            && resource
                .tenant()
                .is_some_and(|tenant| grants.has_role_in_tenant(&caller.authentication.identity, tenant))
        {
            return Ok(());
        }
        grants.authorize(&caller.authentication.identity, permission, resource).or_else(|denial| {
            let error = ApiError::new(Reason::PermissionDenied, denial.to_string())
                .with("principal", &denial.principal)
                .with("permission", denial.permission)
                .with("resource", &denial.resource);
            let error = match denial.smallest_sufficient_role() {
                Some(role) => error.with("smallest_role", role),
                None => error,
            };
            self.deny(resource, error)
        })
    }

    /// Handles a missing permission on `resource`.
    ///
    /// # Errors
    /// `error`, unless a dry run lets a viewer of `resource` continue. The dry run then reports it after the call.
    pub fn deny(&self, resource: &Resource, error: ApiError) -> Result<(), ApiError> {
        let Some((dry_run, identity)) = self.dry_run().zip(self.identity()) else { return Err(error) };
        let state = self.catalog().state();
        dry_run.defer_denial(state.access().grants(), identity, resource, error)
    }

    /// Whether `resource` is visible to the caller in list results.
    pub fn can_see(&self, resource: &Resource) -> bool {
        let Caller::Authenticated(caller) = self.caller() else { return true };
        let AccessRequirement::Permission(permission, _) = caller.access_requirement else { return true };
        self.catalog()
            .state()
            .access()
            .authorize(&caller.authentication.identity, permission, resource)
            .is_ok()
    }

    /// Whether the stream is visible to the caller in list results.
    pub fn can_see_stream(&self, tenant: &TenantName, stream: &StreamName) -> bool {
        self.principal().is_none() || self.can_see(&Resource::Stream(tenant.clone(), stream.clone()))
    }

    /// Whether the caller has any grant that applies to `tenant`.
    pub fn can_see_tenant(&self, tenant: &TenantName) -> bool {
        let Some(identity) = self.identity() else { return true };
        self.catalog().state().access().grants().has_role_in_tenant(identity, tenant)
    }

    /// Returns the caller's principal, or `None` for anonymous and internal calls.
    /// Check permissions with [`Gateway::identity`] instead, because grants to groups apply too.
    pub fn principal(&self) -> Option<&PrincipalName> {
        self.identity().map(meridian_access::AuthorizationSubject::principal)
    }

    /// Returns the caller's principal and groups, or `None` for anonymous and internal calls.
    pub fn identity(&self) -> Option<&Identity> {
        match self.caller() {
            Caller::Authenticated(caller) => Some(&caller.authentication.identity),
            Caller::Internal | Caller::Anonymous(_) => None,
        }
    }

    /// Resolves when a long-running call loses access because its credential was revoked or expired, or a grant was removed.
    pub async fn wait_until_access_revoked(&self) -> ApiError {
        let Caller::Authenticated(caller) = self.caller() else { return std::future::pending().await };
        loop {
            tokio::time::sleep(REAUTHORIZE_INTERVAL).await;
            if let Err(error) = self.reauthorize(caller) {
                return error;
            }
        }
    }

    /// Resolves when the caller loses access (see [`Gateway::wait_until_access_revoked`]) or its TLS connection is too old.
    /// Use this for streaming calls that can resume on a new connection.
    pub(crate) async fn wait_until_reconnect_needed(&self) -> ApiError {
        let connection_expired = async {
            let connection = self.caller().connection().filter(|connection| connection.is_encrypted());
            let Some(connection) = connection else { return std::future::pending().await };
            loop {
                tokio::time::sleep(REAUTHORIZE_INTERVAL).await;
                if let Some(expiry_error) = connection.max_age_error() {
                    return expiry_error;
                }
            }
        };
        tokio::select! {
            error = self.wait_until_access_revoked() => error,
            expiry_error = connection_expired => expiry_error,
        }
    }

    /// Checks that the credential with which the caller authenticated is still valid.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the credential was revoked or has expired, or the account is gone.
    pub fn check_credential_valid(&self) -> Result<(), ApiError> {
        let Caller::Authenticated(caller) = self.caller() else { return Ok(()) };
        Ok(revalidate_authentication(&self.catalog().state(), self.clock().now(), &caller.authentication)?)
    }

    fn reauthorize(&self, caller: &AuthenticatedCaller) -> Result<(), ApiError> {
        revalidate_authentication(&self.catalog().state(), self.clock().now(), &caller.authentication)?;
        let resource = caller.last_authorized_resource.lock().clone();
        resource.map_or(Ok(()), |resource| self.check_permission(caller, &resource))
    }
}
