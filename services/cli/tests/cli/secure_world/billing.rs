//! End-to-end billing tests on a two-region cluster with one-second windows, from rate card to verified invoice.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use tempfile::TempDir;

use super::backup::{json, publish};
use super::{User, World, clock};

/// A cent for each byte, so that a few events cost something.
const CARD: &str = r#"currency = "EUR"

[[period]]
from = 2020-01-01

[[period.price]]
meter = "ingress"
unit = "B"
price = 0.01
"#;

/// A user together with the cluster that their commands go to.
struct Operator {
    world: World,
    user: User,
}

impl Operator {
    fn start() -> Self {
        let user = clock::mid_month_user();
        let world = World::start(&user, &user.0.path().join("data"), " --secure");
        // Write the card as UTF-16 with a BOM, as PowerShell's `>` does.
        let wide = [0xfeff].into_iter().chain(CARD.encode_utf16()).flat_map(u16::to_le_bytes);
        std::fs::write(user.0.path().join("list.toml"), wide.collect::<Vec<u8>>()).unwrap();
        Self { world, user }
    }

    fn at(line: &str) -> String {
        format!("{line} --cluster data/cluster.json")
    }

    fn does(&self, line: &str) -> String {
        self.user.does(&Self::at(line))
    }

    fn sees(&self, line: &str) -> Value {
        json(&self.does(&format!("{line} --json")))
    }

