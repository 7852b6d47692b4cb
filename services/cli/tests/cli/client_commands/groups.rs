//! Tests that `consume --group` commits exactly the events that it has printed.

use std::io::{BufRead as _, BufReader};

use tempfile::TempDir;

use super::support::FakeServer;
use super::{Running, at, code, command, err, file, json, out, text, wait_until};

/// Starts a server with a three-event stream, and a group that assigns the only partition to its member.
fn region() -> FakeServer {
    let server = FakeServer::start(24, 1);
    let folder = TempDir::new().unwrap();
    let path = file(&folder, "f.ndjson", "1\n2\n3\n");
    assert_eq!(code(&at(&server, &["publish", "s", "--file", text(&path)])), 0);
    server.assign(&[0]);
    server
}

fn committed(server: &FakeServer) -> u64 {
    server.committed("g", 0)
}

#[test]
fn a_member_goes_on_behind_what_was_written_out() {
    let server = region();
    let endpoint = server.endpoint();
    let args = ["consume", "s", "--group", "g", "--limit", "2", "--endpoint", endpoint.as_str()];
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let output = command(&args).stdout(full).output().unwrap();
    assert_eq!((code(&output), committed(&server)), (2, 0), "{}", err(&output));
    let output = command(&args).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "1\n2\n"), "{}", err(&output));
    assert_eq!(committed(&server), 2);
    assert!(server.last_heartbeat().leaves, "others need not wait");

    // Simulate a previous member that disappeared without leaving the group.
    server.bus.reassign(|assignment| assignment[0].repeated_before_hlc = u64::MAX);
    let output = at(&server, &["consume", "s", "--group", "g", "--limit", "1", "--with-metadata"]);
    let row = json(&output);
    assert_eq!((&row["value"], &row["may_be_repeated"]), (&"3".into(), &true.into()));
}

#[test]
fn partitions_go_to_others_with_all_that_was_printed() {
    let server = region();
    let endpoint = server.endpoint();
    let args = ["consume", "s", "--group", "g", "--instance", "g-0", "--endpoint", endpoint.as_str()];
    let mut consuming = Running::start(command(&args));
    let mut printed = BufReader::new(consuming.child().stdout.take().unwrap());
    for _ in 0..3 {
        printed.read_line(&mut String::new()).unwrap();
    }
    server.revoke(0);
    wait_until("it lets go", || server.bus.hooks(|hooks| hooks.assignment.is_empty()));
    assert_eq!(committed(&server), 3);
    consuming.interrupt();
    let output = consuming.end();
    assert_eq!(code(&output), 130, "{}", err(&output));
    let last = server.last_heartbeat();
    assert_eq!((last.instance.as_str(), last.leaves), ("g-0", false), "it comes back");
}
