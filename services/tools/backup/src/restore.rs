//! Restores a backup by republishing its events into streams that contain nothing else.
//!
//! Existing events are first compared with the backup. If they are a prefix of it, an earlier restore was interrupted,
//! and this one resumes after them. No restore state has to be saved, and no event is stored twice.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::StreamExt as _;
use meridian_batch::Event as BatchEvent;
use meridian_sdk::{Client, ConsumerOptions, Event, Item, PublisherOptions, StartFrom, v1};
use meridian_types::{Cursor, Lane, Offset, Partition};
use tokio::time::{Instant, timeout_at};

use crate::archive::Archive;
use crate::create::of_tenant;
use crate::elsewhere::{OtherRegion, Shortened};
use crate::groups::{GroupRestore, IfExists, RestoredGroups};
use crate::key_order::KeyOrder;
use crate::large::Limit;
use crate::manifest::{Manifest, StreamEntry};
use crate::merge::{MergedBatches, records};
use crate::pack::LaneName;
use crate::terms::{Terms, TermsBack};
use crate::usage::{InvoiceHistory, InvoiceNumbers, InvoicedThrough};
use crate::{BackupError, Finding, Place, Progress, Told};

/// Selects what to restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The backup's number, or `None` for the latest.
    pub backup: Option<u64>,
    /// Restore only this tenant.
    pub tenant: Option<String>,
    /// Restore only this stream.
    pub stream: Option<String>,
    /// A new name for the selected stream.
    pub rename: Option<String>,
    /// Restore only missing streams, and leave existing streams and permissions unchanged.
    pub is_missing_only: bool,
}

/// The changes that a restore would make.
pub struct Plan {
    /// The plan for each selected stream.
    pub streams: Vec<StreamPlan>,
    /// The backup's number.
    pub backup: u64,
    /// The id of the backed-up cluster.
    pub cluster: String,
    /// The number of service accounts to restore.
    pub service_accounts: usize,
    /// The number of grants to restore.
    pub grants: usize,
    /// The numbers of organisations, quotas, budgets and rate cards to restore.
    pub terms: TermsBack,
    /// The number of consumer groups and work queues in the selected streams.
    pub groups: usize,
    /// Messages on the events of the selected streams that the backup lacks, and why.
    pub lacking: Vec<String>,
    /// The regions that the groups belong to.
    pub group_regions: BTreeSet<String>,
    /// Whether conflicting streams are skipped instead of failing the restore.
    pub passes_by: bool,
    archive: Archive,
    /// The manifest, filtered to the selected entries.
    manifest: Manifest,
    /// The stream system/usage, if invoice numbers are to continue in another cluster.
    usage: Option<StreamEntry>,
}

/// The changes that a restore would make to one stream.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamPlan {
    pub tenant: String,
    /// The stream's name after the restore.
    pub name: String,
    /// The number of events in the backup.
    pub events: u64,
    /// The stream's settings in the backup. Retention settings are not restored.
    pub settings: v1::StreamSettings,
    /// The stream's current state in the cluster.
    pub state: State,
    /// The stream's settings in the cluster, if it exists.
    pub present: Option<v1::StreamSettings>,
    held: Held,
    /// The end of the restored events in a dead-letter stream that has received more dead letters since.
    restored_end: Option<Cursor>,
}

/// The events that a target stream already has.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Held {
    /// The number of events in each partition.
    events: Events,
    /// The number of earlier events that were deleted.
    dropped: u64,
}

type Events = BTreeMap<Partition, u64>;

/// The state of a restore's target stream, compared with the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// The stream does not exist.
    New,
    /// The stream exists and has no events.
    Empty,
    /// The stream has this many events, which are a prefix of the backup.
    Begun(u64),
    /// The stream has all events of the backup.
    Whole,
    /// The stream cannot be restored into, for the given reason.
    InTheWay(String),
    /// The backup is corrupt, for the given reason.
    Damaged(String),
}

