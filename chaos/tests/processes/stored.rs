//! Tests that the current build opens and keeps working with the data of every release.
//!
//! Each archive in `tests/stored` holds a cluster written by a release, and that release's responses about it.
//! `tests/stored/pack.sh` creates the archive for a new release or an unreleased feature level.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use meridian_chaos::{Background, Ended, World, free_ports, get, meridian, until};
use meridian_sdk::v1::cluster_service_client::ClusterServiceClient;
use meridian_sdk::v1::event_service_client::EventServiceClient;
use meridian_sdk::v1::publish_batches_response::Result as Answer;
use meridian_sdk::v1::subscribe_request::Request;
use meridian_sdk::v1::subscribe_response::Response;
use meridian_sdk::v1::{self, subscribe_start::From};
use meridian_sdk::{Client, ClientOptions};
use serde_json::Value;

use crate::support::kafka;

const STREAMS: [&str; 3] = ["orders", "grown", "large"];
const WITHIN: Duration = Duration::from_secs(60);
const CREDIT: u64 = 1 << 30;

/// Events as printed by `consume --with-metadata`, one line each, including their positions.
type Events = BTreeSet<String>;

fn events(text: &str) -> Events {
    let events: Events = text.lines().map(str::to_owned).collect();
    assert_eq!(events.len(), text.lines().count(), "an event comes once");
    events
}

fn consume(world: &World, region: &str, stream: &str, from: &str) -> Events {
    let arguments =
        ["consume", stream, "--until-caught-up", "--with-metadata", "--region", region, "--from", from];
    events(&String::from_utf8(world.cli(&arguments).ok().stdout).expect("the output is UTF-8"))
}

fn unpack(archive: &Path, into: &Path) {
    let unpacked = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(into).status();
    assert!(unpacked.as_ref().is_ok_and(std::process::ExitStatus::success), "{archive:?}: {unpacked:?}");
}

/// Configures every node to check retention frequently and free space immediately.
fn drop_soon(world: &Path) {
    let files =
        std::fs::read_dir(world).expect("a folder").flatten().map(|entry| entry.path().join("node.toml"));
    for file in files.filter(|file| file.exists()) {
        let text = std::fs::read_to_string(&file).expect("node.toml is readable");
        let mut table: toml::Table = text.parse().expect("node.toml is valid TOML");
        let storage = table["storage"].as_table_mut().expect("a section");
        storage.insert("retention_check_every".to_owned(), "100ms".into());
        storage.insert("dropped_leaves_within".to_owned(), "0s".into());
        std::fs::write(&file, table.to_string()).expect("node.toml is writable");
    }
}

fn settled_files(world: &World, region: &str) -> u64 {
    let (_, text) = get(world.admin(region), "/metrics").expect("the node is running");
    let count = text.lines().find_map(|line| line.strip_prefix("meridian_settled_files_total "));
    count.map_or(0, |count| count.parse().expect("an integer"))
}

/// Drops most of a stream by retention, and waits until every region has dropped events and settled a file.
fn empty_files(world: &World, stream: &str) {
    let regions = world.regions();
    let settled_before: Vec<u64> = regions.iter().map(|region| settled_files(world, region)).collect();
    let events_before = consume(world, "us", stream, "start").len();
    let _ = world.cli(&["stream", "update", stream, "--retention-bytes", "2MiB", "--yes"]).ok();
    for (region, settled_before) in regions.iter().zip(settled_before) {
        until(&format!("{region} settles a file"), WITHIN, || {
            let settled = settled_files(world, region);
            if settled > settled_before { Ok(()) } else { Err(format!("{settled} files are settled")) }
        });
        until(&format!("{region} drops events"), WITHIN, || {
            let events = consume(world, region, stream, "start").len();
            if events < events_before { Ok(()) } else { Err(format!("{events} events are kept")) }
        });
    }
}

