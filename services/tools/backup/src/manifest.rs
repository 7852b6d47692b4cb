//! The manifest, which lists the contents of one backup. It is written last, and a backup exists only once its manifest
//! does.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use meridian_batch::BatchView;
use meridian_resources::JsonMessage;
use meridian_sdk::v1;
use meridian_types::{Offset, Partition, RegionId, StreamId, TenantName};
use meridian_wire::{Message, parse_origin};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::StreamEventCount;
use crate::billing::BillingConfig;
use crate::cluster_settings::ClusterSettings;
use crate::pack::{LaneGap, LaneKey, LanePosition, LanePositions};
use crate::share_groups::ShareGroups;
use crate::staleness::ItemReaders;
use crate::stream_cut::StreamCut;

/// The format version of all written files, except the manifests that need a later one.
pub(crate) const FORMAT_VERSION: u32 = 1;
/// The format version of a manifest with a restricted stream or tenant, or with a home stream. Releases before 0.3.0
/// must reject it, because they would restore the data to all regions, or in another order.
const FORMAT_VERSION_WITH_REGION_RULES: u32 = 2;
/// The format version of a manifest with a filter or a scheduled job. Releases before 0.4.0 must reject it, because they
/// would restore a group without its filter, or deliver the job early. Newer versions are rejected.
const FORMAT_VERSION_WITH_FILTERS: u32 = 3;
/// The stream of tenant `system` that holds usage and invoices.
pub(crate) const USAGE_STREAM: &str = "usage";

/// The regions of each restricted tenant.
pub(crate) type TenantRegions = BTreeMap<String, Vec<String>>;

/// Each tenant that has settings, without its name, regions and status.
pub(crate) type TenantSettings = BTreeMap<String, Base64Protobuf<v1::Tenant>>;

/// The stored description of one backup.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    #[serde(rename = "number")]
    pub backup_number: u64,
    #[serde(rename = "cluster")]
    pub cluster_id: String,
    /// The region from which the events were read.
    pub region: String,
    pub begun_at_ms: u64,
    pub ended_at_ms: u64,
    /// The version of the release that wrote the backup.
    #[serde(rename = "version")]
    pub release_version: String,
    pub regions: BTreeMap<RegionId, String>,
    pub tenants: Vec<String>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenant_regions: TenantRegions,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tenant_settings: TenantSettings,
    /// The service accounts and grants, or `None` if neither this backup nor an earlier one had permission to read
    /// them.
    #[serde(rename = "access")]
    pub access_control: Option<AccessControl>,
    /// The number of the earlier backup from which `access_control` was copied. Set only if this backup lacked
    /// permission to read the service accounts and grants.
    #[serde(rename = "access_as_of", default, skip_serializing_if = "Option::is_none")]
    pub access_control_source_backup: Option<u64>,
    /// The billing configuration, or `None` if the cluster has none or an earlier release wrote the backup.
    #[serde(rename = "terms", default, skip_serializing_if = "Option::is_none")]
    pub billing_config: Option<BillingConfig>,
    /// The Kafka share group settings of each tenant that has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub share_groups: BTreeMap<String, ShareGroups>,
    /// The schema registry of each tenant that uses it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub schemas: BTreeMap<String, SchemaRegistry>,
    pub streams: Vec<StreamEntry>,
    /// The stream `system/audit`, which is not counted among the streams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub audit: Option<StreamEntry>,
    /// The stream `system/audit-restored`, which has the audit logs of earlier clusters.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_audit: Option<StreamEntry>,
    /// The replication factor of each region that responded.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replication_factors: BTreeMap<String, u32>,
    #[serde(default, skip_serializing_if = "ClusterSettings::is_empty")]
    pub cluster_settings: ClusterSettings,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub readers: ItemReaders,
}

