//! Prints the status of an import: switch-over readiness on stdout, and progress on stderr.

use std::time::{Duration, Instant};

use meridian_import::{GroupRow, GroupState, Phase, Plan, Progress, State, TopicPlan, TopicRow};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use crate::retention;

const LINE_EVERY: Duration = Duration::from_secs(5);

/// Prints changes in the import's status.
pub struct Report {
    as_json: bool,
    /// If set, switch-over messages are suppressed, because events that reach Kafka later are not copied.
    ends_by_itself: bool,
    before: Option<Progress>,
    trouble: Option<String>,
    /// Time and copied event count of the last statistics line.
    said: Option<(Instant, u64)>,
}

impl Report {
    pub fn new(as_json: bool, ends_by_itself: bool) -> Self {
        Self { as_json, ends_by_itself, before: None, trouble: None, said: None }
    }

    pub fn trouble(&mut self, why: String) {
        if self.trouble.as_ref() != Some(&why) {
            eprintln!("meridian: {why}; retrying");
        }
        self.trouble = Some(why);
    }

    pub fn progress(&mut self, now: Progress) -> Result<(), Failure> {
        if self.trouble.take().is_some() {
            eprintln!("meridian: Kafka is reachable again");
        }
        if self.as_json {
            if self.before.as_ref() != Some(&now) {
                output::json(&to_json(&now))?;
            }
        } else {
            self.figures(&now);
            if !self.ends_by_itself {
                news(self.before.as_ref(), &now).into_iter().try_for_each(output::line)?;
            }
        }
        self.before = Some(now);
        Ok(())
    }

    pub fn end(&self, last: &Progress) -> Outcome {
        if self.as_json {
            output::json(&to_json(last))?;
        } else {
            news(None, last).into_iter().take(last.groups.len()).try_for_each(output::line)?;
            output::line(format_args!("caught up: {}{}", totals(last), but(last)))?;
        }
        Ok(exit(last))
    }

    /// Returns the message and exit code for an import stopped by a signal. Stopping after Kafka is drained is the
    /// expected way to finish.
    pub fn stopped(&self, signal: Exit) -> (String, Exit) {
        let is_done =
            |last: &&Progress| last.phase == Phase::Drained && self.trouble.is_none() && !self.ends_by_itself;
        match self.before.as_ref().filter(is_done) {
            Some(last) => (format!("the import stopped after Kafka was drained{}", but(last)), exit(last)),
            None => (
                "the import stopped; run the same command again to resume without duplicating events"
                    .to_owned(),
                signal,
            ),
        }
    }

    /// Prints statistics periodically, unless there is nothing to copy.
    fn figures(&mut self, now: &Progress) {
        let copied = sum(now, |topic| topic.copied);
        let rate = match self.said {
            Some((at, _)) if at.elapsed() < LINE_EVERY => return,
            Some((_, before)) if before == copied && sum(now, |topic| topic.lag) == 0 => return,
            Some((at, before)) => {
                let rate = copied.saturating_sub(before) as f64 / at.elapsed().as_secs_f64();
                format!("; {}/s", human::count(rate as u64))
            }
            None => String::new(),
        };
        eprintln!("{}{rate}", totals(now));
        self.said = Some((Instant::now(), copied));
    }
}

/// Returns the exit code of a completed import.
fn exit(last: &Progress) -> Exit {
    if last.left_out.is_empty() { Exit::Ok } else { Exit::NotSo }
}

fn sum(progress: &Progress, of: fn(&TopicRow) -> u64) -> u64 {
    progress.topics.iter().map(of).sum()
}

fn totals(progress: &Progress) -> String {
    let mut text = format!(
        "{} of {} copied, lag {}",
        human::events(sum(progress, |topic| topic.copied)),
        human::counted(progress.topics.len() as u64, "topic"),
        human::count(sum(progress, |topic| topic.lag))
    );
    let most = progress.topics.iter().max_by_key(|topic| topic.lag);
    if let Some(most) = most.filter(|most| most.lag > 0 && progress.topics.len() > 1) {
        text += &format!(", highest in {}", most.topic);
    }
    match sum(progress, |topic| topic.undecided) {
        0 => text,
        undecided => format!("{text} ({} waiting for open transactions)", human::count(undecided)),
    }
}

/// Returns a line for each group whose state changed, followed by a line for the phase if it changed.
fn news(before: Option<&Progress>, now: &Progress) -> Vec<String> {
    let changed = now.groups.iter().filter(|row| before.is_none_or(|before| !before.groups.contains(row)));
    let mut lines: Vec<String> =
        changed.map(|row| format!("group {} {}", row.group, of_group(row.state).1)).collect();
    if before.map_or(Phase::Copying, |before| before.phase) != now.phase {
        lines.push(format!("{}{}", of_phase(now.phase).1, but(now)));
    }
    lines
}

