//! Verifies that a backup is intact, and optionally that the cluster stores the same bytes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Range;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::residency::is_stored_in;
use meridian_sdk::{Client, LaneRange, SdkError, v1};
use meridian_types::{Lane, Offset, RegionId, StreamId};

use crate::archive::Archive;
use crate::clients::tenant_client;
use crate::compaction::Horizon;
use crate::consistency::unchecked_compaction_fault;
use crate::manifest::{Manifest, StreamEntry};
use crate::merge::has_late_event_header;
use crate::pack::{LaneKey, LanePositions, PackedBatch};
use crate::previous::is_stream_deleted;
use crate::survivors::SurvivorComparison;
use crate::{BackupError, BackupLocation, BackupProgress, ProgressCallback};

/// The result of verifying a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyReport {
    /// The backup's number in its location.
    pub backup_number: u64,
    /// The id of the backed-up cluster.
    pub cluster_uuid: String,
    /// The number of streams in the backup.
    pub stream_count: usize,
    /// The number of events read.
    pub event_count: u64,
    /// The size of the batches read, in bytes.
    pub bytes_read: u64,
    /// The number of events that are identical in the cluster, or `None` if there was no comparison.
    pub matched_event_count: Option<u64>,
    /// The streams that the comparison with the cluster left out, each as `TENANT/STREAM`.
    pub uncompared_streams: Vec<(String, UncomparedReason)>,
    /// Messages that describe the data that the backup omits, because that data was unavailable or the credentials
    /// could not read it.
    pub omissions: Vec<String>,
    /// Describes how the backup may be inconsistent.
    pub inconsistencies: Vec<String>,
    /// Whether any file of the backup is missing or corrupt.
    pub is_damaged: bool,
    /// The problems found.
    pub stream_problems: Vec<StreamProblem>,
}

/// A problem with one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamProblem {
    /// The stream's name as `TENANT/STREAM`.
    pub stream: String,
    pub message: String,
}

/// Why a stream of the backup was not compared with the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum UncomparedReason {
    Deleted,
    NoCommonEvents,
    NotInRegion,
    PermissionDenied,
}

impl UncomparedReason {
    pub fn message(self) -> String {
        let reason = match self {
            Self::Deleted => "the stream was deleted or recreated",
            Self::NoCommonEvents => "this region stores none of the backed-up events",
            Self::NotInRegion => "this region does not store the stream; select one that does with --region",
            Self::PermissionDenied => "permission denied; use credentials that can view the stream",
        };
        format!("not compared with the cluster: {reason}")
    }
}

