//! Tests that the current build opens and keeps working with the data of every release.
//!
//! Each archive in `tests/stored` holds a cluster written by a release, and that release's responses about it.
//! `tests/stored/pack.sh` creates the archive for a new release or an unreleased feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{
    ClusterSetup, CommandOutput, RunningCommand, TestCluster, get, meridian_binary_path, reserve_free_ports,
    wait_until,
};
use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::publish_batches_response::Result as BatchOutcome;
use meridian_sdk::v1::subscribe_request::Request;
use meridian_sdk::v1::subscribe_response::Response;
use meridian_sdk::v1::{self, subscribe_start::From};
use meridian_sdk::{Client, ClientOptions};
use serde_json::Value;

use crate::metering::FakeClusterClock;
use crate::support::kafka;

const STREAMS: [&str; 3] = ["orders", "grown", "large"];
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const CREDIT_BYTES: u64 = 1 << 30;

/// Events as printed by `consume --with-metadata`, one line each, including their positions.
type EventLines = BTreeSet<String>;

fn parse_event_lines(text: &str) -> EventLines {
    let events: EventLines = text.lines().map(str::to_owned).collect();
    assert_eq!(events.len(), text.lines().count(), "an event comes once");
    events
}

fn consume(cluster: &TestCluster, region: &str, stream: &str, from: &str) -> EventLines {
    let arguments =
        ["consume", stream, "--until-caught-up", "--with-metadata", "--region", region, "--from", from];
    parse_event_lines(
        &String::from_utf8(cluster.run_cli(&arguments).assert_success().stdout).expect("the output is UTF-8"),
    )
}

fn unpack(archive: &Path, target_dir: &Path) {
    let tar_status = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(target_dir).status();
    assert!(tar_status.as_ref().is_ok_and(std::process::ExitStatus::success), "{archive:?}: {tar_status:?}");
}

/// Configures every node to check retention frequently and free space immediately.
fn enable_fast_retention(cluster_dir: &Path) {
    let files = std::fs::read_dir(cluster_dir)
        .expect("read the directory")
        .flatten()
        .map(|entry| entry.path().join("node.toml"));
    for file in files.filter(|file| file.exists()) {
        let config_toml = std::fs::read_to_string(&file).expect("node.toml is readable");
        let mut table: toml::Table = config_toml.parse().expect("node.toml is valid TOML");
        let storage = table.entry("storage").or_insert(toml::Table::new().into());
        let storage = storage.as_table_mut().expect("a section");
        storage.insert("retention_check_every".to_owned(), "100ms".into());
        storage.insert("dropped_leaves_within".to_owned(), "0s".into());
        std::fs::write(&file, table.to_string()).expect("node.toml is writable");
    }
}

fn compacted_file_count(cluster: &TestCluster, region: &str) -> u64 {
    let (_, text) = get(cluster.admin_url(region), "/metrics").expect("the node is running");
    let metric_value = text.lines().find_map(|line| line.strip_prefix("meridian_settled_files_total "));
    metric_value.map_or(0, |metric_value| metric_value.parse().expect("an integer"))
}

/// Drops most of a stream by retention, and waits until every region has dropped events and compacted a volume file.
fn force_file_compaction(cluster: &TestCluster, stream: &str) {
    let regions = cluster.regions();
    let compacted_before: Vec<u64> =
        regions.iter().map(|region| compacted_file_count(cluster, region)).collect();
    let events_before = consume(cluster, "us", stream, "start").len();
    let _ =
        cluster.run_cli(&["stream", "update", stream, "--retention-bytes", "2MiB", "--yes"]).assert_success();
    for (region, compacted_before) in regions.iter().zip(compacted_before) {
        wait_until(&format!("{region} settles a file"), WAIT_TIMEOUT, || {
            let compacted_count = compacted_file_count(cluster, region);
            if compacted_count > compacted_before {
                Ok(())
            } else {
                Err(format!("{compacted_count} files are settled"))
            }
        });
        wait_until(&format!("{region} drops events"), WAIT_TIMEOUT, || {
            let events = consume(cluster, region, stream, "start").len();
            if events < events_before { Ok(()) } else { Err(format!("{events} events are kept")) }
        });
    }
}

