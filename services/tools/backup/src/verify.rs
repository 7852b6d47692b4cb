//! Verifies that a backup is intact, and optionally that the cluster stores the same bytes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::StreamExt as _;
use meridian_sdk::{Client, LaneRange, SdkError};
use meridian_types::{Lane, Offset, RegionId, StreamId};

use crate::archive::Archive;
use crate::create::of_tenant;
use crate::manifest::{Manifest, StreamEntry};
use crate::pack::{LaneName, PackedBatch, Positions};
use crate::{BackupError, Place, Progress, Told};

/// The result of verifying a backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verified {
    /// The backup's number in its location.
    pub number: u64,
    /// The id of the backed-up cluster.
    pub cluster: String,
    /// The number of streams in the backup.
    pub streams: usize,
    /// The number of events read.
    pub events: u64,
    /// The size of the batches read.
    pub bytes: u64,
    /// The number of events that are identical in the cluster, or `None` if there was no comparison.
    pub proven: Option<u64>,
    /// Messages on what the backup omits, because it was unavailable or the credentials could not read it.
    pub lacking: Vec<String>,
    /// Whether any file of the backup is missing or corrupt.
    pub is_damaged: bool,
    /// The problems found.
    pub findings: Vec<Finding>,
}

/// A problem with one stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The stream's name as `TENANT/STREAM`.
    pub stream: String,
    pub what: String,
}

/// Reads a backup, by default the latest, and checks every byte against its stored digests. With a client, also
/// compares it with digests that the region computes from its disks.
///
/// # Errors
/// [`BackupError`]. Damage is reported as a finding, not as an error.
pub async fn verify(
    place: &Place,
    number: Option<u64>,
    against: Option<&Client>,
    patience: Duration,
    told: Told<'_>,
) -> Result<Verified, BackupError> {
    let archive = Archive::open(place).await?;
    let manifest = archive.existing(number).await?;
    let mut cluster = match against {
        Some(client) => Some(Cluster::of(client, &manifest, place, patience).await?),
        None => None,
    };
    let mut verified = Verified {
        number: manifest.number,
        cluster: manifest.cluster.clone(),
        streams: manifest.streams.len(),
        proven: against.map(|_| 0),
        lacking: manifest.lacking(),
        ..Verified::default()
    };
    for (at, entry) in manifest.streams.iter().enumerate() {
        let mut runs = match &mut cluster {
            Some(cluster) => cluster.runs(entry).await?,
            None => Runs::default(),
        };
        let mut findings = Vec::new();
        let mut positions = Positions::default();
        let mut packs = std::pin::pin!(archive.read(entry).enumerate());
        while let Some((number, pack)) = packs.next().await {
            let pack = match pack? {
                Ok(pack) => pack,
                Err(why) => {
                    findings.push(why);
                    continue;
                }
            };
            positions.take(&pack.contents.lanes);
            for batch in pack.batches() {
                match batch {
                    Ok(batch) => {
                        verified.events += u64::from(batch.events);
                        verified.bytes += batch.bytes.len() as u64;
                        runs.add(&batch);
                    }
                    Err(why) => findings.push(format!("pack {}: {why}", number + 1)),
                }
            }
            let (events, bytes) = (verified.events, verified.bytes);
            told(Progress { streams: at, of_streams: manifest.streams.len(), events, bytes });
        }
        if findings.is_empty() && positions != entry.positions() {
            findings
                .push("the stream's backup files do not contain the events that the backup lists".to_owned());
        }
        verified.is_damaged |= !findings.is_empty();
        if let (Some(cluster), Some(proven)) = (&cluster, &mut verified.proven) {
            *proven += cluster.prove(entry, runs, &mut findings).await?;
        }
        let stream = format!("{}/{}", entry.tenant, entry.name);
        verified.findings.extend(findings.into_iter().map(|what| Finding { stream: stream.clone(), what }));
    }
    Ok(verified)
}

/// The cluster that a backup is compared with.
struct Cluster {
    /// The tenant client and current name of each stream. Deleted streams have no entry.
    names: HashMap<StreamId, (Client, String)>,
    regions: BTreeMap<RegionId, String>,
}

