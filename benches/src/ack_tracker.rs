//! Collects the statistics of a publish load as its acks arrive from any thread.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::BenchError;
use crate::latency::Latencies;
use crate::pace::LoadClock;
use crate::plan::BenchTimings;

/// The statistics of a publish load.
#[derive(Debug)]
pub struct PublishStats {
    /// Number of acknowledged events, including the warm-up.
    pub total_ack_count: u64,
    /// Number of events acknowledged during the measured period.
    pub acks_in_measured_period: u64,
    /// Latency from an event's scheduled send time to its ack, excluding the warm-up.
    pub ack_latency: Latencies,
    /// Time from the start of the load to the first ack.
    pub time_to_first_ack: Duration,
    /// Time from the start of the load to the last ack.
    pub time_to_last_ack: Duration,
    /// How late events were sent compared with their schedule, in a fixed-rate load.
    pub delay_behind_schedule: Latencies,
    /// Time from the start of the load until the last event was sent.
    pub time_to_last_send: Duration,
}

/// Receives the acks and failures of one load, and limits its unacknowledged events.
#[derive(Debug)]
pub struct AckTracker {
    clock: OnceLock<LoadClock>,
    timings: BenchTimings,
    /// Limits the events in flight: each unacknowledged event holds one permit. `None` if the client applies its own
    /// limit.
    in_flight_permits: Option<Semaphore>,
    /// Number of events that the load may send in total, until the limit is raised.
    send_limit: AtomicU64,
    has_failed: AtomicBool,
    inner: Mutex<AckTrackerState>,
}

#[derive(Debug)]
struct AckTrackerState {
    stats: PublishStats,
    error: Option<BenchError>,
}

impl AckTracker {
    /// Creates a tracker that allows up to `max_in_flight` unacknowledged events.
    pub fn new(timings: BenchTimings, max_in_flight: Option<usize>) -> Self {
        let inner = Mutex::new(AckTrackerState { stats: PublishStats::new(), error: None });
        let in_flight_permits = max_in_flight.map(Semaphore::new);
        Self {
            clock: OnceLock::new(),
            timings,
            in_flight_permits,
            send_limit: AtomicU64::new(u64::MAX),
            has_failed: AtomicBool::new(false),
            inner,
        }
    }

    /// Returns the clock that times this load. The clock starts on the first call, which comes after all clients have
    /// connected.
    pub fn clock(&self) -> LoadClock {
        *self.clock.get_or_init(LoadClock::start)
    }

    /// Records the ack of the event whose scheduled send time was `due`.
    pub fn record_ack(&self, due: Duration) {
        self.record_ack_at(due, self.clock().now());
    }

    /// Records an ack that arrived at `ack_time` for the event scheduled at `due`.
    pub fn record_ack_at(&self, due: Duration, ack_time: Duration) {
        self.record_acks(&[(due, ack_time)]);
    }

    /// Like [`AckTracker::record_ack_at`], for pairs of `due` and `ack_time`.
    pub fn record_acks(&self, acks: &[(Duration, Duration)]) {
        let mut inner = self.inner.lock();
        for (due, ack_time) in acks {
            inner.stats.record_ack(&self.timings, *due, *ack_time);
        }
        drop(inner);
        if let Some(window) = &self.in_flight_permits {
            window.add_permits(acks.len());
        }
    }

    /// Whether the sender waits for acks before it sends more events.
    pub fn limits_events_in_flight(&self) -> bool {
        self.in_flight_permits.is_some()
    }

    /// Records a failed event, which fails the whole load.
    pub fn record_failure(&self, error: BenchError) {
        self.inner.lock().error.get_or_insert(error);
        self.has_failed.store(true, Ordering::Relaxed);
        if let Some(window) = &self.in_flight_permits {
            window.close();
        }
    }

    /// Waits until another event may be in flight. Returns immediately if there is no limit or the load has failed.
    pub async fn acquire_in_flight_permit(&self) {
        if let Some(window) = &self.in_flight_permits
            && let Ok(permit) = window.acquire().await
        {
            permit.forget();
        }
    }

    /// Makes the sender pause once it has sent `events` events in total.
    pub fn set_send_limit(&self, events: u64) {
        self.send_limit.store(events, Ordering::Relaxed);
    }

