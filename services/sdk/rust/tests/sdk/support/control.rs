//! The faults, placement and counters that the nodes of a test region share.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use meridian_sdk::fake::FakeBus;
use meridian_wire::v1;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

/// The name of the fake region.
pub const REGION: &str = "us";

/// The number of shards in the region.
pub const SHARD_COUNT: u16 = 16;

/// Faults that the server injects, randomly or always.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// The probability that a batch is rejected as overloaded.
    pub overload_probability: f64,
    /// The probability that a response is sent after later ones.
    pub reorder_probability: f64,
    /// If set, batches are neither stored nor acknowledged.
    pub drop_requests: bool,
    /// The delay before each publish response.
    pub response_delay: Duration,
    /// If set, batches for partition 0 are rejected with this retry delay.
    pub partition_zero_retry_delay: Option<Duration>,
    /// If set, a subscription's progress reports never say `caught_up`, as on an isolated node.
    pub never_caught_up: bool,
    /// The number of subscriptions that fail with a damage error after their first batches.
    pub subscriptions_to_damage: u32,
    /// If set, each subscription breaks after this response.
    pub break_after_start: Option<v1::SubscribeStarted>,
}

/// The region's nodes and shard leaders. If there are no leaders, any node accepts any batch.
#[derive(Default)]
pub struct Placement {
    /// The client endpoint of each node, by node id.
    pub endpoints: BTreeMap<u32, String>,
    pub zones: BTreeMap<u32, String>,
    /// The node that served each subscription.
    pub subscribed_nodes: Vec<u32>,
    /// (epoch, leader) of each shard.
    pub leaders: BTreeMap<u16, (u32, Option<u32>)>,
    /// The nodes that hold each shard's replicas. A shard without an entry has a replica on every node.
    pub members: BTreeMap<u16, BTreeSet<u32>>,
    /// Whether the nodes lack the cluster calls that were added after the first release.
    pub is_old_version: bool,
    /// Nodes that store batches but never respond.
    pub unresponsive_nodes: BTreeSet<u32>,
    /// Nodes that are not running.
    pub down_nodes: BTreeSet<u32>,
    /// The number of batches that each node received, by node id.
    pub batches_received: BTreeMap<u32, u64>,
    /// The number of batches that a follower forwarded to the leader.
    pub forwarded_batches: u64,
    /// The number of batches rejected because there was no leader.
    pub leaderless_rejections: u64,
    /// A log of the administrative requests received.
    pub admin_requests: Vec<String>,
}

impl Placement {
    /// Sets the leader of every shard and increments its epoch.
    pub fn set_leaders(&mut self, leader: impl Fn(u16) -> Option<u32>) {
        for shard in 0..SHARD_COUNT {
            let epoch = self.leaders.get(&shard).map_or(0, |current| current.0);
            self.leaders.insert(shard, (epoch + 1, leader(shard)));
        }
    }
}

#[derive(Default)]
pub struct RegionControl {
    /// The region's name in the topology, if it is not [`REGION`].
    pub name: Option<&'static str>,
    pub faults: Faults,
    pub placement: Placement,
    /// The number of batches that were already stored when they arrived.
    pub duplicate_batches: u64,
    /// The number of batches that got no response, because the request was dropped or the node is unresponsive.
    pub unanswered_batches: u64,
    /// The number of subscriptions that were started.
    pub subscriptions_started: usize,
    /// The requests of the subscriptions that [`Faults::break_after_start`] has broken.
    pub broken_subscriptions: Vec<v1::SubscribeStart>,
    /// The other regions that have every stored event. Call `FakeServer::notify` after changing it.
    pub mirrored_to: Vec<String>,
    /// The region count and the deadline in milliseconds of each `AwaitDurable` call.
    pub await_durable_calls: Vec<(u32, u64)>,
    /// The `authorization` header that callers must send.
    pub authorization: Option<String>,
    /// The `grpc-timeout` header of the latest call.
    pub last_grpc_timeout: Option<String>,
}

/// One node of a test region.
#[derive(Clone)]
pub struct Node {
    pub id: u32,
    pub seed: u64,
    pub bus: FakeBus,
    pub control: Arc<Mutex<RegionControl>>,
    /// Signals a change of `control`.
    pub control_changed: watch::Sender<()>,
}

pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

pub fn stream_name(stream: Option<&v1::StreamRef>) -> &str {
    stream.map_or("", |stream| stream.stream.as_str())
}
