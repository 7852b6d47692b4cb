//! Manages the connections to the nodes of one region, and retries calls.

mod channel;
mod cluster_pin;
mod credentials;
mod dial;
mod discovery;
mod in_process;
mod liveness;
mod nodes;
mod pool;
mod proxy;
mod publish_once;
mod recorder;
mod retries;
mod routes;
mod state;
mod stubs;
mod targeted;
mod zone;

use std::future::Future;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_types::{Partition, StreamId, StreamName, TenantName};
use meridian_wire::backoff::Backoff;
use meridian_wire::fault::{self, CallFailure};
use meridian_wire::v1::{self, StreamRef};
use meridian_wire::{MAX_HTTP_FRAME_BYTES, Reason};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::codegen::http;
use tonic::transport::Endpoint;
use tonic::{Response, Status};

pub(crate) use self::channel::Channel;
use self::cluster_pin::PinnedBootstrapId;
use self::credentials::Credentials;
use self::dial::{LazyConnection, LazyTlsConfig, SharedConnectError};
use self::discovery::DiscoveryState;
pub(crate) use self::in_process::InProcessConnector;
pub(crate) use self::liveness::LivenessMonitor;
use self::liveness::configure_keep_alive;
use self::nodes::NodeTable;
pub(crate) use self::nodes::{NodeIndex, is_same_endpoint};
pub(crate) use self::publish_once::{PublishOnceFailure, try_publish_once};
pub(crate) use self::recorder::Recorder;
use self::routes::ShardLeaderCache;
use self::state::{ClientState, NodeConnection};
pub(crate) use self::stubs::{
    MAX_MESSAGE_BYTES, event_client, event_client_with_service, group_client, queue_client, stream_client,
};
pub(crate) use self::targeted::{ClusterClient, TargetNodes, cluster_client};
use self::zone::ZoneLocator;
pub(crate) use self::zone::ZoneNode;
use crate::error::ambiguous_tenant_error;
use crate::node_errors::NodeErrors;
use crate::shell::MAX_CONFIGURED_DURATION;
use crate::{
    Admin, ApiKey, ApiKeyError, CertificateError, ClientOptions, ConsumeError, Consumer, ConsumerOptions,
    PublishError, Publisher, PublisherOptions, SdkError, TlsOptions,
};

/// The HTTP/2 receive window of a connection. The default of 64 KiB would throttle a WAN link.
const HTTP2_WINDOW_BYTES: u32 = 8 * 1024 * 1024;
/// The largest window that HTTP/2 allows.
const MAX_HTTP2_WINDOW_BYTES: u32 = (1 << 31) - 1;
/// The minimum time allowed for a call's last attempt.
const MIN_LAST_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(250);
/// How long the client waits for any node to respond before it reports "no response".
const REPORT_NO_RESPONSE_AFTER: Duration = Duration::from_millis(500);
const HTTP_SCHEME: &str = "http://";
const HTTPS_SCHEME: &str = "https://";

/// A client for one region of a Meridian cluster. Cloning is cheap.
///
/// The client connects on first use and reconnects automatically. It discovers the region's other nodes, and fails over
/// to another node when one is unreachable.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
    /// Set in a dry run. It applies to every channel of this client.
    recorder: Option<Recorder>,
    /// The time limit of each call, including its retries. It replaces `retry_for`.
    call_timeout: Option<Duration>,
    pub(crate) zone_locator: Option<Arc<ZoneLocator>>,
}

struct Inner {
    /// The configured endpoints, comma-separated, for messages.
    endpoint_list: String,
    state: Mutex<ClientState>,
    discovery: Mutex<DiscoveryState>,
    discovery_update_count: watch::Sender<u64>,
    options: ClientOptions,
    /// The credentials sent with each call.
    credentials: Mutex<Credentials>,
    pinned_bootstrap_id: PinnedBootstrapId,
    /// Whether to use the tenant in which the principal has grants, instead of the configured tenant. The principal's
    /// tenant is cached in `principal_tenant`.
    use_principal_tenant: AtomicBool,
    principal_tenant: OnceCell<TenantName>,
}

/// The node to which the client sends the events of each partition of a stream.
pub(crate) struct PartitionTargetNodes {
    /// The target of each partition, by partition number.
    pub(crate) nodes: Vec<NodeIndex>,
    /// The earliest time at which a currently avoided leader can be tried again.
    pub(crate) retry_failed_leader_at: Option<Instant>,
}

