//! The node's usage ledger, loaded on first use, kept up to date by one task and shared with callers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use meridian_ledger::Books;
use meridian_metadata::catalog::RegionRow;
use meridian_types::{Lane, Offset, RegionId};
use meridian_wire::{ApiError, Reason};
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::usage::bookkeeping::BooksPass;
use crate::usage::folding::out_of_order;
use crate::usage::meter::UsageMeter;
use crate::usage::writing::{AGAIN, Metered, not_metered};
use meridian_reads::own_replicas::blocking;

/// How long a caller waits for the ledger. Long enough to outlast an election.
const READ_WITHIN: Duration = Duration::from_secs(8);
/// How often the ledger is refreshed while a caller is waiting.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How often the ledger is refreshed without callers, so that the next caller has little to wait for.
const UNASKED_EVERY: Duration = Duration::from_secs(10);

impl UsageMeter {
    /// Runs `f` on a blocking thread once the ledger has all usage stored in this region and all billing facts in this
    /// node's catalog.
    ///
    /// # Errors
    /// NOT_METERED if metering is off. NOT_READY if the ledger does not catch up within `READ_TIMEOUT`. DAMAGED if the
    /// usage stream is damaged.
    pub(crate) async fn with_books<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Books) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.check_readable()?;
        let state = self.catalog().state();
        state.billing().metering().ok_or_else(not_metered)?;
        let (facts, deadline) = (state.billing().last_fact(), Instant::now() + READ_WITHIN);
        let mut why = "this node is still reading the usage stream".to_owned();
        while let Ok(pass) = tokio::time::timeout_at(deadline, self.read_books()).await {
            why = match pass.unread.into_values().next() {
                Some(error) if error.reason == Reason::Damaged => return Err(error),
                Some(error) => format!("cannot read the usage stream to its end ({})", error.message),
                None if pass.facts >= facts => return self.in_books(f).await,
                None => format!(
                    "region {} has written only {} of the {facts} billing changes to its usage stream. \
                     Check that a majority of the region's nodes is running and has free disk space",
                    self.me().region,
                    pass.facts
                ),
            };
            if self.is_draining() {
                return Err(self.not_ready());
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
        Err(ApiError::new(Reason::NotReady, format!("{why}; try again")).retry_after(AGAIN))
    }

    /// Runs `f` on the ledger without refreshing it.
    ///
    /// # Errors
    /// Fails if the node is stopping.
    pub(super) async fn in_books<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Books) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let books = self.bookkeeping().books.clone().read_owned().await;
        blocking(move || Ok(f(&books))).await
    }

    /// Waits for a pass over the usage stream that starts after this call. Concurrent callers share one pass.
    pub(super) async fn read_books(&self) -> BooksPass {
        let mut asked = 0;
        self.bookkeeping().asked.send_modify(|all| {
            *all += 1;
            asked = *all;
        });
        let mut passed = self.bookkeeping().passed.subscribe();
        // This cannot fail, because `self` owns the sender.
        let pass = passed.wait_for(|pass| pass.asked >= asked).await;
        pass.map(|pass| pass.clone()).unwrap_or_default()
    }

    /// Reads the usage stream into the ledger, starting at the first request. Never returns.
    pub(super) async fn keep_books(&self, metered: &Metered) {
        let bookkeeping = self.bookkeeping();
        let mut asks = bookkeeping.asked.subscribe();
        let _ = asks.wait_for(|asked| *asked > 0).await;
        loop {
            let asked = *asks.borrow_and_update();
            let unread = match self.read_regions(metered, &bookkeeping.books).await {
                Some(unread) => unread,
                None => self.begin_books_anew(metered).await,
            };
            let books = bookkeeping.books.read().await;
            let (facts, sealed) = (books.facts().through(), books.watermark(self.host().home().region));
            drop(books);
            bookkeeping.passed.send_replace(BooksPass { asked, facts, sealed, unread });
            let _ = tokio::time::timeout(UNASKED_EVERY, asks.changed()).await;
        }
    }

    /// Rebuilds the ledger after late frames from a past incarnation. The new ledger is built separately, so that
    /// callers never see a partial one.
    async fn begin_books_anew(&self, metered: &Metered) -> BTreeMap<RegionId, ApiError> {
        tracing::info!("received usage that predates a region's restore; rebuilding the ledger");
        let anew = Arc::default();
        let Some(unread) = self.read_regions(metered, &anew).await else {
            return [(self.host().home().region, out_of_order())].into();
        };
        if unread.is_empty() {
            let mut new = anew.write_owned().await;
            std::mem::swap(&mut *self.bookkeeping().books.write().await, &mut *new);
            // Freeing the old ledger is slow.
            tokio::task::spawn_blocking(move || drop(new));
        }
        // After a failure the next pass rebuilds again. Until then the old ledger is stale, so report the error for
        // every region.
        let failed = unread.values().next().cloned();
        let regions: Vec<RegionId> = self.catalog().state().regions().map(|region| region.id).collect();
        regions.into_iter().filter_map(|region| Some((region, failed.clone()?))).collect()
    }

    /// Reads all lanes to their ends and returns the errors by region. Returns `None` if the ledger must be rebuilt.
    async fn read_regions(
        &self,
        metered: &Metered,
        books: &Arc<RwLock<Books>>,
    ) -> Option<BTreeMap<RegionId, ApiError>> {
        let regions: Vec<_> = self.catalog().state().regions().cloned().collect();
        let mut unread = BTreeMap::new();
        for region in regions {
            match self.read_region(metered, &region, books).await {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => _ = unread.insert(region.id, error),
            }
        }
        Some(unread)
    }

    /// Reads the lanes of a region's incarnations in order. Returns `false` if the ledger must be rebuilt.
    async fn read_region(
        &self,
        metered: &Metered,
        region: &RegionRow,
        books: &Arc<RwLock<Books>>,
    ) -> Result<bool, ApiError> {
        for lane in region.origins().map(|origin| metered.lane(origin)) {
            self.check_in_reach(lane)?;
            let (mut next, mut until) = (books.read().await.next(lane.origin), Offset(u64::MAX));
            while let Some(part) = self.usage_part(lane, next, until).await? {
                // Frames written during this pass are left for the next one.
                (next, until) = (part.next, until.min(part.end));
                let mut books = books.clone().write_owned().await;
                let fold =
                    move || Ok(part.fold(|origin, offset, value| books.apply(origin, offset, value).is_ok()));
                if !blocking(fold).await?? {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Fails immediately if the lane has no reachable replica, so that the other lanes and the usage writer are not
    /// blocked.
    fn check_in_reach(&self, lane: Lane) -> Result<(), ApiError> {
        let Some(shard) = self.reads().shard_of(lane) else { return Ok(()) };
        let holders = self.region().holders(shard);
        if holders.here || !holders.others.is_empty() {
            Ok(())
        } else {
            Err(self.reads().shard_unreachable(shard))
        }
    }
}
