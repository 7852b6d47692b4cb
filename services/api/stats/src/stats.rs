//! Defines [`StatsCollector`], which samples this node's streams and groups, and returns those samples on request.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use meridian_admin::admin::Admin;
use meridian_groups::stats::GroupSampler;
use meridian_reads::local_replicas::run_blocking;
use meridian_reads::tier::extents::retained_range;
use meridian_reads::written_bytes::appended_bytes_24h;
use meridian_types::home::ORDER_PARTITION;
use meridian_types::{ShardId, StreamId, TenantId};
use meridian_wire::{ApiError, Reason, v1};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::cache::{Cache, MIN_TTL};
use crate::history::{GroupHistory, StreamHistory};
use crate::series::{TIME_SLOT_DURATION_MS, time_slot_at};
use crate::slow_nodes::SlowNodes;
use crate::tenant_cache::TenantCaches;

/// The result of a scan of the index or the groups stays valid for this many times the scan's duration, so that scans
/// take at most 5 % of the time.
const SCAN_RESULT_TTL_MULTIPLIER: u32 = 20;
const MAX_SCAN_RESULT_TTL: Duration = Duration::from_secs(300);
/// The result of a scan of the groups stays valid for at most this long, plus [`GROUP_STATS_TTL_PER_PARTITION`] for
/// each partition of each group.
const BASE_GROUP_STATS_TTL: Duration = Duration::from_secs(5);
const GROUP_STATS_TTL_PER_PARTITION: Duration = Duration::from_millis(20);
/// A request takes a new sample of the traffic if the last one is older than this.
const MAX_TRAFFIC_SAMPLE_AGE_MS: u64 = 1_000;
/// Deleted and idle streams are forgotten once in this many slots.
const TIME_SLOTS_BETWEEN_PRUNES: u32 = 60;
/// Number of client requests that may build their responses at the same time.
const MAX_CONCURRENT_REQUESTS: usize = 4;

/// Each stream's retained bytes, number of retained offsets, and bytes appended in the last 24 hours.
type StreamSizes = HashMap<StreamId, (u64, u64, u64)>;

/// A clock that starts at the wall clock's time and never jumps.
struct MonotonicClock {
    started_at: Instant,
    started_at_ms: u64,
}

impl MonotonicClock {
    fn now_ms(&self) -> u64 {
        self.started_at_ms + self.started_at.elapsed().as_millis() as u64
    }

    async fn wait_for_next_time_slot(&self) {
        tokio::time::sleep(Duration::from_millis(
            TIME_SLOT_DURATION_MS - self.now_ms() % TIME_SLOT_DURATION_MS,
        ))
        .await;
    }
}

/// Returns the offset that converts a time on the monotonic clock to wall-clock time. It is a whole number of time
/// slots, so that samples stay aligned to the clock.
fn wall_clock_offset_ms(wall_clock_ms: u64, timeline_ms: u64) -> i64 {
    let slot_ms = TIME_SLOT_DURATION_MS.cast_signed();
    (wall_clock_ms.cast_signed() - timeline_ms.cast_signed() + slot_ms / 2).div_euclid(slot_ms) * slot_ms
}

struct State {
    admin: Admin,
    clock: MonotonicClock,
    stream_history: Mutex<StreamHistory>,
    group_history: Mutex<GroupHistory>,
    group_sampler: tokio::sync::Mutex<GroupSampler>,
    group_stats: Arc<Cache<Vec<v1::NodeGroupStats>>>,
    stream_sizes: Arc<Cache<StreamSizes>>,
    tenant_caches: TenantCaches,
    slow_nodes: SlowNodes,
    request_permits: Semaphore,
}

/// The statistics of this node, and its cache of the statistics of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct StatsCollector(Arc<State>);

impl StatsCollector {
    /// `admin` must act as the node itself, not on behalf of a client.
    pub fn new(admin: Admin) -> Self {
        let now_ms = admin.clock().now().0;
        Self(Arc::new(State {
            admin,
            clock: MonotonicClock { started_at: Instant::now(), started_at_ms: now_ms },
            stream_history: Mutex::new(StreamHistory::new(now_ms)),
            group_history: Mutex::default(),
            group_sampler: tokio::sync::Mutex::default(),
            group_stats: Arc::default(),
            stream_sizes: Arc::default(),
            tenant_caches: TenantCaches::default(),
            slow_nodes: SlowNodes::default(),
            request_permits: Semaphore::new(MAX_CONCURRENT_REQUESTS),
        }))
    }

    pub(crate) fn admin(&self) -> &Admin {
        &self.0.admin
    }

    pub(crate) fn tenant_caches(&self) -> &TenantCaches {
        &self.0.tenant_caches
    }

    pub(crate) fn slow_nodes(&self) -> &SlowNodes {
        &self.0.slow_nodes
    }

    pub(crate) fn request_permits(&self) -> &Semaphore {
        &self.0.request_permits
    }

