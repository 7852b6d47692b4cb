//! Tests that a restore preserves the latest value of each key, and the state of groups and queues.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tempfile::TempDir;

use super::backup::{list_packs, parse_json};
use super::groups::wait_until;
use super::{DevCluster, TestUser};

const US_TARGET_ARGS: &str = "--cluster data/cluster.json --region us";
const EU_TARGET_ARGS: &str = "--cluster data/cluster.json --region eu";

/// Publishes one event for each key, and waits until both regions have the events. A `value` of `null` publishes
/// tombstones.
fn publish_keys(user: &TestUser, keys: std::ops::Range<u32>, value: &str, target: &str) {
    let lines: String = keys.map(|key| format!("{{\"key\":\"{key}\",\"value\":{value}}}\n")).collect();
    std::fs::write(user.0.path().join("events.ndjson"), lines).unwrap();
    user.run_ok(&format!("publish orders --with-metadata --file events.ndjson {target}"));
    user.run_ok("verify orders --wait 30s --cluster data/cluster.json");
}

fn start_dev_cluster() -> (TestUser, DevCluster) {
    let user = TestUser(TempDir::new().unwrap());
    let dev = user.start_cluster(&user.0.path().join("data"), "");
    (user, dev)
}

#[test]
fn restores_latest_values_across_regions_and_added_partitions() {
    let (user, _dev) = start_dev_cluster();
    user.run_ok(&format!("stream create orders --partitions 2 {US_TARGET_ARGS}"));
    publish_keys(&user, 0..20, "\"old\"", US_TARGET_ARGS);
    publish_keys(&user, 20..40, "\"old\"", EU_TARGET_ARGS);
    publish_keys(&user, 0..5, "null", EU_TARGET_ARGS);
    publish_keys(&user, 20..25, "null", US_TARGET_ARGS);
    user.run_ok(&format!("stream update orders --partitions 5 --yes {US_TARGET_ARGS}"));
    publish_keys(&user, 5..20, "\"new\"", EU_TARGET_ARGS);
    publish_keys(&user, 25..40, "\"new\"", US_TARGET_ARGS);
    let consume_latest_by_key = |stream: &str| {
        let events = user.run_ok(&format!(
            "consume {stream} --latest-by-key --with-metadata --until-latest {US_TARGET_ARGS}"
        ));
        let to_key_value = |event: Value| (event["key"].to_string(), event["value"].clone());
        events.lines().map(parse_json).map(to_key_value).collect::<BTreeMap<_, _>>()
    };
    let original_values = consume_latest_by_key("orders");
    assert!(
        original_values.len() == 30 && original_values.values().all(|value| value == "new"),
        "{original_values:?}"
    );
    user.run_ok(&format!("backup create backups {US_TARGET_ARGS}"));
    user.run_ok(&format!("backup restore backups --stream orders --as again {US_TARGET_ARGS}"));
    assert_eq!(consume_latest_by_key("again"), original_values);

    // The events of an excluded region force a merge.
    user.run_ok(&format!("stream create merged --partitions 5 --regions us {US_TARGET_ARGS}"));
    for (name, flag) in [("merged", ""), ("requested", " --merge")] {
        user.run_ok(&format!("backup restore backups --stream orders --as {name}{flag} {US_TARGET_ARGS}"));
        let events = user.run_ok(&format!("consume {name} --with-metadata --until-latest {US_TARGET_ARGS}"));
        let mut last_values: BTreeMap<_, _> = events
            .lines()
            .map(parse_json)
            .map(|event| (event["key"].to_string(), event["value"].clone()))
            .collect();
        last_values.retain(|_, value| !value.is_null());
        assert_eq!(last_values, original_values, "{name}");
    }
}

