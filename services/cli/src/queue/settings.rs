//! Command-line options for a work queue's settings.

use std::time::Duration;

use meridian_sdk::v1::QueueSettings;
use meridian_terminal::human;

/// Queue settings given on the command line. An omitted option keeps its current or default value.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct QueueSettingsArgs {
    /// Lease duration (visibility timeout), 1s to 12h. A worker must complete the event or renew the lease within this
    /// time. Default for a new queue: 30s.
    #[arg(long, value_name = "TIME", value_parser = parse_nonzero_duration)]
    lease: Option<Duration>,
    /// Number of attempts after which an event moves to the dead-letter queue, at most 1,000. Default for a new queue:
    /// 5.
    #[arg(long, visible_alias = "max-attempts", value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_tries: Option<u32>,
    /// Name of the dead-letter stream, which is created if it does not exist. Default for a new queue:
    /// STREAM.QUEUE.dead.
    #[arg(long, visible_alias = "dead-letter-stream", value_name = "STREAM")]
    dead_letters: Option<String>,
    /// Deliver events with the same key one at a time, in order. A retried event blocks only its own key. Turn off with
    /// `--ordered-by-key=false`.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    ordered_by_key: Option<bool>,
    /// Delay before the first retry. The delay doubles with each further retry, up to 15m. Default for a new queue: 1s.
    #[arg(long, visible_alias = "retry-backoff", value_name = "TIME", value_parser = parse_nonzero_duration)]
    retry_after: Option<Duration>,
    /// Delay between storing an event and its first delivery, at most 15m. Default for a new queue: 0s.
    #[arg(long, value_name = "TIME", value_parser = human::parse_duration)]
    delay: Option<Duration>,
}

/// Parses a duration and rejects zero, which the API would treat as the default.
fn parse_nonzero_duration(text: &str) -> Result<Duration, String> {
    match human::parse_duration(text)? {
        time if time.as_millis() == 0 => {
            Err(format!("duration {text} is too short: expected at least 1ms, such as 1s, 30s or 2m"))
        }
        time => Ok(time),
    }
}

impl QueueSettingsArgs {
    /// Overrides `settings` with the options that were given.
    pub fn apply_to(self, settings: QueueSettings) -> QueueSettings {
        QueueSettings {
            lease_ms: self.lease.map_or(settings.lease_ms, to_millis),
            max_tries: self.max_tries.unwrap_or(settings.max_tries),
            dead_letters: self.dead_letters.unwrap_or(settings.dead_letters),
            ordered_by_key: self.ordered_by_key.unwrap_or(settings.ordered_by_key),
            retry_after_ms: self.retry_after.map_or(settings.retry_after_ms, to_millis),
            delay_ms: self.delay.map_or(settings.delay_ms, to_millis),
        }
    }
}

/// Describes each setting that `queue create` resets. `kept` are the settings that `queue update` would have stored.
pub fn describe_reset_settings(kept: &QueueSettings, stored: &QueueSettings) -> Vec<String> {
    let options = |settings: &QueueSettings| {
        let QueueSettings { lease_ms, max_tries, dead_letters, ordered_by_key, retry_after_ms, delay_ms } =
            settings;
        let time = |ms: &u64| human::format_exact_duration(Duration::from_millis(*ms));
        [
            ("--ordered-by-key", ordered_by_key.to_string()),
            ("--lease", time(lease_ms)),
            ("--max-tries", max_tries.to_string()),
            ("--dead-letters", dead_letters.clone()),
            ("--retry-after", time(retry_after_ms)),
            ("--delay", time(delay_ms)),
        ]
    };
    let changes = options(kept).into_iter().zip(options(stored)).filter(|(old, new)| old != new);
    changes
        .map(|((option, old), (_, new))| {
            format!("omitting {option} resets it from {old} to {new}; for the old value, pass {option}={old}")
        })
        .collect()
}

fn to_millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        settings: QueueSettingsArgs,
    }

    fn apply_command_line(command_line: &str, settings: QueueSettings) -> Result<QueueSettings, clap::Error> {
        let words = std::iter::once("x").chain(command_line.split_whitespace());
        TestCli::try_parse_from(words).map(|command_line| command_line.settings.apply_to(settings))
    }

    fn sample_settings() -> QueueSettings {
        QueueSettings {
            lease_ms: 30_000,
            max_tries: 5,
            dead_letters: "orders.mails.dead".into(),
            ordered_by_key: true,
            retry_after_ms: 1_000,
            delay_ms: 5_000,
        }
    }

    #[test]
    fn preserves_omitted_settings() {
        assert_eq!(apply_command_line("", sample_settings()).unwrap(), sample_settings());
        assert_eq!(apply_command_line("", QueueSettings::default()).unwrap(), QueueSettings::default());
        let changed_settings =
            apply_command_line("--lease 2m --delay 0s --ordered-by-key=false", sample_settings()).unwrap();
        let expected =
            QueueSettings { lease_ms: 120_000, delay_ms: 0, ordered_by_key: false, ..sample_settings() };
        assert_eq!(changed_settings, expected);
        let command_line = "--ordered-by-key --max-tries 3 --dead-letters lost --retry-after 500ms";
        let new_settings = apply_command_line(command_line, QueueSettings::default()).unwrap();
        assert!(new_settings.ordered_by_key);
        assert_eq!(
            (new_settings.max_tries, new_settings.dead_letters.as_str(), new_settings.retry_after_ms),
            (3, "lost", 500)
        );
    }

    #[test]
    fn reports_only_omitted_settings_that_changed() {
        let kept = apply_command_line("--max-tries 3", sample_settings()).unwrap();
        assert!(describe_reset_settings(&kept, &kept).is_empty());
        let stored = QueueSettings { max_tries: 3, ordered_by_key: false, ..sample_settings() };
        let expected = "omitting --ordered-by-key resets it from true to false; for the old value, pass \
                        --ordered-by-key=true";
        assert_eq!(describe_reset_settings(&kept, &stored), [expected]);
    }

    #[test]
    fn rejects_zero_and_unitless_values() {
        for command_line in ["--lease 0s", "--retry-after 0ms", "--max-tries 0", "--lease 5"] {
            assert!(apply_command_line(command_line, sample_settings()).is_err(), "{command_line}");
        }
    }
}