/// One tenant's schemas and schema settings, in all contexts.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SchemaRegistry {
    #[serde(with = "crate::billing::encoded")]
    pub versions: Vec<v1::SchemaVersion>,
    /// Schema settings, keyed by subject or context. The key of the tenant-wide settings is the empty string.
    pub settings: BTreeMap<String, Base64Protobuf<v1::SchemaSettings>>,
}

/// A protobuf message that is stored in base64, so that new fields need no change here.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Base64Protobuf<T>(pub T);

impl<T: Message> Serialize for Base64Protobuf<T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        encode_message(&self.0, serializer)
    }
}

impl<'a, T: Message + Default> Deserialize<'a> for Base64Protobuf<T> {
    fn deserialize<D: serde::Deserializer<'a>>(deserializer: D) -> Result<Self, D::Error> {
        decode_message(deserializer).map(Self)
    }
}

/// The reason why a backup lacks service accounts and grants.
const CLUSTER_OWNER_REQUIRED_REASON: &str = "only a cluster owner can list them";

impl Manifest {
    /// Returns the audit logs, oldest first.
    pub fn audit_logs(&self) -> Vec<&StreamEntry> {
        self.restored_audit.iter().chain(&self.audit).collect()
    }

    /// Returns whether any tenant has a stream with this name.
    pub fn has_stream(&self, stream: &str) -> bool {
        self.streams.iter().any(|entry| entry.name == stream)
    }

    /// Returns one message for each item that the backup omits, with the reason.
    pub fn omission_messages(&self) -> Vec<String> {
        self.permission_omissions().chain(self.gap_messages()).collect()
    }

    /// Returns one message, with the reason, for each range of events that is missing from the backup.
    pub fn gap_messages(&self) -> Vec<String> {
        let gaps = self.streams.iter().flat_map(|entry| entry.omissions(0, &self.regions));
        gaps.chain(self.rewind_messages()).collect()
    }

    /// Names the groups whose progress comes from an earlier backup.
    pub fn rewind_messages(&self) -> impl Iterator<Item = String> {
        self.streams.iter().flat_map(|entry| {
            entry.rewound_groups.iter().map(move |(name, region)| {
                format!(
                    "{}: the latest progress of group {name} in region {region}, which was unreachable or lagged. After a \
                     restore, the group continues from its position in an earlier backup",
                    entry.qualified_name()
                )
            })
        })
    }

    /// Returns one message for each item that the backup omits because the credentials lacked permission to read it.
    pub fn permission_omissions(&self) -> impl Iterator<Item = String> {
        let access = match (&self.access_control, self.access_control_source_backup) {
            (None, _) => Some(format!("service accounts and grants: {CLUSTER_OWNER_REQUIRED_REASON}")),
            (_, Some(last_read_backup_number)) => Some(format!(
                "changes to service accounts and grants since backup {last_read_backup_number}: {CLUSTER_OWNER_REQUIRED_REASON}"
            )),
            _ => None,
        };
        let entries = self.streams.iter().chain(self.audit_logs());
        let streams = entries.filter_map(|StreamEntry { tenant, name, carried_over_from_backup, .. }| {
            let last_read_backup_number = (*carried_over_from_backup)?;
            Some(format!(
                "{tenant}/{name}: events since backup {last_read_backup_number}: the credentials used for the backup \
                 could not access the stream"
            ))
        });
        access
            .into_iter()
            .chain(self.billing_config.as_ref().and_then(BillingConfig::omitted_data_message))
            .chain(streams)
    }
}

/// Service accounts, grants and home tenants. API keys cannot be read, so they are not included.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct AccessControl {
    /// The description of each service account, by name.
    #[serde(rename = "service_accounts")]
    pub service_account_descriptions: BTreeMap<String, String>,
    pub grants: Vec<JsonMessage<v1::Grant>>,
    /// The home tenant of each principal. Releases before 0.4.0 write the principal only in the key.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub home_tenants: BTreeMap<String, JsonMessage<v1::HomeTenant>>,
}

