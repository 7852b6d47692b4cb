//! Verifies that every region stores the same bytes for a stream.
//!
//! Each region reads its data from disk and returns digests. [`verify()`] compares the digests and end offsets, so no
//! events are transferred. A digest verifies only the offsets that the region actually read.

mod check;
#[cfg(test)]
mod check_tests;
mod remote;

pub use check::{Progress, verify, verify_telling};
pub use meridian_wire::verify_report::{
    CopyReport, CopyStatus, LaneReport, RegionReport, RegionStatus, Report,
};
pub use remote::RemoteCopy;

use meridian_types::{Lane, Offset};

use crate::digests::collect_digests_in_order;
use crate::{Digested, LaneExtent, LaneRange, RangeDigest};

/// An error reading a stream's data in one region.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// No node of the region is reachable.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// A node rejected the request.
    #[error("refused: {0}")]
    Refused(String),
    /// The stored data is corrupt.
    #[error("damaged: {0}")]
    Damaged(String),
}

/// Access to one stream's data in one region.
#[doc(alias = "ReplicaReader")]
pub trait Copies {
    /// Returns the region's name.
    fn region(&self) -> &str;
    /// Lists the lanes that the region stores.
    fn lanes(&self) -> impl Future<Output = Result<Vec<LaneExtent>, ReadError>>;
    /// Computes the digest of the frames whose first offset is in `[start, end)`, reading them from disk.
    fn digest(
        &self,
        lane: Lane,
        start: Offset,
        end: Offset,
    ) -> impl Future<Output = Result<RangeDigest, ReadError>>;
    /// Computes the digests of several ranges, in order. Calls `on_progress` to report progress.
    fn digests(
        &self,
        ranges: &[LaneRange],
        on_progress: &(dyn Fn(Digested) + Sync),
    ) -> impl Future<Output = Vec<Result<RangeDigest, ReadError>>> {
        collect_digests_in_order(
            ranges.iter().copied().map(|range| self.digest(range.lane, range.start, range.end)),
            on_progress,
        )
    }
}
