//! Formats the output of `meridian group show`: the members and the position of each partition.

use std::collections::BTreeMap;
use std::time::Duration;

use meridian_ingest::event_json::RegionNames;
use meridian_sdk::v1::{Group, GroupMember, ScheduledEvent};
use meridian_terminal::colour::Severity;
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, timestamp};
use meridian_types::{Cursor, Lane, Origin};
use serde::Serialize;

use super::group_scope_name;
use super::lag::ConsumerLag;
use super::queue::{QueueDetails, ScheduledEventRow};

/// Length of the member ID prefix that is shown, enough to distinguish random IDs.
const SHORT_MEMBER_ID_LEN: usize = 8;

/// A group as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct GroupDetails {
    stream: String,
    tenant: String,
    group: String,
    scope: &'static str,
    active_region: String,
    deletion_protection: bool,
    majority_lease: bool,
    /// `None` if the group receives all events.
    filter: Option<String>,
    created_at_ms: u64,
    /// Time of the group's last offset commit, in Unix milliseconds. `None` if it has never committed.
    committed_at_ms: Option<u64>,
    lag: ConsumerLag,
    /// Queue counts and settings. `None` unless the group is a work queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    queue: Option<QueueDetails>,
    members: Vec<GroupMemberRow>,
    partitions: Vec<GroupPartitionRow>,
    /// The group's position. Pass it to `consume --from` to read the unprocessed events.
    cursor: Option<String>,
    /// Whether `group create` created the group. `None` for other commands.
    #[serde(rename = "created", skip_serializing_if = "Option::is_none")]
    pub was_created: Option<bool>,
}

#[derive(Debug, Serialize)]
struct GroupMemberRow {
    #[serde(rename = "member")]
    member_id: String,
    #[serde(rename = "instance", skip_serializing_if = "String::is_empty")]
    instance_id: String,
    host: String,
    /// Time since the member's last heartbeat.
    #[serde(rename = "silent_ms")]
    ms_since_heartbeat: u64,
    partitions: Vec<u32>,
}

#[derive(Debug, Serialize)]
struct GroupPartitionRow {
    partition: u32,
    /// ID of the member that owns the partition. `None` if the partition is unassigned.
    #[serde(rename = "member")]
    member_id: Option<String>,
    lag: ConsumerLag,
    /// The group's next offset to read in this partition, by origin region.
    #[serde(rename = "next")]
    next_offset_by_origin: BTreeMap<String, u64>,
}

impl GroupDetails {
    /// Builds the view from a node's response, using `regions` for region names.
    pub fn new(group: Group, regions: &RegionNames) -> Self {
        let stream = group.stream.unwrap_or_default();
        let cursor = Cursor::from_bytes(&group.cursor).ok();
        let mut assignments: BTreeMap<String, Vec<u32>> = BTreeMap::new();
        let mut partitions = Vec::with_capacity(group.partitions.len());
        for row in group.partitions {
            let member = Some(row.member).filter(|member| !member.is_empty());
            if let Some(member) = &member {
                assignments.entry(member.clone()).or_default().push(row.partition);
            }
            let lanes = cursor.iter().flat_map(Cursor::lanes);
            let partition_lanes = lanes.filter(|(lane, _)| lane.partition.0 == row.partition);
            let next =
                partition_lanes.map(|(lane, next)| (origin_name(lane.origin, regions), next.0)).collect();
            partitions.push(GroupPartitionRow {
                partition: row.partition,
                member_id: member,
                lag: row.lag.into(),
                next_offset_by_origin: next,
            });
        }
        let to_member_view = |row: GroupMember| GroupMemberRow {
            partitions: assignments.remove(&row.member).unwrap_or_default(),
            member_id: row.member,
            instance_id: row.instance,
            host: row.host,
            ms_since_heartbeat: row.silent_ms,
        };
        Self {
            stream: stream.stream,
            tenant: stream.tenant,
            group: group.group,
            scope: group_scope_name(group.scope),
            active_region: group.active_region,
            deletion_protection: group.deletion_protection,
            majority_lease: group.majority_lease,
            filter: Some(group.filter).filter(|filter| !filter.is_empty()),
            created_at_ms: group.created_ms,
            committed_at_ms: Some(group.committed_ms).filter(|ms| *ms > 0),
            lag: group.lag.into(),
            queue: QueueDetails::new(group.queue, group.queue_counts),
            members: group.members.into_iter().map(to_member_view).collect(),
            partitions,
            cursor: cursor.map(|cursor| cursor.to_string()),
            was_created: None,
        }
    }

