//! Tests the confirmation prompt before a deletion when stdin is not a terminal.

use std::io::Write as _;
use std::process::{Command, Stdio};

use super::support::FakeServer;
use super::{RunningCommand, exit_code, meridian_command, run_against, stderr, stdout_json};

#[test]
fn skips_prompt_without_terminal_but_honours_piped_no() {
    let server = FakeServer::start(22, 1);
    let endpoint = server.endpoint();
    let run_delete = |input: Option<&str>, options: &[&str]| {
        assert_eq!(exit_code(&run_against(&server, &["stream", "create", "t"])), 0);
        let args = ["stream", "delete", "t", "--endpoint", &endpoint];
        let mut command = meridian_command(&[&args[..], options].concat());
        let mut process = RunningCommand::start({
            command.stdin(Stdio::piped());
            command
        });
        let mut stdin = process.child().stdin.take().unwrap();
        if let Some(input) = input {
            stdin.write_all(input.as_bytes()).unwrap();
        }
        // Keep stdin open until the command exits, like a service that holds the pipe and never writes.
        let output = process.wait();
        drop(stdin);
        let still_exists = server.bus.snapshot("t").is_ok();
        (exit_code(&output), still_exists)
    };
    assert_eq!(run_delete(Some("n\n"), &[]), (2, true));
    assert_eq!(run_delete(Some("No\n"), &[]), (2, true));
    assert_eq!(run_delete(Some("n\n"), &["--yes"]), (0, false));
    assert_eq!(run_delete(Some("y\n"), &[]), (0, false));
    assert_eq!(run_delete(None, &[]), (0, false));
    // Inside a `while read` shell loop, the command must not consume the loop's standard input as an answer to its
    // confirmation prompt.
    for stream in ["one", "two"] {
        assert_eq!(exit_code(&run_against(&server, &["stream", "create", stream])), 0);
    }
    let script =
        r#"printf 'one\ntwo\n' | while read -r name; do "$0" stream delete "$name" --endpoint "$1"; done"#;
    let shell_loop_output =
        Command::new("sh").args(["-c", script, env!("CARGO_BIN_EXE_meridian"), &endpoint]).output();
    assert!(shell_loop_output.unwrap().status.success());
    let streams = stdout_json(&run_against(&server, &["stream", "list", "--json"]));
    let remaining_streams: Vec<&str> =
        streams.as_array().unwrap().iter().map(|row| row["name"].as_str().unwrap()).collect();
    assert_eq!(remaining_streams, ["s"]);
}

#[test]
fn environment_can_require_yes_from_scripts() {
    let server = FakeServer::start(22, 1);
    let endpoint = server.endpoint();
    let run = |args: &[&str]| {
        let mut command = meridian_command(&[args, &["--endpoint", endpoint.as_str()]].concat());
        command.env("MERIDIAN_REQUIRE_YES", "1").output().unwrap()
    };
    assert_eq!(exit_code(&run(&["stream", "create", "t"])), 0, "a harmless change needs no confirmation");
    let refusal = run(&["stream", "delete", "t"]);
    assert!(stderr(&refusal).contains("Pass --yes"), "{}", stderr(&refusal));
    assert_eq!((exit_code(&refusal), server.bus.snapshot("t").is_ok()), (2, true));
    let deletion = run(&["stream", "delete", "t", "--yes"]);
    assert_eq!((exit_code(&deletion), server.bus.snapshot("t").is_ok()), (0, false));
    assert!(stderr(&deletion).contains("any backups keep its events"), "{}", stderr(&deletion));
}
