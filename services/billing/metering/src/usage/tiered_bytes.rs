//! Measures the bytes of a lane that are only in the region's bucket. An uploaded event counts as local storage until
//! it is evicted, so no byte is metered twice.

use std::ops::Range;

use meridian_metadata::catalog::TierLane;
use meridian_types::Offset;

/// Returns the tiered bytes before the `local` offsets, whose events take `local_bytes`. `measure` returns the bytes in a
/// part of those offsets.
pub(super) fn bytes_only_in_tier<E>(
    tier: &TierLane,
    local: Range<Offset>,
    local_bytes: u64,
    measure: impl FnOnce(Range<Offset>) -> Result<u64, E>,
) -> Result<u64, E> {
    let bytes_in_both = if local.start <= tier.start {
        tier.bytes
    } else if local.start >= tier.end {
        0
    } else if tier.end.0 - local.start.0 < local.end.0.saturating_sub(tier.end.0) {
        // Measuring scans the index, so take the shorter side.
        measure(local.start..tier.end)?
    } else {
        local_bytes.saturating_sub(measure(tier.end.min(local.end)..local.end)?)
    };
    Ok(tier.bytes.saturating_sub(bytes_in_both))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_retained_byte_is_either_local_or_tiered() {
        let bytes = |offsets: Range<u64>| offsets.map(|offset| offset * offset).sum::<u64>();
        let tier = TierLane { start: Offset(3), end: Offset(8), bytes: bytes(3..8), ..TierLane::default() };
        for (start, end) in (0..=8).flat_map(|start| (8..14).map(move |end| (start, end))) {
            let measure = |part: Range<Offset>| Ok::<_, ()>(bytes(part.start.0..part.end.0));
            let tiered = bytes_only_in_tier(&tier, Offset(start)..Offset(end), bytes(start..end), measure);
            assert_eq!(tiered, Ok(bytes(3..start)), "{start}..{end}");
        }
    }
}
