//! Tracks one round of the queue benchmark, in which every event must be delivered once and acknowledged. Workers
//! report from any thread.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::PATIENCE;
use crate::error::BenchError;
use crate::pace::Stamp;

/// Number of queue workers, each with its own connection.
pub const WORKERS: usize = 16;
/// Maximum number of events that a worker receives at a time.
pub const TAKEN: usize = 100;
/// Time that a worker waits for events before checking whether the round is over.
pub const WAIT: Duration = Duration::from_millis(100);

/// Delivery and ack progress for a set of events, whose stamps are numbered from 0.
#[derive(Debug)]
pub struct Round {
    begun: Instant,
    /// One flag per event index.
    taken: Vec<AtomicBool>,
    acknowledged: Mutex<Acknowledged>,
}

#[derive(Debug)]
struct Acknowledged {
    events: usize,
    last: Instant,
}

impl Round {
    /// Starts a round of `events` events.
    pub fn of(events: u64) -> Self {
        let begun = Instant::now();
        let taken = (0..events).map(|_| AtomicBool::new(false)).collect();
        Self { begun, taken, acknowledged: Mutex::new(Acknowledged { events: 0, last: begun }) }
    }

    /// Records that a worker received an event.
    ///
    /// # Errors
    /// Fails if the event is a duplicate or not part of this round.
    pub fn taken(&self, value: &[u8]) -> Result<(), BenchError> {
        let number = Stamp::of(value).and_then(|stamp| usize::try_from(stamp.index).ok());
        let mark = number.and_then(|number| self.taken.get(number));
        if mark.is_some_and(|mark| !mark.swap(true, Ordering::Relaxed)) {
            return Ok(());
        }
        let events = self.taken.len();
        Err(BenchError::wrong(format!("event {number:?} of {events} came twice, or is none of them")))
    }

    /// Records that the server confirmed `events` more acks.
    pub fn acknowledged(&self, events: usize) {
        let mut acknowledged = self.acknowledged.lock();
        acknowledged.events += events;
        acknowledged.last = Instant::now();
    }

    /// Returns whether any event is still unacknowledged.
    ///
    /// # Errors
    /// Fails if no ack has arrived within the timeout.
    pub fn is_on(&self) -> Result<bool, BenchError> {
        let Acknowledged { events, last } = *self.acknowledged.lock();
        let all = self.taken.len();
        if events < all && last.elapsed() > PATIENCE {
            let what = format!("{events} events of {all} were acknowledged, and no more");
            return Err(BenchError::wrong(what));
        }
        Ok(events < all)
    }

    /// Returns the time from the start to the last ack.
    pub fn took(&self) -> Duration {
        self.acknowledged.lock().last - self.begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pace::Events;

    #[test]
    fn each_event_comes_once_and_the_round_ends_with_the_last_acknowledgement() {
        let (round, events) = (Round::of(2), Events::new(0));
        let value = |index| events.value(Stamp { index, due: Duration::ZERO });
        for index in 0..2 {
            assert!(round.is_on().unwrap());
            round.taken(&value(index)).unwrap();
            round.acknowledged(1);
        }
        assert!(!round.is_on().unwrap());
        for wrong in [value(1), value(2), "".into()] {
            assert!(round.taken(&wrong).is_err(), "{wrong:?}");
        }
    }
}