impl State {
    /// Replaces a restorable state with an error if something blocks the restore. `is_emptied` means that retention or
    /// a trim deleted events and the stream was not selected by name. `missing_pack` describes a missing file.
    fn judged(self, is_emptied: bool, lost: Option<String>) -> Self {
        match (self, lost) {
            // The deletion was probably intended, and the stream's readers do not expect old events.
            (Self::New | Self::Empty | Self::Begun(_), _) if is_emptied => Self::InTheWay(
                "the stream's events were deleted by retention or a trim; to restore them, pass --stream NAME"
                    .to_owned(),
            ),
            (Self::New | Self::Empty | Self::Begun(_), Some(lost)) => Self::Damaged(lost),
            (state, _) => state,
        }
    }
}

/// The outcome of a restore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The number of restored streams, including those that were already complete.
    pub streams: usize,
    /// The number of events that this run published.
    pub events: u64,
    /// The streams that were left unchanged because of a conflict.
    pub passed_by: Vec<Finding>,
    /// The streams that were not fully restored because the backup is damaged.
    pub damaged: Vec<Finding>,
    /// The streams that were not fully restored because their size limit could not be raised for an event.
    pub too_large: Vec<Finding>,
    /// Messages on the organisations, quotas, budgets and rate cards that the cluster rejected.
    pub refused: Vec<String>,
    /// The outcome for consumer groups and work queues.
    pub groups: RestoredGroups,
    /// The invoice numbers after which the cluster now continues, if the restore set them.
    pub invoice_numbers: Option<InvoiceNumbers>,
    /// The last month that the backed-up cluster invoiced, by organisation.
    pub invoiced_through: BTreeMap<String, InvoicedThrough>,
}

/// A failure that stops the restore of one stream, but not of the others.
enum Stopped {
    Damaged(String),
    TooLarge(String),
}

/// Compares the backup with the cluster and plans the restore, without changing anything.
///
/// # Errors
/// [`BackupError`]
pub async fn plan(
    place: &Place,
    client: &Client,
    wanted: &Wanted,
    patience: Duration,
    told: Told<'_>,
) -> Result<Plan, BackupError> {
    let archive = Archive::open(place).await?;
    let mut manifest = archive.existing(wanted.backup).await?;
    let usage = manifest.streams.extract_if(.., |entry| entry.is_usage()).next();
    let is_all = wanted.tenant.is_none() && wanted.stream.is_none() && !wanted.is_missing_only;
    let is_other_cluster = client.admin().topology().await?.cluster_uuid != manifest.cluster;
    // Treat an empty stream as absent, unless the user chose the backup explicitly.
    let has = |manifest: &Manifest, name: &str| {
        let is_wanted = |entry: &StreamEntry| wanted.backup.is_some() || !by_partition(entry).is_empty();
        manifest.streams.iter().any(|entry| entry.name == name && is_wanted(entry))
    };
    if let Some(name) = wanted.stream.as_ref().filter(|name| !has(&manifest, name)) {
        // The stream was probably deleted before this backup, and perhaps recreated. Look for an earlier backup that
        // has it.
        let lacks = if manifest.has(name) { "no events of stream" } else { "no stream" };
        let numbers = archive.numbers().await?.into_iter().rev().filter(|number| *number < manifest.number);
        let mut earlier = std::pin::pin!(archive.manifests(numbers));
        while let Some(earlier) = earlier.next().await {
            if let Some(Manifest { number, .. }) = earlier.ok().filter(|earlier| has(earlier, name)) {
                return Err(BackupError::Input(format!(
                    "backup {} in {} has {lacks} {name}; to restore the stream from backup {number}, add \
                     --backup {number}",
                    manifest.number,
                    place.name()
                )));
            }
        }
    }
    choose(&mut manifest, wanted, place.name())?;
    let packs = archive.packs().await?;
    let mut streams = Vec::with_capacity(manifest.streams.len());
    let mut looked = Progress { of_streams: manifest.streams.len(), ..Progress::default() };
    let mut dead_letter_streams = BTreeSet::new();
    for entry in &manifest.streams {
        let queues = entry.groups.iter().filter_map(|group| group.settings().queue);
        dead_letter_streams.extend(queues.map(|queue| (entry.tenant.clone(), queue.dead_letters)));
    }
    for entry in &manifest.streams {
        let client = of_tenant(client, &entry.tenant, patience)?;
        let name = wanted.rename.clone().unwrap_or_else(|| entry.name.clone());
        let there = There { archive: &archive, entry, client: &client, name: &name, patience };
        let (mut state, present, held) = there.look(&mut looked, told).await?;
        let mut restored_end = None;
        // Restored queues append their dead letters, which must not block a second run of the same restore.
        if matches!(state, State::InTheWay(_))
            && dead_letter_streams.contains(&(entry.tenant.clone(), name.clone()))
            && let Some(end) = Box::pin(there.restored_end(&mut looked, told)).await?
        {
            (state, restored_end) = (State::Whole, Some(end));
        }
        let is_emptied = held.dropped > 0 && wanted.stream.is_none();
        let state = state.judged(is_emptied, archive.missing(entry, &packs));
        looked.streams += 1;
        let settings = entry.settings().map_err(|why| {
            BackupError::Damaged(format!("cannot read the settings of {}: {why}", entry.name))
        })?;
        let (tenant, events) = (entry.tenant.clone(), entry.events());
        streams.push(StreamPlan { tenant, name, events, settings, state, present, held, restored_end });
    }
    if let Some(terms) = manifest.terms.take() {
        manifest.terms = Some(Box::pin(terms.missing(client, patience)).await?);
    }
    let access = manifest.access.as_ref();
    let groups = || manifest.streams.iter().flat_map(|entry| &entry.groups);
    Ok(Plan {
        streams,
        groups: groups().count(),
        lacking: manifest.gaps(),
        group_regions: groups().map(|group| group.region.clone()).collect(),
        usage: usage.filter(|_| is_all && is_other_cluster),
        backup: manifest.number,
        cluster: manifest.cluster.clone(),
        service_accounts: access.map_or(0, |access| access.service_accounts.len()),
        grants: access.map_or(0, |access| access.grants.len()),
        terms: manifest.terms.as_ref().map(Terms::count).unwrap_or_default(),
        passes_by: wanted.is_missing_only,
        archive,
        manifest,
    })
}

