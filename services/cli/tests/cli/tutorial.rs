//! Runs the commands of the tutorial, the README and the page on schemas, and compares their output with the samples.
//!
//! In a `console` block, a line that starts with `$ ` is a command, and the lines after it are its sample output. The
//! sample must show all of stdout, where a line `…` stands for any number of lines. It may also show lines of stderr.
//! Values that vary between runs are ignored (see [`normalise`]). Options follow `console` on the opening fence:
//!
//! - `any-order`: the lines may appear in any order.
//! - `retry`: the command only reads state that settles in the background, so it is repeated until it matches.
//! - `exit-1`, `exit-3`: the command must exit with that code instead of 0.
//!
//! A command that ends in `&` runs in the background. Unless it is a server, it must exit with 0 by the next `wait`.

use std::collections::HashMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;

const STEP_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const ELLIPSIS: &str = "…";

/// A command on a page, with its sample output.
struct TutorialStep<'a> {
    command: &'a str,
    sample_output: Vec<&'a str>,
    allows_any_output_order: bool,
    allows_retry: bool,
    exit_code: i32,
}

fn parse_steps(page: &str) -> Vec<TutorialStep<'_>> {
    let mut steps = Vec::new();
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let Some(options) = line.strip_prefix("```console") else { continue };
        let options: Vec<&str> = options.split_whitespace().collect();
        for option in &options {
            assert!(
                ["any-order", "retry", "exit-1", "exit-3"].contains(option),
                "unknown block option {option}"
            );
        }
        for line in lines.by_ref().take_while(|line| *line != "```") {
            match line.strip_prefix("$ ") {
                Some(command) => steps.push(TutorialStep {
                    command,
                    sample_output: Vec::new(),
                    allows_any_output_order: options.contains(&"any-order"),
                    allows_retry: options.contains(&"retry"),
                    exit_code: options
                        .iter()
                        .find_map(|option| option.strip_prefix("exit-")?.parse::<i32>().ok())
                        .unwrap_or(0),
                }),
                None => steps.last_mut().expect("a block starts with a command").sample_output.push(line),
            }
        }
    }
    steps
}

/// Collapses whitespace, and masks addresses, directories, PIDs, stream ids, digests, durations and rates.
fn normalise(line: &str) -> String {
    let words: Vec<&str> = line.split_whitespace().collect();
    let mut masked_words = Vec::new();
    for (index, &word) in words.iter().enumerate() {
        let previous_word = words[..index].last().copied().unwrap_or_default();
        let next_word = words.get(index + 1).copied().unwrap_or_default();
        let is_number = word.starts_with(|first: char| first.is_ascii_digit());
        let is_digest = word.len() == 16 && word.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_measurement = is_number && (is_time_unit(next_word) || next_word == "per");
        let is_id = is_number && (previous_word == "(id" || next_word.starts_with('/'));
        masked_words.push(match word.rsplit_once("/data/") {
            Some((_, file)) => file,
            None if word.starts_with("http://")
                || is_digest
                || is_measurement
                || is_id
                || is_time_unit(word) =>
            {
                "*"
            }
            None => word,
        });
    }
    masked_words.join(" ")
}

fn is_time_unit(word: &str) -> bool {
    ["µs", "ms", "s"].contains(&word.trim_end_matches(','))
}

fn lines_match(sample: &[String], actual: &[String]) -> bool {
    match sample.split_first() {
        None => actual.is_empty(),
        Some((first, rest)) if first == ELLIPSIS => {
            (0..=actual.len()).any(|skipped| lines_match(rest, &actual[skipped..]))
        }
        Some((first, rest)) => actual.first() == Some(first) && lines_match(rest, &actual[1..]),
    }
}

fn output_matches(step: &TutorialStep<'_>, stdout: &str, stderr: &str) -> bool {
    // Leave stderr out of the comparison, because a busy machine adds progress notices to it.
    let stderr: Vec<String> = stderr.lines().map(normalise).collect();
    let mut sample: Vec<String> =
        step.sample_output.iter().copied().map(normalise).filter(|line| !stderr.contains(line)).collect();
    let mut actual_lines: Vec<String> = stdout.lines().map(normalise).collect();
    if step.allows_any_output_order {
        sample.sort();
        actual_lines.sort();
    }
    lines_match(&sample, &actual_lines)
}

