//! Applies changes to tenants and access control.

use std::sync::Arc;

use meridian_access::{Permission, PrincipalKind, PrincipalName, Role};
use meridian_types::{TenantId, TenantName, Timestamp};

use super::command::AccessChange;
use super::domain_changes::delete_domain;
use super::error::{CatalogError, CatalogErrorCode as Code};
use super::metering::LifecycleChange;
use super::reply::{CommandOutcome, Reply};
use super::rows::TenantRow;
use super::state::Catalog;
use crate::catalog::FeatureLevel;

impl AccessChange {
    /// The feature level that this change needs. Older builds lack some roles and SCRAM, and cannot parse some names.
    pub fn required_feature_level(&self) -> FeatureLevel {
        let operation_level = match self {
            Self::CreateGrant(grant) | Self::DeleteGrant(grant) if grant.role == Role::Billing => {
                FeatureLevel::Billing
            }
            Self::CreateGrant(grant) | Self::DeleteGrant(grant) if grant.resource.is_consumer_group() => {
                FeatureLevel::ConsumerGroups
            }
            Self::CreateGrant(grant) | Self::DeleteGrant(grant) if grant.role == Role::Auditor => {
                FeatureLevel::Audit
            }
            Self::CreateApiKey(key) if key.scram_verifiers.is_some() => FeatureLevel::Scram,
            Self::SetHomeTenant(..) | Self::ClearAccountDescription(_) => FeatureLevel::V0_3,
            _ => FeatureLevel::AccessControl,
        };
        self.principal().map_or(operation_level, |name| name.required_feature_level().max(operation_level))
    }

    fn principal(&self) -> Option<&PrincipalName> {
        match self {
            Self::CreateGrant(grant) | Self::DeleteGrant(grant) => Some(&grant.principal),
            Self::CreateServiceAccount(account) => Some(&account.name),
            Self::CreateApiKey(key) => Some(&key.principal),
            Self::DeleteServiceAccount(name)
            | Self::ClearAccountDescription(name)
            | Self::SetHomeTenant(name, _) => Some(name),
            Self::CreateTenant(_) | Self::DeleteTenant(_) | Self::RevokeApiKey(_) | Self::RecordKeyUse(_) => {
                None
            }
        }
    }
}

/// The error for an attempt to change the system tenant.
pub(super) fn system_tenant_error() -> CatalogError {
    let message = format!(
        "tenant {} is reserved for the cluster and cannot be created or changed",
        TenantName::system()
    );
    CatalogError::new(Code::TenantInUse, message)
}

impl Catalog {
    /// Whether `principal` may publish to at least one stream of `tenant`. False if the principal or the tenant was
    /// deleted. The grants of every user group count, because the catalog does not know who is in a group; only access
    /// tokens say that.
    pub fn can_publish_in_tenant(&self, principal: &str, tenant: TenantId) -> bool {
        let principal_and_tenant = principal.parse::<PrincipalName>().ok().zip(self.tenant(tenant));
        principal_and_tenant.is_some_and(|(principal, tenant)| {
            let grants = &self.access.grants;
            grants.allows_anything_in_tenant(&principal, Permission::Publish, &tenant.name)
                || (self.access.check_principal(&principal).is_ok()
                    && grants.allows_any_user_group_in_tenant(Permission::Publish, &tenant.name))
        })
    }

