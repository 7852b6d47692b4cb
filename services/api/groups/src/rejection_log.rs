//! Logs why transactional producers are rejected or fenced, and why groups wait for other regions. Kafka clients receive
//! only an error code, so operators need the log to find the cause.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_coordination::stored::GroupId;
use meridian_coordination::transactions::{FenceCause, FencedProducer, MAX_TRANSACTIONAL_ID_BYTES};
use meridian_wire::{ApiError, v1};
use parking_lot::Mutex;
use tokio::time::Instant;
use v1::transaction_response::Refusal;

/// Each combination of id and failure reason is logged at most once in this period, because rejected
/// clients retry immediately.
const LOG_DEDUP_WINDOW: Duration = Duration::from_secs(60);
const MAX_LOG_LINES_PER_WINDOW: usize = 100;

/// A rate-limited logger.
#[derive(Default)]
pub struct RejectionLogger(Mutex<LogDeduplicationWindow>);

#[derive(Default)]
struct LogDeduplicationWindow {
    started_at: Option<Instant>,
    /// The id and reason of each line logged in the current rate-limiting window.
    logged_entries: BTreeSet<(String, String)>,
}

impl RejectionLogger {
    /// Logs that the coordinator has aborted a transaction and fenced its producer.
    pub fn log_fenced_producer(&self, fenced: &FencedProducer) {
        let FencedProducer { key: (tenant, id), producer, cause } = fenced;
        let cause_text = match cause {
            FenceCause::ReplacedByNewProducer => {
                "a new producer was initialised with the same transactional id"
            }
            FenceCause::ExcludedByMove => "a forced move of a stream's home excluded the unconfirmed commit",
            FenceCause::OpenAtFailover => {
                "the transaction was still open at the failover of its stream or group"
            }
            FenceCause::TimedOut => "the transaction was open for longer than transaction.timeout.ms",
            FenceCause::BatchOutsideTransaction => {
                "the producer sent a batch after its transaction ended, or to a partition that it had \
                 not added to the transaction"
            }
        };
        if self.should_log(id, cause_text) {
            tracing::warn!(
                tenant = tenant.0,
                transactional_id = id.as_str(),
                producer = producer.id,
                epoch = producer.epoch,
                cause_text,
                "aborted a transaction and fenced its producer"
            );
        }
    }

    /// Logs why a producer's request was rejected. Successes and retriable errors are ignored.
    pub fn log_if_rejected(
        &self,
        id: &str,
        principal: &str,
        response: &Result<v1::TransactionResponse, ApiError>,
    ) {
        let failure_reason = match response {
            Ok(response) => rejection_reason(response.refusal()),
            Err(error) => (!error.reason.is_passing()).then_some(error.message.as_str()),
        };
        let Some(failure_reason) = failure_reason else { return };
        // Truncate the id, which may have been rejected for its length.
        let id: String = id.chars().take(MAX_TRANSACTIONAL_ID_BYTES).collect();
        if self.should_log(&id, failure_reason) {
            tracing::warn!(
                transactional_id = id.as_str(),
                principal,
                failure_reason,
                "rejected a request from a transactional producer"
            );
        }
    }

    pub(crate) fn log_refused_group(&self, id: &GroupId, reason: &str) {
        if self.should_log(&id.name, reason) {
            tracing::warn!(tenant = id.tenant.0, reason, "refused a request for a group or queue");
        }
    }

    fn should_log(&self, id: &str, reason: &str) -> bool {
        let mut dedup_window = self.0.lock();
        if dedup_window.started_at.is_none_or(|since| since.elapsed() >= LOG_DEDUP_WINDOW) {
            *dedup_window =
                LogDeduplicationWindow { started_at: Some(Instant::now()), logged_entries: BTreeSet::new() };
        }
        dedup_window.logged_entries.len() < MAX_LOG_LINES_PER_WINDOW
            && dedup_window.logged_entries.insert((id.to_owned(), reason.to_owned()))
    }
}

fn rejection_reason(refusal: Refusal) -> Option<&'static str> {
    Some(match refusal {
        Refusal::Unspecified | Refusal::Ending | Refusal::PossiblyDelayed => return None,
        Refusal::Fenced => {
            "the producer is fenced: a newer producer uses the transactional id, or the coordinator \
             aborted the transaction, for example after a shard restore"
        }
        Refusal::UnknownProducer => {
            "the transactional id belongs to another producer, or expired because it was unused"
        }
        Refusal::WrongState => {
            "the request does not match the transaction's state: no transaction is open, or the \
             transaction has already ended with the opposite outcome (commit or abort)"
        }
        Refusal::NotOwner => {
            "the transactional id belongs to another principal, which used it first; choose another id"
        }
        Refusal::TimeoutTooLong => "transaction.timeout.ms is not between 1 ms and 15 minutes",
        Refusal::MustAbort => {
            "the transaction cannot commit: a forced move may have cut off its events; abort it and repeat it"
        }
        Refusal::TooMuch => {
            "the limit on partitions and committed offsets was exceeded, either by this transaction or \
             by all open transactions combined"
        }
    })
}

#[cfg(test)]
mod tests {
    use meridian_wire::Reason;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn deduplicates_and_limits_lines_per_window() {
        let log = RejectionLogger::default();
        assert!(log.should_log("a", "late") && log.should_log("a", "fenced") && !log.should_log("a", "late"));
        let logged_ids = (0..MAX_LOG_LINES_PER_WINDOW).filter(|id| log.should_log(&id.to_string(), "late"));
        assert_eq!(logged_ids.count(), MAX_LOG_LINES_PER_WINDOW - 2);
        tokio::time::advance(LOG_DEDUP_WINDOW).await;
        assert!(log.should_log("a", "late"));
    }

    #[test]
    fn does_not_log_retriable_errors() {
        let log = RejectionLogger::default();
        for refusal in [Refusal::Unspecified, Refusal::Ending, Refusal::NotOwner] {
            let mut response = v1::TransactionResponse::default();
            response.set_refusal(refusal);
            log.log_if_rejected("a", "", &Ok(response));
        }
        for reason in [Reason::NotReady, Reason::InvalidArgument] {
            log.log_if_rejected("a", "", &Err(ApiError::new(reason, reason.to_string())));
        }
        assert_eq!(log.0.lock().logged_entries.len(), 2);
    }
}