/// The response of a successful call.
pub(crate) struct CallOutcome<T> {
    pub(crate) value: T,
    /// Whether an earlier attempt failed and may already have taken effect.
    pub(crate) retried: bool,
}

impl Client {
    /// Creates a client from the endpoints of one or more nodes of a region. The client does not connect until it is
    /// first used.
    ///
    /// Each endpoint has the form `https://HOST:PORT`, `http://HOST:PORT` or `HOST:PORT`. A string can contain several
    /// endpoints, separated by commas.
    ///
    /// # Errors
    /// [`SdkError::NoEndpoints`] or [`SdkError::Endpoint`].
    pub fn connect(endpoints: Vec<String>, options: ClientOptions) -> Result<Self, SdkError> {
        if endpoints.is_empty() {
            return Err(SdkError::NoEndpoints);
        }
        let endpoints: Vec<String> =
            endpoints.iter().flat_map(|text| text.split(',')).map(|text| text.trim().to_owned()).collect();
        let options = ClientOptions {
            retry_for: options.retry_for.min(MAX_CONFIGURED_DURATION),
            attempt_timeout: options.attempt_timeout.min(MAX_CONFIGURED_DURATION),
            ..options
        };
        let endpoint_list = endpoints.join(", ");
        let connections = endpoints
            .iter()
            .map(|text| NodeConnection::new(text, &options))
            .collect::<Result<Vec<_>, SdkError>>()?;
        let state = ClientState {
            discovered_url_scheme: if endpoints.iter().any(|text| text.starts_with(HTTPS_SCHEME)) {
                HTTPS_SCHEME
            } else {
                HTTP_SCHEME
            },
            nodes: NodeTable::new(endpoints),
            connections,
            shard_leaders: ShardLeaderCache::default(),
            tls: LazyTlsConfig::default(),
            in_process_connector: None,
            has_connected: false,
            unresponsive_since: None,
            recent_errors: NodeErrors::default(),
        };
        let inner = Inner {
            endpoint_list,
            state: Mutex::new(state),
            discovery: Mutex::new(DiscoveryState::default()),
            discovery_update_count: watch::Sender::new(0),
            options,
            credentials: Mutex::default(),
            pinned_bootstrap_id: PinnedBootstrapId::default(),
            use_principal_tenant: AtomicBool::new(false),
            principal_tenant: OnceCell::new(),
        };
        Ok(Self { inner: Arc::new(inner), recorder: None, call_timeout: None, zone_locator: None })
    }

    /// Authenticates all later calls with an API key, including calls by clones of this client.
    ///
    /// The key replaces any previous key. Open gRPC streams keep the key that they started with.
    #[must_use]
    pub fn with_api_key(self, key: &ApiKey) -> Self {
        let key = key.reveal();
        self.with_token_source(move || key.clone())
    }

    /// Like [`Client::with_api_key`], but authenticates with the access token (JWT) that `source` returns.
    ///
    /// `source` is called at most once a second, and after each rejection. It must not block or use the client, so fetch
    /// tokens in another task. When a token expires, open streams continue with the new one.
    #[must_use]
    pub fn with_token_source(self, source: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.set_credentials(Credentials::from_source(source))
    }

    /// Like [`Client::with_api_key`], but reads the key or an access token (JWT) from a file, and reloads it when the file changes.
    ///
    /// To rotate the key without a restart, write the new key to the file, and revoke the old key a few seconds later.
    ///
    /// # Errors
    /// [`ApiKeyError`] if the file cannot be read or contains neither an API key nor a JWT.
    pub fn with_api_key_file(self, file: impl AsRef<Path>) -> Result<Self, ApiKeyError> {
        Ok(self.set_credentials(Credentials::from_file(file.as_ref())?))
    }

    fn set_credentials(self, credentials: Credentials) -> Self {
        *self.inner.credentials.lock() = credentials;
        if let Some(endpoint) = self.shows_key_in_plain_to() {
            tracing::warn!(
                endpoint,
                "the API key is sent unencrypted; use https:// unless the network is trusted"
            );
        }
        self
    }

    /// Applies TLS options to all new connections. Endpoints without an `https://` or `http://` scheme then use TLS
    /// too.
    ///
    /// Without this call, the client trusts the system's root CAs.
    ///
    /// # Errors
    /// [`CertificateError`] if a file is unreadable or invalid.
    pub fn with_tls(self, options: &TlsOptions) -> Result<Self, CertificateError> {
        let tls = LazyTlsConfig::new(options)?;
        self.inner.state.lock().enable_tls(tls, &self.inner.options);
        Ok(self)
    }

