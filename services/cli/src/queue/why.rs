//! Implements `meridian queue why`, which explains an event's state in a queue.

use std::time::Duration;

use clap::Args;
use meridian_ingest::row::Regions;
use meridian_sdk::v1::GetQueuedEventResponse;
use meridian_sdk::v1::get_queued_event_response::State;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, moment, near, output};
use meridian_types::{Lane, Offset, StreamId};
use serde::Serialize;

use super::place::Place;
use crate::group::Which;
use crate::region_names::region_names;

/// Error message for a state added in a later version.
const NEWER: &str = "the node returned an event state that this version does not recognise; use the same version of \
 `meridian` as the node";

/// Arguments for `queue why`.
#[derive(Debug, Args)]
pub struct Why {
    #[command(flatten)]
    which: Which,
    /// Position of the event: PARTITION/REGION/OFFSET, such as 3/us/17, or a line of `consume --with-metadata` output.
    event: Place,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Where {
    Waiting,
    Leased,
    Delayed,
    BehindKey,
    Done,
    /// The event is before the queue's start position.
    BeforeQueue,
    Dead,
    /// The stream deleted the event before it was processed.
    Lost,
    /// The offset holds a transaction marker, or an event of an aborted transaction.
    NoEvent,
    BehindTransaction,
}

/// An event's state in a queue, as shown in text and JSON output.
#[derive(Debug, Serialize)]
struct Shown {
    state: Where,
    #[serde(skip_serializing_if = "String::is_empty")]
    worker: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    tries: u32,
    /// Reason for the last failed attempt.
    #[serde(skip_serializing_if = "String::is_empty")]
    reason: String,
    /// Position of the earlier event with the same key that blocks this one, as `queue why` accepts it.
    #[serde(skip_serializing_if = "Option::is_none")]
    behind: Option<String>,
}

pub async fn why(args: Why) -> Outcome {
    let admin = args.which.admin()?;
    let Which { stream, group: queue, .. } = &args.which;
    let row = near::stream(&admin, stream, admin.get_stream(stream).await).await?;
    let regions = region_names(&admin).await?;
    let (lane, offset) = args.event.find(StreamId(row.id), &regions)?;
    let answer = admin.queued_event(stream, queue, lane, offset).await;
    let shown = Shown::new(near::group(&admin, stream, queue, answer).await?, &regions)?;
    if args.json {
        output::json(&shown)?;
    } else {
        output::line(shown.told(jiff::Timestamp::now().as_millisecond()))?;
    }
    Ok(Exit::Ok)
}

impl Shown {
    fn new(answer: GetQueuedEventResponse, regions: &Regions) -> Result<Self, Failure> {
        let state = match answer.state() {
            State::Waiting => Where::Waiting,
            State::Leased => Where::Leased,
            State::Delayed => Where::Delayed,
            State::BehindKey => Where::BehindKey,
            // A completed event has no reason, so a reason means that it precedes the queue.
            State::Done if !answer.reason.is_empty() => Where::BeforeQueue,
            State::Done => Where::Done,
            State::Dead => Where::Dead,
            State::Lost => Where::Lost,
            State::NoEvent => Where::NoEvent,
            State::BehindTransaction => Where::BehindTransaction,
            State::Unspecified => {
                return Err(Failure { exit: Exit::Refused, message: NEWER.to_owned() });
            }
        };
        let lane = answer.behind_lane.as_ref().and_then(|lane| Lane::try_from(lane).ok());
        let behind = answer
            .behind
            .zip(lane)
            .map(|(offset, lane)| Place::new(lane, Offset(offset), regions).to_string());
        Ok(Self {
            state,
            worker: answer.worker,
            until_ms: Some(answer.until_ms).filter(|ms| *ms > 0),
            tries: answer.tries,
            reason: answer.reason,
            behind,
        })
    }