impl AccessControl {
    /// Keeps only the grants in `tenant`, and the service accounts and home tenants of the principals that may use them.
    ///
    /// Group membership is known only from access tokens. So if a group has a grant in `tenant`, all possible members
    /// are kept: principals whose home tenant is `tenant`, and those with neither a home tenant nor grants of their
    /// own.
    pub fn retain_tenant(&mut self, tenant: &str) {
        let is_in_tenant = |grant: &JsonMessage<v1::Grant>| {
            grant.0.resource.split_once('/').is_some_and(|(name, _)| name == tenant)
        };
        let (grants, other_grants): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.grants).into_iter().partition(is_in_tenant);
        let has_group_grants = grants.iter().any(|grant| grant.0.principal.starts_with("group:"));
        let homes = std::mem::take(&mut self.home_tenants);
        let is_kept = |name: &String| {
            let is_own = |grant: &JsonMessage<v1::Grant>| grant.0.principal == *name;
            let may_be_member = match homes.get(name) {
                Some(home) => home.0.tenant == tenant,
                None => !other_grants.iter().any(is_own),
            };
            grants.iter().any(is_own) || (has_group_grants && may_be_member)
        };
        self.service_account_descriptions.retain(|name, _| is_kept(name));
        let kept_homes = homes.iter().filter(|(name, home)| home.0.tenant == tenant && is_kept(name));
        self.home_tenants = kept_homes.map(|(name, home)| (name.clone(), home.clone())).collect();
        self.grants = grants;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StreamEntry {
    pub id: StreamId,
    pub tenant: String,
    pub name: String,
    pub partitions: u32,
    /// `meridian.v1.StreamSettings` in base64, so that settings unknown to this version are preserved.
    #[serde(rename = "settings")]
    pub encoded_settings: String,
    pub lanes: Vec<LaneEntry>,
    /// The stream's packs, in the order in which they were written.
    pub packs: Vec<PackEntry>,
    /// The gaps recorded in the packs, in pack order.
    #[serde(rename = "lacking")]
    pub gaps: Vec<LaneGap>,
    /// The lane ranges that were not read because of an open transaction or a forced move of the stream's home. The
    /// next backup tries again.
    #[serde(rename = "deferred", default, skip_serializing_if = "Vec::is_empty")]
    pub gaps_to_retry: Vec<LaneGap>,
    /// Set if this backup's credentials could not see the stream: the number of the last backup that did read the
    /// stream.
    #[serde(rename = "as_of", default, skip_serializing_if = "Option::is_none")]
    pub carried_over_from_backup: Option<u64>,
    /// The stream's consumer groups and work queues in all regions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupEntry>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contract: Option<Base64Protobuf<v1::StreamContract>>,
    /// Set for a home stream whose packs may contain late events.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_late_events: bool,
    /// Set if `order` could not be read. Even a stream with one origin may then have holes in its order.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_order: bool,
    /// The batches that a restore takes from the packs, or `None` for all. Releases before 0.4.0 take all, so their
    /// groups repeat input, but skip none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut: Option<StreamCut>,
    #[serde(default, skip_serializing_if = "is_zero")]
    pub events_outside_cut: u64,
    /// Why the tenant's transactions may be split.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inconsistency: Option<String>,
    /// Why the groups, except `rewound_groups`, may be ahead of their results.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_inconsistency: Option<String>,
    /// The name and region of each group whose progress comes from an earlier, consistent cut.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub rewound_groups: BTreeSet<(String, String)>,
    /// The time of the newest HLC in the packs, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub newest_batch_ms: Option<u64>,
    /// The highest era of the stream's lanes.
    #[serde(default, skip_serializing_if = "is_first_era")]
    pub era: u32,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub past_partition_counts: Vec<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<Base64Protobuf<v1::StreamSource>>,
    /// The order of a home stream or an ordered stream at the cut.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub order: Option<Base64Protobuf<v1::SavedOrder>>,
    /// The indexes in `packs` of those with an ordered stream's cuts.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub order_packs: Vec<usize>,
    /// Whether log compaction was active.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_compacting: bool,
    /// Whether the copy was checked against log compaction. Releases before 0.4.0 drop this field when they continue it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_horizon_checked: bool,
    /// Whether the packs have events that a trim had deleted from the cluster by the time of the backup.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_trimmed_events: bool,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn is_first_era(era: &u32) -> bool {
    *era == 0
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GroupEntry {
    pub name: String,
    /// The group's region, or the region in which a global group was active.
    pub region: String,
    /// The group's settings and progress. Stored as protobuf in base64, so that new settings need no change here.
    #[serde(serialize_with = "encode_message", deserialize_with = "decode_message")]
    pub state: v1::GroupState,
}

impl GroupEntry {
    pub fn settings(&self) -> v1::StoredGroup {
        self.state.settings.clone().unwrap_or_default()
    }
}

fn encode_message<S: serde::Serializer, T: Message>(message: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(message.encode_to_vec()))
}

fn decode_message<'a, D: serde::Deserializer<'a>, T: Message + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(deserializer)?).map_err(serde::de::Error::custom)?;
    T::decode(bytes.as_slice()).map_err(serde::de::Error::custom)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LaneEntry {
    #[serde(flatten)]
    pub lane: LaneKey,
    #[serde(flatten)]
    pub end_position: LanePosition,
    /// The lane's first offset, or `None` if an earlier release wrote the backup. It cannot be derived from the event
    /// count, because transaction markers and aborted events take offsets too.
    #[serde(rename = "first", default, skip_serializing_if = "Option::is_none")]
    pub first_offset: Option<Offset>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackEntry {
    /// The number of the backup that the pack was written for.
    #[serde(rename = "backup")]
    pub backup_number: u64,
    pub blake3: String,
    #[serde(rename = "bytes")]
    pub size_bytes: u64,
}

impl StreamEntry {
    /// Returns `TENANT/STREAM`.
    pub fn qualified_name(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    pub fn is_usage_stream(&self) -> bool {
        self.tenant == TenantName::system().as_str() && self.name == USAGE_STREAM
    }

    pub fn is_home_stream(&self) -> bool {
        self.settings().is_ok_and(|settings| settings.home.is_some())
    }

    pub fn to_stream_event_count(&self) -> StreamEventCount {
        StreamEventCount { stream: self.qualified_name(), event_count: self.events_in_cut() }
    }

    pub fn lane_positions(&self) -> LanePositions {
        LanePositions(self.lanes.iter().map(|entry| (entry.lane, entry.end_position)).collect())
    }

    /// Whether a packed batch belongs to this backup: it precedes the cut, and its transaction was not open there.
    pub fn is_in_cut(&self, lane: LaneKey, batch: &[u8]) -> bool {
        let (Some(cut), Ok(view)) = (&self.cut, BatchView::new(batch)) else { return true };
        cut.contains(lane, view.producer_id().0, view.base_offset())
    }

    /// Returns the offset at which a restored lane ends.
    pub fn cut_end(&self, lane: LaneKey) -> Offset {
        let entry = self.lanes.iter().find(|entry| entry.lane == lane);
        let copied = entry.map_or(Offset::ZERO, |entry| entry.end_position.next_offset);
        let end = self.cut.as_ref().map_or(copied, |cut| cut.end(lane).min(copied));
        // Offsets outside the cut stay as a hole if the order has restored events after them.
        let last =
            self.segments().iter().rfind(|segment| segment.origin == Some(v1::Origin::from(lane.origin())));
        last.and_then(|segment| segment.ends.get(lane.partition.0 as usize))
            .map_or(end, |ordered| end.max(Offset(*ordered)))
    }

    pub fn segments(&self) -> &[v1::SavedSegment] {
        self.order.as_ref().map_or(&[][..], |order| order.0.segments.as_slice())
    }

    /// Returns the copied lanes, and those that only take up offsets in the stream's order.
    pub fn restored_lanes(&self) -> Vec<LaneEntry> {
        let mut lanes = self.lanes.clone();
        let mut known: BTreeSet<LaneKey> = lanes.iter().map(|entry| entry.lane).collect();
        for segment in self.segments() {
            let Ok(origin) = parse_origin(segment.origin.as_ref()) else { continue };
            for (partition, &end) in (0..).map(Partition).zip(&segment.ends) {
                let lane = LaneKey { partition, region: origin.region, incarnation: origin.incarnation };
                if end > 0 && known.insert(lane) {
                    let end_position = LanePosition { next_offset: Offset::ZERO, event_count: 0 };
                    lanes.push(LaneEntry { lane, end_position, first_offset: Some(Offset::ZERO) });
                }
            }
        }
        lanes
    }

    /// Counts the events in the packs, including those outside the cut.
    pub fn total_events(&self) -> u64 {
        self.lanes.iter().map(|entry| entry.end_position.event_count).sum()
    }

    /// Counts the events that a restore stores.
    pub fn events_in_cut(&self) -> u64 {
        self.total_events().saturating_sub(self.events_outside_cut)
    }

    /// Marks the entry as copied from the earlier backup `backup`. This happens when the backup being created cannot
    /// see the stream.
    pub fn mark_carried_over_from(self, backup: u64) -> Self {
        Self { carried_over_from_backup: self.carried_over_from_backup.or(Some(backup)), ..self }
    }

    /// Returns one message for each of the stream's gaps, starting at `first_gap_index`, and one for each range that is
    /// deferred to the next backup.
    pub fn omissions<'a>(
        &'a self,
        first_gap_index: usize,
        regions: &'a BTreeMap<RegionId, String>,
    ) -> impl Iterator<Item = String> + 'a {
        self.gaps.iter().skip(first_gap_index).chain(&self.gaps_to_retry).map(
            |LaneGap { lane, first_offset, next_offset, reason }| {
                let region = regions.get(&lane.region).cloned().unwrap_or_else(|| lane.origin().to_string());
                format!(
                    "{}/{}: offsets {first_offset} to {} of partition {} from {region}: {reason}",
                    self.tenant,
                    self.name,
                    next_offset.0.saturating_sub(1),
                    lane.partition
                )
            },
        )
    }

    pub fn settings(&self) -> Result<v1::StreamSettings, String> {
        let bytes = STANDARD.decode(&self.encoded_settings).map_err(|error| error.to_string())?;
        v1::StreamSettings::decode(bytes.as_slice()).map_err(|error| error.to_string())
    }
}

