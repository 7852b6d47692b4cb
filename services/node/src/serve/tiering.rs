//! Connects a node to its region's bucket.
//!
//! An unusable key file prevents the node from starting. An unusable bucket does not: the tiering task reports it.

use meridian_bucket::{Bucket, RequestOutcome};
use meridian_reads::tier::access::TierAccess;
use meridian_tiering::TieringSettings;
use meridian_transport::metrics::Metrics;
use meridian_transport::metrics::labels::{OperationLabel, OperationReasonLabel};

use super::Node;
use crate::config::NodeConfig;

/// Returns `None` if the node has no bucket.
pub(super) fn open_tier(node: &Node) -> Option<TierAccess> {
    let metrics = node.metrics.clone();
    let bucket = Bucket::open(&node.config.bucket_config()?)
        .with_observer(move |outcome| count_bucket_request(&metrics, outcome));
    Some(TierAccess::new(bucket, node.master_keys.clone()?, node.config.tiering.cache_bytes.get()))
}

pub(super) fn tiering_settings(config: &NodeConfig) -> TieringSettings {
    TieringSettings {
        segment_bytes: config.tiering.segment_bytes.get(),
        upload_within: config.tiering.upload_within.get(),
        round_interval: config.storage.retention_check_every.get(),
        erase_within: config.storage.dropped_leaves_within.get(),
    }
}

fn count_bucket_request(metrics: &Metrics, outcome: &RequestOutcome) {
    let operation = outcome.operation;
    metrics.tier_requests.get_or_create(&OperationLabel { operation }).inc();
    metrics.tier_transferred_bytes.get_or_create(&OperationLabel { operation }).inc_by(outcome.bytes);
    if let Some(kind) = outcome.error {
        metrics
            .tier_request_errors
            .get_or_create(&OperationReasonLabel { operation, reason: kind.name() })
            .inc();
    }
}
