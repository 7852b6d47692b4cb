//! Lists, reads and deletes the saved tails of the region's nodes.

use std::io;
use std::time::Duration;

use meridian_mirror::{join_frames, split_frames};
use meridian_storage::{Frame, SavedTail, SavedTailStore};
use meridian_types::{NodeId, ShardId, StreamId};
use meridian_wire::v1;
use tonic::Status;

use crate::log_copies::client;
use crate::region::Region;

pub(crate) const SURVEY_TIMEOUT: Duration = Duration::from_secs(3);
const READ_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_BYTES_PER_READ: u64 = 2 << 20;

pub(crate) struct NodeTails {
    pub tails: Vec<SavedTail>,
    pub led_shards: Vec<ShardId>,
}

impl Region {
    /// Call this once the node has saved its tails.
    pub fn set_saved_tails(&self, store: SavedTailStore) {
        let _ = self.0.saved_tails.set(store);
    }

    /// Returns a file in which a rewind or a move has saved events of `stream`. If there is none, its deletion is durable.
    ///
    /// # Errors
    /// The node is starting, or its disk has failed.
    pub async fn find_rewound_events_file(&self, stream: StreamId) -> io::Result<Option<String>> {
        let store =
            self.0.saved_tails.get().cloned().ok_or_else(|| io::Error::other("this node is starting"))?;
        let prefixes = ["discarded", "withheld", "uncopied"].map(|kind| format!("{kind}-{}-", stream.0));
        let find = move || -> io::Result<Option<String>> {
            let names = store.0.list()?;
            store.0.sync_dir()?;
            Ok(names.into_iter().find(|name| prefixes.iter().any(|prefix| name.starts_with(prefix.as_str()))))
        };
        tokio::task::spawn_blocking(find).await?
    }

    /// Deletes the `settled` tails and those of erased shards, and returns this node's other tails.
    ///
    /// # Errors
    /// The node is starting, or its disk has failed.
    pub async fn prune_saved_tails(&self, settled: Vec<String>) -> io::Result<Vec<SavedTail>> {
        let (Some(store), Some(cluster), Some(origin)) =
            (self.0.saved_tails.get().cloned(), self.0.cluster.get(), self.0.local_origin())
        else {
            return Err(io::Error::other("this node is starting"));
        };
        let catalog = cluster.catalog.state();
        let is_kept = move |tail: &SavedTail| {
            !settled.contains(&tail.file_name()) && !catalog.must_erase_shard(origin.region, tail.shard.no)
        };
        tokio::task::spawn_blocking(move || store.retain(is_kept)).await?
    }
}

pub(crate) async fn list_local_tails(
    region: &Region,
    settled: Vec<String>,
) -> Result<v1::ListSavedTailsResponse, Status> {
    let host = region.0.shard_host.get().ok_or_else(|| Status::unavailable("this node is starting"))?;
    let tails =
        region.prune_saved_tails(settled).await.map_err(|error| Status::unavailable(error.to_string()))?;
    let mut replicas = host.all_shards();
    replicas.retain(|replica| {
        replica.id.origin.is_past(host.local_origin()) && replica.progress().leader_epoch.is_some()
    });
    Ok(v1::ListSavedTailsResponse {
        node: region.0.identity.node.0,
        files: tails.iter().map(SavedTail::file_name).collect(),
        led_shards: replicas.iter().map(|replica| replica.id.into()).collect(),
    })
}

/// Makes a node delete `settled`, and lists its other tails. Only a node of this region and incarnation responds.
pub(crate) async fn list_remote_tails(
    region: &Region,
    node: NodeId,
    settled: Option<SavedTail>,
) -> Option<NodeTails> {
    let settled_files = settled.iter().map(SavedTail::file_name).collect();
    let request = v1::ListSavedTailsRequest { hello: Some(region.0.identity.to_hello()), settled_files };
    let mut client = client(region.0.cluster.get()?, node)?;
    let response =
        tokio::time::timeout(SURVEY_TIMEOUT, client.list_saved_tails(request)).await.ok()?.ok()?.into_inner();
    (response.node == node.0).then(|| NodeTails {
        tails: response.files.iter().filter_map(|name| SavedTail::from_file_name(name)).collect(),
        led_shards: response.led_shards.iter().filter_map(|shard| ShardId::try_from(shard).ok()).collect(),
    })
}

pub(crate) async fn read_local_tail(
    region: &Region,
    file: &str,
    position: u64,
) -> Result<v1::ReadLogFramesResponse, Status> {
    let store =
        region.0.saved_tails.get().ok_or_else(|| Status::unavailable("this node is starting"))?.clone();
    let tail = SavedTail::from_file_name(file)
        .ok_or_else(|| Status::invalid_argument(format!("{file:?} is not a saved tail")))?;
    let frames = tokio::task::spawn_blocking(move || store.read(tail, position, MAX_BYTES_PER_READ))
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?
        .map_err(|error| Status::data_loss(error.to_string()))?;
    Ok(v1::ReadLogFramesResponse { frames: join_frames(&frames), count: frames.len() as u32 })
}

/// Reads at least one frame from byte `position` of a node's tail.
pub(crate) async fn read_remote_tail(
    region: &Region,
    node: NodeId,
    tail: SavedTail,
    position: u64,
) -> Option<Vec<Frame>> {
    let hello = Some(region.0.identity.to_hello());
    let request = v1::ReadSavedTailRequest { hello, file: tail.file_name(), position };
    let mut client = client(region.0.cluster.get()?, node)?;
    let response =
        tokio::time::timeout(READ_TIMEOUT, client.read_saved_tail(request)).await.ok()?.ok()?.into_inner();
    split_frames(response.frames, response.count).ok().filter(|frames| !frames.is_empty())
}
