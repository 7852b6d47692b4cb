//! Admin calls for streams, topology, lag and stored data.

mod results;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use meridian_types::feature_level::FeatureLevel;
use meridian_types::{Cursor, Lane, NodeId, Offset, ShardId, StreamId};
use meridian_wire::v1::stream_service_client::StreamServiceClient;
use meridian_wire::v1::topology_service_client::TopologyServiceClient;
use meridian_wire::v1::{self, StreamSettings};
use meridian_wire::{ApiError, Reason, decode_message};

use self::results::parse_lane_extent;
pub use self::results::{DryRun, LaneExtent, RangeDigest};
use crate::SdkError;
use crate::calls::{all_rows, call, call_delete};
use crate::client::{
    CallOutcome, Channel, Client, ClusterClient, Recorder, TargetNodes, cluster_client, stream_client,
};
use crate::error::{explain_unimplemented, node_too_old_error};
use crate::residency::{
    check_regions_and_priority_applied, has_regions_or_priority, stream_regions_unsupported_error,
};
use crate::shell::to_wire_millis;

/// Timeout of a digest call. It is long because a digest reads the whole lane range from disk.
const DIGEST_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Long enough to compare the mirrors of all shards.
const REPAIR_CALL_TIMEOUT: Duration = Duration::from_secs(600);
/// Extra time for each attempt of a topology call, because the server may wait for nodes that may be down.
const TOPOLOGY_CALL_EXTRA_TIMEOUT: Duration = Duration::from_secs(15);
/// Extra time for a dry run, and for each of its changes.
const DRY_RUN_EXTRA_TIMEOUT: Duration = Duration::from_secs(1);
const DRY_RUN_TIMEOUT_PER_CHANGE: Duration = Duration::from_millis(50);

/// The administration API: manages streams, groups, queues, nodes, access control and billing. Get one from
/// [`Client::admin`].
#[derive(Clone)]
pub struct Admin {
    client: Client,
    /// The nodes that must serve cluster calls. If `None`, the connected node serves them.
    target_nodes: Option<Arc<TargetNodes>>,
}

