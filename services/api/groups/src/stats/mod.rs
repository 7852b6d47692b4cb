//! Samples the lag, members and health of all consumer groups and work queues.
//!
//! A pass first lists the groups shard by shard, and then computes their lag stream by stream. It never loads a group
//! into its coordinator's memory, keeps it there, or changes it. A lag that cannot be computed in time is left unset.

mod health;
mod rows;
mod scan;
mod stream_lag;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use meridian_coordination::queue::Queue;
use meridian_coordination::queue::rows::QueueLoader;
use meridian_coordination::queue_settings::saturating_millis;
use meridian_coordination::stored::{GroupId, all_groups_key_prefix, tenant_groups_key_prefix};
use meridian_coordination::subscription::OriginFilter;
use meridian_metadata::catalog::Catalog;
use meridian_reads::residency::stores_tenant;
use meridian_types::{Cursor, LeaderEpoch, RegionId, ShardId, StreamId, TenantId};
use meridian_wire::v1;

use self::health::{GroupProgress, HealthInput, assess_group_health};
use self::rows::RowPageSource;
use self::scan::{GroupScan, LocallyLedShard, QueueStateSource, ScannedGroup};
use self::stream_lag::{LagLookupCache, LookupDeadlines, StreamLagCalculator};
use crate::lag::queue_lag;
use crate::manager::GroupManager;
use crate::runtime::coordinator::GroupCell;

/// Time that a sample may spend on each of three steps: reading shards that this node does not lead, looking up events,
/// and looking up the remaining extents.
const SAMPLING_PHASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time that [`stored_group_stats`] may spend on each of its steps. It is short because a client is waiting.
const STORED_STATS_PHASE_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_CONCURRENT_STREAM_MEASUREMENTS: usize = 16;
/// Number of a stream's groups after which a pass yields to other tasks.
const GROUPS_MEASURED_BETWEEN_YIELDS: usize = 32;

/// Samples the groups that this node coordinates, and remembers their progress between samples.
#[derive(Default)]
pub struct GroupSampler {
    /// For each shard that this node leads: the leader epoch, and the time of the first sample in that epoch.
    leader_since_by_shard: BTreeMap<ShardId, (LeaderEpoch, Instant)>,
    progress_by_group: HashMap<GroupId, GroupProgress>,
    stream_caches: HashMap<StreamId, LagLookupCache>,
}

impl GroupSampler {
    /// Returns the groups and queues of all tenants that are stored in shards this node leads and are active in this
    /// region.
    pub async fn sample(&mut self, manager: &GroupManager) -> Vec<v1::NodeGroupStats> {
        let (catalog, region) = (manager.catalog().state(), manager.shard_host().local_origin().region);
        let led_shards = self.update_led_shards(manager);
        let led_shard_ids: BTreeSet<ShardId> = led_shards.keys().copied().collect();
        let mut shards =
            if led_shards.is_empty() { Vec::new() } else { earlier_incarnation_shards(&catalog, region) };
        shards.extend(&led_shard_ids);
        let scan = GroupScan {
            catalog: &catalog,
            page_source: RowPageSource::new(
                manager,
                led_shard_ids,
                tokio::time::Instant::now() + SAMPLING_PHASE_TIMEOUT,
            ),
            key_prefix: all_groups_key_prefix(),
            led_shards: Some(led_shards),
            queue_row_bytes_read: AtomicUsize::new(0),
        };
        let groups = Box::pin(scan.run(shards)).await;
        let measured_groups =
            measure_groups(manager, &catalog, groups, &mut self.stream_caches, SAMPLING_PHASE_TIMEOUT).await;
        let (previous_progress, now) = (std::mem::take(&mut self.progress_by_group), Instant::now());
        let region_name = region_name(&catalog, region);
        let assess_group = |group: MeasuredGroup| {
            let (health, progress) =
                assess_group_health(group.health_input, previous_progress.get(&group.id).copied(), now);
            self.progress_by_group.insert(group.id.clone(), progress);
            group.into_message(&region_name, health)
        };
        measured_groups.into_iter().map(assess_group).collect()
    }

