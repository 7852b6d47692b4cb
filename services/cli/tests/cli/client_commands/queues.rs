//! Tests `queue work`, where the command's exit status decides the outcome of its event.

use std::time::Duration;

use meridian_wire::v1::GiveBack;
use meridian_wire::v1::settlement::Outcome;
use tempfile::TempDir;

use super::support::FakeServer;
use super::{Running, code, command, err, text, wait_until};

const LEASE: Duration = Duration::from_secs(60);

const SCRIPT: &str = r#"
case $(cat) in
    slow) touch "$0"; sleep 1;;
    busy) echo 'too much to do' >&2; exit 1;;
    bad) exit 65;;
esac
"#;

#[test]
fn what_a_command_makes_of_its_event_is_told_also_after_ctrl_c() {
    let server = FakeServer::start(25, 1);
    let folder = TempDir::new().unwrap();
    let begun = folder.path().join("begun");
    server.fill_queue("q", LEASE, ["good", "busy", "bad", "slow"]);
    let endpoint = server.endpoint();
    let work =
        ["queue", "work", "s", "q", "--endpoint", endpoint.as_str(), "--", "sh", "-c", SCRIPT, text(&begun)];
    let mut working = Running::start(command(&work));
    wait_until("it has begun with the last one", || begun.exists());
    working.interrupt();
    let output = working.end();
    assert_eq!(code(&output), 130, "{}", err(&output));
    assert!(
        err(&output).contains("too much to do\nmeridian: attempt 1 for event 0/us/1 failed"),
        "{}",
        err(&output)
    );

    let busy = GiveBack { delay_ms: None, reason: "too much to do".into(), untried: false };
    for (value, outcome) in [
        ("good", Outcome::Done(true)),
        ("busy", Outcome::GiveBack(busy)),
        ("bad", Outcome::Reject("exit status: 65".into())),
        ("slow", Outcome::Done(true)),
    ] {
        assert_eq!(server.outcome(value), Some(outcome), "{value}");
    }
}

#[test]
fn a_worker_with_a_limit_takes_no_event_beyond_it() {
    let server = FakeServer::start(27, 1);
    server.fill_queue("q", LEASE, 0..9);
    let endpoint = server.endpoint();
    let work =
        ["queue", "work", "s", "q", "--concurrency", "2", "--limit", "5", "--endpoint", endpoint.as_str()];
    let output = command(&[&work[..], &["--", "true"]].concat()).output().unwrap();
    assert_eq!(code(&output), 0, "{}", err(&output));
    let outcomes = server.outcomes();
    let done = outcomes.iter().filter(|outcome| **outcome == Outcome::Done(true));
    assert_eq!(done.count(), 5, "{outcomes:?}");
}

#[test]
fn a_command_that_is_not_there_wears_out_no_events() {
    let server = FakeServer::start(26, 1);
    server.fill_queue("q", LEASE, 0..20);
    let endpoint = server.endpoint();
    let work = ["queue", "work", "s", "q", "--endpoint", endpoint.as_str(), "--", "no-such-command"];
    let output = command(&work).output().unwrap();
    assert_eq!(code(&output), 2, "{}", err(&output));
    assert!(err(&output).contains("command not found: no-such-command"), "{}", err(&output));
    assert!(server.outcomes().is_empty(), "none was taken");
}
