//! Generates the same publish load for every system under test.
//!
//! An open-loop load sends events on a fixed schedule and measures latency from the scheduled time, so that a stall
//! counts against every event that it delays. A closed-loop load sends as fast as acks allow and measures latency from
//! the actual send.

use std::sync::Arc;
use std::time::Duration;

use rustix::process::setpriority_process;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::DEFAULT_STEP_TIMEOUT;
use crate::ack_tracker::{AckTracker, PublishStats};
use crate::cluster::BenchPublisher;
use crate::error::BenchError;
use crate::flights;
use crate::latency::Latencies;
use crate::pace::{EventGenerator, SendSchedule, ValueHeader};
use crate::plan::{BenchTimings, EventValueSource, PublishLoad};

/// Nice value of the open-loop sender thread, which would fall behind on a fully loaded machine. It has no effect if
/// the user may not raise priorities.
const SENDER_NICE_VALUE: i32 = -10;
const SEND_LIMIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Publishes for the warm-up and measured periods, then waits for all acks.
///
/// # Errors
/// Fails if an event is rejected or not acknowledged in time.
pub async fn publish(
    sender: BenchPublisher,
    load: PublishLoad,
    timings: BenchTimings,
    tracker: Arc<AckTracker>,
) -> Result<PublishStats, BenchError> {
    let _cancel_on_drop = CancelLoadOnDrop(&tracker);
    let handle = Handle::current();
    let sender_tracker = Arc::clone(&tracker);
    // Use a dedicated thread: the runtime's timers are too coarse for due times, and other tasks must not delay the
    // sender.
    let stats = spawn_blocking(move || {
        let mut sender = sender;
        if load.target_events_per_sec.is_some() {
            let _ = setpriority_process(None, SENDER_NICE_VALUE);
        }
        let stats = handle.block_on(send_all(&mut sender, load, timings, &sender_tracker));
        // Restore the priority, because the thread returns to the blocking pool.
        let _ = setpriority_process(None, 0);
        stats.map(|stats| (sender, stats))
    });
    let (sender, SendStats { delay_behind_schedule, time_to_last_send }) = stats.await??;
    let mut finish_future = std::pin::pin!(sender.finish());
    loop {
        let acked_before_wait = tracker.acked_count();
        match timeout(DEFAULT_STEP_TIMEOUT, &mut finish_future).await {
            Ok(finish_result) => {
                finish_result?;
                return tracker.finish(delay_behind_schedule, time_to_last_send);
            }
            // Keep waiting as long as acks are still arriving.
            Err(_) if tracker.acked_count() > acked_before_wait => {}
            Err(_) => return Err(BenchError::other("events were not acknowledged in time")),
        }
    }
}

/// Stops the sender thread if the load's future is dropped.
struct CancelLoadOnDrop<'a>(&'a AckTracker);

impl Drop for CancelLoadOnDrop<'_> {
    fn drop(&mut self) {
        self.0.record_failure(BenchError::other("the load has ended"));
    }
}

/// Timing statistics collected by the sender.
struct SendStats {
    delay_behind_schedule: Latencies,
    time_to_last_send: Duration,
}

async fn send_all(
    sender: &mut BenchPublisher,
    load: PublishLoad,
    timings: BenchTimings,
    tracker: &AckTracker,
) -> Result<SendStats, BenchError> {
    let events = EventGenerator::new(load.value_bytes);
    let flights = if load.value_source == EventValueSource::FlightDataset {
        flights::load_flight_events()?
    } else {
        &[]
    };
    let send_schedule = load.target_events_per_sec.map(SendSchedule::new);
    let clock = tracker.clock();
    let load_end = timings.warm_up_period + timings.measured_period;
    let mut stats = SendStats { delay_behind_schedule: Latencies::new(), time_to_last_send: Duration::ZERO };
    for index in 0..load.max_events_fitting_disk {
        let due_time = match send_schedule {
            Some(send_schedule) => {
                let due_time = send_schedule.scheduled_send_time(index);
                clock.sleep_until(due_time);
                tracker.acquire_in_flight_permit().await;
                due_time
            }
            None => {
                while tracker.is_paused_at(index) {
                    std::thread::sleep(SEND_LIMIT_POLL_INTERVAL);
                }
                tracker.acquire_in_flight_permit().await;
                clock.now()
            }
        };
        let is_load_finished = load.max_events.map_or(due_time >= load_end, |max_events| index >= max_events);
        // A long load above the system's capacity would need minutes more to send its remaining events.
        let is_out_of_time = load.is_steady_state && stats.time_to_last_send >= load_end;
        if is_load_finished || is_out_of_time || tracker.has_failed() {
            break;
        }
        if send_schedule.is_some() {
            stats.time_to_last_send = clock.now();
            if due_time >= timings.warm_up_period {
                stats.delay_behind_schedule.record(stats.time_to_last_send.saturating_sub(due_time));
            }
        }
        let value = match load.value_source {
            EventValueSource::RandomWithHeader => {
                events.value(ValueHeader { index, scheduled_send_time: due_time })
            }
            EventValueSource::RandomWithoutHeader => events.value_without_header(index),
            EventValueSource::FlightDataset => flights[index as usize % flights.len()].clone(),
            EventValueSource::RotatingList(values) => values[index as usize % values.len()].clone(),
        };
        sender.send(events.key(index), value, due_time).await?;
    }
    Ok(stats)
}
