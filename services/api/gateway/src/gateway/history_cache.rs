//! Runs the scans for the superseded events of converted streams in the background, and caches their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_reads::peers::PeerError;
use meridian_reads::reads::ReadRouter;
use meridian_types::home::StreamHome;
use meridian_types::{Lane, Offset};
use parking_lot::Mutex;
use roaring::RoaringTreemap;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep};

use super::history_scan::find_superseded;

const MAX_CONCURRENT_SCANS: usize = 2;
const SCAN_RETRY_DELAY: Duration = Duration::from_secs(1);
const SCAN_IDLE_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Holds `None` during the scan. The channel closes without offsets if the scan fails.
type ScanReceiver = watch::Receiver<Option<Arc<RoaringTreemap>>>;

pub(crate) struct RegionalHistoryCache {
    /// The superseded offsets before each lane's regional end, with the time of their last use.
    scans: Mutex<BTreeMap<(Lane, Offset), (Instant, ScanReceiver)>>,
    scan_permits: Arc<Semaphore>,
    /// When a skip of each lane's deleted events was last logged.
    pub expiry_logged_at: Mutex<BTreeMap<Lane, Instant>>,
}

impl Default for RegionalHistoryCache {
    fn default() -> Self {
        let scan_permits = Arc::new(Semaphore::new(MAX_CONCURRENT_SCANS));
        Self { scans: Mutex::default(), scan_permits, expiry_logged_at: Mutex::default() }
    }
}

impl RegionalHistoryCache {
    pub fn get_or_start_scan(
        &self,
        reads: &ReadRouter,
        history: Arc<StreamHome>,
        lane: Lane,
    ) -> ScanReceiver {
        let key = (lane, history.regional_end(lane.partition, lane.origin));
        let mut scans = self.scans.lock();
        if let Some((used_at, receiver)) = scans.get_mut(&key)
            && (receiver.has_changed().is_ok() || receiver.borrow().is_some())
        {
            *used_at = Instant::now();
            return receiver.clone();
        }
        scans.retain(|_, (used_at, _)| used_at.elapsed() < SCAN_IDLE_TIMEOUT);
        let (sender, receiver) = watch::channel(None);
        scans.insert(key, (Instant::now(), receiver.clone()));
        let (reads, permits) = (reads.clone(), Arc::clone(&self.scan_permits));
        tokio::spawn(async move {
            let permit = permits.acquire().await;
            let result = tokio::select! {
                biased;
                () = reads.wait_until_draining() => return,
                result = Box::pin(find_superseded(&reads, &history, lane)) => result,
            };
            drop((permit, reads));
            match result {
                Ok(offsets) => {
                    sender.send_replace(Some(Arc::new(offsets)));
                    return;
                }
                Err(PeerError::Unreachable(reason)) => {
                    tracing::debug!(%lane, reason, "a converted stream's history is waiting for other lanes");
                }
                Err(PeerError::Rejected(error)) => {
                    tracing::warn!(%lane, %error, "cannot deliver a converted stream's history, because a lane is unreadable");
                }
            }
            sleep(SCAN_RETRY_DELAY).await;
        });
        receiver
    }
}