    /// Returns whether the sender must wait before it sends event `index`. A failure ends the wait.
    pub fn is_paused_at(&self, index: u64) -> bool {
        index >= self.send_limit.load(Ordering::Relaxed) && !self.has_failed()
    }

    pub fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Returns the number of events acknowledged so far.
    pub fn acked_count(&self) -> u64 {
        self.inner.lock().stats.total_ack_count
    }

    /// Returns the final statistics, combined with the sender's timings.
    ///
    /// # Errors
    /// Returns the first recorded failure.
    pub fn finish(
        &self,
        delay_behind_schedule: Latencies,
        time_to_last_send: Duration,
    ) -> Result<PublishStats, BenchError> {
        let mut inner = self.inner.lock();
        if let Some(error) = inner.error.take() {
            return Err(error);
        }
        let stats = std::mem::replace(&mut inner.stats, PublishStats::new());
        Ok(PublishStats { delay_behind_schedule, time_to_last_send, ..stats })
    }
}

impl PublishStats {
    fn new() -> Self {
        Self {
            total_ack_count: 0,
            acks_in_measured_period: 0,
            ack_latency: Latencies::new(),
            time_to_first_ack: Duration::ZERO,
            time_to_last_ack: Duration::ZERO,
            delay_behind_schedule: Latencies::new(),
            time_to_last_send: Duration::ZERO,
        }
    }

    fn record_ack(&mut self, timings: &BenchTimings, due: Duration, ack_time: Duration) {
        if self.total_ack_count == 0 {
            self.time_to_first_ack = ack_time;
        }
        self.total_ack_count += 1;
        self.time_to_last_ack = self.time_to_last_ack.max(ack_time);
        let measurement_end = timings.warm_up_period + timings.measured_period;
        self.acks_in_measured_period +=
            u64::from(ack_time >= timings.warm_up_period && ack_time < measurement_end);
        if due >= timings.warm_up_period {
            self.ack_latency.record(ack_time.saturating_sub(due));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn new_tracker(window: Option<usize>) -> AckTracker {
        let timings =
            BenchTimings { warm_up_period: ms(100), measured_period: ms(100), ..BenchTimings::QUICK };
        AckTracker::new(timings, window)
    }

    #[test]
    fn excludes_warm_up_from_measurement() {
        let tracker = new_tracker(None);
        // The four events are: entirely in the warm-up; sent in the warm-up and acked after it; entirely in the
        // measured period; acked after that period.
        for (due, ack_time) in [(0, 50), (90, 110), (110, 150), (190, 230)] {
            tracker.record_ack_at(ms(due), ms(ack_time));
        }
        let stats = tracker.finish(Latencies::new(), ms(190)).unwrap();
        assert_eq!(
            (stats.total_ack_count, stats.acks_in_measured_period, stats.ack_latency.count()),
            (4, 2, 2)
        );
        assert_eq!(stats.time_to_first_ack, ms(50));
        assert_eq!((stats.time_to_last_ack, stats.time_to_last_send), (ms(230), ms(190)));
        let max_latency_micros = stats.ack_latency.quantiles().unwrap().max_micros;
        assert!(
            max_latency_micros.abs_diff(40_000) <= 40,
            "counted from when it was due: {max_latency_micros}"
        );
    }

    #[test]
    fn send_limit_pauses_sender_until_failure() {
        let tracker = new_tracker(None);
        assert!(!tracker.is_paused_at(2));
        tracker.set_send_limit(2);
        assert!(!tracker.is_paused_at(1) && tracker.is_paused_at(2));
        tracker.record_failure(BenchError::other("refused"));
        assert!(!tracker.is_paused_at(2));
    }

    #[tokio::test]
    async fn ack_frees_slot_and_failure_unblocks_waiters() {
        let tracker = new_tracker(Some(1));
        tracker.acquire_in_flight_permit().await;
        let second_slot = tracker.acquire_in_flight_permit();
        tokio::pin!(second_slot);
        assert!(futures::poll!(second_slot.as_mut()).is_pending());
        tracker.record_ack(ms(0));
        second_slot.await;
        tracker.record_failure(BenchError::other("refused"));
        tracker.acquire_in_flight_permit().await;
        assert!(tracker.has_failed() && tracker.finish(Latencies::new(), ms(0)).is_err());
    }
}
