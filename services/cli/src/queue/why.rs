//! Implements `meridian queue explain`, which explains an event's state in a queue.

use std::time::Duration;

use clap::Args;
use meridian_ingest::event_json::RegionNames;
use meridian_sdk::v1::GetQueuedEventResponse;
use meridian_sdk::v1::get_queued_event_response::State;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest, timestamp};
use meridian_types::{Lane, Offset, StreamId};
use serde::Serialize;

use super::position::EventPosition;
use crate::group::GroupSelector;
use crate::region_names::region_names;

/// Error message for an event state that a newer node reports and this CLI does not know.
const UNKNOWN_STATE_MESSAGE: &str = "the node returned an event state that this version does not recognise; use the same version of \
 `meridian` as the node";

/// Arguments for `queue explain`.
#[derive(Debug, Args)]
pub struct ExplainQueuedEventArgs {
    #[command(flatten)]
    selector: GroupSelector,
    /// Position of the event: PARTITION/REGION/OFFSET, such as 3/us/17, or a line of `consume --with-metadata` output.
    event: EventPosition,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum QueuedEventState {
    Waiting,
    Leased,
    Delayed,
    #[serde(rename = "behind-key")]
    BlockedByKey,
    Done,
    /// The event is before the queue's start position.
    #[serde(rename = "before-queue")]
    BeforeQueueStart,
    /// The event does not match the queue's filter.
    FilteredOut,
    #[serde(rename = "dead")]
    DeadLettered,
    /// The stream deleted the event before it was processed.
    #[serde(rename = "lost")]
    DeletedUnprocessed,
    /// The offset holds a transaction marker, or an event of an aborted transaction.
    #[serde(rename = "no-event")]
    TransactionMarkerOrAborted,
    #[serde(rename = "behind-transaction")]
    BlockedByTransaction,
}

/// An event's state in a queue, as shown in text and JSON output.
#[derive(Debug, Serialize)]
struct QueuedEventStatus {
    state: QueuedEventState,
    #[serde(skip_serializing_if = "String::is_empty")]
    worker: String,
    #[serde(rename = "until_ms", skip_serializing_if = "Option::is_none")]
    lease_or_delay_ends_at_ms: Option<u64>,
    #[serde(rename = "tries")]
    attempt_count: u32,
    /// Reason for the last failed attempt.
    #[serde(rename = "reason", skip_serializing_if = "String::is_empty")]
    last_failure_reason: String,
    /// Position of the earlier event with the same key that blocks this one, as `queue explain` accepts it.
    #[serde(rename = "behind", skip_serializing_if = "Option::is_none")]
    blocking_event_position: Option<String>,
}

pub async fn run(args: ExplainQueuedEventArgs) -> CommandOutcome {
    let admin = args.selector.admin()?;
    let GroupSelector { stream, group: queue, .. } = &args.selector;
    let stream_info =
        suggest::with_stream_suggestions(&admin, stream, admin.get_stream(stream).await).await?;
    let regions = region_names(&admin).await?;
    let (lane, offset) = args.event.resolve(StreamId(stream_info.id), &regions)?;
    let result = admin.queued_event(stream, queue, lane, offset).await;
    let status = QueuedEventStatus::new(
        suggest::with_group_suggestions(&admin, stream, queue, result).await?,
        &regions,
    )?;
    if args.json {
        output::print_json(&status)?;
    } else {
        output::print_line(status.describe(jiff::Timestamp::now().as_millisecond()))?;
    }
    Ok(CommandExitCode::Ok)
}

impl QueuedEventStatus {
    fn new(response: GetQueuedEventResponse, regions: &RegionNames) -> Result<Self, CommandFailure> {
        let state = match response.state() {
            State::Waiting => QueuedEventState::Waiting,
            State::Leased => QueuedEventState::Leased,
            State::Delayed => QueuedEventState::Delayed,
            State::BehindKey => QueuedEventState::BlockedByKey,
            // The node reports filtered events, and those before the queue's start position, as `Done` with a reason.
            // Completed events have no reason.
            State::Done if response.reason.contains("filter") => QueuedEventState::FilteredOut,
            State::Done if !response.reason.is_empty() => QueuedEventState::BeforeQueueStart,
            State::Done => QueuedEventState::Done,
            State::Dead => QueuedEventState::DeadLettered,
            State::Lost => QueuedEventState::DeletedUnprocessed,
            State::NoEvent => QueuedEventState::TransactionMarkerOrAborted,
            State::BehindTransaction => QueuedEventState::BlockedByTransaction,
            State::Unspecified => {
                return Err(CommandFailure {
                    exit_code: CommandExitCode::Rejected,
                    message: UNKNOWN_STATE_MESSAGE.to_owned(),
                });
            }
        };
        let lane = response.behind_lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
        let blocking_event = response
            .behind
            .zip(lane)
            .map(|(offset, lane)| EventPosition::new(lane, Offset(offset), regions).to_string());
        Ok(Self {
            state,
            worker: response.worker,
            lease_or_delay_ends_at_ms: Some(response.until_ms).filter(|ms| *ms > 0),
            attempt_count: response.tries,
            last_failure_reason: response.reason,
            blocking_event_position: blocking_event,
        })
    }

