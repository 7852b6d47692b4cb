//! Corrects usage that was already sent when a region is restored.
//!
//! Frames of a past incarnation may arrive after those of the next one were sent, which changes the ledger. Sent
//! records stay as they are, and the difference is sent as daily adjustments.

use std::collections::BTreeMap;

use meridian_ledger::AdjustmentReason;
use meridian_rating::{Day, Meter};
use meridian_types::TenantId;

use crate::error::SinkError;
use crate::fold::fold_to;
use crate::position::{Mending, Position};
use crate::record::Used;
use crate::source::{Held, Source};

/// Computes the adjustments. The result depends only on the position and the repair, so an interrupted run can resume
/// with the rest.
pub(crate) async fn adjustments(
    source: &impl Source,
    held: &Held,
    position: &Position,
    Mending { origin, until, .. }: Mending,
) -> Result<Vec<Used>, SinkError> {
    let lanes = position.lanes().iter().filter(|lane| lane.origin.region == origin.region);
    let sent: BTreeMap<_, _> =
        lanes.map(|lane| (lane.origin, lane.next.min(held.end(lane.origin)))).collect();
    let mut whole = sent.clone();
    whole.insert(origin, until);
    let mut differences: BTreeMap<(Day, TenantId, Meter), i128> = BTreeMap::new();
    for (ends, sign) in [(sent, -1), (whole, 1)] {
        let mut note = |booked| {
            if let Some(used) = Used::of(booked) {
                let sum = differences.entry((Day::of(used.from), used.tenant, used.meter)).or_default();
                *sum = sum.saturating_add(used.quantity.saturating_mul(sign));
            }
        };
        fold_to(source, held, &ends, &mut note).await?;
    }
    let changed = differences.into_iter().filter(|(_, quantity)| *quantity != 0);
    let used = changed.map(|((day, tenant, meter), quantity)| Used {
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
