//! Tests the Stripe, Lago and OpenMeter sinks against mock services.

use serde_json::json;

use crate::fixture::{API_KEY, SinkFixture, sink_toml, wait_until};
use crate::mocks::{self, MockService};
use crate::stream::{DAY_MS, FakeUsageStream, LAB_TENANT, SHOP_TENANT, UNASSIGNED_TENANT, US};

const STRIPE_VALUE_POINTER: &str = "/payload[value]";

/// Starts the Stripe, Lago and OpenMeter mocks. Each tuple has the sink kind, the mock, the JSON pointer to an event's
/// value, and the name and expected value of the customer field.
async fn start_services() -> [(&'static str, MockService, &'static str, (&'static str, &'static str)); 3] {
    [
        (
            "stripe",
            MockService::start(mocks::handle_stripe_request).await,
            STRIPE_VALUE_POINTER,
            ("payload[stripe_customer_id]", "cus_a&b=c d"),
        ),
        (
            "lago",
            MockService::start(mocks::handle_lago).await,
            "/properties/value",
            ("external_subscription_id", "sub_acme"),
        ),
        ("openmeter", MockService::start(mocks::handle_openmeter).await, "/data/value", ("subject", "acme")),
    ]
}

#[tokio::test]
async fn services_count_resent_usage_once() {
    for (kind, service, value_pointer, (customer_field, customer)) in start_services().await {
        let (fixture, stream) = (
            SinkFixture::new(&sink_toml(kind, &service.url, "")),
            FakeUsageStream::new().with_sample_records(),
        );
        service.state().lose_next_response = true;
        fixture.run_once(&stream).await;
        let status = fixture.status();
        assert_eq!(
            (status.sent_records, status.skipped_records, status.rejected_records),
            (4, 2, 0),
            "{kind}"
        );
        fixture.delete_state();
        fixture.run_once(&stream).await;
        assert_eq!(
            (service.accepted_count(), service.sum_field(value_pointer), fixture.status().rejected_records),
            (4, 1527, 0),
            "{kind}"
        );
        let state = service.state();
        assert!(
            state.duplicate_count > 4
                && state.accepted_events.values().all(|event| event[customer_field] == customer),
            "{kind}"
        );
    }
}

#[tokio::test]
async fn check_detects_wrong_key_and_missing_meters() {
    for (kind, service, ..) in start_services().await {
        let (fixture, stream) = (
            SinkFixture::new(&sink_toml(kind, &service.url, "meters = ['egress', 'storage']")),
            FakeUsageStream::new().with_sample_records(),
        );
        assert!(
            fixture.check(&stream).await.unwrap_err().contains("no meter for meridian_storage;"),
            "{kind}"
        );
        fixture.write_file("sinks.toml", &sink_toml(kind, &service.url, "meters = ['egress']"));
        assert!(fixture.check(&stream).await.is_ok(), "{kind}");
        assert!(service.accepted_count() == 0 && !fixture.path("sinks.state").exists());

        // The mocks echo a wrong API key in their errors, so this checks that the sink redacts it.
        fixture.write_file("key", &format!("{API_KEY}_revoked"));
        let messages = [
            fixture.check(&stream).await.unwrap_err(),
            fixture.run_expecting_failure(&stream).await,
            fixture.status().ongoing_failure.unwrap().last_error,
        ];
        assert!(
            messages.iter().all(|messages| messages.contains("401") && !messages.contains(API_KEY)),
            "{messages:?}"
        );
        assert_eq!(fixture.status().rejected_records, 0, "no record is to blame");
    }
}

