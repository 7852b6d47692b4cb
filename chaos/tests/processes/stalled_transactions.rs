//! Tests a region that dies with an open Kafka transaction. The other region reports the stall and can skip it, even
//! though the catalog has no majority.

use std::time::Duration;

use meridian_chaos::{Ended, Setup, World, free_ports, get, until};
use meridian_sdk::v1;
use meridian_sdk::v1::queue_service_client::QueueServiceClient;
use serde_json::Value;

use crate::support::kafka::{Transaction, committed_view, fetch_error};
use crate::support::members::runtime;

const STREAM: &str = "orders";
const OTHER_STREAM: &str = "clicks";
const UNKNOWN_SERVER_ERROR: i16 = -1;
const WITHIN: Duration = Duration::from_secs(60);
const PLAIN: [&str; 3] = ["a", "b", "c"];

fn listen_for_kafka(config: &mut toml::Table) {
    let listen = config["listen"].as_table_mut().expect("a section");
    listen.insert("kafka".to_owned(), format!("127.0.0.1:{}", free_ports(1)[0]).into());
}

fn kafka_address(world: &World, region: &str) -> String {
    let text = std::fs::read_to_string(world.config(&world.nodes_of(region)[0])).expect("a node.toml");
    let config: toml::Table = text.parse().expect("TOML");
    config["listen"]["kafka"].as_str().expect("an address").to_owned()
}

/// Starts two regions that both hold an open transaction from us at offset 0, followed by non-transactional events.
fn start(nodes: u32) -> (World, Transaction) {
    start_regions(&["us", "eu"], nodes)
}

fn start_regions(regions: &'static [&'static str], nodes: u32) -> (World, Transaction) {
    let world = World::start_with(Setup { regions, wan: "", settings: Some(listen_for_kafka) }, nodes);
    world.create_stream(OTHER_STREAM, 1);
    world.create_stream(STREAM, 1);
    let transaction = Transaction::begin(&kafka_address(&world, "us"), STREAM);
    transaction.produce(STREAM, "undecided");
    world.publish("us", STREAM, &PLAIN.map(str::to_owned), &["--text"]);
    let _ = world.agree(STREAM, WITHIN);
    (world, transaction)
}

fn consume(world: &World, options: &[&str]) -> Ended {
    world.cli(&[&["consume", STREAM, "--region", "eu"][..], options].concat()).ok()
}

fn lines(ended: &Ended) -> Vec<String> {
    String::from_utf8_lossy(&ended.stdout).lines().map(str::to_owned).collect()
}

fn until_listed(world: &World, states: &[&str]) {
    until(&format!("eu lists {states:?}"), WITHIN, || {
        let rows: Vec<Value> = world.cli(&["transaction", "list", "--json"]).ok().json();
        let listed: Vec<&str> = rows.iter().filter_map(|row| row["state"].as_str()).collect();
        if listed == states { Ok(()) } else { Err(format!("{rows:?}")) }
    });
}

fn stalls_for_a_worker(world: &World) -> Result<(), String> {
    let request = v1::ReceiveRequest {
        stream: Some(v1::StreamRef { tenant: "default".to_owned(), stream: STREAM.to_owned() }),
        group: "mails".to_owned(),
        wait_ms: 2_000,
        ..v1::ReceiveRequest::default()
    };
    let answer = runtime().block_on(async {
        let mut queues =
            QueueServiceClient::connect(world.endpoint("eu").to_owned()).await.expect("eu is up");
        queues.receive(request).await.map_err(|status| status.to_string())
    })?;
    let answer = answer.into_inner();
    if answer.events.is_empty() && answer.stalled.len() == 1 { Ok(()) } else { Err(format!("{answer:?}")) }
}

fn assert_gauge(world: &World, name: &str, value: u32) {
    let (_, metrics) = get(world.admin("eu"), "/metrics").expect("metrics");
    let line = format!("meridian_{name}{{source=\"us\"}} {value}\n");
    assert!(metrics.contains(&line), "{line} is not in {metrics}");
}

