//! Manages the connections to the nodes of one region, and retries calls.

mod addressed;
mod alive;
mod channel;
mod dial;
mod founding;
mod inside;
mod learn;
mod nodes;
mod routes;
mod shown;

use std::collections::BTreeSet;
use std::future::Future;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use meridian_types::limits::BATCH_BYTES;
use meridian_types::{Partition, StreamId, StreamName, TenantName};
use meridian_wire::v1::event_service_client::EventServiceClient;
use meridian_wire::v1::group_service_client::GroupServiceClient;
use meridian_wire::v1::queue_service_client::QueueServiceClient;
use meridian_wire::v1::stream_service_client::StreamServiceClient;
use meridian_wire::v1::{self, StreamRef};
use meridian_wire::{ApiError, HTTP_FRAME, Reason};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use tokio::sync::{OnceCell, watch};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::{StdError, http};
use tonic::transport::Endpoint;
use tonic::{Response, Status};

use self::addressed::Behind;
pub(crate) use self::addressed::{Addressed, ClusterClient, cluster};
pub(crate) use self::alive::Watch;
use self::alive::keep_alive;
pub(crate) use self::channel::Channel;
use self::dial::{Dialed, Obstacle, Tls};
use self::founding::Founding;
pub(crate) use self::inside::Inside;
use self::learn::Learning;
pub(crate) use self::nodes::NodeIndex;
use self::nodes::Nodes;
use self::routes::Routes;
use self::shown::Shown;
use crate::backoff::Backoff;
use crate::fault::{self, Barred, Fault};
use crate::trouble::Troubles;
use crate::{
    Admin, ApiKey, ApiKeyError, CertificateError, ClientOptions, ConsumeError, Consumer, ConsumerOptions,
    PublishError, Publisher, PublisherOptions, SdkError, TlsOptions,
};

/// The HTTP/2 receive window of a connection. The default of 64 KiB would throttle a WAN link.
const WINDOW: u32 = 8 * 1024 * 1024;
/// The largest window that HTTP/2 allows.
const MOST_WINDOW: u32 = (1 << 31) - 1;
/// Fits the largest batch plus the enclosing message.
pub(crate) const MESSAGE_BYTES: usize = BATCH_BYTES + 1024 * 1024;
/// The minimum time allowed for a call's last attempt.
const LAST_TRY: Duration = Duration::from_millis(250);
/// The client reports "no response" after this long without one.
const SILENT_FOR: Duration = Duration::from_millis(500);
const PLAIN: &str = "http://";
const TLS: &str = "https://";

/// A client for one region of a Meridian cluster. Cloning is cheap.
///
/// The client connects on first use and reconnects automatically. It discovers the region's other nodes, and fails over
/// to another node when one is unreachable.
#[derive(Clone)]
pub struct Client {
    inner: Arc<Inner>,
}

struct Inner {
    /// The configured endpoints, comma-separated, for messages.
    names: String,
    state: Mutex<State>,
    learning: Mutex<Learning>,
    learned: watch::Sender<u64>,
    options: ClientOptions,
    /// The credentials sent with each call.
    shown: Mutex<Shown>,
    founding: Founding,
    /// Whether to use the principal's own tenant, which is cached in `own_tenant`.
    means_own_tenant: AtomicBool,
    own_tenant: OnceCell<TenantName>,
}

/// The client's view of the region and its connections.
struct State {
    nodes: Nodes,
    /// One entry per node, indexed by `NodeIndex`.
    dials: Vec<Dial>,
    routes: Routes,
    tls: Tls,
    /// If set, replaces the network with an in-process connector.
    inside: Option<Inside>,
    /// The scheme for discovered addresses. It follows the configured endpoints, so that a key meant for TLS is never
    /// sent in plaintext.
    scheme: &'static str,
    /// Whether any node has ever responded.
    has_worked: bool,
    /// Since when no contacted node has responded.
    silent_since: Option<Instant>,
    /// The errors since the last successful call.
    troubles: Troubles,
}

struct Dial {
    endpoint: Endpoint,
    obstacle: Obstacle,
    /// The shared channel for unary calls. Long streams get their own connections, so that none waits behind another's
    /// window.
    channel: Option<Dialed>,
    /// Whether the node forwards calls, once known. Cleared on failure, since a reconnect may reach another node.
    behind: Option<Behind>,
}