/// Formats the topics that the overall status does not cover.
fn but(progress: &Progress) -> String {
    match &progress.left_out[..] {
        [] => String::new(),
        topics => format!(" (except {}: skipped, or deleted before being fully copied)", topics.join(", ")),
    }
}

/// Returns the JSON name and the message for a phase.
fn of_phase(phase: Phase) -> (&'static str, &'static str) {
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

fn of_group(state: GroupState) -> (&'static str, &'static str) {
    match state {
        GroupState::InKafka => ("in_kafka", "is consuming from Kafka; its offsets are being synced"),
        GroupState::Waits => {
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
    let topic = |TopicRow { topic, stream, copied, lag, undecided }: &TopicRow| json!({ "topic": topic, "stream": stream, "copied": copied, "lag": lag, "undecided": undecided });
    let group = |row: &GroupRow| json!({ "group": row.group, "state": of_group(row.state).0 });
    json!({
        "phase": of_phase(progress.phase).0, "copied": sum(progress, |of| of.copied), "lag": sum(progress, |of| of.lag),
        "topics": progress.topics.iter().map(topic).collect::<Vec<_>>(),
        "groups": progress.groups.iter().map(group).collect::<Vec<_>>(), "left_out": progress.left_out,
    })
}

/// Prints the plan for `--dry-run`.
pub fn plan(plan: &Plan, as_json: bool) -> Outcome {
    let what = |of: &TopicPlan| match &of.state {
        State::New => {
            let made = format!("create stream {} {}", of.stream, retention::options(&of.settings));
            let configured = of.configured().join(" and ");
            let with = if configured.is_empty() { "" } else { ", with " };
            ("new", format!("{}{with}{configured}", made.trim_end()))
        }
        State::Empty => ("empty", format!("copy into the empty stream {}", of.stream)),
        State::Begun => ("begun", format!("resume in stream {}", of.stream)),
        State::InTheWay(why) => ("in_the_way", format!("cannot be copied: {why}")),
    };
    let is_possible = plan.topics.iter().all(|of| !matches!(of.state, State::InTheWay(_)));
    if as_json {
        let topics = plan.topics.iter().map(|of| {
            let (state, what) = what(of);
            json!({ "topic": of.topic, "stream": of.stream, "partitions": of.partitions, "offsets": of.offsets, "state": state, "what": what })
        });
        output::json(
            &json!({ "possible": is_possible, "topics": topics.collect::<Vec<_>>(), "groups": plan.groups }),
        )?;
    } else {
        let width = plan.topics.iter().map(|of| of.topic.len()).fold("TOPIC".len(), usize::max);
        output::line(format_args!("{:<width$}  PARTITIONS  {:>14}  ACTION", "TOPIC", "OFFSETS"))?;
        for of in &plan.topics {
            let offsets = human::count(of.offsets);
            output::line(format_args!(
                "{:<width$}  {:>10}  {offsets:>14}  {}",
                of.topic,
                of.partitions,
                what(of).1
            ))?;
        }
        let groups = if plan.groups.is_empty() { "none".to_owned() } else { plan.groups.join(", ") };
        output::line(format_args!("groups: {groups}"))?;
    }
    let message =
        "some topics cannot be copied, so the import would fail without copying anything; skip those topics \
     with --exclude"
            .to_owned();
    if is_possible { Ok(Exit::Ok) } else { Err(Failure { exit: Exit::NotSo, message }) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_signal_is_no_failure_while_kafka_is_drained() {
        let after = |phase, left_out: &[&str]| {
            let left_out = left_out.iter().map(|topic| (*topic).to_owned()).collect();
            let last =
                Progress { phase, has_caught_up: true, topics: Vec::new(), groups: Vec::new(), left_out };
            Report { before: Some(last), ..Report::new(false, false) }
        };
        let ends = |report: Report| {
            let (said, exit) = report.stopped(Exit::Interrupted);
            (exit, said.contains("again"))
        };
        assert_eq!(ends(after(Phase::Drained, &[])), (Exit::Ok, false));
        assert_eq!(ends(after(Phase::Drained, &["late"])), (Exit::NotSo, false));
        let away = Report { trouble: Some("Kafka is away".to_owned()), ..after(Phase::Drained, &[]) };
        for report in [Report::new(false, false), after(Phase::PublishersCanSwitch, &[]), away] {
            assert_eq!(ends(report), (Exit::Interrupted, true));
        }
    }
}
