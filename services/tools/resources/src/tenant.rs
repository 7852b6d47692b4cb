//! The spec of a tenant, with its quota.

use meridian_sdk::residency::active_regions;
use meridian_sdk::{Admin, v1};
use meridian_types::TenantName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::object::DeletionPolicy;
use crate::units::{
    ByteSizeText, is_default, none_if_default, parse_bytes_field, sorted_unique, validate_and_sort_regions,
};

/// A tenant, with its quota and the Kubernetes namespaces that may use it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct TenantSpec {
    /// Name of the tenant. Defaults to `metadata.name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Kubernetes namespaces whose resources belong to this tenant.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub namespaces: Vec<String>,
    /// The MeridianRegion through which the operator manages the tenant and its resources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region_ref: Option<RegionRef>,
    /// Regions that may store the tenant's data. Defaults to all regions. A region that is removed from the list erases
    /// its copy, and cannot be added again.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub regions: Vec<String>,
    /// The failure that acknowledged writes survive. Unchanged if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survive: Option<SurvivalGoal>,
    /// Regions that become the tenant's home first, in order.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub preferred_regions: Vec<String>,
    /// Existing streams to leave out when `survive` becomes `region`.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub excluded_streams: Vec<String>,
    /// Limits of the tenant. An omitted limit is unlimited, and 0 allows nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// Whether deleting this resource deletes the tenant, which must have no streams. Defaults to `Retain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum SurvivalGoal {
    Region,
    None,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct RegionRef {
    /// Name of the MeridianRegion.
    pub name: String,
    /// Namespace of the MeridianRegion.
    pub namespace: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct Quota {
    /// Maximum publish rate in each region, such as `10MiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress_bytes_per_second: Option<ByteSizeText>,
    /// Maximum read rate in each region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_bytes_per_second: Option<ByteSizeText>,
    /// Maximum request rate in each region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub requests_per_second: Option<u64>,
    /// Maximum number of connections in each region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub connections: Option<u64>,
    /// Maximum number of streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub streams: Option<u64>,
    /// Maximum number of partitions in all streams.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub partitions: Option<u64>,
    /// Maximum bytes stored in each region. Setting this limit enables metering permanently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stored_bytes: Option<ByteSizeText>,
    /// Maximum bytes mirrored between regions in a calendar month. Setting this limit enables metering permanently.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mirrored_bytes: Option<ByteSizeText>,
}

impl Quota {
    fn to_wire(&self, tenant: &str) -> Result<v1::Quota, Error> {
        Ok(v1::Quota {
            tenant: tenant.to_owned(),
            principal: String::new(),
            ingress_bytes_per_second: parse_bytes_field(
                "quota.ingressBytesPerSecond",
                &self.ingress_bytes_per_second,
            )?,
            egress_bytes_per_second: parse_bytes_field(
                "quota.egressBytesPerSecond",
                &self.egress_bytes_per_second,
            )?,
            requests_per_second: self.requests_per_second,
            connections: self.connections,
            streams: self.streams,
            partitions: self.partitions,
            stored_bytes: parse_bytes_field("quota.storedBytes", &self.stored_bytes)?,
            mirrored_bytes: parse_bytes_field("quota.mirroredBytes", &self.mirrored_bytes)?,
        })
    }

    fn from_wire(quota: &v1::Quota) -> Self {
        let size =
            |limit: Option<u64>| limit.filter(|bytes| *bytes != u64::MAX).map(ByteSizeText::from_bytes);
        Self {
            ingress_bytes_per_second: size(quota.ingress_bytes_per_second),
            egress_bytes_per_second: size(quota.egress_bytes_per_second),
            requests_per_second: quota.requests_per_second,
            connections: quota.connections,
            streams: quota.streams,
            partitions: quota.partitions,
            stored_bytes: size(quota.stored_bytes),
            mirrored_bytes: size(quota.mirrored_bytes),
        }
    }
}

impl TenantSpec {
    pub(crate) fn into_canonical(self, name: &TenantName) -> Result<Self, Error> {
        let quota = self.quota.unwrap_or_default().to_wire(name.as_str())?;
        if self.survive.is_none() && !(self.preferred_regions.is_empty() && self.excluded_streams.is_empty())
        {
            return Err(Error::invalid_field("survive", "required with preferredRegions or excludedStreams"));
        }
        if sorted_unique(self.preferred_regions.clone()).len() < self.preferred_regions.len() {
            return Err(Error::invalid_field("preferredRegions", "expected each region at most once"));
        }
        let survives = self.survive == Some(SurvivalGoal::Region);
        Ok(Self {
            name: Some(name.to_string()),
            regions: validate_and_sort_regions(&self.regions)?,
            survive: self.survive,
            preferred_regions: if survives { self.preferred_regions } else { Vec::new() },
            excluded_streams: if survives { sorted_unique(self.excluded_streams) } else { Vec::new() },
            quota: none_if_default(Quota::from_wire(&quota)),
            ..Self::default()
        })
    }

    pub(crate) fn from_wire(tenant: &v1::Tenant, quota: Option<&v1::Quota>) -> Self {
        let survival = tenant.survival.clone().unwrap_or_default();
        Self {
            name: Some(tenant.name.clone()),
            regions: sorted_unique(active_regions(&tenant.regions)),
            survive: (survival.goal() == v1::survival::Goal::Region).then_some(SurvivalGoal::Region),
            preferred_regions: survival.preferred_regions,
            excluded_streams: sorted_unique(survival.excluded_streams),
            quota: quota.map(Quota::from_wire).and_then(none_if_default),
            ..Self::default()
        }
    }

    fn survives(&self) -> bool {
        self.survive == Some(SurvivalGoal::Region)
    }

    /// Adopts the survival settings that this spec does not change. Omitting `survive` never switches it off, and the
    /// cluster maintains the excluded streams while it is on.
    pub(crate) fn keep_current_survival(&mut self, current: &Self) {
        if self.survive.is_none() || !(self.survives() || current.survives()) {
            self.survive = current.survive;
            self.preferred_regions.clone_from(&current.preferred_regions);
        }
        if self.survives() && current.survives() {
            self.excluded_streams.clone_from(&current.excluded_streams);
        }
    }

    async fn apply_survival(&self, admin: &Admin, current: Option<&Self>) -> Result<(), Error> {
        let is_unchanged = current.map_or(!self.survives(), |current| {
            current.survives() == self.survives() && current.preferred_regions == self.preferred_regions
        });
        if is_unchanged {
            return Ok(());
        }
        let goal = if self.survives() { v1::survival::Goal::Region } else { v1::survival::Goal::Unspecified };
        let survival = v1::Survival {
            goal: goal.into(),
            preferred_regions: self.preferred_regions.clone(),
            // A new tenant has no streams to exclude.
            excluded_streams: if current.is_some() { self.excluded_streams.clone() } else { Vec::new() },
        };
        let tenant = self.name.clone().unwrap_or_default();
        admin
            .set_survival(v1::SetSurvivalRequest { tenant, survival: Some(survival), ..Default::default() })
            .await?;
        Ok(())
    }

    pub(crate) async fn apply(&self, admin: &Admin, current: Option<&Self>) -> Result<(), Error> {
        let name = self.name.as_deref().unwrap_or_default();
        // Survival needs several regions, so it is switched off before they change, and switched on afterwards.
        if !self.survives() {
            self.apply_survival(admin, current).await?;
        }
        match current {
            None if self.regions.is_empty() => admin.create_tenant(name).await.map(drop)?,
            None => admin.create_restricted_tenant(name, &self.regions).await.map(drop)?,
            Some(current) if current.regions != self.regions => {
                admin.set_tenant_regions(name, &self.regions).await?
            }
            Some(_) => {}
        }
        if self.quota.as_ref() != current.and_then(|current| current.quota.as_ref()) {
            let removal = v1::DeleteQuotaRequest { tenant: name.to_owned(), principal: String::new() };
            match &self.quota {
                Some(quota) => admin.put_quota(quota.to_wire(name)?).await?,
                None => admin.delete_quota(removal).await?,
            };
        }
        if self.survives() {
            self.apply_survival(admin, current).await?;
        }
        Ok(())
    }
}
