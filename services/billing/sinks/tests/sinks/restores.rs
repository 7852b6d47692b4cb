//! Tests sinks after a region is restored, and ledgers built on the client.

use meridian_ledger::{Booked, Books};
use meridian_rating::{Meter, Month};
use meridian_sinks::fold;
use meridian_types::Timestamp;

use crate::rig::until;
use crate::stream::{LAB, SHOP, Stream, US, US_RESTORED};
use crate::webhook::{QUANTITY, hook};

fn egress(books: &Books, stream: &Stream) -> i128 {
    let rows =
        books.tenants().into_iter().flat_map(|tenant| books.days(tenant, Month::of(Timestamp(stream.start))));
    rows.filter(|row| row.meter == Meter::Egress).flat_map(|row| row.days).sum::<u128>() as i128
}

#[tokio::test]
async fn a_fold_ends_at_its_cut() {
    let stream = Stream::new().with_some_of_each();
    let then = fold(&stream, None, &mut |_| {}).await.unwrap();
    stream.window(US_RESTORED, 1, &[(SHOP, 5)]);
    stream.window(US, 1, &[(SHOP, 6)]);
    let (mut cut, mut invoices) = (then.cut(), 0);
    let again = fold(&stream, Some(&cut), &mut |booked| {
        invoices += usize::from(matches!(booked, Booked::Invoice(_)))
    })
    .await;
    assert!(again.unwrap() == then && invoices == 2);
    assert_eq!(egress(&fold(&stream, None, &mut |_| {}).await.unwrap(), &stream), 1539);
    cut.lanes[0].end += 100;
    assert!(
        fold(&stream, Some(&cut), &mut |_| {})
            .await
            .unwrap_err()
            .to_string()
            .contains("is missing usage frames")
    );
}

#[tokio::test]
async fn frames_of_before_a_restore_that_come_late_are_made_up_for() {
    let ((hook, rig), stream) = (hook("").await, Stream::new());
    stream.window(US, 0, &[(SHOP, 1)]);
    stream.window(US_RESTORED, 1, &[(SHOP, 20)]);
    rig.once(&stream).await;
    // These frames survived in another region. They seal a window that the new incarnation has also sealed.
    stream.window(US, 1, &[(SHOP, 300), (LAB, 4000)]);
    hook.inside().down_at = Some(3);
    rig.fails(&stream).await;
    // The run stopped between the two adjustments, and both lanes grow before the next run.
    stream.egress(US, 2, &[(LAB, 50_000)]);
    stream.window(US_RESTORED, 2, &[(SHOP, 600_000)]);
    hook.inside().down_at = None;
    rig.once(&stream).await;
    let books = fold(&stream, None, &mut |_| {}).await.unwrap();
    assert_eq!((hook.sum(QUANTITY), egress(&books, &stream)), (654_321, 654_321));
    let inside = hook.inside();
    assert_eq!(inside.doubles, 0);
    assert_eq!(inside.taken.values().filter(|event| event["data"]["reason"] == "after a restore").count(), 3);
}

#[tokio::test]
async fn a_lane_that_is_shorter_for_a_while_is_told_and_not_sent_twice() {
    let ((hook, rig), stream) = (hook("").await, Stream::new());
    stream.window(US, 0, &[(SHOP, 1)]);
    stream.window(US, 1, &[(SHOP, 20)]);
    rig.once(&stream).await;
    let tail = stream.lanes.borrow_mut().get_mut(&US).unwrap().split_off(3);
    stream.window(US_RESTORED, 2, &[(SHOP, 300)]);
    let story = async {
        until("it goes on", || hook.count() == 3).await;
        stream.lanes.borrow_mut().get_mut(&US).unwrap().extend(tail);
        stream.window(US_RESTORED, 3, &[(SHOP, 4000)]);
        until("it goes on", || hook.count() == 4).await;
    };
    rig.during(&stream, story).await;
    assert_eq!(rig.said().matches("were lost in a restore").count(), 1);
    assert_eq!((hook.sum(QUANTITY), 0), (4321, hook.inside().doubles));
}