/// Removes the entries that `options` does not select.
fn choose(manifest: &mut Manifest, wanted: &Wanted, place: &str) -> Result<(), BackupError> {
    let is_whose = |tenant: &str| wanted.tenant.as_ref().is_none_or(|wanted| wanted == tenant);
    let is_it = |entry: &StreamEntry| {
        is_whose(&entry.tenant) && wanted.stream.as_ref().is_none_or(|name| *name == entry.name)
    };
    let refused = |message| Err(BackupError::Input(message));
    let number = manifest.number;
    if let Some(tenant) = wanted.tenant.as_ref().filter(|tenant| !manifest.tenants.contains(tenant)) {
        let all = manifest.tenants.join(", ");
        return refused(format!(
            "backup {number} in {place} has no tenant {tenant}; available tenants: {all}"
        ));
    }
    manifest.tenants.retain(|tenant| is_whose(tenant));
    manifest.share_groups.retain(|tenant, _| is_whose(tenant));
    if let Some(name) = &wanted.stream {
        let tenants: Vec<&str> =
            manifest.streams.iter().filter(|entry| is_it(entry)).map(|entry| entry.tenant.as_str()).collect();
        match &tenants[..] {
            [] => return refused(format!("backup {number} in {place} has no stream {name}")),
            [_] => {}
            several => {
                let several = several.join(", ");
                return refused(format!(
                    "stream {name} exists in several tenants: add --tenant with one of {several}"
                ));
            }
        }
    } else if wanted.rename.is_some() {
        return refused("only a single stream can be renamed: select it with --stream".to_owned());
    }
    manifest.streams.retain(is_it);
    if wanted.stream.is_some() || wanted.is_missing_only {
        // Permissions and billing apply to a whole tenant. A partial restore must not bring back entries that were
        // removed since.
        manifest.access = None;
        manifest.terms = None;
        manifest.share_groups.clear();
    }
    if let Some(tenant) = &wanted.tenant {
        manifest.terms = manifest.terms.take().map(|terms| terms.of_tenant(tenant));
    }
    if let (Some(tenant), Some(access)) = (&wanted.tenant, &mut manifest.access) {
        access.grants.retain(|grant| grant.resource.split_once('/').is_some_and(|(of, _)| of == tenant));
        let grants = &access.grants;
        let has_grants = |name: &String| grants.iter().any(|grant| grant.principal == *name);
        access.service_accounts.retain(|name, _| has_grants(name));
        access.home_tenants.retain(|name, home| home.tenant == *tenant && has_grants(name));
    }
    Ok(())
}

