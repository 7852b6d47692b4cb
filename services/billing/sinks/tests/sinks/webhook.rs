//! Tests webhook payloads, and how the pipeline handles outages, kills and rejections.

use std::time::Duration;

use meridian_sinks::{SinkEvent, UsageStreamSource as _};
use meridian_tls::{CertificateAuthority, CertificateSubject, ListenerAudience, ServerTls, ValidityPeriod};
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};

use crate::fixture::{SIGNING_KEY, SinkFixture, encode_webhook_secret, sink_toml, wait_until};
use crate::mocks::{self, MockService};
use crate::stream::{
    CLUSTER_UUID, EU, FakeUsageStream, INJECTION_ATTEMPT_NAME, LAB_TENANT, SHOP_TENANT, UNASSIGNED_TENANT,
    US, USAGE_WINDOW_MS,
};

pub const QUANTITY_JSON_POINTER: &str = "/data/quantity";

pub async fn start_webhook(extra_toml: &str) -> (MockService, SinkFixture) {
    let webhook = MockService::start(mocks::handle_webhook).await;
    let fixture =
        SinkFixture::new(&sink_toml("webhook", &format!("{}/in?token=of-the-url", webhook.url), extra_toml));
    (webhook, fixture)
}

#[tokio::test]
async fn delivers_signed_windows_adjustments_and_invoices() {
    let ((webhook, fixture), stream) =
        (start_webhook("").await, FakeUsageStream::new().with_sample_records());
    stream.report_egress(US, 1, &[(SHOP_TENANT, 99)]);
    fixture.run_once(&stream).await;
    let accepted_events = webhook.state().accepted_events.clone();
    let format_time = |ms: u64| jiff::Timestamp::from_millisecond(ms as i64).unwrap().to_string();
    let id = format!("5f0c1d2e-window-1-{}-11-egress", stream.start_ms);
    let expected = json!({
        "specversion": "1.0", "id": id, "source": format!("urn:uuid:{CLUSTER_UUID}"), "type": "meridian.usage.sealed",
        "subject": "shop", "time": format_time(stream.start_ms), "datacontenttype": "application/json",
        "data": {
            "organisation": "acme", "organisation_id": 1, "tenant": "shop", "tenant_id": 11, "region": "us",
            "labels": { "project": "shop", "team": "web", "stripe-customer": "cus_a&b=c d", "lago-subscription": "sub_acme" },
            "meter": "egress", "unit": "bytes", "quantity": "1000",
            "window_start": format_time(stream.start_ms), "window_end": format_time(stream.start_ms + USAGE_WINDOW_MS),
        },
    });
    assert_eq!(accepted_events[&id], expected);
    let find_event_data =
        |kind: &str| &accepted_events.values().find(|event| event["type"] == kind).unwrap()["data"];
    let adjustment = find_event_data("meridian.usage.adjusted");
    assert_eq!([&adjustment["quantity"], &adjustment["reason"]], ["7", "late"]);
    let invoice = find_event_data("meridian.invoice.sealed");
    assert_eq!(
        [&invoice["display_name"], &invoice["lines"][0]["amount"]],
        [INJECTION_ATTEMPT_NAME, "12345678901234567890.12"]
    );
    assert_eq!(find_event_data("meridian.credit_note.sealed")["total"], "-0.10");
    assert_eq!(
        (accepted_events.len(), webhook.sum_field(QUANTITY_JSON_POINTER)),
        (7, 1528),
        "nothing of the open window"
    );

    fixture.run_once(&stream).await;
    assert_eq!(webhook.state().request_count, 7, "a second run has nothing to send");
    let status = meridian_sinks::read_sink_statuses(
        &fixture.config().unwrap(),
        Some(&stream.stream_info().await.unwrap()),
    )
    .unwrap()
    .remove(0);
    assert_eq!((status.sent_records, status.frames_behind), (7, Some(0)));
    assert_eq!(status.delivered_through, Some(meridian_types::Timestamp(stream.start_ms + USAGE_WINDOW_MS)));
    fixture.delete_state();
    fixture.run_once(&stream).await;
    assert_eq!(
        (webhook.accepted_count(), webhook.state().accepted_events == accepted_events),
        (7, true),
        "each run comes to the same ids"
    );
}

