//! Runs the binary's client commands against a fake region, and checks their output and exit codes.
// Long because each test runs one command as a user would type it, and all tests share the helpers below.

mod confirmation;
mod contexts;
mod groups;
mod overview;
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

fn meridian_command(args: &[&str]) -> Command {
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
    meridian_command(args).output().unwrap()
}

/// Runs a command with `--endpoint` set to `server`.
fn run_against(server: &FakeServer, args: &[&str]) -> Output {
    let endpoint = server.endpoint();
    run(&[args, &["--endpoint", endpoint.as_str()]].concat())
}

fn exit_code(output: &Output) -> i32 {
    output.status.code().unwrap()
}

fn stdout(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8(output.stderr.clone()).unwrap()
}

fn stdout_json(output: &Output) -> Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {}", stderr(output)))
}

fn write_file(dir: &TempDir, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
    let path = dir.path().join(name);
    std::fs::write(&path, bytes).unwrap();
    path
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn sample_lines(count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{{\"n\":{n},  \"plane\":\"N{}\"}}", n % 13)).collect()
}

fn stored_events(server: &FakeServer, partitions: u32) -> usize {
    (0..partitions).map(|partition| server.stored_records(partition).len()).sum()
}

fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < Duration::from_secs(20), "{description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// A running command that is killed if the test fails before it exits.
struct RunningCommand(Option<Child>);

impl RunningCommand {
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
        let kill_args = ["-c", "kill -\"$0\" \"$1\"", name, &self.child().id().to_string()];
        assert!(Command::new("sh").args(kill_args).status().unwrap().success());
    }

    fn wait(mut self) -> Output {
        self.0.take().unwrap().wait_with_output().unwrap()
    }
}

impl Drop for RunningCommand {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[test]
fn idle_consumer_exits_when_stdout_closes() {
    let server = FakeServer::start(1, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "events.ndjson", "{}\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consumer =
        RunningCommand::start(meridian_command(&["consume", "s", "--endpoint", endpoint.as_str()]));
    let mut first_line = String::new();
    // Read one line and close the pipe, like `head -1`.
    BufReader::new(consumer.child().stdout.take().unwrap()).read_line(&mut first_line).unwrap();
    assert_eq!(first_line, "{}\n");
    assert_eq!(exit_code(&consumer.wait()), 0);
}

#[test]
fn published_events_are_consumed_unchanged() {
    let server = FakeServer::start(1, 3);
    let dir = TempDir::new().unwrap();
    let lines = sample_lines(5000);
    let mut gzip_encoder = GzEncoder::new(Vec::new(), Compression::fast());
    gzip_encoder.write_all(lines.join("\n").as_bytes()).unwrap();
    let path = write_file(&dir, "events.ndjson.gz", gzip_encoder.finish().unwrap());

    let publish_output =
        run_against(&server, &["publish", "s", "--file", path_str(&path), "--key-field", "plane", "--json"]);
    assert_eq!(exit_code(&publish_output), 0, "{}", stderr(&publish_output));
    let summary = stdout_json(&publish_output);
    assert_eq!(summary["events"], 5000);
    assert_eq!(summary["through_line"], 5000);
    assert!(summary["ack_ms"]["p99"].as_f64().unwrap() >= summary["ack_ms"]["p50"].as_f64().unwrap());

    let plain_output = run_against(&server, &["consume", "s", "--until-caught-up"]);
    assert_eq!(exit_code(&plain_output), 0, "{}", stderr(&plain_output));
    let (mut received_lines, mut sent_lines) =
        (stdout(&plain_output).lines().map(str::to_owned).collect::<Vec<_>>(), lines);
    received_lines.sort();
    sent_lines.sort();
    assert_eq!(received_lines, sent_lines);

    let latest_output = run_against(&server, &["consume", "s", "--until-latest"]);
    assert_eq!(exit_code(&latest_output), 0, "{}", stderr(&latest_output));
    let mut lines_up_to_latest: Vec<String> = stdout(&latest_output).lines().map(str::to_owned).collect();
    lines_up_to_latest.sort();
    assert_eq!(lines_up_to_latest, received_lines, "all that was acknowledged");
    let from_end_output = run_against(&server, &["consume", "s", "--until-latest", "--from", "end"]);
    assert_eq!(
        (exit_code(&from_end_output), stdout(&from_end_output)),
        (0, String::new()),
        "{}",
        stderr(&from_end_output)
    );

    let metadata_output = run_against(&server, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    let mut next_offsets = [0u64; 3];
    for row in stdout(&metadata_output).lines() {
        let row: Value = serde_json::from_str(row).unwrap();
        let partition = row["partition"].as_u64().unwrap() as usize;
        assert_eq!(row["offset"], next_offsets[partition], "each lane in order");
        next_offsets[partition] += 1;
        assert_eq!(row["origin"], "us");
        let value: Value = serde_json::from_str(row["value"].as_str().unwrap()).unwrap();
        assert_eq!(row["key"], value["plane"]);
    }
    assert_eq!(next_offsets.iter().sum::<u64>(), 5000);
}

#[test]
fn publishes_up_to_invalid_line_and_reports_it() {
    let server = FakeServer::start(2, 2);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "{\"a\":1}\n\n{\"a\":2}\n{\"a\":\n{\"a\":4}\n");
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path)]);
    assert_eq!(exit_code(&output), 2);
    assert!(stderr(&output).contains("line 4: invalid JSON"), "{}", stderr(&output));
    assert!(
        stderr(&output).contains("2 events acknowledged, including all up to line 3"),
        "{}",
        stderr(&output)
    );
    assert!(
        stderr(&output).contains("resume with --skip 2, or skip this event with --skip 3"),
        "{}",
        stderr(&output)
    );
    assert_eq!(stored_events(&server, 2), 2);

    let oversized_input = format!("1\n\"{}\"\n", "x".repeat(1 << 20));
    let path = write_file(&dir, "large.ndjson", oversized_input);
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path)]);
    assert_eq!(exit_code(&output), 2);
    assert!(
        stderr(&output).contains("line 2: event exceeds the size limit of 1048576 bytes"),
        "{}",
        stderr(&output)
    );

    let path = write_file(&dir, "key.ndjson", "{\"k\":1}\n{\"k\":[]}\n");
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path), "--key-field", "k"]);
    assert_eq!(exit_code(&output), 2);
    assert!(stderr(&output).contains("line 2: field \"k\" cannot be used as a key"), "{}", stderr(&output));
    assert_eq!(stored_events(&server, 2), 4);
}

