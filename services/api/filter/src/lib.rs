//! Compiles filter expressions, which are written in CEL, and evaluates them on events. Performs no I/O.
//!
//! The `cel` crate supplies the parser, and the arithmetic, ordering and conversions of scalars. This crate walks the
//! tree itself, because the library's interpreter limits only the number of iterations, and cannot tell a missing field
//! from a failure. The cost of an evaluation is counted, not timed, so every node reaches the same result.

mod compile;
mod cost;
mod error;
mod evaluate;
mod expression;
mod filter;
mod json;
mod operators;
mod pattern;
mod schema_decoder;
mod value;

pub use cost::MAX_COST_PER_EVENT;
pub use error::{EvaluationError, FilterError};
pub use evaluate::FilterInput;
pub use filter::{Evaluation, Filter, MAX_FILTER_BYTES, is_parser_thread};
pub use schema_decoder::{
    DecodeError, DecodeFault, SchemaDecodeResult, SchemaDecoder, find_schema_payload, stored_part,
    with_borrowed_record,
};
