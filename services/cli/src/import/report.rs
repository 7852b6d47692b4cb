//! Prints the status of an import: switch-over readiness on stdout, and progress on stderr.

use std::time::{Duration, Instant};

use meridian_import::{
    GroupState, GroupStatus, ImportPlan, Phase, Progress, StreamState, TopicPlan, TopicProgress,
};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use crate::retention;

const STATS_INTERVAL: Duration = Duration::from_secs(5);

/// Prints changes in the import's status.
pub struct Reporter {
    as_json: bool,
    /// Whether the import exits once it has caught up. If so, clients are never told to switch over, because later
    /// Kafka events are not copied.
    until_caught_up: bool,
    last_progress: Option<Progress>,
    last_error: Option<String>,
    /// Time and copied event count of the last statistics line.
    last_stats: Option<(Instant, u64)>,
}

impl Reporter {
    pub fn new(as_json: bool, until_caught_up: bool) -> Self {
        Self { as_json, until_caught_up, last_progress: None, last_error: None, last_stats: None }
    }

    pub fn on_error(&mut self, reason: String) {
        if self.last_error.as_ref() != Some(&reason) {
            eprintln!("meridian: {reason}; retrying");
        }
        self.last_error = Some(reason);
    }

    pub fn on_progress(&mut self, current: Progress) -> Result<(), Failure> {
        if self.last_error.take().is_some() {
            eprintln!("meridian: Kafka is reachable again");
        }
        if self.as_json {
            if self.last_progress.as_ref() != Some(&current) {
                output::json(&to_json(&current))?;
            }
        } else {
            self.print_stats(&current);
            if !self.until_caught_up {
                status_changes(self.last_progress.as_ref(), &current)
                    .into_iter()
                    .try_for_each(output::line)?;
            }
        }
        self.last_progress = Some(current);
        Ok(())
    }

    pub fn finish(&self, last: &Progress) -> Outcome {
        if self.as_json {
            output::json(&to_json(last))?;
        } else {
            status_changes(None, last).into_iter().take(last.groups.len()).try_for_each(output::line)?;
            output::line(format_args!("caught up: {}{}", totals(last), exceptions(last)))?;
        }
        Ok(exit_code(last))
    }

    /// Returns the message and exit code for an import stopped by a signal. Stopping after Kafka is drained is the
    /// expected way to finish.
    pub fn on_signal(&self, signal: Exit) -> (String, Exit) {
        let is_done = |last: &&Progress| {
            last.phase == Phase::Drained && self.last_error.is_none() && !self.until_caught_up
        };
        match self.last_progress.as_ref().filter(is_done) {
            Some(last) => {
                (format!("the import stopped after Kafka was drained{}", exceptions(last)), exit_code(last))
            }
            None => (
                "the import stopped; run the same command again to resume without duplicating events"
                    .to_owned(),
                signal,
            ),
        }
    }

    /// Prints statistics periodically, unless there is nothing to copy.
    fn print_stats(&mut self, current: &Progress) {
        let copied = sum(current, |topic| topic.copied);
        let rate = match self.last_stats {
            Some((printed_at, _)) if printed_at.elapsed() < STATS_INTERVAL => return,
            Some((_, previous_copied))
                if previous_copied == copied && sum(current, |topic| topic.lag) == 0 =>
            {
                return;
            }
            Some((printed_at, previous_copied)) => {
                let rate = copied.saturating_sub(previous_copied) as f64 / printed_at.elapsed().as_secs_f64();
                format!("; {}/s", human::count(rate as u64))
            }
            None => String::new(),
        };
        eprintln!("{}{rate}", totals(current));
        self.last_stats = Some((Instant::now(), copied));
    }
}

/// Returns the exit code of a completed import.
fn exit_code(last: &Progress) -> Exit {
    if last.skipped_topics.is_empty() { Exit::Ok } else { Exit::CheckFailed }
}

fn sum(progress: &Progress, field: fn(&TopicProgress) -> u64) -> u64 {
    progress.topics.iter().map(field).sum()
}

