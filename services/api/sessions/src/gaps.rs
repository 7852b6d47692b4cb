//! Reads a lane for a guest without skipping offsets: events that this region lacks come from a region that has them.
//!
//! In: a lane and an offset. Out: consecutive batches from that offset, or where events are available again. Must never return batches
//! that start after the requested offset: Kafka clients take such a jump for compaction, and report nothing.

use std::sync::Arc;
use std::time::Duration;

use meridian_storage::index::Fate;
use meridian_types::{Lane, Offset, StreamId};
use meridian_wire::{ApiError, Reason};
use tokio::time::Instant;

use super::guest::Shared;
use meridian_gateway::Gateway;
use meridian_reads::anywhere::read_anywhere;
use meridian_reads::elsewhere::Holdings;
use meridian_reads::lane_read::{LaneBatch, LaneRead, read_with_room};
use meridian_transport::byte_budget::ByteBudget;

/// How long other regions' answers about a stream are reused, so that a fetch of many partitions asks once.
const HOLDINGS_TTL: Duration = Duration::from_secs(5);

/// The result of a read.
pub(super) enum ReadOutcome {
    /// Consecutive batches from the requested offset; there may be none yet.
    Batches(LaneRead),
    /// No reachable region has the requested offset. The next one that is available is this.
    Gap(Offset),
    /// The node has no memory for the read now.
    Busy,
}

/// One read of a lane.
pub(super) struct LaneReader<'a> {
    pub gateway: &'a Gateway,
    pub shared: &'a Shared,
    pub budget: &'a ByteBudget,
    pub lane: Lane,
    pub from: Offset,
    /// Bytes to read; the first batch may be larger.
    pub limit: usize,
    /// The caller holds memory of `budget` already, so it must not wait for more: two such callers would deadlock.
    pub holds_memory: bool,
}

