//! Tests `lag`, `top` and `node show` against nodes that report on all regions, and against older nodes.

use std::io::{Read as _, Write as _};
use std::process::{Command, Stdio};

use serde_json::Value;

use super::support::FakeServer;
use super::{at, code, err, json, out};

#[test]
fn lag_says_the_same_at_older_nodes() {
    let server = FakeServer::start(60, 1);
    let look = || {
        let output = at(&server, &["lag", "--json"]);
        assert_eq!(code(&output), 0, "{}", err(&output));
        json(&output)
    };
    let new = look();
    assert_eq!(new["at_risk"][0]["events"], 7);
    server.control.lock().placement.is_old = true;
    assert_eq!(look(), new);
}

#[test]
fn a_node_shows_itself() {
    let server = FakeServer::start(61, 1);
    let shown = at(&server, &["node", "show"]);
    assert_eq!(code(&shown), 0, "{}", err(&shown));
    assert!(out(&shown).starts_with("node 1 of region us: live\n"), "{}", out(&shown));
    assert!(out(&shown).ends_with("\n\n[node]\nid = 1\n"), "{}", out(&shown));
    let sheet = json(&at(&server, &["node", "show", "1", "--json"]));
    assert_eq!((&sheet["version"], &sheet["full_in_seconds"]), (&"9.9.9".into(), &Value::from(259_200.0)));
    assert_eq!(out(&at(&server, &["node", "show", "--metrics"])), "# EOF\n");
    let nobody = at(&server, &["node", "show", "nobody"]);
    assert_eq!(code(&nobody), 2, "{}", err(&nobody));
    server.control.lock().placement.is_old = true;
    let old = at(&server, &["node", "show"]);
    assert_eq!(code(&old), 3);
    assert!(err(&old).contains("does not support this call"), "{}", err(&old));
}

#[test]
fn top_prints_a_single_page_for_pipes() {
    let server = FakeServer::start(62, 1);
    let page = at(&server, &["top"]);
    assert_eq!(code(&page), 0, "{}", err(&page));
    let text = out(&page);
    assert!(text.contains("7 events, 70 B, 0.7 s old") && !text.contains('\x1b'), "{text}");
    assert!(text.lines().all(|line| line.chars().count() <= 80), "{text}");
    server.control.lock().placement.is_old = true;
    let old = at(&server, &["top", "--once"]);
    assert!(out(&old).contains("7 events, 70 B"), "{}", err(&old));
}

/// Runs `top` in a pseudo-terminal and presses `key` once a page is drawn. Returns the exit code, the output and
/// whether the terminal settings were restored. `None` if `script` is not installed.
fn in_a_terminal(key: u8, variables: &str) -> Option<(String, String, bool)> {
    let server = FakeServer::start(63, 1);
    let meridian = env!("CARGO_BIN_EXE_meridian");
    // Trap INT, because Ctrl-C reaches the shell too.
    let line = format!(
        "trap : INT; stty cols 80 rows 24; before=$(stty -g); {variables} {meridian} top --endpoint {}; code=$?; \
         [ \"$before\" = \"$(stty -g)\" ] && echo as-before; echo exit-$code",
        server.endpoint()
    );
    let mut script = Command::new("script");
    script.args(["-qfec", &line, "/dev/null"]).env("SHELL", "/bin/sh").env("TERM", "xterm");
    script.env("XDG_CONFIG_HOME", env!("CARGO_TARGET_TMPDIR")).env_remove("NO_COLOR");
    let mut terminal =
        script.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().ok()?;
    let (mut keys, mut screen) = (terminal.stdin.take().unwrap(), terminal.stdout.take().unwrap());
    let (mut drawn, mut part, mut is_pressed) = (Vec::new(), [0; 4096], false);
    loop {
        let read = screen.read(&mut part).unwrap();
        if read == 0 {
            break;
        }
        drawn.extend_from_slice(&part[..read]);
        if !is_pressed && String::from_utf8_lossy(&drawn).contains("7 events, 70 B") {
            keys.write_all(&[key]).unwrap();
            is_pressed = true;
        }
    }
    assert!(terminal.wait().unwrap().success());
    let drawn = String::from_utf8(drawn).unwrap();
    let (page, rest) = drawn.rsplit_once("\x1b[?1049l").unwrap_or_else(|| panic!("{drawn}"));
    let code = rest.split("exit-").nth(1).unwrap_or_else(|| panic!("{drawn}")).trim().to_owned();
    Some((code, page.to_owned(), rest.contains("as-before")))
}

#[test]
fn top_leaves_the_terminal_as_it_was() {
    for (key, ends) in [(b'q', "0"), (3, "130")] {
        let Some((code, page, is_as_before)) = in_a_terminal(key, "") else {
            writeln!(std::io::stderr(), "SKIPPED: top_leaves_the_terminal_as_it_was: no program `script`")
                .ok();
            return;
        };
        assert_eq!((code.as_str(), is_as_before), (ends, true), "{page}");
        assert!(page.starts_with("\x1b[?1049h\x1b[?25l\x1b[H") && page.ends_with("\x1b[?25h"), "{page:?}");
        assert!(page.contains("\x1b[33m7 events, 70 B"), "{page:?}");
    }
    let (_, plain, _) = in_a_terminal(b'q', "NO_COLOR=1").unwrap();
    assert!(!plain.contains("\x1b[33m"), "{plain:?}");
}

#[test]
fn an_older_node_is_a_finding_and_no_failure() {
    let server = FakeServer::start(64, 1);
    let fine = at(&server, &["check", "--skip", "development,quorum"]);
    assert_eq!(code(&fine), 0, "{}{}", out(&fine), err(&fine));
    server.control.lock().placement.is_old = true;
    let old = at(&server, &["check", "--skip", "development,quorum"]);
    assert_eq!(code(&old), 0, "{}{}", out(&old), err(&old));
    assert!(out(&old).starts_with("WARNING  node 1: runs version 0.1.0"), "{}", out(&old));
}
