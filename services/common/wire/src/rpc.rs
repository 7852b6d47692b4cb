//! Defines the `Rpc` trait, which maps the request type of each unary client RPC to its gRPC path and response type.

use prost::Message;

use crate::v1;

/// The request of a unary RPC of the client API. `build.rs` generates the implementations.
pub trait Rpc: Message + Default + 'static {
    /// The gRPC path, such as `/meridian.v1.StreamService/CreateStream`.
    const PATH: &'static str;

    /// The response message.
    type Response: Message + Default + 'static;
}

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));
