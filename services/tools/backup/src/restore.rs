//! `restore`: publishes a backup's events anew, into streams that have nothing else.
//!
//! What is there already is looked at first, event by event: if it is how the stream begins in the backup, a restore was interrupted, and
//! goes on behind it. So nothing needs to be noted anywhere, and nothing is stored twice.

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

/// What is to come back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wanted {
    /// The backup's number; none: the last one.
    pub backup: Option<u64>,
    /// Of this tenant alone.
    pub tenant: Option<String>,
    /// This stream alone.
    pub stream: Option<String>,
    /// What that one is called then.
    pub rename: Option<String>,
    /// What is there stays as it is, rights too, and only streams come back that are not.
    pub is_missing_only: bool,
}

/// What a restore would do.
pub struct Plan {
    /// What comes back of streams.
    pub streams: Vec<StreamPlan>,
    /// The backup's number.
    pub backup: u64,
    /// Of which cluster it is.
    pub cluster: String,
    /// Service accounts that come back.
    pub service_accounts: usize,
    /// Grants that come back.
    pub grants: usize,
    /// Organisations, quotas, budgets and rate cards that come back.
    pub terms: TermsBack,
    /// Consumer groups and work queues in the wanted streams.
    pub groups: usize,
    /// Events of the wanted streams that the backup lacks, and why.
    pub lacking: Vec<String>,
    /// The regions that these belong to.
    pub group_regions: BTreeSet<String>,
    /// Whether streams that have something else stay as they are, and the others come back.
    pub passes_by: bool,
    archive: Archive,
    /// With what is wanted alone.
    manifest: Manifest,
    /// The stream system/usage, if invoice numbers are to continue in another cluster.
    usage: Option<StreamEntry>,
}

/// What a restore would do about a stream.
#[derive(Clone, Debug, PartialEq)]
pub struct StreamPlan {
    /// Its tenant.
    pub tenant: String,
    /// What it will be called.
    pub name: String,
    /// Events in the backup.
    pub events: u64,
    /// Its settings in the backup. It comes back without their retention.
    pub settings: v1::StreamSettings,
    /// What there is of it.
    pub state: State,
    /// Its settings in the cluster, if it is there.
    pub present: Option<v1::StreamSettings>,
    held: Held,
    /// End of the restored events in a dead-letter stream that has received more letters since.
    restored_end: Option<Cursor>,
}

/// What is there of a stream.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Held {
    /// Events of each partition.
    events: Events,
    /// Events that it had before these, and that are gone.
    dropped: u64,
}

type Events = BTreeMap<Partition, u64>;

/// What there is of a stream that is to come back.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum State {
    /// No stream of that name.
    New,
    /// The stream, and no event.
    Empty,
    /// So many events, which are how the backup begins.
    Begun(u64),
    /// All of it.
    Whole,
    /// Something else: why nothing can come back there.
    InTheWay(String),
    /// The backup is not what it was, and why.
    Damaged(String),
}

impl State {
    /// The same, unless there is a reason why nothing is to come back. `is_emptied`: by a retention or a trim, and nobody has named the stream.
    /// `lost`: a file that is not there.
    fn judged(self, is_emptied: bool, lost: Option<String>) -> Self {
        match (self, lost) {
            // Mostly that was meant so, and its readers expect no old events.
            (Self::New | Self::Empty | Self::Begun(_), _) if is_emptied => Self::InTheWay(
                "the stream's events were deleted by retention or a trim; to restore them, pass --stream NAME"
                    .to_owned(),
            ),
            (Self::New | Self::Empty | Self::Begun(_), Some(lost)) => Self::Damaged(lost),
            (state, _) => state,
        }
    }
}

/// What came back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// Streams, also those that were there whole.
    pub streams: usize,
    /// Events that were published now.
    pub events: u64,
    /// Streams that stay as they were, as they have something else.
    pub passed_by: Vec<Finding>,
    /// Streams that did not come back whole, as the backup is damaged.
    pub damaged: Vec<Finding>,
    /// Streams that did not come back whole, as they could not be made to take a large event.
    pub too_large: Vec<Finding>,
    /// Organisations, quotas, budgets and rate cards that the cluster did not take, and why.
    pub refused: Vec<String>,
    /// Consumer groups and work queues.
    pub groups: RestoredGroups,
    /// The numbers after which the cluster now continues, if the restore set them.
    pub invoice_numbers: Option<InvoiceNumbers>,
    /// The last month that the backed-up cluster invoiced, by organisation.
    pub invoiced_through: BTreeMap<String, InvoicedThrough>,
}