#[test]
fn key_stays_deleted_if_its_tombstone_is_purged_between_backups() {
    let (user, _dev) = start_dev_cluster();
    let run = |command: &str| user.run_ok(&format!("{command} {US_TARGET_ARGS}"));
    let read = |stream: &str| run(&format!("consume {stream} --json --until-latest"));
    run(
        "stream create orders --partitions 1 --cleanup-policy compact --delete-retention 1s --max-compaction-lag 1s",
    );
    publish_keys(&user, 0..10, "1", US_TARGET_ARGS);
    run("backup create backups");
    publish_keys(&user, 3..5, "null", US_TARGET_ARGS);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(90);
    while read("orders").lines().count() != 8 {
        assert!(std::time::Instant::now() < deadline, "the tombstones were not purged");
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    user.run_ok("verify orders --cluster data/cluster.json");
    run("backup verify backups --against-cluster");
    run("backup create backups");
    run("backup restore backups --stream orders --as again --keep-offsets");
    let offsets = |stream: &str| {
        read(stream).lines().map(|line| parse_json(line)["offset"].as_u64().unwrap()).collect::<Vec<_>>()
    };
    assert_eq!(offsets("again"), [0, 1, 2, 5, 6, 7, 8, 9]);
}

#[test]
fn reports_jobs_that_were_compacted_before_their_queue_read_them() {
    let (user, _dev) = start_dev_cluster();
    let run = |command: &str| user.run_ok(&format!("{command} {US_TARGET_ARGS}"));
    run("stream create orders --partitions 1 --cleanup-policy compact --max-compaction-lag 1s");
    run("queue create orders jobs --from=start");
    publish_keys(&user, 0..10, "1", US_TARGET_ARGS);
    publish_keys(&user, 0..3, "2", US_TARGET_ARGS);
    let deadline = std::time::Instant::now() + std::time::Duration::from_secs(90);
    while run("consume orders --json --until-latest").lines().count() != 10 {
        assert!(std::time::Instant::now() < deadline, "the superseded events were not removed");
        std::thread::sleep(std::time::Duration::from_millis(500));
    }
    run("backup create backups");
    for (name, flag) in [("exact", "--keep-offsets"), ("merged", "--merge")] {
        let summary =
            parse_json(&run(&format!("backup restore backups --stream orders --as {name} {flag} --json")));
        assert_eq!(
            summary["missing_jobs"][format!("group jobs of default/{name} in region us")],
            3,
            "{summary}"
        );
    }
}

#[test]
fn keeps_lanes_and_offsets_and_continues_after_a_damaged_file() {
    let (user, _dev) = start_dev_cluster();
    let read_sorted = |stream: &str| {
        let output = user.run_ok(&format!("consume {stream} --json --until-latest {US_TARGET_ARGS}"));
        let mut events: Vec<String> = output.lines().map(str::to_owned).collect();
        events.sort();
        events
    };
    user.run_ok(&format!("stream create orders --partitions 2 --retention 7d {US_TARGET_ARGS}"));
    for target in [US_TARGET_ARGS, EU_TARGET_ARGS] {
        publish_keys(&user, 0..10, "1", target);
        user.run_ok(&format!("backup create backups {US_TARGET_ARGS}"));
    }
    let last_pack = list_packs(&user.0.path().join("backups")).pop().unwrap();
    let mut bytes = std::fs::read(&last_pack).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(&last_pack, bytes).unwrap();

    let restore =
        format!("backup restore backups --stream orders --as again --keep-offsets --json {US_TARGET_ARGS}");
    for command in [format!("{restore} --dry-run"), restore.clone()] {
        let output = user.run(&command);
        assert_eq!(output.status.code(), Some(1), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stdout).contains("the file has changed"), "{output:?}");
    }
    user.run_ok(&format!("backup create backups --full {US_TARGET_ARGS}"));
    let summary = parse_json(&user.run_ok(&restore));
    assert_eq!(summary["published"], 10);
    assert!(summary["retention_commands"]["default/again"].is_string(), "the copy has no limits: {summary}");
    assert_eq!(read_sorted("again"), read_sorted("orders"));

    user.run_ok(&format!("backup restore backups --stream orders --as merged {US_TARGET_ARGS}"));
    let origins: Vec<_> = read_sorted("merged").iter().map(|row| parse_json(row)["origin"].clone()).collect();
    assert_eq!(origins, ["us"; 20]);
}

#[test]
fn restores_behind_a_paused_link_and_finishes_pending_groups() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    run("stream create orders --partitions 1 --home us");
    publish_keys(&user, 0..3, "1", US_TARGET_ARGS);
    run("group create orders billing");
    run("backup create backups");
    run("link pause us eu --yes");
    let restore = "backup restore backups --stream orders --as again --keep-offsets";
    run(&format!("{restore} --dry-run"));
    run(restore);

    // As after a kill between the opening of the stream and its groups.
    let consume = || run("consume again --group billing --until-caught-up").lines().count();
    assert_eq!(consume(), 3);
    run("stream update again --label meridian.restoring-group=all");
    run("publish again --with-metadata --file events.ndjson");
    run(restore);
    assert_eq!(consume(), 6);
    assert!(!run("stream show again --json").contains("restoring-group"));
}