impl Admin {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, target_nodes: None }
    }

    /// Returns an `Admin` whose calls are served by one of `nodes`, which can be in any region of the cluster.
    ///
    /// The node that the client is connected to forwards the calls, so the client needs no direct route to `nodes`.
    /// Stream management calls are not forwarded, because they give the same result on every node. If `nodes` is empty,
    /// the connected node serves all calls.
    #[must_use]
    pub fn at(&self, nodes: impl IntoIterator<Item = NodeId>) -> Self {
        let nodes: Vec<NodeId> = nodes.into_iter().collect();
        let target_nodes = (!nodes.is_empty()).then(|| Arc::new(TargetNodes::new(nodes)));
        Self { client: self.client.clone(), target_nodes }
    }

    /// Returns an `Admin` whose requests fail with [`SdkError::Unreachable`] after `timeout`, including retries. The
    /// node receives the deadline too. A change that times out may still take effect.
    ///
    /// The timeout replaces [`ClientOptions::retry_for`](crate::ClientOptions::retry_for). In a method that makes
    /// several requests, it applies to each.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { client: self.client.with_call_timeout(timeout), target_nodes: self.target_nodes.clone() }
    }

    /// Runs `calls` with an `Admin` that only validates changes. Returns `None` if the node runs a release before 0.4.0,
    /// which has no dry runs. Nothing is changed in any case.
    ///
    /// Each change, and each read of the catalog, sees the earlier changes. They are sent again with every call, so use
    /// [`Admin::validate_changes`] for a long list.
    ///
    /// # Errors
    /// The error of `calls`. A refused change fails as it would outside a dry run, but an outage of the catalog
    /// is not retried.
    pub async fn dry_run<T, E>(
        &self,
        calls: impl AsyncFnOnce(Self) -> Result<T, E>,
    ) -> Result<Option<DryRun<T>>, E> {
        self.dry_run_with(false, calls).await
    }

    /// Like [`Admin::dry_run`]. With `defer_denials`, a valid change to an object that the caller may only view does
    /// not fail, but sets [`DryRun::denial`].
    ///
    /// # Errors
    /// The error of `calls`.
    pub async fn dry_run_with<T, E>(
        &self,
        defer_denials: bool,
        calls: impl AsyncFnOnce(Self) -> Result<T, E>,
    ) -> Result<Option<DryRun<T>>, E> {
        let recorder = Recorder::new(defer_denials);
        let client = self.client.with_recorder(recorder.clone());
        let result = Box::pin(calls(Self { client, target_nodes: self.target_nodes.clone() })).await;
        let recording = recorder.take();
        if recording.is_node_too_old {
            return Ok(None);
        }
        Ok(Some(DryRun {
            value: result?,
            consequences: recording.consequences,
            changes: recording.changes,
            is_inconclusive: recording.is_inconclusive,
            denial: recording.denial,
        }))
    }

    /// Validates a list of dependent changes without making them, and returns a result for each. Returns `None` if the
    /// node runs a release before 0.4.0. Build the list with [`v1::ProposedChange::new`]. [`Admin::at`] selects the
    /// node that runs the whole list.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails. The refusal of a change is part of its result.
    pub async fn validate_changes(
        &self,
        changes: Vec<v1::ProposedChange>,
    ) -> Result<Option<Vec<v1::ChangeResult>>, SdkError> {
        let count = changes.len();
        let extra_time = DRY_RUN_EXTRA_TIMEOUT + DRY_RUN_TIMEOUT_PER_CHANGE * count as u32;
        let call = v1::ProposedChange::new(&v1::ValidateChangesRequest { changes });
        let response =
            Box::pin(self.client.call_encoded(&call, self.target_nodes.as_deref(), extra_time)).await;
        let results = match response {
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => return Ok(None),
            response => decode_message::<v1::ValidateChangesResponse>(response?)?.results,
        };
        if results.len() != count {
            return Err(SdkError::Protocol(format!("{count} changes have {} results", results.len())));
        }
        Ok(Some(results))
    }

    /// Makes a change, with retries, and returns its encoded response.
    ///
    /// Unlike the other methods, this does not detect an older node that ignores a field, and a retry fails if an
    /// interrupted attempt has already deleted the object or changed its version.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn execute_change(&self, change: &v1::ProposedChange) -> Result<Bytes, SdkError> {
        let targets = self.target_nodes.as_deref().filter(|_| change.is_cluster_call());
        Box::pin(self.client.call_encoded(change, targets, TOPOLOGY_CALL_EXTRA_TIMEOUT)).await
    }

    /// Returns a stream, and creates it if it is missing. An existing stream is accepted whatever its settings are, and
    /// needs only the permission to view it. Instances of an application can call this concurrently at start-up.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn ensure_stream(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<v1::Stream, SdkError> {
        let (started_at, mut backoff) = (tokio::time::Instant::now(), self.client.backoff());
        loop {
            match self.get_stream(stream).await {
                Err(SdkError::Refused(error)) if error.reason == Reason::StreamNotFound => {}
                result => return result,
            }
            match self.create_stream(stream, settings.clone()).await {
                // Another client has just created the stream with other settings.
                Err(SdkError::Refused(error))
                    if error.reason == Reason::StreamExists
                        && started_at.elapsed() < self.client.retry_for() => {}
                result => return result.map(|(stream, _)| stream),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    /// Creates a stream. The returned flag is `false` if the stream already existed with the same settings. Other
    /// settings are an error, so use [`Admin::ensure_stream`] in start-up code.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create_stream(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<(v1::Stream, bool), SdkError> {
        let response = self.create(stream, settings).await?;
        Ok((require_field(response.stream, "stream")?, response.created))
    }

    /// Like [`Admin::create_stream`], but also reports the nodes that did not confirm the new stream in time.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn create(
        &self,
        stream: &str,
        settings: StreamSettings,
    ) -> Result<v1::CreateStreamResponse, SdkError> {
        self.check_placement_supported(stream, &settings).await?;
        let needs_home = settings.home.is_some();
        if needs_home && self.has_nodes_too_old_for_placement().await? {
            return Err(node_too_old_error(&format!("create home stream {stream}")));
        }
        let request = v1::CreateStreamRequest {
            stream: Some(self.client.stream_ref(stream).await?),
            settings: Some(settings),
            timeout_ms: self.request_timeout_ms(),
        };
        let response = call!(self.call_stream_service, create_stream, request)?;
        check_regions_and_priority_applied(
            stream,
            request.settings.as_ref(),
            response.value.stream.as_ref(),
        )?;
        if needs_home && response.value.stream.as_ref().is_some_and(|stream| stream.home.is_none()) {
            let message = format!(
                "stream {stream} exists, but has no home, because a node older than release 0.3.0 ignored it. \
                 Upgrade all nodes, then delete the stream and create it again"
            );
            return Err(ApiError::new(Reason::VersionUnsupported, message).into());
        }
        // Report a retried call as having created the stream, because an interrupted attempt may have done so.
        let created = response.value.created || response.retried;
        Ok(v1::CreateStreamResponse { created, ..response.value })
    }

    /// Fails if `settings` has regions or a priority, and an older node might ignore them.
    async fn check_placement_supported(
        &self,
        stream: &str,
        settings: &StreamSettings,
    ) -> Result<(), SdkError> {
        if has_regions_or_priority(settings) && self.has_nodes_too_old_for_placement().await? {
            return Err(stream_regions_unsupported_error(stream, "nothing was changed"));
        }
        Ok(())
    }

    /// Whether any node runs a release before 0.3.0.
    async fn has_nodes_too_old_for_placement(&self) -> Result<bool, SdkError> {
        match self.topology().await {
            Ok(topology) => Ok(topology.supported_feature_level < FeatureLevel::V0_3.number()),
            // The fake server does not implement the topology call, and has no old nodes.
            Err(SdkError::Foreign { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Returns a stream's id and settings from the catalog.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn get_stream(&self, stream: &str) -> Result<v1::Stream, SdkError> {
        let request = v1::GetStreamRequest { stream: Some(self.client.stream_ref(stream).await?) };
        let response = call!(self.call_stream_service, get_stream, request)?;
        require_field(response.value.stream, "stream")
            .inspect(|stream| self.client.record_stream_shards(stream))
    }

    /// Like [`Admin::get_stream`], for a lookup before an operation that requires `permission`, such as `publish`.
    ///
    /// If the principal cannot see the stream, the error names `permission`, so that a single grant fixes both the
    /// lookup and the operation.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "get_stream_for_permission")]
    pub async fn get_stream_to(&self, permission: &str, stream: &str) -> Result<v1::Stream, SdkError> {
        let permission_error = match self.get_stream(stream).await {
            Err(SdkError::Refused(error)) if error.reason == Reason::PermissionDenied => error,
            response => return response,
        };
        let resource = permission_error.metadata.get("resource").cloned().unwrap_or_default();
        match self.check_access(None, permission, &resource).await {
            Ok(response) if !response.allowed => {
                let permission_error = ApiError { message: response.why, ..permission_error };
                Err(permission_error
                    .with("permission", permission)
                    .with("smallest_role", response.smallest_role)
                    .into())
            }
            _ => Err(permission_error.into()),
        }
    }

    /// Lists all streams, fetching every page.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_streams(&self) -> Result<Vec<v1::Stream>, SdkError> {
        let tenant = self.client.tenant().await?.into();
        let request = v1::ListStreamsRequest { tenant, ..Default::default() };
        all_rows!(self.call_stream_service.value, list_streams, request, streams)
    }

    /// Replaces all settings of a stream. If `expected_version` is not 0, the stream must be at that version.
    /// `settings.home` must be unset or have its current value; see [`Admin::move_home`].
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionConflict`] if the stream is at a different version.
    pub async fn update_stream(
        &self,
        stream: &str,
        settings: StreamSettings,
        expected_version: u64,
    ) -> Result<v1::Stream, SdkError> {
        self.check_placement_supported(stream, &settings).await?;
        let request = v1::UpdateStreamRequest {
            stream: Some(self.client.stream_ref(stream).await?),
            settings: Some(settings.clone()),
            expected_version,
            has_region_retention: true,
            has_min_regions: true,
        };
        let response = call!(self.call_stream_service, update_stream, request);
        match response {
            Ok(response) => {
                check_regions_and_priority_applied(stream, Some(&settings), response.value.stream.as_ref())?;
                require_field(response.value.stream, "stream")
            }
            // An earlier attempt of this update may have succeeded before it was interrupted, and caused the conflict.
            // If the stream has the next version and the requested settings, report success.
            Err(SdkError::Refused(error)) if error.reason == Reason::VersionConflict => {
                let current_stream = self.get_stream(stream).await?;
                let home = current_stream.settings.as_ref().and_then(|current| current.home.clone());
                if current_stream.version == expected_version + 1
                    && current_stream.settings == Some(StreamSettings { home, ..settings })
                {
                    Ok(current_stream)
                } else {
                    Err(error.into())
                }
            }
            Err(error) => Err(error),
        }
    }

    /// Deletes a stream and its events.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete_stream(&self, stream: &str) -> Result<(), SdkError> {
        self.delete(stream).await.map(|_| ())
    }

    /// Like [`Admin::delete_stream`], but also reports the nodes that did not confirm the deletion in time.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn delete(&self, stream: &str) -> Result<v1::DeleteStreamResponse, SdkError> {
        self.delete_stream_with_id(stream, 0).await
    }

    /// Like [`Admin::delete`], but deletes the stream only if it has the given id. A stream that was recreated under
    /// the same name is not deleted.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "delete_by_id")]
    pub async fn delete_only(
        &self,
        stream: &str,
        id: StreamId,
    ) -> Result<v1::DeleteStreamResponse, SdkError> {
        self.delete_stream_with_id(stream, id.0).await
    }

    async fn delete_stream_with_id(
        &self,
        stream: &str,
        stream_id: u64,
    ) -> Result<v1::DeleteStreamResponse, SdkError> {
        let stream = Some(self.client.stream_ref(stream).await?);
        let request = v1::DeleteStreamRequest { stream, timeout_ms: self.request_timeout_ms(), stream_id };
        call_delete!(self.call_stream_service, delete_stream, request, Reason::StreamNotFound)
    }

    /// Permanently deletes the events before a cursor, in every region.
    ///
    /// # Errors
    /// [`SdkError`]. An older node that does not support this call causes [`SdkError::Foreign`].
    pub async fn trim_stream(&self, stream: &str, before: &Cursor) -> Result<(), SdkError> {
        let stream = Some(self.client.stream_ref(stream).await?);
        let request = v1::TrimStreamRequest { stream, before: before.to_bytes().into() };
        call!(self.call_stream_service, trim_stream, request).map(|_| ())
    }

    /// Lists the stream deletions that some node may not have applied yet, with any events that this region accepted
    /// for a stream after its deletion.
    ///
    /// # Errors
    /// [`SdkError`]. An older node that does not support this call causes [`SdkError::Foreign`].
    pub async fn list_deletions(&self) -> Result<Vec<v1::Deletion>, SdkError> {
        let tenant = self.client.tenant().await?.into();
        let request = v1::ListDeletionsRequest { tenant, ..Default::default() };
        all_rows!(self.call_stream_service.value, list_deletions, request, deletions)
    }

    /// Resolves the events that were accepted after their stream was deleted, by marking them as republished or
    /// discarded.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "resolve_deletion")]
    pub async fn settle_deletion(
        &self,
        stream: StreamId,
        strays: Vec<v1::StrayEvents>,
    ) -> Result<(), SdkError> {
        let tenant = self.client.tenant().await?.into();
        let request = v1::SettleDeletionRequest { tenant, stream_id: stream.0, strays };
        call!(self.call_stream_service, settle_deletion, request).map(|_| ())
    }

    /// Returns the cluster's regions and nodes, as seen by one node of this region.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn topology(&self) -> Result<v1::GetTopologyResponse, SdkError> {
        Ok(call!(self.call_cluster_service, get_topology, v1::GetTopologyRequest {})?.value)
    }

    /// Lists this region's shards and mirrors with their leaders, as seen by one node, and the progress of that node's
    /// replicas.
    ///
    /// # Errors
    /// [`SdkError`]. An older node that does not support this call causes [`SdkError::Foreign`].
    pub async fn list_shards(&self) -> Result<v1::ListShardsResponse, SdkError> {
        self.fetch_shards(v1::ListShardsRequest { durable: false }).await
    }

    /// Like [`Admin::list_shards`], but responds only once the reported progress of the node's replicas would survive a
    /// power failure.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails. An older node that cannot list shards causes [`SdkError::Foreign`].
    pub async fn list_durable_shards(&self) -> Result<v1::ListShardsResponse, SdkError> {
        self.fetch_shards(v1::ListShardsRequest { durable: true }).await
    }

    async fn fetch_shards(&self, request: v1::ListShardsRequest) -> Result<v1::ListShardsResponse, SdkError> {
        Ok(call!(self.call_cluster_service, list_shards, request)?.value)
    }

    /// Adds a node to the cluster, or updates the addresses of an existing node. The call is idempotent.
    ///
    /// Returns `false` if the node already existed, which includes a node added by an interrupted attempt of this call.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn add_node(&self, request: v1::AddNodeRequest) -> Result<bool, SdkError> {
        let request = v1::AddNodeRequest { timeout_ms: self.request_timeout_ms(), ..request };
        Ok(call!(self.call_cluster_service, add_node, request)?.value.added)
    }

    /// Moves all replicas and shard leaders off a node so that it can be removed. With `undo`, returns the node to
    /// service.
    ///
    /// Returns once the change is recorded, without waiting for the moves. The call is idempotent.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn drain_node(&self, node: NodeId, undo: bool) -> Result<(), SdkError> {
        let request = v1::DrainNodeRequest { node: node.0, undo };
        call!(self.call_cluster_service, drain_node, request).map(|_| ())
    }

    /// Permanently removes a drained or lost node from its region. The call is idempotent.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), SdkError> {
        let request = v1::RemoveNodeRequest { node: node.0 };
        call!(self.call_cluster_service, remove_node, request).map(|_| ())
    }

    /// Moves one replica of a shard to another node.
    ///
    /// Returns once the change is recorded. Repeating the call while the move is in progress is not an error.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn move_shard(&self, shard: ShardId, from: NodeId, target: NodeId) -> Result<(), SdkError> {
        let request = v1::MoveShardRequest {
            origin: Some(shard.origin.into()),
            number: u32::from(shard.no.0),
            from: from.0,
            to: target.0,
        };
        call!(self.call_cluster_service, move_shard, request).map(|_| ())
    }

    /// Sets the region's replication factor: the number of replicas of each shard and mirror. Returns once the change
    /// is recorded.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "replication_factor")]
    pub async fn set_replication(&self, replicas: u32) -> Result<(), SdkError> {
        let request = v1::SetReplicationRequest { replicas };
        call!(self.call_cluster_service, set_replication, request).map(|_| ())
    }

    /// Returns the state of automatic balancing in the region, and each node's load.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn balance(&self) -> Result<v1::GetBalanceResponse, SdkError> {
        let request = v1::GetBalanceRequest {};
        call!(self.call_cluster_service, get_balance, request).map(|outcome| outcome.value)
    }

    /// Pauses or resumes automatic balancing in the region. The call is idempotent.
    ///
    /// # Errors
    /// [`SdkError`] if the upgrade to release 0.4.0 is not finalised, or if the request fails.
    pub async fn set_balancing_paused(&self, paused: bool) -> Result<(), SdkError> {
        let request = v1::UpdateBalanceRequest { pause: paused, resume: !paused, unpin: false };
        call!(self.call_cluster_service, update_balance, request).map(|_| ())
    }

    /// Lets balancing move the region's shards that [`Admin::move_shard`] has pinned.
    ///
    /// # Errors
    /// [`SdkError`] if the upgrade to release 0.4.0 is not finalised, or if the request fails.
    pub async fn unpin_shards(&self) -> Result<(), SdkError> {
        let request = v1::UpdateBalanceRequest { pause: false, resume: false, unpin: true };
        call!(self.call_cluster_service, update_balance, request).map(|_| ())
    }

    /// Raises the cluster to the newest feature level, after which it cannot be downgraded. With `dry_run`, only checks
    /// that this is possible. The call is idempotent.
    ///
    /// # Errors
    /// [`SdkError`] if a node runs an older release or is unreachable, or if the request fails.
    pub async fn finalize_upgrade(&self, dry_run: bool) -> Result<v1::FinalizeUpgradeResponse, SdkError> {
        let request = v1::FinalizeUpgradeRequest { dry_run };
        call!(self.call_cluster_service, finalize_upgrade, request).map(|outcome| outcome.value)
    }

    /// Restores a region that lost a majority of its nodes. Returns the region's new incarnation.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn restore_region(&self, request: v1::RestoreRegionRequest) -> Result<u32, SdkError> {
        let request = v1::RestoreRegionRequest { timeout_ms: self.request_timeout_ms(), ..request };
        Ok(call!(self.call_cluster_service, restore_region, request)?.value.incarnation)
    }

    /// Starts to restore this region's shards that have lost their majority or are damaged, and returns them. The call
    /// is idempotent.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn restore_shards(
        &self,
        request: v1::RestoreShardsRequest,
    ) -> Result<Vec<v1::RestoredShard>, SdkError> {
        Ok(call!(self.call_cluster_service, restore_shards, request)?.value.shards)
    }

    /// Takes one step of repairing the mirrors that have diverged from this region.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn repair_mirrors(
        &self,
        request: v1::RepairMirrorsRequest,
    ) -> Result<v1::RepairMirrorsResponse, SdkError> {
        Ok(call!(self.call_cluster_with_timeout(REPAIR_CALL_TIMEOUT), repair_mirrors, request)?.value)
    }

    /// Returns the replication lag of this region's links.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    #[doc(alias = "replication_lag")]
    pub async fn lag(&self) -> Result<v1::GetLagResponse, SdkError> {
        Ok(call!(self.call_cluster_service, get_lag, v1::GetLagRequest {})?.value)
    }

    /// Returns the status of all regions and the links between them, with `history` of past samples (at most 24 hours).
    ///
    /// For an unreachable region, the response contains its last known status and the age of that status.
    ///
    /// # Errors
    /// [`SdkError`]. A node of release 0.1.0 does not support this call, and causes [`SdkError::Foreign`].
    #[doc(alias = "cluster_status")]
    pub async fn world(&self, history: Duration) -> Result<v1::GetWorldResponse, SdkError> {
        let request = v1::GetWorldRequest { history_ms: to_wire_millis(history) };
        Ok(call!(self.call_cluster_service, get_world, request)?.value)
    }

    /// Returns a node's version, disk usage, settings and metrics. Select the node with [`Admin::at`].
    ///
    /// # Errors
    /// See [`Admin::world`].
    pub async fn node(&self) -> Result<v1::GetNodeResponse, SdkError> {
        self.examine(v1::GetNodeRequest::default()).await
    }

    /// Like [`Admin::node`], but also returns the optional details and measurements that `request` selects.
    ///
    /// # Errors
    /// See [`Admin::world`].
    #[doc(alias = "inspect_node")]
    pub async fn examine(&self, request: v1::GetNodeRequest) -> Result<v1::GetNodeResponse, SdkError> {
        Ok(call!(self.call_cluster_service, get_node, request)?.value)
    }

    /// Lists the lanes of a stream, with the offsets that this region stores.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_lanes(&self, stream: &str) -> Result<Vec<LaneExtent>, SdkError> {
        self.fetch_lanes(stream, false).await
    }

    /// Lists the lanes of a stream that are on the responding node's own disk. Unlike [`Admin::list_lanes`], this also
    /// works in a region that must not store the stream. Choose the node with [`Admin::at`].
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn list_node_lanes(&self, stream: &str) -> Result<Vec<LaneExtent>, SdkError> {
        self.fetch_lanes(stream, true).await
    }

    /// Like [`Admin::list_node_lanes`], but also reports the stream's content in the node's group state.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn stream_data_on_node(&self, stream: &str) -> Result<v1::ListLanesResponse, SdkError> {
        let request = v1::ListLanesRequest {
            stream: Some(self.client.stream_ref(stream).await?),
            this_node_only: true,
        };
        Ok(call!(self.call_cluster_service, list_lanes, request)?.value)
    }

    async fn fetch_lanes(&self, stream: &str, this_node_only: bool) -> Result<Vec<LaneExtent>, SdkError> {
        let request =
            v1::ListLanesRequest { stream: Some(self.client.stream_ref(stream).await?), this_node_only };
        let response = call!(self.call_cluster_service, list_lanes, request)?;
        response.value.lanes.iter().map(parse_lane_extent).collect()
    }

    /// Reports how much of a stream this region retains and which events are about to be deleted. Pass `what_if` to
    /// preview the effect of a change without applying it.
    ///
    /// # Errors
    /// The same errors as [`Admin::trim_stream`].
    pub async fn retention(
        &self,
        stream: &str,
        what_if: Option<v1::get_retention_request::WhatIf>,
    ) -> Result<v1::GetRetentionResponse, SdkError> {
        let stream = Some(self.client.stream_ref(stream).await?);
        let request = v1::GetRetentionRequest { stream, what_if };
        Ok(call!(self.call_cluster_service, get_retention, request)?.value)
    }

    /// Lets this region's consumers skip the stalled transactions of a stream. The request's `stream` field is ignored.
    ///
    /// # Errors
    /// [`SdkError`], with [`Reason::VersionUnsupported`] if the node runs a release before 0.3.0.
    pub async fn skip_transactions(
        &self,
        stream: &str,
        request: v1::SkipTransactionsRequest,
    ) -> Result<v1::SkipTransactionsResponse, SdkError> {
        let stream = Some(self.client.stream_ref(stream).await?);
        let request = v1::SkipTransactionsRequest { stream, ..request };
        let response = call!(self.call_cluster_service, skip_transactions, request);
        Ok(response.map_err(|error| explain_unimplemented(error, "skip transactions"))?.value)
    }

    /// Lists the events that this region never received, for all streams that the principal can see.
    ///
    /// # Errors
    /// [`SdkError`]. An older node that does not support this call causes [`SdkError::Foreign`].
    pub async fn list_gaps(&self) -> Result<Vec<v1::RegionGap>, SdkError> {
        let tenant = self.client.tenant().await?.into();
        let request = v1::ListGapsRequest { tenant, ..Default::default() };
        all_rows!(self.call_cluster_service.value, list_gaps, request, gaps)
    }

    /// Computes the digest of a lane's frames whose first offset is in `[start, end)`, reading them from disk.
    ///
    /// For many ranges or a large one, use [`Admin::digests`], which reports progress.
    ///
    /// # Errors
    /// [`SdkError`] if the request fails.
    pub async fn digest(
        &self,
        stream: &str,
        lane: Lane,
        start: Offset,
        end: Offset,
    ) -> Result<RangeDigest, SdkError> {
        let request = v1::DigestLaneRequest {
            stream: Some(self.client.stream_ref(stream).await?),
            lane: Some(lane.into()),
            start: start.0,
            end: end.0,
        };
        parse_range_digest(
            &call!(self.call_cluster_with_timeout(DIGEST_CALL_TIMEOUT), digest_lane, request)?.value,
        )
    }

    /// The timeout to send in a request, so that the node replies with a reason before the client gives up.
    fn request_timeout_ms(&self) -> u64 {
        to_wire_millis(self.client.retry_for().min(self.client.options().attempt_timeout))
    }

    async fn call_stream_service<T, F>(
        &self,
        call: impl Fn(StreamServiceClient<Channel>) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.client.call(self.client.options().attempt_timeout, |channel| call(stream_client(channel))).await
    }

    pub(crate) async fn call_topology_service<T, F>(
        &self,
        call: impl Fn(TopologyServiceClient<Channel>) -> F,
    ) -> Result<T, SdkError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let timeout = self.client.options().attempt_timeout + TOPOLOGY_CALL_EXTRA_TIMEOUT;
        Ok(self.client.call(timeout, |channel| call(TopologyServiceClient::new(channel))).await?.value)
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Calls `ClusterService` with retries, on the target nodes if any are set.
    pub(crate) async fn call_cluster_service<T, F>(
        &self,
        call: impl Fn(ClusterClient) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        self.call_cluster_with_timeout(self.client.options().attempt_timeout, call).await
    }

    async fn call_cluster_with_timeout<T, F>(
        &self,
        attempt_timeout: Duration,
        call: impl Fn(ClusterClient) -> F,
    ) -> Result<CallOutcome<T>, SdkError>
    where
        F: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let Some(target) = &self.target_nodes else {
            return self.client.call(attempt_timeout, |channel| call(cluster_client(channel))).await;
        };
        self.client.call_with_node_index(attempt_timeout, |node| target.call(&self.client, node, &call)).await
    }
}

pub(crate) fn parse_range_digest(response: &v1::DigestLaneResponse) -> Result<RangeDigest, SdkError> {
    let blake3 = response.blake3.as_ref().try_into().map_err(|_| {
        SdkError::Protocol(format!("the digest has {} bytes, expected 32", response.blake3.len()))
    })?;
    Ok(RangeDigest {
        blake3,
        events: response.events,
        frames: response.frames,
        bytes: response.bytes,
        damaged: response.damaged_at.map(|offset| (Offset(offset), response.damage.clone())),
    })
}

pub(crate) fn require_field<T>(field: Option<T>, name: &str) -> Result<T, SdkError> {
    field.ok_or_else(|| SdkError::Protocol(format!("missing field {name}")))
}