    /// Describes the state in one sentence.
    fn told(&self, now_ms: i64) -> String {
        let until = self.until_ms.map(|ms| at(ms, now_ms)).unwrap_or_default();
        let failed = self.failed();
        match self.state {
            Where::Leased => {
                let worker = if self.worker.is_empty() { "a worker" } else { &self.worker };
                format!("leased by {worker} until {until}: attempt {}", human::count(u64::from(self.tries)))
            }
            Where::Delayed if self.tries == 0 => format!("delayed: first delivery at {until}"),
            Where::Delayed => format!("retry scheduled for {until}: {failed}"),
            Where::BehindKey => {
                let behind = self.behind.as_deref().unwrap_or("(unknown position)");
                format!("blocked by event {behind}, which has the same key and is not completed yet")
            }
            Where::Done => "completed: it will not be delivered again".to_owned(),
            Where::BeforeQueue | Where::NoEvent => format!("not delivered: {}", self.reason),
            Where::BehindTransaction => {
                "waiting for an open transaction to finish: either the event's own transaction or an \
                 earlier one in the partition"
                    .to_owned()
            }
            Where::Lost => format!("lost: {}", self.reason),
            Where::Dead => format!("in the dead-letter queue: {failed}"),
            Where::Waiting if self.tries == 0 => "waiting for a worker".to_owned(),
            Where::Waiting => format!("waiting for a worker: {failed}"),
        }
    }

    /// Describes the failed attempts, such as `3 attempts failed, last reason: no JSON`.
    fn failed(&self) -> String {
        let reason = &self.reason;
        match (self.tries, reason.is_empty()) {
            (0, true) => "no failed attempts".to_owned(),
            (0, false) => reason.clone(),
            (1, true) => "1 attempt failed, no reason given".to_owned(),
            (1, false) => format!("1 attempt failed, reason: {reason}"),
            (tries, true) => {
                format!("{} attempts failed, no reason given", human::count(u64::from(tries)))
            }
            (tries, false) => {
                format!("{} attempts failed, last reason: {reason}", human::count(u64::from(tries)))
            }
        }
    }
}

/// Formats a future time, such as `2026-01-02T03:04:05Z (in 12 s)`.
fn at(ms: u64, now_ms: i64) -> String {
    let left = ms.saturating_sub(u64::try_from(now_ms).unwrap_or_default());
    format!("{} (in {})", moment::text(ms), human::about(Duration::from_millis(left)))
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1;
    use meridian_types::RegionId;

    use super::*;

    const NOW: i64 = 1_766_547_102_000;

    fn told(answer: GetQueuedEventResponse) -> String {
        let regions: Regions = [(RegionId(1), "us".to_owned())].into();
        Shown::new(answer, &regions).unwrap().told(NOW)
    }

    fn answer(state: State, tries: u32, reason: &str) -> GetQueuedEventResponse {
        GetQueuedEventResponse {
            state: state.into(),
            tries,
            reason: reason.into(),
            until_ms: if matches!(state, State::Leased | State::Delayed) { NOW as u64 + 12_000 } else { 0 },
            ..GetQueuedEventResponse::default()
        }
    }

    #[test]
    fn where_an_event_is_is_told_in_a_sentence() {
        let leased = GetQueuedEventResponse { worker: "mails-0".into(), ..answer(State::Leased, 2, "") };
        assert_eq!(told(leased), "leased by mails-0 until 2025-12-24T03:31:54Z (in 12 s): attempt 2");
        let origin = Some(v1::Origin { region: 1, incarnation: 1 });
        let behind = GetQueuedEventResponse {
            behind: Some(16),
            behind_lane: Some(v1::Lane { stream_id: 7, partition: 3, origin }),
            ..answer(State::BehindKey, 0, "")
        };
        assert_eq!(told(behind), "blocked by event 3/us/16, which has the same key and is not completed yet");
        for (state, tries, reason, wanted) in [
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
            (State::Lost, 0, "retention dropped it", "lost: retention dropped it"),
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
            assert_eq!(told(answer(state, tries, reason)), wanted);
        }
    }

    #[test]
    fn a_state_of_a_newer_node_is_no_answer() {
        let newer = GetQueuedEventResponse { state: 99, ..GetQueuedEventResponse::default() };
        assert!(Shown::new(newer, &Regions::new()).unwrap_err().message.contains("this version"));
    }
}
