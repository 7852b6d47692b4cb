//! Tests webhook payloads, and how the pipeline handles outages, kills and rejections.

use std::time::Duration;

use meridian_sinks::{News, Source as _};
use meridian_tls::{Audience, Authority, ServerTls, Subject, Validity};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::rig::{Rig, SIGNING, sink, until, whsec};
use crate::stand_ins::{self, StandIn};
use crate::stream::{CLUSTER, EU, LAB, ODD_NAME, SHOP, STRAY, Stream, US, WINDOW};

pub const QUANTITY: &str = "/data/quantity";

pub async fn hook(more: &str) -> (StandIn, Rig) {
    let hook = StandIn::start(stand_ins::webhook).await;
    let rig = Rig::new(&sink("webhook", &format!("{}/in?token=of-the-url", hook.url), more));
    (hook, rig)
}

#[tokio::test]
async fn windows_adjustments_and_invoices_come_signed_and_named() {
    let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
    stream.egress(US, 1, &[(SHOP, 99)]);
    rig.once(&stream).await;
    let taken = hook.inside().taken.clone();
    let time = |ms: u64| jiff::Timestamp::from_millisecond(ms as i64).unwrap().to_string();
    let id = format!("5f0c1d2e-window-1-{}-11-egress", stream.start);
    let expected = json!({
        "specversion": "1.0", "id": id, "source": format!("urn:uuid:{CLUSTER}"), "type": "meridian.usage.sealed",
        "subject": "shop", "time": time(stream.start), "datacontenttype": "application/json",
        "data": {
            "organisation": "acme", "organisation_id": 1, "tenant": "shop", "tenant_id": 11, "region": "us",
            "labels": { "project": "shop", "team": "web", "stripe-customer": "cus_a&b=c d", "lago-subscription": "sub_acme" },
            "meter": "egress", "unit": "bytes", "quantity": "1000",
            "window_start": time(stream.start), "window_end": time(stream.start + WINDOW),
        },
    });
    assert_eq!(taken[&id], expected);
    let of = |kind: &str| &taken.values().find(|event| event["type"] == kind).unwrap()["data"];
    let late = of("meridian.usage.adjusted");
    assert_eq!([&late["quantity"], &late["reason"]], ["7", "late"]);
    let invoice = of("meridian.invoice.sealed");
    assert_eq!(
        [&invoice["display_name"], &invoice["lines"][0]["amount"]],
        [ODD_NAME, "12345678901234567890.12"]
    );
    assert_eq!(of("meridian.credit_note.sealed")["total"], "-0.10");
    assert_eq!((taken.len(), hook.sum(QUANTITY)), (7, 1528), "nothing of the open window");

    rig.once(&stream).await;
    assert_eq!(hook.inside().requests, 7, "a second run has nothing to send");
    let standing = meridian_sinks::status(&rig.config().unwrap(), Some(&stream.held().await.unwrap()))
        .unwrap()
        .remove(0);
    assert_eq!((standing.sent, standing.frames_behind), (7, Some(0)));
    assert_eq!(standing.through, Some(meridian_types::Timestamp(stream.start + WINDOW)));
    rig.forget();
    rig.once(&stream).await;
    assert_eq!((hook.count(), hook.inside().taken == taken), (7, true), "each run comes to the same ids");
}

#[tokio::test]
async fn a_sink_that_is_down_for_a_day_holds_up_no_other_and_loses_nothing() {
    let (hook, other) =
        (StandIn::start(stand_ins::webhook).await, StandIn::start(stand_ins::openmeter).await);
    let rig = Rig::new(&(sink("webhook", &hook.url, "") + &sink("openmeter", &other.url, "")));
    let stream = Stream::new();
    // The receiver goes down between two records of one frame.
    hook.inside().down_at = Some(1);
    let day = async {
        for hour in 0..24 {
            stream.seal(US, hour * 60);
            stream.window(US, hour * 60, &[(SHOP, 100), (LAB, 1)]);
            until("the other has it", || other.count() as u64 == 2 * (hour + 1)).await;
        }
        let (read, failures) = (stream.read.get(), rig.failures());
        until("it tries on", || rig.failures() > failures + 3).await;
        assert_eq!(stream.read.get(), read, "nothing is read ahead for it");
    };
    rig.during(&stream, day).await;
    assert!(rig.standing().trouble.unwrap().why.contains("503"));
    hook.inside().down_at = None;
    rig.once(&stream).await;
    assert_eq!((hook.count(), hook.sum(QUANTITY)), (48, 2424));
    assert_eq!((hook.inside().doubles, rig.standing().trouble), (0, None));
}

#[tokio::test]
async fn a_run_outlasts_the_cluster_and_waits_for_names() {
    let ((hook, rig), stream) = (hook("").await, Stream::new());
    let story = async {
        until("a round is through", || rig.standing().through.is_some()).await;
        stream.is_away.set(true);
        until("it says so", || rig.said().contains("no node answers")).await;
        stream.is_away.set(false);
        stream.window(US, 0, &[(14, 5)]);
        until("it says so", || rig.said().contains("has not received the name")).await;
        stream.tenant(14, "new");
        until("it goes on", || rig.news.borrow().last() == Some(&News::Recovered) && hook.count() == 1).await;
    };
    rig.during(&stream, story).await;
    assert!(
        hook.inside()
            .taken
            .values()
            .all(|event| event["subject"] == "new" && event["data"]["organisation"].is_null())
    );
}

