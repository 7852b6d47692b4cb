//! Keeps restricted streams and tenants in their regions during a restore.
//!
//! A restore never widens a restriction. It omits any of the regions that the target cluster lacks. To restore the data
//! to other regions, the operator must first create the stream or tenant with those regions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_sdk::residency::active_regions;
use meridian_sdk::{Client, v1};

use crate::BackupError;
use crate::clients::tenant_client;
use crate::manifest::TenantRegions;

/// The regions of the target cluster and of its tenants.
#[derive(Debug, Default)]
pub(crate) struct RestoreRegions {
    /// The region through which the events are published.
    local_region: String,
    cluster_regions: Vec<String>,
    tenant_regions_in_backup: TenantRegions,
    /// The regions that each restricted tenant will have in the cluster, including the `tenants_to_restrict`.
    tenant_regions_in_cluster: TenantRegions,
    /// The tenants that the restore must create with a restriction, or restrict while they have no streams.
    pub tenants_to_restrict: TenantRegions,
}

/// Returns the message for a stream that cannot be restored through this region.
pub(crate) fn wrong_region_message(allowed: &[impl AsRef<str>]) -> String {
    if allowed.is_empty() {
        return "the stream's regions were removed; first give it or its tenant other --regions".to_owned();
    }
    let allowed = meridian_types::listed(allowed.iter().map(AsRef::as_ref));
    format!(
        "the stream is restricted to {allowed}; restore it with --region and one of these regions, or first create it \
         with other --regions"
    )
}

fn explicit_stream_regions(settings: &v1::StreamSettings) -> Option<&Vec<String>> {
    settings.regions.as_ref().map(|regions| &regions.names).filter(|names| !names.is_empty())
}

impl RestoreRegions {
    pub async fn read(
        client: &Client,
        topology: &v1::GetTopologyResponse,
        backup_tenants: &TenantRegions,
        idle_timeout: Duration,
    ) -> Result<Self, BackupError> {
        let tenants = client.admin().list_tenants().await?;
        let mut tenant_regions_in_cluster: BTreeMap<String, Vec<String>> =
            tenants.iter().map(|tenant| (tenant.name.clone(), active_regions(&tenant.regions))).collect();
        let cluster_regions: Vec<String> = topology.nodes.iter().map(|node| node.region.clone()).collect();
        let mut tenants_to_restrict = TenantRegions::new();
        for (tenant, regions) in backup_tenants {
            let can_restrict = match tenant_regions_in_cluster.get(tenant) {
                None => true,
                Some(current) if current.is_empty() => {
                    tenant_client(client, tenant, idle_timeout)?.admin().list_streams().await?.is_empty()
                }
                Some(_) => false,
            };
            if can_restrict {
                let mut available = regions.clone();
                available.retain(|region| cluster_regions.contains(region));
                // If the cluster has none of the regions, keep the original list, so that the tenant is skipped. An
                // empty list would lift the restriction.
                let regions = if available.is_empty() { regions.clone() } else { available };
                tenants_to_restrict.insert(tenant.clone(), regions);
            }
        }
        tenant_regions_in_cluster.retain(|_, regions| !regions.is_empty());
        tenant_regions_in_cluster.extend(tenants_to_restrict.clone());
        let (local_region, backup_tenants) = (topology.region.clone(), backup_tenants.clone());
        Ok(Self {
            local_region,
            cluster_regions,
            tenant_regions_in_backup: backup_tenants,
            tenant_regions_in_cluster,
            tenants_to_restrict,
        })
    }

    /// Returns the regions that store a stream with these settings.
    pub fn regions_of(&self, tenant: &str, settings: &v1::StreamSettings) -> Vec<String> {
        let regions = explicit_stream_regions(settings).or(self.tenant_regions_in_cluster.get(tenant));
        BTreeSet::from_iter(regions.unwrap_or(&self.cluster_regions)).into_iter().cloned().collect()
    }

    /// Checks that the cluster has one of the regions to which a tenant is restricted.
    pub fn check_tenant_regions(&self, tenant: &str) -> Result<(), String> {
        self.check_any_region_exists("tenant", self.tenants_to_restrict.get(tenant))
    }

    /// Checks that the cluster has one of the regions to which a missing stream is restricted.
    pub fn check_stream_regions(&self, tenant: &str, settings: &v1::StreamSettings) -> Result<(), String> {
        self.check_tenant_regions(tenant)?;
        let inherited = self
            .tenant_regions_in_backup
            .get(tenant)
            .filter(|_| !self.tenant_regions_in_cluster.contains_key(tenant));
        self.check_any_region_exists("stream", explicit_stream_regions(settings).or(inherited))
    }

    fn check_any_region_exists(&self, noun: &str, allowed: Option<&Vec<String>>) -> Result<(), String> {
        match allowed {
            Some(allowed) if !allowed.iter().any(|region| self.cluster_regions.contains(region)) => {
                Err(format!(
                    "the {noun} is restricted to {}, which the cluster lacks; add such a region, or first create the \
                 {noun} with other --regions",
                    allowed.join(", ")
                ))
            }
            _ => Ok(()),
        }
    }