#[test]
fn merged_stream_is_not_restored_until_its_required_regions_store_it() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    run("stream create orders --partitions 1");
    publish_keys(&user, 0..3, "1", US_TARGET_ARGS);
    run("backup create backups");
    run("link pause us eu --yes");
    // As after a run whose events were stored in one region, but never acknowledged.
    let restore = "backup restore backups --stream orders --as again --merge --timeout 2s";
    run(restore);
    run("stream update again --min-regions 2 --yes");
    for flag in [" --dry-run", ""] {
        let output = user.run(&format!("{restore}{flag} {US_TARGET_ARGS}"));
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains("only 1 of the 2 regions"), "{message}");
    }
    run("link resume us eu");
    user.run_ok("verify again --wait 30s --cluster data/cluster.json");
    run(restore);
}

#[test]
fn missing_home_tenants_are_restored_and_existing_ones_stay() {
    let user = TestUser(TempDir::new().unwrap());
    let _dev = user.start_cluster(&user.0.path().join("data"), " --secure");
    for line in [
        "tenant create shop",
        "tenant create bank",
        "service-account create moved",
        "service-account create cleared",
        "tenant home set service:moved shop",
        "tenant home set service:cleared shop",
        "backup create backups",
        "tenant home set service:moved bank",
        "tenant home delete service:cleared",
        "backup restore backups",
    ] {
        user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    }
    let home_tenants_output = user.run_ok(&format!("tenant home list {US_TARGET_ARGS}"));
    let home_tenants_output: Vec<&str> = home_tenants_output.split_whitespace().collect();
    assert_eq!(home_tenants_output, ["service:cleared", "shop", "service:moved", "bank"]);
}

#[test]
fn restores_group_and_queue_positions_of_all_regions() {
    let (user, _dev) = start_dev_cluster();
    let consume_and_count = |stream: &str, group: &str, target: &str| {
        user.run_ok(&format!("consume {stream} --group {group} --until-caught-up {target}")).lines().count()
    };
    let describe_restored = |kind: &str, name: &str| {
        parse_json(&user.run_ok(&format!("{kind} show again {name} --json {US_TARGET_ARGS}")))
    };
    let run_worker = |stream: &str, limit: u32, script: &str| {
        std::fs::write(user.0.path().join("handle.sh"), script).unwrap();
        user.run_ok(&format!("queue work {stream} mails --limit {limit} {US_TARGET_ARGS} -- sh handle.sh"))
    };
    user.run_ok(&format!("stream create orders --partitions 1 {US_TARGET_ARGS}"));
    user.run_ok(&format!("group create orders billing --scope global {US_TARGET_ARGS}"));
    user.run_ok(&format!(
        "queue create orders mails --ordered-by-key --max-tries 7 --retry-after 10m {US_TARGET_ARGS}"
    ));
    publish_keys(&user, 0..1, "\"retry\"", US_TARGET_ARGS);
    publish_keys(&user, 1..2, "\"reject\"", EU_TARGET_ARGS);
    assert_eq!(consume_and_count("orders", "local", EU_TARGET_ARGS), 2);
    publish_keys(&user, 2..6, "\"good\"", EU_TARGET_ARGS);
    assert_eq!(consume_and_count("orders", "billing", US_TARGET_ARGS), 6);
    run_worker("orders", 6, "case $(cat) in *retry*) exit 1;; *reject*) exit 65;; esac");
    wait_until("the letter is written", || {
        user.run(&format!("stream show orders.mails.dead {US_TARGET_ARGS}")).status.success()
    });
    user.run_ok(&format!("consume orders.mails.dead --limit 1 {US_TARGET_ARGS}"));
    publish_keys(&user, 6..9, "\"later\"", US_TARGET_ARGS);

    assert_eq!(
        parse_json(&user.run_ok(&format!("backup create backups --json {US_TARGET_ARGS}")))["groups"],
        3
    );
    let restore_command =
        format!("backup restore backups --stream orders --as again --keep-offsets --json {US_TARGET_ARGS}");
    let restore_summary = parse_json(&user.run_ok(&restore_command));
    assert_eq!(
        (&restore_summary["groups"], &restore_summary["repeated"]),
        (&3.into(), &parse_json("{}")),
        "{restore_summary}"
    );
    assert_eq!(describe_restored("group", "billing")["scope"], "global");
    assert_eq!(
        [
            consume_and_count("again", "billing", US_TARGET_ARGS),
            consume_and_count("again", "local", EU_TARGET_ARGS)
        ],
        [3, 7]
    );
    assert_eq!(
        parse_json(&user.run_ok(&restore_command))["groups"],
        0,
        "a second run leaves them where they are"
    );

    let queue = describe_restored("queue", "mails")["queue"].clone();
    assert_eq!(
        (&queue["settings"]["ordered_by_key"], &queue["settings"]["max_tries"]),
        (&true.into(), &7.into())
    );
    assert_eq!((&queue["delayed"], &queue["dead"]), (&1.into(), &1.into()), "{queue}");
    assert_eq!(run_worker("again", 3, "cat").matches("later").count(), 3);
    user.run_ok(&format!("consume again.mails.dead --limit 1 {US_TARGET_ARGS}"));
    assert_eq!(
        parse_json(&user.run_ok(&format!("queue redrive again mails --json {US_TARGET_ARGS}")))["redriven"],
        1
    );
    assert!(run_worker("again", 1, "cat").contains("reject"));
}