#[test]
fn publish_skip_flag_resumes_without_duplicates() {
    let server = FakeServer::start(13, 1);
    let dir = TempDir::new().unwrap();
    let broken_file = write_file(&dir, "broken.ndjson", "1\n\n2\n{\"a\":\n4\n5\n");
    let fixed_file = write_file(&dir, "fixed.ndjson", "1\n\n2\n3\n4\n5\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&broken_file)])), 2);
    let output = run_against(&server, &["publish", "s", "--file", path_str(&fixed_file), "--skip", "2"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert_eq!(stdout(&run_against(&server, &["consume", "s", "--until-caught-up"])), "1\n2\n3\n4\n5\n");
    let output = run_against(&server, &["publish", "s", "--file", path_str(&broken_file), "--skip", "3"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert_eq!(
        stdout(&run_against(&server, &["consume", "s", "--until-caught-up"])),
        "1\n2\n3\n4\n5\n4\n5\n"
    );
}

/// Parses event rows and removes their position fields.
fn parse_without_positions(rows: &str) -> Vec<Value> {
    let strip_position = |row: &str| {
        let mut row: Value = serde_json::from_str(row).unwrap();
        for field in ["partition", "origin", "offset", "hlc"] {
            assert!(row.as_object_mut().unwrap().remove(field).is_some(), "{row}");
        }
        row
    };
    rows.lines().map(strip_position).collect()
}

#[test]
fn metadata_output_round_trips_through_publish() {
    let (server, second_server) = (FakeServer::start(14, 1), FakeServer::start(15, 1));
    let dir = TempDir::new().unwrap();
    let input_rows = r#"{"key":"a","value":null,"timestamp":1709553600000}
{"key_base64":"/w==","value_base64":"AP8=","timestamp":"2024-03-04T12:00:00.001Z"}
{"value":{"n": 1},"timestamp":5,"headers":[{"name":"h","value":"1"},{"name":"h","value":null},{"name":"","value_base64":"/w=="}]}
{"value":"text\nof two lines","timestamp":0}
"#;
    let path = write_file(&dir, "written.ndjson", input_rows);
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path), "--with-metadata"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    let consume_output = run_against(&server, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    assert_eq!(parse_without_positions(&stdout(&consume_output))[0]["value"], Value::Null);
    let path = write_file(&dir, "printed.ndjson", &consume_output.stdout);
    let output = run_against(&second_server, &["publish", "s", "--file", path_str(&path)]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert!(
        stderr(&output).contains("their keys, timestamps and headers are preserved"),
        "{}",
        stderr(&output)
    );
    let second_consume_output =
        run_against(&second_server, &["consume", "s", "--until-caught-up", "--with-metadata"]);
    assert_eq!(parse_without_positions(&stdout(&second_consume_output)).len(), 4);
    assert_eq!(
        parse_without_positions(&stdout(&second_consume_output)),
        parse_without_positions(&stdout(&consume_output))
    );
}

#[test]
fn publishes_timestamps_and_consumes_from_time() {
    let server = FakeServer::start(16, 1);
    let dir = TempDir::new().unwrap();
    let rows: Vec<String> =
        (0..24).map(|hour| format!("{{\"at\":\"2026-03-02T{hour:02}:00:00Z\"}}")).collect();
    // Publish the events out of time order, in a single batch.
    let shuffled_rows: Vec<&str> = (0..24).map(|n| rows[n * 7 % 24].as_str()).collect();
    let path = write_file(&dir, "hours.json", format!("[{}]", shuffled_rows.join(",")));
    let args = ["publish", "s", "--file", path_str(&path), "--time-field", "at", "--header", "by=hand"];
    let output = run_against(&server, &args);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    for noon in ["2026-03-02T12:00:00Z", "2026-03-02 12:00", "1772452800", "1772452800000"] {
        let output = run_against(&server, &["consume", "s", "--until-caught-up", "--from", noon]);
        let consume_output = stdout(&output);
        let mut read_lines: Vec<&str> = consume_output.lines().collect();
        read_lines.sort_unstable();
        assert_eq!(read_lines, rows[12..], "{noon}: {}", stderr(&output));
    }
    let row = run_against(
        &server,
        &["consume", "s", "--limit", "1", "--with-metadata", "--from", "2026-03-02T23:00:00Z"],
    );
    assert_eq!(stdout_json(&row)["timestamp"], 1_772_492_400_000_u64);
    assert_eq!(stdout_json(&row)["headers"][0]["name"], "by");
    let future_start_output = run_against(&server, &["consume", "s", "--until-caught-up", "--from", "+1h"]);
    assert_eq!(
        (exit_code(&future_start_output), stdout(&future_start_output)),
        (0, String::new()),
        "{}",
        stderr(&future_start_output)
    );
}

#[test]
fn ctrl_c_reports_acknowledged_events() {
    let server = FakeServer::start(3, 1);
    let endpoint = server.endpoint();
    let mut publish_command = meridian_command(&["publish", "s", "--file", "-", "--endpoint", &endpoint]);
    publish_command.stdin(Stdio::piped());
    let mut publisher = RunningCommand::start(publish_command);
    let mut stdin = publisher.child().stdin.take().unwrap();
    stdin.write_all(b"1\n2\n3\n").unwrap();
    wait_until("three lines are stored while stdin is open", || stored_events(&server, 1) == 3);
    server.set_faults(Faults { drop_requests: true, ..Faults::default() });
    stdin.write_all(b"4\n").unwrap();
    wait_until("the fourth line is sent", || server.control.lock().unanswered_batches > 0);
    publisher.interrupt();
    let output = publisher.wait();
    assert_eq!(exit_code(&output), 130, "{}", stderr(&output));
    let expected = "interrupted; 3 events acknowledged, including all up to line 3; \
                1 event sent but not acknowledged, and possibly stored";
    assert!(stderr(&output).contains(expected), "{}", stderr(&output));
}

#[test]
fn publish_survives_node_restart() {
    let mut server = FakeServer::start(4, 2);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", sample_lines(3000).join("\n"));
    let endpoint = server.endpoint();
    let args = ["publish", "s", "--file", path_str(&path), "--rate", "2000", "--key-field", "plane"];
    let publisher =
        RunningCommand::start(meridian_command(&[&args[..], &["--endpoint", &endpoint]].concat()));
    for part in 1..3 {
        wait_until("it publishes", || stored_events(&server, 2) > part * 800);
        server.kill();
        std::thread::sleep(Duration::from_millis(200));
        server.restart();
    }
    let output = publisher.wait();
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert!(stderr(&output).contains("published 3,000 events"), "{}", stderr(&output));
    assert_eq!(stored_events(&server, 2), 3000);
}

#[test]
fn timeout_exits_with_code_4() {
    let mut server = FakeServer::start(5, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n2\n");
    server.set_faults(Faults { drop_requests: true, ..Faults::default() });
    // Use a timeout of 5 s, so that even a slow machine connects and sends the events before the timeout expires.
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path), "--timeout", "5s"]);
    assert_eq!(exit_code(&output), 4, "{}", stderr(&output));
    assert!(stderr(&output).contains("no acknowledgement for "), "{}", stderr(&output));
    assert!(stderr(&output).contains("0 events acknowledged; 2 events sent"), "{}", stderr(&output));
    server.kill();
    for args in [
        &["publish", "s", "--file", path_str(&path), "--timeout", "500ms"][..],
        &["consume", "s", "--timeout", "500ms"],
    ] {
        let output = run_against(&server, args);
        assert_eq!(exit_code(&output), 4, "{}", stderr(&output));
        assert!(stderr(&output).contains(&server.endpoint()), "{}", stderr(&output));
    }
}

#[test]
fn reports_unreachable_node_and_retries() {
    let mut server = FakeServer::start(9, 1);
    server.kill();
    let endpoint = server.endpoint();
    let args = ["stream", "list", "--json", "--timeout", "1m", "--endpoint", endpoint.as_str()];
    let mut list_command = RunningCommand::start(meridian_command(&args));
    let mut retry_notice = String::new();
    BufReader::new(list_command.child().stderr.as_mut().unwrap()).read_line(&mut retry_notice).unwrap();
    for part in [endpoint.as_str(), "Connection refused", "60.0 s"] {
        assert!(retry_notice.contains(part), "no {part:?} in {retry_notice}");
    }
    // Restart the node while the command is still retrying.
    server.restart();
    let output = list_command.wait();
    assert_eq!(
        (exit_code(&output), &stdout_json(&output)[0]["name"]),
        (0, &"s".into()),
        "{}",
        stderr(&output)
    );
}

#[test]
fn reports_missing_key_field() {
    let server = FakeServer::start(12, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "{\"a\":1}\n{\"b\":2}\n[3]\n");
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path), "--key-field", "a"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert!(stderr(&output).contains("2 events had no field \"a\""), "{}", stderr(&output));
    let events_stored_before = stored_events(&server, 1);
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path), "--key-field", "A"]);
    assert_eq!((exit_code(&output), stored_events(&server, 1)), (2, events_stored_before));
    assert!(
        stderr(&output).contains("a field \"A\": the first event has the fields a; nothing was published"),
        "{}",
        stderr(&output)
    );
    let output = run_against(&server, &["publish", "s", "--file", path_str(&path)]);
    assert!(!stderr(&output).contains("no field"), "{}", stderr(&output));
    let rejected_output = run(&["publish", "s", "--file", path_str(&path)]);
    assert_eq!(exit_code(&rejected_output), 2);
    assert!(
        stderr(&rejected_output).contains("--cluster") && stderr(&rejected_output).contains("--endpoint"),
        "{}",
        stderr(&rejected_output)
    );
}

