//! Runs Meridian nodes and the clients that benchmark them.

mod calls;
mod connection;
mod messages;
mod node;
mod reader;
mod sdk;
mod security;
mod worker;
mod world;

pub use calls::Calls;
pub use connection::{GroupClient, connect, connect_groups};
pub use messages::Messages;
pub use reader::Reader;
pub use sdk::Sdk;
pub use worker::Worker;
pub use world::{Region, World, idle};
