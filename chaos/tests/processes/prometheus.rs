//! Tests the dashboards and alert rules in infra/observability against a real Prometheus. They must use existing
//! metrics, each rule must fire on time, and a killed region must raise an alert.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use meridian_chaos::{
    ClusterSetup, CommandOutput, RunningCommand, TestCluster, get, report_skipped_test, reserve_free_ports,
    wait_until,
};
use serde_json::{Value, json};

const PROMETHEUS_TIMEOUT: Duration = Duration::from_secs(60);
const REGION_DOWN_ALERT: &str = "MeridianRegionOutOfReach";
/// Labels that Prometheus adds to every scraped series.
const TARGET_LABELS: [&str; 2] = ["job", "instance"];

fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn read_repository_file(name: &str) -> String {
    std::fs::read_to_string(repository_root().join(name)).unwrap_or_else(|error| panic!("{name}: {error}"))
}

/// Returns the path of a tool downloaded by `infra/observability/fetch.sh`, or skips the test if it is missing.
fn find_tool(name: &str, test_name: &str) -> Option<PathBuf> {
    let build_dir = std::env::var_os("MERIDIAN_BUILD").map(PathBuf::from);
    let build_dir =
        build_dir.or_else(|| Some(PathBuf::from(std::env::var_os("HOME")?).join(".cache/meridian")));
    let tool_path = build_dir
        .map(|build_dir| build_dir.join("prometheus").join(name))
        .filter(|tool_path| tool_path.is_file());
    if tool_path.is_none() {
        report_skipped_test(test_name, "there is no Prometheus; fetch it by infra/observability/fetch.sh");
    }
    tool_path
}

fn run_tool(program: &Path, arguments: &[&str], dir: &Path) -> CommandOutput {
    let mut command = Command::new(program);
    command.args(arguments).current_dir(dir);
    let output = RunningCommand::start(command).finish(PROMETHEUS_TIMEOUT);
    assert_eq!(output.exit_code, Some(0), "{arguments:?}: {}", String::from_utf8_lossy(&output.stdout));
    output
}

/// A row of the metrics reference, which is generated from the code.
struct DocumentedMetric {
    name: String,
    is_histogram: bool,
    labels: Vec<String>,
}

fn documented_metrics() -> Vec<DocumentedMetric> {
    let page = read_repository_file("docs/reference/metrics.md");
    let parse_metric_row = |row: &str| {
        let cells: Vec<&str> = row.strip_prefix("| `")?.split(" | ").collect();
        // Skip the rows for old metric names, which have fewer cells.
        let [name, kind, labels, _] = cells[..] else { return None };
        Some(DocumentedMetric {
            name: name.trim_end_matches('`').to_owned(),
            is_histogram: kind == "histogram",
            labels: labels.split('`').skip(1).step_by(2).map(str::to_owned).collect(),
        })
    };
    page.lines().filter_map(parse_metric_row).collect()
}

#[test]
fn every_alert_has_runbook_entry_and_valid_test() {
    let (rules, tests) = (
        read_repository_file("infra/observability/alerts.yml"),
        read_repository_file("infra/observability/alerts.test.yml"),
    );
    let alerts: Vec<&str> = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let runbook_links: Vec<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("runbook_url: ")).collect();
    let expected_links: Vec<String> =
        alerts.iter().map(|alert| format!("docs/operate/runbook.md#{}", alert.to_lowercase())).collect();
    assert!(runbook_links == expected_links && !runbook_links.is_empty(), "{runbook_links:#?}");
    let runbook = read_repository_file("docs/operate/runbook.md");
    let headings: Vec<&str> = runbook.lines().filter_map(|line| line.strip_prefix("## ")).collect();
    assert_eq!(headings, alerts, "the runbook has a heading for each, in the same order");
    for alert in alerts {
        assert!(tests.contains(&format!("alertname=\"{alert}\"")), "{alert} has no test");
    }
    // Check that the rule tests use only documented series, so that a rule with a wrong metric name fails its test.
    let metrics = documented_metrics();
    for series in tests.split("series: '").skip(1).filter_map(|rest| rest.split('\'').next()) {
        let (name, labels) = series.trim_end_matches('}').split_once('{').expect("labels");
        let metric = metrics.iter().find(|metric| metric.name == name);
        assert!(metric.is_some() || name == "up", "no node has {name}");
        let metric_labels = metric.map(|metric| metric.labels.as_slice()).unwrap_or_default();
        for label in labels.split(',').filter_map(|label| Some(label.split_once('=')?.0)) {
            assert!(
                TARGET_LABELS.contains(&label)
                    || metric_labels.iter().any(|metric_labels| metric_labels == label),
                "{name} has no {label}"
            );
        }
    }
}

