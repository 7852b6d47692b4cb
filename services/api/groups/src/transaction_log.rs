//! Logs why transactional producers are rejected or fenced. Clients receive only an error code, so operators need the
//! log to find the cause.

use std::collections::BTreeSet;
use std::time::Duration;

use meridian_coordination::transactions::{Cause, Fenced, ID_BYTES};
use meridian_wire::{ApiError, v1};
use parking_lot::Mutex;
use tokio::time::Instant;
use v1::transaction_response::Refusal;

/// Each id and reason is logged once per window, and the lines per window are capped, because clients retry
/// immediately.
const SAY_AGAIN: Duration = Duration::from_secs(60);
const LINES: usize = 100;

/// A rate-limited logger for transaction failures.
#[derive(Default)]
pub struct TransactionLog(Mutex<Said>);

#[derive(Default)]
struct Said {
    since: Option<Instant>,
    /// The transactional id and reason of each line logged in this window.
    lines: BTreeSet<(String, String)>,
}

impl TransactionLog {
    /// Logs that the coordinator has aborted a transaction and fenced its producer.
    pub fn fenced(&self, fenced: &Fenced) {
        let Fenced { key: (tenant, id), producer, cause } = fenced;
        let why = match cause {
            Cause::Replaced => "a new producer was initialised with the same transactional id",
            Cause::Late => "the transaction was open for longer than transaction.timeout.ms",
            Cause::Lingering => {
                "a batch arrived after the transaction ended, or for a partition that is not in the transaction"
            }
        };
        if self.is_news(id, why) {
            tracing::warn!(
                tenant = tenant.0,
                transactional_id = id.as_str(),
                producer = producer.id,
                epoch = producer.epoch,
                why,
                "aborted a transaction and fenced its producer"
            );
        }
    }

    /// Logs why a producer's request was rejected. Successes and retriable errors are ignored.
    pub fn answered(&self, id: &str, principal: &str, answer: &Result<v1::TransactionResponse, ApiError>) {
        let why = match answer {
            Ok(answer) => why_refused(answer.refusal()),
            Err(error) => (!error.reason.is_passing()).then_some(error.message.as_str()),
        };
        let Some(why) = why else { return };
        // Truncate the id, which may have been rejected for its length.
        let id: String = id.chars().take(ID_BYTES).collect();
        if self.is_news(&id, why) {
            tracing::warn!(
                transactional_id = id.as_str(),
                principal,
                why,
                "rejected a request from a transactional producer"
            );
        }
    }

    fn is_news(&self, id: &str, why: &str) -> bool {
        let mut said = self.0.lock();
        if said.since.is_none_or(|since| since.elapsed() >= SAY_AGAIN) {
            *said = Said { since: Some(Instant::now()), lines: BTreeSet::new() };
        }
        said.lines.len() < LINES && said.lines.insert((id.to_owned(), why.to_owned()))
    }
}

fn why_refused(refusal: Refusal) -> Option<&'static str> {
    Some(match refusal {
        Refusal::Unspecified | Refusal::Ending => return None,
        Refusal::Fenced => {
            "the producer is fenced: a newer producer uses the transactional id, or the coordinator \
             aborted the transaction"
        }
        Refusal::UnknownProducer => {
            "the transactional id belongs to another producer, or expired because it was unused"
        }
        Refusal::WrongState => {
            "cannot apply the request: no transaction is open, or the transaction already ended with the \
         opposite outcome (commit or abort)"
        }
        Refusal::NotOwner => {
            "the transactional id belongs to another principal, which used it first; choose another id"
        }
        Refusal::TimeoutTooLong => "transaction.timeout.ms is not between 1 ms and 15 minutes",
        Refusal::TooMuch => {
            "too many partitions and offsets in this transaction, or in all open transactions combined"
        }
    })
}

#[cfg(test)]
mod tests {
    use meridian_wire::Reason;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_same_is_said_once_a_minute_and_not_too_much_of_all() {
        let log = TransactionLog::default();
        assert!(log.is_news("a", "late") && log.is_news("a", "fenced") && !log.is_news("a", "late"));
        let others = (0..LINES).filter(|id| log.is_news(&id.to_string(), "late"));
        assert_eq!(others.count(), LINES - 2);
        tokio::time::advance(SAY_AGAIN).await;
        assert!(log.is_news("a", "late"));
    }

    #[test]
    fn nothing_is_said_of_who_only_has_to_ask_again() {
        let log = TransactionLog::default();
        for refusal in [Refusal::Unspecified, Refusal::Ending, Refusal::NotOwner] {
            let mut answer = v1::TransactionResponse::default();
            answer.set_refusal(refusal);
            log.answered("a", "", &Ok(answer));
        }
        for reason in [Reason::NotReady, Reason::InvalidArgument] {
            log.answered("a", "", &Err(ApiError::new(reason, reason.to_string())));
        }
        assert_eq!(log.0.lock().lines.len(), 2);
    }
}