/// Encodes settings for `StreamEntry::encoded_settings`.
pub(crate) fn encode_settings(settings: &v1::StreamSettings) -> String {
    STANDARD.encode(settings.encode_to_vec())
}

/// An error reading a manifest file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ManifestError {
    /// A later release wrote the file, in the given format.
    NewerFormat(u32),
    /// The file is corrupt, for the given reason.
    Damaged(String),
}

/// The format version of a manifest file, which is the one field that can be parsed before the format is known.
#[derive(Deserialize)]
struct FormatHeader {
    #[serde(rename = "format")]
    format_version: u32,
}

/// The top-level structure of a manifest file.
#[derive(Serialize, Deserialize)]
struct ManifestFile<'a> {
    #[serde(rename = "format")]
    format_version: u32,
    /// The hash of the raw JSON text of `backup`.
    blake3: String,
    #[serde(rename = "backup", borrow)]
    body_json: &'a RawValue,
}

/// The fields that a manifest file has for the sake of earlier releases.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct CompatibilityFields {
    /// The stream `system/usage`, which releases before 0.3.0 would try to restore if it were in the stream list.
    #[serde(skip_serializing_if = "Option::is_none")]
    usage: Option<StreamEntry>,
    /// The part of `tenant_settings` that release 0.3.0 reads and writes.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kafka_defaults: BTreeMap<String, Base64Protobuf<v1::KafkaDefaults>>,
    /// Early builds of 0.4.0 wrote it.
    #[serde(skip_serializing)]
    survival: BTreeMap<String, Base64Protobuf<v1::Survival>>,
}

