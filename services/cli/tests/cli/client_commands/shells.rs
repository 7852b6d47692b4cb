//! Tests shell completion.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use super::support::FakeServer;
use super::{meridian_command, path_str, run, stderr, stdout};

#[test]
fn completes_matching_names() {
    let server = FakeServer::start(19, 1);
    let endpoint = server.endpoint();
    let complete_line = |line: &[&str]| {
        let mut completion_command = meridian_command(&[&["--", "meridian"][..], line].concat());
        stdout(&completion_command.env("MERIDIAN_COMPLETE", "fish").output().unwrap())
    };
    assert_eq!(complete_line(&["consume", "--endpoint", &endpoint, "s"]), "s\n");
    assert_eq!(complete_line(&["consume", "--endpoint", &endpoint, "--region", "u"]), "us\n");
    assert!(complete_line(&["node", "drain", "--endpoint", &endpoint, "1"]).starts_with("1\tregion us"));
    assert!(complete_line(&["str"]).starts_with("stream\t"));
    // Released spellings are not offered, but their arguments are completed.
    let verbs = complete_line(&["stream", ""]);
    assert!(
        verbs.contains("show\t") && !verbs.contains("\nget\t") && !verbs.contains("describe\t"),
        "{verbs}"
    );
    let options = complete_line(&["publish", "--"]);
    assert!(options.contains("--min-regions\t") && !options.contains("--regions\t"), "{options}");
    for verb in ["show", "get", "describe"] {
        assert_eq!(complete_line(&["stream", verb, "--endpoint", &endpoint, "s"]), "s\n", "{verb}");
    }
    for shell in ["bash", "zsh", "fish"] {
        let script = run(&["completions", shell]);
        assert!(stdout(&script).contains("MERIDIAN_COMPLETE"), "{shell}: {}", stderr(&script));
    }
}

/// Returns bash's completions at the end of `line`, splitting it into words as bash does.
fn bash_completions(line: &str) -> Option<String> {
    let mut shell_words: Vec<String> = vec![String::new()];
    for character in line.chars() {
        match character {
            ' ' => shell_words.push(String::new()),
            ':' | '=' => shell_words.extend([character.to_string(), String::new()]),
            _ => shell_words.last_mut().unwrap().push(character),
        }
    }
    // Mimic bash: directly after `:` or `=`, that separator is the last word and the word being completed is empty.
    let current_word = shell_words.last().unwrap().clone();
    let is_new_word = line.ends_with(' ');
    let last_word_fragment = shell_words.pop().unwrap();
    shell_words.retain(|piece| !piece.is_empty());
    shell_words.extend((is_new_word || !last_word_fragment.is_empty()).then_some(last_word_fragment));
    let script = r#"
        source <(meridian completions bash)
        COMP_LINE=$1 COMP_POINT=${#1} begun=$2
        shift 2
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1))
        _meridian meridian "$begun"
        echo "${COMPREPLY[*]}""#;
    let meridian_binary = Path::new(env!("CARGO_BIN_EXE_meridian"));
    let path = format!("{}:{}", path_str(meridian_binary.parent().unwrap()), std::env::var("PATH").unwrap());
    let mut bash_command = Command::new("bash");
    bash_command
        .args(["-c", script, "bash", line, &current_word])
        .args(shell_words)
        .env("PATH", path)
        .stdin(Stdio::null());
    Some(stdout(&bash_command.output().ok()?).trim_end().to_owned())
}

#[test]
fn bash_completes_words_with_colons() {
    let server = FakeServer::start(20, 1);
    let endpoint = server.endpoint();
    assert!(endpoint.starts_with("http://"), "{endpoint}");
    for (line, expected) in [
        (format!("meridian consume --endpoint {endpoint} s"), "s"),
        (format!("meridian consume --endpoint={endpoint} --region=u"), "us"),
        ("meridian grant create service:billing pub".to_owned(), "publisher"),
        ("meridian grant create service:billing publisher orders --end".to_owned(), "--endpoint"),
        ("meridian auth can pub".to_owned(), "publish"),
    ] {
        let Some(actual) = bash_completions(&line) else {
            writeln!(std::io::stderr(), "SKIPPED: bash_completes_words_with_colons: there is no bash")
                .unwrap();
            return;
        };
        assert_eq!(actual, expected, "{line}");
    }
}
