//! Reads the whole volume periodically, to find damage while other nodes still have intact copies.
//!
//! The scrubber only marks files as damaged. [`crate::FileRetirer`] then finds and quarantines the affected frames.

use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use meridian_storage::index::{IndexError, MetadataRowKind};
use meridian_storage::volume::{FileGroup, FileScrub, ScrubError};
use meridian_storage::{BackgroundStep, WriterHandle, lower_thread_priority};
use meridian_types::{Clock, Timestamp};
use tokio::sync::oneshot;

use crate::host::ShardHost;
use crate::quarantine::ScrubStatus;

const TRANSIENT_ERROR_RETRY_DELAY: Duration = Duration::from_secs(10);
/// An idle node does not flush its index, so the scrubber does after this many files.
const FILES_PER_INDEX_FLUSH: usize = 16;
const PROGRESS_ROW_NAME: &[u8] = b"progress";

#[derive(Clone, Copy, Debug)]
pub struct ScrubConfig {
    /// Maximum read rate. 0 turns scrubbing off.
    pub max_bytes_per_second: u64,
    /// Time from the start of one pass to the start of the next.
    pub interval: Duration,
}

/// The scrubber's position, stored in the index as four big-endian numbers. A rebuilt index starts a new pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ScrubProgress {
    pass_started_at: Timestamp,
    last_completed_at: Option<Timestamp>,
    /// The pass is complete once this is past `last_file`.
    next_file: u64,
    last_file: u64,
}

impl ScrubProgress {
    fn encode(self) -> Vec<u8> {
        let completed_at = self.last_completed_at.map_or(0, |time| time.0);
        [self.pass_started_at.0, completed_at, self.next_file, self.last_file].map(u64::to_be_bytes).concat()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let number =
            |index: usize| bytes.get(index * 8..)?.first_chunk::<8>().copied().map(u64::from_be_bytes);
        Some(Self {
            pass_started_at: Timestamp(number(0)?),
            last_completed_at: number(1).filter(|time| *time > 0).map(Timestamp),
            next_file: number(2)?,
            last_file: number(3)?,
        })
    }
}

/// The background task that scrubs a node's volume.
pub struct Scrubber {
    pub config: ScrubConfig,
    pub host: Arc<ShardHost>,
    pub writer: WriterHandle,
    pub clock: Arc<dyn Clock>,
}

impl Scrubber {
    /// Runs until the node stops, unless scrubbing is off.
    ///
    /// # Errors
    /// Fails if the index cannot be read or written.
    pub async fn run(self) -> Result<(), IndexError> {
        if self.config.max_bytes_per_second == 0 {
            return Ok(());
        }
        let reader = self.host.reader();
        let start_pass = |last_completed_at: Option<Timestamp>| ScrubProgress {
            pass_started_at: self.clock.now(),
            last_completed_at,
            next_file: 0,
            last_file: reader.volume().write_position().0,
        };
        let saved = reader.index().metadata_row(MetadataRowKind::Scrub, PROGRESS_ROW_NAME)?;
        let mut progress =
            saved.as_deref().and_then(ScrubProgress::decode).unwrap_or_else(|| start_pass(None));
        loop {
            self.save(progress)?;
            if progress.next_file > progress.last_file {
                let elapsed =
                    Duration::from_millis(self.clock.now().0.saturating_sub(progress.pass_started_at.0));
                tokio::time::sleep(self.config.interval.saturating_sub(elapsed)).await;
                progress = start_pass(progress.last_completed_at);
            }
            let Some(mut groups) = file_groups(&self.writer).await else { return Ok(()) };
            groups.retain(|group| {
                *group.files.end() >= progress.next_file && group.first_file() <= progress.last_file
            });
            for (index, group) in groups.iter().enumerate() {
                progress.next_file = group.first_file();
                self.save(progress)?;
                if (index + 1).is_multiple_of(FILES_PER_INDEX_FLUSH) {
                    self.host.flush_index().await;
                }
                self.scrub(group).await?;
            }
            (progress.next_file, progress.last_completed_at) =
                (progress.last_file + 1, Some(self.clock.now()));
        }
    }

    fn save(&self, progress: ScrubProgress) -> Result<(), IndexError> {
        let reader = self.host.reader();
        reader.index().put_metadata_row(MetadataRowKind::Scrub, PROGRESS_ROW_NAME, &progress.encode())?;
        reader.quarantine().set_scrub_status(ScrubStatus {
            has_completed_pass: progress.last_completed_at.is_some(),
            since: progress.last_completed_at.unwrap_or(progress.pass_started_at),
            interval: self.config.interval,
        });
        Ok(())
    }

    async fn scrub(&self, group: &FileGroup) -> Result<(), IndexError> {
        let file = group.first_file();
        let error = loop {
            let (result_tx, result_rx) = oneshot::channel();
            let (reader, config, group) = (self.host.reader(), self.config, group.clone());
            let (volume, quarantine) = (reader.volume().clone(), reader.quarantine().clone());
            // A new thread is needed, because a lowered priority cannot be raised again. If it cannot be started, the
            // dropped sender causes a retry.
            let _ = thread::Builder::new().name("volume-scrub".into()).spawn(move || {
                lower_thread_priority();
                let result = FileScrub::new(&volume, &group).and_then(|mut scrub| {
                    while !result_tx.is_closed() {
                        let start = Instant::now();
                        let Some(bytes) = scrub.step()? else { break };
                        quarantine.add_scrubbed_bytes(bytes);
                        let pause =
                            Duration::from_secs_f64(bytes as f64 / config.max_bytes_per_second as f64);
                        thread::sleep(
                            pause.max(volume.scheduler().pause_after(BackgroundStep::CanWait, start)),
                        );
                    }
                    Ok(())
                });
                let _ = result_tx.send(result);
            });
            let result: Option<Result<(), ScrubError>> = result_rx.await.ok();
            match result {
                Some(Ok(())) => return Ok(()),
                Some(Err(error)) if !error.is_transient() => break error,
                _ => tokio::time::sleep(TRANSIENT_ERROR_RETRY_DELAY).await,
            }
        };
        // Compaction may have released the file since the pass began.
        if file_groups(&self.writer)
            .await
            .is_some_and(|groups| groups.iter().any(|group| group.files.contains(&file)))
        {
            tracing::error!(file, %error, "the scrub found a damaged volume file; repairing and replacing it");
            let reader = self.host.reader();
            reader.quarantine().add_damaged_file(reader.index(), file)?;
        }
        Ok(())
    }
}

/// Returns the volume's files, or `None` if the node is stopping.
pub(crate) async fn file_groups(writer: &WriterHandle) -> Option<Vec<FileGroup>> {
    let writer = writer.clone();
    tokio::task::spawn_blocking(move || writer.file_groups()).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_encoding_is_stable() {
        let progress = ScrubProgress {
            pass_started_at: Timestamp(1),
            last_completed_at: Some(Timestamp(2)),
            next_file: 3,
            last_file: 4,
        };
        let bytes = [1_u8, 2, 3, 4].map(|number| [0, 0, 0, 0, 0, 0, 0, number]).concat();
        assert_eq!((ScrubProgress::decode(&bytes), progress.encode()), (Some(progress), bytes));
    }
}
