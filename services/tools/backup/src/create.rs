//! Creates a backup: reads the new batches as the region stores them, and writes a manifest that covers them and all
//! earlier ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use meridian_sdk::{Client, ClientOptions, ConsumerOptions, Reason, SdkError, StartFrom, StoredItem, v1};
use meridian_types::{Clock as _, Cursor, Lane, Offset, RegionId, StreamId, SystemClock, TenantName};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

use crate::archive::{Archive, Packs};
use crate::before::Before;
use crate::elsewhere::{OtherRegion, Shortened};
use crate::extents::{Beginnings, Extents};
use crate::manifest::{Access, GrantEntry, LaneEntry, Manifest, PackEntry, StreamEntry, USAGE_STREAM, kept};
use crate::pack::{Contents, Lack, LaneName, Packer, Positions, Reached, Sealed};
use crate::terms::Terms;
use crate::{BackupError, EventsOf, Place, Progress, Told, filled_gaps, groups, started};

/// The number of streams that are queried concurrently.
const ASKED_AT_ONCE: usize = 16;
/// The advice given when there is no intact backup to build on.
const ANEW: &str = "Run `meridian backup create --full` to create a full backup";
/// The reason why the end of a lane is left to the next backup.
const STALLED: &str = "the events are blocked by a transaction whose region is unreachable; back up again once the region is \
 reachable, or after `meridian transaction skip`";
const OPEN: &str = "the events are blocked by an open transaction; back up again once it has ended";
/// The reason why a gap in an earlier backup is not filled.
const UNFILLED: &str = "cannot create an incremental backup: an earlier backup missed some events that are now available. \
 Adding those events would lose other events, which the cluster has since deleted. Run `meridian backup \
 create --full`, and keep the earlier backups";
const UNCHECKED: &str =
    "cannot check whether the events missing from an earlier backup are now available; run the command again";

/// A summary of a newly created backup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Created {
    /// The backup's number in its location.
    pub number: u64,
    /// The cluster's id.
    pub cluster: String,
    /// The number of streams in the backup.
    pub streams: usize,
    /// The number of consumer groups and work queues in the backup.
    pub groups: usize,
    /// The number of streams that this client cannot see. They are carried over from the last backup that could read
    /// them.
    pub unseen: usize,
    /// The total number of events in the backup.
    pub events: u64,
    /// The number of events that the previous backup did not have.
    pub new_events: u64,
    /// The size of the new events' batches.
    pub new_bytes: u64,
    /// Messages on what the backup omits and why. Gaps that the previous backup already had are not repeated.
    pub lacking: Vec<String>,
    /// The number of streams that lack events which the cluster has or may have. `omissions` has the details.
    pub incomplete: usize,
    /// The streams in the previous backup that have since been deleted from the cluster.
    pub deleted: Vec<EventsOf>,
    /// By region, the events retained there that are older than everything this backup has of the same streams.
    pub kept_elsewhere: BTreeMap<String, Vec<EventsOf>>,
    /// The regions that did not report whether they retain older events.
    pub silent: Vec<String>,
}