/// Resends the last batch of each of a region's own lanes, like a publisher that missed the response, and asserts that
/// it is deduplicated.
async fn repeat_the_last(endpoint: String, stream: &str, region: u32) {
    let mut client = EventServiceClient::connect(endpoint).await.expect("the node is ready");
    let stream = Some(v1::StreamRef { tenant: "default".to_owned(), stream: stream.to_owned() });
    let start = v1::SubscribeStart {
        stream: stream.clone(),
        from: Some(From::Earliest(v1::Earliest {})),
        credit_bytes: CREDIT,
        ..v1::SubscribeStart::default()
    };
    let start = tokio_stream::once(v1::SubscribeRequest { request: Some(Request::Start(start)) });
    let mut answers = client.subscribe(start).await.expect("the subscription starts").into_inner();
    let mut last = BTreeMap::new();
    loop {
        match answers.message().await.expect("the subscription stays open").and_then(|answer| answer.response) {
            Some(Response::Batch(batch)) => {
                let lane = batch.lane.expect("a batch has a lane");
                if lane.origin.is_some_and(|origin| origin.region == region) {
                    last.insert(lane.partition, batch);
                }
            }
            Some(Response::Mark(mark)) if mark.caught_up => break,
            Some(_) => {}
            None => panic!("the subscription ended"),
        }
    }
    assert!(!last.is_empty());
    let again = last.clone().into_iter().map(move |(partition, batch)| v1::PublishBatchesRequest {
        request_id: u64::from(partition),
        stream: stream.clone(),
        partition,
        batch: batch.batch,
        ..v1::PublishBatchesRequest::default()
    });
    let mut answers = client.publish_batches(tokio_stream::iter(again)).await.expect("taken").into_inner();
    for _ in 0..last.len() {
        let answer = answers.message().await.expect("the call stays open").expect("every batch gets a response");
        let stored = &last[&(answer.request_id as u32)];
        match answer.result {
            Some(Answer::Published(published)) => {
                let offset = published.first.expect("a place").offset;
                assert_eq!((published.duplicate, offset), (true, stored.base_offset), "{stored:?}");
            }
            other => panic!("{other:?}"),
        }
    }
}

fn feature_level(world: &World) -> u32 {
    tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = Client::connect(world.endpoints("us"), ClientOptions::default()).expect("endpoints");
        client.admin().world(Duration::ZERO).await.expect("the node is running").feature_level
    })
}

fn until_indexes_are_of(world: &World, format: u32) {
    for region in world.regions() {
        let folder = world.node_folder(&region).to_str().expect("a path in UTF-8");
        until(&format!("the index of {region} is of format {format}"), WITHIN, || {
            let told =
                Command::new(meridian()).args(["disk", "inspect", "--data", folder, "--json"]).output();
            let told = told.expect("the binary can be started");
            match serde_json::from_slice::<Value>(&told.stdout) {
                Ok(found) if found["index_format"] == format => Ok(()),
                Ok(found) => Err(found["index_format"].to_string()),
                Err(_) => Err(String::from_utf8_lossy(&told.stderr).into_owned()),
            }
        });
    }
}