    /// Adds the earliest of a queue's scheduled events.
    pub fn set_scheduled_events(&mut self, events: &[ScheduledEvent], regions: &RegionNames) {
        let Some(queue) = &mut self.queue else { return };
        let to_row = |event: &ScheduledEvent| {
            let lane = Lane::try_from(event.lane.as_ref()?).ok()?;
            let position =
                format!("{}/{}/{}", lane.partition.0, origin_name(lane.origin, regions), event.offset);
            Some(ScheduledEventRow { position, deliver_at_ms: event.deliver_at_ms })
        };
        queue.next_scheduled = events.iter().filter_map(to_row).collect();
    }

    /// Formats the group as text.
    pub fn render_page(&self) -> TextPage {
        let mut page = TextPage::default();
        let lease = if self.majority_lease { " with a majority lease" } else { "" };
        match &self.queue {
            Some(queue) => {
                page.append_line(format_args!(
                    "queue:        {} of stream {} (tenant {}), in region {}",
                    self.group, self.stream, self.tenant, self.active_region
                ));
                page.append_line(format_args!("scope:        {}{lease}", self.scope));
                if self.deletion_protection {
                    page.append_line("protected:    against deletion");
                }
                if let Some(filter) = &self.filter {
                    page.append_line(format_args!("filter:       {filter}"));
                }
                page.append_line(format_args!("backlog:      {}", self.lag.describe()));
                queue.write_to(&mut page);
                page.append_line("");
                self.write_workers(&mut page);
                queue.write_scheduled_events(&mut page);
            }
            None => {
                let last_commit_time =
                    self.committed_at_ms.map_or_else(|| "never".to_owned(), timestamp::format_utc);
                page.append_line(format_args!(
                    "group:       {} of stream {} (tenant {})",
                    self.group, self.stream, self.tenant
                ));
                page.append_line(format_args!(
                    "scope:       {}{lease}, active in {}",
                    self.scope, self.active_region
                ));
                if self.deletion_protection {
                    page.append_line("protected:   against deletion");
                }
                if let Some(filter) = &self.filter {
                    page.append_line(format_args!("filter:      {filter}"));
                }
                page.append_line(format_args!("last commit: {last_commit_time}"));
                page.append_line(format_args!("lag:         {}", self.lag.describe()));
                page.append_line("");
                self.write_members(&mut page);
            }
        }
        page.append_line("");
        self.write_partitions(&mut page);
        page
    }

    fn write_partitions(&self, page: &mut TextPage) {
        // A work queue's workers share events instead of owning partitions, so omit the member column for a queue.
        let format_member_cell =
            |name: &str| if self.queue.is_some() { String::new() } else { format!("{name:<8} ") };
        page.append_line(format_args!(
            "{:>9}  {}{:>12} {:>12} {:>9}  NEXT OFFSETS",
            "PARTITION",
            format_member_cell("MEMBER"),
            "EVENTS",
            "BYTES",
            "OLDEST"
        ));
        for row in &self.partitions {
            let next_offsets: Vec<String> = row
                .next_offset_by_origin
                .iter()
                .map(|(region, offset)| format!("{region} {}", human::format_count(*offset)))
                .collect();
            page.append_line(format_args!(
                "{:>9}  {}{:>12} {:>12} {:>9}  {}",
                row.partition,
                format_member_cell(row.member_id.as_deref().map_or("-", short_member_id)),
                human::format_count(row.lag.events),
                human::format_bytes(row.lag.bytes),
                row.lag.format_age(),
                dash_if_empty(&next_offsets.join(", "))
            ));
        }
    }

    fn write_members(&self, page: &mut TextPage) {
        if self.members.is_empty() {
            page.append_line(self.tone_when_no_members().paint("no members"));
            return;
        }
        page.append_line(format_args!(
            "{:<8}  {:<20} {:<24} {:>9}  PARTITIONS",
            "MEMBER", "INSTANCE", "HOST", "LAST SEEN"
        ));
        for member in &self.members {
            let last_seen = human::format_approx_duration(Duration::from_millis(member.ms_since_heartbeat));
            page.append_line(format_args!(
                "{:<8}  {:<20} {:<24} {last_seen:>9}  {}",
                short_member_id(&member.member_id),
                dash_if_empty(&member.instance_id),
                dash_if_empty(&member.host),
                format_number_ranges(&member.partitions)
            ));
        }
    }

