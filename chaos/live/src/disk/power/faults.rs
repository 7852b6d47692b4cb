//! Injects faults into the simulated disk's syncs: a sync can fail, slow down, block or have no effect.

use std::path::Path;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The way in which blocked syncs complete when released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BlockedSyncOutcome {
    /// The blocked syncs proceed normally.
    Proceed,
    /// The syncs report success without effect. Use this when their callers have been killed.
    SucceedWithoutSync,
}

/// The result of applying the fault rules to one sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncOutcome {
    /// The sync is performed.
    Proceed,
    /// The sync fails with EIO. The blocks that it should have written are not written by later syncs either.
    Fail,
    /// The sync reports success without effect.
    SucceedWithoutSync,
}

#[derive(Debug, Default)]
struct SyncFaultRules {
    /// Path pattern and remaining count of the syncs that must fail.
    failing_path_pattern_and_count: Option<(String, u32)>,
    failed_sync_count: u64,
    delayed_path_pattern_and_duration: Option<(String, Duration)>,
    blocked_path_pattern: Option<String>,
    ignored_path_pattern: Option<String>,
    blocked_sync_outcome: Option<BlockedSyncOutcome>,
    blocked_sync_count: u64,
    /// Whether a power loss is being simulated. While set, syncs have no effect, even those already in progress.
    is_losing_power: bool,
}

/// The active fault rules, with a condition variable for blocked syncs.
#[derive(Debug, Default)]
pub struct SyncFaults {
    rules: Mutex<SyncFaultRules>,
    rules_changed: Condvar,
}

impl SyncFaults {
    /// Makes the next `times` syncs of paths that contain `pattern` fail.
    pub fn fail_syncs(&self, pattern: &str, times: u32) {
        self.rules.lock().failing_path_pattern_and_count = Some((pattern.to_owned(), times));
    }

    /// Returns the number of injected failures.
    pub fn failed_sync_count(&self) -> u64 {
        self.rules.lock().failed_sync_count
    }

    /// Delays syncs of paths that contain the given text. `None` removes the delay.
    pub fn delay_syncs(&self, slow: Option<(&str, Duration)>) {
        self.rules.lock().delayed_path_pattern_and_duration =
            slow.map(|(pattern, delay)| (pattern.to_owned(), delay));
    }

    /// Makes syncs of paths that contain `pattern` succeed immediately without effect.
    pub fn ignore_syncs(&self, pattern: &str) {
        self.rules.lock().ignored_path_pattern = Some(pattern.to_owned());
    }

    /// Stops ignoring syncs. Data from earlier ignored syncs stays unsynced.
    pub fn stop_ignoring_syncs(&self) {
        self.rules.lock().ignored_path_pattern = None;
    }

    /// Blocks syncs of paths that contain `pattern` until [`SyncFaults::release_blocked_syncs`] is called.
    pub fn block_syncs(&self, pattern: &str) {
        let mut rules = self.rules.lock();
        (rules.blocked_path_pattern, rules.blocked_sync_outcome) = (Some(pattern.to_owned()), None);
    }

    /// Returns the number of syncs that are currently blocked.
    pub fn blocked_sync_count(&self) -> u64 {
        self.rules.lock().blocked_sync_count
    }

    /// Releases the blocked syncs and stops blocking new ones.
    pub fn release_blocked_syncs(&self, mode: BlockedSyncOutcome) {
        let mut rules = self.rules.lock();
        (rules.blocked_path_pattern, rules.blocked_sync_outcome) = (None, Some(mode));
        self.rules_changed.notify_all();
    }

    /// Makes all syncs, including those in progress, return without blocking and without effect.
    pub fn begin_power_loss(&self) {
        self.rules.lock().is_losing_power = true;
        self.rules_changed.notify_all();
    }