    /// Uses the tenant in which the principal has grants, instead of [`ClientOptions::tenant`].
    ///
    /// The tenant is `default` if the grants are cluster-wide or authentication is disabled. If the principal has
    /// grants in several tenants, calls that need a tenant fail.
    #[must_use]
    pub fn in_own_tenant(self) -> Self {
        self.inner.use_principal_tenant.store(true, Ordering::Relaxed);
        self
    }

    /// Makes consumers and group members read from a node whose `node.zone` is `zone`, to avoid traffic between zones.
    /// While no such node is reachable at its advertised address, they read from any node.
    ///
    /// An empty name means no zone. The zone is ignored if [`ClientOptions::discover`] is off.
    #[must_use]
    #[doc(alias = "client.rack")]
    pub fn in_zone(self, zone: &str) -> Self {
        let has_zone = !zone.is_empty() && self.inner.options.discover;
        Self { zone_locator: has_zone.then(|| Arc::new(ZoneLocator::new(zone))), ..self }
    }

    /// Returns the node in the client's zone, if one is known.
    pub(crate) fn zone_node(&self) -> Option<ZoneNode> {
        self.zone_locator.as_ref()?.node(self)
    }

    /// Returns the tenant whose streams this client uses.
    ///
    /// # Errors
    /// [`SdkError`] if the client uses [`Client::in_own_tenant`] and the tenant cannot be determined.
    pub async fn tenant(&self) -> Result<TenantName, SdkError> {
        if !self.inner.use_principal_tenant.load(Ordering::Relaxed) {
            return Ok(self.inner.options.tenant.clone());
        }
        let tenant = self.inner.principal_tenant.get_or_try_init(|| async {
            match self.admin().who_am_i().await {
                Ok(identity) => {
                    TenantName::new(identity.tenant.as_str()).map_err(|_| ambiguous_tenant_error(&identity))
                }
                // The node's release predates tenants, so use the default tenant.
                Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(TenantName::default()),
                Err(error) => Err(error),
            }
        });
        tenant.await.cloned()
    }

    /// Creates a client with different options, but the same endpoints, TLS settings and credentials.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Client::connect`].
    pub fn with_options(&self, options: ClientOptions) -> Result<Self, SdkError> {
        self.with_endpoints(self.endpoints(), options)
    }

    /// Like [`Client::with_options`], but also with different endpoints, which are separated by commas.
    pub(crate) fn with_endpoints(&self, endpoints: &str, options: ClientOptions) -> Result<Self, SdkError> {
        let zone = self.zone_locator.as_ref().map_or("", |locator| locator.zone.as_str());
        let mut new_client = Self::connect(vec![endpoints.to_owned()], options)?.in_zone(zone);
        new_client.recorder.clone_from(&self.recorder);
        let (tls, scheme, in_process) = {
            let state = self.inner.state.lock();
            (state.tls.clone(), state.discovered_url_scheme, state.in_process_connector.clone())
        };
        new_client.inner.state.lock().in_process_connector = in_process;
        if scheme == HTTPS_SCHEME {
            new_client.inner.state.lock().enable_tls(tls, new_client.options());
        }
        *new_client.inner.credentials.lock() = self.inner.credentials.lock().clone();
        let use_own_tenant = self.inner.use_principal_tenant.load(Ordering::Relaxed);
        Ok(if use_own_tenant { new_client.in_own_tenant() } else { new_client })
    }

    /// Returns a remote `http://` endpoint to which this client sends its API key unencrypted, if there is one. Anyone
    /// on the network path can read the key.
    #[doc(alias = "insecure_endpoint")]
    pub fn shows_key_in_plain_to(&self) -> Option<String> {
        self.inner.credentials.lock().auth_header()?;
        let state = self.inner.state.lock();
        let is_plaintext = |connection: &&NodeConnection| {
            let uri = connection.endpoint.uri();
            uri.scheme_str() == Some("http") && !is_loopback(uri.host().unwrap_or_default())
        };
        let uri_text = state.connections.iter().find(is_plaintext)?.endpoint.uri().to_string();
        Some(uri_text.trim_end_matches('/').to_owned())
    }

