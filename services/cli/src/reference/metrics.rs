//! Generates the reference page for a node's metrics from their definitions.

use meridian_node::{MetricRow, list_metrics};

use super::{head, table};

const ABOUT: &str = "\
Each node serves Prometheus metrics at `/metrics` on its admin listener. A metric with labels has no series until its first value is
recorded. Counters reset to 0 when the process restarts. See [Monitoring](../operate/monitoring.md) for dashboards and alert rules.

";

const OLD: &str = "
## Old names

These metrics are still exported under their old names, with unchanged values. Names that end in `_ms` are in milliseconds.

";

pub fn page() -> String {
    let (old, now): (Vec<_>, Vec<_>) = list_metrics().into_iter().partition(|row| row.renamed.is_some());
    let now = now.into_iter().map(|row| {
        let labels: Vec<String> = row.labels.iter().map(|label| format!("`{label}`")).collect();
        [format!("`{}`", row.name), row.kind, labels.join(", "), format!("{}.", row.help)]
    });
    let old = old.into_iter().map(|MetricRow { name, kind, renamed, .. }| {
        [format!("`{name}`"), kind, format!("`{}`", renamed.unwrap_or_default())]
    });
    head("Metrics", "`services/api/transport/src/metrics/table.rs`")
        + ABOUT
        + &table(["metric", "type", "labels", "meaning"], now)
        + OLD
        + &table(["old name", "type", "current name"], old)
}