/// The nodes that a stream's partitions are sent to.
pub(crate) struct Targets {
    /// The target of each partition, by partition number.
    pub(crate) nodes: Vec<NodeIndex>,
    /// The earliest time at which a currently avoided leader can be tried again.
    pub(crate) until: Option<Instant>,
}

/// The response of a successful call.
pub(crate) struct Answer<T> {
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
        let names = endpoints.join(", ");
        let dials =
            endpoints.iter().map(|text| Dial::new(text, &options)).collect::<Result<Vec<_>, SdkError>>()?;
        let state = State {
            scheme: if endpoints.iter().any(|text| text.starts_with(TLS)) { TLS } else { PLAIN },
            nodes: Nodes::new(endpoints),
            dials,
            routes: Routes::default(),
            tls: Tls::default(),
            inside: None,
            has_worked: false,
            silent_since: None,
            troubles: Troubles::default(),
        };
        let inner = Inner {
            names,
            state: Mutex::new(state),
            learning: Mutex::new(Learning::default()),
            learned: watch::Sender::new(0),
            options,
            shown: Mutex::default(),
            founding: Founding::default(),
            means_own_tenant: AtomicBool::new(false),
            own_tenant: OnceCell::new(),
        };
        Ok(Self { inner: Arc::new(inner) })
    }

    /// Authenticates all later calls with an API key, including calls by clones of this client.
    ///
    /// The key replaces any previous key. Open gRPC streams keep the key that they started with.
    #[must_use]
    pub fn with_api_key(self, key: &ApiKey) -> Self {
        self.show(Shown::of_key(key))
    }

    /// Like [`Client::with_api_key`], but reads the key from a file and reloads it when the file changes.
    ///
    /// To rotate the key without a restart, write the new key to the file, and revoke the old key a few seconds later.
    ///
    /// # Errors
    /// [`ApiKeyError`].
    pub fn with_api_key_file(self, file: impl AsRef<Path>) -> Result<Self, ApiKeyError> {
        Ok(self.show(Shown::of_file(file.as_ref())?))
    }

    fn show(self, shown: Shown) -> Self {
        *self.inner.shown.lock() = shown;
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
        let tls = Tls::new(options)?;
        self.inner.state.lock().secure(tls, &self.inner.options);
        Ok(self)
    }

    /// Uses the tenant in which the principal has grants, instead of [`ClientOptions::tenant`].
    ///
    /// The tenant is `default` if the grants are cluster-wide or authentication is disabled. If the principal has
    /// grants in several tenants, calls that need a tenant fail.
    #[must_use]
    pub fn in_own_tenant(self) -> Self {
        self.inner.means_own_tenant.store(true, Ordering::Relaxed);
        self
    }

    /// Returns the tenant whose streams this client uses.
    ///
    /// # Errors
    /// [`SdkError`] if the client uses [`Client::in_own_tenant`] and the tenant cannot be determined.
    pub async fn tenant(&self) -> Result<TenantName, SdkError> {
        if !self.inner.means_own_tenant.load(Ordering::Relaxed) {
            return Ok(self.inner.options.tenant.clone());
        }
        let own = self.inner.own_tenant.get_or_try_init(|| async {
            match self.admin().who_am_i().await {
                Ok(who) => TenantName::new(who.tenant.as_str()).map_err(|_| several_tenants(&who)),
                // This node predates tenants.
                Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => Ok(TenantName::default()),
                Err(error) => Err(error),
            }
        });
        own.await.cloned()
    }

    /// Creates a client with different options, but the same endpoints, TLS settings and credentials.
    ///
    /// # Errors
    /// See [`Client::connect`].
    pub fn with_options(&self, options: ClientOptions) -> Result<Self, SdkError> {
        let other = Self::connect(vec![self.inner.names.clone()], options)?;
        let (tls, scheme, inside) = {
            let state = self.inner.state.lock();
            (state.tls.clone(), state.scheme, state.inside.clone())
        };
        other.inner.state.lock().inside = inside;
        if scheme == TLS {
            other.inner.state.lock().secure(tls, other.options());
        }
        *other.inner.shown.lock() = self.inner.shown.lock().clone();
        let means_own_tenant = self.inner.means_own_tenant.load(Ordering::Relaxed);
        Ok(if means_own_tenant { other.in_own_tenant() } else { other })
    }

    /// Returns a remote `http://` endpoint to which this client sends its API key unencrypted, if there is one. Anyone
    /// on the network path can read the key.
    #[doc(alias = "insecure_endpoint")]
    pub fn shows_key_in_plain_to(&self) -> Option<String> {
        self.inner.shown.lock().value()?;
        let state = self.inner.state.lock();
        let is_plain = |dial: &&Dial| {
            let uri = dial.endpoint.uri();
            uri.scheme_str() == Some("http") && !is_this_machine(uri.host().unwrap_or_default())
        };
        let found = state.dials.iter().find(is_plain)?.endpoint.uri().to_string();
        Some(found.trim_end_matches('/').to_owned())
    }

    /// Wraps a connection so that each call carries the credentials.
    fn authorized(&self, dialed: Dialed) -> Channel {
        Channel::new(dialed, self.inner.shown.lock().value(), self.inner.founding.clone())
    }

    /// Makes an authentication failure retryable if the API key has changed since `authorization` was sent.
    pub(crate) fn unless_key_changed(&self, fault: Fault, shown: Option<&http::HeaderValue>) -> Fault {
        match fault {
            Fault::Refused(error)
                if error.reason == Reason::Unauthenticated
                    && self.inner.shown.lock().is_other_than(shown) =>
            {
                Fault::broken("the API key was rotated")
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
        Consumer::new(self.clone(), stream, options).map(|consumer| consumer.of_deleted(id))
    }

    /// Returns the configured endpoints as one string, for use in messages.
    pub fn endpoints(&self) -> &str {
        &self.inner.names
    }

    /// Returns the latest error while the client is retrying. Returns `None` if a node is responding or no call has
    /// been made.
    #[doc(alias = "last_error")]
    pub fn trouble(&self) -> Option<String> {
        let state = self.inner.state.lock();
        let is_silent = state.silent_since.is_some_and(|since| since.elapsed() >= SILENT_FOR);
        let text = state.troubles.told().map(str::to_owned).or_else(|| state.obstacle());
        let text = text.or_else(|| state.troubles.text().map(str::to_owned));
        text.or_else(|| is_silent.then(|| "no response".to_owned()))
    }

    /// Like [`Client::trouble`], but only for an error from a node that is reachable and cannot serve the request yet.
    #[doc(alias = "last_server_error")]
    pub fn refusal(&self) -> Option<String> {
        self.inner.state.lock().troubles.told().map(str::to_owned)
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
    pub(crate) fn dedicated(&self, node: NodeIndex) -> Channel {
        self.dedicated_for(node, 0)
    }

    /// Creates a separate connection whose window fits `bytes` of batches plus one message. A consumer that grants this
    /// much credit can receive it all without reading, and so never ties up server memory.
    pub(crate) fn dedicated_for(&self, node: NodeIndex, bytes: u64) -> Channel {
        let bytes = u32::try_from(bytes).unwrap_or(MOST_WINDOW).saturating_mul(2);
        let window = bytes.saturating_add(MESSAGE_BYTES as u32).clamp(WINDOW, MOST_WINDOW);
        let dialed = {
            let state = self.inner.state.lock();
            let Dial { endpoint, obstacle, .. } = &state.dials[node.0];
            let endpoint = endpoint.clone().initial_stream_window_size(window);
            Dialed::new(&endpoint.initial_connection_window_size(window), state.ways(), obstacle)
        };
        self.authorized(dialed)
    }

    /// Creates a connection to an address that a node advertises.
    fn way_to(&self, address: &str, within: Duration) -> Result<Channel, SdkError> {
        let options = &self.inner.options;
        let dialed = {
            let state = self.inner.state.lock();
            let endpoint = endpoint(&with_scheme(state.scheme, address), options)?;
            let endpoint = endpoint.connect_timeout(options.connect_timeout.min(within));
            Dialed::new(&endpoint, state.ways(), &Obstacle::default())
        };
        Ok(self.authorized(dialed))
    }

    /// Returns the shared connection for unary calls to a node.
    fn channel(&self, node: NodeIndex) -> Channel {
        let dialed = {
            let state = &mut *self.inner.state.lock();
            let Dial { endpoint, obstacle, channel, .. } = &mut state.dials[node.0];
            let ways = (&state.tls, state.inside.as_ref());
            channel.get_or_insert_with(|| Dialed::new(endpoint, ways, obstacle)).clone()
        };
        self.authorized(dialed)
    }

    /// Returns the node to use for calls that any node can serve.
    pub(crate) fn current(&self) -> NodeIndex {
        let is_first = self.discover();
        let mut state = self.inner.state.lock();
        if is_first {
            state.silent_since = Some(Instant::now());
        }
        state.nodes.current(Instant::now())
    }

    /// Returns the node for each partition of a stream: its shard's last known leader or, if that is unknown or
    /// unreachable, the current node, which forwards the batches.
    pub(crate) fn targets(&self, stream: StreamId, partitions: u32) -> Targets {
        let now = Instant::now();
        let mut state = self.inner.state.lock();
        let current = state.nodes.current(now);
        let mut until: Option<Instant> = None;
        let mut to_try = Vec::new();
        let target = |partition| {
            let leader = state.routes.leader(stream, Partition(partition));
            let Some(leader) = leader.and_then(|id| state.nodes.of(id)) else { return current };
            if state.nodes.is_usable(leader, now) {
                return leader;
            }
            if state.nodes.begin_try(leader, now) {
                to_try.push(leader);
            }
            let again = state.nodes.avoided_until(leader).filter(|again| *again > now);
            until = until.into_iter().chain(again).min();
            current
        };
        let nodes = (0..partitions).map(target).collect();
        drop(state);
        to_try.into_iter().for_each(|node| self.try_address(node));
        Targets { nodes, until }
    }

    /// Whether the region has more than one node.
    pub(crate) fn has_several_nodes(&self) -> bool {
        self.inner.state.lock().nodes.are_several()
    }

    /// Returns a node's endpoint, for messages.
    pub(crate) fn endpoint_of(&self, node: NodeIndex) -> String {
        self.inner.state.lock().nodes.endpoint(node).to_owned()
    }

    /// Records that a node was unreachable or unresponsive, so that others are preferred for a while.
    pub(crate) fn failed(&self, node: NodeIndex) {
        self.inner.state.lock().failed(node);
    }

    /// Records that a node responded.
    pub(crate) fn worked(&self, node: NodeIndex) {
        self.inner.state.lock().worked(node);
    }

    /// Returns an error if every reachable node blocks this client for a reason that retrying cannot fix.
    pub(crate) fn shut_out(&self) -> Option<SdkError> {
        let state = self.inner.state.lock();
        let ways = state.nodes.in_reach().map(|node| Some((node, state.bar(node)?)));
        let (node, barred) = ways.collect::<Option<Vec<_>>>()?.into_iter().next()?;
        let endpoints = state.nodes.endpoint(node).to_owned();
        Some(SdkError::Foreign { endpoints, code: String::new(), message: barred.to_string() })
    }

    /// Whether this node blocks the client, so that another should be tried without delay.
    fn is_kept_out(&self, node: NodeIndex) -> bool {
        self.inner.state.lock().bar(node).is_some()
    }

    /// Updates a node's health after a call or stream ended, and refreshes the topology if needed.
    pub(crate) fn broke_off(&self, node: NodeIndex, fault: Option<&Fault>) {
        if let Some(fault) = fault {
            self.inner.state.lock().troubles.note(node, fault);
        }
        match fault {
            // The node is up but cannot serve this request right now.
            Some(Fault::Retry { reason: Some(reason), .. }) if *reason != Reason::NotReady => {
                self.inner.state.lock().nodes.unhelpful(node, Instant::now());
                if *reason == Reason::NotLeader {
                    self.refresh();
                }
            }
            Some(Fault::Retry { .. }) | None => {
                self.inner.state.lock().failed(node);
                self.refresh();
            }
            // Any other node would respond the same way.
            Some(Fault::Refused(_) | Fault::Foreign { .. }) => {}
        }
    }

    /// Retries a call until it succeeds, fails permanently or exceeds `retry_for`.
    pub(crate) async fn call<T, F>(
        &self,
        attempt_timeout: Duration,
        call: impl Fn(Channel) -> F,
    ) -> Result<Answer<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.call_at(attempt_timeout, |(_, channel)| call(channel)).await
    }

    /// Like [`Client::call`], but also passes the chosen node to `call`.
    pub(crate) async fn call_at<T, F>(
        &self,
        attempt_timeout: Duration,
        call: impl Fn((NodeIndex, Channel)) -> F,
    ) -> Result<Answer<T>, SdkError>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let begun = Instant::now();
        let give_up = begun + self.inner.options.retry_for;
        let mut backoff = self.backoff();
        let mut retried = false;
        let mut troubles = Troubles::default();
        loop {
            let node = self.current();
            let channel = self.channel(node);
            // The last attempt starts at the deadline and still gets a short timeout.
            let until = (Instant::now() + attempt_timeout).min(give_up.max(Instant::now() + LAST_TRY));
            let shown = channel.shows();
            let mut watch = Watch::new(channel.clone());
            let answer = async {
                tokio::select! {
                    biased;
                    answer = call((node, channel)) => answer,
                    silent = watch.until_silent() => Err(silent),
                }
            };
            let fault = match tokio::time::timeout_at(until, answer).await {
                Ok(Ok(response)) => {
                    self.worked(node);
                    return Ok(Answer { value: response.into_inner(), retried });
                }
                Ok(Err(status)) => {
                    let fault = self.unless_key_changed(fault::of_status(&status), shown.as_ref());
                    troubles.note(node, &fault);
                    fault
                }
                // The deadline may have cut this attempt short, so prefer an earlier attempt's error.
                Err(_) => Fault::broken(troubles.text().unwrap_or("request timed out")),
            };
            let Fault::Retry { after, ref text, .. } = fault else {
                return Err(fault.give_up(self.endpoints(), begun.elapsed()));
            };
            if let Some(shut_out) = self.shut_out() {
                return Err(shut_out);
            }
            retried = true;
            tracing::debug!(endpoints = self.endpoints(), fault = text, "call failed, retrying");
            if Instant::now() >= give_up {
                let telling = troubles.text().map_or(fault, Fault::broken);
                return Err(telling.give_up(self.endpoints(), begun.elapsed()));
            }
            self.broke_off(node, Some(&fault));
            let wait = if self.is_kept_out(node) { Duration::ZERO } else { backoff.next() };
            let wait = wait.max(after.unwrap_or_default());
            tokio::time::sleep_until((Instant::now() + wait).min(give_up)).await;
        }
    }

    /// Makes one attempt to create an idempotent producer.
    pub(crate) async fn init_producer_once(&self) -> Result<v1::InitProducerResponse, (NodeIndex, Fault)> {
        let node = self.current();
        let channel = self.channel(node);
        // If the principal's own tenant is used, resolving the stream name has already cached it.
        let tenant = self.inner.own_tenant.get().unwrap_or(&self.inner.options.tenant);
        let request = v1::InitProducerRequest { tenant: tenant.to_string() };
        let mut events = events(channel);
        let call = events.init_producer(request);
        let fault = match tokio::time::timeout(self.inner.options.attempt_timeout, call).await {
            Ok(Ok(response)) => return Ok(response.into_inner()),
            Ok(Err(status)) => fault::of_status(&status),
            Err(_) => Fault::broken("request timed out"),
        };
        self.broke_off(node, Some(&fault));
        Err((node, fault))
    }
}

