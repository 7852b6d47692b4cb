//! Corrects usage that was already sent when a region is restored.
//!
//! Frames of a past incarnation may arrive after those of the next one were sent, which changes the ledger. Sent
//! records stay as they are, and the difference is sent as daily adjustments.

use std::collections::BTreeMap;

use meridian_ledger::AdjustmentReason;
use meridian_rating::{Day, Meter};
use meridian_types::TenantId;

use crate::error::SinkError;
use crate::ledger::build_ledger_to;
use crate::position::{Position, RestoreRepair};
use crate::record::UsageEntry;
use crate::source::{Source, StreamExtent};

/// Computes the daily usage adjustments caused by frames that arrived late after a region restore. The result depends
/// only on the arguments, so an interrupted run can recompute it and send the remaining adjustments.
pub(crate) async fn adjustments(
    source: &impl Source,
    extent: &StreamExtent,
    position: &Position,
    RestoreRepair { origin, until, .. }: RestoreRepair,
) -> Result<Vec<UsageEntry>, SinkError> {
    let lanes = position.lanes().iter().filter(|lane| lane.origin.region == origin.region);
    let sent: BTreeMap<_, _> =
        lanes.map(|lane| (lane.origin, lane.next.min(extent.end(lane.origin)))).collect();
    let mut complete = sent.clone();
    complete.insert(origin, until);
    let mut differences: BTreeMap<(Day, TenantId, Meter), i128> = BTreeMap::new();
    for (ends, sign) in [(sent, -1), (complete, 1)] {
        let mut accumulate = |event| {
            if let Some(used) = UsageEntry::from_event(event) {
                let sum = differences.entry((Day::of(used.from), used.tenant, used.meter)).or_default();
                *sum = sum.saturating_add(used.quantity.saturating_mul(sign));
            }
        };
        build_ledger_to(source, extent, &ends, &mut accumulate).await?;
    }
    let changed = differences.into_iter().filter(|(_, quantity)| *quantity != 0);
    let used = changed.map(|((day, tenant, meter), quantity)| UsageEntry {
        id: format!("restore-{origin}-{until}-{day}-{tenant}-{meter}"),
        region: origin.region,
        tenant,
        meter,
        from: day.start(),
        until: None,
        quantity,
        reason: Some(AdjustmentReason::AfterRestore.to_string()),
    });
    Ok(used.collect())
}
