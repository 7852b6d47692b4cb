//! Checks that each node is reachable at its advertised addresses. The node itself asks other nodes to dial those
//! addresses, so both sides learn of a wrong address. A node that is down or partitioned cannot ask, and so is not
//! reported as misconfigured.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use http::Uri;
use hyper_util::rt::TokioIo;
use meridian_metadata::catalog::NodeRow;
use meridian_mirror::{PeerHello, PeerValidator};
use meridian_tls::MaybeTlsStream;
use meridian_types::NodeId;
use meridian_wire::v1::address_service_client::AddressServiceClient;
use meridian_wire::v1::address_service_server::{AddressService, AddressServiceServer};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::v1::unreached_address::Listener;
use meridian_wire::v1::{self, UnreachedAddress};
use meridian_wire::{ApiError, CLUSTER_METADATA_KEY, NODE_METADATA_KEY, Reason};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::admin::Admin;
use crate::operate::root_cause::root_cause;
use meridian_transport::metrics::AddressLabel;

/// Interval between address checks. While no node responds, the delay doubles from `INITIAL_ADDRESS_CHECK_DELAY` up to this
/// interval.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const INITIAL_ADDRESS_CHECK_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of other nodes that are asked to dial this node. An address is reachable if any of them connects.
const MAX_NODES_PER_ADDRESS_CHECK: usize = 5;
/// Timeout for dialling one advertised address.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);
const ADDRESS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the addresses that every responding node failed to reach.
fn addresses_unreachable_from_all(responses: &[Vec<UnreachedAddress>]) -> Vec<UnreachedAddress> {
    let Some((first_response, other_responses)) = responses.split_first() else { return Vec::new() };
    let is_reported_by_all = |entry: &&UnreachedAddress| {
        other_responses.iter().all(|other| other.iter().any(|reported| reported.listener == entry.listener))
    };
    first_response.iter().filter(is_reported_by_all).cloned().collect()
}

fn describe_who_connects_to(listener: Listener) -> &'static str {
    match listener {
        Listener::Peer => "other nodes",
        Listener::Client | Listener::Unspecified => "clients",
    }
}

/// Dials another node's advertised addresses at that node's request. Rejects calls until `admin` is set during startup.
#[derive(Clone)]
pub struct AddressCheckServer {
    admin: Arc<OnceLock<Admin>>,
    peer_validator: PeerValidator,
}

impl AddressCheckServer {
    /// Creates a server that accepts only the nodes that pass `peer_validator`.
    pub fn new(admin: Arc<OnceLock<Admin>>, peer_validator: PeerValidator) -> Self {
        Self { admin, peer_validator }
    }

