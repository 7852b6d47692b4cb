//! Accepts client connections, serves HTTP/2, and counts request and response bytes against the node's memory budgets.
//! Also defines the node's Prometheus metrics and the pagination of list responses.
//!
//! The HTTP/2 layer knows nothing about a call except how large its messages may be.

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
pub mod resettable_body;
pub mod response_body;
pub mod response_stream;
