//! Runs the optional Kafka listener, with the certificates and limits of the client listener.
//!
//! Connections that arrive before the node serves are left waiting, because Kafka admin clients do not retry. The
//! listener stops with the client listener, after completing in-flight requests. If it fails, the node stops.

use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use meridian_groups::manager::GroupManager;
use meridian_kafka::{Peer, Settings};
use meridian_sessions::{Arrival, Guests, arrivals};
use meridian_transport::connections::{ConnectionPlaces, accept};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::Node;
use crate::kafka::{NodeBus, Parts};

/// Matches the idle timeout of Kafka's own brokers, which clients rely on.
const IDLE: Duration = Duration::from_secs(600);

/// Serves Kafka clients from when `open` is cancelled until `close` is cancelled.
pub(super) fn serve(
    node: &Node,
    listeners: Vec<TcpListener>,
    (groups, routes): (&GroupManager, Routes),
    places: &ConnectionPlaces,
    [open, close]: [CancellationToken; 2],
) -> JoinHandle<Result<(), Infallible>> {
    if listeners.is_empty() {
        return tokio::spawn(async move {
            close.cancelled().await;
            Ok(())
        });
    }
    let bus = NodeBus::new(Parts {
        me: node.me.clone(),
        catalog: node.catalog.clone(),
        region: node.region.clone(),
        host: groups.host().clone(),
        guests: Guests::new(groups, routes),
        creates_topics: node.config.kafka.auto_create_topics,
        max_transaction_timeout_ms: u32::try_from(
            node.config.kafka.max_transaction_timeout.get().as_millis(),
        )
        .unwrap_or(u32::MAX),
    });
    let settings = Settings {
        request_bytes: usize::try_from(node.config.limits.publish_bytes_in_flight.0).unwrap_or(usize::MAX),
        idle: IDLE,
        client_port: node.config.listen.client.port(),
    };
    let at = |listener| accept(listener, "kafka", places.clone(), node.metrics.clone()).boxed();
    let incoming = futures::stream::select_all(listeners.into_iter().map(at));
    let incoming = arrivals(incoming, node.tls.client.clone()).map(|arrival| async move {
        let Arrival { stream, from, certificate } = arrival.await?;
        Some((stream, Peer { address: from, certificate }))
    });
    tokio::spawn(async move {
        if close.run_until_cancelled(open.cancelled()).await.is_some() {
            meridian_kafka::serve(incoming, bus, settings, close).await;
        }
        Ok(())
    })
}