#[tokio::test]
async fn usage_waits_for_customer_label() {
    let stripe = MockService::start(mocks::handle_stripe_request).await;
    let (fixture, stream) = (
        SinkFixture::new(&sink_toml("stripe", &stripe.url, "customer_label = 'payer'")),
        FakeUsageStream::new().with_sample_records(),
    );
    fixture.run_once(&stream).await;
    assert!(
        fixture.status().rejected_records == 4 && fixture.event_log().contains("acme has no label payer"),
        "{}",
        fixture.event_log()
    );
    stream.set_acme_labels(&[("payer", "cus_late")]);
    fixture.run_once(&stream).await;
    assert_eq!((stripe.sum_field(STRIPE_VALUE_POINTER), fixture.status().rejected_records), (1527, 0));
    stream.set_acme_labels(&[("payer", "none")]);
    stream.add_window(US, 1, &[(SHOP_TENANT, 5)]);
    fixture.run_once(&stream).await;
    assert_eq!((stripe.sum_field(STRIPE_VALUE_POINTER), fixture.status().rejected_records), (1527, 0));
}

#[tokio::test]
async fn stripe_sink_splits_large_values_and_sets_aside_old_usage() {
    let stripe = MockService::start(mocks::handle_stripe_request).await;
    let (fixture, stream) =
        (SinkFixture::new(&sink_toml("stripe", &stripe.url, "")), FakeUsageStream::started_days_ago(40));
    stream.add_window(US, 0, &[(SHOP_TENANT, 5)]);
    let later_window_index = 10 * 1440;
    stream.seal_windows_before(US, later_window_index);
    stream.add_window(US, later_window_index, &[(SHOP_TENANT, 2_500_000_000_000_001), (LAB_TENANT, 0)]);
    fixture.run_once(&stream).await;
    assert_eq!((stripe.accepted_count(), stripe.sum_field(STRIPE_VALUE_POINTER)), (3, 2_500_000_000_000_001));
    assert!(
        fixture.status().rejected_records == 1 && fixture.event_log().contains("older than 35 days"),
        "{}",
        fixture.event_log()
    );
    let export_since_day = meridian_rating::Day::of(meridian_types::Timestamp(stream.start_ms + DAY_MS));
    fixture
        .write_file("sinks.toml", &sink_toml("stripe", &stripe.url, &format!("since = {export_since_day}")));
    fixture.run_once(&stream).await;
    assert_eq!((fixture.status().rejected_records, stripe.accepted_count()), (0, 3));
}

#[tokio::test]
async fn lago_receives_rest_of_partly_duplicate_batch() {
    let lago = MockService::start(mocks::handle_lago).await;
    let (fixture, stream) = (
        SinkFixture::new(&sink_toml("lago", &lago.url, "prefix = 'bus_'")),
        FakeUsageStream::new().with_sample_records(),
    );
    let egress_record_id = |tenant| format!("5f0c1d2e-window-1-{}-{tenant}-egress", stream.start_ms);
    lago.state()
        .accepted_events
        .insert(egress_record_id(LAB_TENANT), json!({ "properties": { "value": "20" } }));
    fixture.run_once(&stream).await;
    assert_eq!((lago.sum_field("/properties/value"), fixture.status().rejected_records), (1527, 0));
    let shop_event = lago.state().accepted_events[&egress_record_id(SHOP_TENANT)].clone();
    assert_eq!(
        [&shop_event["code"], &shop_event["properties"]["region"], &shop_event["properties"]["label_team"]],
        ["bus_egress", "us", "web"]
    );
    assert_eq!(shop_event["timestamp"], stream.start_ms / 1000);
}

#[tokio::test]
async fn check_detects_misconfigured_meters() {
    let wrong_settings = [
        ("stripe", "default_aggregation", json!({ "formula": "count" })),
        ("stripe", "event_time_window", json!("hour")),
        ("stripe", "value_settings", json!({ "event_payload_key": "bytes" })),
        ("stripe", "customer_mapping", json!({ "event_payload_key": "customer" })),
        ("lago", "aggregation_type", json!("max_agg")),
        ("lago", "field_name", json!(null)),
        ("lago", "recurring", json!(true)),
        ("openmeter", "aggregation", json!("COUNT")),
        ("openmeter", "valueProperty", json!("$.bytes")),
    ];
    for (kind, service, ..) in start_services().await {
        let fixture = SinkFixture::new(&sink_toml(kind, &service.url, "meters = ['egress']"));
        for (_, setting, value) in wrong_settings.iter().filter(|(setting_kind, ..)| *setting_kind == kind) {
            service.state().meter_settings = json!({ *setting: value });
            let error = fixture.check(&FakeUsageStream::new()).await.unwrap_err();
            assert!(
                error.contains(&format!("meridian_egress is misconfigured in the billing service and would bill wrong amounts: {setting}")),
                "{error}"
            );
        }
    }
}