    fn write_workers(&self, page: &mut TextPage) {
        if self.members.is_empty() {
            page.append_line(self.tone_when_no_members().paint("no worker holds a lease"));
            return;
        }
        page.append_line(format_args!("{:<40} {:>9}", "WORKER", "LAST SEEN"));
        for GroupMemberRow { member_id, host, ms_since_heartbeat, .. } in &self.members {
            let worker = if host.is_empty() { member_id } else { host };
            let silent_for_text = human::format_approx_duration(Duration::from_millis(*ms_since_heartbeat));
            page.append_line(format_args!("{:<40} {silent_for_text:>9}", dash_if_empty(worker)));
        }
    }

    /// Returns the colour of the "no members" line: a warning if the group has unprocessed events.
    fn tone_when_no_members(&self) -> Severity {
        if self.lag.events > 0 { Severity::Warning } else { Severity::Normal }
    }
}

fn short_member_id(member: &str) -> &str {
    member.get(..SHORT_MEMBER_ID_LEN).unwrap_or(member)
}

fn dash_if_empty(text: &str) -> &str {
    if text.is_empty() { "-" } else { text }
}

/// Returns the origin's region name, with the incarnation if the region was restored.
fn origin_name(origin: Origin, regions: &RegionNames) -> String {
    let name = regions.get(&origin.region).cloned().unwrap_or_else(|| format!("r{}", origin.region));
    if origin.incarnation.0 > 1 { format!("{name}@{}", origin.incarnation) } else { name }
}

