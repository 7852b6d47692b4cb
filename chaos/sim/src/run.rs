//! Runs one history on the current thread, or many in parallel.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use meridian_types::mutant::{self, Mutant};

use crate::check::{Invariant, Violation};
use crate::cluster::SimCluster;
use crate::coverage::Coverage;
use crate::delivery;

/// Minimum number of client operations in a simulation run.
pub const MIN_OPERATIONS: u64 = 100;
/// Minimum number of faults in a simulation run.
pub const MIN_FAULT_COUNT: u64 = 3;

/// The result of simulating one seed.
#[derive(Debug)]
pub struct Outcome {
    pub seed: u64,
    /// Hash of the whole trace.
    pub hash: u128,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    pub coverage: Coverage,
    /// Number of simulation events processed.
    pub events: u64,
    pub operations: u64,
    /// Number of faults and operator actions.
    pub faults: u64,
    pub duration_us: u64,
    /// Trace lines, if they were requested.
    pub lines: Vec<String>,
}

impl Outcome {
    /// Returns whether the run passed with too few operations or faults to be meaningful.
    pub fn is_too_short(&self) -> bool {
        self.violation.is_none() && (self.operations < MIN_OPERATIONS || self.faults < MIN_FAULT_COUNT)
    }
}

thread_local!(static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) });
static PANIC_HOOK: Once = Once::new();

/// Installs a panic hook that captures the message while a history runs. Other panics go to the previous hook.
fn install_panic_hook() {
    PANIC_HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let caught = PANIC_MESSAGE.with_borrow_mut(|slot| match slot {
                Some(text) => {
                    *text = info.to_string();
                    true
                }
                None => false,
            });
            if !caught {
                previous_hook(info);
            }
        }));
    });
}

/// Simulates one seed, with the bug `mutant` injected into the production code if given.
pub fn history(seed: u64, mutant: Option<Mutant>, keep_trace: bool) -> Outcome {
    install_panic_hook();
    PANIC_MESSAGE.set(Some(String::new()));
    let mut cluster = SimCluster::new(seed, keep_trace);
    let run_both = || {
        cluster.checkers.violation = delivery::run_history(seed, &mut cluster.trace, &mut cluster.coverage);
        if !cluster.has_violation() {
            cluster.run();
        }
    };
    let result = with_mutant(mutant, || panic::catch_unwind(AssertUnwindSafe(run_both)));
    let panic_message = PANIC_MESSAGE.take().unwrap_or_default();
    if result.is_err() {
        let failure = Err(panic_message.replace('\n', " "));
        cluster.record_result(Invariant::CoreAssertions, failure);
    }
    let (hash, duration_us) = (cluster.trace.hash(), cluster.now);
    Outcome {
        seed,
        hash,
        violation: cluster.checkers.violation.take(),
        events: cluster.steps,
        operations: cluster.operations,
        faults: cluster.faults,
        duration_us,
        coverage: std::mem::take(&mut cluster.coverage),
        lines: cluster.trace.into_lines(),
    }
}

#[cfg(debug_assertions)]
fn with_mutant<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    mutant::with(mutant, work)
}

/// Runs the cores unmodified, because builds without debug assertions have no mutants.
#[cfg(not(debug_assertions))]
fn with<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    assert!(mutant.is_none_or(mutant::is), "this build has no mutants");
    work()
}

/// Simulates `seeds` on `jobs` threads. `on_outcome` is called for each seed, in any order, and returns whether to
/// start more.
pub fn histories(
    seeds: std::ops::Range<u64>,
    jobs: usize,
    mutant: Option<Mutant>,
    on_outcome: impl FnMut(Outcome) -> bool + Send,
) {
    let (next, running) = (AtomicU64::new(seeds.start), AtomicBool::new(true));
    let on_outcome = Mutex::new(on_outcome);
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(|| {
                while running.load(Ordering::Relaxed) {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= seeds.end {
                        return;
                    }
                    let outcome = history(seed, mutant, false);
                    let mut on_outcome = on_outcome.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    if !on_outcome(outcome) {
                        running.store(false, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}
