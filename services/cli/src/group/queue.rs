//! Formats a work queue's settings and event counts for CLI output.

use std::time::Duration;

use meridian_sdk::v1::{QueueCounts, QueueSettings};
use meridian_terminal::colour::Severity;
use meridian_terminal::output::TextPage;
use meridian_terminal::{human, timestamp};
use serde::Serialize;

/// The counts and settings of a work queue.
#[derive(Debug, Serialize)]
pub struct QueueDetails {
    #[serde(rename = "leased")]
    leased_events: u64,
    #[serde(rename = "delayed")]
    delayed_events: u64,
    /// Events that are waiting for their own delivery time.
    #[serde(rename = "scheduled")]
    scheduled_events: u64,
    /// The earliest of those events.
    pub next_scheduled: Vec<ScheduledEventRow>,
    /// Events blocked by an earlier event with the same key.
    #[serde(rename = "behind_keys")]
    events_blocked_by_key: u64,
    /// Dead letters that have not been redriven.
    #[serde(rename = "dead")]
    dead_letter_count: u64,
    /// Number of events lost: `events_deleted_unprocessed`, plus dead letters whose stream was deleted.
    #[serde(rename = "lost")]
    lost_events: u64,
    /// Events deleted by retention, a trim or compaction before a worker processed them.
    #[serde(rename = "dropped")]
    events_deleted_unprocessed: u64,
    settings: QueueSettingsOutput,
}

#[derive(Debug, Serialize)]
pub struct ScheduledEventRow {
    /// In the form that `queue explain` accepts.
    pub position: String,
    pub deliver_at_ms: u64,
}

/// Queue settings as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct QueueSettingsOutput {
    lease_ms: u64,
    max_tries: u32,
    /// Name of the dead-letter stream.
    #[serde(rename = "dead_letters")]
    dead_letter_stream: String,
    ordered_by_key: bool,
    #[serde(rename = "retry_after_ms")]
    first_retry_delay_ms: u64,
    #[serde(rename = "delay_ms")]
    delivery_delay_ms: u64,
}

impl QueueDetails {
    /// Builds the view from a node's response. Returns `None` if the group is not a queue.
    pub fn new(settings: Option<QueueSettings>, counts: Option<QueueCounts>) -> Option<Self> {
        let QueueCounts { leased, delayed, scheduled, behind_keys, dead, lost, dropped, .. } =
            counts.unwrap_or_default();
        Some(Self {
            leased_events: leased,
            delayed_events: delayed,
            scheduled_events: scheduled,
            next_scheduled: Vec::new(),
            events_blocked_by_key: behind_keys,
            dead_letter_count: dead,
            lost_events: lost + dropped,
            events_deleted_unprocessed: dropped,
            settings: settings?.into(),
        })
    }

    /// Appends the counts and settings as text.
    pub fn write_to(&self, page: &mut TextPage) {
        let (leased, delayed) =
            (human::format_count(self.leased_events), human::format_count(self.delayed_events));
        let blocked_count_text = human::format_count(self.events_blocked_by_key);
        page.append_line(format_args!(
            "in progress:  {leased} leased, {delayed} delayed, {blocked_count_text} blocked by an earlier event with \
             the same key"
        ));
        if self.scheduled_events > 0 {
            page.append_line(format_args!(
                "scheduled:    {}",
                human::format_event_count(self.scheduled_events)
            ));
        }
        let dead = human::format_event_count(self.dead_letter_count);
        let tone = if self.dead_letter_count > 0 { Severity::Warning } else { Severity::Normal };
        page.append_line(format_args!("dead letters: {}", tone.paint(&dead)));
        if self.events_deleted_unprocessed > 0 {
            let dropped = human::format_event_count(self.events_deleted_unprocessed);
            let dropped = Severity::Warning.paint(&dropped);
            page.append_line(format_args!(
                "lost:         {dropped} never processed (deleted by retention, a trim or compaction, or part of \
                 a skipped transaction). This may be an overestimate if the stream has transactions"
            ));
        }
        if self.lost_events > self.events_deleted_unprocessed {
            let lost = human::format_event_count(self.lost_events - self.events_deleted_unprocessed);
            page.append_line(format_args!(
                "lost:         {lost}, because the dead-letter stream was deleted"
            ));
        }
        self.settings.append_to_page(page);
    }

    pub fn write_scheduled_events(&self, page: &mut TextPage) {
        if !self.next_scheduled.is_empty() {
            page.append_line("");
            page.append_line(format_args!("{:<30} DELIVERY TIME", "SCHEDULED EVENT"));
        }
        for ScheduledEventRow { position, deliver_at_ms } in &self.next_scheduled {
            page.append_line(format_args!("{position:<30} {}", timestamp::format_utc(*deliver_at_ms)));
        }
    }
}

impl From<QueueSettings> for QueueSettingsOutput {
    fn from(settings: QueueSettings) -> Self {
        Self {
            lease_ms: settings.lease_ms,
            max_tries: settings.max_tries,
            dead_letter_stream: settings.dead_letters,
            ordered_by_key: settings.ordered_by_key,
            first_retry_delay_ms: settings.retry_after_ms,
            delivery_delay_ms: settings.delay_ms,
        }
    }
}

impl QueueSettingsOutput {
    /// Appends one line per setting.
    pub fn append_to_page(&self, page: &mut TextPage) {
        let format_ms = |ms| human::format_exact_duration(Duration::from_millis(ms));
        page.append_line(format_args!("lease:        {}", format_ms(self.lease_ms)));
        let attempts_text = match self.max_tries {
            1 => "one".to_owned(),
            max_attempts => format!(
                "at most {}, first retry after {}",
                human::format_count(u64::from(max_attempts)),
                format_ms(self.first_retry_delay_ms)
            ),
        };
        page.append_line(format_args!("attempts:     {attempts_text}"));
        page.append_line(format_args!("DLQ stream:   {}", self.dead_letter_stream));
        let ordering_label = if self.ordered_by_key { "by key" } else { "none" };
        page.append_line(format_args!("order:        {ordering_label}"));
        if self.delivery_delay_ms > 0 {
            page.append_line(format_args!("delay:        {}", format_ms(self.delivery_delay_ms)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render_changed_settings(change: fn(&mut QueueSettings)) -> String {
        let mut settings = QueueSettings {
            lease_ms: 30_000,
            max_tries: 5,
            dead_letters: "orders.mails.dead".into(),
            ordered_by_key: true,
            retry_after_ms: 1_000,
            delay_ms: 5_000,
        };
        change(&mut settings);
        let mut page = TextPage::default();
        QueueSettingsOutput::from(settings).append_to_page(&mut page);
        page.as_str().to_owned()
    }

    #[test]
    fn prints_one_setting_per_line() {
        assert_eq!(
            render_changed_settings(|_| {}),
            "lease:        30s\n\
             attempts:     at most 5, first retry after 1s\n\
             DLQ stream:   orders.mails.dead\n\
             order:        by key\n\
             delay:        5s\n"
        );
        assert!(
            render_changed_settings(|settings| settings.max_tries = 1).contains("attempts:     one\n"),
            "there is no second"
        );
    }
}
