//! A harness around the client's fake bus: TCP nodes that inject faults, and a proxy that cuts connections.

// The tests of the client and those of the CLI each use only a part of this module.
#![allow(dead_code, missing_docs, unused_imports)]

mod cluster;
mod control;
mod events;
mod proxy;
mod server;

use std::time::Duration;

use meridian_sdk::{Client, ClientOptions, PublisherOptions};

pub use control::Faults;
pub use proxy::CutProxy;
pub use server::FakeServer;

/// Creates a client with short backoffs.
pub fn client(endpoints: &[String]) -> Client {
    let options = ClientOptions {
        min_backoff: Duration::from_millis(1),
        max_backoff: Duration::from_millis(20),
        retry_for: Duration::from_secs(10),
        ..ClientOptions::default()
    };
    Client::connect(endpoints.to_vec(), options).unwrap()
}

/// Returns publisher options with a small batch size, so that tests produce many batches.
pub fn small_batch_options() -> PublisherOptions {
    PublisherOptions {
        batch_bytes: 2048,
        progress_timeout: Duration::from_secs(30),
        ..PublisherOptions::default()
    }
}