    /// Wraps a connection so that each call carries the credentials.
    fn authenticated_channel(&self, connection: LazyConnection) -> Channel {
        Channel::new(
            connection,
            self.inner.credentials.lock().auth_header(),
            self.inner.pinned_bootstrap_id.clone(),
        )
        .with_recorder(self.recorder.clone())
    }

    pub(crate) fn with_recorder(&self, recorder: Recorder) -> Self {
        Self { recorder: Some(recorder), ..self.clone() }
    }

    pub(crate) fn with_call_timeout(&self, timeout: Duration) -> Self {
        Self { call_timeout: Some(timeout.min(MAX_CONFIGURED_DURATION)), ..self.clone() }
    }

    /// Returns the total time for which a call is retried.
    pub(crate) fn retry_for(&self) -> Duration {
        self.call_timeout.unwrap_or(self.inner.options.retry_for)
    }

    /// Makes an authentication failure retryable if the API key or token has changed since `authorization` was sent.
    pub(crate) fn retry_if_key_rotated(
        &self,
        fault: CallFailure,
        authorization: Option<&http::HeaderValue>,
    ) -> CallFailure {
        match fault {
            CallFailure::Rejected(error)
                if error.reason == Reason::Unauthenticated
                    && self.inner.credentials.lock().reload_finds_new_key(authorization) =>
            {
                CallFailure::Retryable {
                    retry_after: None,
                    reason: Some(error.reason),
                    description: error.to_string(),
                }
            }
            fault => fault,
        }
    }

    /// Returns the administration API.
    pub fn admin(&self) -> Admin {
        Admin::new(self.clone())
    }

    /// Creates a publisher for a stream.
    ///
    /// # Errors
    /// [`PublishError::Client`] if the stream does not exist or no node is reachable.
    pub async fn publisher(
        &self,
        stream: &str,
        options: PublisherOptions,
    ) -> Result<Publisher, PublishError> {
        Publisher::open(self.clone(), stream, options).await
    }

    /// Creates a consumer for a stream. The consumer connects on the first call to [`Consumer::next`].
    ///
    /// # Errors
    /// [`ConsumeError::Client`] if the stream name is invalid.
    pub fn consumer(&self, stream: &str, options: ConsumerOptions) -> Result<Consumer, ConsumeError> {
        Consumer::new(self.clone(), stream, options)
    }

    /// Creates a consumer for the events that were accepted after their stream was deleted.
    ///
    /// [`Admin::list_deletions`] lists such streams. `stream` is the name of the deleted stream. The start position
    /// must be a cursor or [`StartFrom::Start`](crate::StartFrom::Start).
    ///
    /// # Errors
    /// [`ConsumeError::Client`] if the stream name is invalid.
    pub fn consumer_of_deleted(
        &self,
        stream: &str,
        id: StreamId,
        options: ConsumerOptions,
    ) -> Result<Consumer, ConsumeError> {
        Consumer::new(self.clone(), stream, options).map(|consumer| consumer.for_deleted_stream(id))
    }

    /// Returns the configured endpoints as one string, for use in messages.
    pub fn endpoints(&self) -> &str {
        &self.inner.endpoint_list
    }

    /// Returns the latest error while the client is retrying. Returns `None` if a node is responding or no call has
    /// been made.
    #[doc(alias = "last_error")]
    pub fn trouble(&self) -> Option<String> {
        let state = self.inner.state.lock();
        let is_unresponsive =
            state.unresponsive_since.is_some_and(|since| since.elapsed() >= REPORT_NO_RESPONSE_AFTER);
        let message =
            state.recent_errors.last_rejection().map(str::to_owned).or_else(|| state.any_connect_error());
        let message = message.or_else(|| state.recent_errors.most_informative_message().map(str::to_owned));
        message.or_else(|| is_unresponsive.then(|| "no response".to_owned()))
    }

    /// Returns the last error from a node that was reachable but could not serve the request yet. Unlike
    /// [`Client::trouble`], ignores all other errors.
    #[doc(alias = "last_server_error")]
    pub fn refusal(&self) -> Option<String> {
        self.inner.state.lock().recent_errors.last_rejection().map(str::to_owned)
    }

    pub(crate) fn options(&self) -> &ClientOptions {
        &self.inner.options
    }

    pub(crate) async fn stream_ref(&self, stream: &str) -> Result<StreamRef, SdkError> {
        let stream = StreamName::new(stream)?.into();
        Ok(StreamRef { tenant: self.tenant().await?.into(), stream })
    }

