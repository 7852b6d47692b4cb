//! Runs the gateway: the client and Kafka listeners, and their background tasks.
//!
//! Publishes are rejected until the node leads or follows its shards. Reads are rejected until then too, or until it
//! has given up waiting for their leaders. This component stops first: it rejects new requests and gives in-flight ones
//! five seconds. If a listener fails, the node stops.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use meridian_admin::access::new_key::{allow_scram, until_scram_is_allowed};
use meridian_admin::admin::Admin;
use meridian_admin::operate::overview::samples::keep_samples;
use meridian_gateway::admission::key_use::keep_noting_keys;
use meridian_gateway::browser_calls::BrowserCalls;
use meridian_gateway::{Environment, Gateway, GatewayConfig};
use meridian_groups::forget::keep_logs_of_groups_short;
use meridian_groups::manager::GroupManager;
use meridian_groups::queue::wake::keep_queues_going;
use meridian_metering::billing::state::Billing;
use meridian_metering::billing::watch::keep_watching_budgets;
use meridian_metering::quota_task::keep_quotas;
use meridian_metering::usage::meter::UsageMeter;
use meridian_mirror::Links;
use meridian_reads::context::{NodeComponents, NodeContext};
use meridian_reads::reads::Reads;
use meridian_shard::ShardHost;
use meridian_transport::connections::{ConnectionPlaces, accept};
use meridian_transport::listener::{HttpLimits, serve as serve_clients};
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tower::Layer as _;

use super::error::ServeError;
use super::kafka;
use super::listeners::{ForClients, ended};
use super::routes::{Health, routes};
use super::surroundings::NodeSurroundings;
use super::{Node, Serving};
use crate::config::{ConsoleSection, WhenFull};
use crate::owner_key;

const CLIENT_REQUESTS: u32 = 256;
/// Maximum HTTP/2 frame size accepted from clients. Most batches fit in one frame and need one or two system calls,
/// instead of one per default 16 KiB frame. Larger frames increase the memory per connection.
const CLIENT_FRAME: u32 = 128 * 1024;
/// Time after which a node that has not found its shards' leaders serves reads from local data. Until then, readers are
/// better served by another node. Most starts take less.
const READ_ALONE_AFTER: Duration = Duration::from_secs(5);
/// How long startup waits for the catalog to register a pending owner key.
const OWNER_WITHIN: Duration = Duration::from_secs(5);
/// How long a stopping node waits for in-flight requests.
const DRAIN_WITHIN: Duration = Duration::from_secs(5);

/// Builds the API services. The returned handle leads to all of them.
pub(super) fn services(node: &Node, host: &Arc<ShardHost>, links: &Arc<Links>, serving: &Serving) -> Admin {
    let limits = &node.config.limits;
    let context = NodeContext::new(NodeComponents {
        me: node.me.clone(),
        catalog: node.catalog.clone(),
        host: host.clone(),
        links: links.clone(),
        region: node.region.clone(),
        channels: node.reads.clone(),
        board: node.board.clone(),
        clock: node.clock.clone(),
        metrics: node.metrics.clone(),
        traces: node.traces.clone(),
        surroundings: Arc::new(NodeSurroundings::new(node, serving)),
    });
    let gateway = Gateway::new(
        Reads::new(context, node.config.storage.when_full == WhenFull::DropOldest),
        GatewayConfig {
            request_bytes: limits.publish_bytes_in_flight.0,
            requests: limits.requests,
            delivery_bytes: limits.delivery_bytes_in_flight.0,
            subscribers: limits.subscribers,
            subscriber_buffer_bytes: limits.subscriber_buffer_bytes.0 as usize,
            latest_by_key_bytes: limits.latest_by_key_bytes.0,
            slow_reader: limits.slow_reader.into(),
            authentication: node.config.auth.required,
            client_certificates: node.config.tls.client_ca.is_some(),
            environment: environment(&node.config.console),
        },
    );
    let groups = GroupManager::new(gateway.clone(), limits.group_bytes.0);
    Admin::new(groups, Billing::new(UsageMeter::new(gateway)))
}

/// The environment label for the console, if one is configured.
fn environment(console: &ConsoleSection) -> Option<Environment> {
    let (name, colour) = (console.environment.clone(), console.colour.clone());
    (!name.is_empty()).then_some(Environment { name, colour })
}

/// The running client and Kafka listeners, and the gateway's background tasks.
pub(super) struct Clients {
    admin: Admin,
    browsers: BrowserCalls,
    health: Health,
    server: JoinHandle<Result<(), Infallible>>,
    kafka: JoinHandle<Result<(), Infallible>>,
    /// Cancelled to let the Kafka listener start serving.
    open: CancellationToken,
    close: CancellationToken,
    _beside: JoinSet<()>,
}

