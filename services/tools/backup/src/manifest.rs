//! A manifest: what one backup is made of. It is written last, and without it there is no backup.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use meridian_sdk::v1;
use meridian_types::{Offset, RegionId, StreamId, TenantName};
use meridian_wire::Message as _;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::EventsOf;
use crate::pack::{Lack, LaneName, Positions, Reached};
use crate::share_groups::ShareGroups;
use crate::terms::Terms;

/// Of everything that is written. A newer one is refused.
pub(crate) const FORMAT: u32 = 1;
/// The stream of tenant `system` that holds usage and invoices.
pub(crate) const USAGE_STREAM: &str = "usage";

/// A backup, as it is kept.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub number: u64,
    pub cluster: String,
    /// From whose copies the events were read.
    pub region: String,
    pub begun_at_ms: u64,
    pub ended_at_ms: u64,
    /// Of the program that wrote it.
    pub version: String,
    pub regions: BTreeMap<RegionId, String>,
    pub tenants: Vec<String>,
    /// None: nobody who made a backup might see it.
    pub access: Option<Access>,
    /// The backup that has read it, if whoever made this one might not see it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_as_of: Option<u64>,
    /// None: the cluster has none, or an earlier release wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub terms: Option<Terms>,
    /// By tenant. A tenant without share group settings has no entry.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub share_groups: BTreeMap<String, ShareGroups>,
    pub streams: Vec<StreamEntry>,
}

/// Why a backup lacks who may do what.
const FOR_OWNERS: &str = "only a cluster owner can list them";

impl Manifest {
    /// Whether any tenant has a stream of this name.
    pub fn has(&self, stream: &str) -> bool {
        self.streams.iter().any(|entry| entry.name == stream)
    }

    /// What it does not have, and why.
    pub fn lacking(&self) -> Vec<String> {
        self.unseen().chain(self.gaps()).collect()
    }

    /// The events that its streams lack, and why.
    pub fn gaps(&self) -> Vec<String> {
        self.streams.iter().flat_map(|entry| entry.lacking(0, &self.regions)).collect()
    }

    /// What it does not have because whoever made it was not shown that.
    pub fn unseen(&self) -> impl Iterator<Item = String> {
        let access = match (&self.access, self.access_as_of) {
            (None, _) => Some(format!("service accounts and grants: {FOR_OWNERS}")),
            (_, Some(backup)) => {
                Some(format!("changes to service accounts and grants since backup {backup}: {FOR_OWNERS}"))
            }
            _ => None,
        };
        let streams = self.streams.iter().filter_map(|StreamEntry { tenant, name, as_of, .. }| {
            let backup = (*as_of)?;
            Some(format!(
                "{tenant}/{name}: events since backup {backup}: the credentials used for the backup \
                 could not access the stream"
            ))
        });
        access.into_iter().chain(self.terms.as_ref().and_then(Terms::unseen)).chain(streams)
    }
}

