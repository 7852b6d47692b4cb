//! Stores the settings of Kafka share groups, which are used to create each group's work queues.

use std::collections::BTreeMap;

use meridian_types::TenantId;
use meridian_wire::v1;
use rpds::RedBlackTreeMapSync;

use super::error::{CatalogError, malformed_error};

/// Maximum number of share groups with settings in one tenant, so that all of them fit in one response.
const MAX_SHARE_GROUPS_PER_TENANT: usize = 10_000;

/// The settings of share groups, by tenant and group name. A tenant without settings has no entry.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareGroups(RedBlackTreeMapSync<TenantId, BTreeMap<String, v1::ShareGroupSettings>>);

impl ShareGroups {
    /// Returns the settings of a tenant's groups, sorted by name.
    pub fn settings_of_tenant(&self, tenant: TenantId) -> impl Iterator<Item = &v1::ShareGroupSettings> {
        self.0.get(&tenant).into_iter().flat_map(BTreeMap::values)
    }

    /// Replaces the settings of a group, or deletes them if all values are 0. Returns whether anything changed.
    pub(super) fn put(&mut self, row: v1::CatalogShareGroup) -> Result<bool, CatalogError> {
        let (tenant, settings) = (TenantId(row.tenant_id), row.settings.unwrap_or_default());
        if !self.0.contains_key(&tenant) {
            self.0.insert_mut(tenant, BTreeMap::new());
        }
        let groups = self.0.get_mut(&tenant).expect("the entry was just inserted");
        let has_settings = settings.lease_ms > 0 || settings.max_tries > 0;
        let settings_changed = groups.remove(&settings.group).as_ref() != has_settings.then_some(&settings);
        if has_settings {
            if groups.len() >= MAX_SHARE_GROUPS_PER_TENANT {
                return Err(malformed_error(format!(
                    "cannot store the settings of share group {}: the tenant already has settings for {MAX_SHARE_GROUPS_PER_TENANT} \
                     groups; delete those of unused groups",
                    settings.group
                )));
            }
            groups.insert(settings.group.clone(), settings);
        }
        if groups.is_empty() {
            self.remove_tenant(tenant);
        }
        Ok(settings_changed)
    }

    pub(super) fn remove_tenant(&mut self, tenant: TenantId) {
        self.0.remove_mut(&tenant);
    }

    pub(super) fn to_wire(&self) -> Vec<v1::CatalogShareGroup> {
        let settings_by_tenant = self
            .0
            .iter()
            .flat_map(|(tenant, groups)| groups.values().map(move |settings| (tenant.0, settings)));
        settings_by_tenant
            .map(|(tenant_id, settings)| v1::CatalogShareGroup {
                tenant_id,
                settings: Some(settings.clone()),
            })
            .collect()
    }
}