#[test]
fn alert_rules_fire_on_time() {
    let Some(promtool) = find_tool("promtool", "alert_rules_fire_on_time") else {
        return;
    };
    let dir = repository_root().join("infra/observability");
    run_tool(&promtool, &["test", "rules", "alerts.test.yml", "alerts.hourly.test.yml"], &dir);
    run_tool(&promtool, &["check", "config", "--syntax-only", "prometheus.yml"], &dir);
}

struct Prometheus {
    address: String,
    _process: RunningCommand,
}

impl Prometheus {
    /// Starts Prometheus with the `prometheus.yml` and data in `dir`.
    fn start(program: &Path, dir: &Path) -> Self {
        let address = format!("127.0.0.1:{}", reserve_free_ports(1)[0]);
        let mut command = Command::new(program);
        command
            .args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"])
            .arg(format!("--web.listen-address={address}"))
            .current_dir(dir);
        Self { address, _process: RunningCommand::start(command) }
    }

    fn api_get(&self, path: &str) -> Result<Value, String> {
        let (_, text) = get(&self.address, path).map_err(|error| error.to_string())?;
        let response: Value = serde_json::from_str(&text).map_err(|error| format!("{error}: {text}"))?;
        if response["status"] == "success" { Ok(response["data"].clone()) } else { Err(text) }
    }

    fn get_api_array(&self, path: &str, field: &str) -> Result<Vec<Value>, String> {
        let data = self.api_get(path)?;
        data[field].as_array().cloned().ok_or_else(|| data.to_string())
    }

    /// Runs an instant query and returns its series.
    fn query(&self, query: &str, time: u64) -> Result<Vec<Value>, String> {
        let mut path = format!("/api/v1/query?time={time}&query=");
        for byte in query.bytes() {
            let _ = write!(path, "%{byte:02X}");
        }
        self.get_api_array(&path, "result")
    }

    /// Returns the alerts that are currently firing.
    fn firing_alerts(&self) -> Result<Vec<Value>, String> {
        let alerts = self.get_api_array("/api/v1/alerts", "alerts")?;
        Ok(alerts.into_iter().filter(|alert| alert["state"] == "firing").collect())
    }

    /// Checks that every rule has been evaluated without errors.
    fn check_rules_healthy(&self) -> Result<(), String> {
        let rule_groups = self.get_api_array("/api/v1/rules", "groups")?;
        let mut rules = rule_groups.iter().filter_map(|group| group["rules"].as_array()).flatten();
        match rules.find(|rule| rule["health"] != "ok") {
            None if !rule_groups.is_empty() => Ok(()),
            broken_rule => Err(format!("{broken_rule:?}")),
        }
    }

    /// Checks that `nodes` targets are up, which requires that all their metrics parse.
    fn check_targets_up(&self, nodes: usize) -> Result<(), String> {
        let targets = self.get_api_array("/api/v1/targets?state=active", "activeTargets")?;
        let up_count = targets.iter().filter(|target| target["health"] == "up").count();
        if up_count == nodes { Ok(()) } else { Err(format!("{targets:?}")) }
    }
}

/// Generates ten minutes of samples for every node metric, in OpenMetrics format. Every label has the value `x`.
fn sample_all_series(end_time: u64) -> String {
    let mut samples_text = String::new();
    let mut add_series = |name: &str, labels: &[String], extra_labels: &str| {
        let metric_labels = labels.iter().map(|label| format!(",{label}=\"x\"")).collect::<String>();
        for step in 0..=40 {
            let sample_time_secs = end_time - 600 + 15 * step;
            let _ = writeln!(
                samples_text,
                "{name}{{job=\"x\",instance=\"x\"{metric_labels}{extra_labels}}} {} {sample_time_secs}",
                step + 1
            );
        }
    };
    for DocumentedMetric { name, is_histogram, labels } in documented_metrics() {
        if is_histogram {
            add_series(&format!("{name}_bucket"), &labels, ",le=\"1.0\"");
            add_series(&format!("{name}_bucket"), &labels, ",le=\"+Inf\"");
            add_series(&format!("{name}_sum"), &labels, "");
            add_series(&format!("{name}_count"), &labels, "");
        } else {
            add_series(&name, &labels, "");
        }
    }
    add_series("ALERTS", &[], ",alertname=\"MeridianX\",alertstate=\"firing\",severity=\"x\"");
    samples_text + "# EOF\n"
}

/// Replaces dashboard variables with `x`, and Grafana's built-in intervals with five minutes.
fn substitute_variables(query: &str) -> String {
    let mut parts = query.split('$');
    let mut substituted_query = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split(|c: char| !c.is_alphanumeric() && c != '_').next().unwrap_or_default();
        substituted_query += if name.starts_with("__") { "5m" } else { "x" };
        substituted_query += &part[name.len()..];
    }
    substituted_query
}

