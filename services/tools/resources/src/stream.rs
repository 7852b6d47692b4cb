//! The spec of a stream, with its contract.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_sdk::v1::{self, StreamPriority};
use meridian_types::limits::BATCH_BYTES;
use meridian_types::settings::{
    CleanupPolicy, DeleteRetention, IdempotencyWindow, Labels, LocalRetention, LocalRetentionBytes,
    LogCompaction, MaxCompactionLag, MaxMessageBytes, MinCompactionLag, Setting,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::calls::Calls;
use crate::error::Error;
use crate::model::{ExportFormat, to_message, to_spec};
use crate::object::{DeletionPolicy, ObjectId};
use crate::units::{ByteSizeText, DurationText, check_stream_or_group_name, is_default, none_if_default};

/// The default partition count, which matches `meridian stream create`.
const DEFAULT_PARTITIONS: u32 = 4;
/// The label value of an unlimited compaction lag, delete retention or local retention.
const KAFKA_UNLIMITED: u64 = i64::MAX.cast_unsigned();
/// Suffix that `meridian backup restore` adds to a contract's description while it has made the contract report-only.
const CONTRACT_SUSPENSION_MARKER: &str = " (suspended by backup restore)";

/// A stream, which is the equivalent of a Kafka topic.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct StreamSpec {
    /// Name of the stream. Defaults to `metadata.name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Tenant of the stream. Required only if several tenants list the namespace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Number of partitions. Defaults to 4, and can only increase.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 1024))]
    pub partitions: Option<u32>,
    /// How long events are retained, such as `7d`. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<DurationText>,
    /// Maximum size of each lane, such as `10GiB`. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_bytes: Option<ByteSizeText>,
    /// Makes the stream tiered: how long uploaded events stay on the nodes' disks, such as `1d`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_retention: Option<DurationText>,
    /// Makes the stream tiered: how much of each lane stays on the nodes' disks, such as `1GiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub local_retention_bytes: Option<ByteSizeText>,
    /// Retention overrides, by region name.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub region_retention: BTreeMap<String, RegionRetention>,
    /// Minimum number of regions that store an event before it is acknowledged. By default, the publisher decides.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(max = 1024))]
    pub min_regions: Option<u32>,
    /// Regions that store the stream. Defaults to all regions of the tenant. A region that is removed from the list
    /// erases its copy. To lift a restriction, write `["*"]`.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub regions: Vec<String>,
    /// The stream's share of a saturated link between regions. Defaults to `normal`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub priority: Option<Priority>,
    /// Makes a new stream follow the regions and priority of this stream, as a dead-letter stream does.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dead_letters_of: Option<String>,
    /// Makes the stream a home stream, which one region writes, or an ordered stream. An existing ordinary stream is
    /// converted, which cannot be undone. If omitted, an existing stream keeps its home.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home: Option<HomeSpec>,
    /// Maximum size of an event, up to `8MiB`. Defaults to `1MiB`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_message_bytes: Option<ByteSizeText>,
    /// Kafka's cleanup policy: `delete` (the default), `compact` or `compact,delete`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cleanup_policy: Option<String>,
    /// Whether the policy `compact` removes superseded events. Defaults to true, unless the stream was imported from
    /// Kafka or created below feature level 14. If omitted, an existing stream keeps its setting.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_compaction: Option<bool>,
    /// How long a tombstone stays readable after log compaction first covers it. Defaults to `1d`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub delete_retention: Option<DurationText>,
    /// Events younger than this are not compacted. Defaults to `0s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub min_compaction_lag: Option<DurationText>,
    /// An uncompacted event of this age starts log compaction. Unlimited by default.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_compaction_lag: Option<DurationText>,
    /// How long idempotency keys are remembered, from `1s` to `24h` (the default). Unchanged if omitted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub idempotency_window: Option<DurationText>,
    /// Whether the cluster refuses to delete the stream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub deletion_protection: bool,
    /// Labels of the stream in the cluster.
    #[serde(default, deserialize_with = "crate::units::null_as_empty", skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// The stream's owner, description and schema enforcement.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub contract: Option<Contract>,
    /// Whether deleting this resource deletes the stream and its events. Defaults to `Retain`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deletion_policy: Option<DeletionPolicy>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct HomeSpec {
    /// The first home. Defaults to the region in which the stream is created. Required to convert an ordinary stream
    /// with several regions, because only this region's events keep their Kafka offsets. It is ignored once the stream has
    /// a home, so that a failover is never undone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub region: String,
    /// Whether the home moves by itself when a majority of the regions and witnesses cannot reach it. Ignored for an
    /// ordered stream, whose home always does.
    #[serde(default, skip_serializing_if = "is_default")]
    pub automatic_failover: bool,
    /// Makes the stream an ordered stream, which all regions write and all readers receive in one order. Changing it
    /// converts the stream. To convert an ordered stream to a home stream, write `false`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub global_order: Option<bool>,
}

