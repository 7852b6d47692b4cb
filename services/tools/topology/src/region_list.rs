//! Implements `meridian region list`, which shows each region's state and the progress of a join.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{Admin, SdkError, topology, v1};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::table::{Column, table_page};
use meridian_terminal::{human, output, timestamp};
use serde::Serialize;

/// Arguments for `region list`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// A region, as `--json` prints it.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RegionRow {
    pub name: String,
    id: u32,
    /// One of `active`, `joining`, `draining`, `removed` and `witness`.
    pub state: &'static str,
    nodes: Vec<u32>,
    #[serde(rename = "shards")]
    shard_count: u32,
    /// When the region was added, or `None` if the cluster was bootstrapped with it.
    added_at_ms: Option<u64>,
    /// The time from which the region copies events, or `None` if it copies all events.
    #[serde(rename = "history_from_ms")]
    pub copy_start_time_ms: Option<u64>,
    #[serde(rename = "waiting_for")]
    join_wait_reason: Option<String>,
    #[serde(rename = "missing_events")]
    backlog_events: Option<u64>,
    #[serde(rename = "missing_bytes")]
    pub backlog_bytes: Option<u64>,
    #[serde(rename = "caught_up_in_ms")]
    estimated_catch_up_ms: Option<u64>,
}

impl From<v1::RegionStatus> for RegionRow {
    fn from(status: v1::RegionStatus) -> Self {
        let region = status.region.unwrap_or_default();
        Self {
            id: region.id,
            state: match region.state() {
                v1::RegionState::Unspecified | v1::RegionState::Active => "active",
                v1::RegionState::Joining => "joining",
                v1::RegionState::Draining => "draining",
                v1::RegionState::Removed => "removed",
                v1::RegionState::Witness => "witness",
            },
            nodes: status.nodes,
            shard_count: region.shards,
            added_at_ms: Some(region.added_at_ms).filter(|millis| *millis > 0),
            copy_start_time_ms: Some(region.history_from_ms).filter(|millis| *millis > 0),
            join_wait_reason: Some(status.waiting_for).filter(|text| !text.is_empty()),
            backlog_events: status.backlog.map(|backlog| backlog.events),
            backlog_bytes: status.backlog.map(|backlog| backlog.bytes),
            estimated_catch_up_ms: status.caught_up_in_ms,
            name: region.name,
        }
    }
}

impl RegionRow {
    /// Describes what the region waits for, how much it still lacks and how long that will take.
    pub fn describe_join_progress(&self) -> String {
        let waiting_for = self.join_wait_reason.as_ref().map(|text| format!("waiting for {text}"));
        let missing_bytes = self.backlog_bytes.filter(|bytes| *bytes > 0);
        let remaining = missing_bytes.map(|bytes| format!("{} left", human::format_bytes(bytes)));
        let eta = self.estimated_catch_up_ms.map(Duration::from_millis).map(human::format_approx_duration);
        let parts = [waiting_for, remaining, eta.map(|eta| format!("ETA {eta}"))];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

pub(crate) async fn fetch_regions(admin: &Admin) -> Result<Vec<RegionRow>, CommandFailure> {
    match topology::list_regions(admin).await {
        Ok(regions) => Ok(regions.into_iter().map(RegionRow::from).collect()),
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Err(CommandFailure {
            exit_code: CommandExitCode::Rejected,
            message:
                "the contacted node runs a release that cannot list, add or remove regions; upgrade every \
                      node to 0.3.0 or later"
                    .to_owned(),
        }),
        Err(error) => Err(error.into()),
    }
}

pub async fn run(args: Args) -> CommandOutcome {
    let regions = fetch_regions(&args.connection.any_region_client(args.timeout)?.admin()).await?;
    if args.json {
        output::print_json(&regions)?;
        return Ok(CommandExitCode::Ok);
    }
    let columns = [
        Column::Text("region"),
        Column::Text("state"),
        Column::Text("nodes"),
        Column::Text("history"),
        Column::Text("progress"),
    ];
    let rows = regions.iter().map(|region| {
        let nodes: Vec<String> = region.nodes.iter().map(u32::to_string).collect();
        let history = match (region.state, region.copy_start_time_ms) {
            ("removed" | "witness", _) => String::new(),
            (_, Some(millis)) => timestamp::format_utc(millis),
            (_, None) => "all".to_owned(),
        };
        vec![
            region.name.clone(),
            region.state.to_owned(),
            nodes.join(","),
            history,
            region.describe_join_progress(),
        ]
    });
    output::print_text(table_page(&columns, rows).as_str())?;
    Ok(CommandExitCode::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_only_the_known_parts() {
        assert_eq!(RegionRow::default().describe_join_progress(), "");
        let mut region =
            RegionRow { join_wait_reason: Some("the events of region us".into()), ..Default::default() };
        assert_eq!(region.describe_join_progress(), "waiting for the events of region us");
        (region.backlog_bytes, region.estimated_catch_up_ms) = (Some(1 << 30), Some(180_000));
        let (size, eta) =
            (human::format_bytes(1 << 30), human::format_approx_duration(Duration::from_secs(180)));
        assert_eq!(
            region.describe_join_progress(),
            format!("waiting for the events of region us, {size} left, ETA {eta}")
        );
    }
}
