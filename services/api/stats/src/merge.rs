//! Merges the stream and group statistics that each node reports into the statistics of one tenant.

use std::collections::HashMap;

use meridian_types::{RegionId, StreamId, StreamName};
use meridian_wire::v1;

/// A stream's statistics in the whole cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct StreamTotals {
    pub size_bytes: u64,
    pub stored_event_count: u64,
    pub write_rate: v1::Rate,
    pub read_rate: v1::Rate,
    pub written_bytes_24h: u64,
}

#[derive(Debug)]
pub struct GroupStatsRow {
    pub stream: StreamId,
    pub name: StreamName,
    /// The region in which the group is active.
    pub region: RegionId,
    pub stats: v1::GroupStats,
}

impl GroupStatsRow {
    pub fn is_global(&self) -> bool {
        self.stats.scope() == v1::GroupScope::Global
    }

    pub fn lag_events(&self) -> Option<u64> {
        self.stats.lag.as_ref().map(|lag| lag.events)
    }
}

/// Sums the traffic of all nodes. The size is that of the region that retains the most bytes.
///
/// The bytes written in 24 hours are the larger of two sums. The logs' sum is too low for a day after an upgrade or a
/// replica's move, and the gateways' sum after a restart.
pub fn merge_streams(reports: &[(RegionId, v1::ReadStatsResponse)]) -> HashMap<StreamId, StreamTotals> {
    let mut regions: Vec<RegionId> = reports.iter().map(|(region, _)| *region).collect();
    regions.sort_unstable();
    regions.dedup();
    let mut streams: HashMap<StreamId, StreamTotals> = HashMap::new();
    let mut daily_bytes: HashMap<u64, (u64, u64)> = HashMap::new();
    for region in regions {
        let mut region_sizes: HashMap<u64, (u64, u64)> = HashMap::new();
        let region_reports = reports.iter().filter(|(reporting_region, _)| *reporting_region == region);
        for part in region_reports.flat_map(|(_, report)| &report.streams) {
            let size = region_sizes.entry(part.stream_id).or_default();
            *size = (size.0.saturating_add(part.size_bytes), size.1.saturating_add(part.size_events));
            let totals = streams.entry(StreamId(part.stream_id)).or_default();
            (totals.size_bytes, totals.stored_event_count) =
                (*size).max((totals.size_bytes, totals.stored_event_count));
            totals.write_rate.events += f64::from(part.write_events);
            totals.write_rate.bytes += f64::from(part.write_bytes);
            totals.read_rate.events += f64::from(part.read_events);
            totals.read_rate.bytes += f64::from(part.read_bytes);
            let (published, appended) = daily_bytes.entry(part.stream_id).or_default();
            *published = published.saturating_add(part.written_bytes_24h);
            *appended = appended.saturating_add(part.appended_bytes_24h);
            totals.written_bytes_24h = (*published).max(*appended);
        }
    }
    streams
}

/// Returns one row for each global group, and one per region for each regional group.
///
/// If several reports list a group, the highest term wins for a global group. Next, a coordinator's sample wins over
/// figures read from the log, which have no health. Finally, the later sample wins.
pub fn merge_groups(reports: Vec<(RegionId, v1::ReadStatsResponse)>) -> Vec<GroupStatsRow> {
    let mut candidates = Vec::new();
    for (region, report) in reports {
        for group in report.groups {
            let Some(stats) = group.stats else { continue };
            let Ok(name) = StreamName::new(stats.group.as_str()) else { continue };
            let row = GroupStatsRow { stream: StreamId(group.stream_id), name, region, stats };
            let has_health = row.stats.health() != v1::GroupHealth::Unspecified;
            let precedence = (row.is_global().then_some(group.term), has_health, group.sampled_at_ms);
            candidates.push((precedence, row));
        }
    }
    candidates.sort_unstable_by(|(a_precedence, a), (b_precedence, b)| {
        group_identity(a).cmp(&group_identity(b)).then_with(|| b_precedence.cmp(a_precedence))
    });
    candidates.dedup_by(|later, earlier| group_identity(&later.1) == group_identity(&earlier.1));
    candidates.into_iter().map(|(_, row)| row).collect()
}

fn group_identity(row: &GroupStatsRow) -> (StreamId, &StreamName, Option<RegionId>) {
    (row.stream, &row.name, (!row.is_global()).then_some(row.region))
}

#[cfg(test)]
mod tests {
    use v1::GroupHealth::{Stable, Stalled, Unspecified};
    use v1::GroupScope::{Global, Region};

    use super::*;

    #[test]
    fn size_is_that_of_the_largest_region_and_traffic_is_summed() {
        let report = |region, size_bytes, size_events| {
            let stream = v1::NodeStreamStats {
                stream_id: 1,
                size_bytes,
                size_events,
                write_events: 1.0,
                read_bytes: 2.0,
                written_bytes_24h: 5,
                ..Default::default()
            };
            (RegionId(region), v1::ReadStatsResponse { streams: vec![stream], ..Default::default() })
        };
        let streams = merge_streams(&[report(1, 60, 1), report(2, 100, 9), report(1, 70, 2)]);
        let expected = StreamTotals {
            size_bytes: 130,
            stored_event_count: 3,
            write_rate: v1::Rate { events: 3.0, bytes: 0.0 },
            read_rate: v1::Rate { events: 0.0, bytes: 6.0 },
            written_bytes_24h: 15,
        };
        assert_eq!(streams[&StreamId(1)], expected);
    }

    #[test]
    fn lists_global_group_once_and_regional_group_once_per_region() {
        let report =
            |region, name: &str, scope: v1::GroupScope, health: v1::GroupHealth, term, sampled_at_ms| {
                let stats = v1::GroupStats {
                    group: name.into(),
                    scope: scope.into(),
                    health: health.into(),
                    ..Default::default()
                };
                let group = v1::NodeGroupStats { stream_id: 1, stats: Some(stats), term, sampled_at_ms };
                (RegionId(region), v1::ReadStatsResponse { groups: vec![group], ..Default::default() })
            };
        let rows = merge_groups(vec![
            report(1, "global", Global, Stable, 1, 9),
            report(2, "global", Global, Unspecified, 2, 1),
            report(1, "regional", Region, Stalled, 1, 1),
            report(1, "regional", Region, Stable, 1, 2),
            report(1, "regional", Region, Unspecified, 2, 3),
            report(2, "regional", Region, Unspecified, 1, 3),
        ]);
        let rows: Vec<_> =
            rows.iter().map(|row| (row.name.as_str(), row.region.0, row.stats.health())).collect();
        assert_eq!(rows, [("global", 2, Unspecified), ("regional", 1, Stable), ("regional", 2, Unspecified)]);
    }
}
