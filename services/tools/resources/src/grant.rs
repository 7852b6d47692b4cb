//! The spec of a grant. It cannot name a resource outside its tenant.

use meridian_access::{Grant, PrincipalKind, PrincipalName, Resource};
use meridian_sdk::v1;
use meridian_types::TenantName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::account::{SERVICE_PRINCIPAL_PREFIX, ServiceAccounts, service_account_principal};
use crate::error::Error;
use crate::object::DeletionPolicy;

/// A role for a principal, on streams of the resource's tenant.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct GrantSpec {
    /// Tenant of the streams. Required only if several tenants list the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Name of the tenant's own service account that gets the role. Set either this or `principal`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account: Option<String>,
    /// Principal that gets the role, such as `user:ada@example.com`, or `service:NAME` for an account of another tenant.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// The role to grant.
    pub role: Role,
    /// A stream's name, a prefix such as `orders.*`, or `*` for the whole tenant.
    pub stream: String,
    /// Limits a `consumer` or `viewer` role to this consumer group of the stream.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Whether deleting this resource revokes the role. Defaults to `Delete`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    #[default]
    Viewer,
    Publisher,
    Consumer,
    Developer,
    Operator,
    Auditor,
    Owner,
}

/// Returns the name of a grant in its `ObjectId`.
pub(crate) fn grant_name(grant: &v1::Grant) -> String {
    format!("{} {} {}", grant.principal, grant.role, grant.resource)
}

/// The inverse of [`grant_name`].
pub(crate) fn parse_grant_name(name: &str) -> v1::Grant {
    // Split from the end, because the name of a group can contain spaces.
    let mut words = name.rsplitn(3, ' ').map(str::to_owned);
    let mut next = || words.next().unwrap_or_default();
    let (resource, role, principal) = (next(), next(), next());
    v1::Grant { principal, role, resource }
}

impl GrantSpec {
    /// Validates the spec, and returns the name of its grant.
    pub(crate) fn name(&self, tenant: &TenantName) -> Result<String, Error> {
        let (field, name) = match (&self.service_account, &self.principal) {
            (Some(account), None) => ("serviceAccount", service_account_principal(account)),
            (None, Some(name)) => ("principal", name.clone()),
            _ => {
                return Err(Error::InvalidSpec(
                    "set exactly one of spec.serviceAccount and spec.principal".to_owned(),
                ));
            }
        };
        let principal = PrincipalName::new(name).map_err(|error| Error::invalid_field(field, error))?;
        if principal.kind() == PrincipalKind::Node {
            return Err(Error::invalid_field(
                field,
                "expected a user, a service account or a group, not a node",
            ));
        }
        if self.stream.contains('/') {
            let fault = format!("a grant applies only to tenant {tenant}; write the stream without a tenant");
            return Err(Error::invalid_field("stream", fault));
        }
        let group = self.group.as_ref().map(|group| format!("@{group}")).unwrap_or_default();
        let resource = format!("{tenant}/{}{group}", self.stream).parse::<Resource>();
        let resource = resource.map_err(|error| Error::invalid_field("stream", error))?;
        let role = json!(self.role).as_str().unwrap_or_default().parse::<meridian_access::Role>();
        let role = role.map_err(|error| Error::invalid_field("role", error))?;
        let grant = Grant { principal, resource, role };
        grant.check_scope().map_err(|error| Error::invalid_field("role", error))?;
        Ok(grant.to_string())
    }

    /// Builds the spec of the grant with this name, using the `principal` field. Returns `None` if the grant is not
    /// within the tenant.
    pub(crate) fn from_name(tenant: &TenantName, name: &str) -> Option<Self> {
        let grant = parse_grant_name(name);
        let target = grant.resource.strip_prefix(tenant.as_str())?.strip_prefix('/')?;
        let (stream, group) =
            target.split_once('@').map_or((target, None), |(stream, group)| (stream, Some(group)));
        Some(Self {
            principal: Some(grant.principal.clone()),
            role: serde_json::from_value(json!(grant.role)).ok()?,
            stream: stream.to_owned(),
            group: group.map(str::to_owned),
            ..Self::default()
        })
    }

    /// Returns the name of the service account that gets the role, from `serviceAccount` or `principal`.
    pub(crate) fn service_account_name(&self) -> Option<&str> {
        self.service_account
            .as_deref()
            .or_else(|| self.principal.as_deref()?.strip_prefix(SERVICE_PRINCIPAL_PREFIX))
    }

    /// Returns `true` if `serviceAccount` is unset or names an existing account. Fails if the tenant does not own that
    /// account, because another team may have taken the name first and must not get the role.
    pub(crate) fn own_service_account_exists(
        &self,
        tenant: &TenantName,
        accounts: &ServiceAccounts,
    ) -> Result<bool, Error> {
        let Some(name) = &self.service_account else { return Ok(true) };
        accounts.get(tenant, name).map(|account| account.is_some()).map_err(|_| {
            Error::OwnershipConflict(format!(
                "service account {name} does not belong to tenant {tenant}; to grant it the role anyway, replace \
                 spec.serviceAccount with `principal: {SERVICE_PRINCIPAL_PREFIX}{name}`"
            ))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_names_may_contain_separators() {
        let tenant = TenantName::default();
        for group in ["group:Domain Admins", "group:/payments/eu", "group:urn:acme:a owner b"] {
            let spec = GrantSpec {
                principal: Some(group.to_owned()),
                stream: "orders".to_owned(),
                ..GrantSpec::default()
            };
            assert_eq!(GrantSpec::from_name(&tenant, &spec.name(&tenant).unwrap()), Some(spec));
        }
    }
}