/// A line of `answers.ndjson`: a command and the release's response to it.
#[derive(serde::Deserialize)]
struct RecordedCommand {
    /// File with the caller's API key, relative to the cluster's directory.
    key: String,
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

/// Runs the recorded commands in order and expects the release's responses.
fn check_recorded_commands(world: &World) {
    let lines = std::fs::read_to_string(world.path("answers.ndjson")).expect("the archive has answers");
    assert!(!lines.is_empty());
    for line in lines.lines() {
        let recorded: RecordedCommand = serde_json::from_str(line).expect("a recorded command");
        let arguments: Vec<&str> = recorded.arguments.iter().map(String::as_str).collect();
        // A node is ready before it has caught up with the other regions.
        until(&format!("`{}` answers as the release did", arguments.join(" ")), WITHIN, || {
            // `TestCluster::command` is unsuitable, because commands that read a backup take no `--cluster`.
            let mut command = Command::new(meridian());
            command.args(&arguments).current_dir(world.path("."));
            command.env("MERIDIAN_CLUSTER", world.path("cluster.json"));
            command.env("MERIDIAN_API_KEY_FILE", world.path(&recorded.key));
            let ended = Background::start(command).finish(WITHIN);
            let values = serde_json::Deserializer::from_slice(&ended.stdout).into_iter::<Value>();
            let output = Value::Array(values.collect::<Result<_, _>>().expect("the command prints JSON"));
            if ended.code == Some(recorded.code) && matches_recorded(&output, &recorded.output) {
                return Ok(());
            }
            let (actual, expected) = (output.to_string(), recorded.output.to_string());
            Err(format!(
                "exit code {:?}\n{}\n  actual: {actual:.8000}\nrecorded: {expected:.8000}",
                ended.code, ended.stderr
            ))
        });
    }
}

fn open(release: &str) -> World {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/stored/{release}.tar.gz"));
    World::open(|folder| {
        unpack(&archive, folder);
        drop_soon(folder);
    })
}

/// Returns the `meridian-founding` ID that the node in us sends to the cluster's owner.
fn founding_id(world: &World) -> String {
    let key = std::fs::read_to_string(world.path("keys/owner")).expect("the archive has the key");
    let mut request = tonic::Request::new(v1::GetTopologyRequest::default());
    let authorization = format!("Bearer {}", key.trim()).parse().expect("a key is ASCII");
    request.metadata_mut().insert("authorization", authorization);
    let response = tokio::runtime::Runtime::new().expect("a runtime").block_on(async {
        let client = ClusterServiceClient::connect(world.endpoint("us").to_owned()).await;
        client.expect("the node is ready").get_topology(request).await.expect("it answers")
    });
    let id = response.metadata().get("meridian-founding").expect("every response has the header");
    id.to_str().expect("the header is ASCII").to_owned()
}

/// Starts all nodes, which must be stopped.
fn start_all(world: &mut World) {
    for region in world.regions() {
        world.launch(&region);
    }
    for region in world.regions() {
        world.wait_ready(&region);
    }
}

/// Compares the events that every archive holds, changes the cluster, and restarts it. Returns the address of a Kafka listener in us.
fn check_events_and_continue(world: &mut World) -> String {
    let told = |name: String| std::fs::read_to_string(world.path("read").join(name)).expect("the archive has the file");
    let stored = STREAMS.map(|stream| events(&told(format!("{stream}.ndjson"))));
    for (stream, stored) in STREAMS.into_iter().zip(&stored) {
        assert_eq!(world.agree(stream, WITHIN).events, stored.len() as u64);
        // Avoid `assert_eq`, which would print every event.
        assert!(consume(world, "eu", stream, "start") == *stored, "other events are read in {stream}");
        let mut rest = consume(world, "ap", stream, told(format!("{stream}.cursor")).trim());
        rest.append(&mut events(&told(format!("{stream}.first"))));
        assert!(rest == *stored, "a cursor of the release goes on elsewhere in {stream}");
    }
    let _ = world.cli(&["stream", "get", "gone"]).failed_saying(&["STREAM_NOT_FOUND"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(repeat_the_last(world.endpoint("us").to_owned(), "orders", 1));

    // In a cluster of 0.1.0, the first deletion raises the feature level.
    let _ = world.cli(&["stream", "delete", "grown"]).ok();
    world.publish("eu", "orders", &["1".to_owned(), "2".to_owned()], &[]);
    empty_files(world, "large");
    let listener = format!("127.0.0.1:{}", free_ports(1)[0]);
    world.edit_config("us", |config| {
        let listen = config["listen"].as_table_mut().expect("a section");
        listen.insert("kafka".to_owned(), listener.as_str().into());
    });
    world.kill9("us");
    world.terminate("eu");
    world.terminate("ap");
    start_all(world);
    assert_eq!(world.agree("orders", WITHIN).events, stored[0].len() as u64 + 2);
    assert!(consume(world, "us", "orders", "start").is_superset(&stored[0]), "a restart loses events");
    let rest = consume(world, "us", "large", "start");
    assert!(
        !rest.is_empty() && rest.len() < stored[2].len() && rest.is_subset(&stored[2]),
        "{} are kept",
        rest.len()
    );
    listener
}

#[test]
fn data_of_release_0_1_0_opens_and_keeps_working() {
    let mut world = open("0.1.0");
    let listener = check_events_and_continue(&mut world);

    // The first transaction raises the feature level again, and the format of each index that its marker reaches.
    until_indexes_are_of(&world, 3);
    assert!(feature_level(&world) < 10);
    let before = consume(&world, "eu", "orders", "start");
    kafka::commit_nothing(&listener, "orders");
    assert_eq!(feature_level(&world), 10);
    until_indexes_are_of(&world, 4);
    world.kill9("eu");
    world.start_again("eu");
    assert!(consume(&world, "eu", "orders", "start") == before, "a transaction changes what was there");
}

#[test]
fn data_of_release_0_2_0_opens_and_keeps_working() {
    let mut world = open("0.2.0");
    let usage_reports = world.node_folder("us").join("usage-reports");
    let packed_reports = std::fs::read(world.path("read/usage-reports")).expect("the archive has a copy");
    check_recorded_commands(&world);

    // The remaining checks use clients without an API key.
    for region in world.regions() {
        world.terminate(&region);
        world.edit_config(&region, |config| {
            config.remove("auth");
        });
    }
    // A node replaces or removes this file only if it could read it.
    assert!(std::fs::read(usage_reports).ok() != Some(packed_reports), "the usage reports were not read");
    start_all(&mut world);
    assert_eq!(feature_level(&world), 12);
    until_indexes_are_of(&world, 4);

    let listener = check_events_and_continue(&mut world);
    // The release used the same transactional id.
    let before = consume(&world, "us", "payments", "start");
    kafka::commit_nothing(&listener, "payments");
    assert_eq!(consume(&world, "us", "payments", "start"), before);
}

/// A node that is admitted but never started holds the cluster at feature level 12, so it stands in for a node of
/// release 0.2.0.
#[test]
fn features_of_level_13_wait_for_a_node_of_release_0_2_0() {
    let world = open("0.2.0");
    let run = |line: &str| -> Ended {
        let mut command = world.command(&line.split(' ').collect::<Vec<_>>());
        command.env("MERIDIAN_API_KEY_FILE", world.path("keys/owner"));
        Background::start(command).finish(WITHIN)
    };
    let (disk, ports) = ("6f1c0a52-3b7e-4d19-9a44-0c5d2e8f7b61", free_ports(2));
    let addresses = format!("--peer http://127.0.0.1:{} --client http://127.0.0.1:{}", ports[0], ports[1]);
    let _ = run("group create orders shared --scope global --region us").ok();
    let _ = run("group create orders local --region us").ok();
    let _ = run("group update orders shared --scope global --region us").ok();
    let _ = run(&format!("node add 99 --region us --disk {disk} {addresses}")).ok();
    until("us knows the node", WITHIN, || {
        // Nothing is stalled, but the older node could hide a stall.
        let ended = run("transaction skip orders --region us");
        if ended.code != Some(0) && ended.stderr.contains("node 99") { Ok(()) } else { Err(ended.stderr) }
    });

    // Only a real change of scope needs level 13.
    let _ = run("group update orders shared --scope global --region us").ok();
    let _ = run("group update orders local --scope global --region us").failed_saying(&["node 99"]);

    // A create whose deletion protection is rejected leaves no new group behind and keeps existing ones.
    for create in ["group create orders guarded", "queue create orders guarded", "group create orders local"]
    {
        let _ = run(&format!("{create} --deletion-protection --region us")).failed_saying(&["node 99"]);
        let _ = run("group describe orders guarded --region us").failed_saying(&["GROUP_NOT_FOUND"]);
    }
    let _ = run("group describe orders local --region us").ok();

    // Job 2 is a dead letter. The older node could not hand it out from the letter's content.
    let _ = run("stream trim jobs --before now --yes --region us").ok();
    let redriven = until("the redrive meets the letter", WITHIN, || {
        let answer: Value = run("queue redrive jobs workers --region us --json").ok().json();
        if answer["redriven"] == 0 && answer["gone"] == 0 { Err(answer.to_string()) } else { Ok(answer) }
    });
    assert_eq!([&redriven["redriven"], &redriven["gone"]], [0, 1]);
}

/// A development build packed this archive. Its events use the 0.2.0 format, so only the recorded responses are
/// compared.
#[test]
fn data_of_feature_level_13_opens() {
    let world = open("level-13");
    check_recorded_commands(&world);
    let packed_id = std::fs::read_to_string(world.path("read/founding")).expect("the archive has the ID");
    assert_eq!(founding_id(&world), packed_id.trim());
}