    /// Asserts that the command exits with `code` and that its stderr contains `expected`.
    fn hears(&self, line: &str, code: i32, words: &str) {
        let output = self.user.run(&Self::at(line));
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && said.contains(words),
            "{line}: {}: {said}",
            output.status
        );
    }

    fn waits_for(&self, line: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        let give_up = Instant::now() + Duration::from_secs(120);
        loop {
            let seen = self.sees(line);
            if is_so(&seen) {
                return seen;
            }
            assert!(Instant::now() < give_up, "{line}: {seen}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    /// Creates organisation acme with two tenants in two teams, and an owner whose key is in `erp.key`.
    fn makes_acme(&self) {
        self.does("billing start --window 1s");
        self.does("rate-card apply list list.toml");
        self.does("tenant create shop");
        self.does("tenant create lab");
        self.does("service-account create erp");
        self.does("api-key create service:erp --file erp.key");
        self.does(
            "org create acme --tenant shop,lab --owner service:erp --rate-card list --label centre=4711 --tenant-label shop:team=web \
             --tenant-label lab:team=data",
        );
    }
}

/// Parses a numeric string without its decimal point, which gives bytes or cents.
fn number(text: &Value) -> i64 {
    text.as_str().unwrap().replace('.', "").parse().unwrap()
}

#[test]
fn an_invoice_is_sealed_replayed_explained_and_corrected() {
    let operator = Operator::start();
    operator.hears("usage", 3, "meridian billing start");
    operator.makes_acme();
    operator.hears("billing start --window 10s", 3, "windows of 1s");
    for (tenant, region, events) in [("shop", "us", 0..300), ("lab", "eu", 0..100)] {
        operator.does(&format!("stream create orders --partitions 2 --tenant {tenant}"));
        publish(
            &operator.user,
            "orders",
            events,
            &Operator::at(&format!("--tenant {tenant} --region {region}")),
        );
        operator.does(&format!("verify orders --wait 30s --tenant {tenant}"));
    }
    let now = clock::now_ms();
    let usage = operator
        .waits_for("usage --by tenant", |usage| usage["sealed_through_ms"].as_u64() > Some(now + 1000));
    let of = |tenant: &str, meter: &str| {
        number(&usage["rows"].as_array().unwrap().iter().find(|row| row["tenant"] == tenant).unwrap()[meter])
    };
    let (shop, lab) = (of("shop", "ingress"), of("lab", "ingress"));
    assert!(shop > lab && lab > 0, "{usage}");
    assert_eq!(
        [of("shop", "transfer"), of("lab", "transfer")],
        [shop, lab],
        "the other region has fetched all"
    );
    assert!(operator.does("usage --by tenant,region").contains("\nshop    us"));

    let cost = operator.sees("cost --by team");
    let teams: Vec<_> = cost["rows"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| (row["key"].as_str().unwrap(), number(&row["amount"])))
        .collect();
    assert_eq!(teams, [("web", shop), ("data", lab)]);
    operator.does("budget set acme web --amount 1 --label team=web --api-key-file erp.key");
    let budget = operator.sees("budget list acme");
    assert_eq!((number(&budget["spent"]), &budget["reached"]), (shop, &json!(100)));

    let draft = operator.sees("invoice preview acme");
    assert_eq!((number(&draft["total"]), &draft["number"]), (shop + lab, &json!("")));
    let last = operator.sees("invoice preview acme --final");
    assert_eq!((&draft["final"], &last["final"]), (&json!(false), &json!(true)));
    assert_eq!((number(&last["total"]), &last["number"]), (shop + lab, &json!("")));
    operator.hears("invoice preview acne", 3, "did you mean acme?");
    operator.hears("invoice replay acme", 2, "is a draft");
    operator.hears("invoice seal acme --month this", 3, "MONTH_OPEN");
    let seal = "invoice seal acme --month this --early";
    let sealed = &operator.sees(seal)["sealed"][0];
    assert_eq!([&sealed["number"], &sealed["total"]], [&json!("INV-000001"), &draft["total"]]);
    assert_eq!(operator.sees(seal)["sealed_before"], json!(["INV-000001"]));

    // Events published after sealing do not affect the replay.
    publish(&operator.user, "orders", 300..310, &Operator::at("--tenant shop --region eu"));
    let replayed = operator.sees("invoice replay INV-000001");
    assert_eq!([&replayed["same"], &replayed["replayed_digest"]], [&json!(true), &sealed["digest"]]);
    assert_eq!(operator.sees("invoice replay INV-000001 --region eu")["same"], true);
    let explained = operator.sees("invoice explain inv-1 1 --limit 10000");
    let frames = explained["frames"].as_array().unwrap();
    assert_eq!(frames.iter().map(|frame| number(&frame["counted"])).sum::<i64>(), shop + lab);
    let first = operator.sees("invoice explain INV-000001 1 --limit 1");
    let second = operator.sees(&format!(
        "invoice explain INV-000001 1 --limit 1 --after {}",
        first["after"].as_str().unwrap()
    ));
    assert_eq!([&first["frames"][0], &second["frames"][0]], [&frames[0], &frames[1]]);

    // An organisation's owner cannot read the usage stream, but gets the same result with `--at-node`.
    operator.hears("invoice replay INV-000001 --api-key-file erp.key", 3, "--at-node");
    assert_eq!(
        operator.sees("invoice replay INV-000001 --at-node --api-key-file erp.key")["replayed_digest"],
        sealed["digest"]
    );
    assert_eq!(
        operator.sees("invoice explain INV-000001 1 --limit 10000 --at-node --api-key-file erp.key"),
        explained
    );
    operator.hears("invoice credit INV-000001 --reason mine --api-key-file erp.key", 3, "PERMISSION_DENIED");

    operator.does("invoice show INV-000001 --out invoice.pdf");
    assert!(std::fs::read(operator.user.0.path().join("invoice.pdf")).unwrap().starts_with(b"%PDF-"));
    assert!(operator.does("invoice show acme --format focus").contains("BilledCost"));
    let credit = "invoice credit INV-000001 --line 1 --amount 0.50 --reason outage";
    let note = operator.sees(credit);
    assert_eq!([&note["number"], &note["total"]], ["CN-000001", "-0.50"]);
    assert_eq!(operator.sees(credit)["number"], "CN-000001", "the same again gives nothing more back");
    assert_eq!(operator.sees("invoice replay CN-000001")["same"], true);
    assert_eq!(operator.does("invoice list acme --json").lines().count(), 2);
    assert_eq!(operator.sees("billing reconcile")["alarms"], 0);

    std::fs::write(operator.user.0.path().join("dearer.toml"), CARD.replace("0.01", "0.02")).unwrap();
    operator.hears("rate-card apply list dearer.toml", 3, "MONTH_SEALED");
    assert!(operator.does("audit").contains("SealInvoices"));

    // A backup has the usage and the invoices, and a new cluster continues their numbers.
    let backups = operator.user.0.path().join("backups").display().to_string();
    operator.does(&format!("backup create {backups} --region us"));
    let shown = operator.sees("invoice show INV-000001");
    operator.world.end();
    let saved = |command: &str, more: &str| operator.user.does(&format!("backup {command} {backups} {more}"));
    assert_eq!(json(&saved("invoice", "INV-000001 --json")), shown);
    assert_eq!(saved("invoices", "--json").lines().count(), 2);
    assert_eq!(number(&json(&saved("usage", "--tenant lab --json"))["rows"][0]["ingress"]), lab);
    let anew = Operator::start();
    anew.hears(&format!("backup restore {backups} --region us"), 0, "INV-000002 and CN-000002");
    anew.hears(&format!("backup restore {backups} --region us"), 0, "commitments and credits continue");
    assert_eq!(anew.sees(seal)["sealed"][0]["number"], "INV-000002");
    assert_eq!(anew.sees("invoice replay INV-000002")["same"], true);
}

#[test]
fn terms_are_changed_exported_and_come_back_from_a_backup() {
    let operator = Operator::start();
    operator.makes_acme();
    assert_eq!(operator.does("rate-card show list"), CARD);
    operator.hears("rate-card show lits", 3, "did you mean list?");
    operator.hears("org create acme --tenant shop", 0, "organisation acme already exists");
    operator.hears("org create acme --label centre=1", 3, "organisation update");
    operator.hears("org update acme --tenant shpo", 3, "did you mean shop?");
    operator.hears("budget list acne", 3, "did you mean acme?");
    operator.does("organization update acme --display-name Acme --tenant-label shop:project=store");
    let acme = operator.sees("org describe acme");
    assert_eq!(
        acme["tenants"][1],
        json!({ "name": "shop", "labels": { "project": "store", "team": "web" } })
    );
    assert_eq!(
        [&acme["rate_card"], &acme["owners"][0], &acme["labels"]["centre"]],
        ["list", "service:erp", "4711"]
    );

    operator.does("quota set --tenant shop --ingress 10MiB --requests 100 --streams 1");
    operator.does("quota set --tenant shop --requests none");
    let limits = json!({ "ingress_bytes_per_second": 10 << 20, "streams": 1 });
    assert_eq!(operator.sees("quota list --region eu")["limits"], limits);
    operator.does("stream create orders --tenant shop");
    operator.hears("stream create carts --tenant shop", 3, "QUOTA_USED_UP");
    operator.does("budget set acme all --amount 99.50 --thresholds 50,100");

    let exported = operator.does("export --hcl");
    for id in ["list", "acme", "acme/all", "tenant:shop"] {
        assert!(exported.contains(&format!("  id = \"{id}\"\n")), "{id}: {exported}");
    }

    let backups = operator.user.0.path().join("backups").display().to_string();
    assert_eq!(operator.sees(&format!("backup create {backups} --region us"))["lacking"], json!([]));
    operator.does("quota delete --tenant shop");
    operator.hears("quota delete --tenant shop", 3, "quota of tenant:shop does not exist");
    operator.does("budget delete acme all");
    operator.hears("tenant delete lab", 0, "organisation acme");
    operator.hears("rate-card delete list", 3, "acme");
    operator.does("org delete acme");
    operator.does("org delete acme --ignore-not-found");
    operator.does("rate-card delete list");
    operator.world.end();

    let anew = Operator::start();
    let restore = format!("backup restore {backups} --region us");
    anew.hears(&restore, 0, "restarts at INV-000001");
    let back = anew.sees("org describe acme");
    for field in ["display_name", "owners", "labels", "tenants", "rate_card"] {
        assert_eq!(back[field], acme[field], "{field}");
    }
    assert_eq!(anew.does("rate-card show list"), CARD);
    assert_eq!(anew.sees("quota list")["limits"], limits);
    assert_eq!(anew.sees("budget list")["thresholds"], json!([50, 100]));
    assert_eq!(anew.sees("billing status")["window_ms"], 1000);
    // A restore leaves existing quotas unchanged.
    anew.does("quota set --tenant shop --streams 5");
    assert_eq!(anew.sees(&restore)["terms"]["quotas"], 0);
    assert_eq!(anew.sees("quota list")["limits"]["streams"], 5);
}

#[test]
fn a_rate_card_is_checked_without_a_cluster() {
    let user = User(TempDir::new().unwrap());
    std::fs::write(user.0.path().join("list.toml"), format!("\u{feff}{}", CARD.replace('\n', "\r\n")))
        .unwrap();
    std::fs::write(user.0.path().join("bad.toml"), CARD.replace("currency = \"EUR\"", "")).unwrap();
    assert_eq!(user.does("rate-card check list.toml"), "list.toml: valid rate card in EUR\n");
    let output = user.run("rate-card check bad.toml nowhere.toml list.toml");
    let said = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(
        said.contains("bad.toml: ") && said.contains("currency") && said.contains("nowhere.toml: "),
        "{said}"
    );
    assert!(String::from_utf8_lossy(&output.stdout).starts_with("list.toml: "), "each file is looked at");
}
