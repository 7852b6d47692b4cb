//! Clients' connections: HTTP/2, and the bytes of requests and answers within the node's budgets.
//!
//! Flows in: TCP connections, encrypted or not. Flows out: requests whose messages have room, and answers as fast as clients take them. Must never
//! know what a call means beyond how large its messages may be.

pub mod byte_budget;
pub mod call_limits;
pub mod connections;
pub mod exchange;
pub mod listener;
pub mod metering;
pub mod metrics;
mod misdirected;
pub mod pages;
mod receive_buffer;
mod request_body;
pub mod request_messages;
pub mod response_body;
pub mod response_stream;
pub mod revocable_body;
