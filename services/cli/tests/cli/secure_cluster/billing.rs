//! End-to-end billing tests on a two-region cluster with one-second windows, from rate card to verified invoice.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::backup::{parse_json, publish};
use super::{DevCluster, TestUser, clock};

/// A rate card that charges one cent per ingress byte, so that even a few events have a non-zero cost.
const RATE_CARD_TOML: &str = r#"currency = "EUR"

[[period]]
from = 2020-01-01

[[period.price]]
meter = "ingress"
unit = "B"
price = 0.01
"#;

/// A development cluster, and a test user who runs commands against it.
struct BillingFixture {
    dev_cluster: DevCluster,
    user: TestUser,
}

impl BillingFixture {
    fn start() -> Self {
        let user = clock::user_on_fake_clock();
        let dev_cluster = user.start_cluster(&user.0.path().join("data"), " --secure");
        // Write the card as UTF-16 with a BOM, as PowerShell's `>` does.
        let utf16 = [0xfeff].into_iter().chain(RATE_CARD_TOML.encode_utf16()).flat_map(u16::to_le_bytes);
        std::fs::write(user.0.path().join("list.toml"), utf16.collect::<Vec<u8>>()).unwrap();
        Self { dev_cluster, user }
    }

    fn with_cluster_option(command_line: &str) -> String {
        format!("{command_line} --cluster data/cluster.json")
    }

    fn run_ok(&self, command_line: &str) -> String {
        self.user.run_ok(&Self::with_cluster_option(command_line))
    }

    fn run_json(&self, command_line: &str) -> Value {
        parse_json(&self.run_ok(&format!("{command_line} --json")))
    }

