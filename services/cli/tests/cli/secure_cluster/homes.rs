//! Tests of the commands for home streams and Kafka defaults.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::TestUser;

#[test]
fn homes_are_created_moved_and_failed_over() {
    let user = TestUser(TempDir::new().unwrap());
    let dir = user.0.path().join("data");
    let _cluster = user.start_cluster(&dir, "");
    let on_cluster = |line: &str| format!("{line} --cluster {}", dir.join("cluster.json").display());
    let (run_ok, run_err) = (|line| user.run_ok(&on_cluster(line)), |line| user.run_err(&on_cluster(line)));
    let run_json = |line| serde_json::from_str::<Value>(&run_ok(line)).unwrap();

    let created = user.run(&on_cluster("stream create orders --partitions 1 --home us"));
    let stderr = String::from_utf8_lossy(&created.stderr);
    assert!(created.status.success() && stderr.contains("two regions and no witness"), "{stderr}");
    assert!(run_err("stream update orders --automatic-failover").contains("needs 3 regions or witnesses"));
    assert_eq!(run_json("stream update orders --partitions 2 --json")["home"]["region"], "us");
    let home = &run_json("stream move orders --to eu --json")["home"];
    assert_eq!((&home["region"], &home["segments"][0]["kind"]), (&json!("eu"), &json!("planned")));
    assert!(run_ok("stream list --region eu").contains("  HOME\n"));

    run_ok("stream create carts --partitions 1 --home eu --regions eu");
    run_ok("group create carts billing --scope global --region eu");
    let preview = user.run(&on_cluster("region failover eu --to us --dry-run"));
    let stdout = String::from_utf8_lossy(&preview.stdout);
    assert_eq!(preview.status.code(), Some(3), "{stdout}");
    assert!(stdout.contains("default/carts   cannot be moved"), "{stdout}");
    assert!(stdout.contains("the home of stream carts stays in region eu"), "{stdout}");
    run_ok("stream delete carts --yes --region eu");
    let report = run_json("region failover eu --to us --json");
    assert_eq!((&report["forced"], &report["moved"]), (&json!(false), &json!(1)));
    assert!(run_ok("stream show orders --region us").contains("home:        us (term "));
    let transfer = &run_json("region failback eu --dry-run --json")["transfers"][0];
    assert_eq!((&transfer["from"], &transfer["moved"]), (&json!("us"), &json!(1)));
    assert!(run_ok("region failback us --yes").starts_with("No home, group or queue has to return"));

    run_ok("tenant create shop");
    run_ok("tenant update shop --kafka-topics home");
    run_ok("tenant update shop --kafka-groups global");
    assert!(run_ok("tenant list").contains("shop\tall\tKafka: home topics and global groups\n"));
    let exported = run_ok("export --hcl --region us");
    assert!(
        exported.contains("home_region = \"us\"") && exported.contains("kafka_global_groups = true"),
        "{exported}"
    );
}
