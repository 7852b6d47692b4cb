//! The spec of a tenant, with its quota.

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
    /// Limits of the tenant. An omitted limit is unlimited, and 0 allows nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub quota: Option<Quota>,
    /// Whether deleting this resource deletes the tenant, which must have no streams. Defaults to `Retain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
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
        Ok(Self::from_wire(name.as_str(), validate_and_sort_regions(&self.regions)?, Some(&quota)))
    }

    pub(crate) fn from_wire(name: &str, regions: Vec<String>, quota: Option<&v1::Quota>) -> Self {
        Self {
            name: Some(name.to_owned()),
            regions: sorted_unique(regions),
            quota: quota.map(Quota::from_wire).and_then(none_if_default),
            ..Self::default()
        }
    }

    pub(crate) async fn apply(&self, admin: &Admin, current: Option<&Self>) -> Result<(), Error> {
        let name = self.name.as_deref().unwrap_or_default();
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
        Ok(())
    }
}
