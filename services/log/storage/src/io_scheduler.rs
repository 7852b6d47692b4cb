//! Schedules all of a node's background work on the disk, so that it does not delay publishes.
//!
//! Background work proceeds in small steps, and asks after each one how long to pause. While the volume receives
//! writes, the pauses space out the steps of all jobs, which then take a fixed share of the time together. No job holds a
//! lock, so a stalled job cannot block another. Pauses affect only timing, never a result.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Each step reserves this multiple of its duration.
const RESERVED_TO_STEP_TIME_RATIO: u32 = 4;
/// Caps a pause, so that one disk stall does not suspend all jobs for long.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// Background work runs at full speed once the volume has had no other writes for this long.
const IDLE_AFTER: Duration = Duration::from_millis(100);
/// A job that must keep up may always process this multiple of the write rate. It may run only part of the time.
const KEEP_UP_FACTOR: f64 = 4.0;
/// The time constant of the write rate's moving average, in seconds.
const WRITE_RATE_WINDOW_SECS: f64 = 1.0;

/// The kind of a finished step of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackgroundStep {
    /// The job may take as long as it needs.
    CanWait,
    /// The job's backlog grows with every publish, and the step has processed these bytes of it.
    MustKeepUp(u64),
}

/// Shared by all background jobs of a volume.
#[derive(Debug, Default)]
pub struct IoScheduler(Mutex<Schedule>);

impl IoScheduler {
    /// Returns how long to pause after a step that began at `started_at`.
    pub fn pause_after(&self, step: BackgroundStep, started_at: Instant) -> Duration {
        self.0.lock().pause_after(step, started_at, Instant::now())
    }

    /// Like [`Self::pause_after`], but blocks the thread for that time.
    pub fn sleep_after(&self, step: BackgroundStep, started_at: Instant) {
        let pause = self.pause_after(step, started_at);
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
    }

    /// Returns the bytes per second that were written recently, without those of background work.
    pub fn write_bytes_per_sec(&self) -> f64 {
        self.0.lock().write_bytes_per_sec_at(Instant::now())
    }

    /// Records a round with `bytes` of frames that are not background work.
    pub(crate) fn record_write(&self, bytes: u64, now: Instant) {
        self.0.lock().record_write(bytes, now);
    }
}

#[derive(Debug, Default)]
struct Schedule {
    last_write_at: Option<Instant>,
    write_bytes_per_sec: f64,
    /// The end of the latest pause.
    reserved_until: Option<Instant>,
}

impl Schedule {
    fn record_write(&mut self, bytes: u64, now: Instant) {
        self.write_bytes_per_sec = self.write_bytes_per_sec_at(now) + bytes as f64 / WRITE_RATE_WINDOW_SECS;
        self.last_write_at = Some(now);
    }

    fn write_bytes_per_sec_at(&self, now: Instant) -> f64 {
        let elapsed = self.last_write_at.map_or(0.0, |last| (now - last).as_secs_f64());
        self.write_bytes_per_sec * (-elapsed / WRITE_RATE_WINDOW_SECS).exp()
    }

    fn pause_after(&mut self, step: BackgroundStep, started_at: Instant, now: Instant) -> Duration {
        if self.last_write_at.is_none_or(|last| now - last >= IDLE_AFTER) {
            return Duration::ZERO;
        }
        let step_time = now - started_at;
        let slot_start = self.reserved_until.map_or(started_at, |reserved| reserved.max(started_at));
        let mut pause = (slot_start + step_time * RESERVED_TO_STEP_TIME_RATIO - now).min(MAX_PAUSE);
        if let BackgroundStep::MustKeepUp(bytes) = step {
            let allowed_secs = bytes as f64 / (KEEP_UP_FACTOR * self.write_bytes_per_sec.max(1.0));
            pause = pause.min(Duration::from_secs_f64(allowed_secs).saturating_sub(step_time));
        }
        self.reserved_until = self.reserved_until.max(Some(now + pause));
        pause
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MILLISECOND: Duration = Duration::from_millis(1);
    const STEP_BYTES: u64 = 1_000_000;

    /// Runs jobs whose steps take 1 ms beside a write every millisecond. Returns each job's steps in the last of five seconds.
    fn steps_per_second(jobs: &[BackgroundStep], write_bytes: Option<u64>) -> Vec<u32> {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let (mut next_starts, mut counts) = (vec![start; jobs.len()], vec![0; jobs.len()]);
        for tick in 1..=5_000 {
            let now = start + tick * MILLISECOND;
            if let Some(bytes) = write_bytes {
                schedule.record_write(bytes, now);
            }
            for (index, step) in jobs.iter().enumerate() {
                let (started_at, ended_at) = (next_starts[index], next_starts[index] + MILLISECOND);
                if ended_at <= now {
                    next_starts[index] = ended_at + schedule.pause_after(*step, started_at, ended_at);
                    counts[index] += u32::from(tick > 4_000);
                }
            }
        }
        counts
    }

    #[test]
    fn jobs_share_a_quarter_of_the_time_equally() {
        let (can_wait, must_keep_up) = (BackgroundStep::CanWait, BackgroundStep::MustKeepUp(STEP_BYTES));
        assert_eq!(steps_per_second(&[can_wait], Some(1_000)), [250]);
        assert_eq!(
            steps_per_second(&[can_wait, must_keep_up, can_wait, can_wait, can_wait], Some(1_000)),
            [50; 5]
        );
    }

    #[test]
    fn jobs_run_at_full_speed_without_writes() {
        assert_eq!(steps_per_second(&[BackgroundStep::CanWait; 2], None), [1_000; 2]);
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        schedule.record_write(1, start);
        assert_eq!(schedule.pause_after(BackgroundStep::CanWait, start, start + IDLE_AFTER), Duration::ZERO);
    }

    #[test]
    fn jobs_outpace_heavy_writes_without_starving_others() {
        let (can_wait, must_keep_up) = (BackgroundStep::CanWait, BackgroundStep::MustKeepUp(STEP_BYTES));
        // 100 MB/s are written, so each backlog needs 100 steps per second.
        let counts = steps_per_second(&[must_keep_up, must_keep_up, must_keep_up, can_wait], Some(100_000));
        assert!(counts[..3].iter().all(|count| (380..=420).contains(count)), "{counts:?}");
        assert!(counts[3] >= 100, "{counts:?}");
    }

    #[test]
    fn stalled_step_delays_others_briefly() {
        let (mut schedule, start) = (Schedule::default(), Instant::now());
        let now = start + Duration::from_secs(9);
        schedule.record_write(1, now);
        assert_eq!(schedule.pause_after(BackgroundStep::CanWait, start, now), MAX_PAUSE);
        assert_eq!(schedule.pause_after(BackgroundStep::CanWait, now, now + MILLISECOND), MAX_PAUSE);
    }
}