/// Backs up the catalog and all streams that this client can see. Copies only new events, unless `is_full` is set.
/// Other entries of the previous backup are carried over unless they were deleted from the cluster. `idle_timeout`
/// limits the time without progress.
///
/// # Errors
/// [`BackupError`]. The next run reuses the packs stored so far.
pub async fn create(
    place: &Place,
    client: &Client,
    is_full: bool,
    patience: Duration,
    told: Told<'_>,
) -> Result<Created, BackupError> {
    let begun_at_ms = SystemClock.now().0;
    let topology = client.admin().topology().await?;
    let archive = Archive::of_cluster(place, &topology.cluster_uuid).await?;
    let mut before = Before::new(archive.backup(None).await?);
    let number = before.number + 1;
    let packs = archive.packs().await?;

    let regions: BTreeMap<RegionId, String> = topology
        .regions
        .iter()
        .filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name.clone())))
        .collect();
    let (access, access_as_of) = match access(client).await? {
        Some(access) => (Some(access), None),
        None => before.access.take().unzip(),
    };
    let terms = Box::pin(Terms::read(client, patience, before.number, before.terms.take())).await?;
    let mut tenants: BTreeSet<String> = tenants(client).await?.into_iter().collect();
    let mut rows = Vec::new();
    // A tenant that these credentials cannot see keeps the settings of the previous backup.
    let mut share_groups = std::mem::take(&mut before.share_groups);
    for tenant in &tenants {
        let client = of_tenant(client, tenant, patience)?;
        let streams = client.admin().list_streams().await?;
        share_groups.insert(tenant.clone(), Box::pin(crate::share_groups::read(&client.admin())).await?);
        rows.extend(streams.into_iter().map(|stream| (client.clone(), tenant.clone(), stream)));
    }
    let system = of_tenant(client, TenantName::system().as_str(), patience)?;
    let mut lacking: Vec<String> = Vec::new();
    match usage_stream(&system).await? {
        Some((row, true)) => rows.push((system, TenantName::system().to_string(), row)),
        Some((_, false)) => lacking.push(
            "usage and invoices: the credentials do not have permission to read system/usage".to_owned(),
        ),
        None => {}
    }
    let listed = rows.iter().map(|(_, _, row)| StreamId(row.id)).collect();
    let (unseen, mut deleted) =
        unseen(before.number, before.take_unlisted(&listed), client, patience).await?;
    for entry in &unseen {
        if let Some(lost) = archive.missing(entry, &packs) {
            let (tenant, name) = (&entry.tenant, &entry.name);
            return Err(BackupError::Damaged(format!(
                "{lost}. These credentials cannot access {tenant}/{name}, so the stream cannot be copied \
                 again. Run `meridian backup create --full` with credentials that can access the stream"
            )));
        }
    }
    tenants.extend(unseen.iter().filter(|entry| !entry.is_usage()).map(|entry| entry.tenant.clone()));
    tenants.extend(terms.iter().flat_map(Terms::tenants).cloned());
    if access_as_of.is_some() {
        // The carried-over grants refer to these tenants.
        tenants.extend(std::mem::take(&mut before.tenants));
    }

    share_groups.retain(|tenant, groups| tenants.contains(tenant) && !groups.is_empty());

    let mut made = Created { number, cluster: topology.cluster_uuid.clone(), ..Created::default() };
    let of_streams = rows.len();
    let mut streams: Vec<StreamEntry> = Vec::with_capacity(of_streams + unseen.len());
    let mut shortened = Vec::new();
    let ends = rows.into_iter().map(|(client, tenant, row)| async move {
        let name = row.name.clone().unwrap_or_default().stream;
        let (asked, of) = (client.clone(), name.clone());
        let end = started(tokio::spawn(async move { asked.latest(&of).await })).await;
        (client, tenant, row, name, end)
    });
    let mut ends = std::pin::pin!(stream::iter(ends).buffered(ASKED_AT_ONCE));
    while let Some((client, tenant, row, name, end)) = ends.next().await {
        let id = StreamId(row.id);
        let last = before.streams.remove(&id);
        let entry = last.as_ref().filter(|_| !is_full);
        let mut copying = Copying::new(&archive, id, number, entry, &packs).await?;
        let mut unfilled = None;
        let copied = async {
            let end = end?.cursor;
            if end.stream != id {
                return Ok(None);
            }
            let mut progress = |events: u64, bytes: u64| {
                let (events, bytes) = (made.new_events + events, made.new_bytes + bytes);
                told(Progress { streams: streams.len(), of_streams, events, bytes });
            };
            if let Some(earlier) = entry {
                match Box::pin(filled_gaps::find(&client, earlier, &end, patience)).await {
                    None => unfilled = Some(UNCHECKED),
                    Some(filled) if filled.is_empty() => {}
                    Some(filled) => {
                        let mut again =
                            Box::pin(Copying::rewound(&archive, number, earlier, &filled)).await?;
                        Box::pin(again.read(&client, &name, &end, &regions, patience, &mut progress)).await?;
                        if Box::pin(again.replaces_earlier()).await? {
                            copying = again;
                            return Ok(Some(end));
                        }
                        unfilled = Some(UNFILLED);
                    }
                }
            }
            copying.read(&client, &name, &end, &regions, patience, &mut progress).await?;
            Ok::<_, BackupError>(Some(end))
        };
        let end = match copied.await {
            Ok(end) => end,
            Err(error) if error.is_gone() => None,
            Err(error) => return Err(error),
        };
        let Some(mut end) = end else {
            // The stream was deleted. If its name has been reused, the next backup covers the new stream.
            deleted.extend(last.as_ref().map(StreamEntry::all));
            continue;
        };
        made.new_events += copying.events;
        made.new_bytes += copying.bytes;
        let settings = row.settings.unwrap_or_default();
        let known_gaps = copying.known_gaps;
        let mut copied = copying.finish(&tenant, &name, &settings).await?;
        copied.groups = last.as_ref().map(|last| last.groups.clone()).unwrap_or_default();
        lacking.extend(copied.lacking(known_gaps, &regions));
        lacking.extend(unfilled.map(|why| format!("{}: {why}", copied.title())));
        made.incomplete += usize::from(unfilled.is_some() || !copied.deferred.is_empty());
        for Lack { lane, first, .. } in &copied.deferred {
            end.set(lane.origin(), lane.partition, *first);
        }
        let left = Extents::of(&copied);
        if !left.are_from_the_start(&end) {
            shortened.push(Shortened { client, tenant, name, left, end });
        }
        streams.push(copied);
        told(Progress { streams: streams.len(), of_streams, events: made.new_events, bytes: made.new_bytes });
    }

    // Save groups after the events, so that few events are redelivered after a restore.
    let with_streams: BTreeSet<String> =
        streams.iter().filter(|entry| !entry.is_usage()).map(|entry| entry.tenant.clone()).collect();
    for tenant in with_streams {
        let admin = of_tenant(client, &tenant, patience)?.admin();
        let Some(mut saved) = Box::pin(groups::save(&admin, regions.values().cloned().collect())).await?
        else {
            lacking.push(format!(
                "the groups and queues of tenant {tenant}: upgrade all nodes to release 0.3.0"
            ));
            continue;
        };
        for entry in streams.iter_mut().filter(|entry| entry.tenant == tenant) {
            entry.groups = saved.remove(&entry.name).unwrap_or_default();
        }
    }

    made.unseen = unseen.iter().filter(|entry| !entry.is_usage()).count();
    streams.extend(unseen);
    let manifest = Manifest {
        number,
        cluster: topology.cluster_uuid.clone(),
        region: topology.region.clone(),
        begun_at_ms,
        ended_at_ms: SystemClock.now().0,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        regions,
        tenants: tenants.into_iter().collect(),
        access,
        access_as_of,
        terms,
        share_groups,
        streams,
    };
    archive.seal(&manifest).await?;
    made.streams = manifest.streams.len();
    made.groups = manifest.streams.iter().map(|entry| entry.groups.len()).sum();
    made.events = manifest.streams.iter().map(StreamEntry::events).sum();
    made.lacking = manifest.unseen().chain(lacking).collect();
    made.deleted = deleted;
    if !shortened.is_empty() {
        for region in OtherRegion::all(&topology) {
            let more = region.has_more(&shortened).await;
            match more {
                Some(more) if more.is_empty() => {}
                Some(more) => {
                    made.kept_elsewhere.insert(region.name, more);
                }
                None => made.silent.push(region.name),
            }
        }
    }
    Ok(made)
}