/// Reads a backup, by default the latest, and checks every byte against its stored digests. With a client, also
/// compares it with digests that the region computes from its disks.
///
/// # Errors
/// [`BackupError`]. Damage is reported as a finding, not as an error.
pub async fn verify_backup(
    location: &BackupLocation,
    backup_number: Option<u64>,
    comparison_client: Option<&Client>,
    idle_timeout: Duration,
    on_progress: ProgressCallback<'_>,
) -> Result<VerifyReport, BackupError> {
    let archive = Archive::open(location).await?;
    let manifest = archive.require_backup(backup_number).await?;
    let cluster = match comparison_client {
        Some(client) => Some(LiveCluster::connect(client, &manifest, location, idle_timeout).await?),
        None => None,
    };
    let mut report = VerifyReport {
        backup_number: manifest.backup_number,
        cluster_uuid: manifest.cluster_id.clone(),
        stream_count: manifest.streams.len(),
        matched_event_count: comparison_client.map(|_| 0),
        omissions: manifest.omission_messages(),
        inconsistencies: crate::consistency::inconsistency_messages(&manifest.streams),
        ..VerifyReport::default()
    };
    for (index, entry) in manifest.streams.iter().enumerate() {
        let comparison = match &cluster {
            Some(cluster) => Box::pin(cluster.start_comparison(entry, idle_timeout)).await?,
            None => Ok(RangeHasher::default()),
        };
        let mut uncompared_reason = comparison.as_ref().err().copied();
        let mut range_hasher = comparison.unwrap_or_default();
        let earlier_event_count = report.event_count;
        let mut findings = Vec::new();
        let mut positions = LanePositions::default();
        let mut packs = std::pin::pin!(archive.read_packs(entry).enumerate());
        while let Some((pack_index, pack)) = packs.next().await {
            let pack = match pack? {
                Ok(pack) => pack,
                Err(reason) => {
                    findings.push(reason);
                    continue;
                }
            };
            positions.advance(&pack.index.lane_segments);
            for batch in pack.batches() {
                match batch {
                    Ok(batch) if !entry.is_in_cut(batch.lane, &batch.bytes) => {}
                    Ok(batch) => {
                        report.event_count += u64::from(batch.event_count);
                        report.bytes_read += batch.bytes.len() as u64;
                        range_hasher.add(&batch);
                        range_hasher.survivors.compare(&batch)?;
                    }
                    Err(reason) => findings.push(format!("backup file {}: {reason}", pack_index + 1)),
                }
            }
            let (processed_events, processed_bytes) = (report.event_count, report.bytes_read);
            on_progress(BackupProgress {
                completed_streams: index,
                total_streams: manifest.streams.len(),
                processed_events,
                processed_bytes,
            });
        }
        if findings.is_empty() && positions != entry.lane_positions() {
            findings.push(
                "the backup is damaged: the stream's backup files do not contain the expected events"
                    .to_owned(),
            );
        }
        report.is_damaged |= !findings.is_empty();
        if let (Some(cluster), Some(matched_events)) = (&cluster, &mut report.matched_event_count) {
            let match_count = cluster.compare_range_digests(entry, range_hasher, &mut findings).await?;
            *matched_events += match_count;
            if match_count == 0 && findings.is_empty() && report.event_count > earlier_event_count {
                uncompared_reason = uncompared_reason.or(Some(UncomparedReason::NoCommonEvents));
            }
        }
        report.uncompared_streams.extend(uncompared_reason.map(|reason| (entry.qualified_name(), reason)));
        let source = cluster.as_ref().and_then(|cluster| cluster.streams_by_id.get(&entry.id));
        findings.extend(unchecked_compaction_fault(entry, source.map(|(_, _, row)| row)));
        let stream = format!("{}/{}", entry.tenant, entry.name);
        report
            .stream_problems
            .extend(findings.into_iter().map(|message| StreamProblem { stream: stream.clone(), message }));
    }
    for entry in manifest.audit_logs() {
        match Box::pin(crate::audit::visit_audit_records(&archive, entry, &mut |_| {})).await {
            Err(BackupError::Damaged(message)) => {
                report.is_damaged = true;
                report.stream_problems.push(StreamProblem { stream: entry.qualified_name(), message });
            }
            result => result?,
        }
    }
    Ok(report)
}

/// The cluster that a backup is compared with.
struct LiveCluster {
    client: Client,
    connected_region: String,
    /// The tenant client, current name and row of each stream that the credentials can see.
    streams_by_id: HashMap<StreamId, (Client, String, v1::Stream)>,
    regions: BTreeMap<RegionId, String>,
}

impl LiveCluster {
    async fn connect(
        client: &Client,
        manifest: &Manifest,
        location: &BackupLocation,
        idle_timeout: Duration,
    ) -> Result<Self, BackupError> {
        let v1::GetTopologyResponse { cluster_uuid: cluster, region: connected_region, .. } =
            client.admin().topology().await?;
        if cluster != manifest.cluster_id {
            return Err(BackupError::InvalidInput(format!(
                "cannot compare the backup with the cluster: {} contains backups of cluster {}, but you \
                 are connected to cluster {cluster}",
                location.name(),
                manifest.cluster_id
            )));
        }
        let mut streams_by_id = HashMap::new();
        for tenant in manifest.streams.iter().map(|entry| &entry.tenant).collect::<BTreeSet<_>>() {
            let client = tenant_client(client, tenant, idle_timeout)?;
            let listed_streams = match client.admin().list_streams().await.map_err(BackupError::from) {
                Err(error) if error.is_not_found() => continue,
                listed_streams => listed_streams?,
            };
            for row in listed_streams {
                streams_by_id.insert(
                    StreamId(row.id),
                    (client.clone(), row.name.clone().unwrap_or_default().stream, row),
                );
            }
        }
        Ok(Self {
            client: client.clone(),
            connected_region,
            streams_by_id,
            regions: manifest.regions.clone(),
        })
    }