/// Builds the error for a principal with several tenants, for which the node names none and would reject requests
/// without one.
fn several_tenants(who: &v1::WhoAmIResponse) -> SdkError {
    let tenants = who.grants.iter().filter_map(|grant| Some(grant.resource.split_once('/')?.0));
    let tenants: BTreeSet<&str> = tenants.collect();
    let names: Vec<&str> = tenants.into_iter().collect();
    let message =
        format!("{} has access to several tenants; specify one of {}", who.principal, names.join(", "));
    ApiError::new(Reason::InvalidArgument, message).into()
}

impl Dial {
    fn new(text: &str, options: &ClientOptions) -> Result<Self, SdkError> {
        Ok(Self {
            endpoint: endpoint(text, options)?,
            obstacle: Obstacle::default(),
            channel: None,
            behind: None,
        })
    }
}

impl State {
    /// Returns the settings for opening connections.
    fn ways(&self) -> (&Tls, Option<&Inside>) {
        (&self.tls, self.inside.as_ref())
    }

    /// Switches to TLS, except for endpoints configured with `http://`.
    fn secure(&mut self, tls: Tls, options: &ClientOptions) {
        let given: Vec<NodeIndex> = self.nodes.given().collect();
        let is_plain = |node: &NodeIndex| self.nodes.endpoint(*node).starts_with(PLAIN);
        self.scheme = if given.iter().all(is_plain) { PLAIN } else { TLS };
        for node in given {
            let text = self.nodes.endpoint(node);
            let text = if text.contains("://") { text.to_owned() } else { with_scheme(TLS, text) };
            if let Ok(dial) = Dial::new(&text, options) {
                self.dials[node.0] = dial;
            }
        }
        self.tls = tls;
    }