/// Returns a client of the same nodes for the streams of `tenant`.
pub(crate) fn of_tenant(client: &Client, tenant: &str, patience: Duration) -> Result<Client, BackupError> {
    let tenant = TenantName::new(tenant).map_err(SdkError::from)?;
    Ok(client.with_options(ClientOptions { tenant, retry_for: patience, ..ClientOptions::default() })?)
}

/// Returns the stream system/usage if this client can see it, and whether the client may read it.
async fn usage_stream(system: &Client) -> Result<Option<(v1::Stream, bool)>, BackupError> {
    let admin = system.admin();
    if !admin.list_tenants().await?.iter().any(|tenant| tenant.name == TenantName::system().as_str()) {
        return Ok(None);
    }
    let is_usage = |row: &v1::Stream| row.name.as_ref().is_some_and(|name| name.stream == USAGE_STREAM);
    let Some(row) = admin.list_streams().await?.into_iter().find(is_usage) else { return Ok(None) };
    let resource = format!("{}/{USAGE_STREAM}", TenantName::system());
    Ok(Some((row, admin.check_access(None, "consume", &resource).await?.allowed)))
}

/// Lists the tenants that a restore creates, which are all except `system`.
async fn tenants(client: &Client) -> Result<Vec<String>, BackupError> {
    let mut tenants: Vec<String> =
        client.admin().list_tenants().await?.into_iter().map(|tenant| tenant.name).collect();
    tenants.retain(|tenant| *tenant != TenantName::system().as_str());
    Ok(tenants)
}

