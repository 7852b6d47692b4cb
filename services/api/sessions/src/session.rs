//! Authenticates clients of non-gRPC protocols, such as Kafka, and gives those clients authorized, in-process access to
//! the node's gRPC services.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderMap;
use http::uri::PathAndQuery;
use meridian_access::{
    AuthorizationSubject as _, CertificateIdentity, Identity, PrincipalName, Resource, ScramProof,
    ScramServerSignature,
};
use meridian_coordination::stored::GroupId;
use meridian_groups::manager::GroupManager;
use meridian_metadata::catalog::{Catalog, StreamRow, TenantRow};
use meridian_region::LeaderLocation;
use meridian_types::{Lane, NodeId, Partition, Seq, ShardId, StreamId, StreamName, TenantId, TenantName};
use meridian_wire::{ApiError, BoundedCodec, Reason, Rpc, v1};
use parking_lot::Mutex;
use tonic::Request;
use tonic::client::Grpc;
use tonic::service::Routes;
use tower::Layer as _;

use meridian_gateway::Gateway;
use meridian_gateway::admission::credentials::AuthError;
use meridian_gateway::gateway::caller::{AuthMethod, Authentication, Caller};
use meridian_gateway::gateway::observed_clients::ClientSoftware;
use meridian_gateway::publish::durability::FramePosition;
use meridian_oidc::VerifiedToken;
use meridian_reads::lane_reader::RemoteRangesCache;
use meridian_reads::residency::stores_stream;
use meridian_transport::call_limits::MAX_MESSAGE_BYTES;
use meridian_transport::connections::Connection;
use meridian_transport::metering::RequestLimitService;

const DESCRIBE_RPC_PATH: &str = "/meridian.v1.StreamService/GetStream";
const PUBLISH_RPC_PATH: &str = "/meridian.v1.EventService/PublishBatches";
const READ_RPC_PATH: &str = "/meridian.v1.EventService/Read";

/// Creates sessions by authenticating clients. Clones share their state.
#[derive(Clone)]
pub struct ProtocolSessionFactory {
    group_manager: GroupManager,
    services: RequestLimitService<Routes>,
    shared_state: Arc<SharedSessionState>,
}

/// State shared by all sessions of a node.
#[derive(Default)]
pub(super) struct SharedSessionState {
    /// For each shard, the latest frame that was not mirrored to its stream's `min_regions` regions before the publish
    /// timed out.
    pub under_replicated_frames: Mutex<HashMap<ShardId, FramePosition>>,
    pub remote_ranges_cache: RemoteRangesCache,
}

impl ProtocolSessionFactory {
    /// Creates a session factory whose calls go to `routes`.
    pub fn new(groups: &GroupManager, routes: Routes) -> Self {
        let services = groups.gateway().metering().layer(routes);
        Self { group_manager: groups.clone(), services, shared_state: Arc::default() }
    }

    /// Authenticates a client by its API key or access token, or else by the name in its TLS certificate.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the credentials are missing or invalid. NOT_READY if the node cannot check them yet.
    pub fn authenticate(
        &self,
        peer_addr: SocketAddr,
        certificate: Option<&CertificateIdentity>,
        api_key: Option<&str>,
    ) -> Result<ProtocolSession, ApiError> {
        let login = match (api_key, certificate) {
            _ if !self.group_manager.gateway().config().auth_required => None,
            (Some(api_key), _) => Some(self.group_manager.gateway().log_in(api_key, peer_addr)?),
            (None, Some(certificate)) => {
                Some(self.group_manager.gateway().log_in_with_certificate(certificate, peer_addr)?)
            }
            (None, None) => {
                return Err(self
                    .group_manager
                    .gateway()
                    .reject_login(AuthError::MissingCredentials, peer_addr));
            }
        };
        self.open_session(peer_addr, login)
    }

    /// Authenticates a client by a SCRAM proof. Returns the session and the SCRAM server signature.
    ///
    /// # Errors
    /// The same errors as [`ProtocolSessionFactory::authenticate`].
    pub fn authenticate_scram(
        &self,
        peer_addr: SocketAddr,
        proof: &ScramProof,
    ) -> Result<(ProtocolSession, ScramServerSignature), ApiError> {
        let (login, signature) = self.group_manager.gateway().log_in_with_scram_proof(proof, peer_addr)?;
        let requires_auth = self.group_manager.gateway().config().auth_required;
        Ok((self.open_session(peer_addr, requires_auth.then_some(login))?, signature))
    }

