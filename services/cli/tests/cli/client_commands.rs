//! Runs the binary's client commands against a fake region, and checks their output and exit codes.
// Long because each test runs one command as a user would type it, and all tests share the helpers below.

mod contexts;
mod groups;
mod overview;
mod questions;
mod queues;
mod shells;
#[path = "../../../sdk/rust/tests/sdk/support/mod.rs"]
mod support;

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::write::GzEncoder;
use meridian_types::Cursor;
use serde_json::Value;
use support::{FakeServer, Faults};
use tempfile::TempDir;

fn command(args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_meridian"));
    for variable in ["MERIDIAN_CLUSTER", "MERIDIAN_ENDPOINT", "MERIDIAN_CONTEXT"] {
        command.env_remove(variable);
    }
    // Ignore the current user's saved contexts.
    command.env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR"));
    command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(args: &[&str]) -> Output {
    command(args).output().unwrap()
}

/// Runs a command with `--endpoint` set to `server`.
fn at(server: &FakeServer, args: &[&str]) -> Output {
    let endpoint = server.endpoint();
    run(&[args, &["--endpoint", endpoint.as_str()]].concat())
}

fn code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn out(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn err(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", err(output)))
}

fn file(folder: &TempDir, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
    let path = folder.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    path
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn lines(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{{\"n\":{n},  \"plane\":\"N{}\"}}", n % 13)).collect()
}

fn stored(server: &FakeServer, partitions: u32) -> usize {
    (0..partitions).map(|partition| server.read(partition).len()).sum()
}

fn wait_until(what: &str, so: impl Fn() -> bool) {
    let begun = Instant::now();
    while !so() {
        assert!(begun.elapsed() < Duration::from_secs(20), "{what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A running command that is killed if the test fails before it exits.
struct Running(Option<Child>);

impl Running {
    fn start(mut command: Command) -> Self {
        Self(Some(command.spawn().unwrap()))
    }

    fn child(&mut self) -> &mut Child {
        self.0.as_mut().unwrap()
    }

    fn interrupt(&mut self) {
        self.signal("INT");
    }

    fn signal(&mut self, name: &str) {
        // Use the shell's built-in `kill`, because not every machine has the program.
        let kill = ["-c", "kill -\"$0\" \"$1\"", name, &self.child().id().to_string()];
        assert!(Command::new("sh").args(kill).status().unwrap().success());
    }

    fn end(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn whoever_waits_for_events_ends_when_nobody_reads_on() {
    let server = FakeServer::start(1, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "events.ndjson", "{}\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consuming = Running::start(command(&["consume", "s", "--endpoint", endpoint.as_str()]));
    let mut first = String::new();
    // Read one line and close the pipe, like `head -1`.
    BufReader::new(consuming.child().stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert_eq!(first, "{}\n");
    assert_eq!(code(&consuming.end()), 0);
}

#[test]
fn what_is_published_is_consumed_byte_for_byte() {
    let server = FakeServer::start(1, 3);
    let folder = TempDir::new().unwrap();
    let lines = lines(5000);
    let mut gz = GzEncoder::new(Vec::new(), Compression::fast());
    gz.write_all(lines.join("\n").as_bytes()).unwrap();
    let path = file(&folder, "events.ndjson.gz", gz.finish().unwrap());

    let published = at(&server, &["publish", "s", "--file", text(&path), "--key-field", "plane", "--json"]);
    assert_eq!(code(&published), 0, "{}", err(&published));
    let summary = json(&published);
    assert_eq!(summary["events"], 5000);
    assert_eq!(summary["through_line"], 5000);
    assert!(summary["ack_ms"]["p99"].as_f64().unwrap() >= summary["ack_ms"]["p50"].as_f64().unwrap());

    let plain = at(&server, &["consume", "s", "--until-caught-up"]);
    assert_eq!(code(&plain), 0, "{}", err(&plain));
    let (mut got, mut sent) = (out(&plain).lines().map(str::to_owned).collect::<Vec<_>>(), lines);
    got.sort();
    sent.sort();
    assert_eq!(got, sent);

    let latest = at(&server, &["consume", "s", "--until-latest"]);
    assert_eq!(code(&latest), 0, "{}", err(&latest));
    let mut up_to_latest: Vec<String> = out(&latest).lines().map(str::to_owned).collect();
    up_to_latest.sort();
    assert_eq!(up_to_latest, got, "all that was acknowledged");
    let at_the_end = at(&server, &["consume", "s", "--until-latest", "--from", "end"]);
    assert_eq!((code(&at_the_end), out(&at_the_end)), (0, String::new()), "{}", err(&at_the_end));

    let rows = at(&server, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    let mut offsets = [0u64; 3];
    for row in out(&rows).lines() {
        let row: Value = serde_json::from_str(row).unwrap();
        let partition = row["partition"].as_u64().unwrap() as usize;
        assert_eq!(row["offset"], offsets[partition], "each lane in order");
        offsets[partition] += 1;
        assert_eq!(row["origin"], "us");
        let value: Value = serde_json::from_str(row["value"].as_str().unwrap()).unwrap();
        assert_eq!(row["key"], value["plane"]);
    }
    assert_eq!(offsets.iter().sum::<u64>(), 5000);
}

#[test]
fn a_broken_line_is_named_and_what_came_before_it_is_published() {
    let server = FakeServer::start(2, 2);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "{\"a\":1}\n\n{\"a\":2}\n{\"a\":\n{\"a\":4}\n");
    let output = at(&server, &["publish", "s", "--file", text(&path)]);
    assert_eq!(code(&output), 2);
    assert!(err(&output).contains("line 4: invalid JSON"), "{}", err(&output));
    assert!(err(&output).contains("2 events acknowledged, including all up to line 3"), "{}", err(&output));
    assert!(
        err(&output).contains("resume with --skip 2, or skip this event with --skip 3"),
        "{}",
        err(&output)
    );
    assert_eq!(stored(&server, 2), 2);

    let large = format!("1\n\"{}\"\n", "x".repeat(1 << 20));
    let path = file(&folder, "large.ndjson", large);
    let output = at(&server, &["publish", "s", "--file", text(&path)]);
    assert_eq!(code(&output), 2);
    assert!(
        err(&output).contains("line 2: event exceeds the size limit of 1048576 bytes"),
        "{}",
        err(&output)
    );

    let path = file(&folder, "key.ndjson", "{\"k\":1}\n{\"k\":[]}\n");
    let output = at(&server, &["publish", "s", "--file", text(&path), "--key-field", "k"]);
    assert_eq!(code(&output), 2);
    assert!(err(&output).contains("line 2: field \"k\" cannot be used as a key"), "{}", err(&output));
    assert_eq!(stored(&server, 2), 4);
}

#[test]
fn after_a_broken_line_one_goes_on_without_doubles() {
    let server = FakeServer::start(13, 1);
    let folder = TempDir::new().unwrap();
    let broken = file(&folder, "broken.ndjson", "1\n\n2\n{\"a\":\n4\n5\n");
    let mended = file(&folder, "mended.ndjson", "1\n\n2\n3\n4\n5\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&broken)])), 2);
    let output = at(&server, &["publish", "s", "--file", text(&mended), "--skip", "2"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert_eq!(out(&at(&server, &["consume", "s", "--until-caught-up"])), "1\n2\n3\n4\n5\n");
    let output = at(&server, &["publish", "s", "--file", text(&broken), "--skip", "3"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert_eq!(out(&at(&server, &["consume", "s", "--until-caught-up"])), "1\n2\n3\n4\n5\n4\n5\n");
}

/// Parses event rows and removes their position fields.
fn events(rows: &str) -> Vec<Value> {
    let event = |row: &str| {
        let mut row: Value = serde_json::from_str(row).unwrap();
        for place in ["partition", "origin", "offset", "hlc"] {
            assert!(row.as_object_mut().unwrap().remove(place).is_some(), "{row}");
        }
        row
    };
    rows.lines().map(event).collect()
}

#[test]
fn what_is_printed_with_its_metadata_is_published_as_the_same_events() {
    let (server, other) = (FakeServer::start(14, 1), FakeServer::start(15, 1));
    let folder = TempDir::new().unwrap();
    let written = r#"{"key":"a","value":null,"timestamp":1709553600000}
{"key_base64":"/w==","value_base64":"AP8=","timestamp":"2024-03-04T12:00:00.001Z"}
{"value":{"n": 1},"timestamp":5,"headers":[{"name":"h","value":"1"},{"name":"h","value":null},{"name":"","value_base64":"/w=="}]}
{"value":"text\nof two lines","timestamp":0}
"#;
    let path = file(&folder, "written.ndjson", written);
    let output = at(&server, &["publish", "s", "--file", text(&path), "--with-metadata"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    let printed = at(&server, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    assert_eq!(events(&out(&printed))[0]["value"], Value::Null);
    let path = file(&folder, "printed.ndjson", &printed.stdout);
    let output = at(&other, &["publish", "s", "--file", text(&path)]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert!(err(&output).contains("their keys, timestamps and headers are preserved"), "{}", err(&output));
    let again = at(&other, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    assert_eq!(events(&out(&again)).len(), 4);
    assert_eq!(events(&out(&again)), events(&out(&printed)));
}

#[test]
fn a_time_and_headers_come_with_an_event_and_reading_from_a_time_gives_nothing_older() {
    let server = FakeServer::start(16, 1);
    let folder = TempDir::new().unwrap();
    let rows: Vec<String> =
        (0..24).map(|hour| format!("{{\"at\":\"2026-03-02T{hour:02}:00:00Z\"}}")).collect();
    // Publish the events out of time order, in a single batch.
    let shuffled: Vec<&str> = (0..24).map(|n| rows[n * 7 % 24].as_str()).collect();
    let path = file(&folder, "hours.json", format!("[{}]", shuffled.join(",")));
    let args = ["publish", "s", "--file", text(&path), "--time-field", "at", "--header", "by=hand"];
    let output = at(&server, &args);
    assert_eq!(code(&output), 0, "{}", err(&output));
    for noon in ["2026-03-02T12:00:00Z", "2026-03-02 12:00", "1772452800", "1772452800000"] {
        let output = at(&server, &["consume", "s", "--until-caught-up", "--from", noon]);
        let printed = out(&output);
        let mut read: Vec<&str> = printed.lines().collect();
        read.sort_unstable();
        assert_eq!(read, rows[12..], "{noon}: {}", err(&output));
    }
    let row =
        at(&server, &["consume", "s", "--limit", "1", "--with-metadata", "--from", "2026-03-02T23:00:00Z"]);
    assert_eq!(json(&row)["timestamp"], 1_772_492_400_000_u64);
    assert_eq!(json(&row)["headers"][0]["name"], "by");
    let now = at(&server, &["consume", "s", "--until-caught-up", "--from", "+1h"]);
    assert_eq!((code(&now), out(&now)), (0, String::new()), "{}", err(&now));
}

#[test]
fn ctrl_c_says_what_was_acknowledged() {
    let server = FakeServer::start(3, 1);
    let endpoint = server.endpoint();
    let mut publish = command(&["publish", "s", "--file", "-", "--endpoint", &endpoint]);
    publish.stdin(Stdio::piped());
    let mut publishing = Running::start(publish);
    let mut stdin = publishing.child().stdin.take().unwrap();
    stdin.write_all(b"1\n2\n3\n").unwrap();
    wait_until("three lines are stored while stdin is open", || stored(&server, 1) == 3);
    server.faults(Faults { mute: true, ..Faults::default() });
    stdin.write_all(b"4\n").unwrap();
    wait_until("the fourth line is sent", || server.control.lock().unanswered > 0);
    publishing.interrupt();
    let output = publishing.end();
    assert_eq!(code(&output), 130, "{}", err(&output));
    let said = "interrupted; 3 events acknowledged, including all up to line 3; \
                1 event sent but not acknowledged, and possibly stored";
    assert!(err(&output).contains(said), "{}", err(&output));
}

#[test]
fn publishing_goes_on_over_a_nodes_death() {
    let mut server = FakeServer::start(4, 2);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", lines(3000).join("\n"));
    let endpoint = server.endpoint();
    let args = ["publish", "s", "--file", text(&path), "--rate", "2000", "--key-field", "plane"];
    let publishing = Running::start(command(&[&args[..], &["--endpoint", &endpoint]].concat()));
    for part in 1..3 {
        wait_until("it publishes", || stored(&server, 2) > part * 800);
        server.kill();
        std::thread::sleep(Duration::from_millis(200));
        server.restart();
    }
    let output = publishing.end();
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert!(err(&output).contains("published 3,000 events"), "{}", err(&output));
    assert_eq!(stored(&server, 2), 3000);
}

#[test]
fn time_without_progress_is_an_exit_code() {
    let mut server = FakeServer::start(5, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n");
    server.faults(Faults { mute: true, ..Faults::default() });
    // The timeout leaves a slow machine enough time to connect and send.
    let output = at(&server, &["publish", "s", "--file", text(&path), "--timeout", "5s"]);
    assert_eq!(code(&output), 4, "{}", err(&output));
    assert!(err(&output).contains("no acknowledgement for "), "{}", err(&output));
    assert!(err(&output).contains("0 events acknowledged; 2 events sent"), "{}", err(&output));
    server.kill();
    for args in [
        &["publish", "s", "--file", text(&path), "--timeout", "500ms"][..],
        &["consume", "s", "--timeout", "500ms"],
    ] {
        let output = at(&server, args);
        assert_eq!(code(&output), 4, "{}", err(&output));
        assert!(err(&output).contains(&server.endpoint()), "{}", err(&output));
    }
}

#[test]
fn a_command_that_reaches_nobody_says_so_at_once_and_tries_on() {
    let mut server = FakeServer::start(9, 1);
    server.kill();
    let endpoint = server.endpoint();
    let args = ["stream", "list", "--json", "--timeout", "1m", "--endpoint", endpoint.as_str()];
    let mut running = Running::start(command(&args));
    let mut said = String::new();
    BufReader::new(running.child().stderr.as_mut().unwrap()).read_line(&mut said).unwrap();
    for part in [endpoint.as_str(), "Connection refused", "60.0 s"] {
        assert!(said.contains(part), "no {part:?} in {said}");
    }
    // The node comes back, as after a restart.
    server.restart();
    let output = running.end();
    assert_eq!((code(&output), &json(&output)[0]["name"]), (0, &"s".into()), "{}", err(&output));
}

#[test]
fn a_key_field_that_no_line_has_is_told() {
    let server = FakeServer::start(12, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "{\"a\":1}\n{\"b\":2}\n[3]\n");
    let output = at(&server, &["publish", "s", "--file", text(&path), "--key-field", "a"]);
    assert_eq!(code(&output), 0, "{}", err(&output));
    assert!(err(&output).contains("2 events had no field \"a\""), "{}", err(&output));
    let before = stored(&server, 1);
    let output = at(&server, &["publish", "s", "--file", text(&path), "--key-field", "A"]);
    assert_eq!((code(&output), stored(&server, 1)), (2, before));
    assert!(
        err(&output).contains("a field \"A\": the first event has the fields a; nothing was published"),
        "{}",
        err(&output)
    );
    let output = at(&server, &["publish", "s", "--file", text(&path)]);
    assert!(!err(&output).contains("no field"), "{}", err(&output));
    let nobody = run(&["publish", "s", "--file", text(&path)]);
    assert_eq!(code(&nobody), 2);
    assert!(err(&nobody).contains("--cluster") && err(&nobody).contains("--endpoint"), "{}", err(&nobody));
}

#[test]
fn the_servers_no_and_bad_usage_are_told_apart() {
    let server = FakeServer::start(6, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n");
    for args in [
        &["publish", "nope", "--file", text(&path)][..],
        &["consume", "nope"],
        &["verify", "nope"],
        &["stream", "get", "nope"],
        &["stream", "delete", "nope"],
    ] {
        let output = at(&server, args);
        assert_eq!(code(&output), 3, "{args:?}: {}", err(&output));
        assert!(err(&output).contains("STREAM_NOT_FOUND"), "{args:?}: {}", err(&output));
        assert!(out(&output).is_empty(), "{args:?}");
    }
    // A mistyped name gets a suggestion.
    assert_eq!(code(&at(&server, &["stream", "create", "flights"])), 0);
    for command in [&["stream", "get"][..], &["stream", "delete"], &["consume"], &["verify"]] {
        let output = at(&server, &[command, &["flihgts"]].concat());
        assert!(err(&output).ends_with("(did you mean flights?)\n"), "{command:?}: {}", err(&output));
    }
    let expected = at(&server, &["stream", "delete", "nope", "--ignore-not-found"]);
    assert_eq!((code(&expected), err(&expected).as_str()), (0, "stream nope does not exist\n"));
    let missing = folder.path().join("missing");
    for args in [
        &["publish", "s", "--file", text(&missing)][..],
        &["publish", "s", "--file", text(folder.path())],
        &["publish", "a/b", "--file", text(&path)],
        &["publish", "s", "--file", text(&path), "--codec", "brotli"],
        &["publish", "s", "--file", text(&path), "--batch-bytes", "9MiB"],
        &["consume", "s", "--from", "yesterday"],
        &["consume", "s", "--timeout", "5"],
        &["stream", "create", "-"],
        &["fly"],
    ] {
        let output = at(&server, args);
        assert_eq!(code(&output), 2, "{args:?}: {}", err(&output));
        assert!(!err(&output).is_empty(), "{args:?}");
    }
    let nowhere = run(&["consume", "s"]);
    assert_eq!(code(&nowhere), 2);
    assert!(err(&nowhere).contains("--cluster"), "{}", err(&nowhere));
    let help = run(&["--help"]);
    assert_eq!(code(&help), 0);
    assert!(out(&help).contains("130  interrupted by Ctrl-C"), "{}", out(&help));
}

#[test]
fn a_reader_that_goes_away_ends_it_quietly() {
    let server = FakeServer::start(7, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", lines(50_000).join("\n"));
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let mut consuming = Running::start(command(&["consume", "s", "--endpoint", &server.endpoint()]));
    let mut first = String::new();
    let stdout = consuming.child().stdout.take().unwrap();
    BufReader::with_capacity(64, stdout).read_line(&mut first).unwrap();
    assert_eq!(first.trim_end(), lines(1)[0]);
    let output = consuming.end();
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
}

#[test]
fn a_cursor_goes_on_where_reading_ended() {
    let server = FakeServer::start(8, 2);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", lines(300).join("\n"));
    let keyed = ["publish", "s", "--file", text(&path), "--key-field", "plane"];
    assert_eq!(code(&at(&server, &keyed)), 0);
    let mut got: Vec<String> = Vec::new();
    let mut from = "start".to_owned();
    loop {
        let output = at(
            &server,
            &["consume", "s", "--limit", "77", "--until-caught-up", "--print-cursor", "--from", &from],
        );
        assert_eq!(code(&output), 0, "{}", err(&output));
        let read: Vec<String> = out(&output).lines().map(str::to_owned).collect();
        let ended = read.len() < 77;
        got.extend(read);
        from = err(&output).trim().to_owned();
        if ended {
            break;
        }
    }
    let mut sent = lines(300);
    got.sort();
    sent.sort();
    assert_eq!(got, sent);
}

#[test]
fn a_tail_shows_what_comes_at_once_and_ends_with_ctrl_c() {
    let server = FakeServer::start(9, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "{\"late\":true}\n");
    let endpoint = server.endpoint();
    let mut consuming = Running::start(command(&["consume", "s", "--from", "end", "--endpoint", &endpoint]));
    let mut tail = BufReader::new(consuming.child().stdout.take().unwrap());
    wait_until("the tail reads", || server.control.lock().subscriptions == 1);
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let mut line = String::new();
    tail.read_line(&mut line).unwrap();
    assert_eq!(line, "{\"late\":true}\n");
    consuming.interrupt();
    assert_eq!(code(&consuming.end()), 130);
}

#[test]
fn a_service_that_is_stopped_leaves_its_cursor() {
    let server = FakeServer::start(17, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n3\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consuming = Running::start(command(&["consume", "s", "--print-cursor", "--endpoint", &endpoint]));
    let mut tail = BufReader::new(consuming.child().stdout.take().unwrap());
    for _ in 0..3 {
        tail.read_line(&mut String::new()).unwrap();
    }
    consuming.signal("TERM");
    let output = consuming.end();
    // The process dies from SIGTERM as if it had not caught the signal.
    assert_eq!(output.status.signal(), Some(15), "{}", err(&output));
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let rest = ["consume", "s", "--until-caught-up", "--from", err(&output).trim()].map(str::to_owned);
    let rest = at(&server, &rest.each_ref().map(String::as_str));
    assert_eq!(out(&rest), "1\n2\n3\n", "{}", err(&rest));
}

#[test]
fn a_node_that_does_not_know_whether_that_is_all_holds_up_no_script() {
    let server = FakeServer::start(19, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n3\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    server.faults(Faults { alone: true, ..Faults::default() });
    let output = at(&server, &["consume", "s", "--until-caught-up", "--timeout", "1s"]);
    assert_eq!((code(&output), out(&output).as_str()), (4, "1\n2\n3\n"), "{}", err(&output));
    assert!(err(&output).contains("and the stream may have more events"), "{}", err(&output));
}

#[test]
fn what_a_full_disk_did_not_take_is_behind_no_cursor() {
    let server = FakeServer::start(18, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n3\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consume =
        command(&["consume", "s", "--until-caught-up", "--print-cursor", "--endpoint", &endpoint]);
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = consume.stdout(full).output().unwrap();
    assert_eq!(code(&output), 2, "{}", err(&output));
    assert!(err(&output).contains("cannot write to stdout"), "{}", err(&output));
    assert_eq!(err(&output).trim().lines().count(), 1, "no cursor: {}", err(&output));
}

#[test]
fn streams_are_made_shown_changed_and_deleted() {
    let server = FakeServer::start(10, 1);
    let made = at(
        &server,
        &["stream", "create", "t", "--partitions", "3", "--retention", "7d", "--label", "team=a", "--json"],
    );
    assert_eq!(code(&made), 0, "{}", err(&made));
    assert_eq!((&json(&made)["created"], &json(&made)["partitions"]), (&true.into(), &3.into()));
    let again = at(&server, &["stream", "create", "t", "-p", "3", "--retention", "7d", "--label", "team=a"]);
    assert_eq!(code(&again), 0);
    assert!(err(&again).contains("already exists with these settings"), "{}", err(&again));
    let other = at(&server, &["stream", "create", "t", "--partitions", "5"]);
    assert_eq!(code(&other), 3);
    let none = at(&server, &["stream", "create", "u", "--partitions", "0"]);
    assert_eq!(code(&none), 2, "a limit, wherever it is checked");
    assert!(err(&none).contains("BAD_PARTITION_COUNT"), "{}", err(&none));
    let changed = at(&server, &["stream", "update", "t", "--partitions", "6", "--no-retention", "--json"]);
    assert_eq!(code(&changed), 0, "{}", err(&changed));
    let shown = json(&at(&server, &["stream", "get", "t", "--json"]));
    assert_eq!((&shown["partitions"], &shown["labels"]["team"]), (&6.into(), &"a".into()));
    assert!(shown["retention_ms"].is_null());
    let all = json(&at(&server, &["stream", "list", "--json"]));
    let names: Vec<&str> = all.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["s", "t"]);
    // Without a terminal, there is no confirmation prompt.
    assert_eq!(code(&at(&server, &["stream", "delete", "t"])), 0);
    assert_eq!(code(&at(&server, &["stream", "get", "t"])), 3);
    assert_eq!(code(&at(&server, &["stream", "delete", "s", "--yes"])), 0);
}

/// The fake region reports its events as one hour old.
#[test]
fn what_goes_of_a_stream_is_said_before_it_goes() {
    let server = FakeServer::start(23, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n3\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    let said = |args: &[&str]| {
        let output = at(&server, args);
        assert_eq!(code(&output), 0, "{}", err(&output));
        out(&output) + &err(&output)
    };
    assert!(!said(&["stream", "update", "s", "--retention", "1d"]).contains("will delete"));
    assert!(said(&["stream", "explain", "s"]).contains("region us retains events for 1d"));
    assert!(
        said(&["stream", "update", "s", "--retention", "1h"]).contains("stream s will delete 3 events in us")
    );
    assert_eq!(code(&at(&server, &["stream", "update", "s", "--retention", "59s"])), 2);
    let is_warned = |said: String| said.contains("a disk in region us will be full on 2");
    assert!(is_warned(said(&["stream", "update", "s", "--retention", "31d"])));
    assert!(is_warned(said(&["stream", "explain", "s"])));
    assert!(!is_warned(said(&["stream", "update", "s", "--retention", "1d"])));
    assert!(!is_warned(said(&["stream", "explain", "s"])));

    assert!(
        said(&["stream", "trim", "s", "--before", "-2h"]).contains("no complete batch received before 2")
    );
    let trim = ["stream", "trim", "s", "--before", "-1m"];
    let would_go = said(&[&trim[..], &["--dry-run"]].concat());
    assert!(
        would_go.starts_with("would delete 3 events in us (received before 2") && would_go.ends_with("Z)\n")
    );
    let trimmed = || {
        let trim = server.bus.hooks(|hooks| hooks.trims.last().cloned())?;
        Cursor::from_bytes(&trim.before).unwrap().lanes().next().map(|(_, next)| next.0)
    };
    assert_eq!(trimmed(), None);
    assert!(said(&trim).contains("trimmed stream s"));
    assert_eq!(trimmed(), Some(3));
    let explained = json(&at(&server, &["stream", "explain", "s", "--json"]));
    let lane = &explained[0]["lanes"][0];
    assert_eq!((&lane["first"], &lane["last"], &lane["going"]), (&3.into(), &Value::Null, &0.into()));
}

/// Writes a `cluster.json` for these regions.
fn cluster(folder: &TempDir, regions: &[(&str, &FakeServer)]) -> PathBuf {
    let regions: Vec<Value> = regions
        .iter()
        .map(|(name, server)| {
            serde_json::json!({"name": name, "nodes": [{"id": 1, "endpoint": server.endpoint(), "pid": 1, "dir": "d"}]})
        })
        .collect();
    file(folder, "cluster.json", serde_json::json!({ "regions": regions }).to_string())
}

#[test]
fn verify_says_no_with_its_exit_code_and_why() {
    let (us, mut eu) = (FakeServer::start(11, 2), FakeServer::start(12, 2));
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", lines(100).join("\n"));
    let cluster = cluster(&folder, &[("us", &us), ("eu", &eu)]);
    let verify_within = |timeout: &str, options: &[&str]| {
        run(&[&["verify", "s", "--timeout", timeout, "--cluster", text(&cluster)][..], options].concat())
    };
    let verify = |options: &[&str]| verify_within("30s", options);
    let publish = |region: &str| {
        run(&["publish", "s", "--file", text(&path), "--cluster", text(&cluster), "--region", region])
    };
    assert_eq!(code(&publish("us")), 0);

    let output = verify(&["--json"]);
    assert_eq!(code(&output), 1);
    let report = json(&output);
    assert_eq!(report["agree"], false);
    assert_eq!(report["lanes"][0]["copies"][1]["status"], "behind");
    let output = verify(&[]);
    assert_eq!(code(&output), 1);
    assert!(out(&output).contains("region eu is behind by"), "{}", out(&output));

    // Copy the same batches to eu, as mirroring would.
    for ((partition, origin), batches) in us.bus.snapshot("s").unwrap().1 {
        for batch in batches {
            eu.mirror(origin.region.0, partition.0, batch.batch);
        }
    }
    let output = verify(&["--json"]);
    assert_eq!(code(&output), 0, "{}", out(&output));
    let report = json(&output);
    assert_eq!((&report["agree"], &report["events"]), (&true.into(), &100.into()));
    let lane = &report["lanes"][0];
    assert_eq!(
        (&lane["stream"], &lane["partition"], &lane["origin"]),
        (&"s".into(), &0.into(), &"us".into())
    );
    let copy = &lane["copies"][0];
    assert_eq!(copy["digest"].as_str().unwrap().len(), 64);
    assert!(copy["end"].as_u64().unwrap() > 0);

    eu.bus.corrupt(|lane, base| (lane.partition.0, base.0) == (0, 0));
    let output = verify(&[]);
    assert_eq!(code(&output), 1);
    assert!(out(&output).contains("region eu differs from us at offset 0"), "{}", out(&output));

    // Use a short timeout, because a dead region is waited for until it expires.
    let verify_after_deaths = |options: &[&str]| verify_within("5s", options);
    eu.kill();
    let output = verify_after_deaths(&["--json"]);
    assert_eq!(code(&output), 1);
    assert_eq!(json(&output)["regions"][1]["status"], "unreachable");
    drop(us);
    let output = verify_after_deaths(&[]);
    assert_eq!(code(&output), 4, "{}", err(&output));
}

#[test]
fn a_cluster_of_several_regions_wants_to_know_which() {
    let server = FakeServer::start(13, 1);
    let folder = TempDir::new().unwrap();
    let cluster = cluster(&folder, &[("us", &server), ("eu", &server)]);
    let which = run(&["consume", "s", "--cluster", text(&cluster)]);
    assert_eq!(code(&which), 2);
    assert!(err(&which).contains("one of: us, eu"), "{}", err(&which));
    let wrong = run(&["consume", "s", "--cluster", text(&cluster), "--region", "mars"]);
    assert_eq!(code(&wrong), 2);
    assert!(err(&wrong).contains("us, eu"), "{}", err(&wrong));
    // Catalog commands need no region, because the catalog is the same everywhere.
    assert_eq!(code(&run(&["stream", "list", "--cluster", text(&cluster)])), 0);
    let lag = run(&["lag", "--json", "--cluster", text(&cluster)]);
    assert_eq!(code(&lag), 0, "{}", err(&lag));
    assert_eq!(json(&lag)["at_risk"][0]["events"], 7);
    let lag = at(&server, &["lag"]);
    assert!(out(&lag).contains("data at risk (RPO) in us: 7 events, 70 B"), "{}", out(&lag));
}

#[test]
fn nodes_and_shards_are_listed_and_moved() {
    let nodes = FakeServer::region(40, 1, 2);
    nodes[0].control.lock().placement.lead(|shard| (shard > 0).then_some(1 + u32::from(shard) % 2));
    // The first endpoint in the list may be down.
    let endpoints = format!("127.0.0.1:9,{}", nodes[1].endpoint());
    let run = |args: &[&str]| run(&[args, &["--endpoint", endpoints.as_str()]].concat());

    let listed = run(&["node", "list", "--json"]);
    assert_eq!(code(&listed), 0, "{}", err(&listed));
    let rows = json(&listed);
    assert_eq!((&rows[0]["node"], &rows[1]["node"]), (&1.into(), &2.into()));
    assert_eq!((&rows[0]["live"], &rows[0]["region"]), (&true.into(), &"us".into()));
    assert!(out(&run(&["node", "list"])).contains("live"));

    let rows = json(&run(&["shard", "list", "--json"]));
    assert_eq!(rows.as_array().unwrap().len(), 16);
    assert_eq!((&rows[3]["origin"], &rows[3]["number"]), (&"us".into(), &3.into()));
    assert_eq!((&rows[3]["leader"], &rows[3]["members"]), (&2.into(), &serde_json::json!([1, 2])));
    assert_eq!((&rows[0]["leader"], &rows[3]["applied"]), (&Value::Null, &5.into()));
    let table = out(&run(&["shard", "list"]));
    assert!(table.contains("us/15") && table.contains("none"), "{table}");

    let moved = run(&["shard", "move", "--shard", "us/3", "--from", "1", "--to", "2"]);
    assert_eq!(code(&moved), 0, "{}", err(&moved));
    assert_eq!(code(&run(&["node", "drain", "2"])), 0);
    assert_eq!(code(&run(&["node", "drain", "2", "--undo"])), 0);
    assert_eq!(code(&run(&["node", "remove", "2"])), 0);
    let add =
        ["node", "add", "9", "--region", "us", "--disk", "d9", "--peer", "h:2", "--client", "http://h:1"];
    let added = run(&add);
    assert_eq!(
        (code(&added), err(&added).contains("added node 9 to region us")),
        (0, true),
        "{}",
        err(&added)
    );
    let asked = nodes[0].control.lock().placement.asked.clone();
    assert_eq!(asked.last().unwrap(), "add 9 in us with d9 at http://h:2 http://h:1");
    let asked = &asked[..asked.len() - 1];
    assert_eq!(asked, ["move Some((1, 1))/3 1 to 2", "drain 2 undo false", "drain 2 undo true", "remove 2"]);

    let unknown = run(&["node", "remove", "7"]);
    assert_eq!(code(&unknown), 2);
    assert!(err(&unknown).contains("there is no node 7"), "{}", err(&unknown));
    assert_eq!(code(&run(&["shard", "move", "--shard", "sa/3", "--from", "1", "--to", "2"])), 2);
    assert_eq!(code(&run(&["shard", "move", "--shard", "us/16", "--from", "1", "--to", "2"])), 2);
}

#[test]
fn nodes_have_names_and_what_is_done_already_is_no_error() {
    let nodes = FakeServer::region(41, 1, 3);
    {
        let placement = &mut nodes[0].control.lock().placement;
        placement.lead(|_| Some(1));
        placement.members.insert(3, [1, 2].into());
    }
    let folder = TempDir::new().unwrap();
    let named = |(id, node): (u32, &FakeServer)| serde_json::json!({"id": id, "name": format!("us-{id}"), "endpoint": node.endpoint()});
    let rows: Vec<Value> = (1..).zip(&nodes).map(named).collect();
    let cluster = serde_json::json!({"regions": [{"name": "us", "nodes": rows}]}).to_string();
    let cluster = file(&folder, "cluster.json", cluster);
    let run = |args: &[&str]| run(&[args, &["--cluster", text(&cluster)]].concat());

    assert_eq!(json(&run(&["node", "list", "--json"]))[1]["name"], "us-2");
    assert!(out(&run(&["node", "list"])).lines().nth(2).unwrap().ends_with(" us-2"));
    let table = out(&run(&["shard", "list"]));
    assert!(table.contains("us-1,us-2\n") && table.contains("as reported by node us-1 (1)"), "{table}");

    let shift = ["shard", "move", "--shard", "us/3", "--from", "us-2", "--to", "3", "--wait"];
    let moved = run(&shift);
    assert_eq!((code(&moved), err(&moved).contains("is now on node us-3 (3)")), (0, true), "{}", err(&moved));
    let again = run(&shift);
    assert_eq!((code(&again), err(&again).contains("already")), (0, true), "{}", err(&again));
    let back = run(&["shard", "move", "--shard", "us/3", "--from", "us-2", "--to", "us-2"]);
    assert_eq!((code(&back), err(&back).contains("PLACEMENT_REFUSED")), (3, true), "{}", err(&back));

    nodes[0].control.lock().placement.members = (0..16).map(|shard| (shard, [1, 3].into())).collect();
    let drained = run(&["node", "drain", "us-3", "--wait"]);
    assert_eq!((code(&drained), err(&drained).contains("can be removed")), (0, true), "{}", err(&drained));
    let nobody = run(&["node", "drain", "us-9"]);
    assert_eq!((code(&nobody), err(&nobody).contains("us-1 (1), us-2 (2)")), (2, true), "{}", err(&nobody));
}

#[test]
fn the_environment_says_whom_to_talk_to() {
    let server = FakeServer::start(18, 1);
    let folder = TempDir::new().unwrap();
    let cluster = cluster(&folder, &[("us", &server)]);
    let with = |variables: &[(&str, &str)], args: &[&str]| {
        command(args).envs(variables.iter().copied()).output().unwrap()
    };
    let endpoint = server.endpoint();
    let (nodes, file) = (("MERIDIAN_ENDPOINT", endpoint.as_str()), ("MERIDIAN_CLUSTER", text(&cluster)));
    let list = ["stream", "list", "--json"];
    assert_eq!(json(&with(&[nodes], &list))[0]["name"], "s");
    assert_eq!(json(&with(&[file], &[&list[..], &["--region", "us"]].concat()))[0]["name"], "s");
    let nowhere = ("MERIDIAN_ENDPOINT", "http://127.0.0.1:9");
    assert_eq!(code(&with(&[nowhere], &[&list[..], &["--endpoint", &endpoint]].concat())), 0);
    let both = with(&[nodes, file], &list);
    assert_eq!((code(&both), err(&both).contains("both set")), (2, true), "{}", err(&both));
    let region = with(&[nodes], &["stream", "list", "--region", "us"]);
    assert_eq!((code(&region), err(&region).contains("--region")), (2, true), "{}", err(&region));
}

#[test]
fn every_command_has_a_manual_page() {
    let folder = TempDir::new().unwrap();
    assert_eq!(code(&run(&["manual", "--out", text(folder.path())])), 0);
    for page in ["meridian.1", "meridian-stream-create.1"] {
        let page = std::fs::read_to_string(folder.path().join(page)).unwrap();
        assert!(page.contains(".SH OPTIONS"), "{page}");
    }
}