/// Splits the previous backup's unlisted streams into those that may still exist and those that were deleted.
async fn unseen(
    last: u64,
    unlisted: Vec<StreamEntry>,
    client: &Client,
    patience: Duration,
) -> Result<(Vec<StreamEntry>, Vec<EventsOf>), BackupError> {
    let looks = unlisted.into_iter().map(|entry| async move {
        let client = of_tenant(client, &entry.tenant, patience)?;
        let said = client.admin().get_stream(&entry.name).await.map_err(BackupError::from);
        let all = entry.all();
        Ok::<_, BackupError>((Before::take_over(last, entry, said)?, all))
    });
    let looked: Vec<(Option<StreamEntry>, EventsOf)> =
        stream::iter(looks).buffered(ASKED_AT_ONCE).try_collect().await?;
    let (mut there, mut gone) = (Vec::new(), Vec::new());
    for (kept, all) in looked {
        match kept {
            Some(entry) => there.push(entry),
            None => gone.push(all),
        }
    }
    Ok((there, gone))
}

/// Reads service accounts, grants and home tenants. Returns `None` if this client lacks permission.
async fn access(client: &Client) -> Result<Option<Access>, BackupError> {
    let admin = client.admin();
    let accounts = match admin.list_service_accounts().await {
        Ok(accounts) => accounts,
        Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let grants = admin.list_grants().await?.into_iter();
    let homes = match admin.list_home_tenants().await {
        // Older nodes have no home tenants.
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Vec::new(),
        homes => homes?,
    };
    let entry = |v1::HomeTenant { principal, tenant, automatic }| {
        (principal, crate::manifest::HomeEntry { tenant, automatic })
    };
    Ok(Some(Access {
        home_tenants: homes.into_iter().map(entry).collect(),
        service_accounts: accounts.into_iter().map(|account| (account.name, account.description)).collect(),
        grants: grants
            .map(|v1::Grant { principal, role, resource }| GrantEntry { principal, role, resource })
            .collect(),
    }))
}

/// Copies one stream into packs.
struct Copying<'a> {
    archive: &'a Archive,
    id: StreamId,
    /// The number of the backup that is being created.
    backup: u64,
    positions: Positions,
    beginnings: Beginnings,
    packs: Vec<PackEntry>,
    lacking: Vec<Lack>,
    /// The number of entries in `gaps` that an earlier backup has reported.
    known_gaps: usize,
    deferred: Vec<Lack>,
    /// The entry whose last packs are copied again to fill a gap.
    earlier: Option<&'a StreamEntry>,
    /// True if the cluster has deleted events that `earlier` has.
    has_lost_events: bool,
    packer: Packer,
    /// The upload of the previous pack, which runs while the next one fills.
    writing: Option<JoinHandle<Result<(), BackupError>>>,
    events: u64,
    bytes: u64,
}

impl<'a> Copying<'a> {
    /// Resumes where the previous backup ended, or where an interrupted run of this backup stopped.
    async fn new(
        archive: &'a Archive,
        id: StreamId,
        backup: u64,
        before: Option<&StreamEntry>,
        there: &Packs,
    ) -> Result<Self, BackupError> {
        if let Some(lost) = before.and_then(|before| archive.missing(before, there)) {
            return Err(BackupError::Damaged(format!("{lost}. {ANEW}")));
        }
        let mut copying = Self::after(archive, id, backup, before);
        for (entry, contents) in archive.left_behind(id, backup, copying.end(), there).await? {
            copying.take(entry, contents);
        }
        Ok(copying)
    }