    /// Returns a connection error that needs an operator. Once any node has responded, only errors with the client's
    /// own certificate count, since node errors may be transient, as during certificate rotation.
    fn bar(&self, node: NodeIndex) -> Option<Barred> {
        self.dials[node.0].obstacle.found().filter(|barred| barred.is_own || !self.has_worked)
    }

    /// Describes the connection error of any reachable node.
    fn obstacle(&self) -> Option<String> {
        let found = |node: NodeIndex| self.dials[node.0].obstacle.found();
        self.nodes.in_reach().find_map(found).map(|barred| barred.to_string())
    }

    fn worked(&mut self, node: NodeIndex) {
        self.nodes.worked(node);
        self.has_worked = true;
        self.silent_since = None;
        self.troubles.clear();
    }

    fn failed(&mut self, node: NodeIndex) {
        self.nodes.failed(node, Instant::now());
        self.dials[node.0].behind = None;
    }

    /// Applies the topology and shard leaders that `responder` reported.
    fn learn(
        &mut self,
        asked: NodeIndex,
        mut topology: v1::GetTopologyResponse,
        shards: Option<&v1::ListShardsResponse>,
        options: &ClientOptions,
    ) {
        for row in &mut topology.nodes {
            row.endpoint = with_scheme(self.scheme, &row.endpoint);
        }
        // Ignore nodes with an invalid address.
        topology.nodes.retain(|row| endpoint(&row.endpoint, options).is_ok());
        self.worked(asked);
        for node in self.nodes.learn(asked, &topology) {
            let Ok(dial) = Dial::new(self.nodes.endpoint(node), options) else { continue };
            match self.dials.get_mut(node.0) {
                Some(known) => *known = dial,
                None => self.dials.push(dial),
            }
        }
        self.routes.learn(&topology, shards);
    }
}

