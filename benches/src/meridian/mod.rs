//! Runs Meridian nodes and the clients that benchmark them.

mod calls;
mod cluster;
mod connection;
mod messages;
mod node;
mod reader;
mod sdk;
mod security;
mod worker;

pub use calls::UnaryPublisher;
pub use cluster::{MeridianCluster, Region, idle_stream_name};
pub use connection::{GroupClient, connect_event_client, connect_group_client};
pub use messages::StreamingPublisher;
pub use node::{NodeSpec, create_directory_bucket};
pub use reader::Reader;
pub use sdk::SdkPublisher;
pub use security::issue_shared_certificates;
pub use worker::Worker;
