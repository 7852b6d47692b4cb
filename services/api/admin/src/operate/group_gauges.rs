//! Exports consumer lag as metrics, for the consumer groups and work queues that this node coordinates and has in
//! memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use meridian_coordination::stored::GroupId;
use meridian_coordination::subscription::OriginFilter;
use meridian_metadata::catalog::StreamRow;
use meridian_types::{Cursor, Timestamp};
use meridian_wire::v1::ask_group_request::Ask;
use meridian_wire::v1::{GetGroupRequest, QueueCounts};
use tokio::time::{Instant, timeout_at};

use crate::admin::Admin;
use meridian_gateway::gateway::stream_counts::qualified_stream_name;
use meridian_groups::lag::{lag_origins, queue_lag};
use meridian_groups::queue::schedule::inspect_lanes_of;
use meridian_groups::runtime::coordinator::{Coordinator, GroupCell};
use meridian_transport::metrics::{Metrics, StreamGroupLabel};

/// Maximum number of consumer groups and queues for which metrics are exported.
const MAX_EXPORTED_GROUPS: usize = 100;
/// Maximum number of groups whose lag is computed concurrently.
const MAX_CONCURRENT_LAG_LOOKUPS: usize = 16;
/// Timeout for computing group lag. A slower group's lag is omitted, so that the metrics scrape does not time out.
const LAG_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a scrape waits for [`refresh_group`]. A later result appears in the next scrape.
const GROUP_REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

/// A group's position at the time when the metrics are scraped.
struct GroupSnapshot {
    label: StreamGroupLabel,
    stream: Arc<StreamRow>,
    cursor: Cursor,
    origins: OriginFilter,
    /// For a work queue: the number of finished (settled) events after the queue's cursor, and the number of events in
    /// each state.
    settled_and_queue_counts: Option<(u64, QueueCounts)>,
}

/// The exported values of a group.
struct GroupMetrics {
    stream_group_label: StreamGroupLabel,
    /// The number of unprocessed events, and the age of the oldest such event in milliseconds. `None` if the lag is
    /// unknown.
    lag_events_and_age_ms: Option<(u64, u64)>,
    queue_counts: Option<QueueCounts>,
}

/// Sets the gauges of groups and queues.
pub(super) async fn update_group_gauges(admin: &Admin) {
    let group_cells = oldest_groups(admin);
    let mut refresh_tasks = Vec::new();
    for (coordinator, id, cell) in &group_cells {
        let refresh_future = refresh_group(admin.clone(), coordinator.clone(), id.clone(), cell.clone());
        refresh_tasks.push(tokio::spawn(refresh_future));
    }
    let _ = tokio::time::timeout(GROUP_REFRESH_TIMEOUT, join_all(refresh_tasks)).await;
    let snapshots: Vec<GroupSnapshot> =
        group_cells.iter().filter_map(|(_, id, cell)| snapshot_group(admin, id, cell)).collect();
    let deadline = Instant::now() + LAG_QUERY_TIMEOUT;
    let lookups = futures::stream::iter(snapshots).map(|snapshots| async move {
        let GroupSnapshot { label: stream_group_label, stream, cursor, origins, settled_and_queue_counts } =
            snapshots;
        let lag = timeout_at(deadline, admin.groups().group_lag(&stream, &cursor, &origins)).await;
        let lag = lag.ok().and_then(Result::ok).map(|(_, lag)| {
            let lag = settled_and_queue_counts.map_or(lag, |(settled_events, counts)| {
                queue_lag(lag, settled_events, counts.redriven + counts.due)
            });
            (lag.events, lag.oldest_ms)
        });
        GroupMetrics {
            stream_group_label,
            lag_events_and_age_ms: lag,
            queue_counts: settled_and_queue_counts.map(|(_, counts)| counts),
        }
    });
    let groups: Vec<GroupMetrics> = lookups.buffer_unordered(MAX_CONCURRENT_LAG_LOOKUPS).collect().await;
    set_group_gauges(admin.metrics(), &groups);
}

/// Refreshes a group's state, so that its metrics reflect deleted events or a takeover by another region even while the
/// members are idle.
async fn refresh_group(admin: Admin, coordinator: Arc<Coordinator>, id: GroupId, cell: Arc<GroupCell>) {
    let is_global =
        cell.lock().is_some_and(|state| state.group.as_ref().is_some_and(|group| group.is_global));
    if is_global
        && admin
            .groups()
            .call_coordinator(&id, Vec::new(), Ask::Get(GetGroupRequest::default()))
            .await
            .is_err()
    {
        return;
    }
    admin.groups().refresh_first_retained_offsets(&cell).await;
    Box::pin(admin.groups().skip_markers_and_aborted_events(&coordinator, &id, &cell)).await;
    inspect_lanes_of(admin.groups(), coordinator, id, cell);
}

