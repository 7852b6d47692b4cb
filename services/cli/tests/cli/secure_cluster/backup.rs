//! Tests backing up a two-region cluster to a directory, and restoring into the same cluster and a new one.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use meridian_sdk::v1::ShareGroupSettings;
use meridian_sdk::{Client, ClientOptions};
use meridian_types::TenantName;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{DevCluster, READY_TIMEOUT, TestUser, first_node_endpoint};

/// A stream's events in order, by partition and origin, without the fields that a merging restore changes.
type EventsByLane = BTreeMap<(u64, String), Vec<Value>>;

pub(super) fn read_events(user: &TestUser, stream: &str, target_args: &str) -> EventsByLane {
    let mut events = EventsByLane::new();
    for line in user.run_ok(&format!("consume {stream} --json --until-latest {target_args}")).lines() {
        let mut event: Value = serde_json::from_str(line).unwrap();
        let event = event.as_object_mut().unwrap();
        event.remove("offset");
        event.remove("hlc");
        let origin = event.remove("origin").unwrap().to_string();
        let partition = event.remove("partition").unwrap().as_u64().unwrap();
        events.entry((partition, origin)).or_default().push(event.clone().into());
    }
    events
}

/// Asserts that each region's events were restored in order, and nothing else.
pub(super) fn assert_restored(original_events: &EventsByLane, restored_events: &EventsByLane) {
    let count_events = |events: &EventsByLane| events.values().map(Vec::len).sum::<usize>();
    assert!(count_events(original_events) > 0);
    assert_eq!(count_events(original_events), count_events(restored_events));
    for ((partition, _), events) in original_events {
        let restored_partition_events = restored_events
            .iter()
            .filter(|((other_partition, _), _)| other_partition == partition)
            .flat_map(|(_, events)| events);
        let matching_events: Vec<&Value> =
            restored_partition_events.filter(|event| events.contains(event)).collect();
        assert_eq!(matching_events, events.iter().collect::<Vec<_>>(), "partition {partition}");
    }
}

pub(super) fn publish(user: &TestUser, stream: &str, numbers: std::ops::Range<u32>, target_args: &str) {
    let lines = numbers.map(|n| {
        let value =
            if n % 7 == 0 { "null".to_owned() } else { format!("{{\"n\":{n},\"at\":\"{target_args}\"}}") };
        let header = format!("{{\"name\":\"h\",\"value\":\"{n}\"}}");
        format!(
            "{{\"key\":\"{}\",\"value\":{value},\"timestamp\":{},\"headers\":[{header}]}}\n",
            n % 11,
            1_709_553_600_000u64 + u64::from(n)
        )
    });
    let file = user.0.path().join("events.ndjson");
    std::fs::write(&file, lines.collect::<String>()).unwrap();
    user.run_ok(&format!(
        "publish {stream} --with-metadata --file events.ndjson --batch-bytes 1KiB {target_args}"
    ));
}

pub(super) fn parse_json(text: &str) -> Value {
    serde_json::from_str(text).unwrap()
}

/// Lists the packs of all streams but the audit log.
pub(super) fn list_packs(backups: &Path) -> Vec<std::path::PathBuf> {
    let streams = std::fs::read_dir(backups.join("streams")).unwrap();
    let manifest = parse_json(&std::fs::read_to_string(backups.join("backups/00000001.json")).unwrap());
    let audit_id = manifest["backup"]["audit"]["id"].to_string();
    let streams = streams.map(|stream| stream.unwrap().path()).filter(|path| !path.ends_with(&audit_id));
    let packs = streams.flat_map(|stream| std::fs::read_dir(stream).unwrap());
    let mut packs: Vec<_> = packs.map(|pack| pack.unwrap().path()).collect();
    packs.sort();
    packs
}

