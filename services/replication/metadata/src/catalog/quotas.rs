//! Stores quotas and enforces the limits on streams and partitions. Gateways enforce the other limits.

use std::sync::Arc;

use meridian_access::PrincipalName;
use meridian_types::{TenantId, TenantName, Timestamp};
use meridian_wire::v1;

use super::billing::BillingState;
use super::error::{CatalogError, CatalogErrorCode as Code, catalog_error, malformed_error};
use super::fields::{invalid_name_error, parse_principal};
use super::metering::{HOUR_MS, start_metering};
use super::organisations::require_non_system_tenant;
use super::state::Catalog;

/// The tenant or principal that a quota applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum QuotaHolder {
    Tenant(TenantName),
    Principal(PrincipalName),
}

impl QuotaHolder {
    /// Parses the tenant and principal fields of a quota message.
    ///
    /// # Errors
    /// Fails unless exactly one field is set and holds a valid name.
    pub fn from_fields(tenant: &str, principal: &str) -> Result<Self, CatalogError> {
        match (tenant.is_empty(), principal.is_empty()) {
            (false, true) => {
                TenantName::new(tenant).map(Self::Tenant).map_err(|error| invalid_name_error(&error))
            }
            (true, false) => parse_principal(principal).map(Self::Principal),
            _ => Err(malformed_error("a quota must specify exactly one tenant or one principal")),
        }
    }
}

/// Updates a tenant's partition total when one of its streams goes from `old_partitions` to `new_partitions`.
pub(super) fn update_tenant_partition_count(
    catalog: &mut Catalog,
    tenant: TenantId,
    old_partitions: u32,
    new_partitions: u32,
) {
    match (catalog.partition_count(tenant) + u64::from(new_partitions)).saturating_sub(old_partitions.into())
    {
        0 => drop(catalog.partition_counts.remove_mut(&tenant)),
        count => catalog.partition_counts.insert_mut(tenant, count),
    }
}

/// Checks that a tenant may add this many streams and partitions. Existing usage above a lowered quota is allowed.
pub(super) fn check_stream_quota(
    catalog: &Catalog,
    tenant: TenantId,
    new_stream_count: u32,
    partitions: u32,
) -> Result<(), CatalogError> {
    let Some(quota) = catalog.billing.tenant_quota(tenant) else { return Ok(()) };
    for (resource, limit, used, additional) in [
        ("streams", quota.streams, catalog.stream_count(tenant) as u64, new_stream_count),
        ("partitions", quota.partitions, catalog.partition_count(tenant), partitions),
    ] {
        let usage_after_change = used + u64::from(additional);
        let Some(limit) = limit.filter(|limit| additional > 0 && usage_after_change > *limit) else {
            continue;
        };
        let (name, excess) = (&quota.tenant, usage_after_change - limit);
        let message = format!(
            "tenant {name} has a quota of {limit} on {resource}, and this change would bring the total \
             to {usage_after_change} ({excess} over); delete a stream, or raise the quota with `meridian quota \
             set`"
        );
        let error =
            catalog_error(Code::QuotaUsedUp, message).with_detail("subject", format_args!("tenant:{name}"));
        return Err(error
            .with_detail("quota", resource)
            .with_detail("limit", limit)
            .with_detail("excess", excess));
    }
    Ok(())
}

pub(super) fn put_quota(
    catalog: &mut Catalog,
    quota: v1::Quota,
    now: Timestamp,
) -> Result<bool, CatalogError> {
    let quota = Arc::new(quota);
    match QuotaHolder::from_fields(&quota.tenant, &quota.principal)? {
        QuotaHolder::Tenant(name) => {
            let tenant = require_non_system_tenant(catalog, name.as_str())?;
            if catalog.billing.tenant_quota(tenant) == Some(&quota) {
                return Ok(false);
            }
            // These limits need metering, because stored and mirrored bytes are known only from the usage stream.
            if quota.stored_bytes.or(quota.mirrored_bytes).is_some() {
                start_metering(catalog, HOUR_MS, now)?;
            }
            catalog.billing.tenant_quotas.insert_mut(tenant, quota);
        }
        QuotaHolder::Principal(name) => {
            if quota.streams.or(quota.partitions).or(quota.stored_bytes).or(quota.mirrored_bytes).is_some() {
                return Err(malformed_error(format!(
                    "cannot set the quota of principal {name}: limits on streams, partitions, stored \
                     bytes and mirrored bytes apply only to tenants; for a principal, limit ingress, \
                     egress, requests or connections"
                )));
            }
            catalog.access.check_principal(&name)?;
            if catalog.billing.principal_quota(&name) == Some(&quota) {
                return Ok(false);
            }
            catalog.billing.principal_quotas.insert_mut(name, quota);
        }
    }
    catalog.billing.quota_version += 1;
    Ok(true)
}

pub(super) fn delete_quota(
    catalog: &mut Catalog,
    tenant: &str,
    principal: &str,
) -> Result<bool, CatalogError> {
    Ok(match QuotaHolder::from_fields(tenant, principal)? {
        QuotaHolder::Tenant(name) => {
            let tenant = catalog.tenant_by_name(&name).map(|row| row.id);
            tenant.is_some_and(|tenant| catalog.billing.remove_tenant_quota(tenant))
        }
        QuotaHolder::Principal(name) => catalog.billing.remove_principal_quota(&name),
    })
}

impl BillingState {
    pub(super) fn remove_tenant_quota(&mut self, tenant: TenantId) -> bool {
        let existed = self.tenant_quotas.remove_mut(&tenant);
        self.quota_version += u64::from(existed);
        existed
    }

    pub(super) fn remove_principal_quota(&mut self, principal: &PrincipalName) -> bool {
        let had_quota = self.principal_quotas.remove_mut(principal);
        self.quota_version += u64::from(had_quota);
        had_quota
    }
}