#[test]
fn filters_and_idempotency_window_are_set_restored_and_removed() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    let filters = |stream: &str| {
        [("group", "billing"), ("queue", "mails")].map(|(kind, name)| {
            parse_json(&run(&format!("{kind} show {stream} {name} --json")))["filter"].clone()
        })
    };
    run("stream create orders --partitions 1 --idempotency-window 10m");
    run("group create orders billing --filter value.n>1 --dry-run");
    assert!(
        user.run_err(&format!("group create orders billing --filter value.n> {US_TARGET_ARGS}"))
            .contains("invalid filter")
    );
    run("group create orders billing --filter value.n>2");
    run("queue create orders mails --filter value.n>3");
    assert!(run("queue create orders mails --max-tries 2").contains("filter:       value.n>3"));
    run("queue update orders mails --filter value.n>4 --yes");
    publish_keys(&user, 0..1, "\"a\"", US_TARGET_ARGS);

    run("backup create backups");
    run("backup restore backups --stream orders --as again");
    assert_eq!(filters("again"), ["value.n>2", "value.n>4"]);
    assert_eq!(parse_json(&run("stream show again --json"))["idempotency_window_ms"], 600_000);

    run("group update again billing --remove-filter");
    run("queue update again mails --remove-filter");
    assert_eq!(filters("again"), [Value::Null, Value::Null]);
}

#[test]
fn restored_groups_keep_their_gaps_and_flag_restored_events() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    // Returns whether the group reports a gap, and the redelivery flag of each event.
    let consume = |stream: &str, group: &str| {
        let command = format!("consume {stream} --group {group} --with-metadata --until-caught-up");
        let output = user.run(&format!("{command} {US_TARGET_ARGS}"));
        let rows = std::str::from_utf8(&output.stdout).unwrap().lines().map(parse_json);
        let flags: Vec<bool> =
            rows.filter(|row| row["value"] == "kept").map(|row| row["may_be_repeated"] == true).collect();
        (String::from_utf8_lossy(&output.stderr).contains("are lost"), flags)
    };
    run("stream create orders --partitions 2");
    publish_keys(&user, 0..10, "\"deleted\"", US_TARGET_ARGS);
    run("group create orders behind");
    run("stream trim orders --before now --yes");
    wait_until("the events are deleted", || run("consume orders --until-latest").is_empty());
    run("group create orders idle");
    publish_keys(&user, 0..1, "\"kept\"", US_TARGET_ARGS);
    assert_eq!(consume("orders", "active"), (false, vec![false]));
    publish_keys(&user, 0..1, "\"kept\"", US_TARGET_ARGS);
    run("backup create backups");

    run("backup restore backups --stream orders --as exact --keep-offsets");
    assert_eq!(consume("exact", "behind"), (true, vec![true, true]));
    run("backup restore backups --stream orders --as merged");
    for stream in ["exact", "merged"] {
        run(&format!("publish {stream} --with-metadata --file events.ndjson"));
        assert_eq!(consume(stream, "idle"), (false, vec![true, true, false]), "{stream}");
        assert_eq!(consume(stream, "active"), (false, vec![true, false]), "{stream}");
    }
}

