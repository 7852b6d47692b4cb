//! Tests a rolling upgrade from the previous release, a downgrade and the finalisation, under load.
//!
//! `MERIDIAN_PREVIOUS_BIN` is the absolute path of the previous release's binary.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, CommandOutput, LoadGenerator, TestCluster, assert_stores_exactly_acked,
    meridian_binary_path, numbered_events, report_skipped_test, wait_until,
};
use meridian_sdk::{Client, ClientOptions, GroupOptions, WorkerOptions};
use meridian_types::feature_level::MAX_FEATURE_LEVEL;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::support::members::{GroupClient, HandledLog, new_runtime};

const REGIONS: [&str; 3] = ["us", "eu", "ap"];
const PREVIOUS_FEATURE_LEVEL: u32 = MAX_FEATURE_LEVEL - 1;
const EVENTS_PER_SEC: u32 = 50;
const OLD_NODE_ERROR: &str = "older than 0.4.0";
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn run(cluster: &TestCluster, line: &str) -> CommandOutput {
    cluster.run_cli(&line.split(' ').collect::<Vec<_>>())
}

/// Repeats an idempotent command until it succeeds, because nodes reconnect and elect leaders after each restart.
fn run_until_success(cluster: &TestCluster, line: &str) -> CommandOutput {
    wait_until(line, WAIT_TIMEOUT, || {
        let output = run(cluster, line);
        if output.exit_code == Some(0) { Ok(output) } else { Err(output.stderr) }
    })
}

/// A cluster in which `ap` publishes to the ordinary stream `events` and to the home stream `orders`.
struct LoadedCluster<'a> {
    runtime: &'a Runtime,
    cluster: TestCluster,
    publishers: [LoadGenerator; 2],
}

impl LoadedCluster<'_> {
    fn wait_for_acks(&mut self) {
        for publisher in &mut self.publishers {
            publisher.wait_for_ack(self.runtime);
        }
    }

    fn restart_with(&mut self, binary: &Path, nodes: &[&str]) {
        self.cluster.set_node_binary(binary);
        for node in nodes {
            self.cluster.terminate(node);
            self.cluster.start_node(node);
            self.wait_for_acks();
        }
    }

    fn fail_over(&mut self, from: &str, to: &str) {
        run_until_success(&self.cluster, &format!("region failover {from} --to {to} --yes"));
        self.wait_for_acks();
    }

    fn kill_and_fail_over(&mut self, from: &str, to: &str) {
        self.cluster.kill_with_sigkill(from);
        self.fail_over(from, to);
        self.cluster.start_node(from);
    }

    fn wait_for_feature_level(&self, expected: u32) {
        for region in REGIONS {
            wait_until(&format!("{region} is at feature level {expected}"), WAIT_TIMEOUT, || {
                let overview = self.runtime.block_on(async {
                    let client = Client::connect(self.cluster.endpoints(region), ClientOptions::default());
                    client.expect("valid endpoints").admin().world(Duration::ZERO).await
                });
                let level = overview.map_err(|error| error.to_string())?.feature_level;
                if level == expected { Ok(()) } else { Err(format!("level {level}")) }
            });
        }
    }

    /// The test's final comparison shows that no refused event was stored.
    fn assert_features_refused(&self, region: &str, expected: &str) {
        let file = self.cluster.test_file_path("event.json");
        std::fs::write(&file, "1").expect("the test's directory is writable");
        let publish = format!("publish events --file {}", file.display());
        for line in [
            &format!("{publish} --idempotency-key a"),
            &format!("{publish} --delay 1h"),
            "group create events filtered --filter key==null",
            "group update events readers --filter key==null",
            "queue create events filtered --filter key==null",
        ] {
            let _ = run(&self.cluster, &format!("{line} --region {region}")).assert_failed_with(&[expected]);
        }
    }

    fn assert_finalisation_refused(&self, contacted_region: &str, outdated_node: &str) {
        let expected = format!("still runs on node {};", self.cluster.node_id(outdated_node));
        wait_until(&expected, WAIT_TIMEOUT, || {
            let output = run(&self.cluster, &format!("upgrade finalize --yes --region {contacted_region}"));
            let error = output.assert_failed_with(&[]).stderr;
            if error.contains(&expected) { Ok(()) } else { Err(error) }
        });
    }
}

