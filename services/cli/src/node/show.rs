//! Implements `meridian node show`, which prints a node's own report.

use std::time::Duration;

use clap::Args;
use meridian_connect::names::{NodeArg, NodeNames};
use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::{GetNodeResponse, NodeUsage};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, timestamp};
use meridian_types::{Clock as _, NodeId, SystemClock, Timestamp};
use serde::Serialize;
use serde_json::{Value, json};

use super::node_state_name;

/// Arguments for `node show`.
#[derive(Debug, Args)]
pub struct ShowNodeArgs {
    /// Name or ID of the node. Defaults to the node that receives the request.
    node: Option<NodeArg>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Print the node's Prometheus metrics, as served at /metrics on its admin listener.
    #[arg(long, conflicts_with = "json")]
    metrics: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

/// The output of `node show`. Values that the node did not report are `None`.
#[derive(Debug, PartialEq, Serialize)]
struct NodeDetails {
    node: u32,
    name: Option<String>,
    region: String,
    endpoint: String,
    state: &'static str,
    version: Option<String>,
    /// Start time of the process, in UTC.
    #[serde(rename = "started")]
    started_at: Option<String>,
    #[serde(rename = "disk_bytes")]
    disk_total_bytes: Option<u64>,
    disk_free_bytes: Option<u64>,
    /// Disk space used by events and their index.
    stored_bytes: Option<u64>,
    /// Estimated time until the disk is full at the recent growth rate. `None` if usage is not growing.
    #[serde(rename = "full_in_seconds")]
    seconds_until_disk_full: Option<f64>,
    /// Time since the last full scrub ended.
    scrub_age_seconds: Option<f64>,
    /// The effective configuration, in `node.toml` format.
    configuration: String,
}

pub async fn run(args: ShowNodeArgs) -> CommandOutcome {
    let admin = args.connection.any_region_client(args.timeout)?.admin();
    let topology = admin.topology().await?;
    let names = args.connection.node_names(&topology)?;
    let details = match args.node.as_ref().and_then(|node| names.find_witness(node, &topology.witnesses)) {
        Some(witness) if args.metrics => {
            return Err(CommandFailure::bad_input(format!(
                "node {} is a witness, which serves metrics only at /metrics on its admin listener",
                witness.id
            )));
        }
        // A witness serves no report, so show what the catalog knows.
        Some(witness) => {
            let response = GetNodeResponse { node: Some(witness.clone()), ..GetNodeResponse::default() };
            NodeDetails { state: "witness", ..NodeDetails::new(response, &names) }
        }
        None => {
            let id = args.node.as_ref().map_or(Ok(NodeId(topology.node)), |node| names.resolve(node))?;
            let response = admin.at([id]).node().await?;
            if args.metrics {
                output::print_text(&response.metrics)?;
                return Ok(CommandExitCode::Ok);
            }
            NodeDetails::new(response, &names)
        }
    };
    if args.json {
        output::print_json(&details)?;
    } else {
        output::print_text(&details.render_text(SystemClock.now(), &names))?;
    }
    Ok(CommandExitCode::Ok)
}

/// Renders a node's report as JSON and as text.
pub fn render_node_details(response: GetNodeResponse, names: &NodeNames) -> (Value, String) {
    let details = NodeDetails::new(response, names);
    (json!(details), details.render_text(SystemClock.now(), names))
}

impl NodeDetails {
    fn new(response: GetNodeResponse, names: &NodeNames) -> Self {
        let node = response.node.unwrap_or_default();
        let usage = response.usage.as_ref();
        let read_usage = |field: fn(&NodeUsage) -> u64| usage.map(field);
        Self {
            node: node.id,
            name: names.get(node.id).map(str::to_owned),
            state: node_state_name(&node),
            region: node.region,
            endpoint: node.endpoint,
            version: usage.map(|usage| usage.version.clone()),
            started_at: read_usage(|usage| usage.started_at_ms).map(timestamp::format_utc),
            disk_total_bytes: read_usage(|usage| usage.disk_bytes),
            disk_free_bytes: read_usage(|usage| usage.disk_free_bytes),
            stored_bytes: read_usage(|usage| usage.stored_bytes),
            seconds_until_disk_full: usage.and_then(|usage| usage.full_in_ms).map(|ms| ms as f64 / 1_000.0),
            scrub_age_seconds: response
                .condition
                .and_then(|condition| condition.scrub)
                .filter(|scrub| scrub.completed)
                .map(|scrub| scrub.age_ms as f64 / 1_000.0),
            configuration: response.configuration,
        }
    }