fn totals(progress: &Progress) -> String {
    let mut text = format!(
        "{} of {} copied, lag {}",
        human::events(sum(progress, |topic| topic.copied)),
        human::pluralise(progress.topics.len() as u64, "topic"),
        human::count(sum(progress, |topic| topic.lag))
    );
    let slowest = progress.topics.iter().max_by_key(|topic| topic.lag);
    if let Some(slowest) = slowest.filter(|slowest| slowest.lag > 0 && progress.topics.len() > 1) {
        text += &format!(", highest in {}", slowest.topic);
    }
    match sum(progress, |topic| topic.uncommitted) {
        0 => text,
        undecided => format!("{text} ({} waiting for open transactions)", human::count(undecided)),
    }
}

/// Returns a line for each group whose state changed, followed by a line for the phase if it changed.
fn status_changes(previous: Option<&Progress>, current: &Progress) -> Vec<String> {
    let changed =
        current.groups.iter().filter(|row| previous.is_none_or(|previous| !previous.groups.contains(row)));
    let mut lines: Vec<String> =
        changed.map(|row| format!("group {} {}", row.group, group_state_text(row.state).1)).collect();
    if previous.map_or(Phase::Copying, |previous| previous.phase) != current.phase {
        lines.push(format!("{}{}", phase_text(current.phase).1, exceptions(current)));
    }
    lines
}

/// Formats the suffix that lists the skipped topics, such as ` (except a, b: …)`. Empty if there are none.
fn exceptions(progress: &Progress) -> String {
    match &progress.skipped_topics[..] {
        [] => String::new(),
        topics => format!(" (except {}: skipped, or deleted before being fully copied)", topics.join(", ")),
    }
}

/// Returns the JSON name and the message for a phase.
fn phase_text(phase: Phase) -> (&'static str, &'static str) {
    match phase {
        Phase::Copying => ("copying", "the import has fallen behind: do not switch clients to Meridian yet"),
        Phase::ReadersCanSwitch => (
            "readers_can_switch",
            "READERS CAN SWITCH: the import has caught up. Stop a group's members in Kafka, and start \
             them on Meridian once the group is reported as ready",
        ),
        Phase::PublishersCanSwitch => (
            "publishers_can_switch",
            "READERS AND PUBLISHERS CAN SWITCH: the import has caught up, and no imported group has \
             members in Kafka. If Kafka has no other consumers, stop the publishers, and start them on \
             Meridian once Kafka is drained",
        ),
        Phase::Drained => (
            "drained",
            "KAFKA IS DRAINED: no new events for 10 s, and all events are copied. Start the publishers \
             on Meridian, then stop this import",
        ),
    }
}

fn group_state_text(state: GroupState) -> (&'static str, &'static str) {
    match state {
        GroupState::InKafka => ("in_kafka", "is consuming from Kafka; its offsets are being synced"),
        GroupState::AwaitingCopy => {
            ("waits", "has stopped in Kafka, and is waiting for the import to reach its offsets")
        }
        GroupState::Ready => {
            ("ready", "is ready: it has no members in Kafka, and will resume on Meridian where it stopped")
        }
        GroupState::Moved => ("moved", "has moved to Meridian: its offsets are no longer synced"),
        GroupState::InBoth => (
            "in_both",
            "is consuming from both Meridian and Kafka, and processes events twice; stop the members in \
             one of the two systems",
        ),
        GroupState::BadName => (
            "bad_name",
            "is skipped: after special characters are escaped, the group ID is too long or collides with \
             another group",
        ),
        GroupState::Queue => (
            "queue",
            "is skipped on streams that have a work queue of the same name; to import the group, delete \
             that queue",
        ),
        GroupState::Unknown => (
            "unknown",
            "has members in Kafka but no offsets to import (it is a share group or has committed \
             nothing). The members may be consuming these topics",
        ),
    }
}

