//! Implements the Kafka listener's backend traits for a node.

use std::sync::Arc;
use std::time::Duration;

use meridian_access::{Proof, Signature};
use meridian_kafka::{
    Broker, Bus, Caller, Extent, Flow, Given, Names, Peer, Publish, Published, Shown, Sight, StreamView,
    Wanted, World,
};
use meridian_metadata::catalog::StreamRow;
use meridian_sessions::{GivenLane, Guest, LaneExtent, LanePart, Traffic};
use meridian_types::{Lane, NodeId, Offset, StreamId, TenantName, Timestamp};
use meridian_wire::{ApiError, Rpc, v1};

use super::Parts;
use super::views::{Views, writers};
use crate::config::HostPort;

/// The Kafka listener's interface to the node. Clones share state.
#[derive(Clone)]
pub(crate) struct NodeBus(Arc<(Parts, Views)>);

impl NodeBus {
    pub fn new(parts: Parts) -> Self {
        Self(Arc::new((parts, Views::default())))
    }
}

impl Bus for NodeBus {
    type Caller = NodeCaller;

    fn sign_in(&self, peer: &Peer, shown: Shown) -> Result<NodeCaller, ApiError> {
        let key = match &shown {
            Shown::Nothing => None,
            Shown::Key(key) => Some(key.as_str()),
        };
        let certificate = peer.certificate.as_deref();
        match self.0.0.guests.let_in(peer.address, certificate, key) {
            Ok(guest) => Ok(NodeCaller { bus: self.clone(), guest }),
            // The gateway's message refers to gRPC metadata, which Kafka clients do not have.
            Err(error) if key.or(certificate).is_none() => {
                let message = "authentication is required: set sasl.mechanism to PLAIN and use an API key as the \
                 password, or present a client certificate if the listener uses TLS";
                Err(ApiError::new(error.reason, message))
            }
            Err(error) => Err(error),
        }
    }

    fn sign_in_by(&self, peer: &Peer, proof: &Proof) -> Result<(NodeCaller, Signature), ApiError> {
        let (guest, signature) = self.0.0.guests.let_in_by(peer.address, proof)?;
        Ok((NodeCaller { bus: self.clone(), guest }, signature))
    }
}

/// The backend as seen by one authenticated client.
#[derive(Clone)]
pub(crate) struct NodeCaller {
    bus: NodeBus,
    guest: Guest,
}

impl NodeCaller {
    fn view(&self, row: &Arc<StreamRow>) -> Arc<StreamView> {
        let (parts, views) = &*self.bus.0;
        views.of(parts, row)
    }

    fn brokers(&self) -> Vec<Broker> {
        let addresses = self.bus.0.0.region.kafka_addresses().into_iter();
        let broker = |(node, address): (NodeId, String)| {
            let HostPort { host, port } = address.parse().ok()?;
            Some(Broker { node, host, port })
        };
        addresses.filter_map(broker).collect()
    }
}

const fn traffic(flow: Flow) -> Traffic {
    match flow {
        Flow::In => Traffic::In,
        Flow::Out => Traffic::Out,
    }
}

impl Caller for NodeCaller {
    fn check_known(&self) -> Result<(), ApiError> {
        self.guest.check_known()
    }

    fn tenant(&self) -> Result<TenantName, ApiError> {
        self.guest.tenant()
    }

    fn world(&self) -> World {
        let Parts { me, catalog, creates_topics, max_transaction_timeout_ms, .. } = &self.bus.0.0;
        World {
            // Each region appears to Kafka clients as a separate cluster.
            cluster: format!("{}.{}", me.cluster, me.region),
            me: me.node,
            brokers: self.brokers(),
            region: me.region.clone(),
            regions: catalog.state().regions().map(|region| region.name.clone()).collect(),
            creates_topics: *creates_topics,
            max_transaction_timeout_ms: *max_transaction_timeout_ms,
        }
    }

    async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, ApiError> {
        self.guest.call(R::PATH, request).await
    }

    fn streams(&self) -> Vec<Arc<StreamView>> {
        let (parts, views) = &*self.bus.0;
        views.of_all(parts, &self.guest.streams())
    }

    fn names(&self) -> Names {
        let others = writers(&self.bus.0.0).into_iter().skip(1).map(|writer| writer.region);
        let streams = self.guest.streams().iter().map(|row| row.name.clone()).collect();
        Names { streams, other_regions: others.collect() }
    }

