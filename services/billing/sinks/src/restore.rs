//! Corrects already exported usage after a region is restored.
//!
//! Usage frames from before the restore may arrive after later frames were exported, which changes the ledger's totals.
//! Exported records are left unchanged, and the difference is sent as daily adjustments.

use std::collections::BTreeMap;

use meridian_ledger::AdjustmentReason;
use meridian_rating::{Day, Meter};
use meridian_types::TenantId;

use crate::error::SinkError;
use crate::ledger::build_ledger_up_to;
use crate::position::{AdjustmentExportProgress, ExportPosition};
use crate::record::UsageEntry;
use crate::source::{UsageStreamInfo, UsageStreamSource};

/// Computes the daily usage adjustments caused by frames that arrived late after a region restore. The result depends
/// only on the arguments, so an interrupted run can recompute it and send the remaining adjustments.
pub(crate) async fn compute_adjustments_after_restore(
    source: &impl UsageStreamSource,
    extent: &UsageStreamInfo,
    position: &ExportPosition,
    AdjustmentExportProgress { origin, end_offset, .. }: AdjustmentExportProgress,
) -> Result<Vec<UsageEntry>, SinkError> {
    let lanes = position.lanes().iter().filter(|lane| lane.origin.region == origin.region);
    let exported_end_offsets: BTreeMap<_, _> =
        lanes.map(|lane| (lane.origin, lane.next_offset.min(extent.lane_end(lane.origin)))).collect();
    let mut repaired_end_offsets = exported_end_offsets.clone();
    repaired_end_offsets.insert(origin, end_offset);
    let mut differences: BTreeMap<(Day, TenantId, Meter), i128> = BTreeMap::new();
    for (lane_ends, sign) in [(exported_end_offsets, -1), (repaired_end_offsets, 1)] {
        let mut add_to_differences = |event| {
            if let Some(usage) = UsageEntry::from_event(event) {
                let net_difference =
                    differences.entry((Day::of(usage.window_start), usage.tenant, usage.meter)).or_default();
                *net_difference = net_difference.saturating_add(usage.quantity.saturating_mul(sign));
            }
        };
        build_ledger_up_to(source, extent, &lane_ends, &mut add_to_differences).await?;
    }
    let nonzero_differences = differences.into_iter().filter(|(_, quantity)| *quantity != 0);
    let usage = nonzero_differences.map(|((day, tenant, meter), quantity)| UsageEntry {
        id: format!("restore-{origin}-{end_offset}-{day}-{tenant}-{meter}"),
        region: origin.region,
        tenant,
        meter,
        window_start: day.start(),
        window_end: None,
        quantity,
        adjustment_reason: Some(AdjustmentReason::AfterRestore.to_string()),
    });
    Ok(usage.collect())
}