/// A stream in the cluster, and the backed-up stream to restore into it.
struct There<'a> {
    archive: &'a Archive,
    entry: &'a StreamEntry,
    client: &'a Client,
    name: &'a str,
    patience: Duration,
}

/// A target stream's state, settings and existing events.
type Seen = (State, Option<v1::StreamSettings>, Held);

impl There<'_> {
    async fn look(&self, looked: &mut Progress, told: Told<'_>) -> Result<Seen, BackupError> {
        let row = match self.client.admin().get_stream(self.name).await {
            Ok(row) => row,
            Err(error) => {
                let error = BackupError::from(error);
                return if error.is_gone() { Ok((State::New, None, Held::default())) } else { Err(error) };
            }
        };
        let settings = row.settings.unwrap_or_default();
        let (here, there) = (settings.partitions, self.entry.partitions);
        let (state, held) = match here == there {
            true => self.compare(looked, told).await?,
            false => {
                let why =
                    format!("the stream has {here} partitions in the cluster but {there} in the backup");
                (State::InTheWay(why), Held::default())
            }
        };
        Ok((state, Some(settings), held))
    }

    /// Compares the stream's retained events with the backup. Deleted events are ignored, because retention or a trim
    /// may have removed them by mistake.
    async fn compare(&self, looked: &mut Progress, told: Told<'_>) -> Result<(State, Held), BackupError> {
        let in_the_way = |why: String| Ok((State::InTheWay(why), Held::default()));
        let latest = self.client.latest(self.name).await?;
        if latest.cursor.lanes().all(|(_, next)| next == Offset::ZERO) {
            return Ok((State::Empty, Held::default()));
        }
        // Use the retention state, because events that are about to be deleted may still be on disk.
        let kept = self.client.admin().retention(self.name, None).await?.lanes;
        let kept = kept.into_iter().filter_map(|of| Some((Lane::try_from(of.lane.as_ref()?).ok()?, of)));
        let kept: HashMap<Lane, v1::KeptLane> = kept.collect();
        let start = |lane: &Lane| Offset(kept.get(lane).map_or(0, |of| of.kept_from));
        let lanes: Vec<(Lane, Offset, Offset)> =
            latest.cursor.lanes().map(|(lane, next)| (lane, start(&lane).min(next), next)).collect();
        let is_elsewhere = |lane: Lane| lane.origin != latest.confirmed;
        if lanes.iter().any(|(lane, first, next)| first < next && is_elsewhere(*lane)) {
            let own = lanes.iter().any(|(lane, first, next)| first < next && !is_elsewhere(*lane));
            let others = kept
                .iter()
                .filter(|(lane, of)| of.kept_from < of.next && lane.origin.region != latest.confirmed.region);
            let others: BTreeSet<&str> = others.map(|(_, of)| of.origin_region.as_str()).collect();
            return in_the_way(written_by(own, &others));
        }
        let dropped: u64 = lanes.iter().map(|(_, first, _)| first.0).sum();
        if dropped > 0
            && let Some(why) = self.kept_elsewhere(&latest.cursor, &lanes).await?
        {
            return in_the_way(why);
        }
        let held = lanes.iter().filter(|(_, first, next)| first < next);
        let held: Events = held.map(|(lane, first, next)| (lane.partition, next.0 - first.0)).collect();
        let wanted = by_partition(self.entry);
        if held.is_empty() {
            let state = if wanted.is_empty() { State::Whole } else { State::Empty };
            return Ok((state, Held { events: held, dropped }));
        }
        let has_more =
            held.iter().any(|(partition, events)| wanted.get(partition).is_none_or(|all| events > all));
        if has_more {
            return in_the_way("the stream already contains other events".to_owned());
        }
        let mut from = Cursor::start(latest.cursor.stream);
        lanes.iter().for_each(|(lane, first, _)| from.set(lane.origin, lane.partition, *first));
        // Compare each partition's first event first, which usually finds a conflict without reading everything.
        let firsts: Events = held.keys().map(|partition| (*partition, 1)).collect();
        for events in [&firsts, &held] {
            let kept = match self.digests_kept(events, looked, told).await {
                Err(BackupError::Damaged(why)) => return Ok((State::Damaged(why), Held::default())),
                kept => kept?,
            };
            if self.digests_there(events, &from).await? != kept {
                return in_the_way("the stream already contains other events".to_owned());
            }
        }
        let state = if held == wanted { State::Whole } else { State::Begun(held.values().sum()) };
        Ok((state, Held { events: held, dropped }))
    }

    /// Returns where the backup's events end, if this region's lanes start with all of them.
    async fn restored_end(
        &self,
        looked: &mut Progress,
        told: Told<'_>,
    ) -> Result<Option<Cursor>, BackupError> {
        let (latest, wanted) = (self.client.latest(self.name).await?, by_partition(self.entry));
        let (own, mut from) = (latest.confirmed, latest.cursor);
        let kept = self.client.admin().retention(self.name, None).await?.lanes;
        let is_short = wanted.iter().any(|(partition, events)| from.next(own, *partition).0 < *events);
        if is_short || kept.iter().any(|lane| lane.kept_from > 0) {
            return Ok(None);
        }
        let mut end = Cursor::start(from.stream);
        for (&partition, &events) in &wanted {
            from.set(own, partition, Offset::ZERO);
            end.set(own, partition, Offset(events));
        }
        let backed_up = match self.digests_kept(&wanted, looked, told).await {
            Err(BackupError::Damaged(_)) => return Ok(None),
            digests => digests?,
        };
        Ok((self.digests_there(&wanted, &from).await? == backed_up).then_some(end))
    }

    /// Returns a conflict message if another region may still have events that this one deleted, because the restore
    /// would duplicate them there.
    async fn kept_elsewhere(
        &self,
        end: &Cursor,
        lanes: &[(Lane, Offset, Offset)],
    ) -> Result<Option<String>, BackupError> {
        let left = lanes.iter().map(|(lane, first, next)| (LaneName::from(*lane), (*first, *next))).collect();
        let shortened = [Shortened {
            client: self.client.clone(),
            tenant: self.entry.tenant.clone(),
            name: self.name.to_owned(),
            left,
            end: end.clone(),
        }];
        let topology = self.client.admin().topology().await?;
        for region in OtherRegion::all(&topology) {
            let more = region.has_more(&shortened).await;
            match more.as_deref() {
                None => {
                    let name = &region.name;
                    return Ok(Some(format!("cannot check whether region {name} has events of the stream")));
                }
                Some([more, ..]) => {
                    let (name, events) = (&region.name, more.events);
                    return Ok(Some(format!(
                        "{events} events were deleted in this region, but region {name} still stores them"
                    )));
                }
                Some([]) => {}
            }
        }
        Ok(None)
    }

    /// Returns a digest per partition of the first `existing` events in the cluster, starting at `from`.
    async fn digests_there(&self, held: &Events, from: &Cursor) -> Result<Vec<blake3::Hash>, BackupError> {
        let from = StartFrom::Cursor(from.clone());
        let options = ConsumerOptions { from, timeout: self.patience, ..ConsumerOptions::default() };
        let mut consumer = self.client.consumer(self.name, options)?;
        let mut beginning = Beginning::new(held);
        let mut came = Instant::now();
        while !beginning.is_reached() {
            let Ok(item) = timeout_at(came + self.patience, consumer.next()).await else {
                // Some events were deleted in the meantime. An empty result matches nothing.
                return Ok(Vec::new());
            };
            if let Item::Event(event) = item? {
                came = Instant::now();
                let (key, value, headers) = (event.key, event.value, event.headers);
                let timestamp = event.timestamp;
                beginning.add(event.lane.partition, &BatchEvent { key, value, headers, timestamp });
            }
        }
        Ok(beginning.digests())
    }

    /// Returns a digest per partition of the first `existing` events in the backup.
    async fn digests_kept(
        &self,
        held: &Events,
        looked: &mut Progress,
        told: Told<'_>,
    ) -> Result<Vec<blake3::Hash>, BackupError> {
        let mut beginning = Beginning::new(held);
        let mut batches = MergedBatches::new(self.archive, self.entry);
        while !beginning.is_reached()
            && let Some(batch) = batches.next().await?
        {
            let partition = batch.lane.partition;
            for record in records(batch)? {
                looked.events += u64::from(beginning.add(partition, &record.event));
            }
            told(*looked);
        }
        Ok(beginning.digests())
    }
}