/// Resends the last batch of each of a region's own lanes, like a publisher that missed the response, and asserts that
/// it is deduplicated.
async fn resend_last_batches(endpoint: String, stream: &str, region: u32) {
    let mut client = EventServiceClient::connect(endpoint).await.expect("the node is ready");
    let stream = Some(v1::StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() });
    let start = v1::SubscribeStart {
        stream: stream.clone(),
        from: Some(From::Earliest(v1::Earliest {})),
        credit_bytes: CREDIT_BYTES,
        ..v1::SubscribeStart::default()
    };
    let start_requests = tokio_stream::once(v1::SubscribeRequest { request: Some(Request::Start(start)) });
    let mut responses = client.subscribe(start_requests).await.expect("the subscription starts").into_inner();
    let mut last_batches = BTreeMap::new();
    loop {
        match responses
            .message()
            .await
            .expect("the subscription stays open")
            .and_then(|response| response.response)
        {
            Some(Response::Batch(batch)) => {
                let lane = batch.lane.expect("a batch has a lane");
                if lane.origin.is_some_and(|origin| origin.region == region) {
                    last_batches.insert(lane.partition, batch);
                }
            }
            Some(Response::Mark(mark)) if mark.caught_up => break,
            Some(_) => {}
            None => panic!("the subscription ended"),
        }
    }
    assert!(!last_batches.is_empty());
    let retry_requests =
        last_batches.clone().into_iter().map(move |(partition, batch)| v1::PublishBatchesRequest {
            request_id: u64::from(partition),
            stream: stream.clone(),
            partition,
            batch: batch.batch,
            ..v1::PublishBatchesRequest::default()
        });
    let mut responses =
        client.publish_batches(tokio_stream::iter(retry_requests)).await.expect("taken").into_inner();
    for _ in 0..last_batches.len() {
        let response =
            responses.message().await.expect("the call stays open").expect("every batch gets a response");
        let stored_batch = &last_batches[&(response.request_id as u32)];
        match response.result {
            Some(BatchOutcome::Published(published)) => {
                let offset = published.first.expect("a place").offset;
                assert_eq!(
                    (published.duplicate, offset),
                    (true, stored_batch.base_offset),
                    "{stored_batch:?}"
                );
            }
            other => panic!("{other:?}"),
        }
    }
}

fn feature_level(cluster: &TestCluster) -> u32 {
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = Client::connect(cluster.endpoints("us"), ClientOptions::default()).expect("endpoints");
        client.admin().world(Duration::ZERO).await.expect("the node is running").feature_level
    })
}

fn wait_for_index_format(cluster: &TestCluster, format: u32) {
    for region in cluster.regions() {
        let dir = cluster.node_dir(&region).to_str().expect("a path in UTF-8");
        wait_until(&format!("the index of {region} is of format {format}"), WAIT_TIMEOUT, || {
            let output = Command::new(meridian_binary_path())
                .args(["disk", "inspect", "--data", dir, "--json"])
                .output();
            let output = output.expect("the binary can be started");
            match serde_json::from_slice::<Value>(&output.stdout) {
                Ok(report) if report["index_format"] == format => Ok(()),
                Ok(report) => Err(report["index_format"].to_string()),
                Err(_) => Err(String::from_utf8_lossy(&output.stderr).into_owned()),
            }
        });
    }
}

/// A line of `answers.ndjson`: a command, and the response of the Meridian release that wrote the archive.
#[derive(serde::Deserialize)]
struct RecordedCommand {
    /// File with the caller's API key, relative to the cluster's directory. Absent if the cluster requires no key.
    key: Option<String>,
    arguments: Vec<String>,
    code: i32,
    /// The JSON values that the command printed, without the fields that change with time.
    output: Value,
}

/// Whether `actual` equals `recorded`, except that its objects may have more fields.
fn matches_recorded(actual: &Value, recorded: &Value) -> bool {
    match (actual, recorded) {
        (Value::Object(actual), Value::Object(recorded)) => recorded
            .iter()
            .all(|(name, field)| actual.get(name).is_some_and(|actual| matches_recorded(actual, field))),
        (Value::Array(actual), Value::Array(recorded)) => {
            actual.len() == recorded.len()
                && actual.iter().zip(recorded).all(|(actual, item)| matches_recorded(actual, item))
        }
        _ => actual == recorded,
    }
}