#[tokio::test]
async fn check_detects_openmeter_without_deduplication() {
    let service = MockService::start(mocks::handle_openmeter).await;
    service.state().keeps_duplicates = true;
    let fixture = SinkFixture::new(&sink_toml("openmeter", &service.url, "meters = ['egress']"));
    assert!(fixture.check(&FakeUsageStream::new()).await.unwrap_err().contains("sink.dedupe.enabled"));
}

#[tokio::test]
async fn usage_is_sent_once_its_tenant_joins_an_organisation_that_day() {
    for (kind, service, value_pointer, _) in start_services().await {
        let (fixture, stream) =
            (SinkFixture::new(&sink_toml(kind, &service.url, "")), FakeUsageStream::new());
        stream.add_window(US, 0, &[(UNASSIGNED_TENANT, 40)]);
        fixture.run_once(&stream).await;
        stream.add_window(US, 1, &[(UNASSIGNED_TENANT, 2), (SHOP_TENANT, 500)]);
        fixture
            .run_during(&stream, async {
                wait_until("the second window is sent", || fixture.status().sent_records == 1).await;
                stream.add_tenant_to_organisation();
                wait_until("the waiting usage is sent", || {
                    service.accepted_count() == 3
                        && !fixture.path(&format!("sinks.state.{kind}.unassigned")).exists()
                })
                .await;
            })
            .await;
        fixture.run_once(&stream).await;
        assert_eq!((service.sum_field(value_pointer), service.state().duplicate_count), (542, 0), "{kind}");
    }
}

#[tokio::test]
async fn old_usage_without_an_organisation_is_not_kept() {
    let stripe = MockService::start(mocks::handle_stripe_request).await;
    let (fixture, stream) =
        (SinkFixture::new(&sink_toml("stripe", &stripe.url, "")), FakeUsageStream::started_days_ago(9));
    stream.add_window(US, 0, &[(UNASSIGNED_TENANT, 40)]);
    fixture.run_once(&stream).await;
    assert!(fixture.status().skipped_records == 1 && !fixture.path("sinks.state.stripe.unassigned").exists());
}

#[tokio::test]
async fn stripe_gets_values_in_the_configured_unit() {
    let stripe = MockService::start(mocks::handle_stripe_request).await;
    let (fixture, stream) = (
        SinkFixture::new(&sink_toml("stripe", &stripe.url, "units = { egress = 'GiB' }")),
        FakeUsageStream::new(),
    );
    for (window, bytes) in (0..).zip([3 << 29, 1, (1 << 50) + 1_100]) {
        stream.add_window(US, window, &[(SHOP_TENANT, bytes)]);
    }
    fixture.run_once(&stream).await;
    let values: Vec<_> =
        stripe.state().accepted_events.values().map(|event| event["payload[value]"].clone()).collect();
    assert_eq!(values, ["1.5", "0.000000000931", "1048576.00000102"]);

    fixture.write_file("sinks.toml", &sink_toml("stripe", &stripe.url, "units = { storage = 'GiB-hour' }"));
    assert!(fixture.config().is_ok());
    fixture.write_file("sinks.toml", &sink_toml("stripe", &stripe.url, "units = { storage = 'GiB' }"));
    assert!(fixture.config().is_err_and(|error| error.to_string().contains("units must be")));
}