    /// Returns the hasher for the stream's batches, or the reason why the stream cannot be compared.
    async fn start_comparison(
        &self,
        entry: &StreamEntry,
        idle_timeout: Duration,
    ) -> Result<Result<RangeHasher, UncomparedReason>, BackupError> {
        let Some((client, name, row)) = self.streams_by_id.get(&entry.id) else {
            let admin = tenant_client(&self.client, &entry.tenant, idle_timeout)?.admin();
            let lookup = admin.get_stream(&entry.name).await.map_err(BackupError::from);
            return Ok(Err(match is_stream_deleted(entry.id, lookup)? {
                true => UncomparedReason::Deleted,
                false => UncomparedReason::PermissionDenied,
            }));
        };
        if !is_stored_in(&row.regions, &self.connected_region) {
            return Ok(Err(UncomparedReason::NotInRegion));
        }
        match Self::hasher_for_stored_ranges(client, name, row, entry, idle_timeout).await {
            Err(error) if error.is_not_found() => Ok(Err(UncomparedReason::Deleted)),
            hasher => hasher.map(Ok),
        }
    }

    /// Returns a hasher that covers only those offset ranges of the stream that this region still stores.
    async fn hasher_for_stored_ranges(
        client: &Client,
        name: &str,
        row: &v1::Stream,
        entry: &StreamEntry,
        idle_timeout: Duration,
    ) -> Result<RangeHasher, BackupError> {
        let lane_extents = client.admin().list_lanes(name).await?;
        let horizon = Box::pin(Horizon::read(client, row)).await?;
        let survivors =
            Box::pin(SurvivorComparison::read(client, name, entry, &horizon, idle_timeout)).await?;
        let stored_ranges = lane_extents.into_iter().map(|extent| {
            (extent.lane.into(), (extent.start.max(horizon.compact_before(extent.lane.into())), extent.end))
        });
        let gaps = client.admin().list_gaps().await?.into_iter().filter_map(|gap| {
            let lane = Lane::try_from(gap.lane.as_ref()?).ok().filter(|lane| lane.stream == entry.id)?;
            Some((lane.into(), Offset(gap.first)..Offset(gap.next)))
        });
        Ok(RangeHasher {
            stored_ranges: stored_ranges.collect(),
            gaps: gaps.collect(),
            survivors,
            is_home_stream: entry.is_home_stream(),
            hashed_ranges: Vec::new(),
            last_range_index: HashMap::new(),
        })
    }

    fn describe_lane(&self, lane: LaneKey) -> String {
        let region = self.regions.get(&lane.region).cloned().unwrap_or_else(|| lane.origin().to_string());
        format!("partition {} from {region}", lane.partition)
    }