/// Runs the commands recorded in `answers.ndjson` in order, and checks that each gives the same response as the earlier
/// release that recorded it.
fn check_recorded_commands(cluster: &TestCluster) {
    let lines =
        std::fs::read_to_string(cluster.test_file_path("answers.ndjson")).expect("the archive has answers");
    assert!(!lines.is_empty());
    for line in lines.lines() {
        let recorded: RecordedCommand = serde_json::from_str(line).expect("a recorded command");
        let arguments: Vec<&str> = recorded.arguments.iter().map(String::as_str).collect();
        // Retry, because a node reports ready before it has caught up with the other regions.
        wait_until(&format!("`{}` answers as the release did", arguments.join(" ")), WAIT_TIMEOUT, || {
            // `TestCluster::cli_command` is unsuitable, because commands that read a backup take no `--cluster`.
            let mut command = Command::new(meridian_binary_path());
            command.args(&arguments).current_dir(cluster.test_file_path("."));
            command.env("MERIDIAN_CLUSTER", cluster.test_file_path("cluster.json"));
            if let Some(key) = &recorded.key {
                command.env("MERIDIAN_API_KEY_FILE", cluster.test_file_path(key));
            }
            let result = RunningCommand::start(command).finish(WAIT_TIMEOUT);
            let values = serde_json::Deserializer::from_slice(&result.stdout).into_iter::<Value>();
            let output = Value::Array(values.collect::<Result<_, _>>().expect("the command prints JSON"));
            if result.exit_code == Some(recorded.code) && matches_recorded(&output, &recorded.output) {
                return Ok(());
            }
            let (actual, expected) = (output.to_string(), recorded.output.to_string());
            Err(format!(
                "exit code {:?}\n{}\n  actual: {actual:.8000}\nrecorded: {expected:.8000}",
                result.exit_code, result.stderr
            ))
        });
    }
}

fn open_cluster_from_release(release: &str) -> TestCluster {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/stored/{release}.tar.gz"));
    TestCluster::start_from_data(|dir| {
        unpack(&archive, dir);
        enable_fast_retention(dir);
    })
}

/// Checks the ID in the `meridian-founding` response header, which the node in region `us` sends to the cluster's
/// owner.
fn check_founding_id(cluster: &TestCluster) {
    let key = std::fs::read_to_string(cluster.test_file_path("keys/owner")).expect("the archive has the key");
    let mut request = tonic::Request::new(v1::GetTopologyRequest::default());
    let authorization = format!("Bearer {}", key.trim()).parse().expect("a key is ASCII");
    request.metadata_mut().insert("authorization", authorization);
    let response = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = ClusterServiceClient::connect(cluster.endpoint("us").to_owned()).await;
        client.expect("the node is ready").get_topology(request).await.expect("it answers")
    });
    let id = response.metadata().get("meridian-founding").expect("every response has the header");
    let archived_id =
        std::fs::read_to_string(cluster.test_file_path("read/founding")).expect("the archive has the ID");
    assert_eq!(id.to_str().expect("the header is ASCII"), archived_id.trim());
}

/// Starts all nodes, which must be stopped.
fn start_all(cluster: &mut TestCluster) {
    for region in cluster.regions() {
        cluster.spawn_node(&region);
    }
    for region in cluster.regions() {
        cluster.wait_ready(&region);
    }
}