impl LaneReader<'_> {
    /// Reads a lane that this region has from `start` to `end`. `only_committed`: the guest needs the outcome of transactions.
    pub async fn read(
        &self,
        start: Offset,
        end: Offset,
        only_committed: bool,
    ) -> Result<ReadOutcome, ApiError> {
        if self.from < start {
            return self.read_remote(start, end, |_| true).await;
        }
        let local = self.read_local().await?;
        let has_unknown = matches!(&local, ReadOutcome::Batches((batches, ..)) if batches.iter().any(|batch| batch.fate == Fate::Unknown));
        if only_committed && has_unknown && self.lane_has_gaps() {
            // The transaction's marker is in the gap, so a region without that gap knows whether it was committed.
            drop(local);
            let is_decided = |batch: &LaneBatch| matches!(batch.fate, Fate::Committed | Fate::Aborted);
            return match self.read_remote(end, end, is_decided).await? {
                ReadOutcome::Gap(_) => self.read_local().await,
                remote => Ok(remote),
            };
        }
        match local {
            ReadOutcome::Gap(next) => self.read_remote(next, end, |_| true).await,
            local => Ok(local),
        }
    }

    fn lane_has_gaps(&self) -> bool {
        self.gateway.reads().missed_of(self.lane.stream).iter().any(|gap| gap.lane == self.lane)
    }

    async fn read_local(&self) -> Result<ReadOutcome, ApiError> {
        let read = || read_anywhere(self.gateway.reads(), self.lane, self.from, self.limit);
        Ok(self.with_memory(read).await?.map_or(ReadOutcome::Busy, |read| consecutive(read, self.from)))
    }

    /// Reads batches that start before `before` from another region, up to the first that is not `usable`.
    async fn read_remote(
        &self,
        before: Offset,
        end: Offset,
        usable: fn(&LaneBatch) -> bool,
    ) -> Result<ReadOutcome, ApiError> {
        let Self { gateway, lane, from, limit, .. } = *self;
        let holdings = self.holdings().await;
        let (mut next, mut failed) = (before, None);
        let holders = holdings.get(&lane).map_or(&[][..], Vec::as_slice);
        for holding in holders {
            if holding.end <= from {
                continue;
            }
            if holding.start > from {
                next = next.min(holding.start);
                continue;
            }
            let read = || gateway.reads().peers().read_lane(holding.node, lane, from, limit as u64);
            match self
                .with_memory(read)
                .await
                .map(|read| read.map_or(ReadOutcome::Busy, |read| consecutive(read, from)))
            {
                Ok(ReadOutcome::Batches((mut batches, _, memory))) => {
                    let count =
                        batches.iter().take_while(|batch| batch.base < before && usable(batch)).count();
                    batches.truncate(count);
                    if count > 0 {
                        return Ok(ReadOutcome::Batches((batches, end, memory)));
                    }
                }
                Ok(ReadOutcome::Gap(resumes)) => next = next.min(resumes),
                Ok(ReadOutcome::Busy) => return Ok(ReadOutcome::Busy),
                Err(error) => {
                    tracing::debug!(%lane, node = %holding.node, ?error, "failed to read events from another region");
                    failed = Some(holding.region.clone());
                }
            }
        }
        let Some(region) = failed else { return Ok(ReadOutcome::Gap(next)) };
        // It had the events a moment ago. They count as a gap only once it no longer says so.
        let message = format!("failed to fetch offset {from} of lane {lane} from region {region}; try again");
        Err(ApiError::new(Reason::ShardUnreachable, message))
    }

    /// Offset ranges of the lane's stream that other regions hold.
    async fn holdings(&self) -> Arc<Holdings> {
        let stream = self.lane.stream;
        if let Some(holdings) = self.cached_holdings(stream) {
            return holdings;
        }
        let shards = self
            .gateway
            .catalog()
            .state()
            .stream(stream)
            .map(|row| self.gateway.reads().shards_of_stream(row));
        let shards = shards.unwrap_or_default();
        let holdings = Arc::new(self.gateway.reads().held_elsewhere(stream, &shards, None).await);
        self.shared.holdings.lock().insert(stream, (Instant::now(), holdings.clone()));
        holdings
    }

    fn cached_holdings(&self, stream: StreamId) -> Option<Arc<Holdings>> {
        let mut cache = self.shared.holdings.lock();
        cache.retain(|_, (asked_at, _)| asked_at.elapsed() < HOLDINGS_TTL);
        cache.get(&stream).map(|(_, holdings)| holdings.clone())
    }

    /// Runs a read within the memory budget; none: there is no memory now.
    async fn with_memory<E, F>(&self, read: impl Fn() -> F) -> Result<Option<LaneRead>, E>
    where
        F: Future<Output = Result<(Vec<LaneBatch>, Offset), E>>,
    {
        if !self.holds_memory {
            return read_with_room(self.budget, self.limit, read).await.map(Some);
        }
        let Some(mut memory) = self.budget.take(self.limit as u64) else { return Ok(None) };
        let (batches, end) = read().await?;
        let bytes: u64 = batches.iter().map(|batch| batch.batch.len() as u64).sum();
        let Some(more) = self.budget.take(bytes.saturating_sub(memory.bytes())) else { return Ok(None) };
        memory.join(more);
        Ok(Some((batches, end, memory.split(bytes))))
    }
}

/// Cuts a read at the first missing offset.
fn consecutive((mut batches, end, memory): LaneRead, from: Offset) -> ReadOutcome {
    if let Some(first) = batches.first().filter(|first| first.base > from) {
        return ReadOutcome::Gap(first.base);
    }
    let mut expected = from;
    let follows =
        |batch: &&LaneBatch| batch.events > 0 && batch.base <= std::mem::replace(&mut expected, batch.next());
    let count = batches.iter().take_while(follows).count();
    batches.truncate(count);
    ReadOutcome::Batches((batches, end, memory))
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_transport::byte_budget::BytePermit;

    /// How many of the batches, given as base offset and events, are returned; or where the gap ends.
    fn cut(stored: &[(u64, u32)], from: u64) -> Result<usize, u64> {
        let batch =
            |&(base, events): &(u64, u32)| LaneBatch { events, ..LaneBatch::none_before(Offset(base)) };
        let read = (stored.iter().map(batch).collect(), Offset(100), BytePermit::default());
        match consecutive(read, Offset(from)) {
            ReadOutcome::Batches((batches, ..)) => Ok(batches.len()),
            ReadOutcome::Gap(next) => Err(next.0),
            ReadOutcome::Busy => unreachable!("nothing is read"),
        }
    }

    #[test]
    fn a_read_ends_before_a_gap_and_the_next_one_reports_it() {
        assert_eq!(cut(&[(0, 5), (5, 5), (20, 5)], 3), Ok(2));
        assert_eq!(cut(&[(20, 5)], 10), Err(20));
        assert_eq!(cut(&[(100, 0)], 25), Err(100), "the gap reaches the end of the lane");
        assert_eq!(cut(&[], 100), Ok(0));
    }
}
