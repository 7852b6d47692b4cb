//! What a caller may do: what its grants let it, for as long as they do.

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

/// How often it is looked whether an open call is still allowed.
const LOOK_EVERY: Duration = Duration::from_secs(1);

impl Gateway {
    /// The gateway for one call of a client.
    ///
    /// # Errors
    /// UNAUTHENTICATED; PERMISSION_DENIED for a call that needs something on the whole cluster.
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

    /// The error for somebody who is not known.
    pub(super) fn unknown(&self, refused: CallerRefused) -> ApiError {
        if refused.may_be_news() && !self.is_ready() { self.not_ready() } else { refused.into() }
    }

    /// The same for a call that another node passes on, which has looked who calls.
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
            // Nodes ask each other for themselves, too, and for nothing that takes a permission.
            None if needs_of(path) == Some(Needs::Name) => Ok(self.on_behalf_of(Caller::Nobody)),
            None => Err(ApiError::new(
                Reason::Unauthenticated,
                "the forwarding node did not identify the principal of this request; set `auth.required` \
                 on all nodes of the cluster",
            )),
        }
    }

    /// The gateway for calls of a path that a principal makes.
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
            // The service says so, too, but a call that is not in the table is nobody's.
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

    /// Whether the call may do what it is for on this.
    ///
    /// # Errors
    /// PERMISSION_DENIED, whether it is there or not.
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

    /// Whether the caller finds a row in a list.
    pub fn sees(&self, on: &Resource) -> bool {
        let Caller::Known(known) = self.caller() else { return true };
        let Needs::Permission(permission, _) = known.needs else { return true };
        self.catalog().state().access().decide(&known.principal, permission, on).is_ok()
    }

    /// The same for a stream.
    pub fn sees_stream(&self, tenant: &TenantName, stream: &StreamName) -> bool {
        self.principal().is_none() || self.sees(&Resource::Stream(tenant.clone(), stream.clone()))
    }

    /// Whether the caller was granted anything that concerns a tenant.
    pub fn sees_any_of(&self, tenant: &TenantName) -> bool {
        let Some(principal) = self.principal() else { return true };
        self.catalog().state().access().grants().has_any_in(principal, tenant)
    }

    /// Who calls, where that is asked.
    pub fn principal(&self) -> Option<&PrincipalName> {
        match self.caller() {
            Caller::Known(known) => Some(&known.principal),
            Caller::Nobody | Caller::Anyone(_) => None,
        }
    }

    /// Resolves once a call that goes on for long is not allowed any more: its key was revoked or has expired, or a grant was taken away.
    pub async fn until_refused(&self) -> ApiError {
        let Caller::Known(known) = self.caller() else { return std::future::pending().await };
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            if let Err(error) = self.still_allowed(known) {
                return error;
            }
        }
    }

    /// The same for streams that go on over another connection: also once theirs is too old.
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

    /// Whether the caller is still who it was when it was let in.
    ///
    /// # Errors
    /// UNAUTHENTICATED: its key was revoked or has expired, or its account is gone.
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