/// Checks the events in a cluster that was started from an archive of a release's data, then changes and restarts the
/// cluster. Returns the address of a Kafka listener in region `us`.
fn check_events_and_continue(cluster: &mut TestCluster) -> String {
    let read_recorded_file = |name: String| {
        std::fs::read_to_string(cluster.test_file_path("read").join(name)).expect("the archive has the file")
    };
    let recorded_events =
        STREAMS.map(|stream| parse_event_lines(&read_recorded_file(format!("{stream}.ndjson"))));
    for (stream, recorded_events) in STREAMS.into_iter().zip(&recorded_events) {
        assert_eq!(
            cluster.wait_converged(stream, WAIT_TIMEOUT).common_event_count,
            recorded_events.len() as u64
        );
        // Avoid `assert_eq`, which would print every event.
        assert!(
            consume(cluster, "eu", stream, "start") == *recorded_events,
            "other events are read in {stream}"
        );
        let mut remaining_events =
            consume(cluster, "ap", stream, read_recorded_file(format!("{stream}.cursor")).trim());
        remaining_events.append(&mut parse_event_lines(&read_recorded_file(format!("{stream}.first"))));
        assert!(
            remaining_events == *recorded_events,
            "a cursor of the release resumes at another position in {stream}"
        );
    }
    let _ = cluster.run_cli(&["stream", "get", "gone"]).assert_failed_with(&["STREAM_NOT_FOUND"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(resend_last_batches(cluster.endpoint("us").to_owned(), "orders", 1));

    // In a cluster created by release 0.1.0, the first stream deletion raises the feature level.
    let _ = cluster.run_cli(&["stream", "delete", "grown"]).assert_success();
    cluster.publish("eu", "orders", &["1".to_owned(), "2".to_owned()], &[]);
    force_file_compaction(cluster, "large");
    let listener = format!("127.0.0.1:{}", reserve_free_ports(1)[0]);
    cluster.edit_config("us", |config| {
        let listen_section = config["listen"].as_table_mut().expect("a section");
        listen_section.insert("kafka".to_owned(), listener.as_str().into());
    });
    cluster.kill_with_sigkill("us");
    cluster.terminate("eu");
    cluster.terminate("ap");
    start_all(cluster);
    assert_eq!(
        cluster.wait_converged("orders", WAIT_TIMEOUT).common_event_count,
        recorded_events[0].len() as u64 + 2
    );
    assert!(
        consume(cluster, "us", "orders", "start").is_superset(&recorded_events[0]),
        "a restart loses events"
    );
    let remaining_events = consume(cluster, "us", "large", "start");
    assert!(
        !remaining_events.is_empty()
            && remaining_events.len() < recorded_events[2].len()
            && remaining_events.is_subset(&recorded_events[2]),
        "{} are kept",
        remaining_events.len()
    );
    listener
}

#[test]
fn data_of_release_0_1_0_opens_and_keeps_working() {
    let mut cluster = open_cluster_from_release("0.1.0");
    let listener = check_events_and_continue(&mut cluster);

    // The first Kafka transaction must raise the cluster's feature level, and each node that stores the transaction's
    // commit marker must upgrade its index format.
    wait_for_index_format(&cluster, 3);
    assert!(feature_level(&cluster) < 10);
    let events_before_commit = consume(&cluster, "eu", "orders", "start");
    kafka::commit_empty_transaction(&listener, "orders");
    assert_eq!(feature_level(&cluster), 10);
    wait_for_index_format(&cluster, 4);
    cluster.kill_with_sigkill("eu");
    cluster.start_node("eu");
    assert!(
        consume(&cluster, "eu", "orders", "start") == events_before_commit,
        "a transaction changes what was there"
    );
}

#[test]
fn cluster_of_release_0_1_0_gains_a_region() {
    let mut cluster = open_cluster_from_release("0.1.0");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for region in cluster.regions() {
        wait_until(&format!("{region} knows that all nodes are upgraded"), WAIT_TIMEOUT, || {
            let topology = runtime.block_on(async {
                let client = Client::connect(cluster.endpoints(&region), ClientOptions::default());
                client.expect("endpoints").admin().topology().await.expect("the node is running")
            });
            let level = topology.supported_feature_level;
            if level >= 13 { Ok(()) } else { Err(format!("the nodes support level {level}")) }
        });
    }
    let _ = cluster.spawn_dev_command(&["add-region", "sa"]).finish(2 * WAIT_TIMEOUT).assert_success();
    cluster.reload_regions();
    for stream in STREAMS {
        cluster.wait_converged(stream, WAIT_TIMEOUT);
        let recorded = std::fs::read_to_string(cluster.test_file_path(&format!("read/{stream}.ndjson")));
        let recorded = parse_event_lines(&recorded.expect("the archive has the file"));
        assert!(consume(&cluster, "sa", stream, "start") == recorded, "other events are read in {stream}");
    }
}

/// Checks an archive of `tests/stored/pack.sh` from release 0.2.0 or later, whose feature level is `level`. Disables
/// authentication, and returns the address of a Kafka listener in region `us`.
fn check_release_and_continue(cluster: &mut TestCluster, level: u32) -> String {
    let usage_reports_path = cluster.node_dir("us").join("usage-reports");
    let packed_reports =
        std::fs::read(cluster.test_file_path("read/usage-reports")).expect("the archive has a copy");
    check_recorded_commands(cluster);

    // The remaining checks use clients without an API key.
    for region in cluster.regions() {
        cluster.terminate(&region);
        cluster.edit_config(&region, |config| {
            config.remove("auth");
        });
    }
    // Check that the node could read the `usage-reports` file. A changed file proves this, because a node replaces or
    // removes the file only after reading it successfully.
    assert!(
        std::fs::read(usage_reports_path).ok() != Some(packed_reports),
        "the usage reports were not read"
    );
    start_all(cluster);
    assert_eq!(feature_level(cluster), level);
    wait_for_index_format(cluster, 4);

    let listener = check_events_and_continue(cluster);
    // Reuse a transactional ID that is already in the archived data.
    let events_before = consume(cluster, "us", "payments", "start");
    kafka::commit_empty_transaction(&listener, "payments");
    assert_eq!(consume(cluster, "us", "payments", "start"), events_before);
    listener
}

#[test]
fn data_of_release_0_2_0_opens_and_keeps_working() {
    check_release_and_continue(&mut open_cluster_from_release("0.2.0"), 12);
}

/// The recorded commands also restore backups in formats 1 and 2.
#[test]
fn data_of_release_0_3_0_opens_and_keeps_working() {
    let mut cluster = open_cluster_from_release("0.3.0");
    check_founding_id(&cluster);
    let listener = check_release_and_continue(&mut cluster, 13);

    let group = kafka::describe_group(&listener, "kafka-member");
    assert!(group.contains("Stable") && group.contains("rdkafka"), "the member is missing: {group:?}");
    let share_groups = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = Client::connect(cluster.endpoints("us"), ClientOptions::default()).expect("endpoints");
        client.admin().list_share_group_settings().await.expect("the node is running")
    });
    let limits: Vec<_> = share_groups.iter().map(|share| (share.group.as_str(), share.max_tries)).collect();
    assert_eq!(limits, [("kafka-share", 7)]);
    assert_eq!(feature_level(&cluster), 13, "the cluster can no longer be downgraded");
}