    fn after(archive: &'a Archive, id: StreamId, backup: u64, before: Option<&StreamEntry>) -> Self {
        Self {
            archive,
            id,
            backup,
            positions: before.map(StreamEntry::positions).unwrap_or_default(),
            beginnings: before.map(Beginnings::of).unwrap_or_default(),
            packs: before.map(|before| before.packs.clone()).unwrap_or_default(),
            lacking: before.map(|before| before.lacking.clone()).unwrap_or_default(),
            known_gaps: before.map_or(0, |before| before.lacking.len()),
            deferred: Vec::new(),
            earlier: None,
            has_lost_events: false,
            packer: Packer::default(),
            writing: None,
            events: 0,
            bytes: 0,
        }
    }

    /// Starts before the first pack of `earlier` that records one of the `filled` gaps.
    async fn rewound(
        archive: &'a Archive,
        backup: u64,
        earlier: &'a StreamEntry,
        filled: &[Lack],
    ) -> Result<Self, BackupError> {
        let mut copying = Self { earlier: Some(earlier), ..Self::after(archive, earlier.id, backup, None) };
        let (mut is_kept, mut starts) = (true, BTreeMap::<LaneName, Offset>::new());
        for entry in &earlier.packs {
            let contents = archive.contents(earlier.id, entry).await?.ok_or_else(|| {
                BackupError::Damaged(format!("a pack of {} cannot be read. {ANEW}", earlier.title()))
            })?;
            is_kept &= !contents.lacking.iter().any(|gap| filled.contains(gap));
            if is_kept {
                copying.take(entry.clone(), contents);
                continue;
            }
            let gaps = contents.lacking.iter().map(|gap| (gap.lane, gap.first));
            for (lane, from) in gaps.chain(contents.lanes.iter().map(|part| (part.lane, part.from))) {
                starts.entry(lane).and_modify(|start| *start = from.min(*start)).or_insert(from);
            }
        }
        copying.known_gaps = copying.lacking.len();
        // Lanes that only the replaced packs have are read from where those began, so that dropped events show as a gap.
        let starts =
            Positions(starts.into_iter().map(|(lane, next)| (lane, Reached { next, events: 0 })).collect());
        copying.packer.begin_at(&starts.cursor(earlier.id), &copying.positions);
        for (lane, start) in starts.0 {
            copying.beginnings.note(lane, start.next);
            copying.positions.0.entry(lane).or_insert(start);
        }
        Ok(copying)
    }

    /// Returns whether a rewound copy has everything that the earlier backup has. If so, only the difference counts as
    /// new events.
    async fn replaces_earlier(&mut self) -> Result<bool, BackupError> {
        let Some(earlier) = self.earlier.filter(|_| !self.has_lost_events) else { return Ok(false) };
        if !self.packer.is_empty() {
            self.store().await?;
        }
        let events: u64 = self.positions.0.values().map(|reached| reached.events).sum();
        self.events = events.saturating_sub(earlier.events());
        let is_reached = |entry: &LaneEntry| {
            let (now, before) = (self.positions.0.get(&entry.lane), entry.reached);
            now.is_some_and(|now| now.next >= before.next && now.events >= before.events)
        };
        Ok(earlier.lanes.iter().all(is_reached))
    }

    /// Returns the BLAKE3 hash of the last pack.
    fn end(&self) -> Option<&str> {
        self.packs.last().map(|pack| pack.blake3.as_str())
    }

    fn take(&mut self, entry: PackEntry, contents: Contents) {
        self.positions.take(&contents.lanes);
        contents.lanes.iter().for_each(|part| self.beginnings.note(part.lane, part.from));
        self.lacking.extend(contents.lacking);
        self.packs.push(entry);
    }

    /// Fails if the last pack of an earlier backup is corrupt. Packs before it are only checked by `verify`.
    async fn check_last(&self) -> Result<(), BackupError> {
        let Some(last) = self.packs.last().filter(|pack| pack.backup < self.backup) else { return Ok(()) };
        match self.archive.altered(self.id, last).await? {
            Some(altered) => Err(BackupError::Damaged(format!("{altered}. {ANEW}"))),
            None => Ok(()),
        }
    }

