//! Tests webhook payloads, and how the pipeline handles outages, kills and rejections.

use std::time::Duration;

use meridian_sinks::{SinkEvent, Source as _};
use meridian_tls::{Audience, Authority, ServerTls, Subject, Validity};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{Fixture, SIGNING_KEY, sink_toml, wait_until, whsec};
use crate::mocks::{self, MockService};
use crate::stream::{CLUSTER, EU, FakeStream, HOSTILE_NAME, LAB, SHOP, STRAY, US, WINDOW};

pub const QUANTITY_POINTER: &str = "/data/quantity";

pub async fn start_webhook(extra: &str) -> (MockService, Fixture) {
    let hook = MockService::start(mocks::webhook).await;
    let fixture = Fixture::new(&sink_toml("webhook", &format!("{}/in?token=of-the-url", hook.url), extra));
    (hook, fixture)
}

#[tokio::test]
async fn delivers_signed_windows_adjustments_and_invoices() {
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new().with_sample_records());
    stream.report_egress(US, 1, &[(SHOP, 99)]);
    fixture.run_once(&stream).await;
    let accepted = hook.state().accepted.clone();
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
    assert_eq!(accepted[&id], expected);
    let data_of = |kind: &str| &accepted.values().find(|event| event["type"] == kind).unwrap()["data"];
    let late = data_of("meridian.usage.adjusted");
    assert_eq!([&late["quantity"], &late["reason"]], ["7", "late"]);
    let invoice = data_of("meridian.invoice.sealed");
    assert_eq!(
        [&invoice["display_name"], &invoice["lines"][0]["amount"]],
        [HOSTILE_NAME, "12345678901234567890.12"]
    );
    assert_eq!(data_of("meridian.credit_note.sealed")["total"], "-0.10");
    assert_eq!((accepted.len(), hook.sum(QUANTITY_POINTER)), (7, 1528), "nothing of the open window");

    fixture.run_once(&stream).await;
    assert_eq!(hook.state().requests, 7, "a second run has nothing to send");
    let status = meridian_sinks::status(&fixture.config().unwrap(), Some(&stream.extent().await.unwrap()))
        .unwrap()
        .remove(0);
    assert_eq!((status.sent, status.frames_behind), (7, Some(0)));
    assert_eq!(status.through, Some(meridian_types::Timestamp(stream.start + WINDOW)));
    fixture.delete_state();
    fixture.run_once(&stream).await;
    assert_eq!(
        (hook.count(), hook.state().accepted == accepted),
        (7, true),
        "each run comes to the same ids"
    );
}

#[tokio::test]
async fn day_long_outage_blocks_no_other_sink_and_loses_nothing() {
    let (hook, other) =
        (MockService::start(mocks::webhook).await, MockService::start(mocks::openmeter).await);
    let fixture =
        Fixture::new(&(sink_toml("webhook", &hook.url, "") + &sink_toml("openmeter", &other.url, "")));
    let stream = FakeStream::new();
    // The webhook goes down after one record, so in the middle of a usage frame that yields two.
    hook.state().down_after = Some(1);
    let day = async {
        for hour in 0..24 {
            stream.seal(US, hour * 60);
            stream.add_window(US, hour * 60, &[(SHOP, 100), (LAB, 1)]);
            wait_until("the other has it", || other.count() as u64 == 2 * (hour + 1)).await;
        }
        let (read, failures) = (stream.frames_read.get(), fixture.failure_count());
        wait_until("the sink retries", || fixture.failure_count() > failures + 3).await;
        assert_eq!(stream.frames_read.get(), read, "nothing is read ahead for it");
    };
    fixture.run_during(&stream, day).await;
    assert!(fixture.status().trouble.unwrap().why.contains("503"));
    hook.state().down_after = None;
    fixture.run_once(&stream).await;
    assert_eq!((hook.count(), hook.sum(QUANTITY_POINTER)), (48, 2424));
    assert_eq!((hook.state().duplicates, fixture.status().trouble), (0, None));
}

#[tokio::test]
async fn run_survives_cluster_outage_and_waits_for_names() {
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new());
    let scenario = async {
        wait_until("a round completes", || fixture.status().through.is_some()).await;
        stream.is_unreachable.set(true);
        wait_until("the outage is logged", || fixture.event_log().contains("no node answers")).await;
        stream.is_unreachable.set(false);
        stream.add_window(US, 0, &[(14, 5)]);
        wait_until("the missing name is logged", || {
            fixture.event_log().contains("has not received the name")
        })
        .await;
        stream.add_tenant(14, "new");
        wait_until("delivery resumes", || {
            fixture.events.borrow().last() == Some(&SinkEvent::Recovered) && hook.count() == 1
        })
        .await;
    };
    fixture.run_during(&stream, scenario).await;
    assert!(
        hook.state()
            .accepted
            .values()
            .all(|event| event["subject"] == "new" && event["data"]["organisation"].is_null())
    );
}

