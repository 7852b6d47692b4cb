//! Client connections: HTTP/2 handling, and accounting of request and response bytes against the node's memory budgets.
//!
//! This layer knows nothing about a call except how large its messages may be.

pub mod byte_budget;
pub mod call_limits;
pub mod connections;
pub mod exchange;
mod kafka_detector;
pub mod listener;
pub mod metering;
pub mod metrics;
pub mod pages;
mod receive_buffer;
mod request_body;
pub mod request_messages;
pub mod response_body;
pub mod response_stream;
pub mod revocable_body;