    /// Copies the new events up to `end`.
    async fn read(
        &mut self,
        client: &Client,
        name: &str,
        end: &Cursor,
        regions: &BTreeMap<RegionId, String>,
        patience: Duration,
        told: &mut (dyn FnMut(u64, u64) + Send),
    ) -> Result<(), BackupError> {
        let is_new = |(lane, next): &(Lane, Offset)| {
            let reached = self.positions.0.get(&(*lane).into());
            *next > reached.map_or(Offset::ZERO, |reached| reached.next)
        };
        let mut left: HashMap<Lane, Offset> = end.lanes().filter(is_new).collect();
        if left.is_empty() {
            return Ok(());
        }
        self.check_last().await?;
        let mut is_at_the_start = self.positions.0.is_empty();
        let from = match is_at_the_start {
            true => StartFrom::Start,
            false => StartFrom::Cursor(self.positions.cursor(self.id)),
        };
        if !is_at_the_start {
            // Lanes that are not in the cursor are read from offset 0, even if their first events were aborted.
            for lane in left.keys().map(|lane| LaneName::from(*lane)) {
                if !self.positions.0.contains_key(&lane) {
                    self.beginnings.note(lane, Offset::ZERO);
                }
            }
        }
        let options = ConsumerOptions { from, timeout: patience, ..ConsumerOptions::default() };
        let mut consumer = client.consumer(name, options)?;
        let mut came = Instant::now();
        while !left.is_empty() && !self.has_lost_events {
            let Ok(item) = timeout_at(came + patience, consumer.next_batch()).await else {
                let open = Box::pin(timeout(patience, client.open_transactions(name))).await;
                let open = open.ok().and_then(Result::ok).unwrap_or_default();
                return match self.defer_open(&open, &mut left) {
                    true => Ok(()),
                    false => Err(stalled(name, &left, regions, patience)),
                };
            };
            let item = item?;
            let is_batch = matches!(item, StoredItem::Batch(_));
            if let StoredItem::Mark(mark) = &item {
                let stalls = consumer.stalled_transactions().borrow().clone();
                self.defer_stalled(&stalls, &mark.cursor, &mut left);
            }
            if self.add(item, &mut left) {
                came = Instant::now();
            }
            if is_batch {
                told(self.events, self.bytes);
            }
            // Record the lane starts, which the region reports only once. Otherwise the next run would read lanes
            // without a position from offset 0.
            if std::mem::take(&mut is_at_the_start)
                && let Some(cursor) = consumer.cursor()
            {
                self.packer.begin_at(cursor, &self.positions);
                cursor.lanes().for_each(|(lane, first)| self.beginnings.note(lane.into(), first));
            }
            if self.packer.is_full() {
                self.store().await?;
                // Do not count the upload time against the timeout.
                came = Instant::now();
            }
        }
        Ok(())
    }

    /// Stops waiting for the lanes that were read up to a stalled transaction.
    fn defer_stalled(
        &mut self,
        stalls: &[v1::StalledTransaction],
        read: &Cursor,
        left: &mut HashMap<Lane, Offset>,
    ) {
        for stall in stalls {
            let Some(Ok(lane)) = stall.lane.as_ref().map(Lane::try_from) else { continue };
            let first = Offset(stall.first);
            if read.next(lane.origin, lane.partition) >= first
                && let Some(next) = left.remove(&lane)
            {
                self.deferred.push(Lack { lane: lane.into(), first, next, reason: STALLED.to_owned() });
            }
        }
    }

    /// Stops waiting if one of the `open` transactions blocks a lane, and returns whether it did. All remaining lanes
    /// are deferred, because they may share keys with it.
    fn defer_open(&mut self, open: &[(Lane, Offset)], left: &mut HashMap<Lane, Offset>) -> bool {
        let is_blocked = open.iter().any(|(lane, first)| left.get(lane).is_some_and(|end| first < end));
        if is_blocked {
            let lack = |(lane, next): (Lane, Offset)| Lack {
                lane: lane.into(),
                first: Offset::ZERO,
                next,
                reason: OPEN.to_owned(),
            };
            self.deferred.extend(left.drain().map(lack));
        }
        is_blocked
    }

