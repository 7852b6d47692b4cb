//! Implements `meridian group list`, which merges the groups of the queried regions.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use clap::Args;
use futures::StreamExt as _;
use futures::stream;
use meridian_connect::target::RegionClient;
use meridian_sdk::Reason;
use meridian_sdk::v1::{GroupScope, GroupSummary};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::suggest::{self, HasReason as _};
use meridian_terminal::{human, output, timestamp};
use serde::Serialize;

use super::lag::ConsumerLag;
use super::selector::ConnectionArgs;
use super::{GroupKind, group_scope_name};
use crate::fan_out::{SLOW_REGION_TIMEOUT, query_regions};

/// Maximum number of concurrent lag requests.
const MAX_CONCURRENT_LAG_REQUESTS: usize = 16;

/// Arguments for `group list` and `queue list`.
#[derive(Debug, Args)]
pub struct ListGroupsArgs {
    /// Limit the list to this stream.
    stream: Option<String>,
    /// Also show consumer lag. This is slower when the list is long.
    #[arg(long)]
    lag: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

/// A group in the command's output.
#[derive(Debug, Serialize)]
struct GroupRow {
    stream: String,
    tenant: String,
    group: String,
    is_queue: bool,
    scope: &'static str,
    active_region: String,
    /// Member count. `None` for a queue whose workers were not queried.
    #[serde(rename = "members")]
    member_count: Option<u32>,
    /// Time of the group's last offset commit, in Unix milliseconds. `None` if it has never committed.
    committed_at_ms: Option<u64>,
    /// Consumer lag, if it was requested and could be fetched.
    #[serde(skip_serializing_if = "Option::is_none")]
    lag: Option<ConsumerLag>,
    /// Number of a queue's dead letters, fetched together with `lag`.
    #[serde(rename = "dead", skip_serializing_if = "Option::is_none")]
    dead_letter_count: Option<u64>,
    /// The region that reported this group. The group's lag is requested from that region.
    #[serde(skip)]
    reporting_region: String,
}

/// Output rows keyed by stream, group and region. The region is empty for a global group, and distinguishes regional
/// groups that share a name.
type GroupRows = BTreeMap<(String, String, String), GroupRow>;

/// Lists all groups, or only work queues.
pub async fn list_groups(args: ListGroupsArgs, kind: GroupKind) -> CommandOutcome {
    let ConnectionArgs { timeout, connection } = &args.connection;
    if let Some(stream) = &args.stream {
        // Check that the stream exists, since a mistyped name would also show no groups.
        let admin = connection.any_region_client(*timeout)?.admin();
        suggest::with_stream_suggestions(&admin, stream, admin.get_stream(stream).await).await?;
    }
    let regions = connection.selected_region_clients(*timeout).await?;
    let responses = query_regions(&regions, SLOW_REGION_TIMEOUT, |region| {
        region.admin.list_groups(args.stream.as_deref())
    });
    let responses = responses.await.map_err(|(_, error)| error)?;
    let mut rows = GroupRows::new();
    for (region, groups) in responses.responses {
        let groups = groups.into_iter().filter(|group| kind == GroupKind::ConsumerGroup || group.is_queue);
        groups.for_each(|group| merge_group_into_rows(&mut rows, &region.name, group));
    }
    for region in &responses.unreachable_regions {
        eprintln!("meridian: region {region} is unreachable; its regional groups are not listed");
    }
    let mut rows: Vec<GroupRow> = rows.into_values().collect();
    let has_all_lags = !args.lag || fetch_lags(&regions, &mut rows).await;
    if args.json {
        output::print_json(&rows)?;
    } else if !rows.is_empty() {
        output::print_text(render_page(&rows, args.lag).as_str())?;
    } else if responses.unreachable_regions.is_empty() {
        eprintln!("{}", empty_list_hint(kind));
    }
    Ok(if has_all_lags { CommandExitCode::Ok } else { CommandExitCode::Unreachable })
}

fn empty_list_hint(kind: GroupKind) -> &'static str {
    match kind {
        GroupKind::ConsumerGroup => {
            "no groups found; the first member creates one: meridian consume STREAM --group GROUP"
        }
        GroupKind::WorkQueue => {
            "no queues found; the first worker creates one: meridian queue work STREAM QUEUE -- COMMAND"
        }
    }
}