#[test]
fn incremental_backup_verifies_and_restores() {
    let user = TestUser(TempDir::new().unwrap());
    let (dir, backups) = (user.0.path().join("data"), user.0.path().join("backups"));
    let dev_cluster = user.start_cluster(&dir, " --secure");
    let cluster = format!("--cluster {}", dir.join("cluster.json").display());
    let (us_target_args, eu) = (format!("{cluster} --region us"), format!("{cluster} --region eu"));
    user.run_ok(&format!("tenant create shop {cluster}"));
    user.run_ok(&format!("service-account create billing --description bills {cluster}"));
    user.run_ok(&format!("grant create service:billing publisher shop/* {cluster}"));
    user.run_ok(&format!("stream create orders --partitions 3 --label team=a {cluster}"));
    user.run_ok(&format!("stream create carts --partitions 1 --tenant shop {cluster}"));
    publish(&user, "orders", 0..300, &us_target_args);
    publish(&user, "orders", 300..500, &eu);
    publish(&user, "carts", 0..20, &format!("{us_target_args} --tenant shop"));
    user.run_ok(&format!("verify orders --wait 30s {cluster}"));

    let create_backup =
        |target_args: &str| parse_json(&user.run_ok(&format!("backup create backups --json {target_args}")));
    let first_backup = create_backup(&us_target_args);
    assert_eq!(
        (&first_backup["backup"], &first_backup["streams"], &first_backup["new_events"]),
        (&1.into(), &2.into(), &520.into())
    );
    let verify_command = format!("backup verify backups --json --against-cluster {eu}");
    let verify_report = parse_json(&user.run_ok(&verify_command));
    assert_eq!((&verify_report["whole"], &verify_report["same_in_cluster"]), (&true.into(), &520.into()));

    // A principal with only the consumer role can back up the events. The command's output lists what the principal
    // could not back up.
    user.run_ok(&format!("grant create service:billing consumer cluster {cluster}"));
    user.run_ok(&format!("api-key create service:billing --file billing.key {cluster}"));
    let non_owner_backup = parse_json(
        &user.run_ok(&format!("backup create theirs --json --api-key-file billing.key {us_target_args}")),
    );
    assert_eq!(non_owner_backup["events"], 520);
    assert!(
        non_owner_backup["lacking"][0].as_str().unwrap().contains("only a cluster owner"),
        "{non_owner_backup}"
    );

    // Once the API key loses access to a stream, the new backup is reported as incomplete, and pruning keeps that
    // stream's earlier data.
    user.run_ok(&format!("grant delete service:billing consumer cluster {cluster}"));
    user.run_ok(&format!("grant create service:billing consumer shop/* {cluster}"));
    let error = user.run_err(&format!("backup create theirs --api-key-file billing.key {us_target_args}"));
    assert!(
        error.contains("default/orders: events since backup 1") && error.contains("cannot back up 1 stream"),
        "{error}"
    );
    user.run_ok("backup prune theirs --keep-last 1 --yes");
    let report_after_prune = parse_json(&user.run_ok("backup verify theirs --json"));
    assert_eq!(
        (&report_after_prune["backup"], &report_after_prune["streams"], &report_after_prune["events"]),
        (&2.into(), &2.into(), &520.into())
    );

    // An incremental backup stores only new events, even if it reads from a different region.
    let (initial_packs, orders) = (list_packs(&backups), read_events(&user, "orders", &us_target_args));
    publish(&user, "orders", 500..600, &eu);
    user.run_ok(&format!("verify orders --wait 30s {cluster}"));
    let second_backup = create_backup(&eu);
    assert_eq!(
        (&second_backup["backup"], &second_backup["events"], &second_backup["new_events"]),
        (&2.into(), &620.into(), &100.into())
    );
    assert_eq!(list_packs(&backups).len(), initial_packs.len() + 1);
    assert!(initial_packs.iter().all(|pack| pack.exists()));

    // Simulate a backup that was killed before it finished. The next one reuses the stored data.
    std::fs::remove_file(backups.join("backups/00000002.json")).unwrap();
    assert_eq!(parse_json(&user.run_ok("backup verify backups --json"))["events"], 520);
    let resumed_backup = create_backup(&us_target_args);
    assert_eq!(
        (&resumed_backup["backup"], &resumed_backup["events"], &resumed_backup["new_events"]),
        (&2.into(), &620.into(), &0.into())
    );
    assert_eq!(list_packs(&backups).len(), initial_packs.len() + 1);

    // Restore backup 1 under another stream name, then restore the latest backup to add the remaining events.
    let all_events = read_events(&user, "orders", &us_target_args);
    let restore_command =
        format!("backup restore backups --stream orders --as again --json {us_target_args}");
    let restore_summary = parse_json(&user.run_ok(&format!("{restore_command} --backup 1 --keep-offsets")));
    assert_eq!(restore_summary["published"], 500);
    assert_restored(&orders, &read_events(&user, "again", &us_target_args));
    let restore_plan = parse_json(&user.run_ok(&format!("{restore_command} --dry-run")));
    assert_eq!(restore_plan["streams"][0]["what"], "goes on after 500 events");
    assert_eq!(parse_json(&user.run_ok(&restore_command))["published"], 100);
    assert_restored(&all_events, &read_events(&user, "again", &us_target_args));
    assert_eq!(parse_json(&user.run_ok(&restore_command))["published"], 0);

    // A restore never writes into a stream that has other events.
    let message = user.run_err(&format!("backup restore backups {us_target_args}"));
    assert!(
        message.contains("nothing was changed")
            && message.contains("default/orders: the stream is not empty: it has events"),
        "{message}"
    );
    publish(&user, "again", 0..1, &us_target_args);
    assert!(
        user.run_err(&restore_command).contains("default/again: the stream already contains other events")
    );

    // `--missing-only` skips existing streams and restores the rest.
    user.run_ok(&format!("stream delete carts --tenant shop --yes {us_target_args}"));
    let missing_only_summary =
        parse_json(&user.run_ok(&format!("backup restore backups --missing-only --json {us_target_args}")));
    assert_eq!(
        (&missing_only_summary["streams"], &missing_only_summary["published"]),
        (&1.into(), &20.into()),
        "{missing_only_summary}"
    );
    assert_eq!(missing_only_summary["passed_by"][0]["stream"], "default/orders");

    // Empty the stream as if by mistake, so that a restore can refill it.
    user.run_ok(&format!("stream trim again --before now --yes {us_target_args}"));
    let deadline = Instant::now() + Duration::from_secs(60);
    while [&us_target_args, &eu]
        .iter()
        .any(|target_args| !read_events(&user, "again", target_args).is_empty())
    {
        assert!(Instant::now() < deadline, "its events do not go");
        std::thread::sleep(Duration::from_millis(500));
    }
    // If events were deleted before the first backup to a location, the second backup does not report them as missing.
    let create_later_backup =
        || parse_json(&user.run_ok(&format!("backup create later --json {us_target_args}")));
    create_later_backup();
    let second_backup = create_later_backup();
    assert!(second_backup["lacking"].as_array().unwrap().is_empty(), "{second_backup}");
    let message = user.run_err(&format!("{restore_command} --keep-offsets"));
    assert!(message.contains("default/again are not kept: the stream has already had events"), "{message}");
    assert_eq!(parse_json(&user.run_ok(&restore_command))["published"], 600);
    assert_eq!(parse_json(&user.run_ok(&restore_command))["published"], 0, "it is as in the backup");

    // Verification detects a flipped bit.
    let mut bytes = std::fs::read(&initial_packs[0]).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&initial_packs[0], &bytes).unwrap();
    assert!(user.run_err("backup verify backups").contains("the file has changed since it was written"));
    bytes[middle] ^= 1;
    std::fs::write(&initial_packs[0], &bytes).unwrap();
    user.run_ok("backup verify backups");

    // Reject a directory that is not a backup location.
    let message = user.run_err(&format!("backup create data {us_target_args}"));
    assert!(message.contains("it already contains other files, such as"), "{message}");
    assert!(user.run_err("backup verify data").contains("contains no backups"));

    // Pruning deletes old backups. Their packs are deleted only after a new full backup, because incremental backups
    // still need them.
    user.run_ok(&format!("stream delete again --yes {us_target_args}"));
    let run_prune = |options: &str| {
        parse_json(&user.run_ok(&format!("backup prune backups --keep-last 1 --json {options}")))
    };
    let prune_plan = run_prune("--dry-run");
    assert_eq!(
        (&prune_plan["backups"][0]["kept"], &prune_plan["bytes"]),
        (&false.into(), &0.into()),
        "{prune_plan}"
    );
    user.run_ok(&format!("link set us eu --limit 10MiB {cluster}"));
    let full_backup =
        parse_json(&user.run_ok(&format!("backup create backups --full --json {us_target_args}")));
    assert_eq!((&full_backup["backup"], &full_backup["new_events"]), (&3.into(), &620.into()));
    assert_eq!(run_prune("--yes")["removed"], true);
    assert!(initial_packs.iter().all(|pack| !pack.exists()));
    assert_eq!(parse_json(&user.run_ok("backup verify backups --json"))["events"], 620);
    assert!(
        user.run_err("backup verify backups --backup 1").contains("has no backup 1; available backups: 3")
    );
    assert!(user.run_err("backup prune backups").contains("--keep-last"));
    dev_cluster.stop();

    let other_cluster_dir = user.0.path().join("other");
    let dev_cluster = user.start_cluster(&other_cluster_dir, " --secure");
    let cluster = format!("--cluster {}", other_cluster_dir.join("cluster.json").display());
    let other_cluster_eu_args = format!("{cluster} --region eu");
    assert!(
        user.run_err(&format!("backup create backups {other_cluster_eu_args}")).contains("another cluster")
    );
    let message = user.run_err(&format!("backup verify backups --against-cluster {other_cluster_eu_args}"));
    assert!(message.contains("cannot compare"), "{message}");
    let restore_summary =
        parse_json(&user.run_ok(&format!("backup restore backups --json {other_cluster_eu_args}")));
    assert_eq!((&restore_summary["streams"], &restore_summary["published"]), (&2.into(), &620.into()));
    assert_restored(&all_events, &read_events(&user, "orders", &other_cluster_eu_args));
    let stream = parse_json(&user.run_ok(&format!("stream show orders --json {other_cluster_eu_args}")));
    assert!(stream.to_string().contains("team"), "{stream}");
    assert!(user.run_ok(&format!("grant list {cluster}")).contains("service:billing"));
    assert!(user.run_ok(&format!("link list --json {cluster}")).contains("10485760"));
    // The old audit log has survived pruning, and is not part of the new one.
    assert!(user.run_ok("backup audit backups").contains("default/again"));
    assert!(user.run_ok(&format!("audit --restored {cluster}")).contains("default/again"));
    assert!(!user.run_ok(&format!("audit {cluster}")).contains("default/again"));
    dev_cluster.stop();

    // A backup with a newer format version is rejected, regardless of its other contents.
    std::fs::write(backups.join("meridian-backup.json"), r#"{"format":9,"cluster":"x"}"#).unwrap();
    assert!(user.run_err("backup verify backups").contains("format 9"));
}