#[test]
fn cluster_can_be_downgraded_until_finalised() {
    let Some(previous) = std::env::var_os("MERIDIAN_PREVIOUS_BIN").map(PathBuf::from) else {
        report_skipped_test("cluster_can_be_downgraded_until_finalised", "MERIDIAN_PREVIOUS_BIN is not set");
        return;
    };
    let (current, runtime) = (meridian_binary_path(), new_runtime());
    let cluster = TestCluster::start_with_binary(&previous, ClusterSetup::default(), 1, Vec::new());
    cluster.create_stream("events", 2);
    let _ = run(&cluster, "stream create orders --partitions 2 --home us --region ap").assert_success();
    let _ = run(&cluster, "group create orders global --scope global --region us").assert_success();
    let connect = |name| GroupClient::connect(&runtime, cluster.endpoints("eu"), "eu", ("events", name));
    let (consumed, jobs) = (HandledLog::default(), HandledLog::default());
    let members = [
        connect("readers").join(GroupOptions::default(), &consumed),
        connect("workers").spawn_worker("worker", WorkerOptions::default(), &jobs, |_| async { Ok(()) }),
    ];
    let publishers = ["events", "orders"].map(|stream| {
        LoadGenerator::start(&runtime, &cluster, "ap", stream, EVENTS_PER_SEC, numbered_events())
    });
    let mut loaded = LoadedCluster { runtime: &runtime, cluster, publishers };
    loaded.wait_for_acks();
    loaded.assert_features_refused("eu", OLD_NODE_ERROR);
    for command in ["consume events --until-latest", "search events"] {
        let line = format!("{command} --filter key==null --region eu");
        let _ = run(&loaded.cluster, &line).assert_failed_with(&[OLD_NODE_ERROR]);
    }

    // Upgrade. Fail over in both directions between the releases, and then between upgraded nodes.
    loaded.restart_with(current, &["eu"]);
    loaded.assert_features_refused("eu", "meridian upgrade finalize");
    loaded.fail_over("us", "eu");
    loaded.fail_over("eu", "us");
    loaded.restart_with(current, &["us"]);
    loaded.assert_finalisation_refused("us", "ap");
    loaded.assert_finalisation_refused("ap", "ap");
    loaded.restart_with(current, &["ap"]);
    loaded.kill_and_fail_over("us", "eu");
    run_until_success(&loaded.cluster, "upgrade finalize --dry-run");
    wait_until("`check` reports the pending finalisation", WAIT_TIMEOUT, || {
        let report =
            String::from_utf8_lossy(&run(&loaded.cluster, "check --skip development").stdout).into_owned();
        if report.contains("meridian upgrade finalize") { Ok(()) } else { Err(report) }
    });

    // Downgrade.
    loaded.restart_with(&previous, &["us"]);
    loaded.assert_finalisation_refused("eu", "us");
    loaded.restart_with(&previous, &["eu", "ap"]);
    loaded.fail_over("eu", "us");

    // Upgrade again, and finalise.
    loaded.restart_with(current, &REGIONS);
    loaded.wait_for_feature_level(PREVIOUS_FEATURE_LEVEL);
    for changed in [true, false] {
        let response: Value = run_until_success(&loaded.cluster, "upgrade finalize --yes --json").json();
        assert_eq!(response["changed"], changed, "{response}");
    }
    loaded.wait_for_feature_level(MAX_FEATURE_LEVEL);
    loaded.kill_and_fail_over("us", "eu");

    // The previous release refuses the data, and leaves it intact.
    loaded.cluster.terminate("us");
    loaded.cluster.set_node_binary(&previous);
    loaded.cluster.spawn_node("us");
    loaded.cluster.wait_exit("us");
    let log = loaded.cluster.log_tail("us");
    assert!(log.contains(&format!("supports only level {PREVIOUS_FEATURE_LEVEL}")), "{log}");
    loaded.restart_with(current, &["us"]);

    let LoadedCluster { cluster, publishers, .. } = loaded;
    let [events, orders] = publishers.map(|publisher| publisher.finish(&runtime));
    assert_eq!(cluster.wait_converged("events", WAIT_TIMEOUT).common_event_count, events.len() as u64);
    assert_stores_exactly_acked(&cluster, "ap", "events", &events);
    let values: Vec<String> = events.into_iter().map(|event| event.value).collect();
    consumed.wait_until_all_handled(&values);
    jobs.wait_until_all_handled(&values);
    for member in members {
        member.leave(&runtime);
    }
    // Compare sets, because events that only a killed home had are appended late.
    let acked: BTreeSet<&str> = orders.iter().map(|event| event.value.as_str()).collect();
    for region in REGIONS {
        wait_until(&format!("{region} has all orders"), WAIT_TIMEOUT, || {
            let output = run(&cluster, &format!("consume orders --until-latest --region {region}"));
            let text = String::from_utf8(output.assert_success().stdout).expect("the output is UTF-8");
            let stored: BTreeSet<&str> = text.lines().collect();
            if stored == acked { Ok(()) } else { Err(format!("{} of {}", stored.len(), acked.len())) }
        });
    }
    cluster.wait_converged("orders", WAIT_TIMEOUT);
}
