//! The spec of a tenant, with its quota.

use meridian_sdk::v1;
use meridian_types::TenantName;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::calls::Calls;
use crate::error::Error;
use crate::model::{to_message, to_spec};
use crate::object::DeletionPolicy;
use crate::units::{ByteSizeText, is_default, none_if_default};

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
    /// its copy. To lift a restriction, write `["*"]`.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub regions: Vec<String>,
    /// Whether the cluster refuses to add regions to the tenant. Requires `regions`. Unchanged if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub regions_locked: Option<bool>,
    /// The failure that acknowledged writes survive. Unchanged if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub survive: Option<SurvivalGoal>,
    /// Regions that become the tenant's home first, in order.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub preferred_regions: Vec<String>,
    /// Existing streams to leave out when `survive` becomes `region`.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub excluded_streams: Vec<String>,
    /// Defaults for the topics and groups that Kafka clients create. Unchanged if omitted; `{}` removes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka_defaults: Option<KafkaDefaults>,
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

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct KafkaDefaults {
    /// Whether a new topic is a home stream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub home_topics: bool,
    /// Whether a new topic is an ordered stream. Requires `homeTopics`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub ordered_topics: bool,
    /// Whether a new home stream fails over automatically. Requires `homeTopics`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub automatic_failover: bool,
    /// Whether a new consumer group is global.
    #[serde(default, skip_serializing_if = "is_default")]
    pub global_groups: bool,
}

/// Returns the `desired` value of a setting that omission leaves unchanged, if it differs from the `current` one.
fn changed_value<T: Copy + Default + PartialEq>(desired: Option<T>, current: Option<T>) -> Option<T> {
    desired.filter(|desired| *desired != current.unwrap_or_default())
}

impl TenantSpec {
    pub(crate) fn into_canonical(self, name: &TenantName) -> Result<Self, Error> {
        // Without a dry run, the server would refuse the lock only after the restriction had been lifted.
        if self.regions_locked == Some(true) && self.regions.iter().all(|region| region == "*") {
            return Err(Error::invalid_field("regions", "required with regionsLocked"));
        }
        if self.survive.is_none() && !(self.preferred_regions.is_empty() && self.excluded_streams.is_empty())
        {
            return Err(Error::invalid_field("survive", "required with preferredRegions or excludedStreams"));
        }
        let mut tenant = v1::Tenant { name: name.to_string(), ..to_message::<v1::Tenant>("", &self)? };
        tenant.survival.take_if(|_| !self.survives());
        let canonical = Self::from_wire(&tenant, &[self.wire_quota(name.as_str())?])?;
        // The message does not distinguish an omitted field from one that switches the setting off.
        Ok(Self { survive: self.survive, regions_locked: self.regions_locked, ..canonical })
    }

    pub(crate) fn from_wire(tenant: &v1::Tenant, quotas: &[v1::Quota]) -> Result<Self, Error> {
        let quota = quotas.iter().find(|quota| quota.tenant == tenant.name).cloned().unwrap_or_default();
        let quota = none_if_default(to_spec(Quota::default(), &quota)?);
        to_spec(Self { quota, ..Self::default() }, tenant)
    }

    /// Returns the calls that give a tenant each `saved` setting that it has left at its default.
    ///
    /// # Errors
    /// A saved value is out of range.
    pub fn calls_to_restore(
        saved: &v1::Tenant,
        current: &v1::Tenant,
    ) -> Result<Vec<v1::ProposedChange>, Error> {
        let merged = to_spec(Self::from_wire(saved, &[])?, current)?;
        Ok(merged.calls(&current.name, Some(&Self::from_wire(current, &[])?))?.0)
    }

    fn wire_quota(&self, tenant: &str) -> Result<v1::Quota, Error> {
        Ok(v1::Quota { tenant: tenant.to_owned(), ..to_message::<v1::Quota>("quota.", &self.quota)? })
    }

    fn survives(&self) -> bool {
        self.survive == Some(SurvivalGoal::Region)
    }

    /// Adopts the settings that this spec does not change. Omitting the lock, the Kafka defaults or `survive` never
    /// switches them off, and the cluster maintains the excluded streams while `survive` is on.
    pub(crate) fn keep_omitted_settings(&mut self, current: &Self) {
        self.regions_locked =
            changed_value(self.regions_locked, current.regions_locked).or(current.regions_locked);
        self.kafka_defaults =
            changed_value(self.kafka_defaults, current.kafka_defaults).or(current.kafka_defaults);
        if self.survive.is_none() || !(self.survives() || current.survives()) {
            self.survive = current.survive;
            self.preferred_regions.clone_from(&current.preferred_regions);
        }
        if self.survives() && current.survives() {
            self.excluded_streams.clone_from(&current.excluded_streams);
        }
    }

    pub(crate) fn calls(&self, name: &str, current: Option<&Self>) -> Result<Calls, Error> {
        let (mut calls, old) = (Calls::default(), current.cloned().unwrap_or_default());
        if current.is_none() {
            calls.add(&v1::CreateTenantRequest { name: name.to_owned() });
        }
        let mut survival: v1::Survival = to_message("", self)?;
        // A new tenant has no streams to exclude.
        survival.excluded_streams.retain(|_| current.is_some());
        let set_survival =
            v1::SetSurvivalRequest { tenant: name.to_owned(), survival: Some(survival), home: String::new() };
        // Survival needs several regions, so it is switched off before they change, and switched on afterwards.
        if old.survives() && !self.survives() {
            calls.add(&set_survival);
        }
        if self.regions != old.regions {
            calls.add(&v1::SetTenantRegionsRequest {
                name: name.to_owned(),
                regions: self.regions.clone(),
                move_streams: current.is_some(),
            });
        }
        // The lock changes after the regions, so that one spec cannot both unlock and widen them.
        if let Some(regions_locked) = changed_value(self.regions_locked, old.regions_locked) {
            calls.add(&v1::SetTenantRegionsLockRequest { name: name.to_owned(), regions_locked });
        }
        if let Some(defaults) = changed_value(self.kafka_defaults, old.kafka_defaults) {
            let defaults = Some(to_message::<v1::KafkaDefaults>("kafkaDefaults.", &defaults)?);
            calls.add(&v1::SetKafkaDefaultsRequest { tenant: name.to_owned(), defaults });
        }
        match &self.quota {
            quota if *quota == old.quota => {}
            Some(_) => calls.add(&v1::PutQuotaRequest { quota: Some(self.wire_quota(name)?) }),
            None => calls.add(&v1::DeleteQuotaRequest { tenant: name.to_owned(), principal: String::new() }),
        }
        if self.survives() && !(old.survives() && self.preferred_regions == old.preferred_regions) {
            calls.add(&set_survival);
        }
        Ok(calls)
    }
}
