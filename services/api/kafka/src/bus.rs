//! What the listener asks of the bus. The node answers with its gateway, tests with one in memory.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_access::{Proof, Signature};
use meridian_batch::Codec;
use meridian_types::{
    Lane, NodeId, Offset, Origin, Partition, RegionName, StreamId, StreamName, TenantName, Timestamp,
};
use meridian_wire::{ApiError, Reason, Rpc, v1};

/// The other end of a connection.
#[derive(Clone, Debug)]
pub struct Peer {
    /// Where it comes from.
    pub address: SocketAddr,
    /// Whom the certificate names that it has shown.
    pub certificate: Option<String>,
}

/// How a client says who it is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// Not at all, or by its certificate.
    Nothing,
    /// By an API key.
    Key(String),
}

/// The node's part for the listener.
pub trait Bus: Clone + Send + Sync + 'static {
    /// What a client may do.
    type Caller: Caller;

    /// Lets a client in.
    ///
    /// # Errors
    /// UNAUTHENTICATED: what is wrong with what it has shown, or that it has to show something.
    fn sign_in(&self, peer: &Peer, shown: Shown) -> Result<Self::Caller, ApiError>;

    /// The same by a proof of SCRAM that it has an API key. Gives what the client is answered, too.
    ///
    /// # Errors
    /// UNAUTHENTICATED.
    fn sign_in_by(&self, peer: &Peer, proof: &Proof) -> Result<(Self::Caller, Signature), ApiError>;
}

/// The bus on behalf of a client. Whatever it is asked, it looks whether the client may.
pub trait Caller: Clone + Send + Sync + 'static {
    /// Whether what the client was let in by counts still.
    ///
    /// # Errors
    /// UNAUTHENTICATED: its key was revoked or has expired, or its account is gone.
    fn check_known(&self) -> Result<(), ApiError>;

    /// What Kafka's clients know as a cluster: the nodes of this region.
    fn world(&self) -> World;

    /// Calls a unary RPC of the client API, with the same authorization, quotas and auditing as over gRPC.
    fn call<R: Rpc>(&self, request: R) -> impl Future<Output = Result<R::Response, ApiError>> + Send;

    /// The streams that the client may see, by name.
    fn streams(&self) -> Vec<Arc<StreamView>>;

    /// Their names alone, which take less.
    fn names(&self) -> Names;

    /// By what it is known whether these are the same as at another time, or as another client's.
    fn sight(&self) -> Sight;

    /// One of them. A name that is unknown here is looked up again where that is decided.
    ///
    /// # Errors
    /// STREAM_NOT_FOUND, PERMISSION_DENIED.
    fn stream(&self, name: &str) -> impl Future<Output = Result<Arc<StreamView>, ApiError>> + Send;

    /// The same, from what this node knows now. It never waits for the catalog.
    ///
    /// # Errors
    /// As [`Caller::stream`].
    fn local_stream(&self, name: &str) -> Result<Arc<StreamView>, ApiError> {
        self.known(name)
            .ok_or_else(|| ApiError::new(Reason::StreamNotFound, format!("stream {name} does not exist")))
    }

    /// One that this node knows and the client may see, without asking anybody: what every request does for each of its topics.
    fn known(&self, name: &str) -> Option<Arc<StreamView>> {
        self.streams().into_iter().find(|stream| stream.name.as_str() == name)
    }

    /// The same by its id.
    fn known_by_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.streams().into_iter().find(|stream| stream.id == id)
    }

    /// Publishes a batch. Those of one partition keep the order in which the futures were polled first.
    fn publish(&self, batch: Publish) -> impl Future<Output = Result<Published, ApiError>> + Send;

    /// Whether the client may publish to a stream.
    fn may_publish(&self, stream: StreamId) -> bool;

    /// Asks whoever decides on the transactions of the client's tenant.
    fn transact(
        &self,
        request: v1::TransactionRequest,
    ) -> impl Future<Output = Result<v1::TransactionResponse, ApiError>> + Send;

    /// Where this region's copies of a stream's lanes begin and end. With a time: and the first offset from then on.
    fn extents(
        &self,
        stream: &Arc<StreamView>,
        since: Option<Timestamp>,
    ) -> impl Future<Output = Result<Vec<Extent>, ApiError>> + Send;

    /// A lower bound for the first batch of a lane with a timestamp of at least `time`, or without `time` for the batch with the highest
    /// timestamp. It is exact unless such a batch was dropped. None: there never was one.
    fn offset_at(
        &self,
        lane: Lane,
        time: Option<Timestamp>,
    ) -> impl Future<Output = Result<Option<Offset>, ApiError>> + Send;

    /// The idempotent and transactional producers of a lane. All with an open transaction are among them.
    fn producers(&self, lane: Lane) -> impl Future<Output = Result<Vec<v1::LaneProducer>, ApiError>> + Send;

    /// Reads on in lanes, each for itself, and at once: an answer may have no batches.
    fn read(&self, wanted: Vec<Wanted>) -> impl Future<Output = Vec<Result<Given, ApiError>>> + Send;

    /// Resolves once one of these lanes has more than it had at the last call of [`Caller::read`] for it, or a moment later. Dropping it is fine.
    fn until_grown(&self, lanes: &[Wanted]) -> impl Future<Output = ()> + Send;

    /// For how long the client is to send no such request, as it is over a quota.
    fn throttle(&self, _flow: Flow) -> Duration {
        Duration::ZERO
    }

    /// Resolves once its quotas let the client's next such request be read.
    fn until_turn(&self, _flow: Flow) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }

    /// How many bytes of events its quotas let the client have in a second; none: any number.
    fn egress_limit(&self) -> Option<u64> {
        None
    }

    /// An answer gives the client so many bytes of what [`Caller::read`] has read of a stream.
    fn count_answered(&self, _stream: StreamId, _bytes: u64) {}

    /// The tenant whose streams and groups the client sees: groups of one name in two tenants are two.
    ///
    /// # Errors
    /// INVALID_ARGUMENT: it may act for several, and Kafka's protocol names none.
    fn tenant(&self) -> Result<TenantName, ApiError>;

    /// The node that looks after a group of this name: all nodes name the same one, but for moments after a change.
    fn coordinator(&self, group: &str) -> Option<NodeId>;

    /// Whether all nodes support stored group membership.
    fn stores_membership(&self) -> bool {
        false
    }

    /// Reads or replaces the stored members of a group of the client's tenant. The listener checks the client's permissions.
    fn membership(
        &self,
        _group: &str,
        _request: v1::KafkaMembershipRequest,
    ) -> impl Future<Output = Result<v1::StoredKafkaMembership, ApiError>> + Send {
        std::future::ready(Ok(v1::StoredKafkaMembership::default()))
    }
}