#[tokio::test]
async fn day_long_outage_blocks_no_other_sink_and_loses_nothing() {
    let (webhook, openmeter) =
        (MockService::start(mocks::handle_webhook).await, MockService::start(mocks::handle_openmeter).await);
    let fixture = SinkFixture::new(
        &(sink_toml("webhook", &webhook.url, "") + &sink_toml("openmeter", &openmeter.url, "")),
    );
    let stream = FakeUsageStream::new();
    // Take the webhook down after one record. Each usage frame yields two records, so the outage starts mid-frame.
    webhook.state().outage_after_events = Some(1);
    let outage_scenario = async {
        for hour in 0..24 {
            stream.seal_windows_before(US, hour * 60);
            stream.add_window(US, hour * 60, &[(SHOP_TENANT, 100), (LAB_TENANT, 1)]);
            wait_until("the other has it", || openmeter.accepted_count() as u64 == 2 * (hour + 1)).await;
        }
        let (frames_read, failures) = (stream.frames_read.get(), fixture.failure_count());
        wait_until("the sink retries", || fixture.failure_count() > failures + 3).await;
        assert_eq!(stream.frames_read.get(), frames_read, "nothing is read ahead for it");
    };
    fixture.run_during(&stream, outage_scenario).await;
    assert!(fixture.status().ongoing_failure.unwrap().last_error.contains("503"));
    webhook.state().outage_after_events = None;
    fixture.run_once(&stream).await;
    assert_eq!((webhook.accepted_count(), webhook.sum_field(QUANTITY_JSON_POINTER)), (48, 2424));
    assert_eq!((webhook.state().duplicate_count, fixture.status().ongoing_failure), (0, None));
}

#[tokio::test]
async fn sink_survives_cluster_outage_and_waits_for_tenant_name() {
    let ((webhook, fixture), stream) = (start_webhook("").await, FakeUsageStream::new());
    let scenario = async {
        wait_until("a round completes", || fixture.status().delivered_through.is_some()).await;
        stream.is_unreachable.set(true);
        wait_until("the outage is logged", || fixture.event_log().contains("no node answers")).await;
        stream.is_unreachable.set(false);
        stream.add_window(US, 0, &[(14, 5)]);
        wait_until("the missing name is logged", || {
            fixture.event_log().contains("whose name has not been mirrored")
        })
        .await;
        stream.add_tenant(14, "new");
        wait_until("delivery resumes", || {
            fixture.sink_events.borrow().last() == Some(&SinkEvent::Recovered)
                && webhook.accepted_count() == 1
        })
        .await;
    };
    fixture.run_during(&stream, scenario).await;
    assert!(
        webhook
            .state()
            .accepted_events
            .values()
            .all(|event| event["subject"] == "new" && event["data"]["organisation"].is_null())
    );
}

#[tokio::test]
async fn backoff_grows_and_honours_retry_after() {
    let in_ten_minutes = jiff::Timestamp::now() + Duration::from_secs(600);
    let retry_after_date =
        jiff::fmt::rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&in_ten_minutes).unwrap();
    for (retry_after, expected_secs) in
        [("120", 120..121), (&retry_after_date, 400..601), ("18446744073709551615", 3600..3601)]
    {
        let ((webhook, fixture), stream) =
            (start_webhook("").await, FakeUsageStream::new().with_sample_records());
        let responses = [(500, ""), (404, "soon"), (301, ""), (410, ""), (408, "-1"), (429, retry_after)];
        webhook.state().scripted_responses =
            responses.map(|(status, after)| (status, after.to_owned())).into();
        fixture.run_during(&stream, wait_until("six failures", || fixture.failure_count() == 6)).await;
        let delay_of = |event: &SinkEvent| {
            if let SinkEvent::Failed { retry_in, .. } = event { *retry_in } else { panic!("{event:?}") }
        };
        let retry_delays: Vec<Duration> = fixture.sink_events.borrow().iter().map(delay_of).collect();
        for (delay, max_delay) in retry_delays.iter().zip([2, 4, 8, 16, 20].map(Duration::from_millis)) {
            assert!((max_delay / 2..=max_delay).contains(delay), "{retry_delays:?}");
        }
        assert!(expected_secs.contains(&retry_delays[5].as_secs()), "{retry_after}: {retry_delays:?}");
        assert!(
            !fixture.event_log().contains("of-the-url") && fixture.status().rejected_records == 0,
            "{}",
            fixture.event_log()
        );
    }
}

