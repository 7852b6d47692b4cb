//! End-to-end consumer group tests: two members, lag and resets.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use tempfile::TempDir;

use super::backup::json;
use super::{READY_WITHIN, User, World};

/// A running `consume --group` or `queue work` process, killed when dropped.
pub struct Member {
    process: Child,
    out: PathBuf,
}

impl Member {
    pub fn start(user: &User, name: &str, line: &str) -> Self {
        let out = user.0.path().join(name);
        let mut command = user.command(line);
        command.stdout(std::fs::File::create(&out).unwrap()).stderr(Stdio::inherit());
        Self { process: command.spawn().unwrap(), out }
    }

    /// Returns each printed event's number and its `may_be_repeated` flag.
    pub fn events(&self) -> Vec<(u64, bool)> {
        let text = std::fs::read_to_string(&self.out).unwrap();
        let whole = text.rsplit_once('\n').map_or("", |(whole, _)| whole);
        let event = |line: &str| {
            let row = json(line);
            (json(row["value"].as_str().unwrap())["n"].as_u64().unwrap(), row["may_be_repeated"] == true)
        };
        whole.lines().map(event).collect()
    }

    /// Stops the process with SIGTERM, as a service manager does, and returns its events.
    pub fn end(mut self) -> Vec<(u64, bool)> {
        let kill = ["-c", "kill -TERM \"$0\"", &self.process.id().to_string()];
        assert!(Command::new("sh").args(kill).status().unwrap().success());
        self.process.wait().unwrap();
        self.events()
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub fn until(what: &str, mut so: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !so() {
        assert!(begun.elapsed() < READY_WITHIN, "not in time: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

pub fn publish(user: &User, numbers: std::ops::Range<u64>, at: &str) {
    let lines: String = numbers.map(|n| format!("{{\"n\":{n},\"key\":\"k{n}\"}}\n")).collect();
    std::fs::write(user.0.path().join("events.ndjson"), lines).unwrap();
    user.does(&format!("publish orders --file events.ndjson --key-field key {at}"));
}

#[test]
fn two_members_share_a_stream_and_the_group_goes_on_where_it_is_told() {
    let user = User(TempDir::new().unwrap());
    let folder = user.0.path().join("data");
    let _world = World::start(&user, &folder, "");
    let cluster = format!("--cluster {}", folder.join("cluster.json").display());
    let us = format!("{cluster} --region us");
    let group = |line: &str| user.does(&format!("group {line} {us}"));
    let described = || json(&group("describe orders billing --json"));
    let left = || described()["lag"]["events"].as_u64().unwrap();
    user.does(&format!("stream create orders --partitions 4 {cluster}"));
    publish(&user, 0..100, &us);

    assert_eq!(json(&group("create orders billing --json"))["created"], true);
    assert_eq!(json(&group("create orders billing --json"))["created"], false);
    let other = user.is_refused(&format!("group create orders billing --scope global {us}"));
    assert!(other.contains("GROUP_EXISTS"), "{other}");
    let other = user.is_refused(&format!("consume orders --group billing --scope global {us}"));
    assert!(other.contains("has scope region, not global"), "{other}");
    until("what there is counts as lag", || left() == 100);
    assert!(group("describe orders billing").contains("no members"));

    let consume = format!("consume orders --group billing --with-metadata {us}");
    let one = Member::start(&user, "one", &consume);
    until("one alone handles all", || one.events().len() >= 100);
    let two = Member::start(&user, "two", &consume);
    until("each has half of the partitions", || {
        let now = described();
        let members = now["members"].as_array().unwrap();
        members.len() == 2 && members.iter().all(|member| member["partitions"].as_array().unwrap().len() == 2)
    });
    let in_use = user.is_refused(&format!("group reset orders billing --to start {us}"));
    assert!(in_use.contains("GROUP_IN_USE"), "{in_use}");
    publish(&user, 100..300, &us);
    until("both handle all that comes", || one.events().len() + two.events().len() >= 300);
    let (one, two) = (one.end(), two.end());
    assert!(one.len() > 100 && !two.is_empty(), "{} and {}", one.len(), two.len());
    let all: Vec<(u64, bool)> = one.into_iter().chain(two).collect();
    let handled: BTreeSet<u64> = all.iter().map(|(n, _)| *n).collect();
    assert_eq!(handled, (0..300).collect::<BTreeSet<u64>>(), "none is left out");
    let marked = all.iter().filter(|(_, may_be_repeated)| *may_be_repeated).count();
    assert!(all.len() - handled.len() <= marked, "{} came twice, {marked} say so", all.len() - handled.len());
    until("they committed before they left", || left() == 0);

    let would = group("reset orders billing --to start --dry-run");
    assert_eq!(would, "300 events would be redelivered, none skipped\n");
    assert_eq!(left(), 0, "it only said so");
    assert_eq!(json(&group("reset orders billing --to start --json"))["again"], 300);
    until("all is to be done again", || left() == 300);
    let lag = "meridian_group_lag_events{stream=\"orders\",group=\"billing\"} 300\n";
    let metrics = || user.does(&format!("node show us-1 --metrics {cluster}"));
    until("Prometheus hears of it", || metrics().contains(lag));
    let batch = format!("consume orders --group billing --until-caught-up {us}");
    assert_eq!(user.does(&batch).lines().count(), 300, "it handles all there is, and ends");
    assert_eq!((left(), user.does(&batch).as_str()), (0, ""), "it committed that");
    group("reset orders billing --to start");
    assert_eq!(json(&group("reset orders billing --to end --json"))["skipped"], 300);

    let rows = json(&user.does(&format!("group list orders --json {cluster}")));
    assert_eq!((&rows[0]["group"], &rows[0]["members"]), (&"billing".into(), &0.into()), "{rows}");
    for (line, meant) in [("describe orders biling", "billing"), ("describe ordres billing", "orders")] {
        let said = user.is_refused(&format!("group {line} {us}"));
        assert!(said.contains(&format!("did you mean {meant}?")), "{line}: {said}");
    }
    group("update orders billing --scope global");
    assert_eq!((described()["scope"].as_str(), left()), (Some("global"), 0), "it keeps its positions");
    let back = user.is_refused(&format!("group update orders billing --scope region {us}"));
    assert!(back.contains("cannot become regional"), "{back}");
    group("delete orders billing");
    let gone = user.is_refused(&format!("group delete orders billing {us}"));
    assert!(gone.contains("GROUP_NOT_FOUND"), "{gone}");
    group("delete orders billing --ignore-not-found");
    assert_eq!(json(&user.does(&format!("group list --json {cluster}"))), Value::Array(Vec::new()));
}
