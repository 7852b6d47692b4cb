//! Limits the time and stack space used to compare or evaluate JSON Schemas.

use std::cell::Cell;

/// Maximum depth of [`AnalysisStepBudget::recurse`] calls.
const MAX_RECURSION_DEPTH: usize = 200;

/// Limits the steps that a schema analysis may take. Once the budget is exhausted, results are meaningless and the
/// caller must discard them.
pub(super) struct AnalysisStepBudget {
    remaining_steps: Cell<usize>,
    recursion_depth: Cell<usize>,
}

impl AnalysisStepBudget {
    pub(super) fn new(steps: usize) -> Self {
        Self { remaining_steps: Cell::new(steps), recursion_depth: Cell::new(0) }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.remaining_steps.get() == 0
    }

    /// Returns false if the budget is exhausted.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.remaining_steps.set(self.remaining_steps.get().saturating_sub(steps));
        !self.is_exhausted()
    }

    /// Makes a recursive call, unless the budget is exhausted.
    pub(super) fn recurse<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        let depth = self.recursion_depth.get();
        if !self.spend(if depth < MAX_RECURSION_DEPTH { 1 } else { usize::MAX }) {
            return None;
        }
        self.recursion_depth.set(depth + 1);
        let result = call();
        self.recursion_depth.set(depth);
        Some(result)
    }
}
