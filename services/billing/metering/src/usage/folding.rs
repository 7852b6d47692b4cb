//! Reads lanes of the usage stream into a ledger in chunks, from any node of the region that has them.

use meridian_batch::{Limits, decode};
use meridian_ledger::{Booked, Books};
use meridian_types::{Lane, Offset, Origin};
use meridian_wire::{ApiError, Reason, v1};

use crate::usage::meter::UsageMeter;
use crate::usage::writing::{AGAIN, Metered, not_metered};
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::lane_read::{LaneBatch, damaged};
use meridian_reads::own_replicas::blocking;

/// Bytes read from a lane at a time.
const PART_BYTES: usize = 1 << 20;

/// Consecutive batches of a lane, and the range of their offsets to apply.
pub(super) struct LanePart {
    lane: Lane,
    batches: Vec<LaneBatch>,
    from: Offset,
    /// The offset after the last one to apply.
    pub next: Offset,
    /// The lane's end offset at the time of the read.
    pub end: Offset,
}

impl LanePart {
    /// Passes each value to `apply` until it returns `false`. Returns whether all values were accepted. May be slow.
    ///
    /// # Errors
    /// DAMAGED if a batch cannot be decoded.
    pub fn fold(self, mut apply: impl FnMut(Origin, Offset, &[u8]) -> bool) -> Result<bool, ApiError> {
        for LaneBatch { base, batch, .. } in self.batches {
            let records = decode(batch, &Limits::STORED).map_err(|error| damaged(self.lane, base, &error))?;
            for (offset, record) in (base.0..).map(Offset).zip(records) {
                let value = record.event.value.unwrap_or_default();
                if (self.from..self.next).contains(&offset) && !apply(self.lane.origin, offset, &value) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl UsageMeter {
    /// Reads the next chunk of a lane before `until`. Returns `None` if the region has no more.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, NOT_READY, or DAMAGED if frames are unreadable or missing.
    pub(super) async fn usage_part(
        &self,
        lane: Lane,
        from: Offset,
        until: Offset,
    ) -> Result<Option<LanePart>, ApiError> {
        if from >= until {
            return Ok(None);
        }
        let (batches, end) = read_anywhere(self.reads(), lane, from, PART_BYTES).await?;
        let mut next = from;
        for batch in &batches {
            if batch.base > next {
                let message = format!(
                    "cannot compute invoices: this region is missing usage frames {next} to {} from \
                     origin {}; send the request to another region",
                    batch.base.0 - 1,
                    self.catalog().state().origin_name(lane.origin)
                );
                return Err(ApiError::new(Reason::Damaged, message));
            }
            next = batch.next();
        }
        Ok((next > from).then(|| LanePart { lane, batches, from, next: next.min(until), end }))
    }

    /// Rebuilds the ledger from the first frame up to `cut`. `observe` is called with each entry that a frame adds.
    ///
    /// # Errors
    /// NOT_READY if this region does not have the whole cut yet. Also NOT_METERED, SHARD_UNREACHABLE and DAMAGED.
    pub(crate) async fn fold_anew<W: Send + 'static>(
        &self,
        cut: v1::UsageCut,
        watcher: W,
        note: fn(&mut W, Booked),
    ) -> Result<(Books, W), ApiError> {
        self.check_readable()?;
        let metered = Metered::of(&self.catalog().state()).ok_or_else(not_metered)?;
        let mut ends = Vec::new();
        for lane in &cut.lanes {
            ends.push((meridian_wire::origin(lane.origin.as_ref())?, Offset(lane.end)));
        }
        // A region's incarnations must be applied in order.
        ends.sort_unstable();
        // The lock moves with the ledger, so that it stays held by the blocking thread if the caller is cancelled.
        let turn = self.bookkeeping().folding_anew.clone().lock_owned().await;
        let mut folded = (Books::default(), watcher, turn);
        for (origin, end) in ends {
            let mut next = Offset::ZERO;
            while let Some(part) = self.usage_part(metered.lane(origin), next, end).await? {
                next = part.next;
                let fold = move || {
                    let (books, watcher, _) = &mut folded;
                    let applied = part.fold(|origin, offset, value| {
                        books
                            .apply_watched(origin, offset, value, &mut |booked| note(watcher, booked))
                            .is_ok()
                    });
                    Ok(applied.map(|is_in_order| is_in_order.then_some(folded)))
                };
                folded = blocking(fold).await??.ok_or_else(out_of_order)?;
            }
            if next < end {
                return Err(self.short_of_cut(origin, next, end));
            }
        }
        Ok((folded.0, folded.1))
    }

    fn short_of_cut(&self, origin: Origin, held: Offset, wanted: Offset) -> ApiError {
        let message = format!(
            "cannot compute the invoice yet: it needs {wanted} usage frames from origin {}, but region \
             {} has only {held}. Try again, or send the request to the region that sealed the invoice",
            self.catalog().state().origin_name(origin),
            self.me().region
        );
        ApiError::new(Reason::NotReady, message).retry_after(AGAIN)
    }
}

/// Builds the error for a frame that a freshly built ledger rejects.
pub(super) fn out_of_order() -> ApiError {
    ApiError::new(Reason::Internal, "the ledger rejected usage frames that were in the correct order")
}