#[tokio::test]
async fn rejected_records_are_set_aside_and_retried_by_next_run() {
    for batch in ["", "batch = 50"] {
        let ((webhook, fixture), stream) = (start_webhook(batch).await, FakeUsageStream::new());
        stream.add_window(US, 0, &[(SHOP_TENANT, 100), (LAB_TENANT, 10), (UNASSIGNED_TENANT, 1)]);
        stream.add_window(EU, 0, &[(SHOP_TENANT, 100), (LAB_TENANT, 10)]);
        webhook.state().rejection_trigger_text = Some("\"lab\"");
        for _ in 0..2 {
            fixture.run_once(&stream).await;
            assert_eq!(
                (webhook.sum_field(QUANTITY_JSON_POINTER), fixture.status().rejected_records),
                (201, 2)
            );
        }
        assert!(
            fixture.event_log().contains("RecordsRejected") && fixture.event_log().contains("not that one"),
            "{}",
            fixture.event_log()
        );
        // Append a partial line, as a crash would leave.
        let rejected_file = fixture.status().rejected_records_file;
        std::fs::write(&rejected_file, std::fs::read_to_string(&rejected_file).unwrap() + "{\"id\":\"5f")
            .unwrap();
        webhook.state().rejection_trigger_text = None;
        fixture.run_once(&stream).await;
        assert_eq!(
            (
                webhook.sum_field(QUANTITY_JSON_POINTER),
                fixture.status().rejected_records,
                rejected_file.exists()
            ),
            (221, 0, false)
        );
        assert_eq!(webhook.state().duplicate_count, 0);
    }
}

#[tokio::test]
async fn rotates_signing_key_during_run() {
    let ((webhook, fixture), stream) =
        (start_webhook("").await, FakeUsageStream::new().with_sample_records());
    let old_secret = encode_webhook_secret(&[b'o'; 32]);
    fixture.write_file("signing", &old_secret);
    assert!(fixture.check(&stream).await.unwrap_err().contains("401"));
    let scenario = async {
        wait_until("the signature is rejected", || fixture.event_log().contains("no signature fits")).await;
        fixture.write_file("signing", &format!("{old_secret}\n{}\n", encode_webhook_secret(&SIGNING_KEY)));
        wait_until("all is there", || webhook.accepted_count() == 7).await;
    };
    fixture.run_during(&stream, scenario).await;
    assert!(fixture.check(&stream).await.is_ok());
}

#[tokio::test]
async fn https_needs_a_certificate_that_is_trusted() {
    let ((webhook, fixture), stream) =
        (start_webhook("").await, FakeUsageStream::new().with_sample_records());
    let validity = ValidityPeriod::from_now_for(Duration::from_secs(3600));
    let [authority, other_authority] =
        ["a.test", "b.test"].map(|domain| CertificateAuthority::new(domain, validity).unwrap());
    fixture.write_file("ca.crt", &authority.certificate_and_key().certificate_pem);
    fixture.write_file("other.crt", &other_authority.certificate_and_key().certificate_pem);
    let server_certificate =
        authority.issue(&CertificateSubject::Server(vec!["127.0.0.1".into()]), validity).unwrap();
    let tls = ServerTls::read(
        ListenerAudience::Operators,
        server_certificate.write(fixture.dir.path(), "hook").unwrap(),
        false,
    )
    .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (url, backend) = (format!("https://{}", listener.local_addr().unwrap()), webhook.address);
    tokio::spawn(async move {
        while let Ok((tcp, from)) = listener.accept().await {
            if let Ok(mut tls_stream) = Box::pin(tls.accept(tcp, from)).await {
                let _ = tokio::io::copy_bidirectional(
                    &mut tls_stream,
                    &mut TcpStream::connect(backend).await.unwrap(),
                )
                .await;
            }
        }
    });
    fixture.write_file("sinks.toml", &sink_toml("webhook", &url, "tls_ca = 'other.crt'"));
    let error = fixture.run_expecting_failure(&stream).await;
    assert!(error.contains("certificate") && webhook.accepted_count() == 0, "{error}");
    fixture.write_file("sinks.toml", &sink_toml("webhook", &url, "tls_ca = 'ca.crt'"));
    fixture.run_once(&stream).await;
    assert_eq!(webhook.accepted_count(), 7);
}
