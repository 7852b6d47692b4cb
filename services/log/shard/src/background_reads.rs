//! Lets asynchronous jobs that read a backlog yield to publishes, through the volume's
//! [`IoScheduler`](meridian_storage::IoScheduler).

use std::time::Instant;

use meridian_storage::BackgroundStep;

use crate::LogReader;

/// A smaller read has reached the end of its backlog, and a pause would only add lag.
const MIN_BACKLOG_READ_BYTES: usize = 64 * 1024;

impl LogReader {
    /// Waits for the job's next turn, after it has processed `bytes` since `started_at`. Returns whether it had to wait.
    pub async fn yield_after_read(&self, bytes: usize, started_at: Instant) -> bool {
        if bytes < MIN_BACKLOG_READ_BYTES {
            return false;
        }
        let pause =
            self.volume().scheduler().pause_after(BackgroundStep::MustKeepUp(bytes as u64), started_at);
        if !pause.is_zero() {
            tokio::time::sleep(pause).await;
        }
        !pause.is_zero()
    }
}
