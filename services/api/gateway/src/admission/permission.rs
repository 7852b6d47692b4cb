//! Authorizes calls against the caller's grants, and rechecks long-running calls.

use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, Request};
use meridian_access::{Needs, PrincipalName, Resource, Scope, needs_of};
use meridian_types::{StreamName, TenantName};
use meridian_wire::{ApiError, PRINCIPAL_KEY, Reason};
use parking_lot::Mutex;

use super::credentials::{CallerRefused, caller_of, still_known};
use crate::admission::key_use::note_used;
use crate::gateway::Gateway;
use crate::gateway::caller::{Caller, Known, KnownBy};
use meridian_transport::connections::Connection;

/// Interval at which an open call is authorized again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Gateway {
    /// Authenticates a client call and returns a gateway scoped to its caller.
    ///
    /// # Errors
    /// UNAUTHENTICATED. PERMISSION_DENIED if the call needs a cluster-wide permission that the caller lacks.
    pub(crate) fn admit_call<B>(&self, request: &Request<B>) -> Result<Self, ApiError> {
        let connection = request.extensions().get::<Connection>().cloned();
        if !self.config().authentication {
            return Ok(self.on_behalf_of(Caller::Anyone(connection)));
        }
        let state = self.catalog().state();
        let known = caller_of(&state, self.clock().now(), request);
        let (principal, by) = known.map_err(|refused| self.unknown(refused))?;
        if let KnownBy::Key(id) = by {
            note_used(self, &state, id);
        }
        self.admit_principal(request.uri().path(), principal, by, connection)
    }

    /// Converts an authentication failure into an API error: NOT_READY if this node may just not know the caller yet.
    pub(super) fn unknown(&self, refused: CallerRefused) -> ApiError {
        if refused.may_be_news() && !self.is_ready() { self.not_ready() } else { refused.into() }
    }

    /// Admits a call forwarded by another node, which has already authenticated the caller.
    ///
    /// # Errors
    /// See [`Gateway::admit_call`].
    pub fn admit_passed_on(&self, path: &str, headers: &HeaderMap) -> Result<Self, ApiError> {
        if !self.config().authentication {
            return Ok(self.on_behalf_of(Caller::Anyone(None)));
        }
        let name = headers.get(PRINCIPAL_KEY).and_then(|value| value.to_str().ok()?.parse().ok());
        match name {
            Some(name) => self.admit_principal(path, name, KnownBy::Node, None),
            // Nodes also call each other on their own behalf, but only methods that need no permission.
            None if needs_of(path) == Some(Needs::Name) => Ok(self.on_behalf_of(Caller::Nobody)),
            None => Err(ApiError::new(
                Reason::Unauthenticated,
                "the forwarding node did not identify the principal of this request; set `auth.required` \
                 on all nodes of the cluster",
            )),
        }
    }

    /// Returns a gateway scoped to `principal` for calls to `path`.
    ///
    /// # Errors
    /// See [`Gateway::admit_call`].
    pub fn admit_principal(
        &self,
        path: &str,
        principal: PrincipalName,
        by: KnownBy,
        connection: Option<Connection>,
    ) -> Result<Self, ApiError> {
        let Some(needs) = needs_of(path) else {
            // Deny methods that are missing from the permission table, although the service would reject them too.
            return Err(ApiError::new(
                Reason::PermissionDenied,
                format!("cannot call {path}: this method is not available to any principal"),
            ));
        };
        let known = Known { principal, by, connection, needs, on: Mutex::new(None) };
        let admitted = self.on_behalf_of(Caller::Known(Arc::new(known)));
        if matches!(needs, Needs::Permission(_, Scope::Cluster)) {
            admitted.may(&Resource::Cluster)?;
        }
        Ok(admitted)
    }

    /// Checks that the caller has the call's permission on `resource`.
    ///
    /// # Errors
    /// PERMISSION_DENIED, whether or not the resource exists.
    pub fn may(&self, on: &Resource) -> Result<(), ApiError> {
        let Caller::Known(known) = self.caller() else { return Ok(()) };
        self.decide(known, on)?;
        let mut last = known.on.lock();
        if last.as_ref() != Some(on) {
            *last = Some(on.clone());
        }
        Ok(())
    }

    fn decide(&self, known: &Known, on: &Resource) -> Result<(), ApiError> {
        let Needs::Permission(permission, scope) = known.needs else { return Ok(()) };
        let state = self.catalog().state();
        let grants = state.access().grants();
        if scope == Scope::Rows
            && on.tenant().is_some_and(|tenant| grants.has_any_in(&known.principal, tenant))
        {
            return Ok(());
        }
        grants.decide(&known.principal, permission, on).map_err(|denied| {
            let error = ApiError::new(Reason::PermissionDenied, denied.to_string())
                .with("principal", &denied.principal)
                .with("permission", denied.permission)
                .with("resource", &denied.resource);
            match denied.smallest_role() {
                Some(role) => error.with("smallest_role", role),
                None => error,
            }
        })
    }

    /// Whether `resource` is visible to the caller in list results.
    pub fn sees(&self, on: &Resource) -> bool {
        let Caller::Known(known) = self.caller() else { return true };
        let Needs::Permission(permission, _) = known.needs else { return true };
        self.catalog().state().access().decide(&known.principal, permission, on).is_ok()
    }

    /// Whether the stream is visible to the caller in list results.
    pub fn sees_stream(&self, tenant: &TenantName, stream: &StreamName) -> bool {
        self.principal().is_none() || self.sees(&Resource::Stream(tenant.clone(), stream.clone()))
    }

    /// Whether the caller has any grant that applies to `tenant`.
    pub fn sees_any_of(&self, tenant: &TenantName) -> bool {
        let Some(principal) = self.principal() else { return true };
        self.catalog().state().access().grants().has_any_in(principal, tenant)
    }

    /// Returns the caller's principal, or `None` for anonymous and internal calls.
    pub fn principal(&self) -> Option<&PrincipalName> {
        match self.caller() {
            Caller::Known(known) => Some(&known.principal),
            Caller::Nobody | Caller::Anyone(_) => None,
        }
    }

    /// Resolves when a long-running call loses access because its key was revoked or expired, or a grant was removed.
    pub async fn until_refused(&self) -> ApiError {
        let Caller::Known(known) = self.caller() else { return std::future::pending().await };
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Err(error) = self.still_allowed(known) {
                return error;
            }
        }
    }

    /// Like [`Gateway::until_access_revoked`], but also resolves when the TLS connection is too old. For streams that
    /// can resume on a new connection.
    pub(crate) async fn until_moved(&self) -> ApiError {
        let too_old = async {
            let connection = self.caller().connection().filter(|connection| connection.is_encrypted());
            let Some(connection) = connection else { return std::future::pending().await };
            loop {
                tokio::time::sleep(LOOK_EVERY).await;
                if let Some(end) = connection.end() {
                    return end;
                }
            }
        };
        tokio::select! {
            error = self.until_refused() => error,
            end = too_old => end,
        }
    }

    /// Checks that the credential with which the caller authenticated is still valid.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the key was revoked or has expired, or the account is gone.
    pub fn check_still_known(&self) -> Result<(), ApiError> {
        let Caller::Known(known) = self.caller() else { return Ok(()) };
        Ok(still_known(&self.catalog().state(), self.clock().now(), &known.principal, known.by)?)
    }

    fn still_allowed(&self, known: &Known) -> Result<(), ApiError> {
        still_known(&self.catalog().state(), self.clock().now(), &known.principal, known.by)?;
        let on = known.on.lock().clone();
        on.map_or(Ok(()), |on| self.decide(known, &on))
    }
}