    /// Returns the shards of this region that this node leads, and records when its leadership of each was first seen.
    fn update_led_shards(&mut self, manager: &GroupManager) -> BTreeMap<ShardId, LocallyLedShard> {
        let (previous_leaderships, now) = (std::mem::take(&mut self.leader_since_by_shard), Instant::now());
        let mut led_shards = BTreeMap::new();
        for shard in manager.shard_host().all_shards() {
            let is_local = shard.id.origin == manager.shard_host().local_origin();
            let Some(epoch) = shard.progress().leader_epoch.filter(|_| is_local) else { continue };
            let previous =
                previous_leaderships.get(&shard.id).filter(|(previous_epoch, _)| *previous_epoch == epoch);
            let since = previous.map_or(now, |(_, since)| *since);
            self.leader_since_by_shard.insert(shard.id, (epoch, since));
            led_shards.insert(
                shard.id,
                LocallyLedShard {
                    leadership_duration: now.duration_since(since),
                    group_cells: HashMap::new(),
                },
            );
        }
        for coordinator in manager.coordinators().all() {
            if let Some(led_shard) = led_shards.get_mut(&coordinator.shard_leader.id) {
                led_shard.group_cells.extend(coordinator.group_cells());
            }
        }
        led_shards
    }
}

/// Returns the tenant's groups that are active in `region`, from this region's replicas or mirrors of its logs. Their
/// health is unspecified, their members are the last ones stored, and their lag is set if it can be computed here.
///
/// Omits the shards that cannot be read, and never waits long for one.
pub async fn stored_group_stats(
    manager: &GroupManager,
    region: RegionId,
    tenant: TenantId,
) -> Vec<v1::NodeGroupStats> {
    let catalog = manager.catalog().state();
    if !stores_tenant(&catalog, manager.shard_host().local_origin().region, tenant) {
        return Vec::new();
    }
    let scan = GroupScan {
        catalog: &catalog,
        page_source: RowPageSource::new(
            manager,
            BTreeSet::new(),
            tokio::time::Instant::now() + 2 * STORED_STATS_PHASE_TIMEOUT,
        ),
        key_prefix: tenant_groups_key_prefix(tenant),
        led_shards: None,
        queue_row_bytes_read: AtomicUsize::new(0),
    };
    let groups = Box::pin(scan.run(catalog.group_state_shards(region, tenant))).await;
    let groups =
        measure_groups(manager, &catalog, groups, &mut HashMap::new(), STORED_STATS_PHASE_TIMEOUT).await;
    let region_name = region_name(&catalog, region);
    groups.into_iter().map(|group| group.into_message(&region_name, v1::GroupHealth::Unspecified)).collect()
}

/// Returns the shards of a restored region's earlier incarnations. A group stays in one of these shards until its
/// coordinator next loads it.
fn earlier_incarnation_shards(catalog: &Catalog, region: RegionId) -> Vec<ShardId> {
    let Some(row) = catalog.region(region) else { return Vec::new() };
    row.origins()
        .filter(|origin| *origin != row.origin())
        .flat_map(|origin| catalog.shards_of(origin))
        .collect()
}

fn region_name(catalog: &Catalog, region: RegionId) -> String {
    catalog.region(region).map(|row| row.name.to_string()).unwrap_or_default()
}

/// A group with its measured lag and member count, before its health is assessed.
struct MeasuredGroup {
    id: GroupId,
    term: u64,
    is_global: bool,
    sampled_at_ms: u64,
    lag: Option<v1::GroupLag>,
    queue_counts: Option<v1::QueueCounts>,
    health_input: HealthInput,
}

impl MeasuredGroup {
    fn into_message(self, region: &str, health: v1::GroupHealth) -> v1::NodeGroupStats {
        let scope = if self.is_global { v1::GroupScope::Global } else { v1::GroupScope::Region };
        let stats = v1::GroupStats {
            group: self.id.name,
            region: region.to_owned(),
            scope: scope.into(),
            health: health.into(),
            members: self.health_input.member_count,
            lag: self.lag,
            committed_ms: self.health_input.committed_at_ms,
            queue_counts: self.queue_counts,
            ..v1::GroupStats::default()
        };
        v1::NodeGroupStats {
            stream_id: self.id.stream.0,
            stats: Some(stats),
            term: self.term,
            sampled_at_ms: self.sampled_at_ms,
        }
    }
}