impl HomeSpec {
    fn is_ordered(&self) -> bool {
        self.global_order == Some(true)
    }

    /// Adds the calls that give an existing stream this kind and failover setting.
    fn add_calls(&self, id: &ObjectId, current: Option<&Self>, calls: &mut Calls) {
        if current.map(Self::is_ordered) != Some(self.is_ordered()) {
            let kind = if self.is_ordered() { v1::StreamKind::Ordered } else { v1::StreamKind::Home };
            let home = if current.is_some() { String::new() } else { self.region.clone() };
            calls.add(&v1::ConvertStreamRequest { stream: id.stream_ref(), kind: kind.into(), home });
        }
        let fails_over = current.is_some_and(|home| home.automatic_failover || home.is_ordered());
        if !self.is_ordered() && self.automatic_failover != fails_over {
            let (stream, automatic_failover) = (id.stream_ref(), Some(self.automatic_failover));
            calls.add(&v1::MoveHomeRequest { stream, automatic_failover, ..Default::default() });
        }
    }
}

/// The retention in one region. An omitted limit is inherited from the stream.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct RegionRetention {
    /// A duration such as `7d`, or `unlimited`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention: Option<DurationText>,
    /// A size such as `10GiB`, or `unlimited`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retention_bytes: Option<ByteSizeText>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Priority {
    Low,
    Normal,
    High,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
#[schemars(!deny_unknown_fields)]
pub struct Contract {
    /// Team or person to contact about the stream.
    #[serde(default, skip_serializing_if = "is_default")]
    pub owner: String,
    /// Description of the stream's events.
    #[serde(default, skip_serializing_if = "is_default")]
    pub description: String,
    /// Check of each key: `id` (it carries the ID of a schema of the subject) or `payload` (it is also valid).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_enforcement: Option<Enforcement>,
    /// Check of each value: `id` (it carries the ID of a schema of the subject) or `payload` (it is also valid).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub value_enforcement: Option<Enforcement>,
    /// Subject of the keys. Defaults to `STREAM-key`. `*` accepts every subject.
    #[serde(default, skip_serializing_if = "is_default")]
    pub key_subject: String,
    /// Subject of the values. Defaults to `STREAM-value`. `*` accepts every subject.
    #[serde(default, skip_serializing_if = "is_default")]
    pub value_subject: String,
    /// Whether violations are only counted, instead of rejected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub report_only: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Enforcement {
    Id,
    Payload,
}

/// The state of an existing stream that its spec does not show.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StreamMetadata {
    pub version: u64,
    /// Whether the tenant's `survive` overrides the stream's automatic failover and the scope of its groups.
    pub fails_over_with_tenant: bool,
}

/// Removes the label that stores a setting, and returns the setting. An invalid value remains a label. For Terraform, so
/// does another spelling than the attribute's, which would be a change after an import.
fn take_label<S: Setting>(labels: &mut Labels, format: ExportFormat, is_valid: fn(&S) -> bool) -> Option<S> {
    let setting = S::get(labels)
        .filter(is_valid)
        .filter(|setting| format == ExportFormat::Yaml || labels[S::LABEL] == setting.to_string())?;
    labels.remove(S::LABEL);
    Some(setting)
}

