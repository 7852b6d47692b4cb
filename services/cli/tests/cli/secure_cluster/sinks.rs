//! Tests `meridian sink` on a secure cluster: a webhook receives both regions' usage, matching the cluster's totals,
//! and an invoice.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_files::FileReadAccess;
use parking_lot::Mutex;
use serde_json::Value;

use super::backup::{parse_json, publish};
use super::clock;

const RATE_CARD_TOML: &str = "currency = 'EUR'\n[[period]]\nfrom = 2020-01-01\n[[period.price]]\nmeter = 'ingress'\nunit = 'B'\nprice = 0.01\n";

#[derive(Default)]
struct WebhookState {
    is_down: bool,
    events: BTreeMap<String, Value>,
    duplicate_count: usize,
}

fn handle_request(mut stream: &TcpStream, webhook: &Mutex<WebhookState>) {
    let mut reader = BufReader::new(stream);
    let header_lines: Vec<String> =
        reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let Some(length) = header_lines.iter().find_map(|line| line.strip_prefix("content-length: ")) else {
        return;
    };
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    let mut webhook = webhook.lock();
    if !webhook.is_down {
        for event in serde_json::from_slice::<Vec<Value>>(&body).unwrap() {
            let previous_event = webhook.events.insert(event["id"].as_str().unwrap().to_owned(), event);
            webhook.duplicate_count += usize::from(previous_event.is_some());
        }
    }
    let status = if webhook.is_down { "503 Service Unavailable" } else { "200 OK" };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
}

#[test]
fn webhook_receives_usage_and_invoice() {
    let user = clock::user_on_fake_clock();
    let dev_cluster = user.start_cluster(&user.0.path().join("data"), " --secure");
    let add_cluster_flag = |line: &str| format!("{line} --cluster data/cluster.json");
    let run_ok = |line: &str| user.run_ok(&add_cluster_flag(line));
    let webhook = Arc::new(Mutex::new(WebhookState::default()));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sinks_toml = format!(
        "[[sink]]\nname = 'erp'\nkind = 'webhook'\nurl = 'http://{}'\nsecret_file = 'erp.secret'\nbatch = 100\n",
        listener.local_addr().unwrap()
    );
    let server_state = webhook.clone();
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|stream| handle_request(&stream, &server_state))
    });
    let secret = format!("whsec_{}", "a".repeat(32));
    for (name, text) in
        [("sinks.toml", sinks_toml.as_str()), ("erp.secret", &secret), ("list.toml", RATE_CARD_TOML)]
    {
        meridian_files::replace_file_atomically(
            &user.0.path().join(name),
            text.as_bytes(),
            FileReadAccess::Owner,
        )
        .unwrap();
    }
    assert!(
        user.run_err(&add_cluster_flag("sink check --config sinks.toml")).contains("meridian billing start")
    );

    for line in [
        "billing start --window 1s",
        "rate-card apply list list.toml",
        "tenant create shop",
        "org create acme --tenant shop --rate-card list",
        "stream create orders --tenant shop",
        "service-account create sinks",
        "api-key create service:sinks --file sinks.key",
    ] {
        run_ok(line);
    }
    let grant_command = "grant create service:sinks auditor system/usage";
    let error =
        user.run_err(&add_cluster_flag("sink run --once --config sinks.toml --api-key-file sinks.key"));
    assert!(error.contains(grant_command), "{error}");
    run_ok(grant_command);
    for region in ["us", "eu"] {
        publish(&user, "orders", 0..100, &add_cluster_flag(&format!("--tenant shop --region {region}")));
    }
    let now = clock::now_ms();
    let deadline = Instant::now() + Duration::from_secs(120);
    let usage = loop {
        let usage = parse_json(&run_ok("usage --by tenant --json"));
        if usage["sealed_through_ms"].as_u64() > Some(now + 2000) {
            break usage;
        }
        assert!(Instant::now() < deadline, "{usage}");
        std::thread::sleep(Duration::from_millis(200));
    };
    run_ok("invoice seal acme --month this --early --yes");

    let sink_command =
        |line: &str| add_cluster_flag(&format!("sink {line} --config sinks.toml --api-key-file sinks.key"));
    assert!(user.run_ok(&sink_command("check")).contains("accepted a signed event"));
    webhook.lock().is_down = true;
    let failed_run = user.run(&sink_command("run --once --timeout 3s"));
    assert_eq!(failed_run.status.code(), Some(4), "{}", String::from_utf8_lossy(&failed_run.stderr));
    let status = user.run(&sink_command("status"));
    assert!(
        status.status.code() == Some(1)
            && String::from_utf8_lossy(&status.stdout).contains("erp has been failing since")
    );
    webhook.lock().is_down = false;
    // The invoice reaches the usage stream shortly after it is sealed.
    while !webhook.lock().events.values().any(|event| event["data"]["number"] == "INV-000001") {
        assert!(Instant::now() < deadline + Duration::from_secs(60), "no invoice comes");
        user.run_ok(&sink_command("run --once"));
    }
    user.run_ok(&sink_command("run --once"));
    let status = parse_json(&user.run_ok(&sink_command("status --json")));

    let webhook = webhook.lock();
    let ingress_records =
        webhook.events.values().map(|event| &event["data"]).filter(|data| data["meter"] == "ingress");
    let ingress_bytes: i64 =
        ingress_records.map(|data| data["quantity"].as_str().unwrap().parse::<i64>().unwrap()).sum();
    let shop_usage = usage["rows"].as_array().unwrap().iter().find(|row| row["tenant"] == "shop").unwrap();
    assert!(
        ingress_bytes > 0 && shop_usage["ingress"].as_str() == Some(&ingress_bytes.to_string()),
        "{ingress_bytes}: {usage}"
    );
    assert_eq!(
        (webhook.duplicate_count, &status["sinks"][0]["sent"]),
        (0, &Value::from(webhook.events.len() - 1))
    );
    dev_cluster.stop();
}