    /// Opens a session for the client of another node, from that node's [`ProtocolSession::forwarded_client`].
    ///
    /// # Errors
    /// UNAUTHENTICATED if this node requires authentication and the other node does not.
    pub fn open_forwarded_session(
        &self,
        peer_addr: SocketAddr,
        principals: &[String],
    ) -> Result<ProtocolSession, ApiError> {
        let names: Option<Vec<PrincipalName>> = principals.iter().map(|name| name.parse().ok()).collect();
        let mut names = names.unwrap_or_default().into_iter();
        let requires_auth = self.group_manager.gateway().config().auth_required;
        let Some(principal) = names.next().filter(|_| requires_auth) else {
            return self.authenticate(peer_addr, None, None);
        };
        let identity = Identity::new(principal, names);
        self.open_session(peer_addr, Some(Authentication { identity, method: AuthMethod::ForwardedByPeer }))
    }

    fn open_session(
        &self,
        peer_addr: SocketAddr,
        mut login: Option<Authentication>,
    ) -> Result<ProtocolSession, ApiError> {
        let token = login.as_mut().and_then(Authentication::disable_token_expiry);
        let connection = Connection::from_address(peer_addr);
        let client = Arc::new(ClientSoftware::new("kafka"));
        let authorize_call = |path: &'static str| {
            let connection = Some(connection.clone());
            let gateway = match &login {
                None => self.group_manager.gateway().on_behalf_of(Caller::Anonymous(connection)),
                Some(login) => {
                    self.group_manager.gateway().admit_principal(path, login.clone(), connection)?
                }
            };
            Ok::<_, ApiError>(AuthorizedCall {
                path,
                peer_addr,
                gateway: gateway.with_client_software(client.clone()),
            })
        };
        let (describe_call, publish_call, read_call) = (
            authorize_call(DESCRIBE_RPC_PATH)?,
            authorize_call(PUBLISH_RPC_PATH)?,
            authorize_call(READ_RPC_PATH)?,
        );
        Ok(ProtocolSession(Arc::new(Inner {
            services: self.services.clone(),
            group_manager: self.group_manager.clone(),
            shared_state: self.shared_state.clone(),
            connection,
            client,
            credential: login,
            token,
            describe_call,
            publish_call,
            read_call,
            publish_locks: Mutex::default(),
            last_read_seqs: Mutex::default(),
        })))
    }
}

/// The session of an authenticated client. Clones refer to the same session.
#[derive(Clone)]
pub struct ProtocolSession(pub(super) Arc<Inner>);

type PublishLock = Arc<tokio::sync::Mutex<()>>;

pub(super) struct Inner {
    services: RequestLimitService<Routes>,
    pub group_manager: GroupManager,
    pub shared_state: Arc<SharedSessionState>,
    connection: Connection,
    client: Arc<ClientSoftware>,
    credential: Option<Authentication>,
    token: Option<Arc<VerifiedToken>>,
    pub describe_call: AuthorizedCall,
    pub publish_call: AuthorizedCall,
    pub read_call: AuthorizedCall,
    /// One lock per partition, so that the session's batches are appended in arrival order.
    pub publish_locks: Mutex<HashMap<(StreamId, Partition), PublishLock>>,
    /// For each lane, the applied seq of its shard when the lane was last read.
    pub last_read_seqs: Mutex<HashMap<Lane, Seq>>,
}

/// A client's authorization context for one RPC path.
pub(super) struct AuthorizedCall {
    path: &'static str,
    peer_addr: SocketAddr,
    gateway: Gateway,
}

impl AuthorizedCall {
    /// Returns the gateway that acts for the client.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the client's credentials are no longer valid.
    pub fn authenticated_gateway(&self) -> Result<&Gateway, ApiError> {
        self.gateway.check_credential_valid().map(|()| &self.gateway)
    }

    /// Returns the gateway without checking the credentials. Used for quota accounting.
    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// Records a rejection in the metrics and the audit stream, and returns the error.
    pub fn record_rejection(&self, error: ApiError) -> ApiError {
        self.gateway
            .with_audit_context(self.path, &HeaderMap::new(), Some(self.peer_addr))
            .record_rejection(&error);
        error
    }