/// Who may do what. API keys are known to nobody.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Access {
    /// Names, with descriptions.
    pub service_accounts: BTreeMap<String, String>,
    pub grants: Vec<GrantEntry>,
    /// By principal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub home_tenants: BTreeMap<String, HomeEntry>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HomeEntry {
    pub tenant: String,
    pub automatic: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GrantEntry {
    pub principal: String,
    pub role: String,
    pub resource: String,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct StreamEntry {
    pub id: StreamId,
    pub tenant: String,
    pub name: String,
    pub partitions: u32,
    /// `meridian.v1.StreamSettings` in base64, so that none is lost that this version does not know.
    pub settings: String,
    pub lanes: Vec<LaneEntry>,
    /// In the order in which they were written.
    pub packs: Vec<PackEntry>,
    /// In that of the packs, which have the same.
    pub lacking: Vec<Lack>,
    /// The ends of lanes that an open transaction kept from being read. The next backup continues there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deferred: Vec<Lack>,
    /// The last backup that has read it, if whoever made this one was not shown it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub as_of: Option<u64>,
    /// Its consumer groups and work queues, of all regions.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<GroupEntry>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GroupEntry {
    pub name: String,
    /// The region that it belongs to, or in which a global group was active.
    pub region: String,
    /// Stored as protobuf in base64, so that new settings need no change here.
    #[serde(serialize_with = "encode_state", deserialize_with = "decode_state")]
    pub state: v1::GroupState,
}

impl GroupEntry {
    pub fn settings(&self) -> v1::StoredGroup {
        self.state.settings.clone().unwrap_or_default()
    }
}

fn encode_state<S: serde::Serializer>(state: &v1::GroupState, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_str(&STANDARD.encode(state.encode_to_vec()))
}

fn decode_state<'a, D: serde::Deserializer<'a>>(from: D) -> Result<v1::GroupState, D::Error> {
    let bytes = STANDARD.decode(String::deserialize(from)?).map_err(serde::de::Error::custom)?;
    v1::GroupState::decode(bytes.as_slice()).map_err(serde::de::Error::custom)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LaneEntry {
    #[serde(flatten)]
    pub lane: LaneName,
    #[serde(flatten)]
    pub reached: Reached,
    /// Where it begins. Its events do not tell: markers and aborted events of transactions take offsets too. None: an earlier release wrote it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first: Option<Offset>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct PackEntry {
    /// The number of the backup that it was written for.
    pub backup: u64,
    pub blake3: String,
    pub bytes: u64,
}

impl StreamEntry {
    /// `TENANT/STREAM`.
    pub fn title(&self) -> String {
        format!("{}/{}", self.tenant, self.name)
    }

    pub fn is_usage(&self) -> bool {
        self.tenant == TenantName::system().as_str() && self.name == USAGE_STREAM
    }

    pub fn all(&self) -> EventsOf {
        EventsOf { stream: self.title(), events: self.events() }
    }

    pub fn positions(&self) -> Positions {
        Positions(self.lanes.iter().map(|entry| (entry.lane, entry.reached)).collect())
    }

    pub fn events(&self) -> u64 {
        self.lanes.iter().map(|entry| entry.reached.events).sum()
    }

    /// For the backup after this one, if whoever makes that is not shown the stream.
    pub fn unread_since(self, backup: u64) -> Self {
        Self { as_of: self.as_of.or(Some(backup)), ..self }
    }

    /// What nobody had of it, from the one with this index on, and what was deferred, in words.
    pub fn lacking<'a>(
        &'a self,
        from: usize,
        regions: &'a BTreeMap<RegionId, String>,
    ) -> impl Iterator<Item = String> + 'a {
        self.lacking.iter().skip(from).chain(&self.deferred).map(|Lack { lane, first, next, reason }| {
            let region = regions.get(&lane.region).cloned().unwrap_or_else(|| lane.origin().to_string());
            format!(
                "{}/{}: offsets {first} to {} of partition {} from {region}: {reason}",
                self.tenant,
                self.name,
                next.0.saturating_sub(1),
                lane.partition
            )
        })
    }

    pub fn settings(&self) -> Result<v1::StreamSettings, String> {
        let bytes = STANDARD.decode(&self.settings).map_err(|error| error.to_string())?;
        v1::StreamSettings::decode(bytes.as_slice()).map_err(|error| error.to_string())
    }
}

/// As a stream entry keeps them.
pub(crate) fn kept(settings: &v1::StreamSettings) -> String {
    STANDARD.encode(settings.encode_to_vec())
}

/// Why a file cannot be read as a manifest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Unread {
    /// A later version wrote it, in this format.
    Newer(u32),
    /// It is not what was written, and why.
    Damaged(String),
}

/// What a file of any format says.
#[derive(Deserialize)]
struct Format {
    format: u32,
}

/// What the file says.
#[derive(Serialize, Deserialize)]
struct File<'a> {
    format: u32,
    /// Of `backup`, as it stands there.
    blake3: String,
    #[serde(borrow)]
    backup: &'a RawValue,
}

/// In the file, system/usage is listed apart from the other streams: releases before 0.3.0 would try to restore it.
#[derive(Serialize, Deserialize)]
struct UsageField {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    usage: Option<StreamEntry>,
}

#[derive(Serialize)]
struct Written {
    #[serde(flatten)]
    manifest: Manifest,
    #[serde(flatten)]
    usage: UsageField,
}

impl Manifest {
    pub fn to_bytes(&self) -> Bytes {
        let mut manifest = self.clone();
        let usage = manifest.streams.extract_if(.., |entry| entry.is_usage()).next();
        let written = Written { manifest, usage: UsageField { usage } };
        let text = serde_json::to_string(&written).expect("a manifest is JSON");
        let blake3 = blake3::hash(text.as_bytes()).to_hex().to_string();
        let backup = RawValue::from_string(text).expect("it was made a moment ago");
        let file = File { format: FORMAT, blake3, backup: &backup };
        serde_json::to_vec(&file).expect("a manifest is JSON").into()
    }

    /// Reads it back, if nothing of it has changed.
    pub fn read(bytes: &[u8]) -> Result<Self, Unread> {
        let damaged = |error: serde_json::Error| Unread::Damaged(error.to_string());
        // First: a newer one may have nothing else that is known here.
        let Format { format } = serde_json::from_slice(bytes).map_err(damaged)?;
        if format > FORMAT {
            return Err(Unread::Newer(format));
        }
        let file: File<'_> = serde_json::from_slice(bytes).map_err(damaged)?;
        if format == 0 || blake3::hash(file.backup.get().as_bytes()).to_hex().as_str() != file.blake3 {
            return Err(Unread::Damaged("the file has changed since it was written".to_owned()));
        }
        let mut manifest: Self = serde_json::from_str(file.backup.get()).map_err(damaged)?;
        let UsageField { usage } = serde_json::from_str(file.backup.get()).map_err(damaged)?;
        manifest.streams.extend(usage);
        Ok(manifest)
    }
}

