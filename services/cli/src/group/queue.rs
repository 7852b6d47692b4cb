//! Formats the queue-specific part of a group: its settings and event counts.

use std::time::Duration;

use meridian_sdk::v1::{QueueCounts, QueueSettings};
use meridian_terminal::colour::Tone;
use meridian_terminal::human;
use meridian_terminal::output::Page;
use serde::Serialize;

/// The counts and settings of a work queue.
#[derive(Debug, Serialize)]
pub struct QueueView {
    leased: u64,
    delayed: u64,
    /// Events blocked by an earlier event with the same key.
    behind_keys: u64,
    /// Dead letters that have not been redriven.
    dead: u64,
    /// Number of events lost: those in `dropped`, plus dead letters whose stream was deleted.
    lost: u64,
    /// Events deleted by retention or a trim before a worker processed them.
    dropped: u64,
    settings: QueueSettingsView,
}

/// Queue settings as shown in text and JSON output.
#[derive(Debug, Serialize)]
pub struct QueueSettingsView {
    lease_ms: u64,
    max_tries: u32,
    /// Name of the dead-letter stream.
    dead_letters: String,
    ordered_by_key: bool,
    retry_after_ms: u64,
    delay_ms: u64,
}

impl QueueView {
    /// Builds the view from a node's response. Returns `None` if the group is not a queue.
    pub fn new(settings: Option<QueueSettings>, counts: Option<QueueCounts>) -> Option<Self> {
        let QueueCounts { leased, delayed, behind_keys, dead, lost, dropped, .. } =
            counts.unwrap_or_default();
        Some(Self {
            leased,
            delayed,
            behind_keys,
            dead,
            lost: lost + dropped,
            dropped,
            settings: settings?.into(),
        })
    }

    /// Appends the counts and settings as text.
    pub fn write_to(&self, page: &mut Page) {
        let (leased, delayed) = (human::format_count(self.leased), human::format_count(self.delayed));
        let blocked_count_text = human::format_count(self.behind_keys);
        page.print_line(format_args!(
            "in progress:  {leased} leased, {delayed} delayed, {blocked_count_text} blocked by an earlier event with \
             the same key"
        ));
        let dead = human::events(self.dead);
        let tone = if self.dead > 0 { Tone::Warning } else { Tone::Normal };
        page.print_line(format_args!("dead letters: {}", tone.paint(&dead)));
        if self.dropped > 0 {
            let dropped = human::events(self.dropped);
            let dropped = Tone::Warning.paint(&dropped);
            page.print_line(format_args!(
                "lost:         {dropped} never processed (deleted by retention or a trim, or part of a \
                 skipped transaction). This may be an overestimate if the stream has transactions"
            ));
        }
        if self.lost > self.dropped {
            let lost = human::events(self.lost - self.dropped);
            page.print_line(format_args!("lost:         {lost}, because the dead-letter stream was deleted"));
        }
        self.settings.append_to_page(page);
    }
}

impl From<QueueSettings> for QueueSettingsView {
    fn from(settings: QueueSettings) -> Self {
        Self {
            lease_ms: settings.lease_ms,
            max_tries: settings.max_tries,
            dead_letters: settings.dead_letters,
            ordered_by_key: settings.ordered_by_key,
            retry_after_ms: settings.retry_after_ms,
            delay_ms: settings.delay_ms,
        }
    }
}

impl QueueSettingsView {
    /// Appends one line per setting.
    pub fn append_to_page(&self, page: &mut Page) {
        let format_ms = |ms| human::exact_time(Duration::from_millis(ms));
        page.print_line(format_args!("lease:        {}", format_ms(self.lease_ms)));
        let attempts_text = match self.max_tries {
            1 => "one".to_owned(),
            max_attempts => format!(
                "at most {}, first retry after {}",
                human::format_count(u64::from(max_attempts)),
                format_ms(self.retry_after_ms)
            ),
        };
        page.print_line(format_args!("attempts:     {attempts_text}"));
        page.print_line(format_args!("DLQ stream:   {}", self.dead_letters));
        let ordering_label = if self.ordered_by_key { "by key" } else { "none" };
        page.print_line(format_args!("order:        {ordering_label}"));
        if self.delay_ms > 0 {
            page.print_line(format_args!("delay:        {}", format_ms(self.delay_ms)));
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
        let mut page = Page::default();
        QueueSettingsView::from(settings).append_to_page(&mut page);
        page.print_text().to_owned()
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