/// Adds a group to `rows`. Every region reports each global group, so the report from the group's active region wins.
fn merge_group_into_rows(rows: &mut GroupRows, reported_by: &str, group: GroupSummary) {
    let stream_ref = group.stream.unwrap_or_default();
    let active_region =
        if group.active_region.is_empty() { reported_by.to_owned() } else { group.active_region };
    let is_global = group.scope == GroupScope::Global as i32;
    let region_in_key = if is_global { String::new() } else { active_region.clone() };
    let is_from_active_region = active_region == reported_by;
    let row = GroupRow {
        stream: stream_ref.stream.clone(),
        tenant: stream_ref.tenant,
        group: group.group.clone(),
        is_queue: group.is_queue,
        scope: group_scope_name(group.scope),
        active_region,
        member_count: (!group.is_queue).then_some(group.members),
        committed_at_ms: Some(group.committed_ms).filter(|ms| *ms > 0),
        lag: None,
        dead_letter_count: None,
        reporting_region: reported_by.to_owned(),
    };
    match rows.entry((stream_ref.stream, group.group, region_in_key)) {
        Entry::Vacant(entry) => {
            entry.insert(row);
        }
        Entry::Occupied(mut existing) if is_from_active_region => {
            existing.insert(row);
        }
        Entry::Occupied(_) => {}
    }
}

/// Fills in the lag of each row. Returns `false` if any lag could not be fetched.
async fn fetch_lags(regions: &[RegionClient], rows: &mut [GroupRow]) -> bool {
    let lookups = stream::iter(rows).map(|row| async move {
        let Some(region) = regions.iter().find(|region| region.name == row.reporting_region) else {
            return false;
        };
        let result = region.admin.get_group(&row.stream, &row.group).await;
        match result {
            Ok(group) => {
                row.member_count = u32::try_from(group.members.len()).ok();
                row.dead_letter_count = group.queue_counts.map(|counts| counts.dead);
                row.lag = Some(group.lag.into());
                true
            }
            // This is not a failure: the group was deleted after it was listed.
            Err(error) if error.reason() == Some(Reason::GroupNotFound) => true,
            Err(error) => {
                let GroupRow { stream, group, .. } = row;
                eprintln!("meridian: cannot get the consumer lag of {group} on stream {stream}: {error}");
                false
            }
        }
    });
    lookups
        .buffer_unordered(MAX_CONCURRENT_LAG_REQUESTS)
        .fold(true, |all_ok, is_ok| async move { all_ok && is_ok })
        .await
}