fn assert_gap_and_plain_events(ended: &Ended) {
    assert_eq!(lines(ended), PLAIN, "{}", ended.stderr);
    let said = &ended.stderr;
    assert!(
        said.contains("offsets 0 to 0") && said.contains("whether the transaction of these events"),
        "{said}"
    );
}

#[test]
fn a_stall_is_reported_and_skipped_and_a_late_commit_stays_readable() {
    let (mut world, transaction) = start(1);
    let skip = ["transaction", "skip", STREAM, "--region", "eu", "--json"];
    assert_eq!(world.cli(&skip).ok().json::<Vec<Value>>().len(), 0, "its origin is alive");
    let waiting = world.begin(&["consume", STREAM, "--region", "eu", "--limit", "3"]);
    let member = world.begin(&["consume", STREAM, "--region", "eu", "--limit", "3", "--group", "billing"]);
    until("the group exists", WITHIN, || {
        let ended = world.cli(&["group", "describe", STREAM, "billing", "--region", "eu"]);
        if ended.code == Some(0) { Ok(()) } else { Err(ended.stderr) }
    });

    world.kill9("us");
    until_listed(&world, &["stalled"]);
    assert_gauge(&world, "stalled_transactions", 1);
    let lag = lines(&world.cli(&["lag"]).ok()).join("\n");
    assert!(lag.contains("STALLED default/orders: 1 transaction open"), "{lag}");
    for options in [&["--until-caught-up"][..], &["--until-caught-up", "--latest-by-key"]] {
        let ended = consume(&world, options);
        let remedy = "transaction skip orders --tenant default --region eu";
        assert!(ended.stdout.is_empty() && ended.stderr.contains(remedy), "{ended:?}");
    }
    let kafka = kafka_address(&world, "eu");
    assert_eq!(committed_view(&kafka, "us.orders"), (0, 0));
    until("a worker is told", WITHIN, || stalls_for_a_worker(&world));
    until("a Kafka consumer is told", WITHIN, || match fetch_error(&kafka, "us.orders", 0) {
        UNKNOWN_SERVER_ERROR => Ok(()),
        code => Err(format!("error {code}")),
    });
    assert_eq!(fetch_error(&kafka, "us.orders", 0), 0, "it is told once");
    world.publish("eu", OTHER_STREAM, &PLAIN.map(str::to_owned), &["--text"]);
    let backups = tempfile::tempdir().expect("a folder");
    let place = backups.path().to_str().expect("UTF-8");
    let backup = ["backup", "create", place, "--region", "eu", "--json"];
    let partial = world.cli(&backup);
    assert!(partial.code == Some(1) && partial.stderr.contains("offsets 0 to 3"), "{partial:?}");
    assert_eq!(partial.json::<Value>()["events"], 3, "the other stream is backed up");

    assert_eq!(world.cli(&[&skip[..], &["--dry-run"]].concat()).ok().json::<Vec<Value>>().len(), 1);
    assert_eq!(world.cli(&skip).ok().json::<Vec<Value>>().len(), 1);
    for reader in [waiting, member] {
        let ended = reader.finish(WITHIN).ok();
        assert!(ended.stderr.contains("region us is unreachable"), "{}", ended.stderr);
        assert_gap_and_plain_events(&ended);
    }
    assert_eq!(committed_view(&kafka, "us.orders"), (4, 1));
    assert_eq!([0, 0].map(|from| fetch_error(&kafka, "us.orders", from)), [UNKNOWN_SERVER_ERROR, 0]);

    world.kill9("eu");
    world.start_again("eu");
    until_listed(&world, &["skipped"]);
    assert_gauge(&world, "stalled_transactions", 0);
    assert_gap_and_plain_events(&consume(&world, &["--until-caught-up"]));
    assert_gap_and_plain_events(&consume(&world, &["--until-caught-up", "--latest-by-key"]));
    let lacking = |world: &World| world.cli(&backup).ok().json::<Value>()["lacking"].to_string();
    assert!(lacking(&world).contains("offsets 0 to 0"));
    assert_eq!(lacking(&world), "[]", "the outcome is still unknown");

    world.start_again("us");
    transaction.end(true);
    until_listed(&world, &["committed"]);
    assert_gauge(&world, "skipped_committed_transactions", 1);
    assert_eq!(lines(&consume(&world, &["--until-caught-up"])), ["undecided", "a", "b", "c"]);
    assert_eq!(committed_view(&kafka, "us.orders"), (5, 0));
    assert_eq!([4, 4].map(|from| fetch_error(&kafka, "us.orders", from)), [UNKNOWN_SERVER_ERROR, 0]);

    let filled: Value = world.cli(&backup).ok().json();
    assert_eq!([&filled["events"], &filled["new_events"]], [7, 1], "{filled}");
    let _ = world.cli(&["backup", "verify", place, "--against-cluster", "--region", "eu"]).ok();
    for (number, name, published, gaps) in [("1", "a", 0, 1), ("3", "b", 3, 1), ("4", "c", 4, 0)] {
        let options = ["--backup", number, "--stream", STREAM, "--as", name, "--region", "eu", "--json"];
        let ended = world.cli(&[&["backup", "restore", place][..], &options].concat()).ok();
        assert_eq!(ended.json::<Value>()["published"], published);
        assert_eq!(ended.stderr.matches("not in the backup").count(), gaps, "{}", ended.stderr);
    }
    let _ = world.agree(STREAM, WITHIN);
}