impl Cluster {
    async fn of(
        client: &Client,
        manifest: &Manifest,
        place: &Place,
        patience: Duration,
    ) -> Result<Self, BackupError> {
        let cluster = client.admin().topology().await?.cluster_uuid;
        if cluster != manifest.cluster {
            return Err(BackupError::Input(format!(
                "cannot compare the backup with the cluster: {} contains backups of cluster {}, but you \
                 are connected to cluster {cluster}",
                place.name(),
                manifest.cluster
            )));
        }
        let mut names = HashMap::new();
        for tenant in manifest.streams.iter().map(|entry| &entry.tenant).collect::<BTreeSet<_>>() {
            let client = of_tenant(client, tenant, patience)?;
            let rows = match client.admin().list_streams().await.map_err(BackupError::from) {
                Err(error) if error.is_gone() => continue,
                rows => rows?,
            };
            for row in rows {
                names.insert(StreamId(row.id), (client.clone(), row.name.unwrap_or_default().stream));
            }
        }
        Ok(Self { names, regions: manifest.regions.clone() })
    }

    /// Returns a hasher limited to the offset ranges that this region stores of a stream.
    async fn runs(&mut self, entry: &StreamEntry) -> Result<Runs, BackupError> {
        let Some((client, name)) = self.names.get(&entry.id) else { return Ok(Runs::default()) };
        let extents = match client.admin().list_lanes(name).await {
            Ok(extents) => extents,
            Err(error) => {
                let error = BackupError::from(error);
                if !error.is_gone() {
                    return Err(error);
                }
                self.names.remove(&entry.id);
                return Ok(Runs::default());
            }
        };
        let held = extents.into_iter().map(|extent| (extent.lane.into(), (extent.start, extent.end)));
        Ok(Runs { held: held.collect(), runs: Vec::new(), last: HashMap::new() })
    }

    /// Compares the hashed ranges with the region's disks, and returns the number of matching events.
    async fn prove(
        &self,
        entry: &StreamEntry,
        runs: Runs,
        findings: &mut Vec<String>,
    ) -> Result<u64, BackupError> {
        let Some((client, name)) = self.names.get(&entry.id) else { return Ok(0) };
        let range = |run: &Run| LaneRange { lane: run.lane.of(entry.id), start: run.first, end: run.next };
        let ranges: Vec<LaneRange> = runs.runs.iter().map(range).collect();
        if ranges.is_empty() {
            return Ok(0);
        }
        let digests = client.admin().batch_digests(name, &ranges, &|_| {}).await;
        let (mut proven, mut other) = (0, Vec::new());
        for (run, digest) in runs.runs.into_iter().zip(digests) {
            let Lane { partition, origin, .. } = run.lane.of(entry.id);
            let region = self.regions.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
            let which =
                format!("offsets {} to {} of partition {partition} from {region}", run.first, run.next);
            match digest {
                Ok(digest) if digest.blake3 == *run.hasher.finalize().as_bytes() => proven += digest.events,
                Ok(digest) => match digest.damaged {
                    Some((at, why)) => {
                        findings.push(format!("{which} are damaged in the cluster, at {at}: {why}"));
                    }
                    None => other.push((run, which)),
                },
                Err(SdkError::Refused(error)) => {
                    findings.push(format!("cannot verify {which}: the cluster returned {error}"))
                }
                Err(error) => return Err(error.into()),
            }
        }
        if !other.is_empty() {
            // Events that the cluster deleted in the meantime are not a difference.
            let extents = client.admin().list_lanes(name).await?;
            let is_there = |run: &Run| {
                let extent = extents.iter().find(|extent| LaneName::from(extent.lane) == run.lane);
                extent.is_some_and(|extent| extent.start <= run.first)
            };
            other.retain(|(run, _)| is_there(run));
            findings.extend(
                other.into_iter().map(|(_, which)| format!("{which} differ from the events in the cluster")),
            );
        }
        Ok(proven)
    }
}

/// Hashes the backup's batches in the ranges that the region also stores.
#[derive(Default)]
struct Runs {
    /// The offset range that the region stores of each lane.
    held: HashMap<LaneName, (Offset, Offset)>,
    runs: Vec<Run>,
    /// The index in `runs` of each lane's last run.
    last: HashMap<LaneName, usize>,
}

/// A contiguous range of a lane, and the hash of its batches.
struct Run {
    lane: LaneName,
    first: Offset,
    next: Offset,
    hasher: blake3::Hasher,
}

impl Runs {
    fn add(&mut self, batch: &PackedBatch) {
        let (lane, base) = (batch.lane, batch.base);
        if !self.held.get(&lane).is_some_and(|(start, end)| (*start..*end).contains(&base)) {
            return;
        }
        let last = self.last.get(&lane).copied().filter(|&last| self.runs[last].next == base);
        let at = last.unwrap_or_else(|| {
            self.runs.push(Run { lane, first: base, next: base, hasher: blake3::Hasher::new() });
            self.runs.len() - 1
        });
        self.last.insert(lane, at);
        let run = &mut self.runs[at];
        run.next = batch.next();
        run.hasher.update(&batch.hlc.0.to_le_bytes()).update(&batch.bytes);
    }
}