    /// Compares the hashes of the backup's offset ranges with the live region's digests of the same ranges. Returns the
    /// number of events in the ranges that match.
    async fn compare_range_digests(
        &self,
        entry: &StreamEntry,
        range_hasher: RangeHasher,
        findings: &mut Vec<String>,
    ) -> Result<u64, BackupError> {
        let Some((client, name, row)) = self.streams_by_id.get(&entry.id) else { return Ok(0) };
        let to_lane_range = |hashed_range: &HashedRange| LaneRange {
            lane: hashed_range.lane.to_lane(entry.id),
            start: hashed_range.first_offset,
            end: hashed_range.end_offset,
        };
        let ranges: Vec<LaneRange> = range_hasher.hashed_ranges.iter().map(to_lane_range).collect();
        for (lane, offset) in &range_hasher.survivors.first_differences {
            let lane = self.describe_lane(*lane);
            findings.push(format!("offset {offset} of {lane} differs from the event in the cluster"));
        }
        let (mut matched_events, mut mismatches) = (range_hasher.survivors.matched_event_count, Vec::new());
        if ranges.is_empty() {
            return Ok(matched_events);
        }
        let digests = client.admin().batch_digests(name, &ranges, &|_| {}).await;
        for (hashed_range, digest) in range_hasher.hashed_ranges.into_iter().zip(digests) {
            let lane = self.describe_lane(hashed_range.lane);
            let last_offset = hashed_range.end_offset.0 - 1;
            let range_description =
                format!("offsets {} to {last_offset} of {lane}", hashed_range.first_offset);
            match digest {
                Ok(digest) if digest.blake3 == *hashed_range.hasher.finalize().as_bytes() => {
                    matched_events += digest.events
                }
                Ok(digest) => match digest.damaged {
                    Some((damaged_offset, reason)) => {
                        findings.push(format!(
                            "{range_description} are damaged in the cluster, at {damaged_offset}: {reason}"
                        ));
                    }
                    None => mismatches.push((hashed_range, range_description)),
                },
                Err(SdkError::Refused(error)) => {
                    findings.push(format!("cannot verify {range_description}: the cluster returned {error}"))
                }
                Err(error) => return Err(error.into()),
            }
        }
        if !mismatches.is_empty() {
            // Events that the cluster deleted or compacted in the meantime are not a difference.
            let horizon = Box::pin(Horizon::read(client, row)).await?;
            let lane_extents = client.admin().list_lanes(name).await?;
            let is_retained = |hashed_range: &HashedRange| {
                let extent =
                    lane_extents.iter().find(|extent| LaneKey::from(extent.lane) == hashed_range.lane);
                extent.is_some_and(|extent| {
                    extent.start.max(horizon.compact_before(hashed_range.lane)) <= hashed_range.first_offset
                })
            };
            mismatches.retain(|(hashed_range, _)| is_retained(hashed_range));
            findings.extend(mismatches.into_iter().map(|(_, range_description)| {
                format!("{range_description} differ from the events in the cluster")
            }));
        }
        Ok(matched_events)
    }
}

/// Hashes those batches of a backup whose offsets the region still stores, for comparison with the region.
#[derive(Default)]
struct RangeHasher {
    /// The uncompacted offset range that the region stores of each lane.
    stored_ranges: HashMap<LaneKey, (Offset, Offset)>,
    /// The offsets that the region lacks. The backup may have fetched them from another region.
    gaps: Vec<(LaneKey, Range<Offset>)>,
    survivors: SurvivorComparison,
    is_home_stream: bool,
    hashed_ranges: Vec<HashedRange>,
    /// The index in `hashed_ranges` of each lane's last range.
    last_range_index: HashMap<LaneKey, usize>,
}

/// A contiguous range of a lane, and the hash of its batches.
struct HashedRange {
    lane: LaneKey,
    first_offset: Offset,
    end_offset: Offset,
    hasher: blake3::Hasher,
}

impl RangeHasher {
    fn add(&mut self, batch: &PackedBatch) {
        let (lane, base) = (batch.lane, batch.base_offset);
        if !self.stored_ranges.get(&lane).is_some_and(|(start, end)| (*start..*end).contains(&base))
            || self.gaps.iter().any(|(gap_lane, offsets)| *gap_lane == lane && offsets.contains(&base))
            || (self.is_home_stream && has_late_event_header(batch))
        {
            return;
        }
        let adjacent_range_index = self
            .last_range_index
            .get(&lane)
            .copied()
            .filter(|&adjacent_range_index| self.hashed_ranges[adjacent_range_index].end_offset == base);
        let index = adjacent_range_index.unwrap_or_else(|| {
            self.hashed_ranges.push(HashedRange {
                lane,
                first_offset: base,
                end_offset: base,
                hasher: blake3::Hasher::new(),
            });
            self.hashed_ranges.len() - 1
        });
        self.last_range_index.insert(lane, index);
        let hashed_range = &mut self.hashed_ranges[index];
        hashed_range.end_offset = batch.end_offset();
        hashed_range.hasher.update(&batch.hlc.0.to_le_bytes()).update(&batch.bytes);
    }
}
