//! Tests that `backup restore` and `import kafka` copy schemas to another cluster with their ids.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::backup::parse_json;
use super::groups::{MemberProcess, wait_until};
use super::{DevCluster, TestUser};

const OLD: &str = "--cluster old/cluster.json --region us";
const NEW: &str = "--cluster new/cluster.json --region us";
const FIRST_ORDER: &str = r#"{"id":1,"total":{"cents":250}}"#;

/// Writes the schema files, and starts the cluster `old` with a stream `orders` that has one event. Its subject has a
/// reference, a soft-deleted version and its own settings.
fn start_old_cluster(extra_args: &str) -> (TestUser, DevCluster) {
    let user = TestUser(TempDir::new().unwrap());
    let record = |name: &str, fields: Value| json!({"type": "record", "name": name, "fields": fields});
    let (id, total) = (json!({"name": "id", "type": "long"}), json!({"name": "total", "type": "Money"}));
    let note = json!({"name": "note", "type": "string", "default": ""});
    for (file, schema) in [
        ("money.avsc", record("Money", json!([{"name": "cents", "type": "int"}]))),
        ("order-1.avsc", record("Order", json!([id, total]))),
        ("order-2.avsc", record("Order", json!([id, total, note]))),
        ("click.json", json!({"type": "object", "properties": {"x": {"type": "integer"}}})),
        ("text.avsc", json!("string")),
    ] {
        std::fs::write(user.0.path().join(file), schema.to_string()).unwrap();
    }
    std::fs::write(user.0.path().join("ping.proto"), "syntax = \"proto3\";\nmessage Ping {}\n").unwrap();
    let cluster = user.start_cluster(&user.0.path().join("old"), extra_args);
    let run = |line: &str| user.run_ok(&format!("{line} {OLD}"));
    run("stream create orders --partitions 1");
    run("schema register shop/money money.avsc");
    run("schema register clicks-value click.json");
    run("schema register :.staging:pings-value ping.proto");
    run("schema register orders-value order-1.avsc --reference Money=shop/money");
    user.publish_via_stdin(FIRST_ORDER, &format!("publish orders --subject orders-value {OLD}"));
    run("schema register orders-value order-2.avsc --reference Money=shop/money");
    run("schema delete orders-value --version 1");
    run("schema config orders-value --compatibility full-transitive");
    (user, cluster)
}

/// Returns the versions of each subject, with their ids, and the subject's settings.
fn describe_registry(user: &TestUser, target: &str) -> Vec<String> {
    let subjects = ["shop/money", "clicks-value", ":.staging:pings-value", "orders-value"];
    let commands =
        subjects.into_iter().flat_map(|name| [format!("list {name} --deleted"), format!("config {name}")]);
    commands.map(|command| user.run_ok(&format!("schema {command} --json {target}"))).collect()
}

fn without_times(registry: &[String]) -> Vec<Value> {
    let mut entries: Vec<Value> = registry.iter().flat_map(|output| output.lines()).map(parse_json).collect();
    for entry in &mut entries {
        entry.as_object_mut().unwrap().remove("registered_at_ms");
    }
    entries
}

fn consume(user: &TestUser, arguments: &str) -> Vec<String> {
    user.run_ok(&format!("consume {arguments} --until-latest {NEW}")).lines().map(str::to_owned).collect()
}

