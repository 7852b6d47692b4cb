//! Filters, sorts and pages a tenant's streams and groups for one caller. Rows are visible under the same permissions
//! as in `ListStreams` and `ListGroups`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use meridian_access::Resource;
use meridian_admin::stream_message::stream_to_wire;
use meridian_admin::streams::stream_service::contains_ignore_case;
use meridian_gateway::Gateway;
use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_reads::residency::stores_stream;
use meridian_types::{RegionId, StreamId, StreamName, TenantId, TenantName};
use meridian_wire::v1;
use meridian_wire::v1::list_group_stats_request::{Kind, Sort as GroupSort};
use meridian_wire::v1::list_stream_stats_request::Sort as StreamSort;

use crate::merge::{GroupStatsRow, StreamTotals};
use crate::paging::PageRequest;
use crate::tenant_cache::TenantStats;

/// A validated `ListStreamStatsRequest`.
pub struct StreamQuery {
    pub name: Option<StreamName>,
    pub name_contains: String,
    pub sort: StreamSort,
    pub descending: bool,
    pub page: PageRequest,
}

/// A validated `ListGroupStatsRequest`.
pub struct GroupQuery {
    pub stream: Option<StreamId>,
    pub name_contains: String,
    pub region: Option<RegionId>,
    pub kind: Kind,
    pub health: Option<v1::GroupHealth>,
    pub sort: GroupSort,
    pub descending: bool,
    pub page: PageRequest,
}

/// Identifies the history of a group.
pub struct GroupHistoryLocator {
    pub key: v1::GroupKey,
    /// The region whose nodes have the history. `None` for a global group, which may have been active anywhere.
    pub region: Option<RegionId>,
}

/// One caller's view of a tenant's statistics.
pub struct StatsListing {
    /// The gateway that acts on behalf of the caller.
    pub gateway: Gateway,
    pub catalog: Arc<Catalog>,
    pub tenant: TenantId,
    pub tenant_name: TenantName,
    pub stats: Arc<TenantStats>,
}

type VisibleGroup<'a> = (&'a GroupStatsRow, &'a StreamRow);

impl StatsListing {
    fn visible_groups(&self, only_stream: Option<StreamId>) -> Vec<VisibleGroup<'_>> {
        let groups = self.stats.groups.iter().filter(|group| only_stream.is_none_or(|id| id == group.stream));
        let visible_groups = groups.filter_map(|group| {
            let stream = self.catalog.stream(group.stream).map(Arc::as_ref)?;
            let resource =
                Resource::ConsumerGroup(self.tenant_name.clone(), stream.name.clone(), group.name.clone());
            // Hide a group whose region no longer stores its stream, because the region has lost that group.
            let exists = stream.tenant == self.tenant && stores_stream(&self.catalog, group.region, stream);
            (exists && self.gateway.can_see(&resource)).then_some((group, stream))
        });
        visible_groups.collect()
    }

    fn group_to_wire(&self, (group, stream): VisibleGroup<'_>) -> v1::GroupStats {
        let stream = v1::StreamRef { tenant: self.tenant_name.to_string(), stream: stream.name.to_string() };
        v1::GroupStats { stream: Some(stream), ..group.stats.clone() }
    }

    /// Returns a page of streams without their trends.
    pub fn streams(&self, query: &StreamQuery) -> v1::ListStreamStatsResponse {
        // For each stream, the number of visible groups and the one that is furthest behind.
        let mut groups_by_stream: HashMap<StreamId, (u32, &GroupStatsRow)> = HashMap::new();
        for (group, _) in self.visible_groups(None) {
            let (count, worst) = groups_by_stream.entry(group.stream).or_insert((0, group));
            *count += 1;
            if group.lag_events() > worst.lag_events() {
                *worst = group;
            }
        }
        let totals_of = |stream: &StreamRow| self.stats.streams.get(&stream.id).copied().unwrap_or_default();
        let can_see_all = self.gateway.can_see(&Resource::Tenant(self.tenant_name.clone()));
        // The sort key, the position in name order, and the stream.
        let mut rows: Vec<(u64, usize, &StreamRow)> = Vec::new();
        for (name, id) in self.catalog.stream_names(self.tenant, None) {
            let is_listed = query.name.as_ref().is_none_or(|exact_name| exact_name == name)
                && contains_ignore_case(name.as_str(), &query.name_contains)
                && (can_see_all || self.gateway.can_see_stream(&self.tenant_name, name));
            if is_listed && let Some(stream) = self.catalog.stream(id) {
                let (stream, position) = (&**stream, rows.len());
                let lag = groups_by_stream.get(&id).and_then(|(_, worst)| worst.lag_events());
                let key =
                    stream_sort_key(query.sort, stream, &totals_of(stream), lag).unwrap_or(position as u64);
                rows.push((if query.descending { !key } else { key }, position, stream));
            }
        }
        let total = rows.len();
        let page = query.page.select_page_rows(&mut rows, |a, b| (a.0, a.1).cmp(&(b.0, b.1)));
        let messages = page.iter().map(|&(_, _, stream)| {
            let (totals, groups) = (totals_of(stream), groups_by_stream.get(&stream.id).copied());
            v1::StreamStats {
                stream: Some(stream_to_wire(&self.catalog, self.tenant_name.as_str(), stream)),
                size_bytes: totals.size_bytes,
                size_events: totals.stored_event_count,
                write_rate: Some(totals.write_rate),
                read_rate: Some(totals.read_rate),
                written_bytes_24h: totals.written_bytes_24h,
                write_trend: Vec::new(),
                worst_lag: groups.map(|(_, worst)| self.group_to_wire((worst, stream))),
                groups: groups.map_or(0, |(count, _)| count),
            }
        });
        let (streams, next_page_token) = query.page.fill_page(messages, total);
        let coverage = Some(self.stats.coverage.clone());
        v1::ListStreamStatsResponse { streams, next_page_token, total: total as u64, coverage }
    }

    /// Returns a page of groups without their trends, and the source of each row's history.
    pub fn groups(&self, query: &GroupQuery) -> (v1::ListGroupStatsResponse, Vec<GroupHistoryLocator>) {
        let mut rows = self.visible_groups(query.stream);
        rows.retain(|(group, stream)| {
            let kind = if group.stats.queue_counts.is_some() { Kind::Queue } else { Kind::Group };
            let names = [group.name.as_str(), stream.name.as_str()];
            (query.kind == Kind::Unspecified || query.kind == kind)
                && query.region.is_none_or(|region| region == group.region)
                && names.iter().any(|name| contains_ignore_case(name, &query.name_contains))
        });
        let mut health_counts: BTreeMap<i32, u64> = BTreeMap::new();
        for (group, _) in &rows {
            *health_counts.entry(group.stats.health).or_default() += 1;
        }
        rows.retain(|(group, _)| query.health.is_none_or(|health| health == group.stats.health()));
        let total = rows.len();
        let page = query
            .page
            .select_page_rows(&mut rows, |a, b| compare_groups(query.sort, query.descending, *a, *b));
        let (groups, next_page_token) =
            query.page.fill_page(page.iter().map(|row| self.group_to_wire(*row)), total);
        let sources = page.iter().take(groups.len()).map(|(group, _)| GroupHistoryLocator {
            key: v1::GroupKey { stream_id: group.stream.0, group: group.name.to_string() },
            region: (!group.is_global()).then_some(group.region),
        });
        let sources = sources.collect();
        let health_counts =
            health_counts.into_iter().map(|(health, groups)| v1::GroupHealthCount { health, groups });
        let response = v1::ListGroupStatsResponse {
            groups,
            next_page_token,
            total: total as u64,
            health_counts: health_counts.collect(),
            coverage: Some(self.stats.coverage.clone()),
        };
        (response, sources)
    }
}

