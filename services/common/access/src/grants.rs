//! Decides whether a request is allowed, using an index of all grants. A decision takes only a few lookups, regardless
//! of the number of grants.

use std::collections::BTreeSet;
use std::sync::Arc;

use meridian_types::limits::NAME_BYTES;
use meridian_types::{StreamName, TenantName};

use crate::denial::{AccessDenied, effective_required_permission};
use crate::grant::{Grant, applies_to_consumer_groups};
use crate::name_tree::NameRadixTree;
use crate::permission::{Permission, RoleSet};
use crate::{
    AUDIT_STREAM_NAME, AuthorizationSubject, HomeTenant, PrincipalKind, PrincipalName,
    RESTORED_AUDIT_STREAM_NAME, Resource, USAGE_STREAM_NAME,
};

/// Whether the resource is the stream `system/usage` or one of its groups.
fn is_usage_stream(resource: &Resource) -> bool {
    matches!(resource, Resource::Stream(tenant, stream) | Resource::ConsumerGroup(tenant, stream, _)
        if tenant.is_system() && stream.as_str() == USAGE_STREAM_NAME)
}

/// An index of all grants. Cloning is cheap, because versions share unchanged parts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Grants {
    by_principal: NameRadixTree<PrincipalGrants>,
    /// The user groups that have grants. An access token can name hundreds of groups that have none.
    user_groups_with_grants: Arc<BTreeSet<PrincipalName>>,
}

/// One principal's roles, by resource path. Paths are hierarchical: for example, a stream's path is a prefix of the
/// paths of its groups.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct PrincipalGrants(NameRadixTree<RolesAtPath>);

/// The roles granted at one path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RolesAtPath {
    /// Roles on the stream or group with exactly this path.
    exact_path_roles: RoleSet,
    /// Roles on every resource whose path has this path as a prefix.
    prefix_roles: RoleSet,
}

/// Maximum length of a stream's path: two names and a separator.
const MAX_STREAM_PATH_BYTES: usize = 2 * NAME_BYTES + 1;
/// Maximum length of a group's path: a stream's path, a separator and the group's name.
const MAX_CONSUMER_GROUP_PATH_BYTES: usize = MAX_STREAM_PATH_BYTES + 1 + NAME_BYTES;

/// Calls `f` with a resource's path: `TENANT/`, `TENANT/NAME`, `TENANT/NAME@GROUP`, or empty for the cluster.
fn with_resource_path<T>(resource: &Resource, f: impl FnOnce(&[u8]) -> T) -> T {
    match resource {
        Resource::Cluster => f(b""),
        Resource::Tenant(tenant) => with_stream_path(tenant, "", f),
        Resource::Stream(tenant, name) | Resource::StreamPrefix(tenant, name) => {
            with_stream_path(tenant, name.as_str(), f)
        }
        Resource::ConsumerGroup(tenant, stream, group) => {
            with_consumer_group_path(tenant, stream, group.as_str(), f)
        }
    }
}

fn with_stream_path<T>(tenant: &TenantName, name: &str, f: impl FnOnce(&[u8]) -> T) -> T {
    with_concatenated_bytes::<MAX_STREAM_PATH_BYTES, T>(&[tenant.as_str(), "/", name], f)
}

/// Calls `f` with a group's path. An empty `group` gives the prefix of all groups of the stream.
fn with_consumer_group_path<T>(
    tenant: &TenantName,
    stream: &StreamName,
    group: &str,
    f: impl FnOnce(&[u8]) -> T,
) -> T {
    with_concatenated_bytes::<MAX_CONSUMER_GROUP_PATH_BYTES, T>(
        &[tenant.as_str(), "/", stream.as_str(), "@", group],
        f,
    )
}

/// Concatenates `parts` in a stack buffer of `BYTES` bytes, to avoid allocating, and calls `f` with the result.
fn with_concatenated_bytes<const BYTES: usize, T>(parts: &[&str], f: impl FnOnce(&[u8]) -> T) -> T {
    let (mut path, mut length) = ([0; BYTES], 0);
    for part in parts {
        path[length..length + part.len()].copy_from_slice(part.as_bytes());
        length += part.len();
    }
    f(&path[..length])
}