#[test]
fn server_rejection_exits_3_and_usage_error_exits_2() {
    let server = FakeServer::start(6, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n");
    for args in [
        &["publish", "nope", "--file", path_str(&path)][..],
        &["consume", "nope"],
        &["verify", "nope"],
        &["stream", "get", "nope"],
        &["stream", "delete", "nope"],
    ] {
        let output = run_against(&server, args);
        assert_eq!(exit_code(&output), 3, "{args:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("STREAM_NOT_FOUND"), "{args:?}: {}", stderr(&output));
        assert!(stdout(&output).is_empty(), "{args:?}");
    }
    // A mistyped name gets a suggestion.
    assert_eq!(exit_code(&run_against(&server, &["stream", "create", "flights"])), 0);
    for command in [&["stream", "get"][..], &["stream", "delete"], &["consume"], &["verify"]] {
        let output = run_against(&server, &[command, &["flihgts"]].concat());
        assert!(stderr(&output).ends_with("(did you mean flights?)\n"), "{command:?}: {}", stderr(&output));
    }
    let ignore_not_found_output = run_against(&server, &["stream", "delete", "nope", "--ignore-not-found"]);
    assert_eq!(
        (exit_code(&ignore_not_found_output), stderr(&ignore_not_found_output).as_str()),
        (0, "stream nope does not exist\n")
    );
    let missing_path = dir.path().join("missing");
    for args in [
        &["publish", "s", "--file", path_str(&missing_path)][..],
        &["publish", "s", "--file", path_str(dir.path())],
        &["publish", "a/b", "--file", path_str(&path)],
        &["publish", "s", "--file", path_str(&path), "--codec", "brotli"],
        &["publish", "s", "--file", path_str(&path), "--batch-bytes", "9MiB"],
        &["consume", "s", "--from", "yesterday"],
        &["consume", "s", "--timeout", "5"],
        &["stream", "create", "-"],
        &["fly"],
    ] {
        let output = run_against(&server, args);
        assert_eq!(exit_code(&output), 2, "{args:?}: {}", stderr(&output));
        assert!(!stderr(&output).is_empty(), "{args:?}");
    }
    let no_target = run(&["consume", "s"]);
    assert_eq!(exit_code(&no_target), 2);
    assert!(stderr(&no_target).contains("--cluster"), "{}", stderr(&no_target));
    let help_output = run(&["--help"]);
    assert_eq!(exit_code(&help_output), 0);
    assert!(stdout(&help_output).contains("130  interrupted by Ctrl-C"), "{}", stdout(&help_output));
}

#[test]
fn broken_pipe_exits_quietly() {
    let server = FakeServer::start(7, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", sample_lines(50_000).join("\n"));
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let mut consumer =
        RunningCommand::start(meridian_command(&["consume", "s", "--endpoint", &server.endpoint()]));
    let mut first_line = String::new();
    let stdout = consumer.child().stdout.take().unwrap();
    BufReader::with_capacity(64, stdout).read_line(&mut first_line).unwrap();
    assert_eq!(first_line.trim_end(), sample_lines(1)[0]);
    let output = consumer.wait();
    assert_eq!((exit_code(&output), stderr(&output).as_str()), (0, ""));
}

#[test]
fn cursor_resumes_after_last_event() {
    let server = FakeServer::start(8, 2);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", sample_lines(300).join("\n"));
    let publish_args = ["publish", "s", "--file", path_str(&path), "--key-field", "plane"];
    assert_eq!(exit_code(&run_against(&server, &publish_args)), 0);
    let mut received_lines: Vec<String> = Vec::new();
    let mut from = "start".to_owned();
    loop {
        let output = run_against(
            &server,
            &["consume", "s", "--limit", "77", "--until-caught-up", "--print-cursor", "--from", &from],
        );
        assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
        let page_lines: Vec<String> = stdout(&output).lines().map(str::to_owned).collect();
        let is_last_page = page_lines.len() < 77;
        received_lines.extend(page_lines);
        from = stderr(&output).trim().to_owned();
        if is_last_page {
            break;
        }
    }
    let mut sent_lines = sample_lines(300);
    received_lines.sort();
    sent_lines.sort();
    assert_eq!(received_lines, sent_lines);
}

#[test]
fn tail_prints_new_events_until_ctrl_c() {
    let server = FakeServer::start(9, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "{\"late\":true}\n");
    let endpoint = server.endpoint();
    let mut consumer =
        RunningCommand::start(meridian_command(&["consume", "s", "--from", "end", "--endpoint", &endpoint]));
    let mut consumer_stdout = BufReader::new(consumer.child().stdout.take().unwrap());
    wait_until("the tail reads", || server.control.lock().subscriptions_started == 1);
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let mut line = String::new();
    consumer_stdout.read_line(&mut line).unwrap();
    assert_eq!(line, "{\"late\":true}\n");
    consumer.interrupt();
    assert_eq!(exit_code(&consumer.wait()), 130);
}

#[test]
fn prints_cursor_on_sigterm() {
    let server = FakeServer::start(17, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n2\n3\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consumer =
        RunningCommand::start(meridian_command(&["consume", "s", "--print-cursor", "--endpoint", &endpoint]));
    let mut consumer_stdout = BufReader::new(consumer.child().stdout.take().unwrap());
    for _ in 0..3 {
        consumer_stdout.read_line(&mut String::new()).unwrap();
    }
    consumer.signal("TERM");
    let output = consumer.wait();
    // The process dies from SIGTERM as if it had not caught the signal.
    assert_eq!(output.status.signal(), Some(15), "{}", stderr(&output));
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let resume_args =
        ["consume", "s", "--until-caught-up", "--from", stderr(&output).trim()].map(str::to_owned);
    let resumed_output = run_against(&server, &resume_args.each_ref().map(String::as_str));
    assert_eq!(stdout(&resumed_output), "1\n2\n3\n", "{}", stderr(&resumed_output));
}

#[test]
fn until_caught_up_times_out_without_majority() {
    let server = FakeServer::start(19, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n2\n3\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    server.set_faults(Faults { never_caught_up: true, ..Faults::default() });
    let output = run_against(&server, &["consume", "s", "--until-caught-up", "--timeout", "1s"]);
    assert_eq!((exit_code(&output), stdout(&output).as_str()), (4, "1\n2\n3\n"), "{}", stderr(&output));
    assert!(stderr(&output).contains("but the stream may have more events"), "{}", stderr(&output));
}

#[test]
fn consume_prints_no_cursor_if_stdout_write_fails() {
    let server = FakeServer::start(18, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n2\n3\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let endpoint = server.endpoint();
    let mut consume_command =
        meridian_command(&["consume", "s", "--until-caught-up", "--print-cursor", "--endpoint", &endpoint]);
    let dev_full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = consume_command.stdout(dev_full).output().unwrap();
    assert_eq!(exit_code(&output), 2, "{}", stderr(&output));
    assert!(stderr(&output).contains("cannot write to stdout"), "{}", stderr(&output));
    assert_eq!(stderr(&output).trim().lines().count(), 1, "no cursor: {}", stderr(&output));
}

#[test]
fn creates_shows_updates_and_deletes_streams() {
    let server = FakeServer::start(10, 1);
    let create_output = run_against(
        &server,
        &["stream", "create", "t", "--partitions", "3", "--retention", "7d", "--label", "team=a", "--json"],
    );
    assert_eq!(exit_code(&create_output), 0, "{}", stderr(&create_output));
    assert_eq!(
        (&stdout_json(&create_output)["created"], &stdout_json(&create_output)["partitions"]),
        (&true.into(), &3.into())
    );
    let repeat_output =
        run_against(&server, &["stream", "create", "t", "-p", "3", "--retention", "7d", "--label", "team=a"]);
    assert_eq!(exit_code(&repeat_output), 0);
    assert!(
        stderr(&repeat_output).contains("already exists with these settings"),
        "{}",
        stderr(&repeat_output)
    );
    let conflict_output = run_against(&server, &["stream", "create", "t", "--partitions", "5"]);
    assert_eq!(exit_code(&conflict_output), 3);
    let zero_partitions_output = run_against(&server, &["stream", "create", "u", "--partitions", "0"]);
    assert_eq!(exit_code(&zero_partitions_output), 2, "a limit, wherever it is checked");
    assert!(
        stderr(&zero_partitions_output).contains("BAD_PARTITION_COUNT"),
        "{}",
        stderr(&zero_partitions_output)
    );
    let update_output =
        run_against(&server, &["stream", "update", "t", "--partitions", "6", "--no-retention", "--json"]);
    assert_eq!(exit_code(&update_output), 0, "{}", stderr(&update_output));
    let stream = stdout_json(&run_against(&server, &["stream", "get", "t", "--json"]));
    assert_eq!((&stream["partitions"], &stream["labels"]["team"]), (&6.into(), &"a".into()));
    assert!(stream["retention_ms"].is_null());
    let streams = stdout_json(&run_against(&server, &["stream", "list", "--json"]));
    let names: Vec<&str> =
        streams.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["s", "t"]);
    // Without a terminal, there is no confirmation prompt.
    assert_eq!(exit_code(&run_against(&server, &["stream", "delete", "t"])), 0);
    assert_eq!(exit_code(&run_against(&server, &["stream", "get", "t"])), 3);
    assert_eq!(exit_code(&run_against(&server, &["stream", "delete", "s", "--yes"])), 0);
}

/// The fake region reports its events as one hour old, so a retention of one hour or less would delete them.
#[test]
fn previews_retention_and_trim_deletions() {
    let server = FakeServer::start(23, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n2\n3\n");
    assert_eq!(exit_code(&run_against(&server, &["publish", "s", "--file", path_str(&path)])), 0);
    let output_of = |args: &[&str]| {
        let output = run_against(&server, args);
        assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
        stdout(&output) + &stderr(&output)
    };
    assert!(!output_of(&["stream", "update", "s", "--retention", "1d"]).contains("will delete"));
    assert!(output_of(&["stream", "explain", "s"]).contains("region us retains events for 1d"));
    assert!(
        output_of(&["stream", "update", "s", "--retention", "1h"])
            .contains("stream s will delete 3 events in us")
    );
    assert_eq!(exit_code(&run_against(&server, &["stream", "update", "s", "--retention", "59s"])), 2);
    let has_disk_full_warning = |printed: String| printed.contains("a disk in region us will be full on 2");
    assert!(has_disk_full_warning(output_of(&["stream", "update", "s", "--retention", "31d"])));
    assert!(has_disk_full_warning(output_of(&["stream", "explain", "s"])));
    assert!(!has_disk_full_warning(output_of(&["stream", "update", "s", "--retention", "1d"])));
    assert!(!has_disk_full_warning(output_of(&["stream", "explain", "s"])));

    assert!(
        output_of(&["stream", "trim", "s", "--before", "-2h"])
            .contains("no complete batch received before 2")
    );
    let trim_args = ["stream", "trim", "s", "--before", "-1m"];
    let preview = output_of(&[&trim_args[..], &["--dry-run"]].concat());
    assert!(
        preview.starts_with("would delete 3 events in us (received before 2") && preview.ends_with("Z)\n")
    );
    let last_trim_offset = || {
        let last_trim = server.bus.hooks(|hooks| hooks.trims.last().cloned())?;
        Cursor::from_bytes(&last_trim.before).unwrap().lanes().next().map(|(_, next)| next.0)
    };
    assert_eq!(last_trim_offset(), None);
    assert!(output_of(&trim_args).contains("trimmed stream s"));
    assert_eq!(last_trim_offset(), Some(3));
    let explain_json = stdout_json(&run_against(&server, &["stream", "explain", "s", "--json"]));
    let lane = &explain_json[0]["lanes"][0];
    assert_eq!((&lane["first"], &lane["last"], &lane["going"]), (&3.into(), &Value::Null, &0.into()));
}

/// Writes a `cluster.json` for these regions.
fn write_cluster_file(dir: &TempDir, regions: &[(&str, &FakeServer)]) -> PathBuf {
    let regions: Vec<Value> = regions
        .iter()
        .map(|(name, server)| {
            serde_json::json!({"name": name, "nodes": [{"id": 1, "endpoint": server.endpoint(), "pid": 1, "dir": "d"}]})
        })
        .collect();
    write_file(dir, "cluster.json", serde_json::json!({ "regions": regions }).to_string())
}

#[test]
fn verify_reports_mismatch_with_exit_code() {
    let (us, mut eu) = (FakeServer::start(11, 2), FakeServer::start(12, 2));
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", sample_lines(100).join("\n"));
    let cluster = write_cluster_file(&dir, &[("us", &us), ("eu", &eu)]);
    let verify_with_timeout = |timeout: &str, options: &[&str]| {
        run(&[&["verify", "s", "--timeout", timeout, "--cluster", path_str(&cluster)][..], options].concat())
    };
    let run_verify = |options: &[&str]| verify_with_timeout("30s", options);
    let publish = |region: &str| {
        run(&["publish", "s", "--file", path_str(&path), "--cluster", path_str(&cluster), "--region", region])
    };
    assert_eq!(exit_code(&publish("us")), 0);

    let output = run_verify(&["--json"]);
    assert_eq!(exit_code(&output), 1);
    let report = stdout_json(&output);
    assert_eq!(report["agree"], false);
    assert_eq!(report["lanes"][0]["copies"][1]["status"], "behind");
    let output = run_verify(&[]);
    assert_eq!(exit_code(&output), 1);
    assert!(stdout(&output).contains("region eu is behind by"), "{}", stdout(&output));

    // Copy the same batches to eu, as mirroring would.
    for ((partition, origin), batches) in us.bus.snapshot("s").unwrap().1 {
        for batch in batches {
            eu.append_mirrored_batch(origin.region.0, partition.0, batch.batch);
        }
    }
    let output = run_verify(&["--json"]);
    assert_eq!(exit_code(&output), 0, "{}", stdout(&output));
    let report = stdout_json(&output);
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
    let output = run_verify(&[]);
    assert_eq!(exit_code(&output), 1);
    assert!(stdout(&output).contains("region eu differs from us at offset 0"), "{}", stdout(&output));

    // Use a short timeout, because `verify` waits the full timeout for a region that is down.
    let verify_with_short_timeout = |options: &[&str]| verify_with_timeout("5s", options);
    eu.kill();
    let output = verify_with_short_timeout(&["--json"]);
    assert_eq!(exit_code(&output), 1);
    assert_eq!(stdout_json(&output)["regions"][1]["status"], "unreachable");
    drop(us);
    let output = verify_with_short_timeout(&[]);
    assert_eq!(exit_code(&output), 4, "{}", stderr(&output));
}

#[test]
fn multi_region_cluster_requires_region() {
    let server = FakeServer::start(13, 1);
    let dir = TempDir::new().unwrap();
    let cluster = write_cluster_file(&dir, &[("us", &server), ("eu", &server)]);
    let no_region_output = run(&["consume", "s", "--cluster", path_str(&cluster)]);
    assert_eq!(exit_code(&no_region_output), 2);
    assert!(stderr(&no_region_output).contains("one of: us, eu"), "{}", stderr(&no_region_output));
    let unknown_region_output = run(&["consume", "s", "--cluster", path_str(&cluster), "--region", "mars"]);
    assert_eq!(exit_code(&unknown_region_output), 2);
    assert!(stderr(&unknown_region_output).contains("us, eu"), "{}", stderr(&unknown_region_output));
    // Catalog commands need no region, because the catalog is the same everywhere.
    assert_eq!(exit_code(&run(&["stream", "list", "--cluster", path_str(&cluster)])), 0);
    let lag_output = run(&["lag", "--json", "--cluster", path_str(&cluster)]);
    assert_eq!(exit_code(&lag_output), 0, "{}", stderr(&lag_output));
    assert_eq!(stdout_json(&lag_output)["at_risk"][0]["events"], 7);
    let lag_output = run_against(&server, &["lag"]);
    assert!(
        stdout(&lag_output).contains("data at risk (RPO) in us: 7 events, 70 B"),
        "{}",
        stdout(&lag_output)
    );
}

#[test]
fn lists_nodes_and_moves_shards() {
    let nodes = FakeServer::start_region(40, 1, 2);
    nodes[0].control.lock().placement.set_leaders(|shard| (shard > 0).then_some(1 + u32::from(shard) % 2));
    // Put an unreachable endpoint first, to check that the client tries the next one.
    let endpoints = format!("127.0.0.1:9,{}", nodes[1].endpoint());
    let run = |args: &[&str]| run(&[args, &["--endpoint", endpoints.as_str()]].concat());

    let list_output = run(&["node", "list", "--json"]);
    assert_eq!(exit_code(&list_output), 0, "{}", stderr(&list_output));
    let rows = stdout_json(&list_output);
    assert_eq!((&rows[0]["node"], &rows[1]["node"]), (&1.into(), &2.into()));
    assert_eq!((&rows[0]["live"], &rows[0]["region"]), (&true.into(), &"us".into()));
    assert!(stdout(&run(&["node", "list"])).contains("live"));

    let rows = stdout_json(&run(&["shard", "list", "--json"]));
    assert_eq!(rows.as_array().unwrap().len(), 16);
    assert_eq!((&rows[3]["origin"], &rows[3]["number"]), (&"us".into(), &3.into()));
    assert_eq!((&rows[3]["leader"], &rows[3]["members"]), (&2.into(), &serde_json::json!([1, 2])));
    assert_eq!((&rows[0]["leader"], &rows[3]["applied"]), (&Value::Null, &5.into()));
    let table = stdout(&run(&["shard", "list"]));
    assert!(table.contains("us/15") && table.contains("none"), "{table}");

    let move_output = run(&["shard", "move", "--shard", "us/3", "--from", "1", "--to", "2"]);
    assert_eq!(exit_code(&move_output), 0, "{}", stderr(&move_output));
    assert_eq!(exit_code(&run(&["node", "drain", "2"])), 0);
    assert_eq!(exit_code(&run(&["node", "drain", "2", "--undo"])), 0);
    assert_eq!(exit_code(&run(&["node", "remove", "2"])), 0);
    let add_node_args =
        ["node", "add", "9", "--region", "us", "--disk", "d9", "--peer", "h:2", "--client", "http://h:1"];
    let add_output = run(&add_node_args);
    assert_eq!(
        (exit_code(&add_output), stderr(&add_output).contains("added node 9 to region us")),
        (0, true),
        "{}",
        stderr(&add_output)
    );
    let requests = nodes[0].control.lock().placement.admin_requests.clone();
    assert_eq!(requests.last().unwrap(), "add 9 in us with d9 at http://h:2 http://h:1");
    let requests = &requests[..requests.len() - 1];
    assert_eq!(
        requests,
        ["move Some((1, 1))/3 1 to 2", "drain 2 undo false", "drain 2 undo true", "remove 2"]
    );

    let unknown_node_output = run(&["node", "remove", "7"]);
    assert_eq!(exit_code(&unknown_node_output), 2);
    assert!(stderr(&unknown_node_output).contains("there is no node 7"), "{}", stderr(&unknown_node_output));
    assert_eq!(exit_code(&run(&["shard", "move", "--shard", "sa/3", "--from", "1", "--to", "2"])), 2);
    assert_eq!(exit_code(&run(&["shard", "move", "--shard", "us/16", "--from", "1", "--to", "2"])), 2);
}

#[test]
fn accepts_node_names_and_repeated_moves() {
    let nodes = FakeServer::start_region(41, 1, 3);
    {
        let placement = &mut nodes[0].control.lock().placement;
        placement.set_leaders(|_| Some(1));
        placement.members.insert(3, [1, 2].into());
    }
    let dir = TempDir::new().unwrap();
    let to_node_entry = |(id, node): (u32, &FakeServer)| serde_json::json!({"id": id, "name": format!("us-{id}"), "endpoint": node.endpoint()});
    let rows: Vec<Value> = (1..).zip(&nodes).map(to_node_entry).collect();
    let cluster = serde_json::json!({"regions": [{"name": "us", "nodes": rows}]}).to_string();
    let cluster = write_file(&dir, "cluster.json", cluster);
    let run = |args: &[&str]| run(&[args, &["--cluster", path_str(&cluster)]].concat());

    assert_eq!(stdout_json(&run(&["node", "list", "--json"]))[1]["name"], "us-2");
    assert!(stdout(&run(&["node", "list"])).lines().nth(2).unwrap().ends_with(" us-2"));
    let table = stdout(&run(&["shard", "list"]));
    assert!(table.contains("us-1,us-2\n") && table.contains("as reported by node us-1 (1)"), "{table}");

    let move_args = ["shard", "move", "--shard", "us/3", "--from", "us-2", "--to", "3", "--wait"];
    let move_output = run(&move_args);
    assert_eq!(
        (exit_code(&move_output), stderr(&move_output).contains("is now on node us-3 (3)")),
        (0, true),
        "{}",
        stderr(&move_output)
    );
    let repeat_output = run(&move_args);
    assert_eq!(
        (exit_code(&repeat_output), stderr(&repeat_output).contains("already")),
        (0, true),
        "{}",
        stderr(&repeat_output)
    );
    let same_node_output = run(&["shard", "move", "--shard", "us/3", "--from", "us-2", "--to", "us-2"]);
    assert_eq!(
        (exit_code(&same_node_output), stderr(&same_node_output).contains("PLACEMENT_REFUSED")),
        (3, true),
        "{}",
        stderr(&same_node_output)
    );

    nodes[0].control.lock().placement.members = (0..16).map(|shard| (shard, [1, 3].into())).collect();
    let drain_output = run(&["node", "drain", "us-3", "--wait"]);
    assert_eq!(
        (exit_code(&drain_output), stderr(&drain_output).contains("can be removed")),
        (0, true),
        "{}",
        stderr(&drain_output)
    );
    let rejected_output = run(&["node", "drain", "us-9"]);
    assert_eq!(
        (exit_code(&rejected_output), stderr(&rejected_output).contains("us-1 (1), us-2 (2)")),
        (2, true),
        "{}",
        stderr(&rejected_output)
    );
}

#[test]
fn reads_target_from_environment() {
    let server = FakeServer::start(18, 1);
    let dir = TempDir::new().unwrap();
    let cluster = write_cluster_file(&dir, &[("us", &server)]);
    let run_with_env = |variables: &[(&str, &str)], args: &[&str]| {
        meridian_command(args).envs(variables.iter().copied()).output().unwrap()
    };
    let endpoint = server.endpoint();
    let (nodes, file) = (("MERIDIAN_ENDPOINT", endpoint.as_str()), ("MERIDIAN_CLUSTER", path_str(&cluster)));
    let list_args = ["stream", "list", "--json"];
    assert_eq!(stdout_json(&run_with_env(&[nodes], &list_args))[0]["name"], "s");
    assert_eq!(
        stdout_json(&run_with_env(&[file], &[&list_args[..], &["--region", "us"]].concat()))[0]["name"],
        "s"
    );
    let unreachable_endpoint_var = ("MERIDIAN_ENDPOINT", "http://127.0.0.1:9");
    assert_eq!(
        exit_code(&run_with_env(
            &[unreachable_endpoint_var],
            &[&list_args[..], &["--endpoint", &endpoint]].concat()
        )),
        0
    );
    let conflict_output = run_with_env(&[nodes, file], &list_args);
    assert_eq!(
        (exit_code(&conflict_output), stderr(&conflict_output).contains("both set")),
        (2, true),
        "{}",
        stderr(&conflict_output)
    );
    let region = run_with_env(&[nodes], &["stream", "list", "--region", "us"]);
    assert_eq!((exit_code(&region), stderr(&region).contains("--region")), (2, true), "{}", stderr(&region));
}

#[test]
fn every_command_has_a_manual_page() {
    let dir = TempDir::new().unwrap();
    assert_eq!(exit_code(&run(&["manual", "--out", path_str(dir.path())])), 0);
    for page in ["meridian.1", "meridian-stream-create.1"] {
        let page = std::fs::read_to_string(dir.path().join(page)).unwrap();
        assert!(page.contains(".SH OPTIONS"), "{page}");
    }
}
