//! Clients' connections: HTTP/2, and the bytes of requests and answers within the node's budgets.
//!
//! Flows in: TCP connections, encrypted or not. Flows out: requests whose messages have room, and answers as fast as clients take them. Must never
//! know what a call means beyond how large its messages may be.

pub(crate) mod byte_budget;
pub(crate) mod call_limits;
pub(crate) mod connections;
pub(crate) mod exchange;
pub(crate) mod listener;
pub(crate) mod metering;
mod misdirected;
pub(crate) mod receive_buffer;
pub(crate) mod request_body;
pub(crate) mod request_messages;
pub(crate) mod response_body;
pub(crate) mod response_stream;
pub(crate) mod revocable_body;