/// To simulate a node of release 0.2.0, the test admits a node but never starts it, which also keeps the cluster at
/// feature level 12.
#[test]
fn features_of_level_13_wait_for_a_node_of_release_0_2_0() {
    let cluster = open_cluster_from_release("0.2.0");
    let run_as_owner = |line: &str| -> CommandOutput {
        let mut command = cluster.cli_command(&line.split(' ').collect::<Vec<_>>());
        command.env("MERIDIAN_API_KEY_FILE", cluster.test_file_path("keys/owner"));
        RunningCommand::start(command).finish(WAIT_TIMEOUT)
    };
    let (disk, ports) = ("6f1c0a52-3b7e-4d19-9a44-0c5d2e8f7b61", reserve_free_ports(2));
    let addresses = format!("--peer http://127.0.0.1:{} --client http://127.0.0.1:{}", ports[0], ports[1]);
    let _ = run_as_owner("group create orders shared --scope global --region us").assert_success();
    let _ = run_as_owner("group create orders local --region us").assert_success();
    let _ = run_as_owner("group update orders shared --scope global --region us").assert_success();
    let _ = run_as_owner(&format!("node add 99 --region us --disk {disk} {addresses}")).assert_success();
    wait_until("us knows the node", WAIT_TIMEOUT, || {
        // `transaction skip` must fail although no transaction is stalled, because the older node might have a stalled
        // transaction that it does not report.
        let result = run_as_owner("transaction skip orders --region us");
        if result.exit_code != Some(0) && result.stderr.contains("node 99") {
            Ok(())
        } else {
            Err(result.stderr)
        }
    });

    // Only an update that changes a group's scope needs feature level 13.
    let _ = run_as_owner("group update orders shared --scope global --region us").assert_success();
    let _ =
        run_as_owner("group update orders local --scope global --region us").assert_failed_with(&["node 99"]);

    // If `--deletion-protection` is rejected, the create command must leave no new group behind, and must not delete
    // an existing group.
    for create in ["group create orders guarded", "queue create orders guarded", "group create orders local"]
    {
        let _ = run_as_owner(&format!("{create} --deletion-protection --region us"))
            .assert_failed_with(&["node 99"]);
        let _ = run_as_owner("group describe orders guarded --region us")
            .assert_failed_with(&["GROUP_NOT_FOUND"]);
    }
    let _ = run_as_owner("group describe orders local --region us").assert_success();

    // Trim job 2, which was dead-lettered, from its stream. The job then cannot be redriven (queued again), because
    // the older node cannot deliver a job from its copy in the dead-letter stream.
    let _ = run_as_owner("stream trim jobs --before now --yes --region us").assert_success();
    let redrive_response = wait_until("the redrive meets the letter", WAIT_TIMEOUT, || {
        let response: Value =
            run_as_owner("queue redrive jobs workers --region us --json").assert_success().json();
        if response["redriven"] == 0 && response["gone"] == 0 {
            Err(response.to_string())
        } else {
            Ok(response)
        }
    });
    assert_eq!([&redrive_response["redriven"], &redrive_response["gone"]], [0, 1]);
}

