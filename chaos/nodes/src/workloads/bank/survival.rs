//! The bank's additional steps and rules under `--survive region`.

use kafka_protocol::ResponseError::{
    FencedInstanceId, IllegalGeneration, RebalanceInProgress, UnknownMemberId,
};
use tokio::time::Instant;

use super::Bank;
use super::history::Outcome;
use crate::kafka::{Error, Producer, TopicPartition};
use crate::violation::Invariant;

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

    /// A transaction may fail only if it times out, or if its consumer loses its membership.
    pub(super) fn check_error(&self, producer: &Producer<'_>, started_at: Instant, error: &Error) {
        let is_excused = self.context.has_clock_jumps()
            || started_at.elapsed() >= producer.transaction_timeout()
            || matches!(
                error,
                Error::Broker(FencedInstanceId | IllegalGeneration | RebalanceInProgress | UnknownMemberId)
            );
        if self.is_final_refusal(producer, error) && !is_excused {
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
}