/// Returns the `MAX_EXPORTED_GROUPS` oldest groups, so that a new group never displaces one whose metrics are exported.
fn oldest_groups(admin: &Admin) -> Vec<(Arc<Coordinator>, GroupId, Arc<GroupCell>)> {
    let mut groups_by_age: BTreeMap<(Timestamp, GroupId), _> = BTreeMap::new();
    for coordinator in admin.groups().coordinators().all() {
        groups_by_age.extend(coordinator.group_cells().into_iter().filter_map(|(id, cell)| {
            let created_at = cell.state.get()?.lock().group.as_ref()?.created_at;
            Some(((created_at, id.clone()), (coordinator.clone(), id, cell)))
        }));
    }
    groups_by_age.into_values().take(MAX_EXPORTED_GROUPS).collect()
}

fn snapshot_group(admin: &Admin, id: &GroupId, cell: &GroupCell) -> Option<GroupSnapshot> {
    let catalog = admin.catalog().state();
    let stream = catalog.stream(id.stream)?.clone();
    let label =
        StreamGroupLabel { stream: qualified_stream_name(&catalog, id.stream), group: id.name.clone() };
    // Taking the lock also keeps the group from being evicted from memory. That matters if all members have died: the
    // group then gets no requests, but its lag must still be exported.
    let state = cell.lock()?;
    let origins = lag_origins(&catalog, state.group.as_ref()?);
    let Some(queue_state) = &state.queue_state else {
        let cursor = state.group.as_ref()?.resume_cursor(|_| true);
        return Some(GroupSnapshot { label, stream, cursor, origins, settled_and_queue_counts: None });
    };
    let settled_events = queue_state.queue.settled_counts_after_cursor(&origins).into_values().sum();
    let counts = queue_state.queue.counts(|stream| catalog.is_stream_deleted(stream));
    Some(GroupSnapshot {
        label,
        stream,
        cursor: queue_state.queue.settled_cursor(),
        origins,
        settled_and_queue_counts: Some((settled_events, counts)),
    })
}

fn set_group_gauges(metrics: &Metrics, groups: &[GroupMetrics]) {
    let known_lags =
        || groups.iter().filter_map(|group| Some((&group.stream_group_label, group.lag_events_and_age_ms?)));
    metrics
        .group_lag_events
        .replace_series(known_lags().map(|(label, (events, _))| (label.clone(), events)).collect());
    let ms_to_seconds = |ms| Duration::from_millis(ms).as_secs_f64();
    metrics
        .group_lag_seconds
        .replace_series(known_lags().map(|(label, (_, age))| (label.clone(), ms_to_seconds(age))).collect());
    let build_queue_series = |count: fn(&QueueCounts) -> u64| -> Vec<(StreamGroupLabel, u64)> {
        let queues =
            groups.iter().filter_map(|group| Some((&group.stream_group_label, group.queue_counts.as_ref()?)));
        queues.map(|(label, counts)| (label.clone(), count(counts))).collect()
    };
    metrics.queue_leased_events.replace_series(build_queue_series(|counts| counts.leased));
    metrics.queue_delayed_events.replace_series(build_queue_series(|counts| counts.delayed));
    metrics.queue_scheduled_events.replace_series(build_queue_series(|counts| counts.scheduled));
    metrics.queue_dead_events.replace_series(build_queue_series(|counts| counts.dead));
    metrics.queue_lost_events.replace_series(build_queue_series(|counts| counts.dropped + counts.lost));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_lag_and_deleted_groups_have_no_series() {
        let metrics = Metrics::default();
        let group = |name: &str, lag_events_and_age_ms, queue_counts| {
            let stream_group_label = StreamGroupLabel { stream: "orders".into(), group: name.into() };
            GroupMetrics { stream_group_label, lag_events_and_age_ms, queue_counts }
        };
        let export_gauge_lines = |groups: &[GroupMetrics]| -> Vec<String> {
            set_group_gauges(&metrics, groups);
            let is_group_metric =
                |line: &&str| line.starts_with("meridian_group_") || line.starts_with("meridian_queue_");
            metrics.encode().lines().filter(is_group_metric).map(str::to_owned).collect()
        };
        let counts = QueueCounts {
            leased: 2,
            delayed: 3,
            scheduled: 8,
            dead: 5,
            dropped: 4,
            lost: 2,
            ..QueueCounts::default()
        };
        assert_eq!(
            export_gauge_lines(&[
                group("billing", Some((7, 2_500)), None),
                group("mails", None, Some(counts))
            ]),
            [
                "meridian_group_lag_events{stream=\"orders\",group=\"billing\"} 7",
                "meridian_group_lag_seconds{stream=\"orders\",group=\"billing\"} 2.5",
                "meridian_queue_leased_events{stream=\"orders\",group=\"mails\"} 2",
                "meridian_queue_delayed_events{stream=\"orders\",group=\"mails\"} 3",
                "meridian_queue_scheduled_events{stream=\"orders\",group=\"mails\"} 8",
                "meridian_queue_dead_events{stream=\"orders\",group=\"mails\"} 5",
                "meridian_queue_lost_events{stream=\"orders\",group=\"mails\"} 6",
            ]
        );
        assert!(export_gauge_lines(&[]).is_empty(), "all were deleted");
    }
}
