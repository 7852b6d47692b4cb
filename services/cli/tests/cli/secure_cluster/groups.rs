//! End-to-end consumer group tests: two members, lag and resets.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::backup::parse_json;
use super::{READY_TIMEOUT, TestUser};

/// A running `consume --group` or `queue work` process, killed when dropped.
pub struct MemberProcess {
    process: Child,
    stdout_path: PathBuf,
}

impl MemberProcess {
    pub fn start(user: &TestUser, name: &str, line: &str) -> Self {
        let stdout_path = user.0.path().join(name);
        let mut command = user.command(line);
        command.stdout(std::fs::File::create(&stdout_path).unwrap()).stderr(Stdio::inherit());
        Self { process: command.spawn().unwrap(), stdout_path }
    }

    /// Returns each printed event's number and its `may_be_repeated` flag.
    pub fn events(&self) -> Vec<(u64, bool)> {
        let text = std::fs::read_to_string(&self.stdout_path).unwrap();
        let complete_lines = text.rsplit_once('\n').map_or("", |(complete_lines, _)| complete_lines);
        let parse_event = |line: &str| {
            let event_json = parse_json(line);
            (
                parse_json(event_json["value"].as_str().unwrap())["n"].as_u64().unwrap(),
                event_json["may_be_repeated"] == true,
            )
        };
        complete_lines.lines().map(parse_event).collect()
    }

