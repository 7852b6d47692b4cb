//! Generates the reference page for a node's metrics from their definitions.

use meridian_node::{MetricDescription, list_metrics};

use super::{markdown_table, page_header};

const METRICS_PAGE_INTRO: &str = "\
Each node serves Prometheus metrics at `/metrics` on its admin listener. A metric with labels has no series until its first value is
recorded. Counters reset to 0 when the process restarts. See [Monitoring](../operate/monitoring.md) for dashboards and alert rules.

";

const OLD_METRIC_NAMES_INTRO: &str = "
## Old names

These metrics are still exported under their old names, with unchanged values. Names that end in `_ms` are in milliseconds.

";

pub fn render_page() -> String {
    let (legacy_metrics, current_metrics): (Vec<_>, Vec<_>) =
        list_metrics().into_iter().partition(|row| row.replacement_name.is_some());
    let current_metrics = current_metrics.into_iter().map(|row| {
        let labels: Vec<String> = row.label_names.iter().map(|label| format!("`{label}`")).collect();
        [format!("`{}`", row.name), row.kind, labels.join(", "), format!("{}.", row.help)]
    });
    let legacy_metrics =
        legacy_metrics.into_iter().map(|MetricDescription { name, kind, replacement_name, .. }| {
            [format!("`{name}`"), kind, format!("`{}`", replacement_name.unwrap_or_default())]
        });
    page_header("Metrics", "`services/api/transport/src/metrics/table.rs`")
        + METRICS_PAGE_INTRO
        + &markdown_table(["metric", "type", "labels", "meaning"], current_metrics)
        + OLD_METRIC_NAMES_INTRO
        + &markdown_table(["old name", "type", "current name"], legacy_metrics)
}