/// Computes the lag of each group, and replaces `caches` with the lookups of this pass.
///
/// The order of the streams differs between passes, so that a timeout does not always affect the same streams.
async fn measure_groups(
    manager: &GroupManager,
    catalog: &Catalog,
    groups_by_stream: HashMap<StreamId, Vec<ScannedGroup>>,
    caches: &mut HashMap<StreamId, LagLookupCache>,
    step_timeout: Duration,
) -> Vec<MeasuredGroup> {
    let now = tokio::time::Instant::now();
    let deadlines = LookupDeadlines {
        event_lookup_deadline: now + step_timeout,
        extent_lookup_deadline: now + 2 * step_timeout,
    };
    let mut measurements = Vec::new();
    for (stream, groups) in groups_by_stream {
        let Some(row) = catalog.stream(stream) else { continue };
        let cache = caches.remove(&stream).unwrap_or_default();
        measurements.push(async move {
            let mut stream_lag = StreamLagCalculator::new(manager, row, cache, deadlines).await;
            let mut measured_groups = Vec::with_capacity(groups.len());
            for group in groups {
                measured_groups.push(Box::pin(measure_group(manager, &mut stream_lag, group)).await);
                if measured_groups.len().is_multiple_of(GROUPS_MEASURED_BETWEEN_YIELDS) {
                    tokio::task::yield_now().await;
                }
            }
            (stream, stream_lag.into_cache(), measured_groups)
        });
    }
    let results: Vec<_> = futures::stream::iter(measurements)
        .buffer_unordered(MAX_CONCURRENT_STREAM_MEASUREMENTS)
        .collect()
        .await;
    caches.clear();
    let mut all_groups = Vec::new();
    for (stream, cache, groups) in results {
        caches.insert(stream, cache);
        all_groups.extend(groups);
    }
    all_groups
}

async fn measure_group(
    manager: &GroupManager,
    stream_lag: &mut StreamLagCalculator<'_>,
    group: ScannedGroup,
) -> MeasuredGroup {
    let ScannedGroup {
        id,
        term,
        is_global,
        committed_at_ms,
        member_count: members,
        is_rebalancing,
        cursor,
        lag_origins,
        queue_state_source: queue,
        ..
    } = group;
    let figures = match queue {
        None => {
            stream_lag.include_remote_events(&cursor).await;
            let lag = stream_lag.lag(&cursor, &lag_origins).await;
            let (due_events, position_hash) =
                (lag.map(|lag| lag.events), hash_group_position(&cursor, &[term]));
            GroupMeasurements {
                member_count: members,
                lag,
                deliverable_event_count: due_events,
                queue_counts: None,
                position_hash,
            }
        }
        Some(source) => {
            let figures = match QueueView::open(manager, &id, cursor, source) {
                Some(queue) => measure_queue(manager, stream_lag, &queue, &lag_origins).await,
                None => None,
            };
            // Set `queue_counts` even if the counts are unknown, because its presence marks the group as a queue.
            figures.unwrap_or_else(|| GroupMeasurements {
                queue_counts: Some(v1::QueueCounts::default()),
                ..GroupMeasurements::default()
            })
        }
    };
    let GroupMeasurements {
        member_count: members,
        lag,
        deliverable_event_count: due_events,
        queue_counts,
        position_hash,
    } = figures;
    let members = u32::try_from(members).unwrap_or(u32::MAX);
    let health_input = HealthInput {
        member_count: members,
        is_rebalancing,
        deliverable_event_count: due_events,
        position_hash,
        committed_at_ms,
    };
    let sampled_at_ms = manager.clock().now().0;
    MeasuredGroup { id, term, is_global, sampled_at_ms, lag, queue_counts, health_input }
}