#[test]
fn restore_keeps_schemas_ids_and_contracts() {
    let (user, old_cluster) = start_old_cluster("");
    let json_of = |line: &str, target: &str| parse_json(&user.run_ok(&format!("{line} --json {target}")));
    // The contract would reject the stored event, whose version is soft-deleted.
    let contract = json_of("schema contract orders --owner checkout --value-enforcement payload", OLD);
    json_of("schema config --mode read-only", OLD);
    assert_eq!(json_of("backup create backups", OLD)["schemas"], 5);
    let registry = describe_registry(&user, OLD);
    old_cluster.stop();

    let _new_cluster = user.start_cluster(&user.0.path().join("new"), "");
    json_of("schema register other text.avsc", NEW);
    let error = user.run_err(&format!("backup restore backups {NEW}"));
    assert!(
        error.contains("uses id 1 for a different schema") && error.contains("--skip-schemas"),
        "{error}"
    );
    assert!(!user.run_ok(&format!("stream list {NEW}")).contains("orders"));
    let restore_one = "backup restore backups --stream orders --as";
    let error = user.run_err(&format!("{restore_one} bare --skip-schemas --check-schema-ids {NEW}"));
    assert!(error.contains("wrong schema") && error.contains("nothing was changed"), "{error}");
    let bare = json_of(&format!("{restore_one} bare --skip-schemas"), NEW);
    assert!(bare["schemas"] == 0 && bare["schema_risks"][0].is_string(), "{bare}");
    json_of("schema delete other", NEW);
    json_of("schema delete other --permanent --force", NEW);

    // One stream brings only the schemas that it needs, and keeps its subject under a new name.
    assert_eq!(json_of(&format!("{restore_one} copy"), NEW)["schemas"], 3);
    assert_eq!(json_of("schema contract copy", NEW)["value_subject"], "orders-value");
    assert_eq!(consume(&user, "copy"), [FIRST_ORDER]);

    assert_eq!(json_of("backup restore backups", NEW)["schemas"], 2);
    assert_eq!(describe_registry(&user, NEW), registry);
    assert_eq!(json_of("schema contract orders", NEW), contract);
    assert_eq!(consume(&user, "orders"), [FIRST_ORDER]);
    assert!(user.run_err(&format!("publish orders --raw --file text.avsc {NEW}")).contains("schema id"));
    assert_eq!(json_of("backup restore backups", NEW)["schemas"], 0);

    json_of("schema config --reset", NEW);
    assert_eq!(json_of("schema register other text.avsc", NEW)["id"], 5, "restored ids are not reused");
}

#[test]
fn restore_shifts_schema_ids_that_are_taken() {
    let (user, old_cluster) = start_old_cluster("");
    user.run_ok(&format!("backup create backups {OLD}"));
    old_cluster.stop();

    let _new_cluster = user.start_cluster(&user.0.path().join("new"), "");
    user.run_ok(&format!("schema register other text.avsc {NEW}"));
    for (name, flag) in [("exact", "--keep-offsets"), ("merged", "--merge")] {
        let restore = format!(
            "backup restore backups --stream orders --as {name} {flag} --json {NEW} --shift-schema-ids"
        );
        for published in [1, 0] {
            assert_eq!(parse_json(&user.run_ok(&format!("{restore} 100")))["published"], published);
        }
        assert_eq!(consume(&user, name), [FIRST_ORDER]);
        assert!(user.run_err(&format!("{restore} 200")).contains("nothing was changed"));
    }
}

#[test]
fn restore_follows_apply() {
    let (user, old_cluster) = start_old_cluster("");
    user.run_ok(&format!("schema contract orders --value-enforcement payload {OLD}"));
    user.run_ok(&format!("backup create backups {OLD}"));
    let files = user.run_ok(&format!("export --yaml {OLD}"));
    std::fs::write(user.0.path().join("bus.yaml"), files).unwrap();
    let registry = describe_registry(&user, OLD);
    old_cluster.stop();

    // The files have only the latest version of `orders-value`, which gets the id of the event's older version.
    let _new_cluster = user.start_cluster(&user.0.path().join("new"), "");
    let run = |line: &str| user.run_ok(&format!("{line} {NEW}"));
    run("apply -f bus.yaml");
    let contract = run("schema contract orders --json");
    let error = user.run_err(&format!("backup restore backups {NEW}"));
    assert!(error.contains("for a different schema"), "{error}");
    assert!(consume(&user, "orders").is_empty());
    for line in error.lines().filter(|line| line.starts_with("meridian schema delete")) {
        run(line.trim_start_matches("meridian "));
    }

    // The contract would reject the event, whose version is soft-deleted.
    run("backup restore backups");
    assert_eq!(consume(&user, "orders"), [FIRST_ORDER]);
    // The versions that `apply` registered keep their own registration times.
    assert_eq!(without_times(&describe_registry(&user, NEW)), without_times(&registry));
    assert_eq!(run("schema contract orders --json"), contract);
    run("diff -f bus.yaml");

    // `apply` leaves the contract of an interrupted restore alone, and the next restore enforces it again.
    let mut suspend = user.command(&format!("schema contract orders --report-only {NEW} --description"));
    assert!(suspend.arg(" (suspended by backup restore)").output().unwrap().status.success());
    assert!(user.run_err(&format!("apply -f bus.yaml {NEW}")).contains("a backup is being restored"));
    run("backup restore backups");
    assert_eq!(run("schema contract orders --json"), contract);
}