/// Moves the settings that the cluster stores as labels to their input-only fields.
pub(crate) fn move_labels_to_fields(settings: &mut v1::StreamSettings, format: ExportFormat) {
    let size = take_label::<MaxMessageBytes>(&mut settings.labels, format, |size| {
        (1..=BATCH_BYTES as u64).contains(&size.0)
    });
    settings.max_message_bytes = size.map(|size| size.0);
    let labels = &mut settings.labels;
    let field_limit =
        |limit| if limit == KAFKA_UNLIMITED && format == ExportFormat::Yaml { u64::MAX } else { limit };
    settings.log_compaction = take_label::<LogCompaction>(labels, format, |_| true).map(|is_on| is_on.0);
    settings.delete_retention_ms =
        take_label::<DeleteRetention>(labels, format, |_| true).map(|ms| field_limit(ms.0));
    settings.min_compaction_lag_ms =
        take_label::<MinCompactionLag>(labels, format, |_| true).map(|ms| field_limit(ms.0));
    settings.max_compaction_lag_ms =
        take_label::<MaxCompactionLag>(labels, format, |_| true).map(|ms| field_limit(ms.0));
    settings.local_retention_ms = take_label::<LocalRetention>(labels, format, |_| true)
        .map(|age| field_limit(u64::try_from(age.0.as_millis()).unwrap_or(u64::MAX)));
    settings.local_retention_bytes =
        take_label::<LocalRetentionBytes>(labels, format, |_| true).map(|bytes| field_limit(bytes.0));
    settings.idempotency_window_ms = take_label::<IdempotencyWindow>(labels, format, |_| true)
        .and_then(|window| u64::try_from(window.0.as_millis()).ok());
    let policy = take_label::<CleanupPolicy>(&mut settings.labels, format, |_| true);
    settings.set_cleanup_policy(match policy {
        None => v1::CleanupPolicy::Unspecified,
        Some(CleanupPolicy { compact: false, .. }) => v1::CleanupPolicy::Delete,
        Some(CleanupPolicy { delete: false, .. }) => v1::CleanupPolicy::Compact,
        Some(_) => v1::CleanupPolicy::CompactDelete,
    });
}

/// Drops removed regions from a stream's settings, in which they remain without effect. Never empties `regions`, which
/// would mean all regions.
pub(crate) fn forget_regions<T>(
    removed: &[String],
    regions: Option<&mut Vec<String>>,
    retention: &mut BTreeMap<String, T>,
) {
    retention.retain(|name, _| !removed.contains(name));
    if let Some(regions) = regions.filter(|regions| regions.iter().any(|name| !removed.contains(name))) {
        regions.retain(|name| !removed.contains(name));
    }
}

impl StreamSpec {
    pub(crate) fn into_canonical(self, name: &str) -> Result<Self, Error> {
        check_stream_or_group_name("name", name)?;
        // The canonical form would drop these fields.
        if self.dead_letters_of.is_some() && self.has_placement() {
            return Err(Error::invalid_field(
                "deadLettersOf",
                "cannot be combined with regions, priority or home",
            ));
        }
        let mut canonical = Self::from_wire(name, self.settings()?, &self.wire_contract()?)?;
        if let Some((home, declared)) = canonical.home.as_mut().zip(self.home) {
            // Only an explicit `false` converts an ordered stream.
            home.global_order = declared.global_order;
        }
        Ok(canonical)
    }

    pub(crate) fn from_wire(
        name: &str,
        mut settings: v1::StreamSettings,
        contract: &v1::StreamContract,
    ) -> Result<Self, Error> {
        move_labels_to_fields(&mut settings, ExportFormat::Yaml);
        if !settings.dead_letters_of.is_empty() {
            (settings.regions, settings.home) = (None, None);
            settings.set_priority(StreamPriority::Unspecified);
        }
        if let Some(home) = &mut settings.home {
            home.automatic_failover &= !home.global_order;
        }
        let contract = none_if_default(to_spec(Contract::default(), contract)?);
        to_spec(Self { name: Some(name.to_owned()), contract, ..Self::default() }, &settings)
    }

    fn wire_contract(&self) -> Result<v1::StreamContract, Error> {
        to_message("contract.", &self.contract)
    }

    fn has_placement(&self) -> bool {
        !self.regions.is_empty() || self.priority.is_some() || self.home.is_some()
    }

    /// Returns the settings of a new stream.
    fn settings(&self) -> Result<v1::StreamSettings, Error> {
        let mut settings: v1::StreamSettings = to_message("", self)?;
        settings.partitions = self.partitions.unwrap_or(DEFAULT_PARTITIONS);
        settings.region_retention.retain(|_, limits| !is_default(&*limits));
        // Send these settings as labels, which nodes of every release store.
        if let Some(bytes) = settings.max_message_bytes.take() {
            MaxMessageBytes(bytes).set(&mut settings.labels);
        }
        if let Some(is_on) = settings.log_compaction.take() {
            LogCompaction(is_on).set(&mut settings.labels);
        }
        if let Some(ms) = settings.delete_retention_ms.take() {
            DeleteRetention(ms.min(KAFKA_UNLIMITED)).set(&mut settings.labels);
        }
        if let Some(ms) = settings.min_compaction_lag_ms.take() {
            MinCompactionLag(ms.min(KAFKA_UNLIMITED)).set(&mut settings.labels);
        }
        if let Some(ms) = settings.max_compaction_lag_ms.take() {
            MaxCompactionLag(ms.min(KAFKA_UNLIMITED)).set(&mut settings.labels);
        }
        if let Some(ms) = settings.local_retention_ms.take() {
            LocalRetention(Duration::from_millis(ms.min(KAFKA_UNLIMITED))).set(&mut settings.labels);
        }
        if let Some(bytes) = settings.local_retention_bytes.take() {
            LocalRetentionBytes(bytes.min(KAFKA_UNLIMITED)).set(&mut settings.labels);
        }
        if let Some(ms) = settings.idempotency_window_ms.take() {
            IdempotencyWindow(Duration::from_millis(ms)).set(&mut settings.labels);
        }
        settings.set_cleanup_policy(v1::CleanupPolicy::Unspecified);
        if let Some(policy) = &self.cleanup_policy {
            let invalid =
                |fault: &str| Error::invalid_field("cleanupPolicy", format!("{fault}, not {policy:?}"));
            policy.parse::<CleanupPolicy>().map_err(invalid)?.set(&mut settings.labels);
        }
        Ok(settings)
    }