    fn sight(&self) -> Sight {
        let of = self.guest.principal().map(ToString::to_string).unwrap_or_default();
        Sight { of, revision: self.bus.0.0.catalog.state().revision() }
    }

    fn known(&self, name: &str) -> Option<Arc<StreamView>> {
        self.guest.known(name).map(|row| self.view(&row))
    }

    fn known_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.guest.known_by_id(id).map(|row| self.view(&row))
    }

    async fn stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.guest.stream(name).await.map(|row| self.view(&row))
    }

    fn local_stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.guest.local_stream(name).map(|row| self.view(&row))
    }

    async fn publish(&self, batch: Publish) -> Result<Published, ApiError> {
        let Publish { stream, partition, batch, within, require_regions } = batch;
        let first = self.guest.publish(stream.id, partition, batch, within, require_regions).await?;
        let Parts { catalog, host, .. } = &self.bus.0.0;
        let start =
            catalog.state().trimmed_before(Lane { stream: stream.id, partition, origin: host.home() });
        Ok(Published { first, start })
    }

    fn may_publish(&self, stream: StreamId) -> bool {
        self.guest.may_publish(stream)
    }

    async fn transact(&self, request: v1::TransactionRequest) -> Result<v1::TransactionResponse, ApiError> {
        Box::pin(self.guest.transact(request)).await
    }

    async fn extents(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> Result<Vec<Extent>, ApiError> {
        let extents = self.guest.extents(stream.id, since).await?.into_iter();
        Ok(extents
            .map(|LaneExtent { lane, start, end, stable, at, bytes }| Extent {
                lane,
                start,
                end,
                stable,
                at,
                bytes,
            })
            .collect())
    }

    async fn offset_at(&self, lane: Lane, time: Option<Timestamp>) -> Result<Option<Offset>, ApiError> {
        Box::pin(self.guest.offset_at(lane, time)).await
    }

    async fn producers(&self, lane: Lane) -> Result<Vec<v1::LaneProducer>, ApiError> {
        Box::pin(self.guest.producers(lane)).await
    }

    async fn read(&self, wanted: Vec<Wanted>) -> Vec<Result<Given, ApiError>> {
        let part = |Wanted { lane, from, bytes, only_stable }| LanePart { lane, from, bytes, only_stable };
        let parts: Vec<LanePart> = wanted.into_iter().map(part).collect();
        let given = |GivenLane { batches, start, end, stable, aborted, transactions, held }| Given {
            batches,
            start,
            end,
            stable,
            aborted,
            transactions,
            held,
        };
        self.guest.read(&parts).await.into_iter().map(|read| read.map(given)).collect()
    }

    async fn until_grown(&self, lanes: &[Wanted]) {
        let lanes: Vec<Lane> = lanes.iter().map(|wanted| wanted.lane).collect();
        self.guest.until_grown(&lanes).await;
    }

    fn throttle(&self, flow: Flow) -> Duration {
        self.guest.throttle(traffic(flow))
    }

    async fn until_turn(&self, flow: Flow) {
        self.guest.until_turn(traffic(flow)).await;
    }

    fn egress_limit(&self) -> Option<u64> {
        self.guest.egress_limit()
    }

    fn count_answered(&self, stream: StreamId, bytes: u64) {
        self.guest.count_answered(stream, bytes);
    }

    fn stores_membership(&self) -> bool {
        self.guest.stores_membership()
    }

    async fn membership(
        &self,
        group: &str,
        request: v1::KafkaMembershipRequest,
    ) -> Result<v1::StoredKafkaMembership, ApiError> {
        Box::pin(self.guest.kafka_membership(group, request)).await
    }

    fn coordinator(&self, group: &str) -> Option<NodeId> {
        let (coordinator, brokers) = (self.guest.coordinator(group)?, self.brokers());
        if brokers.iter().any(|broker| broker.node == coordinator) {
            return Some(coordinator);
        }
        // The coordinator has no Kafka listener. Any broker can stand in, provided that all nodes choose the same one.
        let sum = group.bytes().fold(0, |sum: usize, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        brokers.get(sum.checked_rem(brokers.len())?).map(|broker| broker.node)
    }
}
