//! The outcome and wakers shared by the events of one batch. Sharing them means that an event needs no allocation, and
//! acknowledging a batch is a single write.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use parking_lot::Mutex;

use super::core::Place;
use super::error::PublishError;
use super::event::Ack;
use crate::shell;

/// The waiters for the events of one batch, in event order.
pub(super) trait Waiters: Default {
    /// The data tracked for each event.
    type One;
    /// The handle that the caller receives for each event.
    type Ticket;

    /// Registers one more event and returns its ticket.
    fn add(&mut self, one: Self::One) -> Self::Ticket;

    /// Returns an entry for each event, to register the events with other batches.
    fn ones(&self, now: Instant) -> Vec<Self::One>;

    /// Redirects each event's waiter to its ticket in the batch that the event moved to.
    fn moved(self, to: Vec<Self::Ticket>);
}

/// An event that the publisher has accepted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Taken {
    pub(super) at: Instant,
    /// The event's share of the publisher's memory limit, in bytes.
    pub(super) cost: usize,
}

#[derive(Debug)]
struct Outcome {
    at: Instant,
    result: Result<Place, PublishError>,
}

#[derive(Debug)]
enum Settled {
    Here(Outcome),
    /// The events moved to other batches, whose receipts hold their outcomes.
    Elsewhere(Vec<Delivery>),
}

#[derive(Debug, Default)]
struct Receipt {
    settled: OnceLock<Settled>,
    /// One slot for each delivery that was polled.
    wakers: Mutex<Vec<Waker>>,
}

impl Receipt {
    fn settle(&self, settled: Settled) {
        if self.settled.set(settled).is_ok() {
            // A delivery that locks `wakers` after this point sees the outcome instead of registering.
            let wakers = std::mem::take(&mut *self.wakers.lock());
            wakers.into_iter().for_each(Waker::wake);
        }
    }
}

/// The publisher's side of a receipt. Dropping it unsettled fails the events with `PublishError::Closed`.
#[derive(Debug, Default)]
pub(super) struct Promise {
    receipt: Arc<Receipt>,
    events: u32,
    cost: usize,
}

impl Promise {
    /// Sets the outcome of the events, and returns the bytes of memory to release.
    pub(super) fn settle(self, at: Instant, result: Result<Place, PublishError>) -> usize {
        self.receipt.settle(Settled::Here(Outcome { at, result }));
        self.cost
    }
}

impl Waiters for Promise {
    type One = Taken;
    type Ticket = Delivery;

    fn add(&mut self, taken: Taken) -> Delivery {
        let index = self.events;
        self.events += 1;
        self.cost += taken.cost;
        Delivery { receipt: Arc::clone(&self.receipt), taken: taken.at, index, place: None }
    }

    fn ones(&self, now: Instant) -> Vec<Taken> {
        let events = self.events.max(1) as usize;
        // The first event takes the remainder of the division.
        let cost = |index| self.cost / events + if index == 0 { self.cost % events } else { 0 };
        (0..self.events).map(|index| Taken { at: now, cost: cost(index) }).collect()
    }

    fn moved(self, to: Vec<Delivery>) {
        self.receipt.settle(Settled::Elsewhere(to));
    }
}

impl Drop for Promise {
    fn drop(&mut self) {
        if self.receipt.settled.get().is_none() {
            let outcome = Outcome { at: shell::now(), result: Err(PublishError::Closed) };
            self.receipt.settle(Settled::Here(outcome));
        }
    }
}

/// A future that resolves to an event's acknowledgement. Dropping it does not cancel the event.
#[derive(Debug)]
pub struct Delivery {
    receipt: Arc<Receipt>,
    taken: Instant,
    /// The event's index in its batch.
    index: u32,
    /// The index of this delivery's waker in the receipt, once it has been polled.
    place: Option<u32>,
}