    /// Adopts the current home region of an existing stream, because only a move or a failover may change it.
    pub(crate) fn keep_current_home(&mut self, current: &Self, metadata: StreamMetadata) {
        if let Some(current) = &current.home {
            let home = self.home.get_or_insert_with(|| current.clone());
            home.region.clone_from(&current.region);
            home.automatic_failover |= metadata.fails_over_with_tenant;
            home.automatic_failover &= !home.is_ordered();
            if home.is_ordered() == current.is_ordered() {
                home.global_order = current.global_order;
            }
        }
    }

    /// Fails for an update that the server would ignore, make at the wrong time, or refuse without a specific reason.
    fn check_update(&self, current: &Self) -> Result<(), Error> {
        let changes_placement = (&self.regions, self.priority) != (&current.regions, current.priority);
        match (&self.home, &current.home) {
            (Some(_), None) if current.dead_letters_of.is_some() => {
                return Err(Error::immutable_field("home", "a dead-letter stream"));
            }
            (Some(new), Some(old)) if old.is_ordered() && new.global_order.is_none() => {
                let fault = "spec.home.globalOrder is omitted, but the stream is ordered; write `true` to keep it \
                             so, or `false` to convert it to a home stream";
                return Err(Error::UnsupportedChange(fault.to_owned()));
            }
            _ if changes_placement && current.dead_letters_of.is_some() => {
                let fault = "cannot change the regions or priority of a dead-letter stream, which follows its \
                             source; remove spec.regions and spec.priority";
                return Err(Error::UnsupportedChange(fault.to_owned()));
            }
            _ => {}
        }
        if let Some(contract) = &current.contract
            && contract.report_only
            && contract.description.ends_with(CONTRACT_SUSPENSION_MARKER)
        {
            return Err(Error::OwnershipConflict(
                "a backup is being restored into the stream; wait for it, or run an interrupted restore again. To \
                 abandon the restore, run `meridian schema contract STREAM --report-only=false`"
                    .to_owned(),
            ));
        }
        Ok(())
    }

    pub(crate) fn calls(
        &self,
        id: &ObjectId,
        current: Option<&Self>,
        metadata: StreamMetadata,
    ) -> Result<Calls, Error> {
        let (mut calls, mut settings, stream) = (Calls::default(), self.settings()?, id.stream_ref());
        if let Some(current) = current {
            self.check_update(current)?;
            if *self != (Self { contract: self.contract.clone(), home: self.home.clone(), ..current.clone() })
            {
                // The server leaves deletion protection, regions and priority unchanged if they are unset, so a reset
                // to the default must be explicit.
                settings.deletion_protection = Some(self.deletion_protection);
                settings.regions = (self.regions != current.regions)
                    .then(|| v1::StreamRegions { names: self.regions.clone() });
                if self.priority.is_none() && current.priority.is_some() {
                    settings.set_priority(StreamPriority::Normal);
                }
                settings.dead_letters_of.clear();
                settings.home = None;
                calls.add(&v1::UpdateStreamRequest {
                    stream,
                    settings: Some(settings),
                    expected_version: metadata.version,
                    has_region_retention: true,
                    has_min_regions: true,
                });
            }
            if let Some(home) = &self.home {
                home.add_calls(id, current.home.as_ref(), &mut calls);
            }
        } else {
            calls.add(&v1::CreateStreamRequest { stream, settings: Some(settings), timeout_ms: 0 });
        }
        if self.contract.as_ref() != current.and_then(|current| current.contract.as_ref()) {
            let contract = Some(self.wire_contract()?);
            calls.add(&v1::PutStreamContractRequest { stream: id.stream_ref(), contract });
        }
        Ok(calls)
    }
}
