//! Tests the commands of tiered storage: the settings, key rotation, fills and backups.

use tempfile::TempDir;

use super::TestUser;
use super::backup::parse_json;
use super::groups::wait_until;

#[test]
fn tiers_rotates_fills_and_restores_a_stream() {
    let user = TestUser(TempDir::new().unwrap());
    let _dev = user.start_cluster(&user.0.path().join("data"), " --secure");
    let in_us = |line: &str| format!("{line} --cluster data/cluster.json --region us");
    let (run, fail) = (|line: &str| user.run_ok(&in_us(line)), |line: &str| user.run_err(&in_us(line)));
    let tiering = |stream: &str| parse_json(&run(&format!("stream show {stream} --json")))["tiering"].take();

    assert!(fail("stream create orders --retention 1h --local-retention 2h").contains("exceeds"));
    run("stream create orders --partitions 1 --local-retention 1s");
    user.publish_via_stdin("1", &in_us("publish orders --file -"));
    wait_until("the event is evicted", || {
        parse_json(&run("stream retention orders --json"))[0]["lanes"][0]["tiered"]["local_first"] == 1
    });
    assert_eq!(tiering("orders")["regions"][0]["events"], 1);

    run("tenant rotate-key default --dry-run");
    assert!(!run("tenant keys default").contains("rotating"));
    assert!(run("tenant rotate-key default --wait").contains("us: version 2"));
    assert!(fail("tenant rotate-key ghost").contains("TENANT_NOT_FOUND"));

    assert!(run("stream fill orders --accept-loss --dry-run --json").contains("permanently lose"));
    assert!(tiering("orders")["regions"][0]["fill"].is_null());
    assert!(fail("stream fill orders --into mars").contains("choose from us, eu"));
    assert_eq!(run("stream fill orders --wait"), "us: fill finished: 0 events copied\n");

    run("backup create backups");
    run("backup restore backups --stream orders --as copy");
    assert_eq!(tiering("copy")["local_retention_ms"], 1000);
    run("stream update orders --no-tiering");
    assert!(run("stream update orders --log-compaction on --json").contains("has no effect"));
    assert_eq!(tiering("orders")["enabled"], false);
    for stream in ["orders", "copy"] {
        assert_eq!(run(&format!("consume {stream} --until-caught-up")), "1\n");
    }
}