    /// Asserts that the command exits with `code` and that its stderr contains `expected`.
    fn assert_exit(&self, command_line: &str, code: i32, expected: &str) {
        let output = self.user.run(&Self::with_cluster_option(command_line));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && stderr.contains(expected),
            "{command_line}: {}: {stderr}",
            output.status
        );
    }

    fn wait_for(&self, command_line: &str, condition: impl Fn(&Value) -> bool) -> Value {
        let deadline = Instant::now() + Duration::from_secs(120);
        loop {
            let value = self.run_json(command_line);
            if condition(&value) {
                return value;
            }
            assert!(Instant::now() < deadline, "{command_line}: {value}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Creates organisation acme with two tenants in two teams, and an owner whose key is in `erp.key`.
    fn create_acme_organisation(&self) {
        self.run_ok("billing start --window 1s");
        self.run_ok("rate-card apply list list.toml");
        self.run_ok("tenant create shop");
        self.run_ok("tenant create lab");
        self.run_ok("service-account create erp");
        self.run_ok("api-key create service:erp --file erp.key");
        self.run_ok(
            "org create acme --tenant shop,lab --owner service:erp --rate-card list --label centre=4711 --tenant-label shop:team=web \
             --tenant-label lab:team=data",
        );
    }
}

/// Parses a numeric string as an integer, ignoring its decimal point. For example, the amount `12.34` becomes 1234
/// cents.
fn parse_digits(text: &Value) -> i64 {
    text.as_str().unwrap().replace('.', "").parse().unwrap()
}

#[test]
fn seals_replays_explains_and_corrects_invoice() {
    let fixture = BillingFixture::start();
    fixture.assert_exit("usage", 3, "meridian billing start");
    fixture.create_acme_organisation();
    fixture.assert_exit("billing start --window 10s", 3, "windows of 1s");
    for (tenant, region, events) in [("shop", "us", 0..300), ("lab", "eu", 0..100)] {
        fixture.run_ok(&format!("stream create orders --partitions 2 --tenant {tenant}"));
        publish(
            &fixture.user,
            "orders",
            events,
            &BillingFixture::with_cluster_option(&format!("--tenant {tenant} --region {region}")),
        );
        fixture.run_ok(&format!("verify orders --wait 30s --tenant {tenant}"));
    }
    let now = clock::now_ms();
    let usage =
        fixture.wait_for("usage --by tenant", |usage| usage["sealed_through_ms"].as_u64() > Some(now + 1000));
    let get_tenant_usage = |tenant: &str, meter: &str| {
        parse_digits(
            &usage["rows"].as_array().unwrap().iter().find(|row| row["tenant"] == tenant).unwrap()[meter],
        )
    };
    let (shop, lab) = (get_tenant_usage("shop", "ingress"), get_tenant_usage("lab", "ingress"));
    assert!(shop > lab && lab > 0, "{usage}");
    assert_eq!(
        [get_tenant_usage("shop", "transfer"), get_tenant_usage("lab", "transfer")],
        [shop, lab],
        "the other region has fetched all"
    );
    assert!(fixture.run_ok("usage --by tenant,region").contains("\nshop    us"));

    let cost = fixture.run_json("cost --by team");
    let teams: Vec<_> = cost["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["key"].as_str().unwrap(), parse_digits(&row["amount"])))
        .collect();
    assert_eq!(teams, [("web", shop), ("data", lab)]);
    fixture.run_ok("budget set acme web --amount 1 --label team=web --api-key-file erp.key");
    let budget = fixture.run_json("budget list acme");
    assert_eq!((parse_digits(&budget["spent"]), &budget["reached"]), (shop, &json!(100)));

    let draft = fixture.run_json("invoice preview acme");
    assert_eq!((parse_digits(&draft["total"]), &draft["number"]), (shop + lab, &json!("")));
    let final_draft = fixture.run_json("invoice preview acme --final");
    assert_eq!((&draft["final"], &final_draft["final"]), (&json!(false), &json!(true)));
    assert_eq!((parse_digits(&final_draft["total"]), &final_draft["number"]), (shop + lab, &json!("")));
    fixture.assert_exit("invoice preview acne", 3, "did you mean acme?");
    fixture.assert_exit("invoice replay acme", 2, "is a draft");
    fixture.assert_exit("invoice seal acme --month this", 3, "MONTH_OPEN");
    let seal_command = "invoice seal acme --month this --early";
    assert_eq!(
        fixture.run_json(&format!("{seal_command} --dry-run"))["consequences"][0]["kind"],
        "irreversible"
    );
    let sealed_invoice = &fixture.run_json(seal_command)["sealed"][0];
    assert_eq!(
        [&sealed_invoice["number"], &sealed_invoice["total"]],
        [&json!("INV-000001"), &draft["total"]]
    );
    assert_eq!(fixture.run_json(seal_command)["sealed_before"], json!(["INV-000001"]));

    // Events published after sealing do not affect the replay.
    publish(
        &fixture.user,
        "orders",
        300..310,
        &BillingFixture::with_cluster_option("--tenant shop --region eu"),
    );
    let replay_result = fixture.run_json("invoice replay INV-000001");
    assert_eq!(
        [&replay_result["same"], &replay_result["replayed_digest"]],
        [&json!(true), &sealed_invoice["digest"]]
    );
    assert_eq!(fixture.run_json("invoice replay INV-000001 --region eu")["same"], true);
    let explanation = fixture.run_json("invoice explain inv-1 1 --limit 10000");
    let frames = explanation["frames"].as_array().unwrap();
    assert_eq!(frames.iter().map(|frame| parse_digits(&frame["counted"])).sum::<i64>(), shop + lab);
    let first_page = fixture.run_json("invoice explain INV-000001 1 --limit 1");
    let second_page = fixture.run_json(&format!(
        "invoice explain INV-000001 1 --limit 1 --after {}",
        first_page["after"].as_str().unwrap()
    ));
    assert_eq!([&first_page["frames"][0], &second_page["frames"][0]], [&frames[0], &frames[1]]);

    // An organisation's owner cannot read the usage stream, but gets the same result with `--at-node`.
    fixture.assert_exit("invoice replay INV-000001 --api-key-file erp.key", 3, "--at-node");
    assert_eq!(
        fixture.run_json("invoice replay INV-000001 --at-node --api-key-file erp.key")["replayed_digest"],
        sealed_invoice["digest"]
    );
    assert_eq!(
        fixture.run_json("invoice explain INV-000001 1 --limit 10000 --at-node --api-key-file erp.key"),
        explanation
    );
    fixture.assert_exit(
        "invoice credit INV-000001 --reason mine --api-key-file erp.key",
        3,
        "PERMISSION_DENIED",
    );

    fixture.run_ok("invoice show INV-000001 --out invoice.pdf");
    assert!(std::fs::read(fixture.user.0.path().join("invoice.pdf")).unwrap().starts_with(b"%PDF-"));
    assert!(fixture.run_ok("invoice show acme --format focus").contains("BilledCost"));
    let credit_command = "invoice credit INV-000001 --line 1 --amount 0.50 --reason outage";
    let credit_preview = fixture.run_json(&format!("{credit_command} --dry-run"));
    assert_eq!(credit_preview["consequences"][0]["object"], "invoice INV-000001");
    let credit_note = fixture.run_json(credit_command);
    assert_eq!([&credit_note["number"], &credit_note["total"]], ["CN-000001", "-0.50"]);
    assert_eq!(
        fixture.run_json(credit_command)["number"],
        "CN-000001",
        "the same again gives nothing more back"
    );
    assert_eq!(fixture.run_json("invoice replay CN-000001")["same"], true);
    assert_eq!(fixture.run_ok("invoice list acme --json").lines().count(), 2);
    assert_eq!(fixture.run_json("billing reconcile")["alarms"], 0);

    std::fs::write(fixture.user.0.path().join("dearer.toml"), RATE_CARD_TOML.replace("0.01", "0.02"))
        .unwrap();
    fixture.assert_exit("rate-card apply list dearer.toml", 3, "MONTH_SEALED");
    assert!(fixture.run_ok("audit").contains("SealInvoices"));

    // A backup contains the usage and the invoices, and a cluster restored from it continues the invoice numbering.
    let backup_dir = fixture.user.0.path().join("backups").display().to_string();
    fixture.run_ok(&format!("backup create {backup_dir} --region us"));
    let invoice = fixture.run_json("invoice show INV-000001");
    fixture.dev_cluster.stop();
    let run_backup_command = |command: &str, extra_args: &str| {
        fixture.user.run_ok(&format!("backup {command} {backup_dir} {extra_args}"))
    };
    assert_eq!(parse_json(&run_backup_command("invoice", "INV-000001 --json")), invoice);
    assert_eq!(run_backup_command("invoices", "--json").lines().count(), 2);
    assert_eq!(
        parse_digits(&parse_json(&run_backup_command("usage", "--tenant lab --json"))["rows"][0]["ingress"]),
        lab
    );
    let restored_fixture = BillingFixture::start();
    restored_fixture.assert_exit(
        &format!("backup restore {backup_dir} --region us"),
        0,
        "INV-000002 and CN-000002",
    );
    restored_fixture.assert_exit(
        &format!("backup restore {backup_dir} --region us"),
        0,
        "commitments and credits carry over",
    );
    assert_eq!(restored_fixture.run_json(seal_command)["sealed"][0]["number"], "INV-000002");
    assert_eq!(restored_fixture.run_json("invoice replay INV-000002")["same"], true);
}

#[test]
fn billing_settings_are_updated_exported_and_restored() {
    let fixture = BillingFixture::start();
    fixture.create_acme_organisation();
    assert_eq!(fixture.run_ok("rate-card show list"), RATE_CARD_TOML);
    fixture.assert_exit("rate-card show lits", 3, "did you mean list?");
    fixture.assert_exit("org create acme --tenant shop", 0, "organisation acme already exists");
    fixture.assert_exit("org create acme --label centre=1", 3, "organisation update");
    fixture.assert_exit("org update acme --tenant shpo", 3, "did you mean shop?");
    fixture.assert_exit("budget list acne", 3, "did you mean acme?");
    fixture.run_ok("organization update acme --display-name Acme --tenant-label shop:project=store");
    let acme_description = fixture.run_json("org show acme");
    assert_eq!(
        acme_description["tenants"][1],
        json!({ "name": "shop", "labels": { "project": "store", "team": "web" } })
    );
    assert_eq!(
        [
            &acme_description["rate_card"],
            &acme_description["owners"][0],
            &acme_description["labels"]["centre"]
        ],
        ["list", "service:erp", "4711"]
    );

    fixture.run_ok("quota set --tenant shop --ingress 10MiB --requests 100 --streams 1");
    fixture.run_ok("quota set --tenant shop --requests none");
    let limits = json!({ "ingress_bytes_per_second": 10 << 20, "streams": 1 });
    assert_eq!(fixture.run_json("quota list --region eu")["limits"], limits);
    fixture.run_ok("stream create orders --tenant shop");
    fixture.assert_exit("stream create carts --tenant shop", 3, "QUOTA_USED_UP");
    fixture.run_ok("budget set acme all --amount 99.50 --thresholds 50,100");

    let exported_hcl = fixture.run_ok("export --hcl");
    for id in ["list", "acme", "acme/all", "tenant:shop"] {
        assert!(exported_hcl.contains(&format!("  id = \"{id}\"\n")), "{id}: {exported_hcl}");
    }

    let backup_dir = fixture.user.0.path().join("backups").display().to_string();
    assert_eq!(fixture.run_json(&format!("backup create {backup_dir} --region us"))["lacking"], json!([]));
    fixture.run_ok("quota delete --tenant shop");
    fixture.assert_exit("quota delete --tenant shop", 3, "quota of tenant:shop does not exist");
    fixture.run_ok("budget delete acme all");
    fixture.assert_exit("tenant delete lab", 0, "organisation acme");
    fixture.assert_exit("rate-card delete list", 3, "acme");
    fixture.run_ok("org delete acme");
    fixture.run_ok("org delete acme --ignore-not-found");
    fixture.run_ok("rate-card delete list");
    fixture.dev_cluster.stop();

    let restored_fixture = BillingFixture::start();
    let restore_command = format!("backup restore {backup_dir} --region us");
    restored_fixture.assert_exit(&restore_command, 0, "restarts at INV-000001");
    let restored_organisation = restored_fixture.run_json("org show acme");
    for field in ["display_name", "owners", "labels", "tenants", "rate_card"] {
        assert_eq!(restored_organisation[field], acme_description[field], "{field}");
    }
    assert_eq!(restored_fixture.run_ok("rate-card show list"), RATE_CARD_TOML);
    assert_eq!(restored_fixture.run_json("quota list")["limits"], limits);
    assert_eq!(restored_fixture.run_json("budget list")["thresholds"], json!([50, 100]));
    assert_eq!(restored_fixture.run_json("billing status")["window_ms"], 1000);
    // A restore leaves existing quotas unchanged.
    restored_fixture.run_ok("quota set --tenant shop --streams 5");
    assert_eq!(restored_fixture.run_json(&restore_command)["terms"]["quotas"], 0);
    assert_eq!(restored_fixture.run_json("quota list")["limits"]["streams"], 5);
}

#[test]
fn checks_rate_card_without_cluster() {
    let user = TestUser(TempDir::new().unwrap());
    std::fs::write(
        user.0.path().join("list.toml"),
        format!("\u{feff}{}", RATE_CARD_TOML.replace('\n', "\r\n")),
    )
    .unwrap();
    std::fs::write(user.0.path().join("bad.toml"), RATE_CARD_TOML.replace("currency = \"EUR\"", "")).unwrap();
    assert_eq!(user.run_ok("rate-card check list.toml"), "list.toml: valid rate card in EUR\n");
    let output = user.run("rate-card check bad.toml nowhere.toml list.toml");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(
        stderr.contains("bad.toml: ") && stderr.contains("currency") && stderr.contains("nowhere.toml: "),
        "{stderr}"
    );
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("list.toml: "), "each file is checked");
}
