//! Implements GetNode: a node's identity, disk usage, configuration, metrics and production-readiness data.

use meridian_metadata::catalog::MAX_FEATURE_LEVEL;
use meridian_wire::{ApiError, Reason, v1};

use crate::admin::Admin;
use meridian_reads::node_report::node_usage;

/// Describes this node.
///
/// # Errors
/// NOT_READY if the node is not in its catalog yet.
pub(crate) async fn describe_node(
    admin: &Admin,
    request: &v1::GetNodeRequest,
) -> Result<v1::GetNodeResponse, ApiError> {
    let asked_at_ms = admin.clock().now().0;
    let node_id = admin.local_node().node;
    let node = admin.nodes_to_wire().into_iter().find(|row| row.id == node_id.0);
    let node = node.ok_or_else(|| {
        ApiError::new(Reason::NotReady, format!("node {node_id} is not in the catalog yet; try again"))
    })?;
    let node_info = admin.node_info();
    let node_condition = node_info.production_readiness_info(request.measure).await;
    let quarantined_frames: u64 =
        admin.shard_host().all_shards().iter().map(|shard| shard.damaged_and_repaired_counts().0).sum();
    let metrics = node_info.metrics().await;
    let quarantine = admin.shard_host().reader().quarantine().clone();
    Ok(v1::GetNodeResponse {
        node: Some(node),
        usage: node_usage(admin.reads()),
        configuration: node_info.effective_config_toml(),
        metrics,
        log: node_info.recent_warnings(usize::try_from(request.log_lines).unwrap_or(usize::MAX)),
        condition: Some(v1::NodeCondition {
            asked_at_ms,
            max_feature_level: MAX_FEATURE_LEVEL,
            quarantined_frames,
            scrub: quarantine.scrub_status().map(|status| v1::ScrubStatus {
                completed: status.has_completed_pass,
                age_ms: asked_at_ms.saturating_sub(status.since.0),
                interval_ms: u64::try_from(status.interval.as_millis()).unwrap_or(u64::MAX),
            }),
            damaged_files: quarantine.damaged_file_count(),
            bucket_fault: admin.reads().tier().and_then(|tier| tier.fault()).unwrap_or_default(),
            // Read the clock last, just before the response is sent.
            answered_at_ms: admin.clock().now().0,
            ..node_condition
        }),
    })
}
