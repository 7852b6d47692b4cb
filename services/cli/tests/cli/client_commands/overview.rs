//! Tests `lag`, `top` and `node show` against nodes that report on all regions, and against older nodes.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::support::FakeServer;
use super::{exit_code, run_against, stderr, stdout, stdout_json};

#[test]
fn lag_output_is_same_with_older_nodes() {
    let server = FakeServer::start(60, 1);
    let run_lag_json = || {
        let output = run_against(&server, &["lag", "--json"]);
        assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
        stdout_json(&output)
    };
    let current_node_json = run_lag_json();
    assert_eq!(current_node_json["at_risk"][0]["events"], 7);
    server.control.lock().placement.is_old_version = true;
    assert_eq!(run_lag_json(), current_node_json);
}

#[test]
fn node_show_prints_status_config_and_metrics() {
    let server = FakeServer::start(61, 1);
    let output = run_against(&server, &["node", "show"]);
    assert_eq!(exit_code(&output), 0, "{}", stderr(&output));
    assert!(stdout(&output).starts_with("node 1 of region us: live\n"), "{}", stdout(&output));
    assert!(stdout(&output).ends_with("\n\n[node]\nid = 1\n"), "{}", stdout(&output));
    let report = stdout_json(&run_against(&server, &["node", "show", "1", "--json"]));
    assert_eq!((&report["version"], &report["full_in_seconds"]), (&"9.9.9".into(), &Value::from(259_200.0)));
    assert_eq!(stdout(&run_against(&server, &["node", "show", "--metrics"])), "# EOF\n");
    let unknown_node_output = run_against(&server, &["node", "show", "nobody"]);
    assert_eq!(exit_code(&unknown_node_output), 2, "{}", stderr(&unknown_node_output));
    server.control.lock().placement.is_old_version = true;
    let old_node_output = run_against(&server, &["node", "show"]);
    assert_eq!(exit_code(&old_node_output), 3);
    assert!(stderr(&old_node_output).contains("does not support this call"), "{}", stderr(&old_node_output));
}

#[test]
fn top_prints_a_single_page_for_pipes() {
    let server = FakeServer::start(62, 1);
    let page = run_against(&server, &["top"]);
    assert_eq!(exit_code(&page), 0, "{}", stderr(&page));
    let text = stdout(&page);
    assert!(text.contains("7 events, 70 B, 0.7 s old") && !text.contains('\x1b'), "{text}");
    assert!(text.lines().all(|shell_command| shell_command.chars().count() <= 80), "{text}");
    server.control.lock().placement.is_old_version = true;
    let old_node_output = run_against(&server, &["top", "--once"]);
    assert!(stdout(&old_node_output).contains("7 events, 70 B"), "{}", stderr(&old_node_output));
}

/// Runs `top` in a pseudo-terminal and presses `key_press` once a page is drawn. Returns the exit code, the output and
/// whether the terminal settings were restored. `None` if `script` is not installed.
fn run_top_in_terminal(key_press: u8, env_assignments: &str) -> Option<(String, String, bool)> {
    let server = FakeServer::start(63, 1);
    let meridian_binary = env!("CARGO_BIN_EXE_meridian");
    // Trap INT, because Ctrl-C reaches the shell too.
    let shell_command = format!(
        "trap : INT; stty cols 80 rows 24; before=$(stty -g); {env_assignments} {meridian_binary} top --endpoint {}; code=$?; \
         [ \"$before\" = \"$(stty -g)\" ] && echo as-before; echo exit-$code",
        server.endpoint()
    );
    let mut script_command = Command::new("script");
    script_command.args(["-qfec", &shell_command, "/dev/null"]).env("SHELL", "/bin/sh").env("TERM", "xterm");
    script_command.env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR")).env_remove("NO_COLOR");
    let mut terminal_process =
        script_command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let (mut keys, mut screen) =
        (terminal_process.stdin.take().unwrap(), terminal_process.stdout.take().unwrap());
    let (mut output, mut chunk, mut is_pressed) = (Vec::new(), [0; 4096], false);
    loop {
        let bytes_read = screen.read(&mut chunk).unwrap();
        if bytes_read == 0 {
            break;
        }
        output.extend_from_slice(&chunk[..bytes_read]);
        if !is_pressed && String::from_utf8_lossy(&output).contains("7 events, 70 B") {
            keys.write_all(&[key_press]).unwrap();
            is_pressed = true;
        }
    }
    assert!(terminal_process.wait().unwrap().success());
    let output = String::from_utf8(output).unwrap();
    let (page, text_after_exit) = output.rsplit_once("\x1b[?1049l").unwrap_or_else(|| panic!("{output}"));
    let exit_code_text =
        text_after_exit.split("exit-").nth(1).unwrap_or_else(|| panic!("{output}")).trim().to_owned();
    Some((exit_code_text, page.to_owned(), text_after_exit.contains("as-before")))
}

#[test]
fn top_restores_terminal() {
    for (key_press, expected_code) in [(b'q', "0"), (3, "130")] {
        let Some((exit_code_text, page, is_restored)) = run_top_in_terminal(key_press, "") else {
            writeln!(std::io::stderr(), "SKIPPED: top_restores_terminal: no program `script`").ok();
            return;
        };
        assert_eq!((exit_code_text.as_str(), is_restored), (expected_code, true), "{page}");
        assert!(page.starts_with("\x1b[?1049h\x1b[?25l\x1b[H") && page.ends_with("\x1b[?25h"), "{page:?}");
        assert!(page.contains("\x1b[33m7 events, 70 B"), "{page:?}");
    }
    let (_, uncoloured_page, _) = run_top_in_terminal(b'q', "NO_COLOR=1").unwrap();
    assert!(!uncoloured_page.contains("\x1b[33m"), "{uncoloured_page:?}");
}

#[test]
fn check_warns_about_older_node_without_failing() {
    let server = FakeServer::start(64, 1);
    let healthy_output = run_against(&server, &["check", "--skip", "development,quorum"]);
    assert_eq!(exit_code(&healthy_output), 0, "{}{}", stdout(&healthy_output), stderr(&healthy_output));
    server.control.lock().placement.is_old_version = true;
    let old_node_output = run_against(&server, &["check", "--skip", "development,quorum"]);
    assert_eq!(exit_code(&old_node_output), 0, "{}{}", stdout(&old_node_output), stderr(&old_node_output));
    assert!(
        stdout(&old_node_output).starts_with("WARNING  node 1: runs version 0.1.0"),
        "{}",
        stdout(&old_node_output)
    );
}