/// Formats sorted numbers as ranges, such as `0-3, 7`.
fn format_number_ranges(numbers: &[u32]) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for number in numbers {
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *number => *last = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    let range_labels = ranges.iter().map(|(first, last)| match last - first {
        0 => first.to_string(),
        _ => format!("{first}-{last}"),
    });
    dash_if_empty(&range_labels.collect::<Vec<_>>().join(", ")).to_owned()
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{self, GroupLag, GroupPartition, StreamRef};
    use meridian_types::{Incarnation, Offset, Partition, RegionId, StreamId};

    use super::*;

    const MEMBER_ID: &str = "5ad1c7f0-4b8e-4c35-9d0e-7d6a1f1f0a11";

    fn lag(events: u64, gone_in_ms: Option<u64>) -> Option<GroupLag> {
        Some(GroupLag { events, bytes: events * 512, oldest_ms: events * 100, gone_in_ms })
    }

    fn group() -> Group {
        let mut cursor = Cursor::start(StreamId(7));
        let (us, restored_incarnation) = (Origin::first(RegionId(1)), Incarnation(2));
        cursor.set(us, Partition(0), Offset(1_200));
        cursor.set(Origin { incarnation: restored_incarnation, ..us }, Partition(0), Offset(3));
        cursor.set(Origin::first(RegionId(2)), Partition(2), Offset(9));
        let new_partition = |partition, member: &str, events| GroupPartition {
            partition,
            member: member.into(),
            lag: lag(events, None),
        };
        Group {
            stream: Some(StreamRef { tenant: "default".into(), stream: "orders".into() }),
            group: "billing".into(),
            scope: 1,
            active_region: "us".into(),
            members: vec![GroupMember {
                member: MEMBER_ID.into(),
                instance: "billing-0".into(),
                host: "a.example".into(),
                silent_ms: 1_200,
                partitions: 2,
            }],
            partitions: vec![
                new_partition(0, MEMBER_ID, 0),
                new_partition(1, MEMBER_ID, 0),
                new_partition(2, "", 40),
            ],
            cursor: cursor.to_bytes().into(),
            lag: lag(40, Some(90_000)),
            ..Group::default()
        }
    }

    #[test]
    fn shows_members_partitions_and_lag() {
        let regions: RegionNames = [(RegionId(1), "us".to_owned()), (RegionId(2), "eu".to_owned())].into();
        let view = GroupDetails::new(group(), &regions);
        let page = view.render_page();
        let lines: Vec<String> =
            page.as_str().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in [
            "group: billing of stream orders (tenant default)",
            "scope: region, active in us",
            "last commit: never",
            "lag: 40 events, 20.0 KiB, oldest stored 4.0 s ago; estimated to catch up in 90 s",
            "5ad1c7f0 billing-0 a.example 1.2 s 0-1",
            "0 5ad1c7f0 0 0 B - us 1,200, us@2 3",
            "1 5ad1c7f0 0 0 B - -",
            "2 - 40 20.0 KiB 4.0 s eu 9",
        ] {
            assert!(lines.iter().any(|actual| actual == line), "no {line:?} in {lines:#?}");
        }
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(json["partitions"][2]["next"]["eu"], 9);
        assert_eq!(json["members"][0]["partitions"], serde_json::json!([0, 1]));
        assert!(json["cursor"].as_str().unwrap().parse::<Cursor>().is_ok(), "one can read from there");
    }

    #[test]
    fn shows_queue_counts_and_workers() {
        let queue = v1::QueueSettings {
            lease_ms: 30_000,
            max_tries: 5,
            dead_letters: "orders.billing.dead".into(),
            retry_after_ms: 1_000,
            ..v1::QueueSettings::default()
        };
        let build_view = |members| {
            let counts =
                v1::QueueCounts { leased: 12, delayed: 3, dead: 2, lost: 7, ..v1::QueueCounts::default() };
            let group = Group { queue: Some(queue.clone()), queue_counts: Some(counts), members, ..group() };
            GroupDetails::new(group, &RegionNames::new())
        };
        let worker = GroupMember { member: "billing-0".into(), silent_ms: 1_200, ..GroupMember::default() };
        let view = build_view(vec![worker]);
        let page = view.render_page();
        let lines: Vec<String> =
            page.as_str().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        for line in [
            "queue: billing of stream orders (tenant default), in region us",
            "scope: region",
            "in progress: 12 leased, 3 delayed, 0 blocked by an earlier event with the same key",
            "dead letters: 2 events",
            "lost: 7 events, because the dead-letter stream was deleted",
            "DLQ stream: orders.billing.dead",
            "billing-0 1.2 s",
            "PARTITION EVENTS BYTES OLDEST NEXT OFFSETS",
            "2 40 20.0 KiB 4.0 s r2 9",
        ] {
            assert!(lines.iter().any(|actual| actual == line), "no {line:?} in {lines:#?}");
        }
        assert!(build_view(Vec::new()).render_page().as_str().contains("\nno worker holds a lease\n"));
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!(
            (&json["queue"]["leased"], &json["queue"]["settings"]["max_tries"]),
            (&12.into(), &5.into())
        );
    }

    #[test]
    fn shows_filter_and_scheduled_events() {
        let regions: RegionNames = [(RegionId(1), "us".to_owned())].into();
        let filtered = Group { filter: "key == 'a'".into(), ..group() };
        let view = GroupDetails::new(filtered.clone(), &regions);
        assert!(view.render_page().as_str().contains("\nfilter:      key == 'a'\n"));

        let queue_counts = Some(v1::QueueCounts { scheduled: 1_200, ..v1::QueueCounts::default() });
        let queue = Group { queue: Some(v1::QueueSettings::default()), queue_counts, ..filtered };
        let mut view = GroupDetails::new(queue, &regions);
        let lane = Lane { stream: StreamId(7), partition: Partition(3), origin: Origin::first(RegionId(1)) };
        let event = ScheduledEvent { lane: Some(lane.into()), offset: 17, deliver_at_ms: 86_400_000 };
        view.set_scheduled_events(&[event], &regions);
        let page = view.render_page();
        for text in
            ["\nfilter:       key == 'a'\n", "\nscheduled:    1,200 events\n", "\n3/us/17 ", "1970-01-02"]
        {
            assert!(page.as_str().contains(text), "no {text:?} in {}", page.as_str());
        }
        let json = serde_json::to_value(&view).unwrap();
        assert_eq!((&json["filter"], &json["queue"]["scheduled"]), (&"key == 'a'".into(), &1_200.into()));
        assert_eq!(
            json["queue"]["next_scheduled"],
            serde_json::json!([{"position": "3/us/17", "deliver_at_ms": 86_400_000}])
        );
    }

    #[test]
    fn shows_no_lag_when_caught_up() {
        let mut group = group();
        (group.lag, group.members) = (lag(0, None), Vec::new());
        let page = GroupDetails::new(group, &RegionNames::new()).render_page();
        assert!(page.as_str().contains("lag:         none") && page.as_str().contains("\nno members\n"));
    }

    #[test]
    fn collapses_consecutive_partitions() {
        assert_eq!(
            [
                format_number_ranges(&[]),
                format_number_ranges(&[4]),
                format_number_ranges(&[0, 1, 2, 5, 7, 8])
            ],
            ["-", "4", "0-2, 5, 7-8"]
        );
    }
}