    /// Describes the state in one sentence.
    fn describe(&self, now_ms: i64) -> String {
        let deadline_text =
            self.lease_or_delay_ends_at_ms.map(|ms| format_deadline(ms, now_ms)).unwrap_or_default();
        let failures = self.describe_failures();
        match self.state {
            QueuedEventState::Leased => {
                let worker = if self.worker.is_empty() { "a worker" } else { &self.worker };
                format!(
                    "leased by {worker} until {deadline_text}: attempt {}",
                    human::format_count(u64::from(self.attempt_count))
                )
            }
            QueuedEventState::Delayed if self.attempt_count == 0 => {
                format!("delayed: first delivery at {deadline_text}")
            }
            QueuedEventState::Delayed => format!("retry scheduled for {deadline_text}: {failures}"),
            QueuedEventState::BlockedByKey => {
                let blocking_event = self.blocking_event_position.as_deref().unwrap_or("(unknown position)");
                format!("blocked by event {blocking_event}, which has the same key and is not completed yet")
            }
            QueuedEventState::Done => "completed: it will not be delivered again".to_owned(),
            QueuedEventState::BeforeQueueStart
            | QueuedEventState::FilteredOut
            | QueuedEventState::TransactionMarkerOrAborted => {
                format!("not delivered: {}", self.last_failure_reason)
            }
            QueuedEventState::BlockedByTransaction => {
                "waiting for an open transaction to finish: either the event's own transaction or an \
                 earlier one in the partition"
                    .to_owned()
            }
            QueuedEventState::DeletedUnprocessed if self.last_failure_reason.contains("compaction") => {
                format!("lost: {}", self.last_failure_reason)
            }
            // The node's other reasons are released JSON, and predate compaction.
            QueuedEventState::DeletedUnprocessed => {
                format!(
                    "lost: {} (in a compacted stream, compaction is another possible cause)",
                    self.last_failure_reason
                )
            }
            QueuedEventState::DeadLettered => format!("in the dead-letter queue: {failures}"),
            QueuedEventState::Waiting if self.attempt_count == 0 => "waiting for a worker".to_owned(),
            QueuedEventState::Waiting => format!("waiting for a worker: {failures}"),
        }
    }