/// Hashes a given number of leading events in each partition.
struct Beginning {
    left: BTreeMap<Partition, (u64, blake3::Hasher)>,
}

impl Beginning {
    fn new(held: &Events) -> Self {
        let left = held.iter().map(|(partition, events)| (*partition, (*events, blake3::Hasher::new())));
        Self { left: left.collect() }
    }

    fn is_reached(&self) -> bool {
        self.left.values().all(|(left, _)| *left == 0)
    }

    /// Hashes an event. Returns `false` if it lies beyond the prefix.
    fn add(&mut self, partition: Partition, event: &BatchEvent) -> bool {
        let Some((left, hasher)) = self.left.get_mut(&partition).filter(|(left, _)| *left > 0) else {
            return false;
        };
        *left -= 1;
        let mut part = |bytes: Option<&[u8]>| {
            let length = bytes.map_or(u64::MAX, |bytes| bytes.len() as u64);
            hasher.update(&length.to_le_bytes()).update(bytes.unwrap_or_default());
        };
        part(Some(&event.timestamp.0.to_le_bytes()));
        part(event.key.as_deref());
        part(event.value.as_deref());
        part(Some(&(event.headers.len() as u64).to_le_bytes()));
        for header in &event.headers {
            part(Some(header.key.as_bytes()));
            part(header.value.as_deref());
        }
        true
    }

