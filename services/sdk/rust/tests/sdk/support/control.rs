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

/// The region's own name.
pub const REGION: &str = "us";

/// How many shards it has.
pub const SHARDS: u16 = 16;

/// Misbehaviour, by chance or for good.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// How often a batch is refused for now.
    pub overloaded: f64,
    /// How often an answer is held back behind the next ones.
    pub late: f64,
    /// Batches are taken and never answered.
    pub mute: bool,
    /// How long an answer takes.
    pub delay: Duration,
    /// Partition 0 is refused, to be sent again after so long.
    pub refuse_first: Option<Duration>,
    /// No reader is told that it has everything, as by a node that is alone.
    pub alone: bool,
    /// So many subscriptions find damage behind their first batches.
    pub damaged: u32,
}

/// The nodes of the region, and who leads its shards. With no leaders named, any node takes anything.
#[derive(Default)]
pub struct Placement {
    /// What clients dial, by the node's id.
    pub endpoints: BTreeMap<u32, String>,
    /// (epoch, leader) of each shard.
    pub leaders: BTreeMap<u16, (u32, Option<u32>)>,
    /// Who has replicas of a shard, where that is not everybody.
    pub members: BTreeMap<u16, BTreeSet<u32>>,
    /// Whether the nodes lack the cluster calls that were added after the first release.
    pub is_old: bool,
    /// Nodes that store what they are sent, and answer nothing.
    pub silent: BTreeSet<u32>,
    /// Nodes that do not run.
    pub down: BTreeSet<u32>,
    /// How many batches came to a node, by its id.
    pub taken: BTreeMap<u32, u64>,
    /// How many came to a node that does not lead, and were passed on.
    pub passed_on: u64,
    /// How many were refused because nobody leads.
    pub leaderless: u64,
    /// What operators asked for.
    pub asked: Vec<String>,
}

impl Placement {
    /// Who leads each shard from now on, in the next epoch.
    pub fn lead(&mut self, leader: impl Fn(u16) -> Option<u32>) {
        for shard in 0..SHARDS {
            let epoch = self.leaders.get(&shard).map_or(0, |known| known.0);
            self.leaders.insert(shard, (epoch + 1, leader(shard)));
        }
    }
}

#[derive(Default)]
pub struct Control {
    pub faults: Faults,
    pub placement: Placement,
    /// The number of batches that were already stored when they arrived.
    pub duplicates: u64,
    /// The number of batches that a mute or silent node did not answer.
    pub unanswered: u64,
    /// The number of subscriptions that were started.
    pub subscriptions: usize,
    /// The other regions that have every stored event. Call `FakeServer::notify` after changing it.
    pub mirrored_to: Vec<String>,
    /// The region count and the deadline in milliseconds of each `AwaitDurable` call.
    pub awaited: Vec<(u32, u64)>,
    /// The `authorization` header that callers must send.
    pub authorization: Option<String>,
}

/// One node of a test region.
#[derive(Clone)]
pub struct Node {
    pub id: u32,
    pub seed: u64,
    pub bus: FakeBus,
    pub control: Arc<Mutex<Control>>,
    /// Signals a change of `control`.
    pub changed: watch::Sender<()>,
}

pub type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

pub fn stream_name(stream: Option<&v1::StreamRef>) -> &str {
    stream.map_or("", |stream| stream.stream.as_str())
}
