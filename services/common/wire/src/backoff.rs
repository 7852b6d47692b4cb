//! Exponential backoff with jitter. The caller supplies the random number generator, so the delays can be reproduced.

use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

/// Generates retry delays with exponential backoff, up to `max_delay`. Each delay is randomly shortened by up to half,
/// to keep clients from retrying in lockstep.
#[derive(Debug)]
pub struct Backoff {
    min_delay: Duration,
    max_delay: Duration,
    attempts: u32,
    rng: StdRng,
}

impl Backoff {
    pub fn new(min_delay: Duration, max_delay: Duration, rng: StdRng) -> Self {
        Self { min_delay, max_delay, attempts: 0, rng }
    }

    /// Returns the delay before the next retry, which grows exponentially and includes jitter.
    pub fn next_delay(&mut self) -> Duration {
        let delay = exponential_delay(self.min_delay, self.max_delay, self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        apply_jitter(delay, &mut self.rng)
    }

    /// Returns to the minimum delay after a success.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}

/// Returns `min` · 2^`attempts`, capped at `max`.
pub fn exponential_delay(min: Duration, max: Duration, attempts: u32) -> Duration {
    min.saturating_mul(1 << attempts.min(20)).min(max)
}

/// Returns a random duration between half of `delay` and `delay`.
pub fn apply_jitter(delay: Duration, rng: &mut StdRng) -> Duration {
    let max_micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(rng.random_range(max_micros / 2..=max_micros))
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn delay_doubles_up_to_limit_and_resets() {
        let (min, max) = (Duration::from_millis(50), Duration::from_secs(2));
        let mut backoff = Backoff::new(min, max, StdRng::seed_from_u64(7));
        for attempts in 0..40 {
            let max_expected_delay = Duration::from_millis(50 << attempts.min(6)).min(max);
            let delay = backoff.next_delay();
            assert!(
                delay >= max_expected_delay / 2 && delay <= max_expected_delay,
                "try {attempts}: {delay:?} of {max_expected_delay:?}"
            );
        }
        backoff.reset();
        assert!(backoff.next_delay() <= min);
    }
}