#[test]
fn restored_queue_redrives_its_dead_letters_without_writing_them_again() {
    let (user, _dev) = start_dev_cluster();
    let dead_letter_count =
        || user.run_ok(&format!("consume orders.mails.dead --until-latest {US_TARGET_ARGS}")).lines().count();
    user.run_ok(&format!("stream create orders --partitions 1 {US_TARGET_ARGS}"));
    user.run_ok(&format!("queue create orders mails --max-tries 1 {US_TARGET_ARGS}"));
    publish_keys(&user, 0..2, "\"reject\"", US_TARGET_ARGS);
    user.run_ok(&format!("queue work orders mails --limit 2 {US_TARGET_ARGS} -- false"));
    wait_until("the dead-letter stream exists", || {
        user.run(&format!("stream show orders.mails.dead {US_TARGET_ARGS}")).status.success()
    });
    wait_until("the letters are written", || dead_letter_count() == 2);
    user.run_ok(&format!("group create orders.mails.dead audit {US_TARGET_ARGS}"));
    let audit_consume_command = format!("consume orders.mails.dead --group audit {US_TARGET_ARGS}");
    user.run_ok(&format!("{audit_consume_command} --limit 1"));
    user.run_ok(&format!("backup create backups {US_TARGET_ARGS}"));
    for stream in ["orders", "orders.mails.dead"] {
        user.run_ok(&format!("stream delete {stream} --yes {US_TARGET_ARGS}"));
    }

    let restore_command = format!("backup restore backups --json {US_TARGET_ARGS}");
    assert_eq!(parse_json(&user.run_ok(&restore_command))["groups"], 2);
    user.run_ok(&format!("group delete orders.mails.dead audit --yes {US_TARGET_ARGS}"));
    assert_eq!(parse_json(&user.run_ok(&restore_command))["groups"], 1, "the missing group is restored");
    assert_eq!(dead_letter_count(), 2);
    assert_eq!(user.run_ok(&format!("{audit_consume_command} --until-caught-up")).lines().count(), 1);
    let redrive = parse_json(&user.run_ok(&format!("queue redrive orders mails --json {US_TARGET_ARGS}")));
    assert_eq!(redrive["redriven"], 2);
    user.run_ok(&format!("queue work orders mails --limit 2 {US_TARGET_ARGS} -- false"));
    wait_until("the events have failed again", || dead_letter_count() == 4);
    assert_eq!(parse_json(&user.run_ok(&restore_command))["groups"], 0, "new letters are no conflict");
}

#[test]
fn trim_is_no_loss_and_dead_letters_outlive_their_events() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    run("stream create orders --partitions 1");
    run("queue create orders mails --max-tries 1");
    run("backup create backups");
    publish_keys(&user, 0..2, "\"reject\"", US_TARGET_ARGS);
    user.run_ok(&format!("queue work orders mails --limit 2 {US_TARGET_ARGS} -- false"));
    wait_until("the dead-letter stream exists", || {
        user.run(&format!("stream show orders.mails.dead {US_TARGET_ARGS}")).status.success()
    });
    run("consume orders.mails.dead --limit 2");
    run("stream trim orders --before now --yes");
    wait_until("the events are deleted", || run("consume orders --until-latest").is_empty());
    run("backup create backups");
    run("stream delete orders --yes");
    run("stream delete orders.mails.dead --yes");

    run("backup restore backups");
    run("queue redrive orders mails --dry-run");
    assert_eq!(parse_json(&run("queue redrive orders mails --json"))["redriven"], 2);
    user.run_ok(&format!("queue work orders mails --limit 2 {US_TARGET_ARGS} -- false"));
    assert_eq!(
        run("consume orders.mails.dead --limit 4").lines().filter(|line| line.contains("reject")).count(),
        4
    );

    // Without its dead-letter stream, the queue writes two letters from two copies.
    run("backup restore backups --stream orders --as again");
    run("consume again.mails.dead --limit 4");
    assert_eq!(parse_json(&run("queue redrive again mails --json"))["redriven"], 2);
    user.run_ok(&format!("queue work again mails --limit 2 {US_TARGET_ARGS} -- false"));
    assert_eq!(
        run("consume again.mails.dead --limit 6").lines().filter(|line| line.contains("reject")).count(),
        6
    );
}

