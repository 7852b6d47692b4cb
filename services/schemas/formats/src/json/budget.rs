//! Bounds the time and the stack that an analysis may use.

use std::cell::Cell;

/// Maximum depth of [`Budget::nested`] calls.
const MAX_RECURSION: usize = 200;

/// A number of steps. Once it is exhausted, results are meaningless and the caller must discard them.
pub(super) struct Budget {
    steps: Cell<usize>,
    depth: Cell<usize>,
}

impl Budget {
    pub(super) fn new(steps: usize) -> Self {
        Self { steps: Cell::new(steps), depth: Cell::new(0) }
    }

    pub(super) fn is_exhausted(&self) -> bool {
        self.steps.get() == 0
    }

    /// Returns false if the budget is exhausted.
    pub(super) fn spend(&self, steps: usize) -> bool {
        self.steps.set(self.steps.get().saturating_sub(steps));
        !self.is_exhausted()
    }

    /// Makes a recursive call, unless the budget is exhausted.
    pub(super) fn nested<T>(&self, call: impl FnOnce() -> T) -> Option<T> {
        let depth = self.depth.get();
        if !self.spend(if depth < MAX_RECURSION { 1 } else { usize::MAX }) {
            return None;
        }
        self.depth.set(depth + 1);
        let result = call();
        self.depth.set(depth);
        Some(result)
    }
}