    /// Stops the process with SIGTERM, as a service manager does. Returns the number and the `may_be_repeated` flag of
    /// each event that the process printed.
    pub fn stop(mut self) -> Vec<(u64, bool)> {
        let kill_args = ["-c", "kill -TERM \"$0\"", &self.process.id().to_string()];
        assert!(Command::new("sh").args(kill_args).status().unwrap().success());
        self.process.wait().unwrap();
        self.events()
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(started_at.elapsed() < READY_TIMEOUT, "not in time: {description}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn publish(user: &TestUser, numbers: std::ops::Range<u64>, target: &str) {
    let lines: String = numbers.map(|n| format!("{{\"n\":{n},\"key\":\"k{n}\"}}\n")).collect();
    std::fs::write(user.0.path().join("events.ndjson"), lines).unwrap();
    user.run_ok(&format!("publish orders --file events.ndjson --key-field key {target}"));
}

#[test]
fn two_members_share_stream_and_group_can_be_reset() {
    let user = TestUser(TempDir::new().unwrap());
    let dir = user.0.path().join("data");
    let _dev = user.start_cluster(&dir, "");
    let cluster = format!("--cluster {}", dir.join("cluster.json").display());
    let us_target_args = format!("{cluster} --region us");
    let run_group_command = |line: &str| user.run_ok(&format!("group {line} {us_target_args}"));
    let describe_group = || parse_json(&run_group_command("describe orders billing --json"));
    let lag_events = || describe_group()["lag"]["events"].as_u64().unwrap();
    user.run_ok(&format!("stream create orders --partitions 4 {cluster}"));
    publish(&user, 0..100, &us_target_args);

    assert_eq!(parse_json(&run_group_command("create orders billing --json"))["created"], true);
    assert_eq!(parse_json(&run_group_command("create orders billing --json"))["created"], false);
    let conflict_error =
        user.run_err(&format!("group create orders billing --scope global {us_target_args}"));
    assert!(conflict_error.contains("GROUP_EXISTS"), "{conflict_error}");
    let conflict_error =
        user.run_err(&format!("consume orders --group billing --scope global {us_target_args}"));
    assert!(conflict_error.contains("has scope region, not global"), "{conflict_error}");
    wait_until("what there is counts as lag", || lag_events() == 100);
    assert!(run_group_command("describe orders billing").contains("no members"));

    let consume_command = format!("consume orders --group billing --with-metadata {us_target_args}");
    let first_member = MemberProcess::start(&user, "one", &consume_command);
    wait_until("one alone handles all", || first_member.events().len() >= 100);
    let second_member = MemberProcess::start(&user, "two", &consume_command);
    wait_until("each has half of the partitions", || {
        let description_json = describe_group();
        let members = description_json["members"].as_array().unwrap();
        members.len() == 2 && members.iter().all(|member| member["partitions"].as_array().unwrap().len() == 2)
    });
    let in_use_error = user.run_err(&format!("group reset orders billing --to start {us_target_args}"));
    assert!(in_use_error.contains("GROUP_IN_USE"), "{in_use_error}");
    publish(&user, 100..300, &us_target_args);
    wait_until("both handle all that comes", || {
        first_member.events().len() + second_member.events().len() >= 300
    });
    let (first_member, second_member) = (first_member.stop(), second_member.stop());
    assert!(
        first_member.len() > 100 && !second_member.is_empty(),
        "{} and {}",
        first_member.len(),
        second_member.len()
    );
    let all_events: Vec<(u64, bool)> = first_member.into_iter().chain(second_member).collect();
    let unique_events: BTreeSet<u64> = all_events.iter().map(|(n, _)| *n).collect();
    assert_eq!(unique_events, (0..300).collect::<BTreeSet<u64>>(), "none is left out");
    let flagged_repeat_count = all_events.iter().filter(|(_, may_be_repeated)| *may_be_repeated).count();
    assert!(
        all_events.len() - unique_events.len() <= flagged_repeat_count,
        "{} came twice, {flagged_repeat_count} say so",
        all_events.len() - unique_events.len()
    );
    wait_until("they committed before they left", || lag_events() == 0);

    let dry_run_output = run_group_command("reset orders billing --to start --dry-run");
    assert_eq!(dry_run_output, "up to 300 events would be redelivered, none skipped\n");
    assert_eq!(lag_events(), 0, "a dry run changes nothing");
    assert_eq!(parse_json(&run_group_command("reset orders billing --to start --json"))["again"], 300);
    wait_until("all is to be done again", || lag_events() == 300);
    let expected_lag_metric = "meridian_group_lag_events{stream=\"orders\",group=\"billing\"} 300\n";
    let metrics = || user.run_ok(&format!("node show us-1 --metrics {cluster}"));
    wait_until("Prometheus hears of it", || metrics().contains(expected_lag_metric));
    let catch_up_command = format!("consume orders --group billing --until-caught-up {us_target_args}");
    assert_eq!(
        user.run_ok(&catch_up_command).lines().count(),
        300,
        "the member handles all events and exits"
    );
    assert_eq!(
        (lag_events(), user.run_ok(&catch_up_command).as_str()),
        (0, ""),
        "the member committed its position"
    );
    run_group_command("reset orders billing --to start");
    assert_eq!(parse_json(&run_group_command("reset orders billing --to end --json"))["skipped"], 300);

    let rows = parse_json(&user.run_ok(&format!("group list orders --json {cluster}")));
    assert_eq!((&rows[0]["group"], &rows[0]["members"]), (&"billing".into(), &0.into()), "{rows}");
    for (line, suggestion) in [("describe orders biling", "billing"), ("describe ordres billing", "orders")] {
        let error = user.run_err(&format!("group {line} {us_target_args}"));
        assert!(error.contains(&format!("did you mean {suggestion}?")), "{line}: {error}");
    }
    run_group_command("update orders billing --scope global");
    assert_eq!(
        (describe_group()["scope"].as_str(), lag_events()),
        (Some("global"), 0),
        "it keeps its positions"
    );
    let to_regional_error =
        user.run_err(&format!("group update orders billing --scope region {us_target_args}"));
    assert!(to_regional_error.contains("cannot become regional"), "{to_regional_error}");
    run_group_command("delete orders billing");
    let not_found_error = user.run_err(&format!("group delete orders billing {us_target_args}"));
    assert!(not_found_error.contains("GROUP_NOT_FOUND"), "{not_found_error}");
    run_group_command("delete orders billing --ignore-not-found");
    assert_eq!(parse_json(&user.run_ok(&format!("group list --json {cluster}"))), Value::Array(Vec::new()));
}