    fn render_text(&self, now: Timestamp, names: &NodeNames) -> String {
        let mut text =
            format!("node {} of region {}: {}\n", names.format_node(self.node), self.region, self.state);
        text += &format!("endpoint  {}\n", self.endpoint);
        if let (Some(version), Some(started)) = (&self.version, &self.started_at) {
            let uptime =
                timestamp::parse_absolute_time(started).map_or(0, |started| now.0.saturating_sub(started.0));
            let uptime = human::format_approx_duration(Duration::from_millis(uptime));
            text += &format!("version   {version}, up {uptime} (since {started})\n");
        }
        if let (Some(total_bytes), Some(free_bytes), Some(stored_bytes)) =
            (self.disk_total_bytes, self.disk_free_bytes, self.stored_bytes)
        {
            let forecast = match self.seconds_until_disk_full {
                Some(seconds) => {
                    format!("; full in {} at the current rate", format_seconds(seconds))
                }
                None => String::new(),
            };
            let (total_bytes, free_bytes, stored_bytes) = (
                human::format_bytes(total_bytes),
                human::format_bytes(free_bytes),
                human::format_bytes(stored_bytes),
            );
            text += &format!("disk      {free_bytes} of {total_bytes} free{forecast}\n");
            text += &format!("stored    {stored_bytes} (events and index)\n");
        }
        if let Some(seconds) = self.scrub_age_seconds {
            text += &format!("scrubbed  {} ago\n", format_seconds(seconds));
        }
        text + "\n" + &self.configuration
    }
}

fn format_seconds(seconds: f64) -> String {
    human::format_approx_duration(Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX))
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::Node;

    use super::*;

    #[test]
    fn shows_only_reported_fields() {
        let node = Node {
            id: 2,
            region: "us".into(),
            endpoint: "http://a:1".into(),
            live: Some(true),
            ..Node::default()
        };
        let usage = NodeUsage {
            version: "1.2.3".into(),
            started_at_ms: 1_709_553_600_000,
            disk_bytes: 100 << 30,
            disk_free_bytes: 60 << 30,
            stored_bytes: 3 << 30,
            full_in_ms: Some(3 * 24 * 3_600_000),
            ..NodeUsage::default()
        };
        let response = |usage| GetNodeResponse {
            node: Some(node.clone()),
            usage,
            configuration: "[node]\nid = 2\n".into(),
            ..GetNodeResponse::default()
        };
        let names = NodeNames::default();
        let now = Timestamp(1_709_553_600_000 + 5 * 3_600_000);
        let render_with_usage = |usage| NodeDetails::new(response(usage), &names).render_text(now, &names);
        assert_eq!(
            render_with_usage(Some(usage.clone())),
            "node 2 of region us: live\n\
             endpoint  http://a:1\n\
             version   1.2.3, up 5 h (since 2024-03-04T12:00:00Z)\n\
             disk      60.0 GiB of 100.0 GiB free; full in 3 d at the current rate\n\
             stored    3.0 GiB (events and index)\n\
             \n[node]\nid = 2\n"
        );
        assert!(
            render_with_usage(Some(NodeUsage { full_in_ms: None, ..usage })).contains("100.0 GiB free\n")
        );
        assert_eq!(
            render_with_usage(None),
            "node 2 of region us: live\nendpoint  http://a:1\n\n[node]\nid = 2\n"
        );
    }
}