impl Future for Delivery {
    type Output = Result<Ack, PublishError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let this = &mut *self;
        loop {
            if let Some(ack) = this.outcome() {
                return Poll::Ready(ack);
            }
            let mut wakers = this.receipt.wakers.lock();
            // Check again under the lock, because a waker registered after settling is never woken.
            if this.receipt.settled.get().is_some() {
                continue;
            }
            match this.place.and_then(|place| wakers.get_mut(place as usize)) {
                Some(waker) => waker.clone_from(context.waker()),
                None => {
                    this.place = Some(wakers.len() as u32);
                    wakers.push(context.waker().clone());
                }
            }
            return Poll::Pending;
        }
    }
}

impl Delivery {
    /// Returns how many of the required regions had not confirmed the event when it was acknowledged. The requirement
    /// comes from [`in_regions`](crate::Publisher::in_regions) or from the stream's settings.
    ///
    /// The event is stored even if regions are missing. To wait for them, use
    /// [`Client::await_durable`](crate::Client::await_durable). Call this method after the acknowledgement has arrived:
    ///
    /// ```no_run
    /// # async fn example(mut delivery: meridian_sdk::Delivery) -> Result<(), meridian_sdk::PublishError> {
    /// let ack = (&mut delivery).await?;
    /// println!("stored in {} regions, {} pending", ack.regions.len(), delivery.missing_regions());
    /// # Ok(())
    /// # }
    /// ```
    pub fn missing_regions(&self) -> u32 {
        match self.receipt.settled.get() {
            Some(Settled::Here(outcome)) => outcome.result.as_ref().map_or(0, |place| place.missing_regions),
            Some(Settled::Elsewhere(to)) => to[self.index as usize].missing_regions(),
            None => 0,
        }
    }

    /// Returns the event's outcome if it is known, following redirects to other batches.
    fn outcome(&mut self) -> Option<Result<Ack, PublishError>> {
        loop {
            let (receipt, index) = match self.receipt.settled.get()? {
                Settled::Here(outcome) => return Some(self.ack(outcome)),
                Settled::Elsewhere(to) => {
                    let next = &to[self.index as usize];
                    (Arc::clone(&next.receipt), next.index)
                }
            };
            (self.receipt, self.index, self.place) = (receipt, index, None);
        }
    }

