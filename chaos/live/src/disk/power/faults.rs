//! Rules that make syncs fail, slow down, block or have no effect.

use std::path::Path;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// The way in which blocked syncs complete when released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Release {
    /// The syncs are performed.
    Sync,
    /// The syncs report success without effect. Use this when their callers have been killed.
    Abandon,
}

/// The result of applying the fault rules to one sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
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
    hold: Option<String>,
    lie: Option<String>,
    release: Option<Release>,
    held: u64,
    /// Set during a power loss, when no sync has an effect, including those in progress.
    going: bool,
}

/// The active fault rules, with a condition variable for blocked syncs.
#[derive(Debug, Default)]
pub struct SyncFaults {
    rules: Mutex<Rules>,
    changed: Condvar,
}

impl SyncFaults {
    /// Makes the next `times` syncs of paths that contain `pattern` fail.
    pub fn fail(&self, part: &str, times: u32) {
        self.rules.lock().fail = Some((part.to_owned(), times));
    }

    /// Returns the number of injected failures.
    pub fn failed(&self) -> u64 {
        self.rules.lock().failed
    }

    /// Delays syncs of paths that contain the given text. `None` removes the delay.
    pub fn slow(&self, slow: Option<(&str, Duration)>) {
        self.rules.lock().slow = slow.map(|(part, by)| (part.to_owned(), by));
    }

    /// Makes syncs of paths that contain `pattern` succeed immediately without effect.
    pub fn lie(&self, part: &str) {
        self.rules.lock().lie = Some(part.to_owned());
    }

    /// Stops ignoring syncs. Those already ignored remain without effect.
    pub fn tell_the_truth(&self) {
        self.rules.lock().lie = None;
    }

    /// Blocks syncs of paths that contain `pattern` until [`SyncFaults::release`].
    pub fn hold(&self, part: &str) {
        let mut rules = self.rules.lock();
        (rules.hold, rules.release) = (Some(part.to_owned()), None);
    }

    /// Returns the number of syncs that are currently blocked.
    pub fn held(&self) -> u64 {
        self.rules.lock().held
    }

    /// Releases the blocked syncs and stops blocking new ones.
    pub fn release(&self, how: Release) {
        let mut rules = self.rules.lock();
        (rules.hold, rules.release) = (None, Some(how));
        self.changed.notify_all();
    }

    /// Makes all syncs, including those in progress, return without blocking and without effect.
    pub fn power_goes(&self) {
        self.rules.lock().going = true;
        self.changed.notify_all();
    }

    /// Restores normal operation and clears the block rule.
    pub fn power_is_back(&self) {
        let mut rules = self.rules.lock();
        (rules.going, rules.hold) = (false, None);
    }

    /// Returns whether a sync of `path` may be delayed or blocked, and so needs its own thread.
    pub fn may_wait(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        let rules = self.rules.lock();
        let hold = rules.hold.as_ref().is_some_and(|part| path.contains(part));
        hold || rules.slow.as_ref().is_some_and(|(part, _)| path.contains(part))
    }

    /// Applies the rules to a sync of `path`, waiting as long as they require.
    pub fn fate(&self, path: &Path) -> Fate {
        let path = path.to_string_lossy();
        let mut rules = self.rules.lock();
        if let Some((part, times)) = &mut rules.fail
            && *times > 0
            && path.contains(part.as_str())
        {
            *times -= 1;
            rules.failed += 1;
            return Fate::Fail;
        }
        if rules.lie.as_ref().is_some_and(|part| path.contains(part)) {
            return Fate::Abandon;
        }
        if let Some((_, by)) = rules.slow.as_ref().filter(|(part, _)| path.contains(part)) {
            let by = *by;
            parking_lot::MutexGuard::unlocked(&mut rules, || std::thread::sleep(by));
        }
        if rules.going {
            return Fate::Abandon;
        }
        if rules.hold.as_ref().is_none_or(|part| !path.contains(part)) {
            return Fate::Sync;
        }
        rules.held += 1;
        while rules.hold.is_some() && !rules.going {
            self.changed.wait(&mut rules);
        }
        rules.held -= 1;
        match rules.release {
            _ if rules.going => Fate::Abandon,
            Some(Release::Abandon) => Fate::Abandon,
            _ => Fate::Sync,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the outcome of a sync that is in progress when power is lost.
    fn within(prepare: impl FnOnce(&SyncFaults), has_begun: impl Fn(&SyncFaults) -> bool) -> Fate {
        let faults = SyncFaults::default();
        prepare(&faults);
        std::thread::scope(|scope| {
            let sync = scope.spawn(|| faults.fate(Path::new("volume/volume-1")));
            while !has_begun(&faults) {
                std::thread::yield_now();
            }
            faults.power_goes();
            sync.join().unwrap()
        })
    }

    #[test]
    fn a_sync_that_is_under_way_when_power_goes_does_nothing() {
        let slow = Duration::from_millis(30);
        assert_eq!(within(|faults| faults.slow(Some(("volume", slow))), |_| true), Fate::Abandon);
        assert_eq!(within(|faults| faults.hold("volume"), |faults| faults.held() == 1), Fate::Abandon);
        let faults = SyncFaults::default();
        faults.power_goes();
        assert_eq!(faults.fate(Path::new("volume/volume-1")), Fate::Abandon);
        faults.power_is_back();
        assert_eq!(faults.fate(Path::new("volume/volume-1")), Fate::Sync);
    }
}
