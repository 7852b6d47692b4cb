//! The bank's additional steps and rules under `--survive region`.

use std::time::Duration;

use kafka_protocol::ResponseError::{
    FencedInstanceId, IllegalGeneration, RebalanceInProgress, UnknownMemberId,
};
use tokio::time::{Instant, sleep};

use super::history::{Ledger, Outcome};
use super::{Bank, END_MARKER_PREFIX};
use crate::kafka::{Error, Producer, TopicPartition};
use crate::violation::Invariant;

const ORDERING_TIMEOUT: Duration = Duration::from_secs(30);
const REREAD_INTERVAL: Duration = Duration::from_secs(3);

impl Bank<'_> {
    pub(super) fn report(&self, invariant: Invariant, detail: String) {
        self.context.log(&detail);
        self.history.borrow_mut().violations.entry(invariant).or_insert(detail);
    }

    pub(super) fn record_offsets(&self, partition: &TopicPartition, events: &[(i64, String)]) {
        if self.context.is_strict() {
            let reads = events.iter().map(|(offset, value)| (*offset, (partition.clone(), value.clone())));
            self.history.borrow_mut().strict_reads.extend(reads);
        }
    }

    /// Whether `error` states that the transaction has not committed. A retried commit must return its outcome.
    pub(super) fn is_final_refusal(&self, producer: &Producer<'_>, error: &Error) -> bool {
        self.context.cluster.has_survived_since(producer.created_at)
            && !producer.may_be_fenced
            && !error.is_retriable()
    }

    /// A transaction on home streams may fail only if it times out, or if its consumer loses its membership.
    pub(super) fn check_error(&self, producer: &Producer<'_>, started_at: Instant, error: &Error) {
        let is_excused = self.context.has_clock_jumps()
            || started_at.elapsed() >= producer.transaction_timeout()
            || matches!(
                error,
                Error::Broker(FencedInstanceId | IllegalGeneration | RebalanceInProgress | UnknownMemberId)
            );
        if self.is_home() && self.is_final_refusal(producer, error) && !is_excused {
            let (region, age) = (producer.region(), started_at.elapsed());
            let detail =
                format!("a transaction of {} in {region} failed after {age:.1?}: {error}", producer.name);
            self.report(Invariant::FailoversAreTransparent, detail);
        }
    }

    /// Starts a producer with the same id in any region, and then lets the old one try to commit its open transaction.
    pub(super) async fn commit_after_replacement(&self, old: &mut Producer<'_>) -> Result<Outcome, Error> {
        let region = self.context.random_region();
        self.init_producer(old.name, region).await?;
        let result = old.commit().await;
        if !self.context.cluster.has_survived_since(old.created_at) {
            return Ok(Outcome::Unknown);
        }
        if result.is_ok() {
            let detail =
                format!("{} committed in {}, after it was replaced in {region}", old.name, old.region());
            self.report(Invariant::ReplacedProducersAreFenced, detail);
        }
        Ok(Outcome::Abandoned)
    }

    /// No marker can follow the transfers in a lost region's lanes, so they get some time to be ordered.
    pub(super) async fn read_ordered_ledgers(&self) -> Vec<Ledger> {
        let (deadline, mut attempt) = (Instant::now() + ORDERING_TIMEOUT, 0);
        loop {
            attempt += 1;
            let mut markers = Vec::new();
            // The producers share an id, so they would fence each other if they ran at once.
            for region in self.context.live_regions() {
                let marker = format!("{END_MARKER_PREFIX}{region} {attempt}");
                markers.push((self.write_marker(region, &marker).await, marker));
            }
            let ledgers = self.read_regions(&markers).await;
            if Instant::now() >= deadline || self.history.borrow().check(&ledgers).is_empty() {
                return ledgers;
            }
            self.context.count("bank: end marker written again");
            sleep(REREAD_INTERVAL).await;
        }
    }
}