    /// Returns the stream with this id if the client is authorized to call `self.path` on it.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED, and PLACEMENT_REFUSED if this region does not store the stream.
    pub fn authorized_stream(&self, id: StreamId) -> Result<Arc<StreamRow>, ApiError> {
        let not_found_error = || ApiError::new(Reason::StreamNotFound, format!("stream {id} was deleted"));
        let state = self.gateway.catalog().state();
        let stream_row = state.stream(id).ok_or_else(not_found_error)?;
        if self.gateway.principal().is_some() {
            let tenant = state.tenant(stream_row.tenant).ok_or_else(not_found_error)?;
            self.gateway.authorize(&Resource::Stream(tenant.name.clone(), stream_row.name.clone()))?;
        }
        self.gateway.check_stores_stream(stream_row).map(|()| stream_row.clone())
    }
}

impl ProtocolSession {
    /// Makes a unary call, as if it had arrived at the client listener.
    ///
    /// # Errors
    /// Any error that the service returns.
    pub async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        let mut request = Request::new(request);
        request.extensions_mut().insert(self.0.connection.clone());
        request.extensions_mut().insert(self.0.client.clone());
        if let Some(login) = &self.0.credential {
            request.extensions_mut().insert(login.clone());
        }
        let mut services =
            Grpc::new(self.0.services.clone()).max_decoding_message_size(2 * MAX_MESSAGE_BYTES);
        let Ok(()) = services.ready().await;
        let codec = BoundedCodec::<R, R::Response>::default();
        let response = services.unary(request, PathAndQuery::from_static(R::PATH), codec).await;
        response.map(tonic::Response::into_inner).map_err(|status| {
            let internal_error =
                || ApiError::new(Reason::Internal, format!("{}: {}", R::PATH, status.message()));
            ApiError::from_status(&status).unwrap_or_else(internal_error)
        })
    }

    /// Sets the name under which the client is listed as a publisher or consumer. Only the first call has an effect.
    pub fn set_client_id(&self, client_id: &str) {
        self.0.client.set_client_id(client_id);
    }

    /// Checks that the session's credentials are still valid.
    ///
    /// # Errors
    /// UNAUTHENTICATED, with the reason.
    pub fn check_credentials(&self) -> Result<(), ApiError> {
        self.0
            .describe_call
            .authenticated_gateway()
            .map(drop)
            .map_err(|error| self.0.describe_call.record_rejection(error))
    }

    /// Returns how much longer the client may start requests, if it authenticated with an access token.
    ///
    /// No other method checks the token's expiry, because work that a request began, such as a group membership,
    /// continues when the client authenticates again with a newer token.
    ///
    /// # Errors
    /// UNAUTHENTICATED if the token has expired.
    pub fn token_time_left(&self) -> Result<Option<Duration>, ApiError> {
        let call = &self.0.describe_call;
        let time_left = self.0.token.as_ref().map(|token| token.time_left(call.gateway.clock().now()));
        time_left.transpose().map_err(|error| call.record_rejection(AuthError::from(error).into()))
    }

    /// Returns the client's address, and its principal followed by its user groups, so that another node can act for it.
    pub fn forwarded_client(&self) -> (SocketAddr, Vec<String>) {
        let principals = self
            .0
            .credential
            .iter()
            .flat_map(|login| std::iter::once(login.principal()).chain(login.identity.groups()));
        (self.0.describe_call.peer_addr, principals.map(ToString::to_string).collect())
    }

    /// Returns a hash of the client's principal and groups, which together determine its permissions.
    pub fn identity_hash(&self) -> u64 {
        BuildHasherDefault::<DefaultHasher>::new().hash_one(self.0.describe_call.gateway.identity())
    }

    /// Returns the client's principal, or `None` if authentication is disabled.
    pub fn principal(&self) -> Option<&PrincipalName> {
        self.0.describe_call.gateway.principal()
    }

    /// Returns the streams that are visible to the client, sorted by name. Streams that this region does not store are
    /// left out, so that a pattern subscription does not fail on them.
    pub fn streams(&self) -> Vec<Arc<StreamRow>> {
        let Some((gateway, state, tenant)) = self.tenant_context() else { return Vec::new() };
        let can_see_all_streams = gateway.can_see(&Resource::Tenant(tenant.name.clone()));
        let stream_rows = state.streams_of(tenant.id, None);
        stream_rows
            .filter(|stream_row| {
                stores_stream(&state, gateway.shard_host().local_origin().region, stream_row)
            })
            .filter(|stream_row| {
                can_see_all_streams || gateway.can_see_stream(&tenant.name, &stream_row.name)
            })
            .cloned()
            .collect()
    }

    /// Returns the stream with this name, if it is in this node's catalog and visible to the client.
    pub fn visible_stream(&self, name: &str) -> Option<Arc<StreamRow>> {
        let (gateway, state, tenant) = self.tenant_context()?;
        let stream_row = state.stream_by_name(tenant.id, &StreamName::new(name).ok()?)?;
        gateway.can_see_stream(&tenant.name, &stream_row.name).then(|| stream_row.clone())
    }

    /// Returns the stream with this id, if the stream is in this node's catalog, belongs to the client's tenant and is
    /// visible to the client.
    pub fn visible_stream_by_id(&self, id: StreamId) -> Option<Arc<StreamRow>> {
        let (gateway, state, tenant) = self.tenant_context()?;
        let stream_row = state.stream(id).filter(|stream_row| stream_row.tenant == tenant.id)?;
        gateway.can_see_stream(&tenant.name, &stream_row.name).then(|| stream_row.clone())
    }

    /// Returns the gateway, the catalog and the tenant in which the client's stream names are resolved.
    fn tenant_context(&self) -> Option<(&Gateway, Arc<Catalog>, Arc<TenantRow>)> {
        let gateway = self.0.describe_call.authenticated_gateway().ok()?;
        let state = gateway.catalog().state();
        let tenant = state.tenant_by_name(&gateway.default_tenant().ok()?)?.clone();
        Some((gateway, state, tenant))
    }

    /// Resolves a stream name. If this node's replica of the catalog does not have the name, the lookup is repeated
    /// against the up-to-date catalog.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED.
    pub async fn resolve_stream(&self, name: &str) -> Result<Arc<StreamRow>, ApiError> {
        let result = async {
            let stream_ref = v1::StreamRef { tenant: String::new(), stream: name.to_owned() };
            Ok(self.0.describe_call.authenticated_gateway()?.resolve_stream(Some(&stream_ref)).await?.1)
        };
        result.await.map_err(|error| self.0.describe_call.record_rejection(error))
    }

    /// Like [`ProtocolSession::resolve_stream`], but uses only this node's replica of the catalog.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED.
    pub fn local_stream(&self, name: &str) -> Result<Arc<StreamRow>, ApiError> {
        let stream_ref = v1::StreamRef { tenant: String::new(), stream: name.to_owned() };
        let result = self.0.describe_call.authenticated_gateway().and_then(|gateway| {
            let (principal, name) = gateway.authorize_stream(Some(&stream_ref))?;
            gateway.lookup_stream_in_local_catalog(&principal, &name)
        });
        result.map_err(|error| self.0.describe_call.record_rejection(error))
    }

    /// Returns the tenant in which the client's stream names are resolved.
    ///
    /// # Errors
    /// INVALID_ARGUMENT if the client may act for several tenants.
    pub fn tenant(&self) -> Result<TenantName, ApiError> {
        self.0.describe_call.authenticated_gateway()?.default_tenant()
    }

    /// Returns the node that coordinates all groups with this name, or `None` during an election.
    pub fn group_coordinator(&self, group: &str) -> Option<NodeId> {
        let gateway = self.0.describe_call.authenticated_gateway().ok()?;
        let tenant = gateway.default_tenant().ok()?;
        let tenant = gateway
            .catalog()
            .state()
            .tenant_by_name(&tenant)
            .map_or(TenantId::DEFAULT, |tenant_row| tenant_row.id);
        if gateway.check_stores_tenant(tenant).is_err() {
            // This region does not store the tenant's groups. Name this node as the coordinator, so that it can reject
            // the group's requests. Without a coordinator, the client would retry forever.
            return Some(gateway.local_node().node);
        }
        // Any stream id will do, because the stream does not affect which shard stores a group.
        let id = GroupId { tenant, name: group.to_owned(), stream: StreamId(0) };
        match gateway.region().leader_location(self.0.group_manager.shard_of_group(&id)) {
            LeaderLocation::Local(_) => Some(gateway.local_node().node),
            LeaderLocation::Remote(node) => Some(node),
            LeaderLocation::NoLeader => None,
        }
    }
}