#[test]
fn verify_names_the_streams_that_it_does_not_compare() {
    let user = TestUser(TempDir::new().unwrap());
    let dev_cluster = user.start_cluster(&user.0.path().join("data"), " --secure");
    let cluster = "--cluster data/cluster.json";
    let us = format!("{cluster} --region us");
    let run_all = |lines: &[&str]| lines.iter().for_each(|line| _ = user.run_ok(&format!("{line} {us}")));
    run_all(&[
        "service-account create auditor",
        "grant create service:auditor viewer default/orders",
        "api-key create service:auditor --file auditor.key",
        "stream create carts --partitions 1 --regions us",
        "stream create orders --partitions 1",
    ]);
    publish(&user, "orders", 0..5, &us);
    run_all(&["verify orders --wait 30s", "backup create backups"]);
    let assert_uncompared = |options: &str, reason: &str, streams: &[&str]| {
        let output =
            user.run(&format!("backup verify backups --against-cluster --json {cluster} --region {options}"));
        let stderr = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{options}: {stderr}");
        let report = parse_json(&String::from_utf8(output.stdout).unwrap());
        let expected: Value =
            streams.iter().map(|stream| json!({ "stream": stream, "reason": reason })).collect();
        assert_eq!(report["not_compared"], expected, "{options}");
        for stream in streams {
            assert_eq!(stderr.matches(&format!("{stream}: not compared")).count(), 1, "{stderr}");
        }
    };
    assert_uncompared("us", "", &[]);
    assert_uncompared("eu", "not_in_region", &["default/carts"]);
    assert_uncompared("us --api-key-file auditor.key", "permission_denied", &["default/carts"]);
    run_all(&["stream trim orders --before now --yes"]);
    assert_uncompared("us", "no_common_events", &["default/orders"]);
    run_all(&["stream delete carts --yes", "stream delete orders --yes", "stream create orders"]);
    assert_uncompared("us", "deleted", &["default/carts", "default/orders"]);
    dev_cluster.stop();
}

