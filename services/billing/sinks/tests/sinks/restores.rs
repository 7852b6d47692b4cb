//! Tests sinks after a region is restored or removed. Also tests the ledgers that `build_ledger` builds on the client side.

use meridian_ledger::{Ledger, LedgerEvent};
use meridian_rating::{Meter, Month};
use meridian_sinks::build_ledger;
use meridian_types::Timestamp;

use crate::fixture::wait_until;
use crate::stream::{FakeUsageStream, LAB_TENANT, RESTORED_US_ORIGIN, SHOP_TENANT, US};
use crate::webhook::{QUANTITY_JSON_POINTER, start_webhook};

fn total_egress(ledger: &Ledger, stream: &FakeUsageStream) -> i128 {
    let rows = ledger
        .tenants()
        .into_iter()
        .flat_map(|tenant| ledger.daily_usage(tenant, Month::of(Timestamp(stream.start_ms))));
    rows.filter(|row| row.meter == Meter::Egress).flat_map(|row| row.daily_quantities).sum::<u128>() as i128
}

#[tokio::test]
async fn ledger_ignores_frames_after_given_end_offsets() {
    let stream = FakeUsageStream::new().with_sample_records();
    let original_ledger = build_ledger(&stream, None, &mut |_| {}).await.unwrap();
    stream.add_window(RESTORED_US_ORIGIN, 1, &[(SHOP_TENANT, 5)]);
    stream.add_window(US, 1, &[(SHOP_TENANT, 6)]);
    let (mut cut, mut invoice_count) = (original_ledger.applied_cut(), 0);
    let replayed_ledger = build_ledger(&stream, Some(&cut), &mut |event| {
        invoice_count += usize::from(matches!(event, LedgerEvent::InvoiceSealed(_)))
    })
    .await;
    assert!(replayed_ledger.unwrap() == original_ledger && invoice_count == 2);
    assert_eq!(total_egress(&build_ledger(&stream, None, &mut |_| {}).await.unwrap(), &stream), 1539);
    cut.lanes[0].end += 100;
    assert!(
        build_ledger(&stream, Some(&cut), &mut |_| {})
            .await
            .unwrap_err()
            .to_string()
            .contains("is missing usage frames")
    );
}

#[tokio::test]
async fn late_frames_from_before_restore_become_adjustments() {
    let ((webhook, fixture), stream) = (start_webhook("").await, FakeUsageStream::new());
    stream.add_window(US, 0, &[(SHOP_TENANT, 1)]);
    stream.add_window(RESTORED_US_ORIGIN, 1, &[(SHOP_TENANT, 20)]);
    fixture.run_once(&stream).await;
    // Usage frames from before the restore arrive late from another region. They finalise a usage window that the
    // restored region has also finalised.
    stream.add_window(US, 1, &[(SHOP_TENANT, 300), (LAB_TENANT, 4000)]);
    webhook.state().outage_after_events = Some(3);
    fixture.run_expecting_failure(&stream).await;
    // The webhook outage stopped the sink after it had sent only some of the adjustments. Before the sink resumes, add
    // usage to both the pre-restore lane and the restored lane.
    stream.report_egress(US, 2, &[(LAB_TENANT, 50_000)]);
    stream.add_window(RESTORED_US_ORIGIN, 2, &[(SHOP_TENANT, 600_000)]);
    webhook.state().outage_after_events = None;
    fixture.run_once(&stream).await;
    let ledger = build_ledger(&stream, None, &mut |_| {}).await.unwrap();
    assert_eq!(
        (webhook.sum_field(QUANTITY_JSON_POINTER), total_egress(&ledger, &stream)),
        (654_321, 654_321)
    );
    let state = webhook.state();
    assert_eq!(state.duplicate_count, 0);
    assert_eq!(
        state.accepted_events.values().filter(|event| event["data"]["reason"] == "after a restore").count(),
        3
    );
}

#[tokio::test]
async fn frames_that_vanish_and_return_are_not_resent() {
    let ((webhook, fixture), stream) = (start_webhook("").await, FakeUsageStream::new());
    stream.add_window(US, 0, &[(SHOP_TENANT, 1)]);
    stream.add_window(US, 1, &[(SHOP_TENANT, 20)]);
    fixture.run_once(&stream).await;
    let removed_frames = stream.lanes.borrow_mut().get_mut(&US).unwrap().split_off(3);
    stream.add_window(RESTORED_US_ORIGIN, 2, &[(SHOP_TENANT, 300)]);
    let scenario = async {
        wait_until("delivery continues", || webhook.accepted_count() == 3).await;
        stream.lanes.borrow_mut().get_mut(&US).unwrap().extend(removed_frames);
        stream.add_window(RESTORED_US_ORIGIN, 3, &[(SHOP_TENANT, 4000)]);
        wait_until("delivery continues", || webhook.accepted_count() == 4).await;
    };
    fixture.run_during(&stream, scenario).await;
    assert_eq!(fixture.event_log().matches("A restore may have lost frames").count(), 1);
    assert_eq!((webhook.sum_field(QUANTITY_JSON_POINTER), 0), (4321, webhook.state().duplicate_count));
}

#[tokio::test]
async fn unsealed_usage_of_removed_region_is_sent_once() {
    let ((webhook, fixture), stream) = (start_webhook("").await, FakeUsageStream::new());
    stream.add_window(US, 0, &[(SHOP_TENANT, 1)]);
    stream.report_egress(US, 1, &[(SHOP_TENANT, 20)]);
    stream.remove_region(US);
    // A joining region may have the removal before it has all of the removed region's lane.
    stream.is_joining.set(true);
    fixture.run_once(&stream).await;
    assert_eq!(webhook.sum_field(QUANTITY_JSON_POINTER), 1);

    stream.report_egress(US, 1, &[(SHOP_TENANT, 300), (LAB_TENANT, 4000)]);
    stream.is_joining.set(false);
    for _ in 0..2 {
        fixture.run_once(&stream).await;
        assert_eq!(webhook.sum_field(QUANTITY_JSON_POINTER), 4321);
        assert_eq!(webhook.state().duplicate_count, 0);
    }
}
