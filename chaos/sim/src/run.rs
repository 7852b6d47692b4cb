//! Runs the simulation for one seed on the current thread, or for many seeds in parallel.

use std::cell::RefCell;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Mutex;
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};

use meridian_types::mutant::{self, Mutant};

use crate::check::{Invariant, Violation};
use crate::cluster::SimCluster;
use crate::coverage::Coverage;

/// Minimum number of client operations in a simulation run.
pub const MIN_OPERATIONS_PER_RUN: u64 = 100;
/// Minimum number of faults in a simulation run.
pub const MIN_FAULTS_PER_RUN: u64 = 3;

/// The result of simulating one seed.
#[derive(Debug)]
pub struct RunOutcome {
    pub seed: u64,
    /// Hash of the whole trace.
    pub trace_hash: u128,
    /// The first violation, if any.
    pub violation: Option<Violation>,
    pub coverage: Coverage,
    /// Number of simulation events processed.
    pub event_count: u64,
    pub operation_count: u64,
    /// Number of faults and operator actions.
    pub fault_count: u64,
    pub duration_us: u64,
    /// Trace lines, if they were requested.
    pub trace_lines: Vec<String>,
}

impl RunOutcome {
    /// Returns whether the run passed with too few operations or faults to be meaningful.
    pub fn is_too_short(&self) -> bool {
        self.violation.is_none()
            && (self.operation_count < MIN_OPERATIONS_PER_RUN || self.fault_count < MIN_FAULTS_PER_RUN)
    }
}

thread_local!(static PANIC_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) });
static PANIC_HOOK: Once = Once::new();

/// Installs a panic hook that captures the message during a simulation run. Other panics go to the previous hook.
fn install_panic_hook() {
    PANIC_HOOK.call_once(|| {
        let previous_hook = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            let is_captured = PANIC_MESSAGE.with_borrow_mut(|slot| match slot {
                Some(text) => {
                    *text = info.to_string();
                    true
                }
                None => false,
            });
            if !is_captured {
                previous_hook(info);
            }
        }));
    });
}

/// Runs the simulation for one seed. If `mutant` is set, that deliberate bug is enabled in the production code.
pub fn run_history(seed: u64, mutant: Option<Mutant>, keep_trace: bool) -> RunOutcome {
    install_panic_hook();
    PANIC_MESSAGE.set(Some(String::new()));
    let mut cluster = SimCluster::new(seed, keep_trace);
    let result = with_mutant(mutant, || panic::catch_unwind(AssertUnwindSafe(|| cluster.run())));
    let panic_message = PANIC_MESSAGE.take().unwrap_or_default();
    if result.is_err() {
        let failure = Err(panic_message.replace('\n', " "));
        cluster.record_result(Invariant::NoAssertionFails, failure);
    }
    let (trace_hash, duration_us) = (cluster.trace.hash(), cluster.now_us);
    RunOutcome {
        seed,
        trace_hash,
        violation: cluster.checkers.violation.take(),
        event_count: cluster.step_count,
        operation_count: cluster.client_operation_count,
        fault_count: cluster.fault_count,
        duration_us,
        coverage: std::mem::take(&mut cluster.coverage),
        trace_lines: cluster.trace.into_lines(),
    }
}

#[cfg(debug_assertions)]
fn with_mutant<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    mutant::with(mutant, work)
}

/// Runs `work` without a mutant (a deliberately injected bug), because mutants exist only in builds with debug
/// assertions.
#[cfg(not(debug_assertions))]
fn with_mutant<T>(mutant: Option<Mutant>, work: impl FnOnce() -> T) -> T {
    assert!(mutant.is_none_or(mutant::is), "this build has no mutants");
    work()
}

/// Simulates `seeds` on `thread_count` threads. `on_outcome` is called for each seed, in any order, and returns whether
/// to start more.
pub fn run_histories(
    seeds: impl Iterator<Item = u64> + Send,
    thread_count: usize,
    mutant: Option<Mutant>,
    on_outcome: impl FnMut(RunOutcome) -> bool + Send,
) {
    let (seeds, keep_running) = (Mutex::new(seeds), AtomicBool::new(true));
    let on_outcome = Mutex::new(on_outcome);
    std::thread::scope(|scope| {
        for _ in 0..thread_count.max(1) {
            scope.spawn(|| {
                while keep_running.load(Ordering::Relaxed) {
                    let next_seed = seeds.lock().unwrap_or_else(std::sync::PoisonError::into_inner).next();
                    let Some(seed) = next_seed else { return };
                    let outcome = run_history(seed, mutant, false);
                    let mut on_outcome = on_outcome.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
                    if !on_outcome(outcome) {
                        keep_running.store(false, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}