#[test]
fn restore_ignores_retention_of_missing_regions() {
    let user = TestUser(TempDir::new().unwrap());
    let dev_cluster = user.start_cluster(&user.0.path().join("data"), "");
    let source = "--cluster data/cluster.json --region us";
    user.run_ok(&format!("stream create orders --retention 7d --region-retention eu=30d {source}"));
    publish(&user, "orders", 0..5, source);
    user.run_ok(&format!("backup create backups {source}"));
    dev_cluster.stop();

    let dir = user.0.path().join("other");
    let dev_cluster = DevCluster::start(&mut user.command("dev --regions us"), &dir, READY_TIMEOUT);
    let target = "--cluster other/cluster.json";
    let restore_command = format!("backup restore backups --stream orders --json {target}");
    for run in ["first", "repeated"] {
        assert_eq!(
            parse_json(&user.run_ok(&restore_command))["retention_commands"]["default/orders"],
            "meridian stream update orders --tenant default --retention 7d",
            "{run} run"
        );
    }
    for (name, retention, is_possible) in [("same", "7d", true), ("shorter", "1d", false)] {
        user.run_ok(&format!("stream create {name} --retention {retention} {target}"));
        let output = user.run(&format!("{restore_command} --as {name} --dry-run"));
        let plan = parse_json(&String::from_utf8_lossy(&output.stdout));
        assert_eq!(plan["possible"], is_possible, "{plan}");
        assert_eq!(output.status.success(), is_possible, "{plan}");
    }
    dev_cluster.stop();
}

