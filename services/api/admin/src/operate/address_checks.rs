//! Checks advertised addresses. Each running node asks other nodes to dial its addresses, so both sides learn of a
//! wrong address, and a node that is down or partitioned is not reported as misconfigured.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use http::Uri;
use hyper_util::rt::TokioIo;
use meridian_metadata::catalog::NodeRow;
use meridian_mirror::{PeerHello, Vetting};
use meridian_tls::MaybeTlsStream;
use meridian_types::NodeId;
use meridian_wire::v1::address_service_client::AddressServiceClient;
use meridian_wire::v1::address_service_server::{AddressService, AddressServiceServer};
use meridian_wire::v1::cluster_service_client::ClusterServiceClient;
use meridian_wire::v1::unreached_address::Listener;
use meridian_wire::v1::{self, UnreachedAddress};
use meridian_wire::{ApiError, CLUSTER_KEY, NODE_KEY, Reason};
use tokio::net::TcpStream;
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::admin::Admin;
use crate::operate::root_cause::causes;
use meridian_transport::metrics::AddressLabel;

/// Interval between checks. Until a node responds, checks back off from `INITIAL_BACKOFF` to this.
const ASK_EVERY: Duration = Duration::from_secs(60);
const ASK_FIRST: Duration = Duration::from_secs(1);
/// Maximum number of nodes that are asked to dial. One success is enough.
const ASKED: usize = 5;
/// Timeouts for dialling one address and for the whole check request.
const TRY_WITHIN: Duration = Duration::from_secs(3);
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// Returns the addresses that every responding node failed to reach.
fn reached_by_nobody(answers: &[Vec<UnreachedAddress>]) -> Vec<UnreachedAddress> {
    let Some((first, others)) = answers.split_first() else { return Vec::new() };
    let by_all = |one: &&UnreachedAddress| {
        others.iter().all(|other| other.iter().any(|known| known.listener == one.listener))
    };
    first.iter().filter(by_all).cloned().collect()
}

fn whom(listener: Listener) -> &'static str {
    match listener {
        Listener::Peer => "other nodes",
        Listener::Client | Listener::Unspecified => "clients",
    }
}

/// Dials a node's advertised addresses at its request. Rejects calls until the gateway is set.
#[derive(Clone)]
pub struct AddressServer {
    admin: Arc<OnceLock<Admin>>,
    vetting: Vetting,
}

impl AddressServer {
    /// Creates a server for the nodes that pass `vetting`.
    pub fn new(admin: Arc<OnceLock<Admin>>, vetting: Vetting) -> Self {
        Self { admin, vetting }
    }

    /// The tonic service.
    pub fn into_service(self) -> AddressServiceServer<Self> {
        AddressServiceServer::new(self)
    }
}

#[tonic::async_trait]
impl AddressService for AddressServer {
    async fn check_addresses(
        &self,
        request: Request<v1::Hello>,
    ) -> Result<Response<v1::CheckAddressesResponse>, Status> {
        let not_ready = || ApiError::new(Reason::NotReady, "this node has not opened its shards yet");
        let admin = self.admin.get().ok_or_else(not_ready)?;
        let peer = PeerHello::received(request.get_ref(), request.extensions())?;
        peer.check(admin.me())?;
        (self.vetting)(&peer)?;
        let node = peer.identity.node;
        let unreached = admin.try_addresses(node).await;
        let (lost, back) = admin.addresses().note(node, unreached.clone(), Instant::now());
        for UnreachedAddress { address, why, .. } in &lost {
            tracing::warn!(%node, address, why, "a running node is unreachable at its advertised address");
        }
        for UnreachedAddress { address, .. } in &back {
            tracing::info!(%node, address, "the node is reachable again, or advertises a different address");
        }
        Ok(Response::new(v1::CheckAddressesResponse { unreached }))
    }
}

impl Admin {
    /// Sets the gauges of unreached addresses.
    pub(crate) fn collect_addresses(&self) {
        let unreached = &self.metrics().unreached_addresses;
        unreached.clear();
        let now = Instant::now();
        for node in self.catalog().state().nodes() {
            for one in self.addresses().unreached(node.id, now) {
                let listener = if one.listener() == Listener::Peer { "peer" } else { "client" };
                unreached.get_or_create(&AddressLabel { node: node.id.0, listener }).set(1);
            }
        }
    }

    /// Periodically asks other nodes to dial this one, and logs a warning if none can. Never returns.
    pub async fn keep_addresses_checked(self) {
        let mut wait = ASK_FIRST;
        loop {
            match self.ask_others().await {
                Some(unreached) => {
                    self.note_own(unreached);
                    wait = ASK_EVERY;
                }
                None => wait = (2 * wait).min(ASK_EVERY),
            }
            tokio::time::sleep(wait).await;
        }
    }