/// Opens a data archive from a development build. The archive's events use the 0.2.0 format, so the test compares only
/// the recorded command responses.
#[test]
fn data_of_feature_level_13_opens() {
    let cluster = open_cluster_from_release("level-13");
    check_recorded_commands(&cluster);
    check_founding_id(&cluster);
}

#[test]
fn data_with_changed_regions_opens() {
    check_changed_regions("level-13-regions");
}

#[test]
fn data_of_release_0_3_0_with_changed_regions_opens() {
    check_changed_regions("0.3.0-regions");
}

/// The other nodes know an added node's addresses only from the catalog, which still has the archive's ports.
fn update_node_addresses(cluster: &TestCluster, node: &str) {
    let config = cluster.config_path(node);
    let config = config.to_str().expect("a path in UTF-8");
    let _ = cluster.run_cli(&["node", "add", "--config", config]).assert_success();
}

/// Opens an archive of `tests/stored/pack-regions.sh`. Its recorded commands cover the regions, links, restrictions,
/// shards, an invoice, `verify` of every stream, and the events of the streams that have one lane.
fn check_changed_regions(archive: &str) {
    let cluster = open_cluster_from_release(archive);
    update_node_addresses(&cluster, "sa");
    check_recorded_commands(&cluster);
    for stream in ["orders", "private", "wide"] {
        let recorded = std::fs::read_to_string(cluster.test_file_path(&format!("read/{stream}.ndjson")));
        let recorded = parse_event_lines(&recorded.expect("the archive has the file"));
        for region in ["eu", "sa"] {
            assert_eq!(consume(&cluster, region, stream, "start"), recorded, "{stream} in {region}");
        }
    }
    let output = cluster.run_cli(&["consume", "private", "--until-latest", "--region", "us"]);
    let _ = output.assert_failed_with(&["PLACEMENT_REFUSED"]);
}

/// Opens the archive of `tests/stored/pack-homes.sh`, which has planned, forced and late segments.
#[test]
fn data_with_home_streams_opens() {
    let cluster = open_cluster_from_release("level-13-homes");
    check_recorded_commands(&cluster);
    let _ = cluster.run_cli(&["stream", "move", "orders", "--to", "us"]).assert_success();
}

/// Opens the archive of `tests/stored/pack-failover.sh`, which has a commit journal, a cut and a stored failover.
#[test]
fn data_after_a_failover_opens() {
    let cluster = open_cluster_from_release("level-14-failover");
    check_recorded_commands(&cluster);
    let _ = cluster.run_cli(&["region", "failback", "us", "--yes"]).assert_success();
}

/// Opens the archive of `tests/stored/pack-domain.sh`, which has a quarantined tail, adopted groups, transactions that
/// were open at a cut, and partition barriers.
#[test]
fn data_with_a_failover_domain_opens() {
    let cluster = open_cluster_from_release("level-14-domain");
    check_recorded_commands(&cluster);
    let _ = cluster.run_cli(&["tenant", "update", "default", "--home", "ap"]).assert_success();
    let resume = ["consume", "orders", "--group", "reports", "--limit", "2", "--region", "eu"];
    assert_eq!(cluster.run_cli(&resume).assert_success().stdout, b"4\n5\n");
}

/// Opens the archive of `tests/stored/pack-converted.sh`.
#[test]
fn data_with_converted_and_coupled_streams_opens() {
    let cluster = open_cluster_from_release("level-14-converted");
    check_recorded_commands(&cluster);
    let _ = cluster.run_cli(&["stream", "move", "debits", "--to", "ap", "--force", "--yes"]).assert_success();
    let credits = cluster.run_cli(&["stream", "describe", "credits", "--json"]).assert_success();
    let credits: serde_json::Value = serde_json::from_slice(&credits.stdout).expect("the output is JSON");
    assert_eq!(credits["home"]["region"], "ap", "{credits}");
}