    pub(crate) fn backoff(&self) -> Backoff {
        let options = &self.inner.options;
        Backoff::new(options.min_backoff, options.max_backoff, StdRng::from_rng(&mut rand::rng()))
    }

    /// Creates a separate connection to a node.
    pub(crate) fn dedicated_channel(&self, node: NodeIndex) -> Channel {
        self.dedicated_channel_with_window(node, 0)
    }

    /// Creates a separate connection whose HTTP/2 window fits `credit_bytes` of batches plus one message. If a
    /// consumer grants `credit_bytes` of credit, all that the server sends then fits in the client's buffers, so a
    /// slow reader never ties up server memory.
    pub(crate) fn dedicated_channel_with_window(&self, node: NodeIndex, credit_bytes: u64) -> Channel {
        let (endpoint, connect_error) = {
            let state = self.inner.state.lock();
            let NodeConnection { endpoint, connect_error, .. } = &state.connections[node.0];
            (endpoint.clone(), connect_error.clone())
        };
        self.channel_with_window(endpoint, &connect_error, credit_bytes)
    }

    fn channel_with_window(
        &self,
        endpoint: Endpoint,
        connect_error: &SharedConnectError,
        credit_bytes: u64,
    ) -> Channel {
        let doubled_bytes = u32::try_from(credit_bytes).unwrap_or(MAX_HTTP2_WINDOW_BYTES).saturating_mul(2);
        let window_bytes = doubled_bytes
            .saturating_add(MAX_MESSAGE_BYTES as u32)
            .clamp(HTTP2_WINDOW_BYTES, MAX_HTTP2_WINDOW_BYTES);
        let connection = {
            let state = self.inner.state.lock();
            let endpoint = endpoint.initial_stream_window_size(window_bytes);
            LazyConnection::new(
                &endpoint.initial_connection_window_size(window_bytes),
                state.transport_settings(),
                connect_error,
            )
        };
        self.authenticated_channel(connection)
    }

    /// Creates a connection to an address that a node advertises.
    fn channel_to_address(&self, address: &str, timeout: Duration) -> Result<Channel, SdkError> {
        let options = &self.inner.options;
        let connection = {
            let state = self.inner.state.lock();
            let endpoint =
                build_endpoint(&replace_url_scheme(state.discovered_url_scheme, address), options)?;
            let endpoint = endpoint.connect_timeout(options.connect_timeout.min(timeout));
            LazyConnection::new(&endpoint, state.transport_settings(), &SharedConnectError::default())
        };
        Ok(self.authenticated_channel(connection))
    }

    /// Returns a shared connection to a node, for a unary call that must end by `deadline`.
    fn shared_channel(&self, node: NodeIndex, deadline: Instant) -> Channel {
        let (connection, slot) = {
            let state = &mut *self.inner.state.lock();
            let NodeConnection { endpoint, connect_error, shared_connections, .. } =
                &mut state.connections[node.0];
            let settings = (&state.tls, state.in_process_connector.as_ref());
            shared_connections
                .reserve(Instant::now(), || LazyConnection::new(endpoint, settings, connect_error))
        };
        self.authenticated_channel(connection)
            .with_fallback_source(self.fallback_source(node))
            .with_deadline(deadline, Some(slot))
    }

    /// Returns the `host:port` of the first endpoint, unless `node` is certain to be in that endpoint's region.
    fn fallback_source(&self, node: NodeIndex) -> Option<&str> {
        let (first, _) = self.endpoints().split_once(',').filter(|_| node != NodeIndex(0))?;
        Some(first.split_once("://").map_or(first, |(_, authority)| authority).trim_end_matches('/'))
    }

    /// Returns the node to use for calls that any node can serve.
    pub(crate) fn current_node(&self) -> NodeIndex {
        let started_discovery = self.start_discovery();
        let mut state = self.inner.state.lock();
        if started_discovery {
            state.unresponsive_since = Some(Instant::now());
        }
        state.nodes.current_node(Instant::now())
    }

