//! Defines the inputs of a node's background task in its region (`agent.rs`): the notifications that it handles, and
//! the trait through which it reads the catalog.

use std::collections::BTreeMap;
use std::sync::Arc;

use meridian_driver::{FenceResponse, Heartbeat, LoadReport};
use meridian_metadata::{CatalogHandle, PeerChannels};
use meridian_mirror::HistoryLimit;
use meridian_storage::ChainHash;
use meridian_types::{Boot, Clock, NodeId, RegionName, Seq, ShardId};

/// The handles that a region needs to refill its replicas from the whole cluster.
pub struct ClusterAccess {
    pub catalog: CatalogHandle,
    pub peers: Arc<dyn PeerChannels>,
    pub clock: Arc<dyn Clock>,
}

/// A repair's request to discard the end of a diverged mirror's log.
#[derive(Clone, Copy, Debug)]
pub struct RewindRequest {
    pub last_kept_seq: Seq,
    pub end_seq: Seq,
    /// The seq and chain hash of the last frame that the repair has published. `None` if it found no events.
    pub published_end: Option<(Seq, ChainHash)>,
}

/// An event sent to the region's agent.
#[derive(Debug)]
pub(crate) enum AgentEvent {
    Heartbeat(Heartbeat),
    Load(LoadReport),
    Fenced {
        node: NodeId,
        boot: Boot,
        responses: Vec<FenceResponse>,
    },
    NodeSuspected(NodeId),
    /// A placement proposal finished, with `true` if it was committed.
    ProposalFinished(bool),
}

/// Provides the catalog's current information about a region's shards.
pub trait ShardCatalog: Send + Sync + 'static {
    /// Returns the shards that the region should have.
    fn desired_shards(&self) -> Vec<ShardId>;

    /// Returns this shard's earlier incarnations, each with the seq up to which the region must recover it before
    /// accepting publishes. The recovery lets retries of previously acknowledged batches be deduplicated.
    fn recovery_target_seqs(&self, shard: ShardId) -> Vec<(ShardId, Seq)>;

    /// Whether `region` may store the shard. False for an unknown region or shard set.
    fn may_store(&self, region: &RegionName, shard: ShardId) -> bool;

    /// Whether `region` is still copying the other regions' events.
    fn is_joining(&self, region: &RegionName) -> bool;

    /// Returns the limit on the history that `region` copies, if it has one.
    fn history_limit(&self, region: &RegionName) -> Option<HistoryLimit>;

    /// Returns the number of catalog changes that this node has applied.
    fn revision(&self) -> u64;

    /// For each shard of a past incarnation, returns the nodes of this region that held frames of that shard when the
    /// region was restored, each with its last seq.
    fn past_incarnation_replicas(&self) -> BTreeMap<ShardId, BTreeMap<NodeId, Seq>>;
}
