//! Rules that make syncs fail, slow down, block or have no effect.

use std::path::Path;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The way in which blocked syncs complete when released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReleaseMode {
    /// The syncs are performed.
    Sync,
    /// The syncs report success without effect. Use this when their callers have been killed.
    Abandon,
}

/// The result of applying the fault rules to one sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncOutcome {
    /// The sync is performed.
    Sync,
    /// The sync fails with EIO, and later syncs do not write its blocks.
    Fail,
    /// The sync reports success without effect.
    Abandon,
}

#[derive(Debug, Default)]
struct Rules {
    /// Path pattern and remaining count of the syncs that must fail.
    fail: Option<(String, u32)>,
    failed: u64,
    slow: Option<(String, Duration)>,
    block: Option<String>,
    ignore: Option<String>,
    release: Option<ReleaseMode>,
    blocked: u64,
    /// Set during a power loss, when no sync has an effect, including those in progress.
    losing_power: bool,
}

/// The active fault rules, with a condition variable for blocked syncs.
#[derive(Debug, Default)]
pub struct SyncFaults {
    rules: Mutex<Rules>,
    changed: Condvar,
}

impl SyncFaults {
    /// Makes the next `times` syncs of paths that contain `pattern` fail.
    pub fn fail(&self, pattern: &str, times: u32) {
        self.rules.lock().fail = Some((pattern.to_owned(), times));
    }

    /// Returns the number of injected failures.
    pub fn failed(&self) -> u64 {
        self.rules.lock().failed
    }

    /// Delays syncs of paths that contain the given text. `None` removes the delay.
    pub fn slow(&self, slow: Option<(&str, Duration)>) {
        self.rules.lock().slow = slow.map(|(pattern, delay)| (pattern.to_owned(), delay));
    }

    /// Makes syncs of paths that contain `pattern` succeed immediately without effect.
    pub fn ignore(&self, pattern: &str) {
        self.rules.lock().ignore = Some(pattern.to_owned());
    }

    /// Stops ignoring syncs. Data from earlier ignored syncs stays unsynced.
    pub fn stop_ignoring(&self) {
        self.rules.lock().ignore = None;
    }

    /// Blocks syncs of paths that contain `pattern` until [`SyncFaults::release`] is called.
    pub fn block(&self, pattern: &str) {
        let mut rules = self.rules.lock();
        (rules.block, rules.release) = (Some(pattern.to_owned()), None);
    }

    /// Returns the number of syncs that are currently blocked.
    pub fn blocked(&self) -> u64 {
        self.rules.lock().blocked
    }

    /// Releases the blocked syncs and stops blocking new ones.
    pub fn release(&self, mode: ReleaseMode) {
        let mut rules = self.rules.lock();
        (rules.block, rules.release) = (None, Some(mode));
        self.changed.notify_all();
    }

    /// Makes all syncs, including those in progress, return without blocking and without effect.
    pub fn begin_power_loss(&self) {
        self.rules.lock().losing_power = true;
        self.changed.notify_all();
    }

    /// Restores normal operation and clears the block rule.
    pub fn end_power_loss(&self) {
        let mut rules = self.rules.lock();
        (rules.losing_power, rules.block) = (false, None);
    }

    /// Returns whether a sync of `path` may be delayed or blocked, and so needs its own thread.
    pub fn may_wait(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        let rules = self.rules.lock();
        let is_blocked = rules.block.as_ref().is_some_and(|pattern| path.contains(pattern));
        is_blocked || rules.slow.as_ref().is_some_and(|(pattern, _)| path.contains(pattern))
    }

    /// Applies the rules to a sync of `path`, waiting as long as they require.
    pub fn await_outcome(&self, path: &Path) -> SyncOutcome {
        let path = path.to_string_lossy();
        let mut rules = self.rules.lock();
        if let Some((pattern, times)) = &mut rules.fail
            && *times > 0
            && path.contains(pattern.as_str())
        {
            *times -= 1;
            rules.failed += 1;
            return SyncOutcome::Fail;
        }
        if rules.ignore.as_ref().is_some_and(|pattern| path.contains(pattern)) {
            return SyncOutcome::Abandon;
        }
        if let Some((_, delay)) = rules.slow.as_ref().filter(|(pattern, _)| path.contains(pattern)) {
            let delay = *delay;
            parking_lot::MutexGuard::unlocked(&mut rules, || std::thread::sleep(delay));
        }
        if rules.losing_power {
            return SyncOutcome::Abandon;
        }
        if rules.block.as_ref().is_none_or(|pattern| !path.contains(pattern)) {
            return SyncOutcome::Sync;
        }
        rules.blocked += 1;
        while rules.block.is_some() && !rules.losing_power {
            self.changed.wait(&mut rules);
        }
        rules.blocked -= 1;
        match rules.release {
            _ if rules.losing_power => SyncOutcome::Abandon,
            Some(ReleaseMode::Abandon) => SyncOutcome::Abandon,
            _ => SyncOutcome::Sync,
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
            let sync = scope.spawn(|| faults.await_outcome(Path::new("volume/volume-1")));
            while !has_started(&faults) {
                std::thread::yield_now();
            }
            faults.begin_power_loss();
            sync.join().unwrap()
        })
    }

    #[test]
    fn power_loss_abandons_sync_in_progress() {
        let slow = Duration::from_millis(30);
        assert_eq!(
            outcome_at_power_loss(|faults| faults.slow(Some(("volume", slow))), |_| true),
            SyncOutcome::Abandon
        );
        assert_eq!(
            outcome_at_power_loss(|faults| faults.block("volume"), |faults| faults.blocked() == 1),
            SyncOutcome::Abandon
        );
        let faults = SyncFaults::default();
        faults.begin_power_loss();
        assert_eq!(faults.await_outcome(Path::new("volume/volume-1")), SyncOutcome::Abandon);
        faults.end_power_loss();
        assert_eq!(faults.await_outcome(Path::new("volume/volume-1")), SyncOutcome::Sync);
    }
}