/// Returns a stream's numeric sort key, or `None` if streams are sorted by name.
fn stream_sort_key(
    sort: StreamSort,
    stream: &StreamRow,
    totals: &StreamTotals,
    lag: Option<u64>,
) -> Option<u64> {
    Some(match sort {
        StreamSort::Unspecified => return None,
        StreamSort::Size => totals.size_bytes,
        // The bits of a non-negative float have the same order as its value.
        StreamSort::WriteRate => totals.write_rate.bytes.to_bits(),
        StreamSort::ReadRate => totals.read_rate.bytes.to_bits(),
        StreamSort::Growth => totals.written_bytes_24h,
        // A stream without groups comes before one whose groups have caught up.
        StreamSort::Lag => lag.map_or(0, |events| events.saturating_add(1)),
        StreamSort::Partitions => u64::from(stream.settings.partitions),
        StreamSort::Created => stream.created_at.0,
        StreamSort::Retention => stream.settings.retention_ms.unwrap_or(u64::MAX),
    })
}

/// Orders groups by the sort key, and breaks ties in ascending order of name, stream and region.
fn compare_groups(sort: GroupSort, descending: bool, a: VisibleGroup<'_>, b: VisibleGroup<'_>) -> Ordering {
    let order = group_sort_key(sort, a).cmp(&group_sort_key(sort, b));
    (if descending { order.reverse() } else { order }).then_with(|| {
        (&a.0.name, &a.1.name, &a.0.stats.region).cmp(&(&b.0.name, &b.1.name, &b.0.stats.region))
    })
}

/// Returns a group's sort key, which is a string or a number depending on `sort`. An unknown number sorts first.
fn group_sort_key(sort: GroupSort, (group, stream): VisibleGroup<'_>) -> (&str, Option<u64>) {
    let stats = &group.stats;
    match sort {
        GroupSort::Unspecified => (group.name.as_str(), None),
        GroupSort::Stream => (stream.name.as_str(), None),
        GroupSort::Region => (stats.region.as_str(), None),
        GroupSort::Health => ("", Some(health_severity(stats.health()))),
        GroupSort::Members => ("", Some(u64::from(stats.members))),
        GroupSort::LagEvents => ("", group.lag_events()),
        GroupSort::LagAge => ("", stats.lag.as_ref().map(|lag| lag.oldest_ms)),
        GroupSort::DeadLetters => ("", stats.queue_counts.as_ref().map(|counts| counts.dead)),
        GroupSort::Committed => ("", Some(stats.committed_ms)),
    }
}

fn health_severity(health: v1::GroupHealth) -> u64 {
    match health {
        v1::GroupHealth::Stable => 0,
        v1::GroupHealth::Empty => 1,
        v1::GroupHealth::Rebalancing => 2,
        v1::GroupHealth::Unspecified => 3,
        v1::GroupHealth::Stalled => 4,
    }
}