/// Whether a grant on the resource matches only its exact path, rather than a path prefix.
const fn matches_exact_path_only(resource: &Resource) -> bool {
    matches!(resource, Resource::Stream(..) | Resource::ConsumerGroup(..))
}

impl Grants {
    /// Adds a grant. Returns `false` if it already existed.
    pub fn insert(&mut self, grant: &Grant) -> bool {
        self.update_roles(grant, |roles| roles.with(grant.role))
    }

    /// Removes a grant. Returns `false` if it did not exist.
    pub fn remove(&mut self, grant: &Grant) -> bool {
        self.update_roles(grant, |roles| roles.without(grant.role))
    }

    fn update_roles(&mut self, grant: &Grant, change: impl Fn(RoleSet) -> RoleSet) -> bool {
        let old_roles = self.direct_roles_on(&grant.principal, &grant.resource);
        let new_roles = change(old_roles);
        if old_roles == new_roles {
            return false;
        }
        let is_exact = matches_exact_path_only(&grant.resource);
        self.by_principal.update(grant.principal.as_str().as_bytes(), |principal_grants| {
            with_resource_path(&grant.resource, |path| {
                principal_grants.0.update(path, |path_roles| {
                    *(if is_exact {
                        &mut path_roles.exact_path_roles
                    } else {
                        &mut path_roles.prefix_roles
                    }) = new_roles
                });
            });
        });
        self.refresh_user_groups_with_grants(&grant.principal);
        true
    }

    fn refresh_user_groups_with_grants(&mut self, name: &PrincipalName) {
        if name.kind() != PrincipalKind::UserGroup {
            return;
        }
        let has_grants = self.grants_of(name).is_some_and(|grants| *grants != PrincipalGrants::default());
        if has_grants != self.user_groups_with_grants.contains(name) {
            let groups = Arc::make_mut(&mut self.user_groups_with_grants);
            if has_grants {
                groups.insert(name.clone())
            } else {
                groups.remove(name)
            };
        }
    }

    fn grants_of(&self, name: &PrincipalName) -> Option<&PrincipalGrants> {
        self.by_principal.get(name.as_str().as_bytes())
    }