    fn digests(&self) -> Vec<blake3::Hash> {
        self.left.values().map(|(_, hasher)| hasher.finalize()).collect()
    }
}

/// Counts a backup's events in each partition, over all regions.
fn by_partition(entry: &StreamEntry) -> Events {
    let mut events = Events::new();
    for lane in entry.lanes.iter().filter(|lane| lane.reached.events > 0) {
        *events.entry(lane.lane.partition).or_default() += lane.reached.events;
    }
    events
}

/// Returns the conflict message for a stream with events from other regions. `has_local` means that it also has events
/// from this region.
fn written_by(own: bool, others: &BTreeSet<&str>) -> String {
    let mut others = others.iter();
    match (own, others.next(), others.next()) {
        (false, Some(region), None) => format!(
            "the stream is not empty: it has events that were published in region {region}. If a restore \
             was interrupted in that region, resume it with --region {region}"
        ),
        _ => "the stream is not empty: it has events that were published in another region".to_owned(),
    }
}

/// Lists the conflicts, and suggests a remedy that deletes no data.
fn refusal(in_the_way: &[String], has_more: bool) -> String {
    let advice = if has_more {
        "Add --missing-only to skip these streams and restore the others"
    } else {
        "Restore the stream under another name with --stream and --as"
    };
    format!(
        "cannot restore: the backup conflicts with existing streams; nothing was changed.\n{}\n{advice}",
        in_the_way.join("\n")
    )
}