#[test]
fn import_copies_a_registry_and_follows_new_versions() {
    let (user, _old_cluster) = start_old_cluster(" --secure --kafka");
    let home = user.0.path();
    let _new_cluster = user.start_cluster(&home.join("new"), "");
    let read_file = |file: &str| std::fs::read_to_string(home.join(file)).unwrap();
    let cluster_file = parse_json(&read_file("old/cluster.json"));
    let regions = cluster_file["regions"].as_array().unwrap();
    let node = &regions.iter().find(|region| region["name"] == "us").unwrap()["nodes"][0];
    let (broker, url) = (node["kafka"].as_str().unwrap(), node["schema_registry"].as_str().unwrap());
    let key = read_file("old/owner.key").trim().to_owned();
    for (file, registry_password) in [("good", key.as_str()), ("bad", "not-this-one")] {
        let properties = format!(
            "security.protocol=SASL_SSL\nssl.ca.location=old/pki/ca.crt\nsasl.mechanism=PLAIN\nsasl.username=ada\n\
             sasl.password={key}\nschema.registry.ssl.ca.location=old/pki/ca.crt\n\
             basic.auth.user.info=ada:{registry_password}\n"
        );
        std::fs::write(home.join(file), properties).unwrap();
    }
    let import = |arguments: &str| {
        format!("import kafka --bootstrap-server {broker} --schema-registry {url} --json {NEW} {arguments}")
    };

    let error = user.run_err(&import("--command-config bad"));
    assert!(error.contains("basic.auth.user.info") && !error.contains("not-this-one"), "{error}");
    user.run_ok(&format!("tenant create shop {NEW}"));
    user.run_ok(&format!("schema register other text.avsc --tenant shop {NEW}"));
    let error = user.run_err(&import("--command-config good --tenant shop --until-caught-up"));
    assert!(error.contains("uses id 1 for a different schema") && error.contains("--tenant"), "{error}");
    assert!(!user.run_ok(&format!("stream list --tenant shop {NEW}")).contains("orders"));

    let error = user.run_err(&import("--command-config good --dry-run --exclude-subjects shop/.*"));
    assert!(error.contains("references the excluded subject"), "{error}");

    let planned_count = |arguments: &str| {
        let plan = user.run_ok(&import(&format!("--command-config good --dry-run{arguments}")));
        parse_json(&plan)["schemas"].clone()
    };
    assert_eq!(planned_count(" --exclude-subjects clicks-.*"), 4);
    assert_eq!(planned_count(""), 5);

    let running_import = MemberProcess::start(&user, "progress", &import("--command-config good"));
    wait_until("the first event is copied", || read_file("progress").contains("\"copied\":1"));
    assert_eq!(describe_registry(&user, NEW), describe_registry(&user, OLD));

    // A version that is registered during the import is copied before the first event that uses it.
    user.run_ok(&format!("schema register texts text.avsc {OLD}"));
    user.publish_via_stdin(r#""late""#, &format!("publish orders --subject texts {OLD}"));
    wait_until("the second event is copied", || read_file("progress").contains("\"copied\":2"));
    assert_eq!(consume(&user, "orders"), [FIRST_ORDER, r#""late""#]);
    drop(running_import);
    assert_eq!(planned_count(""), 0);
}