/// The PID column of the table that `meridian dev` prints.
fn node_pids<'a>(lines: impl Iterator<Item = &'a str>) -> Vec<String> {
    let rows = lines.filter(|line| line.contains("http://"));
    rows.filter_map(|row| row.split_whitespace().nth(4)).map(str::to_owned).collect()
}

/// A running command whose output goes to files. Dropping it kills the command.
struct Process {
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Process {
    fn output(&self) -> (String, String) {
        let read_lossy = |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap()).into_owned();
        (read_lossy(&self.stdout), read_lossy(&self.stderr))
    }

    /// Waits until the process exits or `is_ready` accepts its stdout. Returns the exit code, if there is one.
    fn wait_exited_or_ready(
        &mut self,
        command: &str,
        deadline: Instant,
        is_ready: impl Fn(&str) -> bool,
    ) -> Option<i32> {
        loop {
            if let Some(status) = self.child.try_wait().unwrap() {
                return status.code();
            }
            let (stdout, stderr) = self.output();
            if is_ready(&stdout) {
                return None;
            }
            assert!(Instant::now() < deadline, "timed out: $ {command}\n{stdout}{stderr}");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // The nodes of a killed `meridian dev` exit when their stdin closes.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Simulates the shell of someone following the tutorial: a working directory, exported variables and running servers.
struct Shell {
    servers: Vec<Process>,
    /// Background commands that no `wait` has checked yet.
    jobs: Vec<(String, Process)>,
    export_commands: Vec<String>,
    /// Maps each example PID in the tutorial to the PID of the real node.
    real_pid_by_example: HashMap<String, String>,
    spawn_count: usize,
    directory: TempDir,
}

impl Shell {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            servers: Vec::new(),
            jobs: Vec::new(),
            export_commands: Vec::new(),
            real_pid_by_example: HashMap::new(),
            spawn_count: 0,
            directory,
        }
    }

    fn spawn(&mut self, command: &str) -> Process {
        self.spawn_count += 1;
        let stdout = self.directory.path().join(format!("{}.stdout", self.spawn_count));
        let stderr = stdout.with_extension("stderr");
        let bin_dir = Path::new(env!("CARGO_BIN_EXE_meridian")).parent().unwrap();
        let child = Command::new("bash")
            .args(["-e", "-o", "pipefail", "-c", &format!("{}\n{command}", self.export_commands.join("\n"))])
            .current_dir(self.directory.path())
            // Keeps the developer's own contexts and MERIDIAN_* variables out of the test.
            .env_clear()
            .env("HOME", self.directory.path())
            .env("PATH", format!("{}:{}", bin_dir.display(), std::env::var("PATH").unwrap()))
            .stdin(Stdio::piped())
            .stdout(File::create(&stdout).unwrap())
            .stderr(File::create(&stderr).unwrap())
            .spawn()
            .unwrap();
        Process { child, stdout, stderr }
    }

    fn run(&mut self, step: &TutorialStep<'_>) {
        if step.command.starts_with("export ") {
            self.export_commands.push(step.command.to_owned());
        } else if step.command.starts_with("meridian dev") || step.command.starts_with("meridian serve") {
            self.start_server(step);
        } else if let Some(command) = step.command.strip_suffix(" &") {
            let job = self.spawn(&format!("exec {command}"));
            self.jobs.push((command.to_owned(), job));
        } else if step.command == "wait" {
            self.wait_for_jobs();
        } else if let Some(pid) = step.command.strip_prefix("kill -9 ") {
            let pid = self
                .real_pid_by_example
                .get(pid)
                .expect("the page kills a PID from its `meridian dev` table");
            let command = format!("kill -9 {pid}");
            self.run_to_completion(step, &command);
        } else {
            self.run_to_completion(step, step.command);
        }
    }

    fn wait_for_jobs(&mut self) {
        let deadline = Instant::now() + STEP_TIMEOUT;
        for (command, mut job) in self.jobs.drain(..) {
            let exit_code = job.wait_exited_or_ready(&command, deadline, |_| false);
            let (stdout, stderr) = job.output();
            assert_eq!(exit_code, Some(0), "$ {command} &\n{stdout}{stderr}");
        }
    }

    fn start_server(&mut self, step: &TutorialStep<'_>) {
        // Remove the tutorial's fixed --base-port, so that `meridian dev` picks free ports and reserves them while it
        // runs.
        let command = step.command.trim_end_matches(" &").replace(" --base-port 7401", "");
        // Stdin closes when the test exits for any reason, so no server outlives it.
        let mut server = self.spawn(&format!("exec {command} --until-stdin-ends"));
        if command.starts_with("meridian dev") {
            let is_ready = |stdout: &str| stdout.ends_with("cluster.json\n");
            server.wait_exited_or_ready(&command, Instant::now() + STEP_TIMEOUT, is_ready);
            let (stdout, stderr) = server.output();
            assert!(output_matches(step, &stdout, &stderr), "{}", describe_mismatch(step, &stdout, &stderr));
            self.real_pid_by_example.extend(
                node_pids(step.sample_output.iter().copied()).into_iter().zip(node_pids(stdout.lines())),
            );
        }
        self.servers.push(server);
    }

    fn run_to_completion(&mut self, step: &TutorialStep<'_>, command: &str) {
        let deadline = Instant::now() + STEP_TIMEOUT;
        loop {
            let mut process = self.spawn(command);
            let exit_code = process.wait_exited_or_ready(command, deadline, |_| false);
            let (stdout, stderr) = process.output();
            if exit_code == Some(step.exit_code) && output_matches(step, &stdout, &stderr) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
            // Retry only while there is time for one more attempt, so that outdated sample output is reported as a
            // mismatch, not as a timeout.
            let may_retry = step.allows_retry && Instant::now() + STEP_TIMEOUT / 2 < deadline;
            assert!(may_retry, "exit code {exit_code:?}\n{}", describe_mismatch(step, &stdout, &stderr));
        }
    }
}

fn describe_mismatch(step: &TutorialStep<'_>, stdout: &str, stderr: &str) -> String {
    format!(
        "$ {}\n--- page\n{}\n--- stdout\n{stdout}--- stderr\n{stderr}",
        step.command,
        step.sample_output.join("\n")
    )
}

fn read_page(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).unwrap()
}

