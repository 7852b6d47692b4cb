//! Builds the files of a support bundle from the diagnostics collected from the cluster.

use std::fmt::Write as _;

use anstream::adapter::strip_str;
use meridian_access::redact_api_key_secrets;
use meridian_check::{CheckReport, ClusterDiagnostics, NodeDiagnostics};
use meridian_sdk::v1::{GetNodeResponse, GetTopologyResponse, GetWorldResponse, LogLine};
use meridian_terminal::output::TextPage;
use meridian_terminal::timestamp;
use meridian_types::Timestamp;
use serde_json::{Value, json};

use crate::{lag, node, shard, top};

/// Width of the text pages, in columns.
const PAGE_WIDTH_COLUMNS: usize = 160;

/// A text file in the bundle.
#[derive(Debug, PartialEq, Eq)]
pub struct BundleFile {
    /// Path relative to the bundle's directory.
    pub name: String,
    pub text: String,
}

impl BundleFile {
    /// Creates a file, removing colour codes and any API key secret that ended up in the text by mistake.
    pub fn new(name: impl Into<String>, text: impl AsRef<str>) -> Self {
        Self { name: name.into(), text: redact_api_key_secrets(&strip_str(text.as_ref()).to_string()) }
    }

    fn json(name: &str, value: &Value) -> Self {
        Self::new(format!("{name}.json"), format!("{value:#}\n"))
    }

    fn json_and_text(name: &str, (value, page): (Value, TextPage)) -> [Self; 2] {
        [Self::json(name, &value), Self::new(format!("{name}.txt"), page.as_str())]
    }
}

/// Returns all files of the bundle, with the README first.
pub fn build_bundle_files(facts: ClusterDiagnostics, now: Timestamp, hide_names: bool) -> Vec<BundleFile> {
    let names = &facts.node_names;
    let report = CheckReport::new(&facts, &[]);
    let topologies: Vec<GetTopologyResponse> =
        facts.regions.iter().map(|region| region.topology.clone()).collect();
    let mut files = vec![
        BundleFile::new("README.txt", render_readme(&facts, now, hide_names)),
        BundleFile::json("check", &json!(report)),
        BundleFile::new("check.txt", report.render_text(names, true)),
        BundleFile::json("world", &overview_json(&facts.overview)),
        BundleFile::new(
            "world.txt",
            top::render_overview(&facts.overview, names, PAGE_WIDTH_COLUMNS).as_str(),
        ),
    ];
    files.extend(BundleFile::json_and_text("lag", lag::render_lag_report(&facts.overview)));
    files.extend(BundleFile::json_and_text("nodes", node::render_node_list(&topologies, names)));
    let shard_lists = facts.regions.iter().map(|region| (&region.topology, &region.shards));
    files.extend(BundleFile::json_and_text("shards", shard::render_shard_list(shard_lists, names)));
    for NodeDiagnostics { topology_entry, report: node_report } in facts.nodes {
        let name = |file: &str| format!("node-{}/{file}", topology_entry.id);
        match node_report {
            Ok(node_report) => {
                let GetNodeResponse { metrics, log, .. } = &node_report.response;
                files.push(BundleFile::new(name("metrics.txt"), metrics));
                files.push(BundleFile::new(name("log.txt"), format_log_lines(log)));
                let (value, text) = node::show::render_node_details(node_report.response, names);
                files.push(BundleFile::json(&name("node"), &value));
                files.push(BundleFile::new(name("node.txt"), text));
            }
            Err(reason) => files.push(BundleFile::new(name("silent.txt"), format!("{reason}\n"))),
        }
    }
    files
}

fn render_readme(facts: &ClusterDiagnostics, now: Timestamp, hide_names: bool) -> String {
    let unreported_nodes =
        facts.nodes.iter().filter(|node| node.report.is_err()).map(|node| node.topology_entry.id);
    let unreported_nodes = facts.node_names.format_node_list(&unreported_nodes.collect::<Vec<_>>());
    let stream_names_note = if hide_names {
        "Stream names are replaced by IDs, such as stream-17. Error texts in logs may still contain \
         the names of deleted streams."
    } else {
        "Metrics and logs contain stream names. Use `meridian support-bundle --hide-names` to replace \
         them with IDs."
    };
    format!(
        "Meridian support bundle, created at {} by `meridian support-bundle` version {}.

README.txt              this file
check.txt, .json        results of `meridian check`
world.txt, .json        cluster overview: regions, nodes and links
lag.txt, .json          replication lag and data at risk (RPO) for each region
nodes.txt, .json        node states, as reported by their regions
shards.txt, .json       leader, replicas and log positions of each shard
node-N/node.txt, .json  the node's version, disk usage and effective configuration
node-N/metrics.txt      the node's Prometheus metrics
node-N/log.txt          the node's most recent warnings and errors
node-N/silent.txt       the reason why the node's files could not be collected

Nodes that did not report: {unreported_nodes}

The bundle contains host names, addresses and file paths. Its logs identify clients whose requests were rejected.
{stream_names_note}
The bundle does not contain events, event keys or values, API keys or TLS private keys.
",
        timestamp::format_utc(now.0),
        env!("CARGO_PKG_VERSION"),
    )
}

/// Returns the cluster overview as JSON.
fn overview_json(overview: &GetWorldResponse) -> Value {
    let regions = overview.regions.iter().map(|region| {
        let versions = region.nodes.iter().filter_map(|node| {
            Some((node.node.as_ref()?.id.to_string(), json!(node.usage.as_ref()?.version)))
        });
        json!({
            "id": region.id,
            "name": region.name,
            "incarnation": region.incarnation,
            "shards": region.shards,
            "unreachable": region.unreachable,
            "age_ms": region.age_ms,
            "published_events_per_second": region.published.map(|rate| rate.events),
            "published_bytes_per_second": region.published.map(|rate| rate.bytes),
            "versions": versions.collect::<serde_json::Map<_, _>>(),
        })
    });
    json!({
        "cluster": overview.cluster_uuid,
        "environment": overview.environment.as_ref().map(|environment| &environment.name),
        "node": overview.node,
        "at_ms": overview.at_ms,
        "feature_level": overview.feature_level,
        "catalog_voters": overview.catalog_voters,
        "regions": regions.collect::<Vec<_>>(),
    })
}

fn format_log_lines(log: &[LogLine]) -> String {
    let mut text = String::new();
    for LogLine { at_ms, level, target, message } in log {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{} {level:>5} {target}: {message}", timestamp::format_utc(*at_ms));
    }
    text
}
