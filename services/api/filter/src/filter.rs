//! A compiled filter.

use std::cell::OnceCell;
use std::thread;

use crate::compile::compile;
use crate::error::{EvaluationError, FilterError};
use crate::evaluate::{Evaluator, FilterInput};
use crate::expression::Expression;

pub const MAX_FILTER_BYTES: usize = 4096;
/// Without optimisation, the library's parser needs up to 6 MiB of stack at the nesting limit.
const PARSER_STACK_BYTES: usize = 32 << 20;
const PARSER_THREAD_NAME: &str = "filter-parser";

/// A condition on events.
#[derive(Debug)]
pub struct Filter(Expression);

#[derive(Debug, PartialEq, Eq)]
pub struct Evaluation {
    pub result: Result<bool, EvaluationError>,
    /// The work done, in the units of [`MAX_COST_PER_EVENT`](crate::MAX_COST_PER_EVENT). Excludes decoding with a schema.
    pub cost: u64,
}

impl Filter {
    /// Compiles an expression. A long one takes tens of milliseconds, so call it on a blocking thread.
    ///
    /// # Errors
    /// The expression is empty, too long or invalid, or is not a condition.
    pub fn compile(source: &str) -> Result<Self, FilterError> {
        let fault = match source.len() {
            bytes if bytes > MAX_FILTER_BYTES => {
                format!("it has {bytes} bytes, but the limit is {MAX_FILTER_BYTES}; shorten it")
            }
            _ if source.trim().is_empty() => {
                "it is empty; write a condition such as headers.type == \"refund\"".to_owned()
            }
            _ => return run_on_parser_thread(|| compile(source)).map(Self),
        };
        Err(FilterError::Invalid { position: None, fault })
    }

    /// Evaluates whether the event matches. A result other than `CostLimit` is the same with any higher `cost_limit`.
    pub fn matches(&self, input: FilterInput<'_>, cost_limit: u64) -> Evaluation {
        self.evaluate(input, true, cost_limit)
    }

    /// Evaluates whether the condition is false, as opposed to true or depending on something that the event lacks.
    pub fn excludes(&self, input: FilterInput<'_>, cost_limit: u64) -> Evaluation {
        self.evaluate(input, false, cost_limit)
    }

    fn evaluate(&self, input: FilterInput<'_>, expected: bool, cost_limit: u64) -> Evaluation {
        let decoded_parts = [OnceCell::new(), OnceCell::new()];
        let mut evaluator = Evaluator::new(input, &decoded_parts, cost_limit);
        let result = evaluator.is(&self.0, expected);
        Evaluation { result, cost: evaluator.meter.spent() }
    }
}

/// Returns whether this thread only compiles a filter. A panic on it fails that filter, so it must not abort the process.
pub fn is_parser_thread() -> bool {
    thread::current().name() == Some(PARSER_THREAD_NAME)
}

/// Contains a panic, because the library's generated parser has many assertions, and any client can supply its input.
fn run_on_parser_thread(
    work: impl FnOnce() -> Result<Expression, FilterError> + Send,
) -> Result<Expression, FilterError> {
    thread::scope(|scope| {
        let builder =
            thread::Builder::new().name(PARSER_THREAD_NAME.to_owned()).stack_size(PARSER_STACK_BYTES);
        let parser = builder.spawn_scoped(scope, work).map_err(FilterError::NoThread)?;
        parser.join().unwrap_or_else(|_| {
            let fault = "the parser failed on it; check its syntax, or simplify it".to_owned();
            Err(FilterError::Invalid { position: None, fault })
        })
    })
}

#[cfg(test)]
#[path = "filter_tests.rs"]
mod tests;