/// Executes the plan. A repeated call resumes an interrupted restore. `regions` has a client for each region of the
/// cluster that is among [`RestorePlan::group_regions`].
///
/// # Errors
/// [`BackupError`]. Nothing is changed if there is a conflict that is not to be skipped. A stream that is damaged in
/// the backup, or that rejects a large event, is reported in the summary while the others are restored.
pub async fn restore(
    plan: &Plan,
    client: &Client,
    regions: &BTreeMap<String, Client>,
    patience: Duration,
    told: Told<'_>,
) -> Result<Restored, BackupError> {
    let mut in_the_way = Vec::new();
    for stream in &plan.streams {
        if let State::InTheWay(why) = &stream.state {
            in_the_way.push(format!("{}/{}: {why}", stream.tenant, stream.name));
        }
    }
    if !in_the_way.is_empty() && !plan.passes_by {
        return Err(BackupError::Input(refusal(&in_the_way, plan.streams.len() > 1)));
    }
    let admin = client.admin();
    let existing: Vec<String> = admin.list_tenants().await?.into_iter().map(|tenant| tenant.name).collect();
    let in_terms: BTreeSet<&String> = plan.manifest.terms.iter().flat_map(Terms::tenants).collect();
    for tenant in &plan.manifest.tenants {
        let is_needed = plan.manifest.access.is_some()
            || in_terms.contains(tenant)
            || plan.manifest.share_groups.contains_key(tenant)
            || plan.streams.iter().any(|stream| stream.tenant == *tenant);
        if is_needed && !existing.contains(tenant) {
            admin.create_tenant(tenant).await?;
        }
    }
    if let Some(access) = &plan.manifest.access {
        for (name, description) in &access.service_accounts {
            admin.create_service_account(name, description).await?;
        }
        // Keep existing home tenants, because changing one would move running clients to another tenant.
        let homes = if access.home_tenants.is_empty() { vec![] } else { admin.list_home_tenants().await? };
        let has_home = |name: &str| homes.iter().any(|home| home.principal == name);
        // Set home tenants before grants, whose order would otherwise choose an automatic home tenant.
        for (principal, home) in access.home_tenants.iter().filter(|(name, _)| !has_home(name)) {
            let (principal, tenant) = (principal.clone(), home.tenant.clone());
            admin.set_home_tenant(v1::HomeTenant { principal, tenant, automatic: home.automatic }).await?;
        }
        for grant in &access.grants {
            let (principal, role, resource) = (&grant.principal, &grant.role, &grant.resource);
            let (principal, role, resource) = (principal.clone(), role.clone(), resource.clone());
            admin.create_grant(v1::Grant { principal, role, resource }).await?;
        }
    }
    let (mut restored, mut complete) = (Restored::default(), Vec::new());
    for (stream, entry) in plan.streams.iter().zip(&plan.manifest.streams) {
        let finding = |why: &String| Finding {
            stream: format!("{}/{}", stream.tenant, stream.name),
            what: why.clone(),
        };
        let before = restored.streams;
        match &stream.state {
            State::InTheWay(why) => restored.passed_by.push(finding(why)),
            State::Damaged(why) => restored.damaged.push(finding(why)),
            State::Whole => restored.streams += 1,
            State::New | State::Empty | State::Begun(_) => {
                let client = of_tenant(client, &stream.tenant, patience)?;
                let of_streams = plan.streams.len();
                let mut so_far =
                    Progress { streams: restored.streams, of_streams, events: restored.events, bytes: 0 };
                let there =
                    There { archive: &plan.archive, entry, client: &client, name: &stream.name, patience };
                let mut limit = Limit::new(&client, &stream.tenant, &stream.name, patience);
                let stopped = Box::pin(publish(&there, stream, &mut limit, &mut so_far, told)).await;
                // Reset the limit even after a failure, or the next run would take the raised limit for the original
                // one.
                Box::pin(limit.put_back()).await?;
                restored.events = so_far.events;
                match stopped? {
                    Some(Stopped::Damaged(why)) => restored.damaged.push(finding(&why)),
                    Some(Stopped::TooLarge(why)) => restored.too_large.push(finding(&why)),
                    None => restored.streams += 1,
                }
            }
        }
        if restored.streams > before && !entry.groups.is_empty() {
            let mut end = of_tenant(client, &stream.tenant, patience)?.latest(&stream.name).await?;
            if let Some(cursor) = &stream.restored_end {
                end.cursor = cursor.clone();
            }
            complete.push((stream, entry, end));
        }
    }
    // Restore groups after all streams, because a queue writes to its dead-letter stream.
    for (stream, entry, end) in complete {
        let of_stream = |client| of_tenant(client, &stream.tenant, patience);
        let mut clients = BTreeMap::from([(plan.manifest.region.clone(), of_stream(client)?)]);
        for (region, client) in regions {
            clients.insert(region.clone(), of_stream(client)?);
        }
        let if_exists = match stream.state {
            State::New => IfExists::Overwrite,
            State::Empty | State::Begun(_) if stream.events > 0 => IfExists::SetPosition,
            _ => IfExists::Keep,
        };
        let (archive, name, client) = (&plan.archive, stream.name.as_str(), &of_stream(client)?);
        let groups =
            GroupRestore { archive, entry, name, client, regions: &clients, if_exists, timeout: patience };
        Box::pin(groups.run(end, &mut restored.groups)).await?;
    }
    // Restore billing last, so that no quota throttles the events, and a cluster that is not metering yet does not
    // bill them again.
    if let Some(terms) = &plan.manifest.terms {
        restored.refused = Box::pin(terms.put(&admin)).await?;
    }
    for (tenant, groups) in &plan.manifest.share_groups {
        let admin = of_tenant(client, tenant, patience)?.admin();
        restored.refused.extend(Box::pin(crate::share_groups::restore(&admin, groups)).await?);
    }
    if let Some(usage) = &plan.usage {
        let mut history = InvoiceHistory::default();
        match Box::pin(history.restore(&plan.archive, usage, &admin)).await {
            Ok(numbers) => restored.invoice_numbers = numbers,
            Err(error) => restored.refused.push(format!("cannot restore the billing state: {error}")),
        }
        restored.invoiced_through = history.last_months;
    }
    Ok(restored)
}