    /// Samples traffic and groups at the start of every slot, and frees unused caches. Never returns.
    pub async fn run_sampler(self) {
        // The loops are separate, so that a slow pass over the groups does not delay the traffic samples.
        tokio::join!(self.run_traffic_sampler(), self.run_group_sampler());
    }

    async fn run_traffic_sampler(&self) {
        loop {
            self.0.clock.wait_for_next_time_slot().await;
            let stats = self.clone();
            drop(tokio::task::spawn_blocking(move || stats.sample_traffic_and_prune()).await);
        }
    }

    async fn run_group_sampler(&self) {
        loop {
            self.0.clock.wait_for_next_time_slot().await;
            if self.admin().is_ready() {
                self.group_stats().await;
            }
        }
    }

    fn sample_traffic_and_prune(&self) {
        let mut history = self.sample_traffic(0);
        if time_slot_at(history.last_sampled_at_ms()).is_multiple_of(TIME_SLOTS_BETWEEN_PRUNES) {
            let catalog = self.admin().catalog().state();
            history.prune(|stream| catalog.stream(stream).is_some());
        }
        drop(history);
        self.0.stream_sizes.drop_if_stale();
        self.0.tenant_caches.evict();
    }

    /// Locks the history of streams, after taking a sample if the last one is at least `max_age_ms` old.
    fn sample_traffic(&self, max_age_ms: u64) -> MutexGuard<'_, StreamHistory> {
        let mut history = self.0.stream_history.lock();
        let now_ms = self.0.clock.now_ms();
        if now_ms >= history.last_sampled_at_ms() + max_age_ms {
            history.record(now_ms, &self.admin().gateway().stream_counter_table().take_traffic_sample());
        }
        history
    }

    async fn group_stats(&self) -> Option<Arc<Vec<v1::NodeGroupStats>>> {
        self.0.group_stats.clone().get(Box::pin(self.clone().sample_groups())).await
    }

    async fn sample_groups(self) -> Option<(Vec<v1::NodeGroupStats>, Duration)> {
        let started_at = Instant::now();
        let mut sampler = self.0.group_sampler.lock().await;
        let groups = sampler.sample(self.admin().groups()).boxed().await;
        drop(sampler);
        let record = move || {
            self.0.group_history.lock().record(self.0.clock.now_ms(), &groups);
            let catalog = self.admin().catalog().state();
            let streams = groups.iter().filter_map(|group| catalog.stream(StreamId(group.stream_id)));
            let partitions = streams.map(|stream| stream.settings.partitions).fold(0, u32::saturating_add);
            (groups, group_scan_result_ttl(started_at.elapsed(), partitions))
        };
        tokio::task::spawn_blocking(record).await.ok()
    }

    /// Sums each stream's size over the shards and mirrors that this node leads. Each shard has one leader per region,
    /// so the sums of a region's nodes add up to one copy of the stream.
    async fn scan_stream_sizes(self) -> Option<(StreamSizes, Duration)> {
        let (started_at, host) = (Instant::now(), self.admin().shard_host().clone());
        let scan = move || {
            let shards =
                host.all_shards().into_iter().filter(|shard| shard.progress().leader_epoch.is_some());
            let led_shards: BTreeSet<ShardId> = shards.map(|shard| shard.id).collect();
            let mut lanes = host.reader().all_lanes()?;
            lanes.retain(|(_, state)| led_shards.contains(&state.shard));
            let appended = appended_bytes_24h(self.admin().reads(), &lanes)?;
            let mut sizes: StreamSizes =
                appended.into_iter().map(|(stream, bytes)| (stream, (0, 0, bytes))).collect();
            let (catalog, region) = (self.admin().catalog().state(), host.local_origin().region);
            for (lane, state) in lanes {
                let (start, bytes) = retained_range(&state, catalog.tiers().lane(lane, region));
                let offsets = state.end_offset.count_since(start);
                if offsets > 0 && lane.partition != ORDER_PARTITION {
                    let size = sizes.entry(lane.stream).or_default();
                    size.0 += bytes;
                    size.1 += offsets;
                }
            }
            Ok(sizes)
        };
        let result = run_blocking(scan).await;
        let sizes =
            result.inspect_err(|error| tracing::debug!(%error, "failed to read the sizes of streams"));
        Some((sizes.ok()?, scan_result_ttl(started_at.elapsed())))
    }

    fn wall_clock_offset_ms(&self) -> i64 {
        wall_clock_offset_ms(self.admin().clock().now().0, self.0.clock.now_ms())
    }

    /// Returns this node's statistics for a tenant in one message, which may exceed the size limit of a response.
    pub(crate) async fn read_stats(&self, tenant: TenantId) -> Result<v1::ReadStatsResponse, ApiError> {
        self.admin().check_serves_reads()?;
        let sizes = self.0.stream_sizes.clone().get(Box::pin(self.clone().scan_stream_sizes()));
        let (Some(sizes), Some(groups)) = tokio::join!(sizes, self.group_stats()) else {
            return Err(unavailable_error());
        };
        let stats = self.clone();
        run_blocking(move || Ok(stats.tenant_report(tenant, &sizes, &groups))).await
    }

    fn tenant_report(
        &self,
        tenant: TenantId,
        sizes: &StreamSizes,
        groups: &[v1::NodeGroupStats],
    ) -> v1::ReadStatsResponse {
        let catalog = self.admin().catalog().state();
        let history = self.sample_traffic(MAX_TRAFFIC_SAMPLE_AGE_MS);
        let mut streams = Vec::new();
        for (_, id) in catalog.stream_names(tenant, None) {
            let (size, summary) = (sizes.get(&id).copied(), history.rates_and_daily_bytes(id));
            if size.is_none() && summary.is_none() {
                continue;
            }
            let (size_bytes, size_events, appended_bytes) = size.unwrap_or_default();
            let ([write_events, write_bytes, read_events, read_bytes], written_bytes_24h) =
                summary.unwrap_or_default();
            streams.push(v1::NodeStreamStats {
                stream_id: id.0,
                size_bytes,
                size_events,
                write_events,
                write_bytes,
                read_events,
                read_bytes,
                written_bytes_24h,
                appended_bytes_24h: appended_bytes,
            });
        }
        drop(history);
        let groups = groups.iter().filter(|group| {
            catalog.stream(StreamId(group.stream_id)).is_some_and(|row| row.tenant == tenant)
        });
        v1::ReadStatsResponse {
            history_since_ms: self.0.clock.started_at_ms.saturating_add_signed(self.wall_clock_offset_ms()),
            streams,
            groups: groups.cloned().collect(),
        }
    }

    /// Returns this node's history of the requested streams and groups.
    pub(crate) async fn read_history(
        &self,
        request: v1::ReadHistoryRequest,
    ) -> Result<v1::ReadHistoryResponse, ApiError> {
        let stats = self.clone();
        run_blocking(move || Ok(stats.export_history(&request))).await
    }

    fn export_history(&self, request: &v1::ReadHistoryRequest) -> v1::ReadHistoryResponse {
        let offset_ms = self.wall_clock_offset_ms();
        let since_ms = request.since_ms.saturating_add_signed(-offset_ms);
        let to_wall_clock = |mut series: v1::NodeSeries| {
            for at_ms in &mut series.at_ms {
                *at_ms = at_ms.saturating_add_signed(offset_ms);
            }
            series
        };
        let history = self.sample_traffic(MAX_TRAFFIC_SAMPLE_AGE_MS);
        let streams = request
            .stream_ids
            .iter()
            .map(|id| to_wall_clock(history.export(StreamId(*id), since_ms)))
            .collect();
        drop(history);
        let history = self.0.group_history.lock();
        let groups = request.groups.iter().map(|key| to_wall_clock(history.export(key, since_ms))).collect();
        let history_since_ms = self.0.clock.started_at_ms.saturating_add_signed(offset_ms);
        v1::ReadHistoryResponse { history_since_ms, streams, groups }
    }
}