#[tokio::test]
async fn backoff_grows_and_honours_retry_after() {
    let in_ten_minutes = jiff::Timestamp::now() + Duration::from_secs(600);
    let date =
        jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&in_ten_minutes).unwrap();
    for (retry_after, seconds) in [("120", 120..121), (&date, 400..601), ("18446744073709551615", 3600..3601)]
    {
        let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new().with_sample_records());
        let responses = [(500, ""), (404, "soon"), (301, ""), (410, ""), (408, "-1"), (429, retry_after)];
        hook.state().scripted_responses = responses.map(|(status, after)| (status, after.to_owned())).into();
        fixture.run_during(&stream, wait_until("six failures", || fixture.failure_count() == 6)).await;
        let delay = |event: &SinkEvent| {
            if let SinkEvent::Failed { retry_in, .. } = event { *retry_in } else { panic!("{event:?}") }
        };
        let delays: Vec<Duration> = fixture.events.borrow().iter().map(delay).collect();
        for (delay, step) in delays.iter().zip([2, 4, 8, 16, 20].map(Duration::from_millis)) {
            assert!((step / 2..=step).contains(delay), "{delays:?}");
        }
        assert!(seconds.contains(&delays[5].as_secs()), "{retry_after}: {delays:?}");
        assert!(
            !fixture.event_log().contains("of-the-url") && fixture.status().set_aside == 0,
            "{}",
            fixture.event_log()
        );
    }
}

#[tokio::test]
async fn rejected_records_are_set_aside_and_retried_by_next_run() {
    for batch in ["", "batch = 50"] {
        let ((hook, fixture), stream) = (start_webhook(batch).await, FakeStream::new());
        stream.add_window(US, 0, &[(SHOP, 100), (LAB, 10), (STRAY, 1)]);
        stream.add_window(EU, 0, &[(SHOP, 100), (LAB, 10)]);
        hook.state().rejected_text = Some("\"lab\"");
        for _ in 0..2 {
            fixture.run_once(&stream).await;
            assert_eq!((hook.sum(QUANTITY_POINTER), fixture.status().set_aside), (201, 2));
        }
        assert!(
            fixture.event_log().contains("SetAside") && fixture.event_log().contains("not that one"),
            "{}",
            fixture.event_log()
        );
        // Append a partial line, as a crash would leave.
        let file = fixture.status().refused_file;
        std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + "{\"id\":\"5f").unwrap();
        hook.state().rejected_text = None;
        fixture.run_once(&stream).await;
        assert_eq!((hook.sum(QUANTITY_POINTER), fixture.status().set_aside, file.exists()), (221, 0, false));
        assert_eq!(hook.state().duplicates, 0);
    }
}

#[tokio::test]
async fn rotates_signing_key_during_run() {
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new().with_sample_records());
    let old = whsec(&[b'o'; 32]);
    fixture.write("signing", &old);
    assert!(fixture.check(&stream).await.unwrap_err().contains("401"));
    let scenario = async {
        wait_until("the signature is rejected", || fixture.event_log().contains("no signature fits")).await;
        fixture.write("signing", &format!("{old}\n{}\n", whsec(&SIGNING_KEY)));
        wait_until("all is there", || hook.count() == 7).await;
    };
    fixture.run_during(&stream, scenario).await;
    assert!(fixture.check(&stream).await.is_ok());
}

#[tokio::test]
async fn https_needs_a_certificate_that_is_trusted() {
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new().with_sample_records());
    let validity = Validity::lasting(Duration::from_secs(3600));
    let [authority, other] = ["a.test", "b.test"].map(|domain| Authority::new(domain, validity).unwrap());
    fixture.write("ca.crt", &authority.issued().certificate);
    fixture.write("other.crt", &other.issued().certificate);
    let issued = authority.issue(&Subject::Server(vec!["127.0.0.1".into()]), validity).unwrap();
    let tls = ServerTls::read(Audience::Operators, issued.write(fixture.dir.path(), "hook").unwrap(), false)
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, backend) = (format!("https://{}", listener.local_addr().unwrap()), hook.address);
    tokio::spawn(async move {
        while let Ok((tcp, from)) = listener.accept().await {
            if let Ok(mut front) = Box::pin(tls.accept(tcp, from)).await {
                let _ = tokio::io::copy_bidirectional(
                    &mut front,
                    &mut TcpStream::connect(backend).await.unwrap(),
                )
                .await;
            }
        }
    });
    fixture.write("sinks.toml", &sink_toml("webhook", &url, "tls_ca = 'other.crt'"));
    let error = fixture.run_expecting_failure(&stream).await;
    assert!(error.contains("certificate") && hook.count() == 0, "{error}");
    fixture.write("sinks.toml", &sink_toml("webhook", &url, "tls_ca = 'ca.crt'"));
    fixture.run_once(&stream).await;
    assert_eq!(hook.count(), 7);
}