/// What to say of something that this version does not know.
pub(crate) fn newer(format: u32) -> String {
    format!(
        "the file has format {format}, but this release supports only formats up to {FORMAT}; use the \
         release that wrote the file, or a later release"
    )
}

#[cfg(test)]
mod tests {
    use meridian_types::{Incarnation, Partition};

    use super::*;

    fn manifest() -> Manifest {
        let labels = [("team".to_owned(), "a \"b\"".to_owned())].into();
        let settings = v1::StreamSettings { partitions: 4, labels, ..Default::default() };
        let lane = LaneName { partition: Partition(3), region: RegionId(1), incarnation: Incarnation(2) };
        let stream = StreamEntry {
            id: StreamId(17),
            tenant: "default".into(),
            name: "orders".into(),
            partitions: 4,
            settings: kept(&settings),
            lanes: vec![LaneEntry {
                lane,
                reached: Reached { next: Offset(120), events: 110 },
                first: Some(Offset::ZERO),
            }],
            packs: vec![PackEntry { backup: 1, blake3: "00".into(), bytes: 9 }],
            lacking: vec![Lack { lane, first: Offset(4), next: Offset(14), reason: "gone".into() }],
            deferred: Vec::new(),
            as_of: None,
            groups: Vec::new(),
        };
        assert_eq!(stream.settings().unwrap(), settings);
        Manifest {
            number: 3,
            cluster: "c".into(),
            region: "us".into(),
            begun_at_ms: 1,
            ended_at_ms: 2,
            version: "v".into(),
            regions: [(RegionId(1), "us".to_owned())].into(),
            tenants: vec!["default".into()],
            access: Some(Access::default()),
            access_as_of: None,
            terms: None,
            share_groups: BTreeMap::new(),
            streams: vec![stream],
        }
    }

    #[test]
    fn a_manifest_is_read_as_it_was_written_or_not_at_all() {
        let (manifest, bytes) = (manifest(), manifest().to_bytes());
        assert_eq!(Manifest::read(&bytes), Ok(manifest));
        for at in 0..bytes.len() {
            let mut changed = bytes.to_vec();
            changed[at] ^= 1;
            assert!(Manifest::read(&changed).is_err(), "byte {at}");
        }
    }

    #[test]
    fn groups_and_usage_are_fields_that_earlier_releases_ignore() {
        let mut manifest = manifest();
        let text = |manifest: &Manifest| String::from_utf8(manifest.to_bytes().to_vec()).unwrap();
        assert!(!text(&manifest).contains("groups"), "as release 0.2.0 wrote it");
        let state = v1::GroupState { committed_partitions: vec![3], ..Default::default() };
        manifest.streams[0].groups.push(GroupEntry { name: "billing".into(), region: "eu".into(), state });
        (manifest.streams[0].tenant, manifest.streams[0].name) = ("system".into(), "usage".into());
        assert!(text(&manifest).contains(r#""streams":[],"usage":{"#));
        assert_eq!(Manifest::read(&manifest.to_bytes()), Ok(manifest));
    }

    #[test]
    fn what_is_lacking_is_said_in_words() {
        let mut manifest = manifest();
        let events = "default/orders: offsets 4 to 13 of partition 3 from us: gone";
        assert_eq!(manifest.lacking(), [events]);
        manifest.access = None;
        let access = "service accounts and grants: only a cluster owner can list them";
        assert_eq!(manifest.lacking(), [access, events]);
        (manifest.access, manifest.access_as_of) = (Some(Access::default()), Some(1));
        let stream = manifest.streams.remove(0);
        manifest.streams.push(stream.unread_since(2).unread_since(3));
        let changes =
            "changes to service accounts and grants since backup 1: only a cluster owner can list them";
        let since = "default/orders: events since backup 2: the credentials used for the backup could not access the stream";
        assert_eq!(manifest.lacking(), [changes, since, events]);
    }

    #[test]
    fn a_newer_format_is_told_apart_whatever_else_it_has() {
        let text = String::from_utf8(manifest().to_bytes().to_vec()).unwrap();
        let newer = text.replacen("\"format\":1", "\"format\":2", 1);
        assert_eq!(Manifest::read(newer.as_bytes()), Err(Unread::Newer(2)));
        assert_eq!(Manifest::read(br#"{"format":3,"parts":[]}"#), Err(Unread::Newer(3)));
        assert!(matches!(Manifest::read(br#"{"format":1}"#), Err(Unread::Damaged(_))));
    }
}