    /// Adapts the backed-up `settings` of a stream to the cluster. `existing` is the settings of the stream in the
    /// cluster, if it exists. The error is the reason why the stream cannot be restored here.
    pub fn adapt_stream_settings(
        &self,
        tenant: &str,
        settings: &mut v1::StreamSettings,
        existing: Option<&v1::StreamSettings>,
    ) -> Result<(), String> {
        let tenant_regions = self.tenant_regions_in_cluster.get(tenant);
        // If the tenant is restricted in the backup but cannot be in the cluster, restrict each of its streams instead.
        let inherited = self.tenant_regions_in_backup.get(tenant).filter(|_| tenant_regions.is_none());
        let required = explicit_stream_regions(settings).or(inherited).cloned();
        if let Some(allowed) = tenant_regions.filter(|allowed| !allowed.contains(&self.local_region)) {
            return Err(wrong_region_message(allowed));
        }
        let Some(mut names) = required else { return Ok(()) };
        match existing {
            Some(existing) if explicit_stream_regions(existing).is_some() => Ok(()),
            Some(_) if tenant_regions.is_some_and(|all| all.iter().all(|region| names.contains(region))) => {
                Ok(())
            }
            Some(_) => Err(format!(
                "the stream is restricted to {} in the backup, but not in the cluster",
                names.join(", ")
            )),
            None if !names.contains(&self.local_region) => Err(wrong_region_message(&names)),
            None => {
                names.retain(|region| tenant_regions.unwrap_or(&self.cluster_regions).contains(region));
                settings.regions = Some(v1::StreamRegions { names });
                Ok(())
            }
        }
    }

    /// Checks that a new stream has enough regions for its `min_regions`. Call [`Self::adapt_stream_settings`] on
    /// `settings` first.
    pub fn check_min_regions(&self, tenant: &str, settings: &v1::StreamSettings) -> Result<(), String> {
        let regions = self.regions_of(tenant, settings);
        if regions.len() >= settings.min_regions as usize {
            return Ok(());
        }
        Err(format!(
            "the stream has min-regions {}, but would be stored in only {}; first create it with a lower \
             --min-regions, or add a region",
            settings.min_regions,
            meridian_types::counted(regions.len(), "region")
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(regions: &str) -> Vec<String> {
        regions.split_terminator(',').map(str::to_owned).collect()
    }

    fn settings(regions: &str) -> v1::StreamSettings {
        v1::StreamSettings {
            regions: Some(v1::StreamRegions { names: names(regions) }),
            ..Default::default()
        }
    }

    #[test]
    fn new_stream_needs_enough_regions_for_its_min_regions() {
        let regions = RestoreRegions {
            cluster_regions: names("us,us,eu"),
            tenant_regions_in_cluster: [("shop".to_owned(), names("eu"))].into(),
            ..RestoreRegions::default()
        };
        let is_accepted = |tenant: &str, own_regions: &str, min_regions: u32| {
            let planned = v1::StreamSettings { min_regions, ..settings(own_regions) };
            regions.check_min_regions(tenant, &planned).is_ok()
        };
        assert!(is_accepted("default", "", 2) && is_accepted("shop", "", 1));
        assert!(!is_accepted("default", "", 3), "two nodes of a region count once");
        assert!(!is_accepted("default", "eu", 2) && !is_accepted("shop", "", 2));
    }

    #[test]
    fn cluster_needs_one_of_the_allowed_regions() {
        let regions = RestoreRegions {
            cluster_regions: names("us"),
            tenant_regions_in_backup: [("lifted".to_owned(), names("eu"))].into(),
            tenants_to_restrict: [("clinic".to_owned(), names("eu"))].into(),
            ..RestoreRegions::default()
        };
        let fits = |tenant: &str, own: &str| regions.check_stream_regions(tenant, &settings(own)).is_ok();
        assert!(fits("default", "") && fits("default", "eu,us"));
        assert!(!fits("default", "eu") && !fits("clinic", "") && !fits("lifted", ""));
    }

    #[test]
    fn restore_never_widens_a_restriction() {
        let regions = RestoreRegions {
            local_region: "eu".to_owned(),
            cluster_regions: names("us,eu"),
            tenant_regions_in_backup: [("lifted".to_owned(), names("eu")), ("shop".to_owned(), names("eu"))]
                .into(),
            tenant_regions_in_cluster: [
                ("shop".to_owned(), names("eu")),
                ("american".to_owned(), names("us")),
            ]
            .into(),
            ..RestoreRegions::default()
        };
        let place = |tenant: &str, in_backup: &str, in_cluster: Option<&str>| {
            let mut planned = settings(in_backup);
            let result =
                regions.adapt_stream_settings(tenant, &mut planned, in_cluster.map(settings).as_ref());
            result.ok().map(|()| planned.regions.unwrap().names.join(","))
        };
        assert_eq!(place("default", "", None).as_deref(), Some(""));
        assert_eq!(place("default", "eu,uk", None).as_deref(), Some("eu"), "the cluster has no uk");
        assert_eq!(place("default", "us", None), None, "events would pass through eu");
        assert_eq!(place("default", "eu", Some("")), None, "the existing stream is in all regions");
        assert!(place("default", "uk", Some("eu")).is_some(), "the operator chose other regions");
        assert_eq!(place("shop", "", None).as_deref(), Some(""), "it follows its tenant");
        assert_eq!(place("lifted", "", None).as_deref(), Some("eu"));
        assert_eq!(place("american", "", None), None);
    }
}
