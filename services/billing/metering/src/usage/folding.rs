//! Reads lanes of the usage stream into books, a part at a time, at whichever node of the region has them.

use meridian_batch::{Limits, decode};
use meridian_ledger::{Booked, Books};
use meridian_types::{Lane, Offset, Origin};
use meridian_wire::{ApiError, Reason, v1};

use crate::usage::meter::UsageMeter;
use crate::usage::writing::{AGAIN, Metered, not_metered};
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::lane_read::{LaneBatch, damaged};
use meridian_reads::own_replicas::blocking;

/// So much of a lane is read at once.
const PART_BYTES: usize = 1 << 20;

/// Batches of a lane that follow each other, and the offsets of them that are wanted.
pub(super) struct LanePart {
    lane: Lane,
    batches: Vec<LaneBatch>,
    from: Offset,
    /// The offset after the last that is wanted.
    pub next: Offset,
    /// Where the lane ended when it was read.
    pub end: Offset,
}

impl LanePart {
    /// Gives each value to `apply`, for as long as that says true. Whether it always did. Takes a while.
    ///
    /// # Errors
    /// DAMAGED.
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
    /// The next part of a lane, before `until`; none: the region has no more of it.
    ///
    /// # Errors
    /// SHARD_UNREACHABLE, NOT_READY, DAMAGED.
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

    /// The books as they were at a cut, from the first frame on. `note` tells the watcher what each frame adds.
    ///
    /// # Errors
    /// NOT_METERED. NOT_READY: this region does not hold all of the cut yet. SHARD_UNREACHABLE, DAMAGED.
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
        // A region's incarnations are folded in their order.
        ends.sort_unstable();
        // The turn goes with the books: a caller that gives up leaves them to the thread that folds.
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

/// The error where books that were begun anew refuse a frame.
pub(super) fn out_of_order() -> ApiError {
    ApiError::new(Reason::Internal, "the ledger rejected usage frames that were in the correct order")
}