fn to_json(progress: &Progress) -> Value {
    let topic = |TopicProgress { topic, stream, copied, lag, uncommitted }: &TopicProgress| json!({ "topic": topic, "stream": stream, "copied": copied, "lag": lag, "undecided": uncommitted });
    let group = |row: &GroupStatus| json!({ "group": row.group, "state": group_state_text(row.state).0 });
    json!({
        "phase": phase_text(progress.phase).0, "copied": sum(progress, |topic_row| topic_row.copied), "lag": sum(progress, |topic_row| topic_row.lag),
        "topics": progress.topics.iter().map(topic).collect::<Vec<_>>(),
        "groups": progress.groups.iter().map(group).collect::<Vec<_>>(), "left_out": progress.skipped_topics,
    })
}

/// Prints the plan for `--dry-run`.
pub fn print_plan(plan: &ImportPlan, as_json: bool) -> Outcome {
    let action = |planned: &TopicPlan| match &planned.state {
        StreamState::New => {
            let create =
                format!("create stream {} {}", planned.stream, retention::to_options(&planned.settings));
            let configured = planned.config_summary().join(" and ");
            let separator = if configured.is_empty() { "" } else { ", with " };
            ("new", format!("{}{separator}{configured}", create.trim_end()))
        }
        StreamState::Empty => ("empty", format!("copy into the empty stream {}", planned.stream)),
        StreamState::Resumable => ("begun", format!("resume in stream {}", planned.stream)),
        StreamState::Conflict(reason) => ("in_the_way", format!("cannot be copied: {reason}")),
    };
    let is_possible = plan.topics.iter().all(|planned| !matches!(planned.state, StreamState::Conflict(_)));
    if as_json {
        let topics = plan.topics.iter().map(|planned| {
            let (state, action) = action(planned);
            json!({ "topic": planned.topic, "stream": planned.stream, "partitions": planned.partitions, "offsets": planned.offsets, "state": state, "what": action })
        });
        output::json(
            &json!({ "possible": is_possible, "topics": topics.collect::<Vec<_>>(), "groups": plan.groups }),
        )?;
    } else {
        let width = plan.topics.iter().map(|planned| planned.topic.len()).fold("TOPIC".len(), usize::max);
        output::line(format_args!("{:<width$}  PARTITIONS  {:>14}  ACTION", "TOPIC", "OFFSETS"))?;
        for planned in &plan.topics {
            let offsets = human::count(planned.offsets);
            output::line(format_args!(
                "{:<width$}  {:>10}  {offsets:>14}  {}",
                planned.topic,
                planned.partitions,
                action(planned).1
            ))?;
        }
        let groups = if plan.groups.is_empty() { "none".to_owned() } else { plan.groups.join(", ") };
        output::line(format_args!("groups: {groups}"))?;
    }
    let message =
        "some topics cannot be copied, so the import would fail without copying anything; skip those topics \
     with --exclude"
            .to_owned();
    if is_possible { Ok(Exit::Ok) } else { Err(Failure { exit: Exit::CheckFailed, message }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_after_drain_is_not_a_failure() {
        let after = |phase, skipped_topics: &[&str]| {
            let skipped_topics = skipped_topics.iter().map(|topic| (*topic).to_owned()).collect();
            let last = Progress {
                phase,
                has_caught_up: true,
                topics: Vec::new(),
                groups: Vec::new(),
                skipped_topics,
            };
            Reporter { last_progress: Some(last), ..Reporter::new(false, false) }
        };
        let outcome = |report: Reporter| {
            let (message, exit) = report.on_signal(Exit::Interrupted);
            (exit, message.contains("again"))
        };
        assert_eq!(outcome(after(Phase::Drained, &[])), (Exit::Ok, false));
        assert_eq!(outcome(after(Phase::Drained, &["late"])), (Exit::CheckFailed, false));
        let unreachable =
            Reporter { last_error: Some("Kafka is away".to_owned()), ..after(Phase::Drained, &[]) };
        for report in [Reporter::new(false, false), after(Phase::PublishersCanSwitch, &[]), unreachable] {
            assert_eq!(outcome(report), (Exit::Interrupted, true));
        }
    }
}