    pub fn into_service(self) -> AddressServiceServer<Self> {
        AddressServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl AddressService for AddressCheckServer {
    async fn check_addresses(
        &self,
        request: Request<v1::Hello>,
    ) -> Result<Response<v1::CheckAddressesResponse>, Status> {
        let not_ready_error = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().ok_or_else(not_ready_error)?;
        let peer = PeerHello::from_inbound(request.get_ref(), request.extensions())?;
        peer.check_compatible(admin.local_node())?;
        (self.peer_validator)(&peer)?;
        let node = peer.identity.node;
        let unreached_addresses = admin.probe_addresses(node).await;
        let (newly_unreachable, newly_reachable) =
            admin.unreachable_addresses().record(node, unreached_addresses.clone(), Instant::now());
        for UnreachedAddress { address, why: failure_reason, .. } in &newly_unreachable {
            tracing::warn!(%node, address, failure_reason, "a running node is unreachable at its advertised address");
        }
        for UnreachedAddress { address, .. } in &newly_reachable {
            tracing::info!(%node, address, "a node's address is no longer reported as unreachable: the address responds again, or the \
             node has stopped advertising it");
        }
        Ok(Response::new(v1::CheckAddressesResponse { unreached: unreached_addresses }))
    }
}

impl Admin {
    /// Updates the metric that shows which advertised addresses other nodes cannot reach.
    pub(crate) fn update_address_gauges(&self) {
        let unreached_address_gauges = &self.metrics().unreached_addresses;
        unreached_address_gauges.clear();
        let now = Instant::now();
        for node in self.catalog().state().nodes() {
            for entry in self.unreachable_addresses().for_node(node.id, now) {
                let listener = if entry.listener() == Listener::Peer { "peer" } else { "client" };
                unreached_address_gauges.get_or_create(&AddressLabel { node: node.id.0, listener }).set(1);
            }
        }
    }

    /// Periodically asks other nodes to dial this node's advertised addresses, and logs a warning if none can. Never
    /// returns.
    pub async fn run_address_checks(self) {
        let mut next_check_delay = INITIAL_ADDRESS_CHECK_DELAY;
        loop {
            match self.find_unreached_addresses().await {
                Some(unreached) => {
                    self.record_address_check_result(unreached);
                    next_check_delay = ADDRESS_CHECK_INTERVAL;
                }
                None => next_check_delay = (2 * next_check_delay).min(ADDRESS_CHECK_INTERVAL),
            }
            tokio::time::sleep(next_check_delay).await;
        }
    }

    /// Asks other nodes to dial this node's addresses. Returns the addresses that no other node can reach, or `None` if
    /// no node responded.
    async fn find_unreached_addresses(&self) -> Option<Vec<UnreachedAddress>> {
        let local_node = self.local_node();
        let catalog_state = self.catalog().state();
        let local_region = catalog_state.node(local_node.node)?.region;
        let mut other_nodes: Vec<_> =
            catalog_state.nodes().filter(|node| node.id != local_node.node).collect();
        if other_nodes.is_empty() {
            // In a single-node cluster, the node probes its own addresses. Only the client address matters, because
            // there are no peers.
            let mut unreached_addresses = self.probe_addresses(local_node.node).await;
            unreached_addresses.retain(|entry| entry.listener() == Listener::Client);
            return Some(unreached_addresses);
        }
        other_nodes.sort_by_key(|node| (node.region != local_region, node.id));
        let requests = other_nodes.into_iter().take(MAX_NODES_PER_ADDRESS_CHECK).map(|node| async {
            let channel = self.peer_channels().channel(node.id).ok()?;
            let mut client = AddressServiceClient::new(channel);
            let response =
                tokio::time::timeout(ADDRESS_CHECK_TIMEOUT, client.check_addresses(local_node.to_hello()));
            Some(response.await.ok()?.ok()?.into_inner().unreached)
        });
        let responses: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        (!responses.is_empty()).then(|| addresses_unreachable_from_all(&responses))
    }

    fn record_address_check_result(&self, unreached: Vec<UnreachedAddress>) {
        let node = self.local_node().node;
        let (newly_unreachable, newly_reachable) =
            self.unreachable_addresses().record(node, unreached, Instant::now());
        for entry in &newly_unreachable {
            let (audience_name, UnreachedAddress { address, why: failure_reason, .. }) =
                (describe_who_connects_to(entry.listener()), entry);
            tracing::warn!(
                address,
                failure_reason,
                "this node is unreachable at the address that it advertises to {audience_name}. Correct the \
                 address in node.toml, register the new address with `meridian node add --config FILE`, \
                 and restart the node"
            );
        }
        for UnreachedAddress { address, .. } in &newly_reachable {
            tracing::info!(address, "this node is reachable at its advertised address again");
        }
    }

    /// Dials a node's addresses, as recorded in the catalog, and returns the unreachable ones.
    async fn probe_addresses(&self, node: NodeId) -> Vec<UnreachedAddress> {
        let Some(row) = self.catalog().state().node(node).cloned() else { return Vec::new() };
        let mut addresses = vec![(Listener::Peer, &row.peer_address)];
        // If clients on other networks use an extra listener, the default client addresses may be private to each
        // region. In that case, probe a client address only from its own region.
        let is_local = row.region == self.shard_host().local_origin().region;
        if is_local || self.region().extra_listeners().iter().all(|listener| listener.client.is_empty()) {
            addresses.push((Listener::Client, &row.client_address));
        }
        let probe_attempts = addresses.into_iter().map(|(listener, address)| {
            let row = &row;
            async move {
                let probe_attempts =
                    tokio::time::timeout(DIAL_TIMEOUT, self.probe_address(row, listener, address)).await;
                let failure_reason = probe_attempts
                    .unwrap_or_else(|_| Err("timed out waiting for a response".to_owned()))
                    .err()?;
                Some(UnreachedAddress {
                    listener: listener.into(),
                    address: address.clone(),
                    why: failure_reason,
                })
            }
        });
        join_all(probe_attempts).await.into_iter().flatten().collect()
    }

    async fn probe_address(&self, node: &NodeRow, listener: Listener, address: &str) -> Result<(), String> {
        let channel = match listener {
            Listener::Peer => {
                let connect_future = self.peer_channels().connect_at(node.id, address);
                connect_future.await.map_err(|error| error.reason)?
            }
            Listener::Client | Listener::Unspecified => connect_as_client(address).await?,
        };
        if listener == Listener::Client && self.gateway().config().auth_required {
            return check_health(channel).await;
        }
        let mut request = Request::new(v1::GetTopologyRequest {});
        if listener == Listener::Peer {
            // Name the expected cluster and node, so that any other node at this address rejects the call.
            let cluster = self.local_node().cluster.to_string();
            let cluster = cluster.parse().map_err(|_| {
                "internal error: the cluster UUID cannot be sent in a request header".to_owned()
            })?;
            request.metadata_mut().insert(CLUSTER_METADATA_KEY, cluster);
            request.metadata_mut().insert(NODE_METADATA_KEY, node.id.0.into());
        }
        match ClusterServiceClient::new(channel).get_topology(request).await {
            Ok(response) => {
                let (responder, cluster) = (response.get_ref().node, &response.get_ref().cluster_uuid);
                let is_expected_node =
                    responder == node.id.0 && *cluster == self.local_node().cluster.to_string();
                if is_expected_node {
                    Ok(())
                } else {
                    Err(format!("the address belongs to node {responder} of cluster {cluster}"))
                }
            }
            // Any Meridian error other than `PeerRefused` shows that the right node was reached.
            Err(status)
                if ApiError::from_status(&status).is_some_and(|e| e.reason != Reason::PeerRefused) =>
            {
                Ok(())
            }
            Err(status) => Err(status.message().to_owned()),
        }
    }
}

/// Connects as a client but accepts any CA, because the node does not know which CAs its clients trust.
pub(crate) async fn connect_as_client(address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|error| root_cause(&error))?;
    let connector = tower::service_fn(|address: Uri| async move {
        let host = address.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let tcp_stream = TcpStream::connect((host.as_str(), address.port_u16().unwrap_or_default())).await?;
        let stream = match address.scheme_str() {
            Some("https") => {
                meridian_tls::probe_tls_handshake(tcp_stream, &host).await.map_err(io::Error::other)?
            }
            _ => MaybeTlsStream::plain(tcp_stream),
        };
        Ok::<_, io::Error>(TokioIo::new(stream))
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| root_cause(&error))
}

/// Checks that a Meridian node responds on `channel`. This does not establish which node it is, because every call
/// other than the health check needs an API key.
async fn check_health(channel: Channel) -> Result<(), String> {
    let service = v1::cluster_service_server::SERVICE_NAME.to_owned();
    let response = HealthClient::new(channel).check(HealthCheckRequest { service }).await;
    response.map(drop).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unreached_address(listener: Listener, address: &str) -> UnreachedAddress {
        UnreachedAddress { listener: listener.into(), address: address.into(), why: "refused".into() }
    }

    #[test]
    fn address_is_reachable_if_any_node_reaches_it() {
        let (peer, client) =
            (unreached_address(Listener::Peer, "p"), unreached_address(Listener::Client, "c"));
        assert_eq!(addresses_unreachable_from_all(&[]), []);
        let (both_addresses, client_only) = (vec![peer, client.clone()], vec![client.clone()]);
        assert_eq!(addresses_unreachable_from_all(std::slice::from_ref(&both_addresses)), both_addresses);
        assert_eq!(
            addresses_unreachable_from_all(&[both_addresses.clone(), client_only.clone()]),
            client_only
        );
        assert_eq!(addresses_unreachable_from_all(&[client_only, both_addresses, vec![]]), []);
    }
}