/// Which way a request's events go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flow {
    /// The client publishes.
    In,
    /// It reads.
    Out,
}

impl Flow {
    /// The `throttle_time_ms` of an answer to a client.
    pub(crate) fn throttle_ms(self, caller: &impl Caller) -> i32 {
        i32::try_from(caller.throttle(self).as_millis()).unwrap_or(i32::MAX)
    }
}

/// See [`Caller::world`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct World {
    /// The cluster's own name for itself.
    pub cluster: String,
    /// The node that answers.
    pub me: NodeId,
    /// Nodes of this region with a Kafka listener, this one among them, by id.
    pub brokers: Vec<Broker>,
    /// This region.
    pub region: RegionName,
    /// All regions, this one among them.
    pub regions: Vec<RegionName>,
    /// A topic that is not there is made when a client names it, and wants that.
    pub creates_topics: bool,
    /// The highest `transaction.timeout.ms` that a producer may ask for.
    pub max_transaction_timeout_ms: u32,
}

/// See [`Caller::names`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Names {
    /// Of the streams that the client may see.
    pub streams: Vec<StreamName>,
    /// The names of their other [`Writer`]s.
    pub other_regions: Vec<RegionName>,
}

/// Clients with equal ones see the same streams.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sight {
    /// Whose it is; empty: of whoever is not asked who it is.
    pub of: String,
    /// Rises with each change of streams, regions or grants, and with others.
    pub revision: u64,
}

