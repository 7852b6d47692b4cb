//! Tests `publish`: input formats, resuming, interruptions and retries.

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::Stdio;
use std::time::Duration;

use flate2::Compression;
use flate2::write::GzEncoder;
use serde_json::Value;
use tempfile::TempDir;

use super::support::{FakeServer, Faults};
use super::{
    RunningCommand, exit_code, meridian_command, path_str, run, run_against, sample_lines, stderr, stdout,
    stdout_json, stored_events, wait_until, write_file,
};

#[test]
fn repeated_command_with_idempotency_keys_stores_nothing_twice() {
    let dir = TempDir::new().unwrap();
    let (short, long) = (sample_lines(3).join("\n"), sample_lines(5).join("\n"));
    for option in [["--idempotency-key", "run"], ["--idempotency-key-field", "n"]] {
        let server = FakeServer::start(1, 3);
        let publish = |text: &str| {
            let path = write_file(&dir, "events.json", text);
            run_against(&server, &["publish", "s", "--json", "--file", path_str(&path), option[0], option[1]])
        };
        assert_eq!(stdout_json(&publish(&short))["duplicates"], 0);
        let output = publish(&long);
        assert_eq!(stdout_json(&output)["duplicates"], 3);
        assert!(stderr(&output).contains("includes 3 duplicates"), "{}", stderr(&output));
        let output = publish(r#"{"n":0}"#);
        assert!(exit_code(&output) != 0 && stderr(&output).contains("line 1: "), "{}", stderr(&output));
        assert_eq!(stored_events(&server, 3), 5);
    }
}

#[test]
fn delivery_time_options_set_the_header() {
    let (server, dir) = (FakeServer::start(1, 1), TempDir::new().unwrap());
    let path = write_file(&dir, "event.json", r#"{"at":"2020-01-02"}"#);
    let publish =
        |option, value| run_against(&server, &["publish", "s", "--file", path_str(&path), option, value]);
    let started_at_ms = jiff::Timestamp::now().as_millisecond();
    for (option, value) in [("--deliver-at", "2020-01-01"), ("--deliver-at-field", "at"), ("--delay", "1h")] {
        assert_eq!(exit_code(&publish(option, value)), 0, "{option}");
    }
    assert!(stderr(&publish("--delay", "31d")).contains("the limit is 30 days"));
    let records = server.stored_records(0);
    let values = records.iter().map(|record| record.event.headers[0].value.as_deref().unwrap());
    let times: Vec<i64> = values.map(|value| std::str::from_utf8(value).unwrap().parse().unwrap()).collect();
    assert_eq!((times.len(), times[0], times[1]), (3, 1_577_836_800_000, 1_577_923_200_000));
    assert!((started_at_ms..=jiff::Timestamp::now().as_millisecond()).contains(&(times[2] - 3_600_000)));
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