    /// Returns the subject's user groups that have any grant.
    pub fn user_groups_with_grants_for<'a>(
        &'a self,
        subject: &'a impl AuthorizationSubject,
    ) -> impl Iterator<Item = &'a PrincipalName> {
        subject.groups().intersection(&self.user_groups_with_grants)
    }

    /// Returns the grants of the subject's principal, followed by those of each of its groups.
    fn applicable_grants<'a>(
        &'a self,
        subject: &'a impl AuthorizationSubject,
    ) -> impl Iterator<Item = &'a PrincipalGrants> {
        let names = std::iter::once(subject.principal()).chain(self.user_groups_with_grants_for(subject));
        names.filter_map(|name| self.grants_of(name))
    }

    /// Whether any user group has a permission on anything in a tenant.
    pub fn allows_any_user_group_in_tenant(&self, permission: Permission, tenant: &TenantName) -> bool {
        self.user_groups_with_grants
            .iter()
            .any(|group| self.allows_anything_in_tenant(group, permission, tenant))
    }

    /// Returns the roles granted directly on `resource`.
    fn direct_roles_on(&self, principal: &PrincipalName, resource: &Resource) -> RoleSet {
        let principal_grants = self.grants_of(principal);
        let path_roles = principal_grants.and_then(|principal_grants| {
            with_resource_path(resource, |path| principal_grants.0.get(path).copied())
        });
        let path_roles = path_roles.unwrap_or_default();
        if matches_exact_path_only(resource) { path_roles.exact_path_roles } else { path_roles.prefix_roles }
    }

    /// Whether this exact grant exists.
    pub fn contains(&self, grant: &Grant) -> bool {
        self.direct_roles_on(&grant.principal, &grant.resource).contains(grant.role)
    }

    /// Removes all grants of a principal.
    pub fn remove_principal(&mut self, principal: &PrincipalName) {
        self.by_principal.update(principal.as_str().as_bytes(), |principal_grants| {
            *principal_grants = PrincipalGrants::default()
        });
        self.refresh_user_groups_with_grants(principal);
    }

    /// Removes all grants within a tenant, so that a new tenant of the same name starts without any.
    pub fn remove_tenant(&mut self, tenant: &TenantName) {
        let tenant_grants: Vec<Grant> =
            self.iter_after(None).filter(|grant| grant.resource.tenant() == Some(tenant)).collect();
        for grant in tenant_grants {
            self.remove(&grant);
        }
    }

    /// Checks whether a subject has a permission on a resource. Anything not granted is denied.
    ///
    /// # Errors
    /// [`AccessDenied`] names the missing permission.
    pub fn authorize(
        &self,
        subject: &impl AuthorizationSubject,
        permission: Permission,
        resource: &Resource,
    ) -> Result<(), AccessDenied> {
        let needed_permission = effective_required_permission(permission, resource);
        let reads_usage = permission == Permission::Consume && is_usage_stream(resource);
        let allows = |grants: &PrincipalGrants| {
            let is_granted = |needed| {
                grants.effective_roles(resource).allows(needed)
                    || grants.allows_via_consumer_group(needed, resource)
            };
            needed_permission.is_some_and(is_granted)
                || (reads_usage
                    && grants.effective_roles(&Resource::Cluster).allows(Permission::ManageBilling))
        };
        if self.applicable_grants(subject).any(allows) {
            return Ok(());
        }
        // The readers of the audit log also read the restored ones.
        if let Resource::Stream(tenant, stream) = resource
            && tenant.is_system()
            && stream.as_str() == RESTORED_AUDIT_STREAM_NAME
            && let Ok(audit) = StreamName::new(AUDIT_STREAM_NAME)
        {
            return self.authorize(subject, permission, &Resource::Stream(tenant.clone(), audit));
        }
        let permission = needed_permission.unwrap_or(permission);
        let resource = match resource {
            _ if permission == Permission::ManageBilling => Resource::Cluster,
            // Name the stream in the error, because this permission cannot be granted on a single group.
            Resource::ConsumerGroup(tenant, stream, _) if !applies_to_consumer_groups(permission) => {
                Resource::Stream(tenant.clone(), stream.clone())
            }
            _ => resource.clone(),
        };
        Err(AccessDenied { principal: subject.principal().clone(), permission, resource })
    }

    /// Whether a subject has any role on any resource in a tenant.
    pub fn has_role_in_tenant(&self, subject: &impl AuthorizationSubject, tenant: &TenantName) -> bool {
        self.applicable_grants(subject).any(|grants| {
            !grants.effective_roles(&Resource::Cluster).is_empty()
                || with_stream_path(tenant, "", |path| grants.0.has_prefix(path))
        })
    }

    /// Whether a principal has a permission on anything in a tenant.
    pub fn allows_anything_in_tenant(
        &self,
        principal: &PrincipalName,
        permission: Permission,
        tenant: &TenantName,
    ) -> bool {
        let allows_permission = |path_roles: &RolesAtPath| {
            path_roles.exact_path_roles.union(path_roles.prefix_roles).allows(permission)
        };
        self.grants_of(principal).is_some_and(|principal_grants| {
            principal_grants.effective_roles(&Resource::Cluster).allows(permission)
                || with_stream_path(tenant, "", |path| {
                    principal_grants.0.any_with_prefix(path, &allows_permission)
                })
        })
    }

    /// Returns the tenants in which a subject has a grant, or `None` if it has a cluster-wide grant.
    pub fn tenants_with_grants_for(&self, subject: &impl AuthorizationSubject) -> Option<Vec<TenantName>> {
        let mut tenants = BTreeSet::new();
        for grants in self.applicable_grants(subject) {
            if !grants.effective_roles(&Resource::Cluster).is_empty() {
                return None;
            }
            tenants.extend(grants.tenants());
        }
        Some(tenants.into_iter().collect())
    }

    /// Returns the candidate tenants for a request that names no tenant, or `None` if only the principal's cluster-wide
    /// grant applies. A user group's grants only add candidates, so they can make a request ambiguous, but never send
    /// it to another tenant.
    pub fn default_tenant_candidates(
        &self,
        subject: &impl AuthorizationSubject,
        home: Option<&HomeTenant>,
    ) -> Option<Vec<TenantName>> {
        let own_tenants = match home {
            Some(home) => Some(vec![home.tenant.clone()]),
            None => self.tenants_with_grants_for(subject.principal()),
        };
        let mut groups =
            self.user_groups_with_grants_for(subject).filter_map(|name| self.grants_of(name)).peekable();
        // An explicit home tenant overrides the grants of the principal's user groups. An automatic one does not,
        // because it was chosen without knowing those groups.
        if groups.peek().is_none() || home.is_some_and(|home| !home.is_automatic) {
            return own_tenants;
        }
        let mut tenants: BTreeSet<TenantName> =
            own_tenants.unwrap_or_else(|| vec![TenantName::default()]).into_iter().collect();
        for grants in groups {
            tenants.extend(grants.tenants());
            if !grants.effective_roles(&Resource::Cluster).is_empty() {
                tenants.insert(TenantName::default());
            }
        }
        Some(tenants.into_iter().collect())
    }

    /// Returns the grants that `other` lacks. This is cheap if one is a changed clone of the other.
    pub fn missing_from(&self, other: &Self) -> Vec<Grant> {
        let names = self.by_principal.names_changed_in(&other.by_principal);
        let principals = names.iter().filter_map(|name| name.parse::<PrincipalName>().ok());
        principals.flat_map(|name| self.for_principal(&name)).filter(|grant| !other.contains(grant)).collect()
    }

    /// Returns a principal's grants in sorted order.
    pub fn for_principal(&self, principal: &PrincipalName) -> Vec<Grant> {
        self.grants_of(principal).map(|grants| grants.grants(principal)).unwrap_or_default()
    }

    /// Iterates over the grants in sorted order, beginning after `start_after` if it is given.
    pub fn iter_after<'a>(&'a self, start_after: Option<&'a Grant>) -> impl Iterator<Item = Grant> + 'a {
        let principals = self
            .by_principal
            .entries()
            .into_iter()
            .filter_map(|(name, principal_grants)| Some((name.parse().ok()?, principal_grants)));
        let remaining_principals = principals.skip_while(move |(name, _): &(PrincipalName, _)| {
            start_after.is_some_and(|start_after| *name < start_after.principal)
        });
        remaining_principals
            .flat_map(|(principal, principal_grants)| principal_grants.grants(&principal))
            .filter(move |grant| start_after.is_none_or(|start_after| grant > start_after))
    }
}

