//! Tests sinks after a region is restored, and ledgers built on the client.

use meridian_ledger::{Ledger, LedgerEvent};
use meridian_rating::{Meter, Month};
use meridian_sinks::build_ledger;
use meridian_types::Timestamp;

use crate::fixture::wait_until;
use crate::stream::{FakeStream, LAB, SHOP, US, US_RESTORED};
use crate::webhook::{QUANTITY_POINTER, start_webhook};

fn total_egress(ledger: &Ledger, stream: &FakeStream) -> i128 {
    let rows = ledger
        .tenants()
        .into_iter()
        .flat_map(|tenant| ledger.daily_usage(tenant, Month::of(Timestamp(stream.start))));
    rows.filter(|row| row.meter == Meter::Egress).flat_map(|row| row.days).sum::<u128>() as i128
}

#[tokio::test]
async fn ledger_stops_at_cut() {
    let stream = FakeStream::new().with_sample_records();
    let original = build_ledger(&stream, None, &mut |_| {}).await.unwrap();
    stream.add_window(US_RESTORED, 1, &[(SHOP, 5)]);
    stream.add_window(US, 1, &[(SHOP, 6)]);
    let (mut cut, mut invoices) = (original.cut(), 0);
    let replayed = build_ledger(&stream, Some(&cut), &mut |event| {
        invoices += usize::from(matches!(event, LedgerEvent::Invoice(_)))
    })
    .await;
    assert!(replayed.unwrap() == original && invoices == 2);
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
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new());
    stream.add_window(US, 0, &[(SHOP, 1)]);
    stream.add_window(US_RESTORED, 1, &[(SHOP, 20)]);
    fixture.run_once(&stream).await;
    // Frames from before the restore arrive late from another region. They seal a usage window that the restored
    // region has also sealed.
    stream.add_window(US, 1, &[(SHOP, 300), (LAB, 4000)]);
    hook.state().down_after = Some(3);
    fixture.run_expecting_failure(&stream).await;
    // The outage stopped the sink between two adjustments. Add usage to the old and the restored lane before it
    // resumes.
    stream.report_egress(US, 2, &[(LAB, 50_000)]);
    stream.add_window(US_RESTORED, 2, &[(SHOP, 600_000)]);
    hook.state().down_after = None;
    fixture.run_once(&stream).await;
    let ledger = build_ledger(&stream, None, &mut |_| {}).await.unwrap();
    assert_eq!((hook.sum(QUANTITY_POINTER), total_egress(&ledger, &stream)), (654_321, 654_321));
    let state = hook.state();
    assert_eq!(state.duplicates, 0);
    assert_eq!(
        state.accepted.values().filter(|event| event["data"]["reason"] == "after a restore").count(),
        3
    );
}

#[tokio::test]
async fn temporarily_short_lane_is_reported_and_not_resent() {
    let ((hook, fixture), stream) = (start_webhook("").await, FakeStream::new());
    stream.add_window(US, 0, &[(SHOP, 1)]);
    stream.add_window(US, 1, &[(SHOP, 20)]);
    fixture.run_once(&stream).await;
    let tail = stream.lanes.borrow_mut().get_mut(&US).unwrap().split_off(3);
    stream.add_window(US_RESTORED, 2, &[(SHOP, 300)]);
    let scenario = async {
        wait_until("delivery continues", || hook.count() == 3).await;
        stream.lanes.borrow_mut().get_mut(&US).unwrap().extend(tail);
        stream.add_window(US_RESTORED, 3, &[(SHOP, 4000)]);
        wait_until("delivery continues", || hook.count() == 4).await;
    };
    fixture.run_during(&stream, scenario).await;
    assert_eq!(fixture.event_log().matches("were lost in a restore").count(), 1);
    assert_eq!((hook.sum(QUANTITY_POINTER), 0), (4321, hook.state().duplicates));
}