/// Opens the archive of `tests/stored/pack-kinds.sh`.
#[test]
fn data_with_changed_kinds_and_zones_opens() {
    let cluster = open_cluster_from_release("level-14-kinds");
    check_recorded_commands(&cluster);
    for (stream, kind) in [("ordered", "home"), ("home-ordered-home", "ordered")] {
        let _ = cluster.run_cli(&["stream", "convert", stream, "--to", kind, "--yes"]).assert_success();
    }
    check_recorded_commands(&cluster);
}

/// Opens the archive of `tests/stored/pack-moves.sh`.
#[test]
fn data_with_moved_and_restricted_streams_opens() {
    let cluster = open_cluster_from_release("level-14-moves");
    let check_events = |stream: &str| {
        let recorded = std::fs::read_to_string(cluster.test_file_path(&format!("{stream}.ndjson")));
        let recorded = parse_event_lines(&recorded.expect("the archive has the file"));
        assert_eq!(recorded.len(), 4);
        for region in ["us", "eu"] {
            assert_eq!(consume(&cluster, region, stream, "start"), recorded, "{stream} in {region}");
        }
    };
    // Releases 0.1 to 0.3 refuse this format.
    wait_for_index_format(&cluster, 5);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for stream in ["moved", "restricted"] {
        check_events(stream);
        runtime.block_on(resend_last_batches(cluster.endpoint("us").to_owned(), stream, 1));
    }
    let _ =
        cluster.run_cli(&["stream", "move", "moved", "--shards", "3", "--wait", "--yes"]).assert_success();
    check_events("moved");
}

/// Opens the archive of `tests/stored/pack-messaging.sh`.
#[test]
fn data_with_idempotency_keys_filters_and_scheduled_jobs_opens() {
    /// An hour after the archive's `packed-at`.
    const START_UNIX_SECS: i64 = 1_798_974_756;
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/level-14-messaging.tar.gz");
    let mut clock = FakeClusterClock::starting_at(START_UNIX_SECS);
    let cluster = clock.start_from_data(|dir| unpack(&archive, dir));
    let run = |command: &str, path: Option<&str>| {
        let path = path.map(|name| cluster.test_file_path(name));
        let mut arguments: Vec<&str> = command.split(' ').collect();
        arguments.extend(path.iter().filter_map(|path| path.to_str()).chain(["--region", "us"]));
        String::from_utf8(cluster.run_cli(&arguments).assert_success().stdout).expect("the output is text")
    };
    run("publish orders --key-field customer --idempotency-key-field id --file", Some("orders.ndjson"));
    assert_eq!(consume(&cluster, "us", "orders", "start").len(), 7);
    assert!(run("group show orders large", None).contains("value.id > 4"));
    run("backup verify --against-cluster", Some("backup"));
    let queue: Value = serde_json::from_str(&run("queue show orders reminders --json", None)).expect("JSON");
    assert_eq!(queue["queue"]["scheduled"], 1, "{queue}");
    clock.jump_to(START_UNIX_SECS + 7 * 24 * 3600);
    // The shell ignores the options that `run_cli` appends.
    let (job, cluster_file) = (cluster.test_file_path("job"), cluster.test_file_path("cluster.json"));
    let [job_path, cluster_path] = [&job, &cluster_file].map(|path| path.to_str().expect("a path in UTF-8"));
    let work =
        ["queue", "work", "orders", "reminders", "--limit", "1", "--region", "us", "--cluster", cluster_path];
    let _ =
        cluster.run_cli(&[&work[..], &["--", "sh", "-c", "cat >\"$0\"", job_path]].concat()).assert_success();
    assert!(std::fs::read_to_string(job).expect("the worker has run").contains("remind"));
}

/// Opens the archive of `tests/stored/pack-restores.sh`.
#[test]
fn data_after_restores_opens() {
    let cluster = open_cluster_from_release("level-14-restores");
    update_node_addresses(&cluster, "ap");
    check_recorded_commands(&cluster);
    for region in ["us", "eu", "ap"] {
        cluster.publish(region, "orders", &["1".to_owned()], &[]);
    }
    // The count includes the shard restore's marker in each of the two partitions.
    assert_eq!(cluster.wait_converged("orders", WAIT_TIMEOUT).common_event_count, 18);
    assert_eq!(consume(&cluster, "us", "orders", "start").len(), 16);
    check_redrive(&cluster);
}

