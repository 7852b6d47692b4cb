//! Prints the status of `meridian import`. Whether clients can switch over to Meridian goes to stdout, and progress
//! goes to stderr.

use std::time::{Duration, Instant};

use meridian_import::{
    DestinationState, GroupMigrationState, GroupStatus, ImportPhase, ImportPlan, ImportProgress, TopicPlan,
    TopicProgress,
};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output};
use serde_json::{Value, json};

use crate::retention;

const STATS_PRINT_INTERVAL: Duration = Duration::from_secs(5);

/// Prints changes in the import's status.
pub struct ImportReporter {
    as_json: bool,
    /// Whether the import exits once it has caught up. If so, clients are never told to switch over, because later
    /// Kafka events are not copied.
    until_caught_up: bool,
    last_progress: Option<ImportProgress>,
    last_error: Option<String>,
    /// When the last statistics line was printed, and how many events had been copied by then.
    last_stats_time_and_event_count: Option<(Instant, u64)>,
}

impl ImportReporter {
    pub fn new(as_json: bool, until_caught_up: bool) -> Self {
        Self {
            as_json,
            until_caught_up,
            last_progress: None,
            last_error: None,
            last_stats_time_and_event_count: None,
        }
    }

    pub fn on_error(&mut self, reason: String) {
        if self.last_error.as_ref() != Some(&reason) {
            eprintln!("meridian: {reason}; retrying");
        }
        self.last_error = Some(reason);
    }

    pub fn on_progress(&mut self, progress: ImportProgress) -> Result<(), CommandFailure> {
        if self.last_error.take().is_some() {
            eprintln!("meridian: the source is reachable again");
        }
        if self.as_json {
            if self.last_progress.as_ref() != Some(&progress) {
                output::print_json(&import_progress_to_json(&progress))?;
            }
        } else {
            self.print_stats(&progress);
            if !self.until_caught_up {
                status_change_lines(self.last_progress.as_ref(), &progress)
                    .into_iter()
                    .try_for_each(output::print_line)?;
            }
        }
        self.last_progress = Some(progress);
        Ok(())
    }

    pub fn finish(&self, final_progress: &ImportProgress) -> CommandOutcome {
        if self.as_json {
            output::print_json(&import_progress_to_json(final_progress))?;
        } else {
            status_change_lines(None, final_progress)
                .into_iter()
                .take(final_progress.groups.len())
                .try_for_each(output::print_line)?;
            output::print_line(format_args!(
                "caught up: {}{}",
                format_import_totals(final_progress),
                format_skipped_topics(final_progress)
            ))?;
        }
        Ok(import_exit_code(final_progress))
    }

    /// Returns the message and exit code for an import stopped by a signal. A signal after all events have been copied
    /// from Kafka is the normal way to finish an import.
    pub fn signal_message_and_exit_code(&self, signal: CommandExitCode) -> (String, CommandExitCode) {
        let is_done = |final_progress: &&ImportProgress| {
            final_progress.phase == ImportPhase::Drained && self.last_error.is_none() && !self.until_caught_up
        };
        match self.last_progress.as_ref().filter(is_done) {
            Some(final_progress) => (
                format!(
                    "the import stopped after all events were copied from Kafka{}",
                    format_skipped_topics(final_progress)
                ),
                import_exit_code(final_progress),
            ),
            None => (
                "the import stopped; run the same command again to resume without duplicating events"
                    .to_owned(),
                signal,
            ),
        }
    }

    /// Prints statistics periodically, unless there is nothing to copy.
    fn print_stats(&mut self, progress: &ImportProgress) {
        let copied_events = sum_over_topics(progress, |topic| topic.copied_events);
        let copy_rate = match self.last_stats_time_and_event_count {
            Some((printed_at, _)) if printed_at.elapsed() < STATS_PRINT_INTERVAL => return,
            Some((_, previous_copied))
                if previous_copied == copied_events
                    && sum_over_topics(progress, |topic| topic.uncopied_offset_count) == 0 =>
            {
                return;
            }
            Some((printed_at, previous_copied)) => {
                let copy_rate =
                    copied_events.saturating_sub(previous_copied) as f64 / printed_at.elapsed().as_secs_f64();
                format!("; {}/s", human::format_count(copy_rate as u64))
            }
            None => String::new(),
        };
        eprintln!("{}{copy_rate}", format_import_totals(progress));
        self.last_stats_time_and_event_count = Some((Instant::now(), copied_events));
    }
}

/// Returns the exit code of a completed import.
fn import_exit_code(final_progress: &ImportProgress) -> CommandExitCode {
    if final_progress.skipped_topics.is_empty() { CommandExitCode::Ok } else { CommandExitCode::CheckFailed }
}

fn sum_over_topics(progress: &ImportProgress, field: fn(&TopicProgress) -> u64) -> u64 {
    progress.topics.iter().map(field).sum()
}