fn endpoint(text: &str, options: &ClientOptions) -> Result<Endpoint, SdkError> {
    let refuse = |reason: String| SdkError::Endpoint { endpoint: text.to_owned(), reason };
    let url = if text.contains("://") { text.to_owned() } else { with_scheme(PLAIN, text) };
    let endpoint = Endpoint::from_shared(url).map_err(|error| refuse(error.to_string()))?;
    if !matches!(endpoint.uri().scheme_str(), Some("http" | "https")) {
        return Err(refuse("the scheme must be https:// or http://".to_owned()));
    }
    if endpoint.uri().port_u16().is_none() {
        return Err(refuse("the address has no port".to_owned()));
    }
    let endpoint = endpoint
        .connect_timeout(options.connect_timeout)
        .initial_stream_window_size(WINDOW)
        .initial_connection_window_size(WINDOW)
        .max_frame_size(HTTP_FRAME);
    Ok(keep_alive(endpoint))
}

/// Returns `address` with its scheme replaced by `scheme`.
fn with_scheme(scheme: &str, address: &str) -> String {
    let rest = address.split_once("://").map_or(address, |(_, rest)| rest);
    format!("{scheme}{rest}")
}

/// Whether traffic to `host` stays on this machine.
fn is_this_machine(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

pub(crate) fn events(channel: Channel) -> EventServiceClient<Channel> {
    events_over(channel)
}

/// Like [`events`], for a service that wraps a channel.
pub(crate) fn events_over<S>(service: S) -> EventServiceClient<S>
where
    S: GrpcService<Body, ResponseBody = Body, Error: Into<StdError>>,
{
    EventServiceClient::new(service)
        .max_decoding_message_size(MESSAGE_BYTES)
        .max_encoding_message_size(MESSAGE_BYTES)
}

pub(crate) fn groups(channel: Channel) -> GroupServiceClient<Channel> {
    GroupServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES)
}

pub(crate) fn queues(channel: Channel) -> QueueServiceClient<Channel> {
    QueueServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES)
}

pub(crate) fn streams(channel: Channel) -> StreamServiceClient<Channel> {
    StreamServiceClient::new(channel).max_decoding_message_size(MESSAGE_BYTES)
}

#[cfg(test)]
mod tests;
