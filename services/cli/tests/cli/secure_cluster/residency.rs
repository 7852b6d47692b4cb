//! Tests of the commands for restricted streams and tenants, including backups.

use serde_json::{Value, json};
use tempfile::TempDir;

use super::TestUser;
use super::groups::wait_until;

#[test]
fn restrictions_are_shown_verified_and_restored() {
    let user = TestUser(TempDir::new().unwrap());
    let dir = user.0.path().join("data");
    let _cluster = user.start_cluster(&dir, "");
    let on_cluster = |line: &str| format!("{line} --cluster {}", dir.join("cluster.json").display());
    let (run_ok, run_err) = (|line| user.run_ok(&on_cluster(line)), |line| user.run_err(&on_cluster(line)));
    let run_json = |line| serde_json::from_str::<Value>(&run_ok(line)).unwrap();

    assert!(run_err("stream create orders --regions mars").contains("the regions are: us, eu"));
    let created = run_ok("stream create orders --partitions 1 --regions eu --priority high");
    assert!(created.contains("regions:     eu\npriority:    high\n"), "{created}");
    let listed = run_ok("stream list");
    assert!(listed.contains(" ID  REGIONS\n") && listed.contains("  eu\n"), "{listed}");
    assert_eq!(run_ok("tenant create shop --regions eu --lock-regions --dry-run"), "");
    // The last of its calls is refused, because the cluster has no witness.
    assert!(!run_err("tenant create shop --survive region --dry-run").contains("created tenant"));
    assert!(!run_ok("tenant list").contains("shop"));
    run_ok("tenant create shop --regions eu --lock-regions");
    assert!(run_ok("tenant list").contains("shop\teu\tRegions: locked\n"));
    let refused = user.run(&on_cluster("tenant update shop --all-regions --dry-run --json"));
    assert_eq!(refused.status.code(), Some(3));
    assert!(serde_json::from_slice::<Value>(&refused.stdout).unwrap()["refusal"].is_string());
    let widening = run_ok("tenant update shop --unlock-regions --regions us,eu --dry-run");
    assert!(widening.contains("tenant shop will be copied to us\n"), "{widening}");
    let widening = run_json("stream update orders --regions us,eu --dry-run --json");
    assert_eq!(widening["consequences"][0]["kind"], "data_leaves_region");
    run_ok("tenant update shop --unlock-regions");
    assert!(run_ok("tenant list").contains("shop\teu\n"));
    assert!(run_ok("tenant update default --regions eu --dry-run").contains("will be erased in us"));
    assert!(run_err("tenant create default --regions eu").contains("already has streams"));
    run_ok("stream create carts --partitions 1 --tenant shop");
    user.publish_via_stdin("1", &on_cluster("publish orders --file - --region eu"));
    user.publish_via_stdin("2", &on_cluster("publish carts --file - --tenant shop --region eu"));
    assert!(run_err("consume orders --until-caught-up --region us").contains("restricted to eu"));
    let verified = run_ok("verify orders --wait 30s");
    assert!(verified.contains("region us must not store the stream, and holds none of it"), "{verified}");
    run_ok("stream explain orders");
    run_ok("group list --tenant shop");

    // The dead-letter stream's name sorts before that of its queue's stream.
    run_ok("queue create orders mails --dead-letters failures --region eu");
    std::fs::write(user.0.path().join("reject.sh"), "cat > /dev/null; exit 65").unwrap();
    user.run_ok(&format!("{} -- sh reject.sh", on_cluster("queue work orders mails --limit 1 --region eu")));
    wait_until("the dead-letter stream exists", || {
        user.run(&on_cluster("stream show failures --region eu")).status.success()
    });
    run_ok("consume failures --limit 1 --region eu");

    let us_backup = run_json("backup create us-backups --region us --json");
    assert_eq!(us_backup["events"], 0);
    assert!(
        us_backup["lacking"].to_string().contains("shop/carts: the stream is restricted to eu"),
        "{us_backup}"
    );
    assert_eq!(run_json("backup create eu-backups --region eu --json")["events"], 3);
    run_ok("stream delete failures --yes");
    run_ok("stream delete orders --yes");
    run_ok("stream delete carts --tenant shop --region eu --yes");
    run_ok("tenant delete shop");
    assert!(run_err("backup restore eu-backups --region us").contains("restricted to eu"));
    assert!(
        run_err("backup restore eu-backups --stream failures --region eu").contains("restore orders first")
    );
    assert_eq!(run_json("backup restore eu-backups --region eu --json")["published"], 3);
    for line in
        ["stream show orders --region eu --json", "stream show carts --tenant shop --region eu --json"]
    {
        assert_eq!(run_json(line)["regions"], json!({ "eu": "active" }), "{line}");
    }

    let report = run_json("verify orders --wait 30s --json");
    assert_eq!(report["events"], 1);
    assert_eq!(report["excluded_regions"], json!([{ "region": "us", "status": "empty" }]));
    let widened = run_json("stream update orders --regions us,eu --region eu --wait --json");
    assert_eq!(widened["regions"], json!({ "us": "active", "eu": "active" }));
    assert_eq!(run_json("stream show failures --region eu --json")["regions"], widened["regions"]);
    assert!(run_ok("verify orders --wait 30s").contains("byte-identical in 2 regions"));

    for (line, expects_note) in [
        ("stream create a --region eu", true),
        ("stream create b --region eu --regions eu", false),
        ("stream create c", false),
        ("tenant create lab --region eu", true),
    ] {
        let output = user.run(&on_cluster(line));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{line}: {stderr}");
        assert_eq!(stderr.contains("is stored in all regions"), expects_note, "{line}: {stderr}");
    }
}