fn format_import_totals(progress: &ImportProgress) -> String {
    let mut text = format!(
        "{} of {} copied, lag {}",
        human::format_event_count(sum_over_topics(progress, |topic| topic.copied_events)),
        human::format_count_with_noun(progress.topics.len() as u64, "topic"),
        human::format_count(sum_over_topics(progress, |topic| topic.uncopied_offset_count))
    );
    let slowest_topic = progress.topics.iter().max_by_key(|topic| topic.uncopied_offset_count);
    if let Some(slowest_topic) = slowest_topic
        .filter(|slowest_topic| slowest_topic.uncopied_offset_count > 0 && progress.topics.len() > 1)
    {
        text += &format!(", highest in {}", slowest_topic.topic);
    }
    match sum_over_topics(progress, |topic| topic.offsets_blocked_by_transaction) {
        0 => text,
        uncommitted => format!("{text} ({} waiting for open transactions)", human::format_count(uncommitted)),
    }
}

/// Returns a line for each group whose state changed, followed by a line for the phase if it changed.
fn status_change_lines(previous: Option<&ImportProgress>, progress: &ImportProgress) -> Vec<String> {
    let changed_groups =
        progress.groups.iter().filter(|row| previous.is_none_or(|previous| !previous.groups.contains(row)));
    let mut lines: Vec<String> = changed_groups
        .map(|row| format!("group {} {}", row.kafka_group_id, group_state_name_and_message(row.state).1))
        .collect();
    if previous.map_or(ImportPhase::Copying, |previous| previous.phase) != progress.phase {
        lines.push(format!(
            "{}{}",
            phase_name_and_message(progress.phase).1,
            format_skipped_topics(progress)
        ));
    }
    lines
}

/// Formats the suffix that lists the skipped topics, such as ` (except a, b: …)`. Empty if there are none.
fn format_skipped_topics(progress: &ImportProgress) -> String {
    match &progress.skipped_topics[..] {
        [] => String::new(),
        topics => format!(" (except {}: skipped, or deleted before being fully copied)", topics.join(", ")),
    }
}

/// Returns the JSON name and the message for a phase.
fn phase_name_and_message(phase: ImportPhase) -> (&'static str, &'static str) {
    match phase {
        ImportPhase::Copying => {
            ("copying", "the import has fallen behind: do not switch clients to Meridian yet")
        }
        ImportPhase::ReadersCanSwitch => (
            "readers_can_switch",
            "READERS CAN SWITCH: the import has caught up. Stop a group's members in Kafka, and start \
             them on Meridian once the group is reported as ready",
        ),
        ImportPhase::PublishersCanSwitch => (
            "publishers_can_switch",
            "READERS AND PUBLISHERS CAN SWITCH: the import has caught up, and no imported group has \
             members in Kafka. If Kafka has no other consumers, stop the publishers, and start them on \
             Meridian once Kafka is drained",
        ),
        ImportPhase::Drained => (
            "drained",
            "KAFKA IS DRAINED: no new events for 10 s, and all events are copied. Start the publishers \
             on Meridian, then stop this import",
        ),
    }
}

fn group_state_name_and_message(state: GroupMigrationState) -> (&'static str, &'static str) {
    match state {
        GroupMigrationState::ActiveInKafka => {
            ("in_kafka", "is consuming from Kafka; its offsets are being synced")
        }
        GroupMigrationState::AwaitingEventCopy => (
            "waits",
            "has no members in Kafka, but is not ready: the import has not yet copied the events up to \
             the group's committed offsets",
        ),
        GroupMigrationState::ReadyToSwitch => {
            ("ready", "is ready: it has no members in Kafka, and will resume on Meridian where it stopped")
        }
        GroupMigrationState::MovedToMeridian => {
            ("moved", "has moved to Meridian: its offsets are no longer synced")
        }
        GroupMigrationState::ActiveInKafkaAndMeridian => (
            "in_both",
            "is consuming from both Meridian and Kafka, and processes events twice; stop the members in \
             one of the two systems",
        ),
        GroupMigrationState::InvalidName => (
            "bad_name",
            "is skipped: after special characters are escaped, its group ID is too long or the same as \
             another group's ID",
        ),
        GroupMigrationState::NameUsedByQueue => (
            "queue",
            "is skipped on streams that have a work queue of the same name; to import the group, delete \
             that queue",
        ),
        GroupMigrationState::TopicsUnknown => (
            "unknown",
            "has members in Kafka that may be consuming the imported topics, but has no offsets to \
             import (it is a share group, or has never committed an offset)",
        ),
    }
}

fn import_progress_to_json(progress: &ImportProgress) -> Value {
    let topic_to_json = |TopicProgress {
                             topic,
                             stream,
                             copied_events,
                             uncopied_offset_count,
                             offsets_blocked_by_transaction,
                             dropped_settings,
                         }: &TopicProgress| json!({ "topic": topic, "stream": stream, "copied": copied_events, "lag": uncopied_offset_count, "undecided": offsets_blocked_by_transaction, "dropped_settings": dropped_settings });
    let group = |row: &GroupStatus| json!({ "group": row.kafka_group_id, "state": group_state_name_and_message(row.state).0 });
    json!({
        "phase": phase_name_and_message(progress.phase).0, "copied": sum_over_topics(progress, |topic_row| topic_row.copied_events), "lag": sum_over_topics(progress, |topic_row| topic_row.uncopied_offset_count),
        "topics": progress.topics.iter().map(topic_to_json).collect::<Vec<_>>(),
        "groups": progress.groups.iter().map(group).collect::<Vec<_>>(), "left_out": progress.skipped_topics,
    })
}