fn render_page(rows: &[GroupRow], with_lag: bool) -> output::TextPage {
    let mut page = output::TextPage::default();
    let mut add_row = |stream: &str,
                       group: &str,
                       kind: &str,
                       scope: &str,
                       active_region: &str,
                       members: &str,
                       trailing_columns: &str| {
        page.append_line(format_args!(
                "{stream:<24} {group:<24} {kind:<5} {scope:<7} {active_region:<13} {members:>7}  {trailing_columns}"
            ));
    };
    let format_lag_columns = |events: &str, age: &str, catch_up: &str, dead_letters: &str| {
        format!("{events:>12} {age:>9} {catch_up:>9} {dead_letters:>9}")
    };
    let trailing_columns = if with_lag {
        format_lag_columns("LAG", "OLDEST", "CATCH-UP", "DEAD")
    } else {
        "LAST COMMIT".to_owned()
    };
    add_row("STREAM", "GROUP", "KIND", "SCOPE", "ACTIVE REGION", "MEMBERS", &trailing_columns);
    for row in rows {
        let (kind, no_commit_text) = if row.is_queue { ("queue", "-") } else { ("group", "never") };
        let members = row.member_count.map_or_else(|| "-".to_owned(), |members| members.to_string());
        let dead_letters = row.dead_letter_count.map_or_else(|| "-".to_owned(), human::format_count);
        let trailing_columns = match row.lag {
            Some(lag) => format_lag_columns(
                &human::format_count(lag.events),
                &lag.format_age(),
                &lag.format_catch_up_time(),
                &dead_letters,
            ),
            None if with_lag => format_lag_columns("?", "?", "?", "?"),
            None => row.committed_at_ms.map_or_else(|| no_commit_text.to_owned(), timestamp::format_utc),
        };
        add_row(&row.stream, &row.group, kind, row.scope, &row.active_region, &members, &trailing_columns);
    }
    page
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::{GroupLag, StreamRef};

    use super::*;

    fn group(name: &str, scope: GroupScope, active_region: &str, members: u32) -> GroupSummary {
        GroupSummary {
            stream: Some(StreamRef { tenant: "default".into(), stream: "orders".into() }),
            group: name.into(),
            scope: scope.into(),
            active_region: active_region.into(),
            members,
            committed_ms: if members > 0 { 1_766_547_102_000 } else { 0 },
            is_queue: false,
        }
    }

    fn lines(page: &output::TextPage) -> Vec<String> {
        page.as_str().lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect()
    }

    #[test]
    fn lists_global_group_once_and_regional_groups_per_region() {
        let mut rows = GroupRows::new();
        // Other regions have stale member counts for a group that is active in eu.
        merge_group_into_rows(&mut rows, "us", group("mails", GroupScope::Global, "eu", 0));
        merge_group_into_rows(&mut rows, "us", group("bills", GroupScope::Region, "us", 2));
        merge_group_into_rows(&mut rows, "eu", group("mails", GroupScope::Global, "eu", 3));
        merge_group_into_rows(&mut rows, "eu", group("bills", GroupScope::Region, "", 0));
        merge_group_into_rows(&mut rows, "ap", group("mails", GroupScope::Global, "eu", 1));
        let queue = GroupSummary { is_queue: true, ..group("parcels", GroupScope::Region, "us", 0) };
        merge_group_into_rows(&mut rows, "us", queue);
        let rows: Vec<GroupRow> = rows.into_values().collect();
        assert_eq!(
            lines(&render_page(&rows, false))[1..],
            [
                "orders bills group region eu 0 never",
                "orders bills group region us 2 2025-12-24T03:31:42Z",
                "orders mails group global eu 3 2025-12-24T03:31:42Z",
                "orders parcels queue region us - -",
            ]
        );
    }

    #[test]
    fn shows_lag_columns_on_request() {
        let mut rows = GroupRows::new();
        merge_group_into_rows(&mut rows, "us", group("bills", GroupScope::Region, "us", 2));
        merge_group_into_rows(&mut rows, "us", group("mails", GroupScope::Region, "us", 0));
        merge_group_into_rows(&mut rows, "us", group("parcels", GroupScope::Region, "us", 0));
        let mut rows: Vec<GroupRow> = rows.into_values().collect();
        let lag = GroupLag { events: 1_200, bytes: 9, oldest_ms: 4_000, gone_in_ms: Some(90_000) };
        rows[0].lag = Some(Some(lag).into());
        (rows[1].lag, rows[1].dead_letter_count) = (Some(None::<GroupLag>.into()), Some(3));
        assert_eq!(
            lines(&render_page(&rows, true)),
            [
                "STREAM GROUP KIND SCOPE ACTIVE REGION MEMBERS LAG OLDEST CATCH-UP DEAD",
                "orders bills group region us 2 1,200 4.0 s 90 s -",
                "orders mails group region us 0 0 - - 3",
                "orders parcels group region us 0 ? ? ? ?",
            ]
        );
    }
}