    /// Adds a consumed item to the pack. Returns whether it counts as progress, which batches of already completed
    /// lanes do not.
    fn add(&mut self, item: StoredItem, left: &mut HashMap<Lane, Offset>) -> bool {
        match item {
            StoredItem::Batch(batch) => {
                let is_awaited = left.contains_key(&batch.lane);
                self.events += u64::from(batch.events);
                self.bytes += batch.bytes.len() as u64;
                self.packer.add(&batch, &self.positions);
                pass(left, batch.lane, batch.base.plus(u64::from(batch.events)));
                is_awaited
            }
            StoredItem::Gap(gap) => {
                self.has_lost_events |=
                    self.earlier.is_some_and(|earlier| filled_gaps::loses_events(earlier, &gap));
                pass(left, gap.lane, gap.next);
                self.packer.skip(gap, &self.positions);
                true
            }
            StoredItem::Mark(mark) => {
                mark.cursor.lanes().for_each(|(lane, next)| pass(left, lane, next));
                self.packer.pass(&mark.cursor, &self.positions);
                false
            }
        }
    }

    /// Seals the current pack and starts uploading it. At most one upload is in flight.
    async fn store(&mut self) -> Result<(), BackupError> {
        self.stored().await?;
        let after = self.end().map(str::to_owned);
        let Sealed { contents, blake3, bytes } = std::mem::take(&mut self.packer).seal(self.id, after);
        let entry = PackEntry {
            backup: self.backup,
            blake3: blake3.to_hex().to_string(),
            bytes: bytes.iter().map(|part| part.len() as u64).sum(),
        };
        let (archive, id, written) = (self.archive.clone(), self.id, entry.clone());
        self.take(entry, contents);
        self.writing = Some(tokio::spawn(async move { archive.write(id, &written, bytes).await }));
        Ok(())
    }

    async fn stored(&mut self) -> Result<(), BackupError> {
        match self.writing.take() {
            Some(writing) => started(writing).await,
            None => Ok(()),
        }
    }

    async fn finish(
        mut self,
        tenant: &str,
        name: &str,
        settings: &v1::StreamSettings,
    ) -> Result<StreamEntry, BackupError> {
        if !self.packer.is_empty() {
            self.store().await?;
        }
        self.stored().await?;
        let lanes = self.positions.0.iter().map(|(&lane, &reached)| LaneEntry {
            lane,
            reached,
            first: self.beginnings.first(lane, &self.lacking),
        });
        let lanes: Vec<LaneEntry> = lanes.collect();
        let mut deferred = std::mem::take(&mut self.deferred);
        // A transaction may have ended while other lanes were read.
        deferred.retain_mut(|lack| {
            let reached = self.positions.0.get(&lack.lane).map_or(Offset::ZERO, |reached| reached.next);
            lack.first = lack.first.max(reached);
            lack.first < lack.next
        });
        deferred.sort_by_key(|lack| lack.lane);
        Ok(StreamEntry {
            id: self.id,
            tenant: tenant.to_owned(),
            name: name.to_owned(),
            partitions: settings.partitions,
            settings: kept(settings),
            lanes,
            packs: self.packs,
            lacking: self.lacking,
            deferred,
            as_of: None,
            groups: Vec::new(),
        })
    }
}

/// Removes `lane` from `remaining` if `next` has reached its end.
fn pass(left: &mut HashMap<Lane, Offset>, lane: Lane, next: Offset) {
    if left.get(&lane).is_some_and(|end| next >= *end) {
        left.remove(&lane);
    }
}

/// Builds the error for lanes that deliver nothing, although no transaction blocks them.
fn stalled(
    name: &str,
    left: &HashMap<Lane, Offset>,
    regions: &BTreeMap<RegionId, String>,
    patience: Duration,
) -> BackupError {
    let lane = left.keys().min().map(|lane| {
        let region = regions.get(&lane.origin.region).cloned().unwrap_or_else(|| lane.origin.to_string());
        format!("partition {} from {region}", lane.partition)
    });
    BackupError::Stalled(format!(
        "timed out reading stream {name}: no event arrived for {} s, although {} has more events. Check \
         `meridian shard list`, then run the command again to resume",
        patience.as_secs(),
        lane.unwrap_or_default()
    ))
}

#[cfg(test)]
#[path = "create_tests.rs"]
mod tests;
