//! Tests `meridian sink` on a secure cluster: a webhook receives both regions' usage, matching the cluster's totals,
//! and an invoice.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use meridian_files::Readers;
use parking_lot::Mutex;
use serde_json::Value;

use super::backup::{json, publish};
use super::{World, clock};

const CARD: &str = "currency = 'EUR'\n[[period]]\nfrom = 2020-01-01\n[[period.price]]\nmeter = 'ingress'\nunit = 'B'\nprice = 0.01\n";

#[derive(Default)]
struct Hook {
    is_down: bool,
    events: BTreeMap<String, Value>,
    doubles: usize,
}

fn answer(mut stream: &TcpStream, hook: &Mutex<Hook>) {
    let mut reader = BufReader::new(stream);
    let head: Vec<String> =
        reader.by_ref().lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
    let Some(length) = head.iter().find_map(|line| line.strip_prefix("content-length: ")) else { return };
    let mut body = vec![0; length.parse().unwrap()];
    reader.read_exact(&mut body).unwrap();
    let mut hook = hook.lock();
    if !hook.is_down {
        for event in serde_json::from_slice::<Vec<Value>>(&body).unwrap() {
            let before = hook.events.insert(event["id"].as_str().unwrap().to_owned(), event);
            hook.doubles += usize::from(before.is_some());
        }
    }
    let status = if hook.is_down { "503 Service Unavailable" } else { "200 OK" };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n").unwrap();
}

#[test]
fn a_webhook_gets_what_was_used_and_billed() {
    let user = clock::mid_month_user();
    let world = World::start(&user, &user.0.path().join("data"), " --secure");
    let at = |line: &str| format!("{line} --cluster data/cluster.json");
    let does = |line: &str| user.does(&at(line));
    let hook = Arc::new(Mutex::new(Hook::default()));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let sinks = format!(
        "[[sink]]\nname = 'erp'\nkind = 'webhook'\nurl = 'http://{}'\nsecret_file = 'erp.secret'\nbatch = 100\n",
        listener.local_addr().unwrap()
    );
    let serving = hook.clone();
    std::thread::spawn(move || listener.incoming().flatten().for_each(|stream| answer(&stream, &serving)));
    let secret = format!("whsec_{}", "a".repeat(32));
    for (name, text) in [("sinks.toml", sinks.as_str()), ("erp.secret", &secret), ("list.toml", CARD)] {
        meridian_files::replace(&user.0.path().join(name), text.as_bytes(), Readers::Owner).unwrap();
    }
    assert!(user.is_refused(&at("sink check --config sinks.toml")).contains("meridian billing start"));

    for line in [
        "billing start --window 1s",
        "rate-card apply list list.toml",
        "tenant create shop",
        "org create acme --tenant shop --rate-card list",
        "stream create orders --tenant shop",
        "service-account create sinks",
        "api-key create service:sinks --file sinks.key",
    ] {
        does(line);
    }
    let grant = "grant create service:sinks auditor system/usage";
    let refused = user.is_refused(&at("sink run --once --config sinks.toml --api-key-file sinks.key"));
    assert!(refused.contains(grant), "{refused}");
    does(grant);
    for region in ["us", "eu"] {
        publish(&user, "orders", 0..100, &at(&format!("--tenant shop --region {region}")));
    }
    let now = clock::now_ms();
    let give_up = Instant::now() + Duration::from_secs(120);
    let usage = loop {
        let usage = json(&does("usage --by tenant --json"));
        if usage["sealed_through_ms"].as_u64() > Some(now + 2000) {
            break usage;
        }
        assert!(Instant::now() < give_up, "{usage}");
        std::thread::sleep(Duration::from_millis(200));
    };
    does("invoice seal acme --month this --early --yes");

    let sink = |line: &str| at(&format!("sink {line} --config sinks.toml --api-key-file sinks.key"));
    assert!(user.does(&sink("check")).contains("accepted a signed event"));
    hook.lock().is_down = true;
    let failed = user.run(&sink("run --once --timeout 3s"));
    assert_eq!(failed.status.code(), Some(4), "{}", String::from_utf8_lossy(&failed.stderr));
    let status = user.run(&sink("status"));
    assert!(
        status.status.code() == Some(1)
            && String::from_utf8_lossy(&status.stdout).contains("erp has been failing since")
    );
    hook.lock().is_down = false;
    // The invoice reaches the usage stream shortly after it is sealed.
    while !hook.lock().events.values().any(|event| event["data"]["number"] == "INV-000001") {
        assert!(Instant::now() < give_up + Duration::from_secs(60), "no invoice comes");
        user.does(&sink("run --once"));
    }
    user.does(&sink("run --once"));
    let status = json(&user.does(&sink("status --json")));

    let hook = hook.lock();
    let ingress = hook.events.values().map(|event| &event["data"]).filter(|data| data["meter"] == "ingress");
    let sum: i64 = ingress.map(|data| data["quantity"].as_str().unwrap().parse::<i64>().unwrap()).sum();
    let shop = usage["rows"].as_array().unwrap().iter().find(|row| row["tenant"] == "shop").unwrap();
    assert!(sum > 0 && shop["ingress"].as_str() == Some(&sum.to_string()), "{sum}: {usage}");
    assert_eq!((hook.doubles, &status["sinks"][0]["sent"]), (0, &Value::from(hook.events.len() - 1)));
    world.end();
}