#[test]
fn deleted_events_are_reported_until_no_backup_contains_them() {
    let (user, _dev) = start_dev_cluster();
    let run = |line: &str| user.run_ok(&format!("{line} {US_TARGET_ARGS}"));
    // Returns the JSON output and the notices of a command that must succeed.
    let report = |line: &str| {
        let output = user.run(&format!("{line} --json {US_TARGET_ARGS}"));
        let notices = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{line}: {notices}");
        (parse_json(std::str::from_utf8(&output.stdout).unwrap()), notices)
    };
    let create = |flags: &str, expected: Option<(&str, u64)>| {
        let (summary, notices) = report(&format!("backup create backups{flags}"));
        let expected: Vec<Value> = expected
            .into_iter()
            .map(|(cause, backup)| json!({ "stream": "default/orders", "cause": cause, "backup": backup }))
            .collect();
        assert_eq!(notices.contains("backup prune backups --keep-last 1"), !expected.is_empty(), "{notices}");
        assert_eq!(summary["deleted_data"], Value::Array(expected), "{notices}");
        notices
    };
    let prune = || user.run_ok("backup prune backups --keep-last 1 --yes");
    run("stream create orders --partitions 1");
    publish_keys(&user, 0..2, "\"erased\"", US_TARGET_ARGS);
    create("", None);
    let packs_with_trimmed_events = list_packs(&user.0.path().join("backups"));
    run("stream trim orders --before now --yes");
    wait_until("the events are deleted", || run("consume orders --until-latest").is_empty());
    publish_keys(&user, 2..3, "\"kept\"", US_TARGET_ARGS);

    let notices = create("", Some(("trim", 2)));
    assert!(notices.contains("backup 2 still contains trimmed events of default/orders"), "{notices}");
    // Pruning alone does not help, because incremental backups share their packs.
    prune();
    assert!(create("", Some(("trim", 3))).contains("backup create backups --full"));
    let preview_restore = || report("backup restore backups --stream orders --as again --dry-run");
    let (plan, notices) = preview_restore();
    assert_eq!(plan["trimmed"], json!(["default/again"]));
    assert!(notices.contains("events that a trim had deleted"), "{notices}");

    assert!(!create(" --full", Some(("trim", 3))).contains("backup create backups --full"));
    assert_eq!(preview_restore().0["trimmed"], json!([]));
    create("", Some(("trim", 3)));
    prune();
    create("", None);
    assert!(packs_with_trimmed_events.iter().all(|pack| !pack.exists()));

    run("stream delete orders --yes");
    create("", Some(("stream_deletion", 6)));
    create("", Some(("stream_deletion", 6)));
    prune();
    create("", None);
}

#[test]
fn deletion_protection_of_groups_and_queues_is_restored() {
    let (user, _dev) = start_dev_cluster();
    user.run_ok(&format!("stream create orders --partitions 1 {US_TARGET_ARGS}"));
    publish_keys(&user, 0..1, "1", US_TARGET_ARGS);
    let kinds_and_names = [("group", "billing"), ("queue", "mails")];
    for (kind, name) in kinds_and_names {
        user.run_ok(&format!("{kind} create orders {name} --deletion-protection {US_TARGET_ARGS}"));
    }
    user.run_ok(&format!("queue update orders mails --max-tries 2 {US_TARGET_ARGS}"));
    user.run_ok(&format!("backup create backups {US_TARGET_ARGS}"));
    user.run_ok(&format!("backup restore backups --stream orders --as again {US_TARGET_ARGS}"));
    for (kind, name) in kinds_and_names {
        let description =
            parse_json(&user.run_ok(&format!("{kind} show again {name} --json {US_TARGET_ARGS}")));
        assert_eq!(description["deletion_protection"], true);
        let error = user.run_err(&format!("{kind} delete again {name} {US_TARGET_ARGS}"));
        assert!(error.contains(&format!("{kind} update again {name}")), "{error}");
        user.run_ok(&format!("{kind} update again {name} --deletion-protection=false {US_TARGET_ARGS}"));
        user.run_ok(&format!("{kind} delete again {name} {US_TARGET_ARGS}"));
    }
}