    /// Returns this node's addresses that no other node reaches, or `None` if no node responded.
    async fn ask_others(&self) -> Option<Vec<UnreachedAddress>> {
        let me = self.me();
        let state = self.catalog().state();
        let home = state.node(me.node)?.region;
        let mut others: Vec<_> = state.nodes().filter(|node| node.id != me.node).collect();
        if others.is_empty() {
            // A single node dials itself, and only its client address matters.
            let mut own = self.try_addresses(me.node).await;
            own.retain(|one| one.listener() == Listener::Client);
            return Some(own);
        }
        others.sort_by_key(|node| (node.region != home, node.id));
        let asked = others.into_iter().take(ASKED).map(|node| async {
            let channel = self.channels().channel(node.id).ok()?;
            let mut client = AddressServiceClient::new(channel);
            let answer = tokio::time::timeout(ANSWER_WITHIN, client.check_addresses(me.to_hello()));
            Some(answer.await.ok()?.ok()?.into_inner().unreached)
        });
        let answers: Vec<_> = join_all(asked).await.into_iter().flatten().collect();
        (!answers.is_empty()).then(|| reached_by_nobody(&answers))
    }

    fn note_own(&self, unreached: Vec<UnreachedAddress>) {
        let node = self.me().node;
        let (lost, back) = self.addresses().note(node, unreached, Instant::now());
        for one in &lost {
            let (whom, UnreachedAddress { address, why, .. }) = (whom(one.listener()), one);
            tracing::warn!(
                address,
                why,
                "this node is unreachable at the address that it advertises to {whom}. Correct the \
                 address in node.toml, register the new address with `meridian node add --config FILE`, \
                 and restart the node"
            );
        }
        for UnreachedAddress { address, .. } in &back {
            tracing::info!(address, "this node is reachable at its advertised address again");
        }
    }

    /// Dials a node's addresses, as recorded in the catalog, and returns the unreachable ones.
    async fn try_addresses(&self, node: NodeId) -> Vec<UnreachedAddress> {
        let Some(row) = self.catalog().state().node(node).cloned() else { return Vec::new() };
        let addresses = [(Listener::Peer, &row.peer_address), (Listener::Client, &row.client_address)];
        let tried = addresses.map(|(listener, address)| {
            let row = &row;
            async move {
                let tried = tokio::time::timeout(TRY_WITHIN, self.try_address(row, listener, address)).await;
                let why =
                    tried.unwrap_or_else(|_| Err("timed out waiting for a response".to_owned())).err()?;
                Some(UnreachedAddress { listener: listener.into(), address: address.clone(), why })
            }
        });
        join_all(tried).await.into_iter().flatten().collect()
    }

    async fn try_address(&self, node: &NodeRow, listener: Listener, address: &str) -> Result<(), String> {
        let channel = match listener {
            Listener::Peer => {
                let connecting = self.channels().connect_at(node.id, address);
                connecting.await.map_err(|error| error.why)?
            }
            Listener::Client | Listener::Unspecified => connect_as_client(address).await?,
        };
        if listener == Listener::Client && self.gateway().config().authentication {
            return is_meridian(channel).await;
        }
        let mut request = Request::new(v1::GetTopologyRequest {});
        if listener == Listener::Peer {
            // The call must not be proxied: then any node could answer it.
            let cluster = self.me().cluster.to_string();
            let cluster =
                cluster.parse().map_err(|_| "the cluster UUID is not a valid header value".to_owned())?;
            request.metadata_mut().insert(CLUSTER_KEY, cluster);
            request.metadata_mut().insert(NODE_KEY, node.id.0.into());
        }
        match ClusterServiceClient::new(channel).get_topology(request).await {
            Ok(answer) => {
                let (there, cluster) = (answer.get_ref().node, &answer.get_ref().cluster_uuid);
                let is_it = there == node.id.0 && *cluster == self.me().cluster.to_string();
                if is_it {
                    Ok(())
                } else {
                    Err(format!("the address belongs to node {there} of cluster {cluster}"))
                }
            }
            // The node was reached and is only busy.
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
    let endpoint = Endpoint::from_shared(address.to_owned()).map_err(|error| causes(&error))?;
    let connector = tower::service_fn(|address: Uri| async move {
        let host = address.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let tcp = TcpStream::connect((host.as_str(), address.port_u16().unwrap_or_default())).await?;
        let stream = match address.scheme_str() {
            Some("https") => meridian_tls::reach(tcp, &host).await.map_err(io::Error::other)?,
            _ => MaybeTlsStream::plain(tcp),
        };
        Ok::<_, io::Error>(TokioIo::new(stream))
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| causes(&error))
}

/// Checks that some Meridian node responds. Without an API key nothing more is available, and other calls would be
/// rejected at every check.
async fn is_meridian(channel: Channel) -> Result<(), String> {
    let service = v1::cluster_service_server::SERVICE_NAME.to_owned();
    let answer = HealthClient::new(channel).check(HealthCheckRequest { service }).await;
    answer.map(drop).map_err(|status| status.message().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unreached(listener: Listener, address: &str) -> UnreachedAddress {
        UnreachedAddress { listener: listener.into(), address: address.into(), why: "refused".into() }
    }

    #[test]
    fn one_that_reaches_it_is_enough() {
        let (peer, client) = (unreached(Listener::Peer, "p"), unreached(Listener::Client, "c"));
        assert_eq!(reached_by_nobody(&[]), []);
        let (both, one) = (vec![peer, client.clone()], vec![client.clone()]);
        assert_eq!(reached_by_nobody(std::slice::from_ref(&both)), both);
        assert_eq!(reached_by_nobody(&[both.clone(), one.clone()]), one);
        assert_eq!(reached_by_nobody(&[one, both, vec![]]), []);
    }
}