/// The figures that are computed differently for consumer groups and for queues.
#[derive(Default)]
struct GroupMeasurements {
    member_count: usize,
    lag: Option<v1::GroupLag>,
    deliverable_event_count: Option<u64>,
    queue_counts: Option<v1::QueueCounts>,
    position_hash: u64,
}

/// Returns a queue's figures, or `None` if it was deleted or taken over during the pass.
async fn measure_queue(
    manager: &GroupManager,
    stream_lag: &mut StreamLagCalculator<'_>,
    queue: &QueueView,
    origins: &OriginFilter,
) -> Option<GroupMeasurements> {
    let (cursor, dead_letter_streams) = queue.read(|queue| {
        (
            queue.unfinished_cursor(),
            if queue.dead_letter_count() > 0 { queue.dead_letter_streams() } else { Vec::new() },
        )
    })?;
    stream_lag.include_remote_events(&cursor).await;
    let first_retained = stream_lag.first_retained_offsets(dead_letter_streams).await;
    let catalog = manager.catalog().state();
    let (backlog, member_count, term, delay) = queue.read(|queue| {
        let backlog = queue.backlog(&first_retained, origins, |stream| catalog.is_stream_deleted(stream));
        (backlog, queue.worker_count(Instant::now()), queue.term, queue.settings.delivery_delay)
    })?;
    let (cursor, settled_events, counts) = (backlog.cursor, backlog.settled_event_count, backlog.counts);
    let lag = stream_lag
        .lag(&cursor, origins)
        .await
        .map(|lag| queue_lag(lag, settled_events, counts.redriven + counts.due));
    // Leave out events that are blocked by an earlier event with the same key. If that earlier event is deliverable, it
    // is counted, so the queue still shows pending work.
    let deliverable_event_count =
        match lag.map(|lag| lag.events.saturating_sub(counts.delayed + counts.behind_keys)) {
            Some(events) if events > 0 && !delay.is_zero() => {
                let recent_events =
                    stream_lag.count_recent_events(&cursor, origins, saturating_millis(delay)).await;
                recent_events.map(|recent_events| events.saturating_sub(recent_events))
            }
            events => events,
        };
    let position_hash = hash_group_position(&cursor, &[term, settled_events, counts.redriven, counts.due]);
    Some(GroupMeasurements {
        member_count,
        lag,
        deliverable_event_count,
        queue_counts: Some(counts),
        position_hash,
    })
}

/// Read access to a queue in its coordinator's memory, or to a temporary copy.
enum QueueView {
    InCoordinator(Arc<GroupCell>),
    TemporaryCopy(Box<Queue>),
}

impl QueueView {
    fn open(manager: &GroupManager, id: &GroupId, start: Cursor, source: QueueStateSource) -> Option<Self> {
        match source {
            QueueStateSource::InCoordinator(cell) => Some(Self::InCoordinator(cell)),
            QueueStateSource::Stored { settings, term, rows } => {
                let mut loader = QueueLoader::new((settings, term, start), id, manager.now());
                for row in &rows {
                    loader.load_row(row);
                }
                let mut queue = loader.finish();
                // End the leases and delays that have expired since the rows were written.
                queue.tick(manager.now());
                Some(Self::TemporaryCopy(Box::new(queue)))
            }
            QueueStateSource::TooLarge => None,
        }
    }

    fn read<T>(&self, read: impl FnOnce(&Queue) -> T) -> Option<T> {
        match self {
            Self::InCoordinator(cell) => {
                // `GroupCell::lock` would mark the queue as used, and so keep it in memory.
                let state = cell.state.get()?.lock();
                Some(read(&state.queue_state.as_ref()?.queue))
            }
            Self::TemporaryCopy(queue) => Some(read(queue)),
        }
    }
}

/// Hashes a position together with other values that change when a group makes progress.
fn hash_group_position(cursor: &Cursor, values: &[u64]) -> u64 {
    let mut hasher = DefaultHasher::new();
    values.hash(&mut hasher);
    // A lane at offset 0 is the same position as an absent lane.
    for (lane, next_offset) in cursor.lanes().filter(|(_, next_offset)| next_offset.0 > 0) {
        (lane, next_offset.0).hash(&mut hasher);
    }
    hasher.finish()
}