#[test]
fn dashboards_use_existing_metrics_and_labels() {
    let test_name = "dashboards_use_existing_metrics_and_labels";
    let (Some(promtool), Some(server)) =
        (find_tool("promtool", test_name), find_tool("prometheus", test_name))
    else {
        return;
    };
    let dir = tempfile::tempdir().expect("a temporary directory");
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("after 1970").as_secs();
    std::fs::write(dir.path().join("all"), sample_all_series(now)).expect("the samples can be written");
    std::fs::write(dir.path().join("prometheus.yml"), "{}").expect("prometheus.yml can be written");
    run_tool(&promtool, &["tsdb", "create-blocks-from", "openmetrics", "all", "data"], dir.path());
    let prometheus = Prometheus::start(&server, dir.path());
    wait_until("Prometheus has the series", PROMETHEUS_TIMEOUT, || {
        match prometheus.query("meridian_node_info", now)?.len() {
            1 => Ok(()),
            other => Err(format!("{other} series")),
        }
    });
    assert_eq!(prometheus.query("meridian_no_such_thing", now), Ok(Vec::new()));

    for name in ["world", "region", "node", "stream", "billing"] {
        let text = read_repository_file(&format!("infra/observability/dashboards/{name}.json"));
        let dashboard: Value = serde_json::from_str(&text).expect(name);
        let panels = dashboard["panels"].as_array().expect(name);
        for target in panels.iter().flat_map(|panel| panel["targets"].as_array().expect(name)) {
            let query = substitute_variables(target["expr"].as_str().expect(name));
            let series =
                prometheus.query(&query, now).unwrap_or_else(|error| panic!("{name}: {query}: {error}"));
            assert!(!series.is_empty(), "{name}: {query} finds nothing: a metric or label does not exist");
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            for label in legend.split("{{").skip(1).filter_map(|rest| rest.split("}}").next()) {
                assert!(series[0]["metric"][label].is_string(), "{name}: {query} has no label {label}");
            }
        }
    }
}

/// Starts Prometheus on a cluster's nodes, with a shortened delay for one alert.
fn monitor_cluster(cluster: &TestCluster, program: &Path) -> Prometheus {
    let dir = cluster.test_file_path("prometheus");
    std::fs::create_dir(&dir).expect("the directory can be created");
    let rules = read_repository_file("infra/observability/alerts.yml");
    let (earlier_rules, rule) =
        rules.split_once(&format!("alert: {REGION_DOWN_ALERT}\n")).expect("the alert exists");
    let patched_rules =
        format!("{earlier_rules}alert: {REGION_DOWN_ALERT}\n{}", rule.replacen("for: 2m", "for: 2s", 1));
    std::fs::write(dir.join("alerts.yml"), patched_rules).expect("alerts.yml can be written");
    let names = cluster.node_names();
    let targets: Vec<&str> =
        names.iter().map(|node| cluster.admin_url(node).trim_start_matches("http://")).collect();
    // Write the configuration as JSON, which is also valid YAML.
    let config = json!({
        "global": {"scrape_interval": "1s", "scrape_timeout": "1s", "evaluation_interval": "1s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [{"job_name": "meridian", "static_configs": [{"targets": targets}]}],
    });
    std::fs::write(dir.join("prometheus.yml"), config.to_string()).expect("prometheus.yml can be written");
    Prometheus::start(program, &dir)
}

#[test]
fn killed_region_raises_alert_until_restarted() {
    let Some(program) = find_tool("prometheus", "killed_region_raises_alert_until_restarted") else { return };
    let mut cluster = TestCluster::start(ClusterSetup { wan_rtts: "", ..ClusterSetup::default() });
    cluster.create_stream("orders", 4);
    let lines: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    cluster.publish("eu", "orders", &lines, &[]);
    let prometheus = monitor_cluster(&cluster, &program);
    wait_until("Prometheus reads all nodes", PROMETHEUS_TIMEOUT, || prometheus.check_targets_up(3));
    wait_until("all rules work", PROMETHEUS_TIMEOUT, || prometheus.check_rules_healthy());
    let check_no_alerts = || match prometheus.firing_alerts()? {
        alerts if alerts.is_empty() => Ok(()),
        alerts => Err(format!("{alerts:?}")),
    };
    wait_until("nothing is wrong", PROMETHEUS_TIMEOUT, check_no_alerts);

    cluster.kill_with_sigkill("eu");
    let alert = wait_until("the others miss eu", PROMETHEUS_TIMEOUT, || {
        prometheus.firing_alerts()?.pop().ok_or_else(|| "no alert".to_owned())
    });
    assert_eq!(
        (&alert["labels"]["alertname"], &alert["labels"]["source"]),
        (&json!(REGION_DOWN_ALERT), &json!("eu"))
    );

    cluster.start_node("eu");
    wait_until("eu is reachable again", PROMETHEUS_TIMEOUT, check_no_alerts);
}