#[test]
fn backup_of_feature_level_14_restores_with_its_offsets() {
    let cluster = TestCluster::start(ClusterSetup::default());
    let dir = cluster.test_file_path("archive");
    std::fs::create_dir(&dir).expect("the folder is writable");
    unpack(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/stored/level-14-restores.tar.gz"), &dir);
    let backup = dir.join("backup");
    let backup = backup.to_str().expect("a path in UTF-8");
    let _ =
        cluster.run_cli(&["backup", "restore", backup, "--keep-offsets", "--region", "us"]).assert_success();
    for stream in ["orders", "moved", "ordered", "jobs", "failed"] {
        let recorded = std::fs::read_to_string(dir.join(format!("read/{stream}.ndjson")));
        let recorded = parse_event_lines(&recorded.expect("the archive has the file"));
        wait_until(&format!("{stream} has the backup's events"), WAIT_TIMEOUT, || {
            let events = consume(&cluster, "us", stream, "start");
            if events == recorded { Ok(()) } else { Err(format!("{events:?}")) }
        });
    }
    check_redrive(&cluster);
}

/// Opens the archive of `tests/stored/pack-holes.sh`.
#[test]
fn data_with_order_holes_and_trim_anchors_opens() {
    let cluster = open_cluster_from_release("level-14-holes");
    check_recorded_commands(&cluster);
    // A node that misread its progress count, mark or end marker would be in doubt, and accept no events.
    for region in ["us", "eu"] {
        cluster.publish(region, "ordered", &["1".to_owned()], &[]);
    }
    wait_until("the order continues after its hole", WAIT_TIMEOUT, || {
        let events = consume(&cluster, "us", "ordered", "start");
        if events.len() == 8 { Ok(()) } else { Err(format!("{events:?}")) }
    });
}

/// Opens the archive of `tests/stored/pack-tiers.sh`.
#[test]
fn compacted_and_tiered_data_opens() {
    let cluster = open_cluster_from_release("level-14-tiers");
    check_recorded_commands(&cluster);
    for stream in ["table", "tiered-table"] {
        cluster.publish("us", stream, &[r#"{"key":"b","value":null}"#.to_owned()], &["--with-metadata"]);
        wait_until("compaction removes an archived value and its new tombstone", WAIT_TIMEOUT, || {
            let events = consume(&cluster, "eu", stream, "start");
            if events.len() == 2 { Ok(()) } else { Err(format!("{events:?}")) }
        });
    }
}

/// Redrives the only dead letter of `tests/stored/pack-restores.sh`.
fn check_redrive(cluster: &TestCluster) {
    let redrive = ["queue", "redrive", "jobs", "workers", "--region", "us", "--json"];
    let report: Value = cluster.run_cli(&redrive).assert_success().json();
    assert_eq!(report["redriven"], 1, "{report}");
}

/// Opens the archive of `tests/stored/pack-ordered.sh`, whose order records are from three terms.
#[test]
fn data_with_ordered_streams_opens() {
    let cluster = open_cluster_from_release("level-13-ordered");
    check_recorded_commands(&cluster);
    let _ = cluster.run_cli(&["stream", "move", "orders", "--to", "us"]).assert_success();
}

/// Opens the archive of `tests/stored/pack-groups.sh`.
#[test]
fn data_with_grants_to_groups_opens() {
    check_recorded_commands(&open_cluster_from_release("level-13-groups"));
}

/// Opens the archive of `tests/stored/pack-schemas.sh`. Its recorded commands cover schemas, their settings, contracts
/// and decoded events.
#[test]
fn data_with_schemas_opens() {
    let cluster = open_cluster_from_release("level-13-schemas");
    check_recorded_commands(&cluster);
    let file = cluster.test_file_path("next.avsc");
    std::fs::write(&file, r#""long""#).expect("the folder is writable");
    let file = file.to_str().expect("a path in UTF-8");
    let _ = cluster.run_cli(&["schema", "register", "next", file]).assert_success();
    let _ = cluster.run_cli(&["schema", "get", "--id", "7"]).assert_success();
    let _ = cluster.run_cli(&["schema", "get", "--id", "6"]).assert_failed_with(&["schema 6"]);
    let _ = cluster
        .run_cli(&["publish", "orders", "--text", "--file", file, "--region", "us"])
        .assert_failed_with(&["BAD_BATCH"]);
}