    /// Returns the node for each partition of a stream: its shard's last known leader or, if that is unknown or
    /// unreachable, the current node, which forwards the batches.
    pub(crate) fn partition_targets(&self, stream: StreamId, partitions: u32) -> PartitionTargetNodes {
        let now = Instant::now();
        let mut state = self.inner.state.lock();
        let current_node = state.nodes.current_node(now);
        let mut retry_failed_leader_at: Option<Instant> = None;
        let mut nodes_to_probe = Vec::new();
        let select_target_node = |partition| {
            let leader = state.shard_leaders.leader(stream, Partition(partition));
            let Some(leader) = leader.and_then(|id| state.nodes.index_of(id)) else { return current_node };
            if state.nodes.is_usable(leader, now) {
                return leader;
            }
            if state.nodes.begin_address_probe_if_due(leader, now) {
                nodes_to_probe.push(leader);
            }
            let avoided_until =
                state.nodes.avoided_until(leader).filter(|avoided_until| *avoided_until > now);
            retry_failed_leader_at = retry_failed_leader_at.into_iter().chain(avoided_until).min();
            current_node
        };
        let nodes = (0..partitions).map(select_target_node).collect();
        drop(state);
        nodes_to_probe.into_iter().for_each(|node| self.probe_address(node));
        PartitionTargetNodes { nodes, retry_failed_leader_at }
    }

    /// Remembers a stream's shards, so that its events are sent to their leaders.
    pub(crate) fn record_stream_shards(&self, stream: &v1::Stream) {
        // A real stream may later get the id of one that exists only in a dry run.
        if self.recorder.is_none() {
            self.inner.state.lock().shard_leaders.record_stream_shards(stream);
        }
    }

    /// Whether the region has more than one node.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.inner.state.lock().nodes.has_several_nodes()
    }

    /// Returns a node's endpoint, for messages.
    pub(crate) fn endpoint_of(&self, node: NodeIndex) -> String {
        self.inner.state.lock().nodes.endpoint(node).to_owned()
    }

    /// Records that a node was unreachable or unresponsive, so that others are preferred for a while.
    pub(crate) fn mark_failed(&self, node: NodeIndex) {
        self.inner.state.lock().mark_failed(node);
    }

    /// Records that a node responded.
    pub(crate) fn mark_healthy(&self, node: NodeIndex) {
        self.inner.state.lock().mark_healthy(node);
    }

    /// Returns an error if every reachable node blocks this client for a reason that retrying cannot fix.
    pub(crate) fn fatal_connect_error(&self) -> Option<SdkError> {
        let state = self.inner.state.lock();
        let blocked_nodes =
            state.nodes.reachable_nodes().map(|node| Some((node, state.fatal_connect_error(node)?)));
        let (node, connect_error) = blocked_nodes.collect::<Option<Vec<_>>>()?.into_iter().next()?;
        let endpoints = state.nodes.endpoint(node).to_owned();
        Some(SdkError::Foreign { endpoints, code: String::new(), message: connect_error.to_string() })
    }

    /// Whether connections to this node fail for a reason that needs an operator, so that another node should be tried
    /// without delay.
    fn has_fatal_connect_error(&self, node: NodeIndex) -> bool {
        self.inner.state.lock().fatal_connect_error(node).is_some()
    }

    /// Updates a node's health after a call or stream ended, and refreshes the topology if needed.
    pub(crate) fn on_call_failed(&self, node: NodeIndex, fault: Option<&CallFailure>) {
        match fault {
            // An authentication failure is retryable only if the client has a newer key or token, so the node is not at
            // fault.
            Some(CallFailure::Retryable { reason: Some(Reason::Unauthenticated), .. }) => return,
            Some(fault) => self.inner.state.lock().recent_errors.record_failure(node, fault),
            None => {}
        }
        match fault {
            // The node is up but cannot serve this request right now.
            Some(CallFailure::Retryable { reason: Some(reason), .. }) if *reason != Reason::NotReady => {
                self.inner.state.lock().nodes.switch_away_if_current(node, Instant::now());
                if *reason == Reason::NotLeader {
                    self.refresh_topology();
                }
            }
            Some(CallFailure::Retryable { .. }) | None => {
                self.inner.state.lock().mark_failed(node);
                self.refresh_topology();
            }
            // Do not switch nodes, because any other node would respond the same way.
            Some(CallFailure::Rejected(_) | CallFailure::NonMeridianResponse { .. }) => {}
        }
    }

    /// Retries a call until it succeeds, fails permanently or has been retried for longer than the client option
    /// `retry_for`.
    pub(crate) async fn call<T, F>(
        &self,
        attempt_timeout: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_node_index(attempt_timeout, |(_, channel)| call(channel)).await
    }

    /// Like [`Client::call`], but also passes the chosen node to `call`.
    pub(crate) fn call_with_node_index<T, F>(
        &self,
        attempt_timeout: Duration,
        call: impl Fn((NodeIndex, Channel)) -> F,
    ) -> impl Future<Output = Result<CallOutcome<T>, SdkError>>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_with_min_attempt_timeout(attempt_timeout, MIN_LAST_ATTEMPT_TIMEOUT, call)
    }

    /// Like [`Client::call_with_node_index`], but each attempt gets `min_attempt_timeout` even after the call's deadline.
    pub(crate) async fn call_with_min_attempt_timeout<T, F>(
        &self,
        attempt_timeout: Duration,
        min_attempt_timeout: Duration,
        call: impl Fn((NodeIndex, Channel)) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let mut retries = retries::Retries::new(self);
        let mut retried = false;
        loop {
            let attempt = retries.start_attempt(attempt_timeout, min_attempt_timeout);
            let failure = tokio::select! {
                biased;
                result = call((attempt.node, attempt.channel.clone())) => match result {
                    Ok(response) => {
                        self.mark_healthy(attempt.node);
                        return Ok(CallOutcome { value: response.into_inner(), retried });
                    }
                    Err(status) => attempt.to_failure(status),
                },
                failure = attempt.wait_for_failure() => failure,
            };
            let retry_at = retries.on_failure(&attempt, failure)?;
            tokio::time::sleep_until(retry_at).await;
            retried = true;
        }
    }

    /// Makes one attempt to create an idempotent producer.
    pub(crate) async fn try_init_producer(
        &self,
    ) -> Result<v1::InitProducerResponse, (NodeIndex, CallFailure)> {
        let node = self.current_node();
        let deadline = Instant::now() + self.inner.options.attempt_timeout;
        let channel = self.shared_channel(node, deadline);
        // If `use_principal_tenant` is set, resolving the stream name has already filled in `principal_tenant`.
        let tenant = self.inner.principal_tenant.get().unwrap_or(&self.inner.options.tenant);
        let request = v1::InitProducerRequest { tenant: tenant.to_string() };
        let (authorization, mut events) = (channel.authorization(), event_client(channel));
        let call = events.init_producer(request);
        let fault = match tokio::time::timeout_at(deadline, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) if !retries::is_own_timeout(&status, deadline) => {
                self.retry_if_key_rotated(fault::classify_status(&status), authorization.as_ref())
            }
            _ => CallFailure::from_transport_failure("request timed out"),
        };
        self.on_call_failed(node, Some(&fault));
        Err((node, fault))
    }
}

