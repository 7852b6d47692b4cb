//! Tests the Stripe, Lago and OpenMeter sinks against mock services.

use serde_json::json;

use crate::rig::{KEY, Rig, sink, until};
use crate::stand_ins::{self, StandIn};
use crate::stream::{DAY, LAB, SHOP, STRAY, Stream, US};

const STRIPES_VALUE: &str = "/payload[value]";

/// Starts a mock of each service. Returns its kind, the mock, the JSON pointer to an event's value, and the customer
/// field with its expected value.
async fn each() -> [(&'static str, StandIn, &'static str, (&'static str, &'static str)); 3] {
    [
        (
            "stripe",
            StandIn::start(stand_ins::stripe).await,
            STRIPES_VALUE,
            ("payload[stripe_customer_id]", "cus_a&b=c d"),
        ),
        (
            "lago",
            StandIn::start(stand_ins::lago).await,
            "/properties/value",
            ("external_subscription_id", "sub_acme"),
        ),
        ("openmeter", StandIn::start(stand_ins::openmeter).await, "/data/value", ("subject", "acme")),
    ]
}

#[tokio::test]
async fn each_service_counts_a_customers_usage_once_however_often_it_is_sent() {
    for (kind, service, value, (field, customer)) in each().await {
        let (rig, stream) = (Rig::new(&sink(kind, &service.url, "")), Stream::new().with_some_of_each());
        service.inside().loses_answer = true;
        rig.once(&stream).await;
        let standing = rig.standing();
        assert_eq!((standing.sent, standing.passed_over, standing.set_aside), (4, 2, 0), "{kind}");
        rig.forget();
        rig.once(&stream).await;
        assert_eq!((service.count(), service.sum(value), rig.standing().set_aside), (4, 1527, 0), "{kind}");
        let inside = service.inside();
        assert!(inside.doubles > 4 && inside.taken.values().all(|event| event[field] == customer), "{kind}");
    }
}

#[tokio::test]
async fn a_check_finds_a_wrong_key_and_meters_that_are_missing() {
    for (kind, service, ..) in each().await {
        let (rig, stream) = (
            Rig::new(&sink(kind, &service.url, "meters = ['egress', 'storage']")),
            Stream::new().with_some_of_each(),
        );
        assert!(rig.check(&stream).await.unwrap_err().contains("no meter for meridian_storage;"), "{kind}");
        rig.write("sinks.toml", &sink(kind, &service.url, "meters = ['egress']"));
        assert!(rig.check(&stream).await.is_ok(), "{kind}");
        assert!(service.count() == 0 && !rig.path("sinks.state").exists());

        // The mocks echo the key that they receive.
        rig.write("key", &format!("{KEY}_revoked"));
        let said = [
            rig.check(&stream).await.unwrap_err(),
            rig.fails(&stream).await,
            rig.standing().trouble.unwrap().why,
        ];
        assert!(said.iter().all(|said| said.contains("401") && !said.contains(KEY)), "{said:?}");
        assert_eq!(rig.standing().set_aside, 0, "no record is to blame");
    }
}

#[tokio::test]
async fn usage_waits_for_the_label_that_names_its_customer() {
    let stripe = StandIn::start(stand_ins::stripe).await;
    let (rig, stream) = (
        Rig::new(&sink("stripe", &stripe.url, "customer_label = 'payer'")),
        Stream::new().with_some_of_each(),
    );
    rig.once(&stream).await;
    assert!(
        rig.standing().set_aside == 4 && rig.said().contains("acme has no label payer"),
        "{}",
        rig.said()
    );
    stream.acme(&[("payer", "cus_late")]);
    rig.once(&stream).await;
    assert_eq!((stripe.sum(STRIPES_VALUE), rig.standing().set_aside), (1527, 0));
    stream.acme(&[("payer", "none")]);
    stream.window(US, 1, &[(SHOP, 5)]);
    rig.once(&stream).await;
    assert_eq!((stripe.sum(STRIPES_VALUE), rig.standing().set_aside), (1527, 0));
}

#[tokio::test]
async fn stripe_gets_large_values_in_parts_and_nothing_too_old() {
    let stripe = StandIn::start(stand_ins::stripe).await;
    let (rig, stream) = (Rig::new(&sink("stripe", &stripe.url, "")), Stream::begun_days_ago(40));
    stream.window(US, 0, &[(SHOP, 5)]);
    let later = 10 * 1440;
    stream.seal(US, later);
    stream.window(US, later, &[(SHOP, 2_500_000_000_000_001), (LAB, 0)]);
    rig.once(&stream).await;
    assert_eq!((stripe.count(), stripe.sum(STRIPES_VALUE)), (3, 2_500_000_000_000_001));
    assert!(rig.standing().set_aside == 1 && rig.said().contains("older than 35 days"), "{}", rig.said());
    let since = meridian_rating::Day::of(meridian_types::Timestamp(stream.start + DAY));
    rig.write("sinks.toml", &sink("stripe", &stripe.url, &format!("since = {since}")));
    rig.once(&stream).await;
    assert_eq!((rig.standing().set_aside, stripe.count()), (0, 3));
}

