//! Runs one history on the current thread, or many in parallel.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_types::mutant::{self, Mutant};

use crate::check::{Breach, Law};
use crate::coverage::Coverage;
use crate::delivery;
use crate::world::World;

/// Minimum number of client operations in a history.
pub const MIN_OPERATIONS: u64 = 100;
/// Minimum number of faults in a history.
pub const MIN_FAULT_COUNT: u64 = 3;

/// The result of a history.
#[derive(Debug)]
pub struct Outcome {
    pub seed: u64,
    /// Hash of the whole trace.
    pub hash: u128,
    /// The first violation, if any.
    pub breach: Option<Breach>,
    pub met: Coverage,
    /// Number of simulation events processed.
    pub events: u64,
    /// Number of client operations.
    pub operations: u64,
    /// Number of faults and operator actions.
    pub faults: u64,
    /// Simulated duration in µs.
    pub lasted: u64,
    /// Trace lines, if they were requested.
    pub lines: Vec<String>,
}

impl Outcome {
    /// Returns whether the history passed with too few operations or faults to be meaningful.
    pub fn is_thin(&self) -> bool {
        self.breach.is_none() && (self.operations < MIN_OPERATIONS || self.faults < MIN_FAULT_COUNT)
    }
}

thread_local!(static PANIC: RefCell<Option<String>> = const { RefCell::new(None) });
static QUIET: Once = Once::new();

/// Installs a panic hook that captures the message while a history runs. Other panics go to the previous hook.
fn catch_panics() {
    QUIET.call_once(|| {
        let usual = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let caught = PANIC.with_borrow_mut(|slot| match slot {
                Some(text) => {
                    *text = info.to_string();
                    true
                }
                None => false,
            });
            if !caught {
                usual(info);
            }
        }));
    });
}

/// Runs one history, with `mutant` enabled in the cores if given.
pub fn history(seed: u64, mutant: Option<Mutant>, keep_trace: bool) -> Outcome {
    catch_panics();
    PANIC.set(Some(String::new()));
    let mut world = World::new(seed, keep_trace);
    let both = || {
        world.laws.breach = delivery::history(seed, &mut world.trace, &mut world.met);
        if !world.is_over() {
            world.run();
        }
    };
    let result = with(mutant, || panic::catch_unwind(AssertUnwindSafe(both)));
    let said = PANIC.take().unwrap_or_default();
    if result.is_err() {
        let verdict = Err(said.replace('\n', " "));
        world.judge(Law::OwnChecks, verdict);
    }
    let (hash, lasted) = (world.trace.hash(), world.now);
    Outcome {
        seed,
        hash,
        breach: world.laws.breach.take(),
        events: world.steps,
        operations: world.operations,
        faults: world.faults,
        lasted,
        met: std::mem::take(&mut world.met),
        lines: world.trace.into_lines(),
    }
}

#[cfg(debug_assertions)]
fn with<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    mutant::with(mutant, work)
}

/// Runs the cores unmodified, because builds without debug assertions have no mutants.
#[cfg(not(debug_assertions))]
fn with<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    assert!(mutant.is_none_or(mutant::is), "this build has no mutants");
    work()
}

/// Runs the histories of `seeds` on `jobs` threads. `on_outcome` is called for each, in any order, and returns whether
/// to start more.
pub fn histories(
    seeds: std::ops::Range<u64>,
    jobs: usize,
    mutant: Option<Mutant>,
    done: impl FnMut(Outcome) -> bool + Send,
) {
    let (next, go_on) = (AtomicU64::new(seeds.start), AtomicBool::new(true));
    let done = Mutex::new(done);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while go_on.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let outcome = history(seed, mutant, false);
                    let mut done = done.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    if !done(outcome) {
                        go_on.store(false, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}
