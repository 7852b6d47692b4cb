//! Counts the work of one evaluation. A unit is about one operation, which takes tens of nanoseconds.
//!
//! Everything that an evaluation allocates is charged for, so the limit also bounds its memory.

use crate::error::EvaluationError;

/// The cost above which a filter fails on an event.
pub const MAX_COST_PER_EVENT: u64 = 1_000_000;
/// Bytes that are scanned or copied for one unit.
const BYTES_PER_UNIT: usize = 16;
/// The cost of creating one element of a list or map.
const ELEMENT_COST: u64 = 8;

#[derive(Debug)]
pub(crate) struct CostMeter {
    spent: u64,
    limit: u64,
}

impl CostMeter {
    pub fn new(limit: u64) -> Self {
        Self { spent: 0, limit }
    }

    pub fn spent(&self) -> u64 {
        self.spent.min(self.limit)
    }

    /// Once a charge has failed, all later ones fail.
    pub fn charge(&mut self, units: u64) -> Result<(), EvaluationError> {
        self.spent = self.spent.saturating_add(units);
        if self.spent > self.limit { Err(EvaluationError::CostLimit) } else { Ok(()) }
    }

    /// Charges for one operation on `bytes`.
    pub fn charge_bytes(&mut self, bytes: usize) -> Result<(), EvaluationError> {
        self.charge(1 + (bytes / BYTES_PER_UNIT) as u64)
    }

    pub fn charge_elements(&mut self, count: usize) -> Result<(), EvaluationError> {
        self.charge(count as u64 * ELEMENT_COST)
    }

    pub fn affordable_elements(&self) -> usize {
        (self.limit.saturating_sub(self.spent) / ELEMENT_COST) as usize
    }
}
