//! Stripe, Lago and OpenMeter, as their stand-ins take them.

use serde_json::json;

use crate::rig::{KEY, Rig, sink};
use crate::stand_ins::{self, StandIn};
use crate::stream::{DAY, LAB, SHOP, Stream, US};

const STRIPES_VALUE: &str = "/payload[value]";

/// Each kind, and where its events have their value and their customer.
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
        assert_eq!((standing.sent, standing.passed_over, standing.set_aside), (4, 3, 0), "{kind}");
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

        // The stand-ins repeat the key that they were shown.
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