/// Why not all of a stream came back, though others can.
enum Stopped {
    Damaged(String),
    TooLarge(String),
}

/// Looks at what there is. Changes nothing.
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
    // Nobody wants an empty stream back, unless he names its backup.
    let has = |manifest: &Manifest, name: &str| {
        let is_wanted = |entry: &StreamEntry| wanted.backup.is_some() || !by_partition(entry).is_empty();
        manifest.streams.iter().any(|entry| entry.name == name && is_wanted(entry))
    };
    if let Some(name) = wanted.stream.as_ref().filter(|name| !has(&manifest, name)) {
        // It was deleted before the last backup, mostly, and perhaps made again.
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

/// Takes out what is not wanted.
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
        // Rights and names are for all of a tenant. Those that were taken away since do not come back unasked.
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

/// A stream of the cluster that a stream of the backup is to become.
struct There<'a> {
    archive: &'a Archive,
    entry: &'a StreamEntry,
    client: &'a Client,
    name: &'a str,
    patience: Duration,
}

/// What there is, with the stream's settings.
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

    /// What is left of the stream counts, and stays: it may have been emptied by a retention or a trim that was a mistake.
    async fn compare(&self, looked: &mut Progress, told: Told<'_>) -> Result<(State, Held), BackupError> {
        let in_the_way = |why: String| Ok((State::InTheWay(why), Held::default()));
        let latest = self.client.latest(self.name).await?;
        if latest.cursor.lanes().all(|(_, next)| next == Offset::ZERO) {
            return Ok((State::Empty, Held::default()));
        }
        // What is about to go may still be on disks.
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
        // The first event of each partition mostly tells, without reading all.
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

    /// Why what this region has dropped is not gone everywhere: there it would be twice.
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

    /// Of the events that the cluster has, by partition.
    async fn digests_there(&self, held: &Events, from: &Cursor) -> Result<Vec<blake3::Hash>, BackupError> {
        let from = StartFrom::Cursor(from.clone());
        let options = ConsumerOptions { from, timeout: self.patience, ..ConsumerOptions::default() };
        let mut consumer = self.client.consumer(self.name, options)?;
        let mut beginning = Beginning::new(held);
        let mut came = Instant::now();
        while !beginning.is_reached() {
            let Ok(item) = timeout_at(came + self.patience, consumer.next()).await else {
                // Some of them went meanwhile: that is no digest of anything.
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

    /// Of as many events in the backup.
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

/// The first so many events of each partition.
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

    /// False: it comes later.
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

/// How many events a backup has of each partition, from all regions.
fn by_partition(entry: &StreamEntry) -> Events {
    let mut events = Events::new();
    for lane in entry.lanes.iter().filter(|lane| lane.reached.events > 0) {
        *events.entry(lane.lane.partition).or_default() += lane.reached.events;
    }
    events
}

/// Why nothing comes back into a stream with events that this region did not publish. `own`: it has some of this one, too.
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

/// Says what is in the way, and what to do that costs nothing of it.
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

/// Executes the plan. A repeated call resumes an interrupted restore. `regions` has a client for each region of the cluster that is among
/// [`Plan::group_regions`].
///
/// # Errors
/// [`BackupError`]; nothing is changed if anything is in the way that is not to be passed by. A stream whose part of the backup is damaged is no
/// error, nor is one that cannot be made to take a large event: the others come back.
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
        // An existing home stays: changing it would move running clients to another tenant.
        let homes = if access.home_tenants.is_empty() { vec![] } else { admin.list_home_tenants().await? };
        let has_home = |name: &str| homes.iter().any(|home| home.principal == name);
        // Before the grants, whose order would otherwise choose an automatic home.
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
                // Also after a failure: the next run would take the raised limit for the stream's own.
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
    // After all streams, because a queue writes to its dead-letter stream.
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
    // Last, so that no quota holds the events back, and a cluster that meters nothing yet does not bill them again.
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

/// Publishes what a stream lacks. Some: why not all of it.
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
        // Before the stream is made: an empty one would look as if it had come back.
        return Ok(Some(Stopped::Damaged(format!("{why}; none of the stream's events were restored"))));
    }
    if stream.state == State::New {
        // Its retention is left to whoever restores: some of what comes back would go at once.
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