fn run_page_commands(path: &str) {
    let page = read_page(path);
    let steps = parse_steps(&page);
    assert!(!steps.is_empty(), "{path} has no console block");
    let mut shell = Shell::new();
    for step in &steps {
        shell.run(step);
    }
    assert!(shell.jobs.is_empty(), "{path} does not `wait` for a background command");
}

#[test]
fn the_tutorial_works_as_written() {
    run_page_commands("docs/get-started/tutorial.md");
}

#[test]
fn the_readme_example_works_as_written() {
    run_page_commands("README.md");
}

#[test]
fn the_pages_for_new_users_have_no_internal_terms() {
    for path in ["README.md", "docs/get-started/install.md", "docs/get-started/tutorial.md"] {
        // Code blocks are exempt, because they can contain the shell command `cut`.
        let page = read_page(path).to_lowercase();
        for word in page.split("```").step_by(2).flat_map(|prose| prose.split(|c: char| !c.is_alphabetic())) {
            let is_internal = ["lane", "incarnation", "cut", "epoch"].contains(&word.trim_end_matches('s'));
            assert!(!is_internal, "{path} uses the internal term {word:?}");
        }
    }
}

#[test]
fn the_schema_examples_work_as_written() {
    run_page_commands("docs/develop/schemas.md");
}

#[test]
fn expected_output_ignores_only_values_that_vary() {
    let steps =
        parse_steps("```console\n$ publish\npublished 1 event in 41.6 ms, 24 per second\n…\ndone\n```\n");
    let matches_sample = |stdout: &str| output_matches(&steps[0], stdout, "");
    assert!(matches_sample("published 1 event in 1.2 s, 0 per second\ndone\n"));
    assert!(matches_sample("published 1 event in 1.2 s, 0 per second\nmore\nlines\ndone\n"));
    assert!(!matches_sample("published 2 event in 1.2 s, 0 per second\ndone\n"));
    assert!(!matches_sample("published 1 event in 1.2 s, 0 per second\ndone\nextra\n"));
    assert!(!matches_sample("done\n"));
}