#[derive(Serialize)]
struct ManifestBody {
    #[serde(flatten)]
    manifest: Manifest,
    #[serde(flatten)]
    extra: CompatibilityFields,
}

impl Manifest {
    pub fn to_bytes(&self) -> Bytes {
        let mut manifest = self.clone();
        let usage = manifest.streams.extract_if(.., |entry| entry.is_usage_stream()).next();
        let mut extra = CompatibilityFields { usage, ..Default::default() };
        for (name, tenant) in &self.tenant_settings {
            extra
                .kafka_defaults
                .extend(tenant.0.kafka_defaults.map(|row| (name.clone(), Base64Protobuf(row))));
        }
        let body = ManifestBody { manifest, extra };
        let body_json = serde_json::to_string(&body).expect("a manifest serialises to JSON");
        let blake3 = blake3::hash(body_json.as_bytes()).to_hex().to_string();
        let backup = RawValue::from_string(body_json).expect("the text is valid JSON");
        let is_restricted = |entry: &StreamEntry| {
            entry
                .settings()
                .is_ok_and(|settings| settings.regions.is_some_and(|regions| !regions.names.is_empty()))
        };
        let has_restriction = !self.tenant_regions.is_empty() || self.streams.iter().any(is_restricted);
        let has_home = self.streams.iter().any(StreamEntry::is_home_stream);
        let mut groups = self.streams.iter().flat_map(|entry| &entry.groups);
        let format_version = if groups.any(|group| {
            !group.settings().filter.is_empty() || group.state.jobs.iter().any(|job| job.scheduled)
        }) {
            FORMAT_VERSION_WITH_FILTERS
        } else if has_restriction || has_home {
            FORMAT_VERSION_WITH_REGION_RULES
        } else {
            FORMAT_VERSION
        };
        let file = ManifestFile { format_version, blake3, body_json: &backup };
        serde_json::to_vec(&file).expect("a manifest serialises to JSON").into()
    }

