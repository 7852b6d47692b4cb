//! Builds the files of a support bundle from the collected facts.

use std::fmt::Write as _;

use anstream::adapter::strip_str;
use meridian_access::without_secrets;
use meridian_check::{Facts, NodeFacts, Report};
use meridian_sdk::v1::{GetNodeResponse, GetTopologyResponse, GetWorldResponse, LogLine};
use meridian_terminal::moment;
use meridian_terminal::output::Page;
use meridian_types::Timestamp;
use serde_json::{Value, json};

use crate::{lag, node, shard, top};

/// Width of the text pages, in columns.
const WIDTH: usize = 160;

/// A text file in the bundle.
#[derive(Debug, PartialEq, Eq)]
pub struct File {
    /// Path relative to the bundle's directory.
    pub name: String,
    pub text: String,
}

impl File {
    /// Creates a file, removing colour codes and any API key secret that ended up in the text by mistake.
    pub fn new(name: impl Into<String>, text: impl AsRef<str>) -> Self {
        Self { name: name.into(), text: without_secrets(&strip_str(text.as_ref()).to_string()) }
    }

    fn json(name: &str, value: &Value) -> Self {
        Self::new(format!("{name}.json"), format!("{value:#}\n"))
    }

    fn both(name: &str, (value, page): (Value, Page)) -> [Self; 2] {
        [Self::json(name, &value), Self::new(format!("{name}.txt"), page.text())]
    }
}

/// Returns all files of the bundle, with the README first.
pub fn files(facts: Facts, now: Timestamp, are_names_hidden: bool) -> Vec<File> {
    let names = &facts.names;
    let report = Report::new(&facts, &[]);
    let topologies: Vec<GetTopologyResponse> =
        facts.regions.iter().map(|region| region.topology.clone()).collect();
    let mut files = vec![
        File::new("README.txt", readme(&facts, now, are_names_hidden)),
        File::json("check", &json!(report)),
        File::new("check.txt", report.text(names, true)),
        File::json("world", &world(&facts.world)),
        File::new("world.txt", top::shown(&facts.world, names, WIDTH).text()),
    ];
    files.extend(File::both("lag", lag::shown(&facts.world)));
    files.extend(File::both("nodes", node::shown(&topologies, names)));
    let listed = facts.regions.iter().map(|region| (&region.topology, &region.shards));
    files.extend(File::both("shards", shard::shown(listed, names)));
    for NodeFacts { row, told } in facts.nodes {
        let name = |file: &str| format!("node-{}/{file}", row.id);
        match told {
            Ok(told) => {
                let GetNodeResponse { metrics, log, .. } = &told.answer;
                files.push(File::new(name("metrics.txt"), metrics));
                files.push(File::new(name("log.txt"), log_text(log)));
                let (value, text) = node::show::shown(told.answer, names);
                files.push(File::json(&name("node"), &value));
                files.push(File::new(name("node.txt"), text));
            }
            Err(silence) => files.push(File::new(name("silent.txt"), format!("{silence}\n"))),
        }
    }
    files
}

fn readme(facts: &Facts, now: Timestamp, are_names_hidden: bool) -> String {
    let silent = facts.nodes.iter().filter(|node| node.told.is_err()).map(|node| node.row.id);
    let silent = facts.names.list(&silent.collect::<Vec<_>>());
    let streams = if are_names_hidden {
        "Stream names are replaced by IDs, such as stream-17. Logs may still contain the names of \
         deleted streams."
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

Nodes that did not report: {silent}

The bundle contains host names, addresses and file paths. Its logs identify clients whose requests were rejected.
{streams}
The bundle does not contain events, event keys or values, API keys or TLS private keys.
",
        moment::text(now.0),
        env!("CARGO_PKG_VERSION"),
    )
}

/// Returns the cluster overview as JSON.
fn world(world: &GetWorldResponse) -> Value {
    let regions = world.regions.iter().map(|region| {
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
        "cluster": world.cluster_uuid,
        "environment": world.environment.as_ref().map(|environment| &environment.name),
        "node": world.node,
        "at_ms": world.at_ms,
        "feature_level": world.feature_level,
        "catalog_voters": world.catalog_voters,
        "regions": regions.collect::<Vec<_>>(),
    })
}

fn log_text(log: &[LogLine]) -> String {
    let mut text = String::new();
    for LogLine { at_ms, level, target, message } in log {
        // Writing to a `String` cannot fail.
        let _ = writeln!(text, "{} {level:>5} {target}: {message}", moment::text(*at_ms));
    }
    text
}