    fn ack(&self, outcome: &Outcome) -> Result<Ack, PublishError> {
        outcome.result.as_ref().map_err(PublishError::clone).map(|place| Ack {
            lane: place.lane,
            offset: place.first.plus(u64::from(self.index)),
            hlc: place.hlc,
            regions: Arc::clone(&place.regions),
            duplicate: place.duplicate,
            latency: outcome.at.saturating_duration_since(self.taken),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;
    use std::time::Duration;

    use meridian_types::{Hlc, Lane, Offset, Origin, Partition, RegionId, StreamId};

    use super::*;

    #[derive(Default)]
    struct Count(AtomicUsize);

    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    fn place() -> Place {
        let lane = Lane { stream: StreamId(1), partition: Partition(0), origin: Origin::first(RegionId(1)) };
        let regions = vec!["us".into()].into();
        Place { lane, first: Offset(10), hlc: Hlc(1), regions, missing_regions: 1, duplicate: false }
    }

    fn poll(delivery: &mut Delivery, count: &Arc<Count>) -> Poll<Result<Ack, PublishError>> {
        let waker = Waker::from(Arc::clone(count));
        Pin::new(delivery).poll(&mut Context::from_waker(&waker))
    }

    fn promise(events: usize) -> (Promise, Vec<Delivery>, Instant) {
        let (mut promise, at) = (Promise::default(), Instant::now());
        let deliveries = (0..events).map(|_| promise.add(Taken { at, cost: 100 })).collect();
        (promise, deliveries, at)
    }

    #[test]
    fn each_event_learns_its_place_and_each_that_waits_is_woken_once() {
        let (promise, mut deliveries, at) = promise(4);
        let counts: Vec<Arc<Count>> = (0..4).map(|_| Arc::default()).collect();
        // The first delivery is polled by two tasks in turn, the second twice, and the third only after settling. The
        // last is dropped.
        let early = Arc::new(Count::default());
        assert!(poll(&mut deliveries[0], &early).is_pending());
        assert!(poll(&mut deliveries[0], &counts[0]).is_pending());
        assert!(poll(&mut deliveries[1], &counts[1]).is_pending());
        assert!(poll(&mut deliveries[1], &counts[1]).is_pending());
        assert!(poll(&mut deliveries[3], &counts[3]).is_pending());
        deliveries.pop();
        assert_eq!(promise.settle(at + Duration::from_millis(7), Ok(place())), 400);
        let woken = |count: &Arc<Count>| count.0.load(Ordering::Relaxed);
        assert_eq!((woken(&early), woken(&counts[0]), woken(&counts[1])), (0, 1, 1));
        for (index, delivery) in deliveries.iter_mut().enumerate() {
            let Poll::Ready(Ok(ack)) = poll(delivery, &counts[2]) else { panic!("the delivery should be acknowledged") };
            assert_eq!((ack.offset, ack.latency), (Offset(10 + index as u64), Duration::from_millis(7)));
        }
        assert_eq!((woken(&counts[2]), deliveries[2].missing_regions()), (0, 1));
    }

    #[test]
    fn a_failure_reaches_each_and_a_promise_that_is_dropped_is_one() {
        let (failing, mut deliveries, at) = promise(2);
        failing.settle(at, Err(PublishError::Protocol("nonsense".into())));
        let (dropped, more, _) = promise(1);
        deliveries.extend(more);
        drop(dropped);
        let count = Arc::default();
        let mut errors = Vec::new();
        for delivery in &mut deliveries {
            let Poll::Ready(Err(error)) = poll(delivery, &count) else { panic!("it failed") };
            errors.push(error);
        }
        let nonsense = PublishError::Protocol("nonsense".into());
        assert_eq!(errors, [nonsense.clone(), nonsense, PublishError::Closed]);
    }

    #[test]
    fn events_that_moved_to_other_batches_are_waited_for_there() {
        let (first, mut deliveries, at) = promise(3);
        let counts: Vec<Arc<Count>> = (0..3).map(|_| Arc::default()).collect();
        assert!(poll(&mut deliveries[0], &counts[0]).is_pending());
        assert!(poll(&mut deliveries[1], &counts[1]).is_pending());
        let (mut one, mut other) = (Promise::default(), Promise::default());
        one.add(Taken { at, cost: 7 });
        let parts = first.ones(at + Duration::from_secs(1));
        let mut to = Vec::new();
        for (index, part) in parts.into_iter().enumerate() {
            to.push(if index == 1 { other.add(part) } else { one.add(part) });
        }
        first.moved(to);
        let woken = || counts.iter().map(|count| count.0.load(Ordering::Relaxed)).collect::<Vec<_>>();
        assert_eq!(woken(), [1, 1, 0]);
        for (delivery, count) in deliveries.iter_mut().zip(&counts) {
            assert!(poll(delivery, count).is_pending());
        }
        let late = at + Duration::from_secs(2);
        let costs = (one.settle(late, Ok(place())), other.settle(late, Err(PublishError::Closed)));
        assert_eq!(costs, (207, 100), "the publisher gets back what they took");
        assert_eq!(woken(), [2, 2, 1]);
        assert_eq!((deliveries[0].missing_regions(), deliveries[1].missing_regions()), (1, 0));
        let mut outcome = |index: usize| match poll(&mut deliveries[index], &counts[index]) {
            Poll::Ready(result) => result.map(|ack| (ack.offset, ack.latency)),
            Poll::Pending => panic!("the delivery should be ready"),
        };
        assert_eq!(outcome(0), Ok((Offset(11), Duration::from_secs(2))), "it is as old as it was");
        assert_eq!(outcome(1), Err(PublishError::Closed));
        assert_eq!(outcome(2), Ok((Offset(12), Duration::from_secs(2))));
    }

    #[test]
    fn an_outcome_that_comes_while_it_is_waited_for_is_never_missed() {
        for _ in 0..300 {
            let (promise, mut deliveries, at) = promise(64);
            let settling = std::thread::spawn(move || promise.settle(at, Ok(place())));
            let acks = futures::executor::block_on(futures::future::join_all(&mut deliveries));
            assert!(acks.iter().all(Result::is_ok));
            assert_eq!(settling.join().unwrap(), 6400);
        }
    }
}