/// Publishes the events that a stream does not have yet. Returns the failure if not all could be restored.
async fn publish(
    there: &There<'_>,
    stream: &StreamPlan,
    limit: &mut Limit<'_>,
    so_far: &mut Progress,
    told: Told<'_>,
) -> Result<Option<Stopped>, BackupError> {
    let There { archive, entry, client, patience, .. } = *there;
    let mut batches = MergedBatches::new(archive, entry);
    let mut next = batches.next().await;
    if let Err(BackupError::Damaged(why)) = &next {
        // Fail before creating the stream, because an empty stream would look as if it had been restored.
        return Ok(Some(Stopped::Damaged(format!("{why}; none of the stream's events were restored"))));
    }
    if stream.state == State::New {
        // Leave retention to the operator, because it could delete restored events immediately.
        let settings = v1::StreamSettings {
            retention_ms: None,
            retention_bytes: None,
            region_retention: BTreeMap::new(),
            ..stream.settings.clone()
        };
        client.admin().create_stream(&stream.name, settings).await?;
    }
    let options = PublisherOptions { progress_timeout: patience, ..PublisherOptions::default() };
    let publisher = client.publisher(&stream.name, options).await?;
    let mut there = stream.held.events.clone();
    let mut back: u64 = there.values().sum();
    let in_part = |why: &str, back: u64| {
        format!("{why}; only the first {back} of {} events were restored", stream.events)
    };
    let event_bytes = publisher.event_bytes();
    let mut ordered = KeyOrder::new(&publisher);
    let damage = loop {
        let decoded = next.and_then(|batch| batch.map(|batch| Ok((batch.lane, records(batch)?))).transpose());
        let (partition, events) = match decoded {
            Ok(Some((lane, records))) => (lane.partition, records.map(|record| record.event)),
            Ok(None) => break None,
            Err(BackupError::Damaged(why)) => break Some(why),
            Err(error) => return Err(error),
        };
        for event in events {
            if let Some(left) = there.get_mut(&partition).filter(|left| **left > 0) {
                *left -= 1;
                continue;
            }
            let bytes = event.bytes();
            so_far.bytes += bytes as u64;
            let BatchEvent { key, value, headers, timestamp } = event;
            let (timestamp, partition) = (Some(timestamp), Some(partition));
            let event = Event { key, value, headers, timestamp, partition };
            if bytes <= event_bytes {
                ordered.send(event).await?;
            } else {
                publisher.flush().await?;
                ordered.wait_for_turn(&event).await?;
                match Box::pin(limit.publish(&event)).await? {
                    Ok(ack) => ordered.record(ack),
                    Err(why) => return Ok(Some(Stopped::TooLarge(in_part(&why, back)))),
                }
            }
            so_far.events += 1;
            back += 1;
            if so_far.events.is_multiple_of(1000) {
                told(*so_far);
            }
        }
        next = batches.next().await;
    };
    publisher.flush().await?;
    if let Some(why) = damage {
        return Ok(Some(Stopped::Damaged(in_part(&why, back))));
    }
    let ends = client.latest(&stream.name).await?.cursor;
    let held = ends.lanes().map(|(_, next)| next.0).sum::<u64>().saturating_sub(stream.held.dropped);
    if held != stream.events {
        return Err(BackupError::Input(format!(
            "another client published to {}/{} during the restore: the stream has {held} events, but the \
             backup has {}. Stop all publishers, then restore the stream under another name with \
             --stream and --as",
            stream.tenant, stream.name, stream.events
        )));
    }
    Ok(None)
}

#[cfg(test)]
#[path = "restore_tests.rs"]
mod tests;
