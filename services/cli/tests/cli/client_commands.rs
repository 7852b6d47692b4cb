//! Runs the binary's client commands against a fake region, and checks their output and exit codes.

mod cluster;
mod confirmation;
mod consume;
mod contexts;
mod groups;
mod overview;
mod publish;
mod queues;
mod shells;
mod streams;
#[path = "../../../sdk/rust/tests/sdk/support/mod.rs"]
mod support;

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use support::FakeServer;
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
fn server_rejection_exits_3_and_usage_error_exits_2() {
    let server = FakeServer::start(6, 1);
    let dir = TempDir::new().unwrap();
    let path = write_file(&dir, "f.ndjson", "1\n");
    for args in [
        &["publish", "nope", "--file", path_str(&path)][..],
        &["consume", "nope"],
        &["verify", "nope"],
        &["stream", "show", "nope"],
        &["stream", "delete", "nope"],
    ] {
        let output = run_against(&server, args);
        assert_eq!(exit_code(&output), 3, "{args:?}: {}", stderr(&output));
        assert!(stderr(&output).contains("STREAM_NOT_FOUND"), "{args:?}: {}", stderr(&output));
        assert!(stdout(&output).is_empty(), "{args:?}");
    }
    // A mistyped name gets a suggestion.
    assert_eq!(exit_code(&run_against(&server, &["stream", "create", "flights"])), 0);
    for command in [&["stream", "show"][..], &["stream", "delete"], &["consume"], &["verify"]] {
        let output = run_against(&server, &[command, &["flihgts"]].concat());
        assert!(stderr(&output).ends_with("(did you mean flights?)\n"), "{command:?}: {}", stderr(&output));
    }
    let ignore_not_found_output = run_against(&server, &["stream", "delete", "nope", "--ignore-not-found"]);
    let expected = "meridian: warning: the change could not be checked: dry runs need a node of release 0.4.0 or later\n\
                    stream nope does not exist\n";
    assert_eq!(
        (exit_code(&ignore_not_found_output), stderr(&ignore_not_found_output).as_str()),
        (0, expected)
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
fn every_command_has_a_manual_page() {
    let dir = TempDir::new().unwrap();
    assert_eq!(exit_code(&run(&["manual", "--out", path_str(dir.path())])), 0);
    for page in ["meridian.1", "meridian-stream-create.1"] {
        let page = std::fs::read_to_string(dir.path().join(page)).unwrap();
        assert!(page.contains(".SH OPTIONS"), "{page}");
    }
}