    /// Applies an access change, unless it would leave the cluster without an owner.
    pub(super) fn change_access(&mut self, change: AccessChange, now: Timestamp) -> Reply {
        let mut access = self.access.clone();
        let mut deleted_account = None;
        let changed = match change {
            AccessChange::CreateTenant(name) => return self.create_tenant(name, now),
            AccessChange::DeleteTenant(name) => return self.delete_tenant(&name, now),
            AccessChange::CreateServiceAccount(row) => access.create_account(row, now)?,
            AccessChange::DeleteServiceAccount(name) => access.delete_account(deleted_account.insert(name)),
            AccessChange::CreateApiKey(key) => access.create_key(key, now)?,
            AccessChange::RevokeApiKey(id) => access.revoke_key(id),
            AccessChange::CreateGrant(grant) => {
                if grant.principal.kind() != PrincipalKind::UserGroup {
                    access.check_principal(&grant.principal)?;
                }
                grant.check_scope().map_err(|error| CatalogError::new(Code::Malformed, error.to_string()))?;
                if let Some(tenant) = grant.resource.tenant() {
                    self.require_tenant(tenant)?;
                }
                access.grants.insert(&grant)
            }
            AccessChange::DeleteGrant(grant) => access.delete_grant(&grant),
            AccessChange::RecordKeyUse(ids) => access.record_key_use(&ids, now),
            AccessChange::SetHomeTenant(principal, home) => {
                if let Some(home) = &home {
                    self.require_tenant(&home.tenant)?;
                }
                access.set_home_tenant(principal, home)?
            }
            AccessChange::ClearAccountDescription(name) => access.clear_account_description(&name),
        };
        if changed && self.access.has_owner_with_valid_key(now) && !access.has_owner_with_valid_key(now) {
            return Err(CatalogError::new(
                Code::LastOwner,
                "this change would leave the cluster without an owner that has a valid API key; first \
                 add another owner with `meridian grant create user:NAME owner cluster` and `meridian \
                 api-key create user:NAME`",
            ));
        }
        self.access = access;
        if let Some(account) = deleted_account.filter(|_| changed) {
            self.billing.remove_principal_quota(&account);
            self.billing.remove_organisation_owner(&account, now);
        }
        Ok(CommandOutcome::AccessChanged(changed))
    }

    pub(super) fn insert_tenant(&mut self, row: TenantRow) {
        self.tenant_ids_by_name.insert_mut(row.name.clone(), row.id);
        self.tenants.insert_mut(row.id, Arc::new(row));
    }

    pub(super) fn require_tenant(&self, name: &TenantName) -> Result<TenantId, CatalogError> {
        let tenant_id = self.tenant_by_name(name).map(|tenant| tenant.id);
        tenant_id.ok_or_else(|| {
            let message =
                format!("tenant {name} does not exist; create it with `meridian tenant create {name}`");
            CatalogError::new(Code::TenantNotFound, message)
        })
    }

    fn create_tenant(&mut self, name: TenantName, now: Timestamp) -> Reply {
        if name.is_system() {
            return Err(system_tenant_error());
        }
        if self.tenant_by_name(&name).is_some() {
            return Ok(CommandOutcome::AccessChanged(false));
        }
        self.billing.fact_outbox.check_capacity()?;
        let row = TenantRow::unrestricted(TenantId(self.next_tenant_id), name);
        self.next_tenant_id += 1;
        self.billing.record_tenant_fact(&row, LifecycleChange::Created, now);
        self.insert_tenant(row);
        Ok(CommandOutcome::AccessChanged(true))
    }

    fn delete_tenant(&mut self, name: &TenantName, now: Timestamp) -> Reply {
        let Ok(id) = self.require_tenant(name) else { return Ok(CommandOutcome::AccessChanged(false)) };
        if id == TenantId::SYSTEM {
            return Err(system_tenant_error());
        }
        let tenant_in_use_error =
            |reason: &str| Err(CatalogError::new(Code::TenantInUse, format!("tenant {name} {reason}")));
        if id == TenantId::DEFAULT {
            return tenant_in_use_error("is built in and cannot be deleted");
        }
        if self.streams_of(id, None).next().is_some() {
            return tenant_in_use_error("has streams; delete them first");
        }
        if self.stream_deletions().any(|deletion| deletion.stream.tenant == id) {
            return tenant_in_use_error(
                "has a deleted stream that is still retained; check `meridian stream list --deleted`, \
                 then try again. A deleted stream is retained until all nodes have applied the deletion. \
                 It is also retained if it received events after the deletion",
            );
        }
        self.tenants.remove_mut(&id);
        delete_domain(self, id);
        self.failovers.domain_paths.remove_mut(&id);
        self.homes.cut_lanes.remove_tenant(id);
        self.homes.kafka_defaults.remove_mut(&id);
        self.tenant_ids_by_name.remove_mut(name);
        self.access.remove_tenant(name);
        self.share_groups.remove_tenant(id);
        self.schemas.remove_tenant(id);
        self.tiers.update_regions(|tiers| {
            tiers.keys.remove_mut(&id);
        });
        self.billing.remove_tenant_quota(id);
        self.billing.remove_tenant_from_organisation(id, now);
        let row = TenantRow::unrestricted(id, name.clone());
        self.billing.record_tenant_fact(&row, LifecycleChange::Deleted, now);
        Ok(CommandOutcome::AccessChanged(true))
    }
}