/// Prints the plan for `--dry-run`.
pub fn print_import_plan(plan: &ImportPlan, as_json: bool) -> CommandOutcome {
    let describe_action = |topic_plan: &TopicPlan| match &topic_plan.destination_state {
        DestinationState::New => {
            let create_action = format!(
                "create stream {} {}",
                topic_plan.stream,
                retention::format_retention_as_flags(&topic_plan.settings)
            );
            let config_summary = topic_plan.config_summary().join(" and ");
            let separator = if config_summary.is_empty() { "" } else { ", with " };
            ("new", format!("{}{separator}{config_summary}", create_action.trim_end()))
        }
        DestinationState::Empty => ("empty", format!("copy into the empty stream {}", topic_plan.stream)),
        DestinationState::Resumable => ("begun", format!("resume in stream {}", topic_plan.stream)),
        DestinationState::Conflict(reason) => ("in_the_way", format!("cannot be copied: {reason}")),
    };
    let can_import = plan
        .topics
        .iter()
        .all(|topic_plan| !matches!(topic_plan.destination_state, DestinationState::Conflict(_)));
    if as_json {
        let topics = plan.topics.iter().map(|topic_plan| {
            let (state, action) = describe_action(topic_plan);
            json!({ "topic": topic_plan.topic, "stream": topic_plan.stream, "partitions": topic_plan.partition_count, "offsets": topic_plan.offset_count, "state": state, "what": action, "dropped_settings": topic_plan.dropped_settings })
        });
        output::print_json(
            &json!({ "possible": can_import, "topics": topics.collect::<Vec<_>>(), "groups": plan.groups, "schemas": plan.schema_versions_to_copy }),
        )?;
    } else {
        let topic_column_width =
            plan.topics.iter().map(|topic_plan| topic_plan.topic.len()).fold("TOPIC".len(), usize::max);
        output::print_line(format_args!(
            "{:<topic_column_width$}  PARTITIONS  {:>14}  ACTION",
            "TOPIC", "OFFSETS"
        ))?;
        for topic_plan in &plan.topics {
            let offset_count_text = human::format_count(topic_plan.offset_count);
            output::print_line(format_args!(
                "{:<topic_column_width$}  {:>10}  {offset_count_text:>14}  {}",
                topic_plan.topic,
                topic_plan.partition_count,
                describe_action(topic_plan).1
            ))?;
        }
        plan.topics
            .iter()
            .filter_map(TopicPlan::dropped_settings_message)
            .try_for_each(output::print_line)?;
        let group_list_text = if plan.groups.is_empty() { "none".to_owned() } else { plan.groups.join(", ") };
        output::print_line(format_args!("groups: {group_list_text}"))?;
        if let Some(count) = plan.schema_versions_to_copy {
            output::print_line(format_args!(
                "schema versions to copy: {}",
                human::format_count(count as u64)
            ))?;
        }
    }
    let message =
        "some topics cannot be copied, so nothing would be imported; skip those topics with --exclude"
            .to_owned();
    if can_import {
        Ok(CommandExitCode::Ok)
    } else {
        Err(CommandFailure { exit_code: CommandExitCode::CheckFailed, message })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signal_after_drain_is_not_a_failure() {
        let reporter_in_phase = |phase, skipped_topics: &[&str]| {
            let skipped_topics = skipped_topics.iter().map(|topic| (*topic).to_owned()).collect();
            let final_progress = ImportProgress {
                phase,
                has_caught_up: true,
                topics: Vec::new(),
                groups: Vec::new(),
                skipped_topics,
            };
            ImportReporter { last_progress: Some(final_progress), ..ImportReporter::new(false, false) }
        };
        let outcome_on_signal = |report: ImportReporter| {
            let (message, exit) = report.signal_message_and_exit_code(CommandExitCode::Interrupted);
            (exit, message.contains("again"))
        };
        assert_eq!(
            outcome_on_signal(reporter_in_phase(ImportPhase::Drained, &[])),
            (CommandExitCode::Ok, false)
        );
        assert_eq!(
            outcome_on_signal(reporter_in_phase(ImportPhase::Drained, &["late"])),
            (CommandExitCode::CheckFailed, false)
        );
        let unreachable_reporter = ImportReporter {
            last_error: Some("Kafka is away".to_owned()),
            ..reporter_in_phase(ImportPhase::Drained, &[])
        };
        for report in [
            ImportReporter::new(false, false),
            reporter_in_phase(ImportPhase::PublishersCanSwitch, &[]),
            unreachable_reporter,
        ] {
            assert_eq!(outcome_on_signal(report), (CommandExitCode::Interrupted, true));
        }
    }
}
