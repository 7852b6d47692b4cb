//! Settles the files of a process's volume in the same order as the production retention thread, but one step at a
//! time.

use meridian_storage::index::{Index, Settled};
use meridian_storage::settling::{SettleError, Settling, Step};
use meridian_storage::{Entry, Place, Volume};
use meridian_types::ShardId;

/// Maximum bytes written in one step.
const STEP_BYTES: usize = 6_000;

/// Moves live frames out of files, so that the files can be released.
#[derive(Debug, Default)]
pub struct Settler {
    /// Files to settle in this pass.
    pub due: Vec<u64>,
    /// The file being settled.
    settling: Option<(u64, Settling)>,
    /// The current step, which is written to the volume and then recorded in the index.
    step: Option<Step>,
    /// Files that are settled but not yet released, each with its last round.
    pub empty: Vec<(u64, u64)>,
}

impl Settler {
    /// Returns the next entries to write, or `None` if nothing is left to settle.
    ///
    /// # Errors
    /// A file cannot be settled. It is left unchanged.
    pub fn next(
        &mut self,
        index: &Index,
        volume: &Volume,
    ) -> Result<Option<(ShardId, Vec<Entry>)>, SettleError> {
        let reader = volume.reader();
        loop {
            if let Some((file, mut settling)) = self.settling.take() {
                if let Some(mut step) = settling.next(&reader, STEP_BYTES)? {
                    let next = (step.shard, std::mem::take(&mut step.entries));
                    (self.settling, self.step) = (Some((file, settling)), Some(step));
                    return Ok(Some(next));
                }
                self.empty.push((file, settling.last_round()));
            }
            let Some(file) = self.due.pop() else { return Ok(None) };
            if let Ok(Some(scanned)) = reader.scan(file) {
                self.settling =
                    Settling::of(&scanned, &volume.ends(), index, &reader)?.map(|settling| (file, settling));
            }
        }
    }

    /// Completes the current step, whose entries were synced at `locations`, and returns the update for the index.
    pub fn written(&mut self, places: &[Option<Place>]) -> Option<Settled> {
        Some(self.step.take()?.settled(places))
    }
}