impl Clients {
    /// Starts the listeners and the background tasks.
    ///
    /// # Errors
    /// The gRPC routes cannot be built, which indicates a broken build.
    pub async fn start(node: &Node, admin: Admin, listeners: ForClients) -> Result<Self, ServeError> {
        let mut beside = JoinSet::new();
        let (gateway, groups, billing) = (admin.gateway(), admin.groups(), admin.billing());
        beside.spawn(gateway.clone().keep_audit());
        beside.spawn(groups.clone().keep_transactions_ending());
        beside.spawn(keep_queues_going(groups.clone()));
        beside.spawn(keep_logs_of_groups_short(groups.clone()));
        beside.spawn(keep_quotas(billing.meter().clone()));
        beside.spawn(billing.meter().clone().keep_metering());
        beside.spawn(keep_watching_budgets(billing.clone()));
        beside.spawn(admin.clone().keep_looking_at_growth());
        beside.spawn(admin.clone().watch_deletions());
        beside.spawn(admin.clone().keep_looking_for_missed());
        beside.spawn(admin.clone().watch_stalls());
        beside.spawn(keep_samples(admin.clone()));
        let (routes, health) = routes(&admin).await.map_err(|error| ServeError::Server(error.to_string()))?;
        let (open, close) = (CancellationToken::new(), CancellationToken::new());
        let limits = &node.config.limits;
        let window = u32::try_from(limits.connection_window_bytes.0).unwrap_or(u32::MAX);
        let age = node.config.tls.connection_age.into();
        let tls = node.tls.client.clone();
        let http = HttpLimits { window, frame: CLIENT_FRAME, requests: CLIENT_REQUESTS, age };
        let places = ConnectionPlaces::new(limits.connections);
        let kafka = kafka::serve(
            node,
            listeners.kafka,
            (groups, routes.clone()),
            &places,
            [open.clone(), close.clone()],
        );
        let incoming = accept(listeners.client, "client", places, node.metrics.clone());
        let browsers = BrowserCalls::new(gateway, routes.clone());
        let (services, kafka_port) =
            (gateway.metering().layer(routes), node.config.listen.kafka.map(|at| at.port()));
        let serving = serve_clients(incoming, tls, services, http, kafka_port, close.clone());
        let server = tokio::spawn(async {
            serving.await;
            Ok(())
        });
        Ok(Self { admin, browsers, health, server, kafka, open, close, _beside: beside })
    }

    /// The gateway's services, for gRPC-Web calls from browsers.
    pub fn browsers(&self) -> BrowserCalls {
        self.browsers.clone()
    }

    /// Marks the gateway as ready once the shards are, and runs until a listener fails.
    pub async fn serve(&mut self, node: &Node, host: &ShardHost) -> ServeError {
        let Self { admin, health, server, kafka, open, .. } = self;
        let gateway = admin.gateway();
        let serving = async {
            let ready = node.region.until_ready(host);
            tokio::pin!(ready);
            if tokio::time::timeout(READ_ALONE_AFTER, &mut ready).await.is_err() {
                gateway.set_readable();
                open.cancel();
                tracing::warn!(
                    "this node is serving reads from local data and rejecting publishes, because some \
                     shards have no reachable leader or are still catching up"
                );
                ready.await;
            }
            // Register the owner key before serving. The first client may be the owner, and may authenticate with
            // SCRAM.
            let wants_scram = node.config.auth.required && node.config.listen.kafka.is_some();
            let first_owner = async {
                if wants_scram && owner_key::is_waiting(&node.config) {
                    allow_scram(gateway).await;
                }
                owner_key::admit(&node.config, gateway).await;
            };
            let _ = tokio::time::timeout(OWNER_WITHIN, first_owner).await;
            gateway.set_ready();
            open.cancel();
            health.set_serving(true).await;
            tracing::info!(client = %node.config.listen.client, "ready");
            tokio::join!(
                admin.clone().keep_addresses_checked(),
                keep_noting_keys(gateway.clone()),
                owner_key::keep_admitting(&node.config, gateway),
                OptionFuture::from(wants_scram.then(|| until_scram_is_allowed(gateway))),
            );
        };
        tokio::select! {
            () = serving => std::future::pending().await,
            why = ended("client", server) => why,
            why = ended("kafka", kafka) => why,
        }
    }

    /// Rejects new requests and waits for in-flight ones.
    pub async fn drain(mut self) {
        self.health.set_serving(false).await;
        self.admin.drain();
        self.close.cancel();
        tokio::join!(end(&mut self.server), end(&mut self.kafka));
        let (gateway, meter) = (self.admin.gateway(), self.admin.billing().meter());
        tokio::join!(Box::pin(gateway.finish_audit()), Box::pin(meter.finish_metering()));
    }
}

/// Waits for a closing listener, and aborts it after [`DRAIN_TIMEOUT`].
async fn end(listener: &mut JoinHandle<Result<(), Infallible>>) {
    if !listener.is_finished() && tokio::time::timeout(DRAIN_WITHIN, &mut *listener).await.is_err() {
        listener.abort();
    }
}
