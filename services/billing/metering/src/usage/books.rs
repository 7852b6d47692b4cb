//! The books of a node: read from its first need on, kept up by one task, and lent to whoever asks.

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

/// How long a caller waits for the books: an election is over by then.
const READ_WITHIN: Duration = Duration::from_secs(8);
/// How often they are read on for a caller that waits for something.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// How often they are where nobody asks, so that the next caller has little to wait for.
const UNASKED_EVERY: Duration = Duration::from_secs(10);

impl UsageMeter {
    /// Runs `f`, beside the runtime, on books that have all that the region holds, and all facts that this node's catalog knows.
    ///
    /// # Errors
    /// NOT_METERED. NOT_READY: they are not so far within some seconds. DAMAGED.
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

    /// Runs `f` on the books as they are.
    ///
    /// # Errors
    /// The node stops.
    pub(super) async fn in_books<T: Send + 'static>(
        &self,
        f: impl FnOnce(&Books) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let books = self.bookkeeping().books.clone().read_owned().await;
        blocking(move || Ok(f(&books))).await
    }

    /// Waits for a pass over the stream that begins after this call. Callers that wait together share one.
    pub(super) async fn read_books(&self) -> BooksPass {
        let mut asked = 0;
        self.bookkeeping().asked.send_modify(|all| {
            *all += 1;
            asked = *all;
        });
        let mut passed = self.bookkeeping().passed.subscribe();
        // It cannot fail: the sender lives as long as this.
        let pass = passed.wait_for(|pass| pass.asked >= asked).await;
        pass.map(|pass| pass.clone()).unwrap_or_default()
    }

    /// Reads the stream for ever, once somebody has asked.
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

    /// More has come of a past incarnation. The new books are made beside the old ones: nobody is to see a part of them.
    async fn begin_books_anew(&self, metered: &Metered) -> BTreeMap<RegionId, ApiError> {
        tracing::info!("received usage that predates a region's restore; rebuilding the ledger");
        let anew = Arc::default();
        let Some(unread) = self.read_regions(metered, &anew).await else {
            return [(self.host().home().region, out_of_order())].into();
        };
        if unread.is_empty() {
            let mut new = anew.write_owned().await;
            std::mem::swap(&mut *self.bookkeeping().books.write().await, &mut *new);
            // To free the old ones takes a while.
            tokio::task::spawn_blocking(move || drop(new));
        }
        // Else the next pass begins anew again, and until then the old books are of no region's present.
        let failed = unread.values().next().cloned();
        let regions: Vec<RegionId> = self.catalog().state().regions().map(|region| region.id).collect();
        regions.into_iter().filter_map(|region| Some((region, failed.clone()?))).collect()
    }

    /// Reads all lanes to their ends. Of which regions that could not be done; none: the books must begin anew.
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

    /// A region's incarnations, in their order. False: the books must begin anew.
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
                // What is written meanwhile is the next pass's.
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

    /// Fails at once where a read would wait for a holder: the other lanes, and the clerk, are not to wait with it.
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
