//! End-to-end work queue test: two workers, an event that always fails, its dead letter, and a redrive after the
//! handler is fixed.

use std::collections::BTreeSet;

use serde_json::Value;
use tempfile::TempDir;

use super::backup::json;
use super::groups::{Member, publish, until};
use super::{User, World};

/// The worker's handler. It waits for the file `go`, then prints its event, or fails for event 77.
const SUPERSTITIOUS: &str = r#"event=$(cat)
until test -e go; do sleep 0.1; done
case $event in *'\"n\":77,'*) echo 'no such customer' >&2; exit 1;; esac
printf '%s\n' "$event"
"#;

fn handled(workers: [&Member; 2]) -> Vec<u64> {
    workers.into_iter().flat_map(Member::events).map(|(n, _)| n).collect()
}

#[test]
fn two_workers_share_a_queue_and_a_dead_letter_is_tried_anew() {
    let user = User(TempDir::new().unwrap());
    let folder = user.0.path().join("data");
    let _world = World::start(&user, &folder, "");
    let us = format!("--cluster {} --region us", folder.join("cluster.json").display());
    let queue = |line: &str| user.does(&format!("queue {line} {us}"));
    let described = || json(&user.does(&format!("group describe orders mails --json {us}")));
    user.does(&format!("stream create orders --partitions 4 {us}"));
    publish(&user, 0..100, &us);

    let made = json(&queue("create orders mails --max-tries 2 --retry-after 500ms --json"));
    assert_eq!((&made["created"], &made["max_tries"]), (&true.into(), &2.into()));
    let again = json(&queue("update orders mails --lease 5m --json"));
    assert_eq!(
        (&again["created"], &again["max_tries"]),
        (&false.into(), &2.into()),
        "what is not named stays"
    );
    let events = user.does(&format!("consume orders --with-metadata --until-latest {us}"));
    let cursed = events.lines().map(json).find(|row| json(row["value"].as_str().unwrap())["n"] == 77);
    let cursed = cursed.unwrap();
    let place = format!("{}/us/{}", cursed["partition"], cursed["offset"]);
    let why = || queue(&format!("why orders mails {place}"));
    assert_eq!(why(), "waiting for a worker\n");
    queue("create orders later --from end");
    let before = queue(&format!("why orders later {place}"));
    assert_eq!(before, "not delivered: the event precedes the queue's start position\n");
    queue("delete orders later");
    user.does(&format!("group create orders readers {us}"));
    let error = user.is_refused(&format!("queue update orders readers --lease 5m {us}"));
    assert!(error.contains("use `meridian group update`"), "{error}");
    user.does(&format!("group delete orders readers -y {us}"));

    std::fs::write(user.0.path().join("handle.sh"), SUPERSTITIOUS).unwrap();
    let work = format!("queue work orders mails --with-metadata {us} -- sh handle.sh");
    let (one, two) = (Member::start(&user, "one", &work), Member::start(&user, "two", &work));
    until("each has an event", || described()["queue"]["leased"] == 2);
    std::fs::write(user.0.path().join("go"), "").unwrap();
    until("all are done but one", || handled([&one, &two]).len() >= 99);
    until("nothing is left to do", || described()["lag"]["events"] == 0);
    assert_eq!(described()["queue"]["dead"], 1);
    assert_eq!(why(), "in the dead-letter queue: 2 attempts failed, last reason: no such customer\n");
    let letter = json(&user.does(&format!("consume orders.mails.dead --with-metadata --limit 1 {us}")));
    assert_eq!(letter["value"], cursed["value"]);
    let all = handled([&one, &two]);
    assert_eq!((all.len(), all.iter().collect::<BTreeSet<_>>().len()), (99, 99), "none was done twice");

    std::fs::write(user.0.path().join("handle.sh"), "cat\n").unwrap();
    assert_eq!(json(&queue("redrive orders mails --json"))["redriven"], 1);
    until("it is done at last", || handled([&one, &two]).contains(&77));
    until("and the queue knows it", || why() == "completed: it will not be delivered again\n");
    assert!(!one.end().is_empty() && !two.end().is_empty(), "both had a share");
    assert_eq!(described()["lag"]["events"], 0);

    let rows = json(&user.does(&format!("group list orders --json {us}")));
    assert_eq!((&rows[0]["is_queue"], &rows[0]["members"]), (&true.into(), &Value::Null), "{rows}");
    let refused = user.is_refused(&format!("consume orders --group mails {us}"));
    assert!(refused.contains("work queue"), "{refused}");
    for (command, options) in [("delete", ""), ("reset", " --to start")] {
        let refused = user.is_refused(&format!("group {command} orders mails{options} {us}"));
        assert!(refused.contains(&format!("`meridian queue {command}`")), "{refused}");
    }
    queue("delete orders mails");
    let gone = user.is_refused(&format!("queue redrive orders mails {us}"));
    assert!(gone.contains("GROUP_NOT_FOUND"), "{gone}");
}