/// Returns the name of this process's executable, which identifies the process in a stream's list of clients.
fn program_name() -> String {
    let path = std::env::current_exe().unwrap_or_default();
    let name = path.file_name().map_or("unknown".into(), |name| name.to_string_lossy());
    name.replace(|character: char| !character.is_ascii_graphic(), "_")
}

fn build_endpoint(address: &str, options: &ClientOptions) -> Result<Endpoint, SdkError> {
    let invalid_endpoint_error = |reason: String| SdkError::Endpoint { endpoint: address.to_owned(), reason };
    let url =
        if address.contains("://") { address.to_owned() } else { replace_url_scheme(HTTP_SCHEME, address) };
    let endpoint = Endpoint::from_shared(url).map_err(|error| invalid_endpoint_error(error.to_string()))?;
    if !matches!(endpoint.uri().scheme_str(), Some("http" | "https")) {
        return Err(invalid_endpoint_error("the scheme must be https:// or http://".to_owned()));
    }
    if endpoint.uri().port_u16().is_none() {
        return Err(invalid_endpoint_error("the address has no port".to_owned()));
    }
    let endpoint = endpoint
        .user_agent(program_name())
        .map_err(|error| invalid_endpoint_error(error.to_string()))?
        .connect_timeout(options.connect_timeout)
        .initial_stream_window_size(HTTP2_WINDOW_BYTES)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .max_frame_size(MAX_HTTP_FRAME_BYTES);
    Ok(configure_keep_alive(endpoint))
}

/// Returns `address` with its scheme replaced by `scheme`.
fn replace_url_scheme(scheme: &str, address: &str) -> String {
    let authority = address.split_once("://").map_or(address, |(_, authority)| authority);
    format!("{scheme}{authority}")
}

/// Whether traffic to `host` stays on this machine.
fn is_loopback(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests;