    /// Ends the simulated power loss, and removes the rule that blocks syncs.
    pub fn end_power_loss(&self) {
        let mut rules = self.rules.lock();
        (rules.is_losing_power, rules.blocked_path_pattern) = (false, None);
    }

    /// Returns whether a sync of `path` may be delayed or blocked, and so needs its own thread.
    pub fn may_delay_sync(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        let rules = self.rules.lock();
        let is_blocked = rules.blocked_path_pattern.as_ref().is_some_and(|pattern| path.contains(pattern));
        is_blocked
            || rules
                .delayed_path_pattern_and_duration
                .as_ref()
                .is_some_and(|(pattern, _)| path.contains(pattern))
    }

    /// Decides the outcome of a sync of `path` from the injected fault rules. Blocks the thread while a rule delays or
    /// blocks the sync.
    pub fn await_outcome(&self, path: &Path) -> SyncOutcome {
        let path = path.to_string_lossy();
        let mut rules = self.rules.lock();
        if let Some((pattern, times)) = &mut rules.failing_path_pattern_and_count
            && *times > 0
            && path.contains(pattern.as_str())
        {
            *times -= 1;
            rules.failed_sync_count += 1;
            return SyncOutcome::Fail;
        }
        if rules.ignored_path_pattern.as_ref().is_some_and(|pattern| path.contains(pattern)) {
            return SyncOutcome::SucceedWithoutSync;
        }
        if let Some((_, sync_delay)) =
            rules.delayed_path_pattern_and_duration.as_ref().filter(|(pattern, _)| path.contains(pattern))
        {
            let sync_delay = *sync_delay;
            parking_lot::MutexGuard::unlocked(&mut rules, || std::thread::sleep(sync_delay));
        }
        if rules.is_losing_power {
            return SyncOutcome::SucceedWithoutSync;
        }
        if rules.blocked_path_pattern.as_ref().is_none_or(|pattern| !path.contains(pattern)) {
            return SyncOutcome::Proceed;
        }
        rules.blocked_sync_count += 1;
        while rules.blocked_path_pattern.is_some() && !rules.is_losing_power {
            self.rules_changed.wait(&mut rules);
        }
        rules.blocked_sync_count -= 1;
        match rules.blocked_sync_outcome {
            _ if rules.is_losing_power => SyncOutcome::SucceedWithoutSync,
            Some(BlockedSyncOutcome::SucceedWithoutSync) => SyncOutcome::SucceedWithoutSync,
            _ => SyncOutcome::Proceed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome of a sync that is in progress when power is lost.
    fn outcome_at_power_loss(
        prepare: impl FnOnce(&SyncFaults),
        has_started: impl Fn(&SyncFaults) -> bool,
    ) -> SyncOutcome {
        let faults = SyncFaults::default();
        prepare(&faults);
        std::thread::scope(|scope| {
            let sync_thread = scope.spawn(|| faults.await_outcome(Path::new("volume/volume-1")));
            while !has_started(&faults) {
                std::thread::yield_now();
            }
            faults.begin_power_loss();
            sync_thread.join().unwrap()
        })
    }

    #[test]
    fn power_loss_abandons_sync_in_progress() {
        let sync_delay = Duration::from_millis(30);
        assert_eq!(
            outcome_at_power_loss(|faults| faults.delay_syncs(Some(("volume", sync_delay))), |_| true),
            SyncOutcome::SucceedWithoutSync
        );
        assert_eq!(
            outcome_at_power_loss(
                |faults| faults.block_syncs("volume"),
                |faults| faults.blocked_sync_count() == 1
            ),
            SyncOutcome::SucceedWithoutSync
        );
        let faults = SyncFaults::default();
        faults.begin_power_loss();
        assert_eq!(faults.await_outcome(Path::new("volume/volume-1")), SyncOutcome::SucceedWithoutSync);
        faults.end_power_loss();
        assert_eq!(faults.await_outcome(Path::new("volume/volume-1")), SyncOutcome::Proceed);
    }
}