#[tokio::test]
async fn pauses_grow_and_a_receiver_is_left_alone_for_as_long_as_it_asks() {
    let in_ten_minutes = jiff::Timestamp::now() + Duration::from_secs(600);
    let date =
        jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&in_ten_minutes).unwrap();
    for (asked, seconds) in [("120", 120..121), (&date, 400..601), ("18446744073709551615", 3600..3601)] {
        let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
        let answers = [(500, ""), (404, "soon"), (301, ""), (410, ""), (408, "-1"), (429, asked)];
        hook.inside().next = answers.map(|(status, after)| (status, after.to_owned())).into();
        rig.during(&stream, until("six failures", || rig.failures() == 6)).await;
        let pause = |news: &News| {
            if let News::Failed { again_in, .. } = news { *again_in } else { panic!("{news:?}") }
        };
        let pauses: Vec<Duration> = rig.news.borrow().iter().map(pause).collect();
        for (pause, step) in pauses.iter().zip([2, 4, 8, 16, 20].map(Duration::from_millis)) {
            assert!((step / 2..=step).contains(pause), "{pauses:?}");
        }
        assert!(seconds.contains(&pauses[5].as_secs()), "{asked}: {pauses:?}");
        assert!(!rig.said().contains("of-the-url") && rig.standing().set_aside == 0, "{}", rig.said());
    }
}

#[tokio::test]
async fn what_is_refused_for_good_is_set_aside_told_and_tried_by_the_next_run() {
    for batch in ["", "batch = 50"] {
        let ((hook, rig), stream) = (hook(batch).await, Stream::new());
        stream.window(US, 0, &[(SHOP, 100), (LAB, 10), (STRAY, 1)]);
        stream.window(EU, 0, &[(SHOP, 100), (LAB, 10)]);
        hook.inside().dislikes = Some("\"lab\"");
        for _ in 0..2 {
            rig.once(&stream).await;
            assert_eq!((hook.sum(QUANTITY), rig.standing().set_aside), (201, 2));
        }
        assert!(rig.said().contains("SetAside") && rig.said().contains("not that one"), "{}", rig.said());
        // Append a partial line, as a crash would leave.
        let file = rig.standing().refused_file;
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + "{\"id\":\"5f").unwrap();
        hook.inside().dislikes = None;
        rig.once(&stream).await;
        assert_eq!((hook.sum(QUANTITY), rig.standing().set_aside, file.exists()), (221, 0, false));
        assert_eq!(hook.inside().doubles, 0);
    }
}

#[tokio::test]
async fn a_key_is_replaced_while_it_runs() {
    let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
    let old = whsec(&[b'o'; 32]);
    rig.write("signing", &old);
    assert!(rig.check(&stream).await.unwrap_err().contains("401"));
    let story = async {
        until("it is refused", || rig.said().contains("no signature fits")).await;
        rig.write("signing", &format!("{old}\n{}\n", whsec(&SIGNING)));
        until("all is there", || hook.count() == 7).await;
    };
    rig.during(&stream, story).await;
    assert!(rig.check(&stream).await.is_ok());
}

#[tokio::test]
async fn https_needs_a_certificate_that_is_trusted() {
    let ((hook, rig), stream) = (hook("").await, Stream::new().with_some_of_each());
    let validity = Validity::lasting(Duration::from_secs(3600));
    let [authority, other] = ["a.test", "b.test"].map(|domain| Authority::new(domain, validity).unwrap());
    rig.write("ca.crt", &authority.issued().certificate);
    rig.write("other.crt", &other.issued().certificate);
    let issued = authority.issue(&Subject::Server(vec!["127.0.0.1".into()]), validity).unwrap();
    let tls = ServerTls::read(Audience::Operators, issued.write(rig.folder.path(), "hook").unwrap(), false)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, behind) = (format!("https://{}", listener.local_addr().unwrap()), hook.address);
    tokio::spawn(async move {
        while let Ok((tcp, from)) = listener.accept().await {
            if let Ok(mut front) = Box::pin(tls.accept(tcp, from)).await {
                let _ =
                    tokio::io::copy_bidirectional(&mut front, &mut TcpStream::connect(behind).await.unwrap())
                        .await;
            }
        }
    });
    rig.write("sinks.toml", &sink("webhook", &url, "tls_ca = 'other.crt'"));
    let why = rig.fails(&stream).await;
    assert!(why.contains("certificate") && hook.count() == 0, "{why}");
    rig.write("sinks.toml", &sink("webhook", &url, "tls_ca = 'ca.crt'"));
    rig.once(&stream).await;
    assert_eq!(hook.count(), 7);
}
