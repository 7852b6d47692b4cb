//! End-to-end work queue test: two workers, an event that always fails, its dead letter, and a redrive after the
//! handler is fixed.

use std::collections::BTreeSet;

use serde_json::Value;
use tempfile::TempDir;

use super::TestUser;
use super::backup::parse_json;
use super::groups::{MemberProcess, publish, wait_until};

/// The worker's handler. It waits for the file `go`, then prints its event, or fails for event 77.
const HANDLER_SCRIPT: &str = r#"event=$(cat)
until test -e go; do sleep 0.1; done
case $event in *'\"n\":77,'*) echo 'no such customer' >&2; exit 1;; esac
printf '%s\n' "$event"
"#;

fn handled_event_numbers(workers: [&MemberProcess; 2]) -> Vec<u64> {
    workers.into_iter().flat_map(MemberProcess::events).map(|(n, _)| n).collect()
}

#[test]
fn two_workers_share_queue_and_dead_letter_is_redriven() {
    let user = TestUser(TempDir::new().unwrap());
    let dir = user.0.path().join("data");
    let _dev = user.start_cluster(&dir, "");
    let us_target_args = format!("--cluster {} --region us", dir.join("cluster.json").display());
    let run_queue_command = |line: &str| user.run_ok(&format!("queue {line} {us_target_args}"));
    let describe_queue =
        || parse_json(&user.run_ok(&format!("group show orders mails --json {us_target_args}")));
    user.run_ok(&format!("stream create orders --partitions 4 {us_target_args}"));
    publish(&user, 0..100, &us_target_args);

    let created_queue =
        parse_json(&run_queue_command("create orders mails --max-tries 2 --retry-after 500ms --json"));
    assert_eq!((&created_queue["created"], &created_queue["max_tries"]), (&true.into(), &2.into()));
    let updated_queue = parse_json(&run_queue_command("update orders mails --lease 5m --json"));
    assert_eq!(
        (&updated_queue["created"], &updated_queue["max_tries"]),
        (&false.into(), &2.into()),
        "what is not named stays"
    );
    let events = user.run_ok(&format!("consume orders --with-metadata --until-latest {us_target_args}"));
    let poison_event =
        events.lines().map(parse_json).find(|row| parse_json(row["value"].as_str().unwrap())["n"] == 77);
    let poison_event = poison_event.unwrap();
    let position = format!("{}/us/{}", poison_event["partition"], poison_event["offset"]);
    let explain_poison_event = || run_queue_command(&format!("explain orders mails {position}"));
    assert_eq!(explain_poison_event(), "waiting for a worker\n");
    run_queue_command("create orders later --from end");
    let why_output_before_start = run_queue_command(&format!("explain orders later {position}"));
    assert_eq!(why_output_before_start, "not delivered: the event precedes the queue's start position\n");
    run_queue_command("delete orders later");
    user.run_ok(&format!("group create orders readers {us_target_args}"));
    let error = user.run_err(&format!("queue update orders readers --lease 5m {us_target_args}"));
    assert!(error.contains("use `meridian group update`"), "{error}");
    user.run_ok(&format!("group delete orders readers -y {us_target_args}"));

    std::fs::write(user.0.path().join("handle.sh"), HANDLER_SCRIPT).unwrap();
    let work_command = format!("queue work orders mails --with-metadata {us_target_args} -- sh handle.sh");
    let (first_worker, second_worker) = (
        MemberProcess::start(&user, "one", &work_command),
        MemberProcess::start(&user, "two", &work_command),
    );
    wait_until("each has an event", || describe_queue()["queue"]["leased"] == 2);
    std::fs::write(user.0.path().join("go"), "").unwrap();
    wait_until("all are done but one", || handled_event_numbers([&first_worker, &second_worker]).len() >= 99);
    wait_until("nothing is left to do", || describe_queue()["lag"]["events"] == 0);
    assert_eq!(describe_queue()["queue"]["dead"], 1);
    assert_eq!(
        explain_poison_event(),
        "in the dead-letter queue: 2 attempts failed, last reason: no such customer\n"
    );
    let dead_letter = parse_json(
        &user.run_ok(&format!("consume orders.mails.dead --with-metadata --limit 1 {us_target_args}")),
    );
    assert_eq!(dead_letter["value"], poison_event["value"]);
    let handled_events = handled_event_numbers([&first_worker, &second_worker]);
    assert_eq!(
        (handled_events.len(), handled_events.iter().collect::<BTreeSet<_>>().len()),
        (99, 99),
        "no event was processed twice"
    );

    std::fs::write(user.0.path().join("handle.sh"), "cat\n").unwrap();
    assert_eq!(parse_json(&run_queue_command("redrive orders mails --json"))["redriven"], 1);
    wait_until("it is done at last", || handled_event_numbers([&first_worker, &second_worker]).contains(&77));
    wait_until("and the queue knows it", || {
        explain_poison_event() == "completed: it will not be delivered again\n"
    });
    assert!(
        !first_worker.stop().is_empty() && !second_worker.stop().is_empty(),
        "both workers processed events"
    );
    assert_eq!(describe_queue()["lag"]["events"], 0);

    let rows = parse_json(&user.run_ok(&format!("group list orders --json {us_target_args}")));
    assert_eq!((&rows[0]["is_queue"], &rows[0]["members"]), (&true.into(), &Value::Null), "{rows}");
    let rejection = user.run_err(&format!("consume orders --group mails {us_target_args}"));
    assert!(rejection.contains("work queue"), "{rejection}");
    for (command, options) in [("delete", ""), ("reset", " --to start")] {
        let rejection = user.run_err(&format!("group {command} orders mails{options} {us_target_args}"));
        assert!(rejection.contains(&format!("`meridian queue {command}`")), "{rejection}");
    }
    run_queue_command("delete orders mails");
    let not_found_error = user.run_err(&format!("queue redrive orders mails {us_target_args}"));
    assert!(not_found_error.contains("GROUP_NOT_FOUND"), "{not_found_error}");
}