    /// Describes the failed attempts, such as `3 attempts failed, last reason: no JSON`.
    fn describe_failures(&self) -> String {
        let reason = &self.last_failure_reason;
        match (self.attempt_count, reason.is_empty()) {
            (0, true) => "no failed attempts".to_owned(),
            (0, false) => reason.clone(),
            (1, true) => "1 attempt failed, no reason given".to_owned(),
            (1, false) => format!("1 attempt failed, reason: {reason}"),
            (tries, true) => {
                format!("{} attempts failed, no reason given", human::format_count(u64::from(tries)))
            }
            (tries, false) => {
                format!("{} attempts failed, last reason: {reason}", human::format_count(u64::from(tries)))
            }
        }
    }
}

/// Formats a future time, such as `2026-01-02T03:04:05Z (in 12 s)`.
fn format_deadline(ms: u64, now_ms: i64) -> String {
    let remaining_ms = ms.saturating_sub(u64::try_from(now_ms).unwrap_or_default());
    format!(
        "{} (in {})",
        timestamp::format_utc(ms),
        human::format_approx_duration(Duration::from_millis(remaining_ms))
    )
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1;
    use meridian_types::RegionId;

    use super::*;

    const NOW_MS: i64 = 1_766_547_102_000;

    fn describe(response: GetQueuedEventResponse) -> String {
        let regions: RegionNames = [(RegionId(1), "us".to_owned())].into();
        QueuedEventStatus::new(response, &regions).unwrap().describe(NOW_MS)
    }

    fn response(state: State, tries: u32, reason: &str) -> GetQueuedEventResponse {
        GetQueuedEventResponse {
            state: state.into(),
            tries,
            reason: reason.into(),
            until_ms: if matches!(state, State::Leased | State::Delayed) {
                NOW_MS as u64 + 12_000
            } else {
                0
            },
            ..GetQueuedEventResponse::default()
        }
    }

    #[test]
    fn describes_each_event_state() {
        let leased_response =
            GetQueuedEventResponse { worker: "mails-0".into(), ..response(State::Leased, 2, "") };
        assert_eq!(
            describe(leased_response),
            "leased by mails-0 until 2025-12-24T03:31:54Z (in 12 s): attempt 2"
        );
        let origin = Some(v1::Origin { region: 1, incarnation: 1 });
        let blocking_event = GetQueuedEventResponse {
            behind: Some(16),
            behind_lane: Some(v1::Lane { stream_id: 7, partition: 3, origin }),
            ..response(State::BehindKey, 0, "")
        };
        assert_eq!(
            describe(blocking_event),
            "blocked by event 3/us/16, which has the same key and is not completed yet"
        );
        for (state, tries, reason, expected) in [
            (State::Waiting, 0, "", "waiting for a worker"),
            (State::Waiting, 1, "no mail", "waiting for a worker: 1 attempt failed, reason: no mail"),
            (State::Delayed, 0, "", "delayed: first delivery at 2025-12-24T03:31:54Z (in 12 s)"),
            (
                State::Delayed,
                1,
                "",
                "retry scheduled for 2025-12-24T03:31:54Z (in 12 s): 1 attempt failed, no reason given",
            ),
            (State::Dead, 5, "no mail", "in the dead-letter queue: 5 attempts failed, last reason: no mail"),
            (State::Dead, 0, "no JSON", "in the dead-letter queue: no JSON"),
            (
                State::Lost,
                0,
                "retention dropped it",
                "lost: retention dropped it (in a compacted stream, compaction is another possible cause)",
            ),
            (State::Lost, 0, "compaction deleted it", "lost: compaction deleted it"),
            (State::Done, 1, "", "completed: it will not be delivered again"),
            (State::Done, 0, "the queue begins behind it", "not delivered: the queue begins behind it"),
            (State::NoEvent, 0, "its transaction was aborted", "not delivered: its transaction was aborted"),
            (
                State::BehindTransaction,
                0,
                "",
                "waiting for an open transaction to finish: either the event's own transaction or an earlier one in the partition",
            ),
        ] {
            assert_eq!(describe(response(state, tries, reason)), expected);
        }
    }

    #[test]
    fn filtered_event_has_its_own_state() {
        let filtered = response(State::Done, 0, "the event does not match the queue's filter");
        let status = QueuedEventStatus::new(filtered, &RegionNames::new()).unwrap();
        assert_eq!(serde_json::to_value(status).unwrap()["state"], "filtered-out");
    }

    #[test]
    fn rejects_unknown_state() {
        let unknown_state_response =
            GetQueuedEventResponse { state: 99, ..GetQueuedEventResponse::default() };
        assert!(
            QueuedEventStatus::new(unknown_state_response, &RegionNames::new())
                .unwrap_err()
                .message
                .contains("this version")
        );
    }
}
