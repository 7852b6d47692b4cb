//! Tests the `stream` commands.

use meridian_types::Cursor;
use serde_json::Value;
use tempfile::TempDir;

use super::support::FakeServer;
use super::{exit_code, path_str, run_against, stderr, stdout, stdout_json, write_file};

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
    let stream = stdout_json(&run_against(&server, &["stream", "show", "t", "--json"]));
    assert_eq!((&stream["partitions"], &stream["labels"]["team"]), (&6.into(), &"a".into()));
    assert!(stream["retention_ms"].is_null());
    let streams = stdout_json(&run_against(&server, &["stream", "list", "--json"]));
    let names: Vec<&str> =
        streams.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(names, ["s", "t"]);
    // Like a node of 0.3.0, the fake server has no dry runs.
    assert_eq!(exit_code(&run_against(&server, &["stream", "delete", "t", "--dry-run"])), 3);
    assert_eq!(exit_code(&run_against(&server, &["stream", "delete", "t", "--json"])), 2);
    // Without a terminal, there is no confirmation prompt.
    assert_eq!(exit_code(&run_against(&server, &["stream", "delete", "t"])), 0);
    assert_eq!(exit_code(&run_against(&server, &["stream", "show", "t"])), 3);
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
    let preview = run_against(&server, &[&trim_args[..], &["--dry-run"]].concat());
    assert_eq!(exit_code(&preview), 0, "{}", stderr(&preview));
    let preview = stdout(&preview);
    assert!(
        preview.starts_with("would delete 3 events in us (received before 2") && preview.ends_with("Z)\n")
    );
    let last_trim_offset = || {
        let last_trim = server.bus.hooks(|hooks| hooks.trims.last().cloned())?;
        Cursor::from_bytes(&last_trim.before).unwrap().lanes().next().map(|(_, next)| next.0)
    };
    assert_eq!(last_trim_offset(), None);
    assert!(output_of(&trim_args).contains("trimmed stream s\nany backups keep these events"));
    assert_eq!(last_trim_offset(), Some(3));
    let explain_json = stdout_json(&run_against(&server, &["stream", "explain", "s", "--json"]));
    let lane = &explain_json[0]["lanes"][0];
    assert_eq!((&lane["first"], &lane["last"], &lane["going"]), (&3.into(), &Value::Null, &0.into()));
}
