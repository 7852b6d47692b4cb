//! Implements `meridian region list`, which shows each region's state and the progress of a join.

use std::time::Duration;

use meridian_connect::target::Target;
use meridian_sdk::{Admin, SdkError, topology, v1};
use meridian_terminal::exit::{Exit, Failure, Outcome};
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
    target: Target,
}

/// A region, as `--json` prints it.
#[derive(Debug, Default, Serialize)]
pub(crate) struct RegionRow {
    pub name: String,
    id: u32,
    /// One of `active`, `joining`, `draining`, `removed` and `witness`.
    pub state: &'static str,
    nodes: Vec<u32>,
    shards: u32,
    /// `None` if the cluster was bootstrapped with the region.
    added_at_ms: Option<u64>,
    /// `None` if the region copies all events.
    pub history_from_ms: Option<u64>,
    waiting_for: Option<String>,
    missing_events: Option<u64>,
    pub missing_bytes: Option<u64>,
    caught_up_in_ms: Option<u64>,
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
            shards: region.shards,
            added_at_ms: Some(region.added_at_ms).filter(|millis| *millis > 0),
            history_from_ms: Some(region.history_from_ms).filter(|millis| *millis > 0),
            waiting_for: Some(status.waiting_for).filter(|text| !text.is_empty()),
            missing_events: status.backlog.map(|backlog| backlog.events),
            missing_bytes: status.backlog.map(|backlog| backlog.bytes),
            caught_up_in_ms: status.caught_up_in_ms,
            name: region.name,
        }
    }
}

impl RegionRow {
    /// Describes what the region waits for, how much it still lacks and how long that will take.
    pub fn progress(&self) -> String {
        let waiting_for = self.waiting_for.as_ref().map(|text| format!("waiting for {text}"));
        let missing_bytes = self.missing_bytes.filter(|bytes| *bytes > 0);
        let remaining = missing_bytes.map(|bytes| format!("{} left", human::bytes(bytes)));
        let eta = self.caught_up_in_ms.map(Duration::from_millis).map(human::format_approx_duration);
        let parts = [waiting_for, remaining, eta.map(|eta| format!("ETA {eta}"))];
        parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}

pub(crate) async fn fetch_regions(admin: &Admin) -> Result<Vec<RegionRow>, Failure> {
    match topology::list_regions(admin).await {
        Ok(regions) => Ok(regions.into_iter().map(RegionRow::from).collect()),
        Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Err(Failure {
            exit_code: Exit::Rejected,
            message:
                "the contacted node runs a release that cannot list, add or remove regions; upgrade every \
                      node to 0.3.0 or later"
                    .to_owned(),
        }),
        Err(error) => Err(error.into()),
    }
}

pub async fn run(args: Args) -> Outcome {
    let regions = fetch_regions(&args.target.any_region_client(args.timeout)?.admin()).await?;
    if args.json {
        output::print_json(&regions)?;
        return Ok(Exit::Ok);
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
        let history = match (region.state, region.history_from_ms) {
            ("removed" | "witness", _) => String::new(),
            (_, Some(millis)) => timestamp::format_utc(millis),
            (_, None) => "all".to_owned(),
        };
        vec![region.name.clone(), region.state.to_owned(), nodes.join(","), history, region.progress()]
    });
    output::print_text(table_page(&columns, rows).print_text())?;
    Ok(Exit::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_has_only_the_known_parts() {
        assert_eq!(RegionRow::default().progress(), "");
        let mut region =
            RegionRow { waiting_for: Some("the events of region us".into()), ..Default::default() };
        assert_eq!(region.progress(), "waiting for the events of region us");
        (region.missing_bytes, region.caught_up_in_ms) = (Some(1 << 30), Some(180_000));
        let (size, eta) = (human::bytes(1 << 30), human::format_approx_duration(Duration::from_secs(180)));
        assert_eq!(region.progress(), format!("waiting for the events of region us, {size} left, ETA {eta}"));
    }
}
