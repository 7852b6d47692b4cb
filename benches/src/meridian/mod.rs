//! Runs Meridian nodes and the clients that benchmark them.

mod calls;
mod connection;
mod messages;
mod node;
mod reader;
mod sdk;
mod security;
mod worker;
mod cluster;

pub use calls::UnaryPublisher;
pub use connection::{GroupClient, connect, connect_groups};
pub use messages::StreamingPublisher;
pub use reader::Reader;
pub use sdk::SdkPublisher;
pub use worker::Worker;
pub use cluster::{Region, MeridianCluster, idle_stream_name};