#[tokio::test]
async fn lago_gets_the_rest_of_a_batch_of_which_it_has_a_part() {
    let lago = StandIn::start(stand_ins::lago).await;
    let (rig, stream) =
        (Rig::new(&sink("lago", &lago.url, "prefix = 'bus_'")), Stream::new().with_some_of_each());
    let id = |tenant| format!("5f0c1d2e-window-1-{}-{tenant}-egress", stream.start);
    lago.inside().taken.insert(id(LAB), json!({ "properties": { "value": "20" } }));
    rig.once(&stream).await;
    assert_eq!((lago.sum("/properties/value"), rig.standing().set_aside), (1527, 0));
    let shop = lago.inside().taken[&id(SHOP)].clone();
    assert_eq!(
        [&shop["code"], &shop["properties"]["region"], &shop["properties"]["label_team"]],
        ["bus_egress", "us", "web"]
    );
    assert_eq!(shop["timestamp"], stream.start / 1000);
}

#[tokio::test]
async fn a_check_finds_meters_that_do_not_sum() {
    let wrong = [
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
    for (kind, service, ..) in each().await {
        let rig = Rig::new(&sink(kind, &service.url, "meters = ['egress']"));
        for (_, setting, value) in wrong.iter().filter(|(of, ..)| *of == kind) {
            service.inside().meter_settings = json!({ *setting: value });
            let found = rig.check(&Stream::new()).await.unwrap_err();
            assert!(
                found.contains(&format!("meridian_egress would bill wrong amounts: {setting}")),
                "{found}"
            );
        }
    }
}

#[tokio::test]
async fn a_check_finds_an_openmeter_that_keeps_duplicates() {
    let service = StandIn::start(stand_ins::openmeter).await;
    service.inside().keeps_duplicates = true;
    let rig = Rig::new(&sink("openmeter", &service.url, "meters = ['egress']"));
    assert!(rig.check(&Stream::new()).await.unwrap_err().contains("sink.dedupe.enabled"));
}

#[tokio::test]
async fn usage_is_sent_once_its_tenant_joins_an_organisation_that_day() {
    for (kind, service, value, _) in each().await {
        let (rig, stream) = (Rig::new(&sink(kind, &service.url, "")), Stream::new());
        stream.window(US, 0, &[(STRAY, 40)]);
        rig.once(&stream).await;
        stream.window(US, 1, &[(STRAY, 2), (SHOP, 500)]);
        rig.during(&stream, async {
            until("the second window is sent", || rig.standing().sent == 1).await;
            stream.adopt_stray();
            until("the waiting usage is sent", || {
                service.count() == 3 && !rig.path(&format!("sinks.state.{kind}.unassigned")).exists()
            })
            .await;
        })
        .await;
        rig.once(&stream).await;
        assert_eq!((service.sum(value), service.inside().doubles), (542, 0), "{kind}");
    }
}

#[tokio::test]
async fn old_usage_without_an_organisation_is_not_kept() {
    let stripe = StandIn::start(stand_ins::stripe).await;
    let (rig, stream) = (Rig::new(&sink("stripe", &stripe.url, "")), Stream::begun_days_ago(9));
    stream.window(US, 0, &[(STRAY, 40)]);
    rig.once(&stream).await;
    assert!(rig.standing().passed_over == 1 && !rig.path("sinks.state.stripe.unassigned").exists());
}

#[tokio::test]
async fn stripe_gets_values_in_the_configured_unit() {
    let stripe = StandIn::start(stand_ins::stripe).await;
    let (rig, stream) = (Rig::new(&sink("stripe", &stripe.url, "units = { egress = 'GiB' }")), Stream::new());
    for (window, bytes) in (0..).zip([3 << 29, 1, (1 << 50) + 1_100]) {
        stream.window(US, window, &[(SHOP, bytes)]);
    }
    rig.once(&stream).await;
    let values: Vec<_> =
        stripe.inside().taken.values().map(|event| event["payload[value]"].clone()).collect();
    assert_eq!(values, ["1.5", "0.000000000931", "1048576.00000102"]);

    rig.write("sinks.toml", &sink("stripe", &stripe.url, "units = { storage = 'GiB-hour' }"));
    assert!(rig.config().is_ok());
    rig.write("sinks.toml", &sink("stripe", &stripe.url, "units = { storage = 'GiB' }"));
    assert!(rig.config().is_err_and(|error| error.to_string().contains("units must be")));
}