impl PrincipalGrants {
    /// Returns the tenants that the grants name. A cluster-wide grant names none.
    fn tenants(&self) -> Vec<TenantName> {
        self.0.first_path_segments().into_iter().filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns the roles granted on a resource and on all resources that contain it.
    fn effective_roles(&self, resource: &Resource) -> RoleSet {
        let is_exact = matches_exact_path_only(resource);
        let mut roles = RoleSet::default();
        with_resource_path(resource, |path| {
            self.0.visit_prefixes(path, |path_roles, is_full_path| {
                roles = roles.union(path_roles.prefix_roles);
                if is_full_path && is_exact {
                    roles = roles.union(path_roles.exact_path_roles);
                }
            });
        });
        if let Resource::ConsumerGroup(tenant, stream, _) = resource {
            let path_roles = with_stream_path(tenant, stream.as_str(), |path| self.0.get(path).copied());
            roles = roles.union(path_roles.unwrap_or_default().exact_path_roles);
        }
        roles
    }

    /// Whether a grant on one of a stream's consumer groups allows `permission` on the stream itself. This lets a
    /// group's members read their stream.
    fn allows_via_consumer_group(&self, permission: Permission, resource: &Resource) -> bool {
        let Resource::Stream(tenant, stream) = resource else { return false };
        let grants_permission = |path_roles: &RolesAtPath| path_roles.exact_path_roles.allows(permission);
        applies_to_consumer_groups(permission)
            && with_consumer_group_path(tenant, stream, "", |groups| {
                self.0.any_with_prefix(groups, &grants_permission)
            })
    }

    fn grants(&self, principal: &PrincipalName) -> Vec<Grant> {
        let mut grants = Vec::new();
        for (path, path_roles) in self.0.entries() {
            let name = |resource: String| resource.parse().ok();
            let prefix_resource =
                if path.is_empty() { name("cluster".to_owned()) } else { name(format!("{path}*")) };
            for (resource, roles) in
                [(name(path), path_roles.exact_path_roles), (prefix_resource, path_roles.prefix_roles)]
            {
                let make_grant_builder = |resource: &Resource| {
                    let (principal, resource) = (principal.clone(), resource.clone());
                    move |role| Grant { principal: principal.clone(), resource: resource.clone(), role }
                };
                grants.extend(
                    resource.iter().flat_map(|resource| roles.iter().map(make_grant_builder(resource))),
                );
            }
        }
        grants.sort();
        grants
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{GrantScopeError, Role};

    fn grant(text: &str) -> Grant {
        let grant: Grant = text.parse().unwrap();
        assert_eq!(grant.to_string(), text);
        grant
    }

    fn grants(grant_texts: &[&str]) -> Grants {
        let mut grants = Grants::default();
        assert!(grant_texts.iter().all(|text| grants.insert(&grant(text))));
        grants
    }

    fn is_allowed(grants: &Grants, principal: &str, permission: Permission, resource: &str) -> bool {
        grants
            .authorize(&principal.parse::<PrincipalName>().unwrap(), permission, &resource.parse().unwrap())
            .is_ok()
    }

    #[test]
    fn grant_covers_resource_and_children() {
        use Permission::{Consume, ManageAccess, Operate, Publish, View};
        let index = grants(&[
            "service:a publisher default/orders",
            "service:b consumer default/orders.*",
            "service:b publisher default/o*",
            "service:c developer other/*",
            "user:d operator cluster",
        ]);
        for (principal, permission, resource, expected) in [
            ("service:a", Publish, "default/orders", true),
            ("service:a", View, "default/orders", true),
            ("service:a", Consume, "default/orders", false),
            ("service:a", Publish, "default/orders.eu", false),
            ("service:a", Publish, "other/orders", false),
            ("service:a", Publish, "default/*", false),
            ("service:b", Consume, "default/orders.eu", true),
            ("service:b", Publish, "default/orders.eu", true),
            ("service:b", Consume, "default/orders", false),
            ("service:b", Consume, "default/orders.eu*", true),
            ("service:b", Consume, "default/ord*", false),
            ("service:c", Publish, "other/x", true),
            ("service:c", Publish, "default/x", false),
            ("service:c", View, "cluster", false),
            ("user:d", Operate, "cluster", true),
            ("user:d", View, "other/x", true),
            ("user:d", Consume, "other/x", false),
            ("user:d", ManageAccess, "cluster", false),
            ("user:nobody", View, "default/orders", false),
        ] {
            assert_eq!(
                is_allowed(&index, principal, permission, resource),
                expected,
                "{principal} {permission} {resource}"
            );
        }
    }

    #[test]
    fn group_grant_covers_stream_but_not_other_groups() {
        use Permission::{Audit, Consume, ManageStreams, Publish, View};
        let index = grants(&[
            "service:billing consumer default/orders@billing",
            "service:billing viewer default/orders@mail",
            "service:all consumer default/orders",
            "service:many consumer default/ord*",
            "user:sees viewer default/orders@billing",
            "user:own owner cluster",
            "service:siem consumer system/audit@siem",
        ]);
        for (principal, permission, resource, expected) in [
            ("service:billing", Consume, "default/orders@billing", true),
            ("service:billing", View, "default/orders@mail", true),
            ("service:billing", Consume, "default/orders@mail", false),
            ("service:billing", Consume, "default/orders@billing2", false),
            ("service:billing", Consume, "default/orders@bill", false),
            ("service:billing", View, "default/orders@other", false),
            ("service:billing", Consume, "default/orders", true),
            ("service:billing", View, "default/orders", true),
            ("service:billing", Publish, "default/orders", false),
            ("service:billing", Consume, "default/order", false),
            ("service:billing", Consume, "default/orders.eu", false),
            ("service:billing", Consume, "default/orders*", false),
            ("service:billing", View, "default/*", false),
            ("service:all", Consume, "default/orders@any", true),
            ("service:all", Consume, "default/orders.eu@any", false),
            ("service:many", Consume, "default/orders@any", true),
            ("service:many", Consume, "default/other@any", false),
            ("user:sees", View, "default/orders", true),
            ("user:sees", Consume, "default/orders", false),
            ("user:own", ManageStreams, "default/orders@any", true),
            ("service:siem", View, "system/audit", true),
            ("service:siem", Consume, "system/audit", false),
            ("service:siem", Consume, "system/audit@siem", false),
        ] {
            assert_eq!(
                is_allowed(&index, principal, permission, resource),
                expected,
                "{principal} {permission} {resource}"
            );
        }
        let suggest_grant = |principal: &str, permission, resource: &str| {
            let denial = index
                .authorize(
                    &principal.parse::<PrincipalName>().unwrap(),
                    permission,
                    &resource.parse().unwrap(),
                )
                .unwrap_err();
            Grant {
                role: denial.smallest_sufficient_role().unwrap(),
                principal: denial.principal,
                resource: denial.resource,
            }
        };
        for (permission, resource, expected_grant) in [
            (Consume, "default/orders@mail", "service:billing consumer default/orders@mail"),
            (Publish, "default/orders@billing", "service:billing publisher default/orders"),
            (Audit, "system/audit@siem", "service:billing auditor system/audit"),
            (Consume, "system/audit@siem", "service:billing auditor system/audit"),
        ] {
            let suggestion = suggest_grant("service:billing", permission, resource);
            assert_eq!((suggestion.to_string().as_str(), suggestion.check_scope()), (expected_grant, Ok(())));
        }
    }

    #[test]
    fn group_accepts_only_read_roles() {
        for role in Role::ALL {
            let check_grant_on =
                |resource: &str| grant(&format!("service:a {role} {resource}")).check_scope();
            assert_eq!(check_grant_on("default/orders").is_ok(), *role != Role::Billing);
            assert_eq!(
                check_grant_on("default/orders@billing").is_ok(),
                [Role::Viewer, Role::Consumer].contains(role),
                "{role}"
            );
        }
        let error = grant("service:a owner default/orders@billing").check_scope().unwrap_err().to_string();
        assert!(error.contains("grant consumer or viewer on default/orders@billing"), "{error}");
    }

    #[test]
    fn system_streams_require_audit_and_are_read_only() {
        use Permission::{Audit, Consume, ManageStreams, Publish, View};
        let index = grants(&[
            "user:own owner cluster",
            "user:op operator cluster",
            "service:siem auditor system/audit",
            "service:dev developer cluster",
            "service:dev developer system/*",
        ]);
        for (principal, can_read) in
            [("user:own", true), ("user:op", true), ("service:siem", true), ("service:dev", false)]
        {
            assert!(is_allowed(&index, principal, View, "system/audit"), "{principal}");
            for permission in [Consume, Audit] {
                assert_eq!(
                    is_allowed(&index, principal, permission, "system/audit"),
                    can_read,
                    "{principal} {permission}"
                );
            }
            for permission in [Publish, ManageStreams] {
                assert!(
                    !is_allowed(&index, principal, permission, "system/audit"),
                    "{principal} {permission}"
                );
            }
        }
        let denial_for = |permission| {
            index
                .authorize(
                    &"service:dev".parse::<PrincipalName>().unwrap(),
                    permission,
                    &"system/audit".parse().unwrap(),
                )
                .unwrap_err()
        };
        assert!(
            denial_for(Consume)
                .to_string()
                .contains("`meridian grant create service:dev auditor system/audit`")
        );
        assert_eq!(denial_for(Publish).smallest_sufficient_role(), None);
        assert!(denial_for(Publish).to_string().contains("this permission cannot be granted"));
    }

    #[test]
    fn billing_role_views_all_but_reads_only_usage() {
        use Permission::{Audit, Consume, ManageBilling, Publish, View};
        let grant_index =
            grants(&["user:fin billing cluster", "user:aud auditor cluster", "user:own owner shop/*"]);
        for (principal, permission, resource, expected) in [
            ("user:fin", ManageBilling, "cluster", true),
            ("user:fin", View, "shop/*", true),
            ("user:fin", Consume, "system/usage", true),
            ("user:fin", Consume, "system/usage@sink", true),
            ("user:fin", Publish, "system/usage", false),
            ("user:fin", Consume, "system/audit", false),
            ("user:fin", Audit, "system/audit", false),
            ("user:fin", Consume, "shop/usage", false),
            ("user:aud", Consume, "system/usage", true),
            ("user:aud", ManageBilling, "cluster", false),
            ("user:own", ManageBilling, "cluster", false),
            ("user:own", Consume, "system/usage", false),
        ] {
            assert_eq!(
                is_allowed(&grant_index, principal, permission, resource),
                expected,
                "{principal} {permission} {resource}"
            );
        }
        assert_eq!(grant("user:fin billing cluster").check_scope(), Ok(()));
        assert_eq!(
            grant("user:fin billing shop/*").check_scope(),
            Err(GrantScopeError::BillingRoleNotOnCluster)
        );
    }

    #[test]
    fn denial_names_missing_permission_and_remedy() {
        let no_grants = Grants::default();
        let access_decision = no_grants.authorize(
            &"service:billing".parse::<PrincipalName>().unwrap(),
            Permission::Publish,
            &"default/orders".parse().unwrap(),
        );
        let error_message = access_decision.unwrap_err().to_string();
        assert!(
            error_message.contains("service:billing does not have permission publish on default/orders"),
            "{error_message}"
        );
        assert!(
            error_message.contains("`meridian grant create service:billing publisher default/orders`"),
            "{error_message}"
        );
    }

    #[test]
    fn lists_grants_in_order_and_removes_cleanly() {
        let grant_texts = [
            "service:a owner cluster",
            "service:a viewer x/*",
            "service:a viewer x/s",
            "service:a publisher x/s",
            "service:a viewer y/s",
            "service:a viewer x/s*",
            "service:a consumer x/s@g",
            "service:b viewer x/*",
        ];
        let mut grant_index = grants(&grant_texts);
        let listed_grants: Vec<Grant> = grant_index.iter_after(None).collect();
        assert_eq!(listed_grants.len(), grant_texts.len());
        assert!(listed_grants.is_sorted());
        for (position, grant) in listed_grants.iter().enumerate() {
            assert!(
                grant_index.iter_after(Some(grant)).eq(listed_grants[position + 1..].iter().cloned()),
                "{grant}"
            );
        }
        assert!(!grant_index.insert(&listed_grants[0]), "the same again");
        grant_index.remove_tenant(&"x".parse().unwrap());
        assert_eq!(grant_index.iter_after(None).count(), 2);
        for grant in &listed_grants {
            grant_index.remove(grant);
        }
        assert_eq!(grant_index, Grants::default());
    }

    /// Compares the index with a linear scan of all grants.
    #[test]
    fn prefix_grant_decisions_match_linear_scan() {
        let mut seed = 7_u64;
        let mut random_below = |upper_bound: u64| {
            seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (seed >> 33) % upper_bound
        };
        for _ in 0..300 {
            let mut name = |max_len| -> String {
                let length = 1 + random_below(max_len);
                (0..length).map(|_| if random_below(3) == 0 { 'b' } else { 'a' }).collect()
            };
            let prefixes: Vec<String> = (0..8).map(|_| name(5)).collect();
            let mut index = Grants::default();
            for (position, prefix) in prefixes.iter().enumerate() {
                index.insert(&grant(&format!("user:u {} t/{prefix}*", Role::ALL[position % 4])));
            }
            for _ in 0..8 {
                let stream = name(7);
                for permission in Permission::ALL {
                    let matching_prefixes =
                        prefixes.iter().enumerate().filter(|(_, prefix)| stream.starts_with(*prefix));
                    let expected = matching_prefixes
                        .map(|(position, _)| Role::ALL[position % 4])
                        .any(|role| role.allows(*permission));
                    assert_eq!(
                        is_allowed(&index, "user:u", *permission, &format!("t/{stream}")),
                        expected,
                        "{prefixes:?} {stream}"
                    );
                }
            }
        }
    }
}
