//! The deadline timer of the publisher's tasks. It is reset as rarely as possible, because deadlines move with every
//! response and each reset has a cost.

use std::future::pending;
use std::pin::Pin;
use std::time::Instant;

use tokio::time::{Sleep, sleep_until};

use crate::shell;

/// Fires at the earliest deadline scheduled since it last fired. The caller then checks what is due and schedules the
/// next deadline.
pub(super) struct Timer {
    sleep: Pin<Box<Sleep>>,
    deadline: Option<Instant>,
}

impl Timer {
    /// Creates a timer with no deadline.
    pub(super) fn new() -> Self {
        Self { sleep: Box::pin(sleep_until(shell::tokio_now().into())), deadline: None }
    }

    /// Returns whether the timer fires at or before `time`.
    pub(super) fn fires_by(&self, time: Instant) -> bool {
        self.deadline.is_some_and(|at| at <= time)
    }

    /// Schedules the timer for `deadline`, unless it is set to fire earlier.
    pub(super) fn schedule(&mut self, deadline: Option<Instant>) {
        if let Some(deadline) = deadline
            && self.deadline.is_none_or(|at| deadline < at)
        {
            self.sleep.as_mut().reset(deadline.into());
            self.deadline = Some(deadline);
        }
    }

    /// Waits until the timer fires.
    pub(super) async fn wait_until_fired(&mut self) {
        if self.deadline.is_none() {
            return pending().await;
        }
        self.sleep.as_mut().await;
        self.deadline = None;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn fires_once_at_earliest_deadline() {
        let started_at = tokio::time::Instant::now();
        let deadline_after_ms = |ms| Some((started_at + Duration::from_millis(ms)).into_std());
        let mut timer = Timer::new();
        timer.schedule(deadline_after_ms(50));
        timer.schedule(deadline_after_ms(900));
        timer.schedule(deadline_after_ms(20));
        timer.schedule(None);
        timer.wait_until_fired().await;
        assert_eq!(started_at.elapsed().as_millis(), 20);
        assert!(!timer.fires_by(Instant::now() + Duration::from_secs(9)));
        let second_wait = tokio::time::timeout(Duration::from_secs(5), timer.wait_until_fired()).await;
        assert!(second_wait.is_err());
    }
}