#[test]
fn restores_large_event_after_size_limit_is_lowered() {
    const SIZE_LIMIT_LABEL: &str = "kafka.max.message.bytes";
    let user = TestUser(TempDir::new().unwrap());
    let dir = user.0.path().join("data");
    let dev_cluster = user.start_cluster(&dir, " --secure");
    let us_target_args = format!("--cluster {} --region us", dir.join("cluster.json").display());
    user.run_ok(&format!(
        "stream create big --partitions 1 --label {SIZE_LIMIT_LABEL}=5242880 {us_target_args}"
    ));
    let large_value = "x".repeat(3_000_000);
    std::fs::write(user.0.path().join("big.txt"), format!("a\n{large_value}\nb\n{large_value}\nc\n"))
        .unwrap();
    user.run_ok(&format!("publish big --text --file big.txt {us_target_args}"));
    let original_events = read_events(&user, "big", &us_target_args);

    let lower_limit_option = format!("--label {SIZE_LIMIT_LABEL}=2000000");
    for (name, change) in
        [("lowered", lower_limit_option), ("removed", format!("--remove-label {SIZE_LIMIT_LABEL}"))]
    {
        user.run_ok(&format!("stream update big {change} {us_target_args}"));
        user.run_ok(&format!("backup create backups {us_target_args}"));
        let restore_summary = parse_json(
            &user.run_ok(&format!("backup restore backups --stream big --as {name} --json {us_target_args}")),
        );
        assert_eq!(restore_summary["published"], 5, "{restore_summary}");
        assert!(
            read_events(&user, name, &us_target_args).values().eq(original_events.values()),
            "{name} has other events"
        );
        let labels_of = |stream: &str| {
            parse_json(&user.run_ok(&format!("stream show {stream} --json {us_target_args}")))["labels"]
                .clone()
        };
        assert_eq!(labels_of(name), labels_of("big"));
    }
    dev_cluster.stop();
}

#[test]
fn restores_share_group_settings_of_each_tenant() {
    let user = TestUser(TempDir::new().unwrap());
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let start_cluster = |name: &str| {
        let dir = user.0.path().join(name);
        (user.start_cluster(&dir, ""), first_node_endpoint(&dir.join("cluster.json")))
    };
    let admin = |node: &str, tenant: &str| {
        let options = ClientOptions { tenant: TenantName::new(tenant).unwrap(), ..ClientOptions::default() };
        Client::connect(vec![node.to_owned()], options).unwrap().admin()
    };
    let put_settings = |node: &str, tenant: &str, settings: ShareGroupSettings| {
        runtime.block_on(async { admin(node, tenant).put_share_group_settings(settings).await }).unwrap();
    };
    let list_settings = |node: &str, tenant: &str| {
        runtime.block_on(async { admin(node, tenant).list_share_group_settings().await }).unwrap()
    };
    let new_settings = |group: &str, lease_ms: u64, max_tries: u32| ShareGroupSettings {
        group: group.to_owned(),
        lease_ms,
        max_tries,
    };

    let (dev, node) = start_cluster("original");
    user.run_ok(&format!("stream create orders --partitions 1 --endpoint {node}"));
    user.run_ok(&format!("tenant create shop --endpoint {node}"));
    put_settings(&node, "default", new_settings("bills", 2000, 0));
    put_settings(&node, "default", new_settings("mails", 3000, 4));
    // This tenant has no streams.
    put_settings(&node, "shop", new_settings("mails", 0, 7));
    user.run_ok(&format!("backup create backups --endpoint {node}"));
    dev.stop();

    // A restore keeps the settings that a group already has.
    let (dev, node) = start_cluster("replacement");
    put_settings(&node, "default", new_settings("bills", 9000, 0));
    user.run_ok(&format!("backup restore backups --endpoint {node}"));
    assert_eq!(
        list_settings(&node, "default"),
        [new_settings("bills", 9000, 0), new_settings("mails", 3000, 4)]
    );
    assert_eq!(list_settings(&node, "shop"), [new_settings("mails", 0, 7)]);
    dev.stop();
}