/// A node as Kafka's clients find it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// Which.
    pub node: NodeId,
    /// What clients dial.
    pub host: String,
    /// The port there.
    pub port: u16,
}

/// A stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StreamView {
    /// Its id, which no other stream ever has.
    pub id: StreamId,
    /// Its name.
    pub name: StreamName,
    /// How many partitions it has.
    pub partitions: u32,
    /// Origins of the stream's lanes: this region first, then the others by name, then incarnations that a restore has closed.
    pub writers: Vec<Writer>,
    /// By partition: the node that takes what is published, if one does now.
    pub leaders: Vec<Option<NodeId>>,
    /// Rules that the topic configuration imposes on Kafka producers.
    pub rules: TopicRules,
}

/// The topic settings that apply to each produced batch. See [`topic_rules`](crate::topic_rules).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicRules {
    /// `cleanup.policy` includes `compact`, so events need keys.
    pub is_compacted: bool,
    /// `compression.type`; none: batches keep the producer's codec.
    pub codec: Option<Codec>,
    /// `message.timestamp.before.max.ms`
    pub max_past_ms: Option<u64>,
    /// `message.timestamp.after.max.ms`
    pub max_future_ms: Option<u64>,
}

/// A region that writes lanes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Writer {
    /// Its name, which is the prefix of its topics.
    pub region: RegionName,
    /// As what it writes.
    pub origin: Origin,
    /// The region was restored since, so these lanes no longer grow.
    pub is_closed: bool,
}

impl Writer {
    /// A region's incarnation before a restore: the first one of `us` is called `us-v1`. None: that name would be too long.
    pub fn closed(region: &RegionName, origin: Origin) -> Option<Self> {
        let region = RegionName::new(format!("{region}-v{}", origin.incarnation.0)).ok()?;
        Some(Self { region, origin, is_closed: true })
    }
}

/// A batch to be published.
#[derive(Clone, Debug)]
pub struct Publish {
    /// Where to.
    pub stream: Arc<StreamView>,
    /// To which partition.
    pub partition: Partition,
    /// A RecordBatch v2 as the client made it.
    pub batch: Bytes,
    /// How long the client waits.
    pub within: Duration,
    /// Fail with DURABILITY_UNAVAILABLE unless the stream's `min_regions` have the batch in time. The error has the detail `offset` if
    /// the batch was appended.
    pub require_regions: bool,
}

/// What became of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Published {
    /// The offset of its first event.
    pub first: Offset,
    /// Nothing of its lane is kept before this offset, as far as the node knows without a look: the lane may begin later.
    pub start: Offset,
}

/// What this region has of a lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Which.
    pub lane: Lane,
    /// The first offset that is kept.
    pub start: Offset,
    /// The one behind the last.
    pub end: Offset,
    /// Where the oldest open transaction begins, or the end.
    pub stable: Offset,
    /// The first offset from the time on that was asked for; none: nothing is as late as that.
    pub at: Option<Offset>,
    /// Bytes of the batches that this region keeps.
    pub bytes: u64,
}

/// A part of a lane that is to be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Wanted {
    /// Which lane.
    pub lane: Lane,
    /// The first offset.
    pub from: Offset,
    /// About so many bytes; the first batch comes also if it is larger. 0: no batch, only where the lane begins and ends.
    pub bytes: usize,
    /// No batch from where a transaction is open.
    pub only_stable: bool,
}

/// What is there of it.
#[derive(Debug)]
pub struct Given {
    /// Consecutive stored batches, the first of which may begin before what was asked for.
    pub batches: Vec<Bytes>,
    /// The first offset that is kept. If it is after the requested one, the offsets in between are not available anywhere.
    pub start: Offset,
    /// The one behind the last.
    pub end: Offset,
    /// Where the oldest open transaction begins, or the end.
    pub stable: Offset,
    /// Where those of the batches begin whose transactions were not committed.
    pub aborted: Vec<Offset>,
    /// Stalled and skipped transactions that concern a read with `only_stable`, each with an offset that identifies it.
    pub transactions: Vec<(v1::stalled_transaction::State, Offset)>,
    /// The memory is the bus's until this is dropped.
    pub held: Box<dyn Any + Send + Sync>,
}
