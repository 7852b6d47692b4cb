//! Supplies the bytes of a volume file to a scan, in small reads that yield to publishes.

use std::io;
use std::ops::Range;
use std::time::Instant;

use super::file_cache::VolumeFile;
use crate::aligned::{AlignedBuf, BLOCK_BYTES, round_up_to_block};
use crate::io_scheduler::{BackgroundStep, IoScheduler};

/// Maximum size of one read, for which a publish may have to wait.
const BYTES_PER_READ: usize = 256 * 1024;

/// A buffer that moves forward through a file.
pub(super) struct ScanWindow<'a> {
    file: &'a VolumeFile,
    file_len: usize,
    scheduler: &'a IoScheduler,
    buffer: AlignedBuf,
    buffer_start: usize,
    /// The start of the current step, which includes parsing, and the position in the file at that time.
    step_start: (Instant, usize),
}

impl<'a> ScanWindow<'a> {
    pub fn new(file: &'a VolumeFile, scheduler: &'a IoScheduler) -> Self {
        let (file_len, buffer) =
            (round_up_to_block(file.synced_len()) as usize, AlignedBuf::with_capacity(0));
        Self { file, file_len, scheduler, buffer, buffer_start: 0, step_start: (Instant::now(), 0) }
    }

    pub fn file_len(&self) -> usize {
        self.file_len
    }

    /// Returns the part of `range` that is in the file. With `reads_ahead`, a small read also buffers the following bytes.
    pub fn read(&mut self, range: Range<usize>, reads_ahead: bool) -> io::Result<&[u8]> {
        let (start, end) = (range.start.min(self.file_len), range.end.min(self.file_len));
        if start < self.buffer_start || end > self.buffer_start + self.buffer.len() {
            let read_end = if reads_ahead { end.max(start + BYTES_PER_READ) } else { end };
            self.fill(
                start - start % BLOCK_BYTES..read_end.next_multiple_of(BLOCK_BYTES).min(self.file_len),
            )?;
        }
        Ok(&self.buffer.bytes()[start - self.buffer_start..end - self.buffer_start])
    }

    /// Moves the buffer to whole blocks, and reads those that it does not have yet.
    fn fill(&mut self, blocks: Range<usize>) -> io::Result<()> {
        let old_len = self.buffer.len();
        let first_kept =
            blocks.start.checked_sub(self.buffer_start).map_or(old_len, |skip| skip.min(old_len));
        self.buffer.bytes_mut().copy_within(first_kept.., 0);
        self.buffer.set_len(blocks.len());
        self.buffer_start = blocks.start;
        let mut position = blocks.start + old_len - first_kept;
        for chunk in self.buffer.bytes_mut()[old_len - first_kept..].chunks_mut(BYTES_PER_READ) {
            self.file.read_at_uncached(chunk, position as u64)?;
            position += chunk.len();
            let step = BackgroundStep::MustKeepUp(position.saturating_sub(self.step_start.1) as u64);
            self.scheduler.sleep_after(step, self.step_start.0);
            self.step_start = (Instant::now(), position);
        }
        Ok(())
    }
}