fn scan_result_ttl(duration: Duration) -> Duration {
    (duration * SCAN_RESULT_TTL_MULTIPLIER).clamp(MIN_TTL, MAX_SCAN_RESULT_TTL)
}

/// Returns how long the result of a scan of the groups stays valid. The limit depends on `partitions`, so that a small
/// scan that was slow only because it waited, for example for an unreachable node, does not freeze the reported lag for
/// minutes.
fn group_scan_result_ttl(duration: Duration, partitions: u32) -> Duration {
    scan_result_ttl(duration).min(BASE_GROUP_STATS_TTL + GROUP_STATS_TTL_PER_PARTITION * partitions)
}

pub(crate) fn unavailable_error() -> ApiError {
    ApiError::new(
        Reason::NotReady,
        "this node cannot read its statistics at the moment; try again, or use another node",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_pass_over_groups_is_reused_for_long_only_if_it_is_large() {
        let ttl_seconds = |duration_ms: u64, partitions: u32| {
            group_scan_result_ttl(Duration::from_millis(duration_ms), partitions).as_secs()
        };
        assert_eq!(ttl_seconds(1, 50), 2);
        assert_eq!(ttl_seconds(6_000, 50), 6);
        assert_eq!(ttl_seconds(6_000, 100_000), 120);
        assert_eq!(ttl_seconds(60_000, u32::MAX), 300);
    }

    #[test]
    fn history_follows_clock_jumps_in_whole_slots() {
        let offsets =
            [1_000_003, 999_997, 1_064_000, 936_000].map(|wall_ms| wall_clock_offset_ms(wall_ms, 1_000_000));
        assert_eq!(offsets, [0, 0, 60_000, -60_000]);
    }
}