#[test]
fn the_stream_setting_skips_for_every_node_and_an_abort_leaves_no_trace() {
    let (mut world, transaction) = start(3);
    let _ = world.cli(&["stream", "update", STREAM, "--skip-stalled-transactions-after", "5s"]).ok();
    until("eu knows the setting", WITHIN, || {
        let text = lines(&world.cli(&["stream", "get", STREAM, "--region", "eu"]).ok()).join("\n");
        if text.contains("after-ms=5000") { Ok(()) } else { Err(text) }
    });
    let (us, eu) = (world.nodes_of("us"), world.nodes_of("eu"));
    for node in &us {
        world.kill9(node);
    }
    assert_gap_and_plain_events(&consume(&world, &["--limit", "3"]));
    for node in &eu {
        world.kill9(node);
        assert_gap_and_plain_events(&consume(&world, &["--limit", "3"]));
        world.start_again(node);
    }
    until_listed(&world, &["skipped"]);

    for node in &us {
        world.launch(node);
    }
    transaction.end(false);
    until_listed(&world, &[]);
    let ended = consume(&world, &["--limit", "3"]);
    assert!(lines(&ended) == PLAIN && !ended.stderr.contains("offsets"), "{ended:?}");
}

#[test]
fn the_skips_of_a_deleted_stream_are_forgotten_while_their_origin_is_down() {
    // The third region gives the catalog a majority for the deletion.
    let (mut world, _transaction) = start_regions(&["us", "eu", "ap"], 1);
    world.kill9("us");
    let until_eu_lists = |states: &[&str]| {
        until(&format!("eu lists {states:?}"), WITHIN, || {
            let rows: Vec<Value> =
                world.cli(&["transaction", "list", "--region", "eu", "--json"]).ok().json();
            let listed: Vec<&str> = rows.iter().filter_map(|row| row["state"].as_str()).collect();
            if listed == states { Ok(()) } else { Err(format!("{rows:?}")) }
        });
    };
    until_eu_lists(&["stalled"]);
    let _ = world.cli(&["transaction", "skip", STREAM, "--region", "eu"]).ok();
    until_eu_lists(&["skipped"]);
    let _ = world.cli(&["stream", "delete", STREAM, "--region", "eu"]).ok();
    until_eu_lists(&[]);
}