    /// Parses a manifest file and verifies its checksum.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ManifestError> {
        let to_damaged_error = |error: serde_json::Error| ManifestError::Damaged(error.to_string());
        // Check the version first, because a newer format may share no other field.
        let FormatHeader { format_version } = serde_json::from_slice(bytes).map_err(to_damaged_error)?;
        if format_version > FORMAT_VERSION_WITH_FILTERS {
            return Err(ManifestError::NewerFormat(format_version));
        }
        let file: ManifestFile<'_> = serde_json::from_slice(bytes).map_err(to_damaged_error)?;
        if format_version == 0
            || blake3::hash(file.body_json.get().as_bytes()).to_hex().as_str() != file.blake3
        {
            return Err(ManifestError::Damaged("the file has changed since it was written".to_owned()));
        }
        let mut manifest: Self = serde_json::from_str(file.body_json.get()).map_err(to_damaged_error)?;
        let CompatibilityFields { usage, kafka_defaults, survival } =
            serde_json::from_str(file.body_json.get()).map_err(to_damaged_error)?;
        manifest.streams.extend(usage);
        for (name, defaults) in kafka_defaults {
            manifest.tenant_settings.entry(name).or_default().0.kafka_defaults = Some(defaults.0);
        }
        for (name, survival) in survival {
            manifest.tenant_settings.entry(name).or_default().0.survival = Some(survival.0);
        }
        Ok(manifest)
    }
}

/// Returns the error message for a file in a newer format.
pub(crate) fn newer_format_message(format: u32) -> String {
    format!(
        "the file has format {format}, but this release supports only formats up to {FORMAT_VERSION_WITH_FILTERS}; \
         use the release that wrote the file, or a later release"
    )
}

#[cfg(test)]
#[path = "manifest_tests.rs"]
mod tests;
