//! Implements `meridian publish`, which publishes each event of a file exactly once and in order per key.

mod progress;
mod stats;

use std::io::{IsTerminal as _, stdin};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use meridian_connect::target::ConnectionFlags;
use meridian_ingest::{
    InputError, InputEvent, InputFormat, InputSource, KeyAndDeliveryOptions, KeyAndTimeFieldNames,
    ReadOptions,
};
use meridian_schema_cli::{EncodeArgs, EventEncoder};
use meridian_sdk::{Client, Codec, Header, PublishError, Publisher, PublisherOptions, Reason, Trace};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, output, suggest, timestamp};
use meridian_types::Timestamp;
use meridian_types::limits::{BATCH_BYTES, REGIONS_WITHIN};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};

use self::progress::PublishProgress;
use self::stats::{PendingEvent, PublishStats, record_deliveries};

/// Advice for a region that accepts no events.
const NO_MAJORITY_ADVICE: &str = "a region accepts events only while a majority of its nodes is running (see `meridian node list`). Start \
 the nodes that are down, or publish to another region with --region NAME or --endpoint URL. A home stream accepts \
 events only while its home does. With --survive region, the home fails over automatically if the tenant is in sync \
 (see `meridian tenant list`) and a majority of the regions is running. If that setting does not cover the stream and \
 its home is down, move it with `meridian stream move STREAM --to REGION --force`. If all nodes are running, \
 `meridian check` shows whether a shard is damaged";
/// Advice for a stream whose restore has not finished.
const RESTORE_ADVICE: &str =
    "if `meridian backup restore` was interrupted, run it again to finish the restore";
/// Advice for a publisher that is blocked by a quota.
const QUOTA_ADVICE: &str =
    "publishing is throttled by a quota (see `meridian quota list`). Raise the quota, or increase --timeout";
/// Time to wait for in-flight events after a signal.
const SHUTDOWN_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Arguments for `meridian publish`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream.
    stream: String,
    /// JSON file to publish; reads standard input if omitted or `-`. Each JSON value or top-level array element becomes
    /// one event, and values can span lines. The file can be UTF-8 or UTF-16, and can be compressed with gzip or zstd.
    /// Output of `consume --with-metadata` is detected and republished with its keys, timestamps and headers.
    #[arg(long, short, value_name = "FILE", default_value = "-", hide_default_value = true)]
    file: PathBuf,
    /// JSON field to use as the event key. Events with the same key stay in order.
    #[arg(long, value_name = "NAME")]
    key_field: Option<String>,
    /// JSON field to use as the event timestamp: a date and time, or Unix seconds or milliseconds. Default: the current
    /// time.
    #[arg(long, value_name = "NAME")]
    time_field: Option<String>,
    /// Publish events that are missing the `--key-field` or `--time-field` field. By default, the command fails if none
    /// of the first events has the field.
    #[arg(long)]
    allow_missing: bool,
    /// Make it safe to repeat this command within the stream's idempotency window: events that are already stored are
    /// not stored again. The first event has this idempotency key, and the Nth has `KEY#N`. An event that differs from
    /// the stored one fails.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    /// JSON field to use as each event's idempotency key. Every event must have it.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["idempotency_key", "text"])]
    idempotency_key_field: Option<String>,
    /// Work queues do not deliver the events before this time, such as 2026-06-15T12:00:00Z, at most 30 days ahead.
    /// Times without a zone offset are UTC.
    #[arg(long, value_name = "TIME", value_parser = timestamp::parse_absolute_time)]
    deliver_at: Option<Timestamp>,
    /// Work queues deliver each event this long after it was read, such as 90m or 7d.
    #[arg(long, value_name = "TIME", value_parser = human::parse_duration, conflicts_with = "deliver_at")]
    delay: Option<Duration>,
    /// JSON field to use as each event's delivery time, in the formats of `--time-field`. Every event must have it, and
    /// null means no delay.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["deliver_at", "delay", "text"])]
    deliver_at_field: Option<String>,
    /// Add a header to every event. Can be repeated. If the environment variables TRACEPARENT and TRACESTATE are set,
    /// they are added as headers to events that have no trace context.
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_header)]
    header: Vec<Header>,
    /// Parse each value as an event with metadata:
    /// {"key":"a","value":null,"timestamp":1709553600000,"headers":[{"name":"b","value":"c"}]}. Only "value" is
    /// required.
    #[arg(long, conflicts_with_all = ["key_field", "time_field"])]
    with_metadata: bool,
    /// Publish each JSON value unchanged: do not split arrays or detect events with metadata.
    #[arg(long, conflicts_with = "with_metadata")]
    verbatim: bool,
    /// Publish each line unchanged, without parsing it as JSON. Empty lines are skipped.
    #[arg(long, conflicts_with_all = ["key_field", "time_field", "with_metadata"])]
    text: bool,
    /// Skip the first N events, for example to resume an interrupted run.
    #[arg(long, value_name = "N", default_value_t = 0)]
    skip: u64,
    /// Fail if there is no progress (no acknowledgement and no response from any node) for this long.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_duration)]
    timeout: Duration,
    /// Maximum batch size.
    #[arg(long, value_name = "SIZE", default_value = "256KiB", value_parser = parse_batch_bytes, allow_negative_numbers = true)]
    batch_bytes: u64,
    #[arg(long, visible_alias = "compression", value_name = "NAME", default_value = "lz4", value_parser = parse_codec, help = codec_help())]
    codec: Codec,
    /// Acknowledge each event only after N regions have it on disk. The region that you publish to counts as one.
    #[arg(long, alias = "regions", value_name = "N", value_parser = parse_region_count)]
    min_regions: Option<u32>,
    /// How long to wait for an event to reach the number of regions set by `--min-regions`, at most 30s. An event that
    /// times out is still stored, and the summary reports how many events had not reached enough regions.
    #[arg(long, visible_alias = "regions-timeout", value_name = "TIME", default_value = "30s", value_parser = parse_mirror_wait_timeout, requires = "min_regions")]
    regions_within: Duration,
    /// Maximum number of events per second.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Print the summary as JSON to stdout.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    encoding: Box<EncodeArgs>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

fn parse_batch_bytes(text: &str) -> Result<u64, String> {
    let limit = BATCH_BYTES as u64;
    let bytes = human::parse_bytes(text)?;
    if bytes == 0 || bytes > limit {
        return Err(format!("batch size must be between 1 byte and {}", human::format_bytes(limit)));
    }
    Ok(bytes)
}

fn parse_region_count(text: &str) -> Result<u32, String> {
    match text.parse::<u32>() {
        Ok(0) => Err("the number of regions must be at least 1".to_owned()),
        Ok(count) => Ok(count),
        Err(_) => {
            Err("expected a number of regions, such as 2; to select a region, use --region NAME".to_owned())
        }
    }
}

fn parse_mirror_wait_timeout(text: &str) -> Result<Duration, String> {
    let timeout = human::parse_duration(text)?;
    if timeout > REGIONS_WITHIN {
        return Err(format!(
            "the maximum wait for other regions is {}; specify a shorter timeout. Mirroring continues \
             after the timeout, and `meridian lag` shows its progress",
            human::format_exact_duration(REGIONS_WITHIN)
        ));
    }
    Ok(timeout)
}

fn codec_help() -> String {
    format!(
        "Compression codec for batches: {}",
        human::join_with_or(Codec::ALL.iter().map(|codec| codec.name()))
    )
}

fn parse_codec(name: &str) -> Result<Codec, String> {
    Codec::ALL.into_iter().find(|codec| codec.name() == name).ok_or_else(|| {
        let names: Vec<&str> = Codec::ALL.iter().map(|codec| codec.name()).collect();
        format!("unknown codec; expected one of {}", names.join(", "))
    })
}

fn parse_header(text: &str) -> Result<Header, String> {
    let (key, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok(Header { key: key.to_owned(), value: Some(value.to_owned().into()) })
}

/// Reads the trace context from the environment, following OpenTelemetry's convention for child processes.
fn trace_context_from_env(env_var: impl Fn(&str) -> Option<String>) -> Option<Trace> {
    let traceparent = env_var("TRACEPARENT").filter(|traceparent| !traceparent.is_empty())?;
    let trace = Trace::new(&traceparent, &env_var("TRACESTATE").unwrap_or_default());
    trace.inspect_err(|error| eprintln!("meridian: ignoring TRACEPARENT: {error}")).ok()
}

impl Args {
    fn read_options(&self, max_event_bytes: usize) -> ReadOptions {
        ReadOptions {
            field_names: KeyAndTimeFieldNames {
                key_field: self.key_field.clone(),
                time_field: self.time_field.clone(),
            },
            allow_missing_fields: self.allow_missing,
            format: match (self.with_metadata, self.text, self.verbatim) {
                (true, _, _) => InputFormat::WithMetadata,
                (_, true, _) => InputFormat::Text,
                (_, _, true) => InputFormat::Verbatim,
                _ => InputFormat::Auto,
            },
            headers: self.header.clone(),
            key_and_delivery: KeyAndDeliveryOptions {
                idempotency_key: self.idempotency_key.clone(),
                deliver_at: self.deliver_at,
                delay: self.delay,
                field_names: KeyAndTimeFieldNames {
                    key_field: self.idempotency_key_field.clone(),
                    time_field: self.deliver_at_field.clone(),
                },
            },
            trace: trace_context_from_env(|name| std::env::var(name).ok()),
            events_to_skip: self.skip,
            max_event_bytes: Some(max_event_bytes),
        }
    }
}

/// The reason why sending stopped.
enum SendStopReason {
    /// All events were sent.
    AllEventsSent,
    /// The input contains an invalid value.
    InvalidInput(InputError),
    /// Publishing an event failed permanently. `PublishStats` records which event.
    PublishFailed,
    /// The publisher rejected an event. Contains its input line number and the error.
    EventRejected(u64, PublishError),
    /// A signal arrived; holds the resulting exit code.
    Interrupted(CommandExitCode),
}

pub async fn run(args: Args) -> CommandOutcome {
    let client = args.connection.region_client(args.timeout)?;
    if args.file == Path::new("-") && stdin().is_terminal() {
        eprintln!(
            "type one event per line{}; press Ctrl-D to finish",
            if args.text { "" } else { ", as JSON" }
        );
    }
    let input = InputSource::open(&args.file)?;
    let options = PublisherOptions {
        batch_bytes: usize::try_from(args.batch_bytes).unwrap_or(BATCH_BYTES),
        codec: args.codec,
        progress_timeout: args.timeout,
        ..PublisherOptions::default()
    };
    let signals = TerminationSignals::listen()?;
    let (publisher, encoder) = tokio::select! {
        result = Box::pin(open_publisher(&client, &args, options)) => result.map_err(add_timeout_advice)?,
        exit = signals.wait() => {
            eprintln!("meridian: interrupted before any event was sent");
            return Ok(exit);
        }
    };

    let started_at = Instant::now();
    let stats = Arc::new(Mutex::new(PublishStats::new().with_required_region_count(args.min_regions)));
    let mut progress = PublishProgress::new(&input);
    let name = input.name.clone();
    let (delivery_tx, deliveries) = mpsc::unbounded_channel();
    let stats_task = tokio::spawn(record_deliveries(deliveries, Arc::clone(&stats)));
    let has_metadata = Arc::clone(&input.has_metadata);
    let event_chunk_rx = input.spawn_reader(args.read_options(publisher.event_bytes()));
    let event_chunk_rx = encoder.spawn(event_chunk_rx, Arc::clone(&has_metadata));
    let keyless_count = AtomicU64::new(0);
    let send_outcome = {
        let send_future = send_all_events(
            &publisher,
            event_chunk_rx,
            delivery_tx,
            stats.lock().failure_notify(),
            args.rate,
            &keyless_count,
            &signals,
        );
        tokio::pin!(send_future);
        let mut ticker = tokio::time::interval(Duration::from_millis(200));
        loop {
            tokio::select! {
                send_outcome = &mut send_future => break send_outcome,
                _ = ticker.tick() => progress.update(&stats.lock(), publisher.trouble().as_deref()),
            }
        }
    };
    progress.finish();
    // Dropping the publisher fails all deliveries that are still pending.
    drop(publisher);
    let _ = stats_task.await;
    if let (Some(field), keyless_count @ 1..) = (&args.key_field, keyless_count.into_inner()) {
        eprintln!(
            "meridian: {} had no field {field:?}; events without a key have no ordering guarantee",
            human::format_event_count(keyless_count)
        );
    }
    if !args.with_metadata && has_metadata.load(Ordering::Relaxed) {
        eprintln!(
            "meridian: {name} contains events with metadata; their keys, timestamps and headers are preserved"
        );
    }
    print_summary(&args, &name, &stats.lock(), started_at.elapsed(), send_outcome)
}

/// Opens a publisher for the stream, and fetches the schemas with which events are encoded.
async fn open_publisher(
    client: &Client,
    args: &Args,
    options: PublisherOptions,
) -> Result<(Publisher, EventEncoder), CommandFailure> {
    let admin = client.admin();
    let result = client.publisher(&args.stream, options).await;
    let mut publisher = suggest::with_stream_suggestions(&admin, &args.stream, result).await?;
    if let Some(regions) = args.min_regions {
        publisher = publisher.in_regions(regions, args.regions_within);
    }
    Ok((publisher, EventEncoder::new(&admin, &args.stream, &args.encoding, args.text).await?))
}

/// Adds advice to a timeout failure: to raise the quota or finish the restore that caused the timeout, and otherwise to
/// try another region.
fn add_timeout_advice(mut failure: CommandFailure) -> CommandFailure {
    if failure.exit_code == CommandExitCode::Unreachable
        && failure.message.contains(Reason::QuotaExceeded.as_str())
    {
        failure.exit_code = CommandExitCode::Rejected;
        failure.message += &format!("\n{QUOTA_ADVICE}");
    } else if failure.exit_code == CommandExitCode::Unreachable {
        let is_restoring = failure.message.contains("is being restored from a backup");
        let advice = if is_restoring { RESTORE_ADVICE } else { NO_MAJORITY_ADVICE };
        failure.message += &format!("\n{advice}");
    }
    failure
}

/// Sends all events and waits for their acknowledgements. After a shutdown signal, the wait is limited to
/// `SHUTDOWN_FLUSH_TIMEOUT`.
async fn send_all_events(
    publisher: &Publisher,
    mut lines: mpsc::Receiver<Result<Vec<InputEvent>, InputError>>,
    delivery_tx: mpsc::UnboundedSender<PendingEvent>,
    failure_notify: Arc<Notify>,
    events_per_second: Option<u32>,
    keyless_count: &AtomicU64,
    signals: &TerminationSignals,
) -> SendStopReason {
    let mut limiter = events_per_second.map(RateLimiter::new);
    let send_loop = async {
        while let Some(chunk) = lines.recv().await {
            let chunk = match chunk {
                Ok(chunk) => chunk,
                Err(invalid_input_outcome) => return SendStopReason::InvalidInput(invalid_input_outcome),
            };
            for InputEvent { line_number, event_number, event } in chunk {
                if let Some(limiter) = &mut limiter {
                    limiter.wait().await;
                }
                let value_bytes = event.value.as_ref().map_or(0, |value| value.len() as u64);
                keyless_count.fetch_add(u64::from(event.key.is_none()), Ordering::Relaxed);
                match publisher.send(event).await {
                    Ok(delivery) => {
                        // The task that records deliveries outlives this sender, so sending cannot fail.
                        let _ = delivery_tx.send(PendingEvent {
                            line_number,
                            event_number,
                            value_bytes,
                            delivery,
                        });
                    }
                    Err(error) => return SendStopReason::EventRejected(line_number, error),
                }
            }
        }
        SendStopReason::AllEventsSent
    };
    let send_outcome = tokio::select! {
        biased;
        exit = signals.wait() => SendStopReason::Interrupted(exit),
        () = failure_notify.notified() => SendStopReason::PublishFailed,
        send_outcome = send_loop => send_outcome,
    };
    let flush = publisher.flush();
    match send_outcome {
        SendStopReason::Interrupted(exit) => {
            let _ = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, flush).await;
            SendStopReason::Interrupted(exit)
        }
        send_outcome => tokio::select! {
            exit = signals.wait() => {
                let _ = tokio::time::timeout(SHUTDOWN_FLUSH_TIMEOUT, publisher.flush()).await;
                SendStopReason::Interrupted(exit)
            }
            // Ignore the flush result, because failed deliveries are recorded in `PublishStats`.
            _ = flush => send_outcome,
        },
    }
}

/// Spreads events evenly over time.
struct RateLimiter {
    send_interval: Duration,
    next_send_at: Instant,
}

impl RateLimiter {
    fn new(events_per_second: u32) -> Self {
        Self { send_interval: Duration::from_secs(1) / events_per_second, next_send_at: Instant::now() }
    }

    async fn wait(&mut self) {
        let now = Instant::now();
        // Skip sleeps below the timer resolution of 1 ms. After a stall, catch up by at most 100 ms to avoid a burst.
        if self.next_send_at > now + Duration::from_millis(1) {
            tokio::time::sleep_until(self.next_send_at.into()).await;
        }
        self.next_send_at = self.next_send_at.max(now.checked_sub(Duration::from_millis(100)).unwrap_or(now))
            + self.send_interval;
    }
}

fn print_summary(
    args: &Args,
    file: &str,
    stats: &PublishStats,
    elapsed: Duration,
    send_outcome: SendStopReason,
) -> CommandOutcome {
    let summary = stats.summary(&args.stream, elapsed);
    if args.json {
        output::print_json(&summary)?;
    } else {
        eprintln!("{summary}");
    }
    let has_idempotency_keys = args.idempotency_key.is_some() || args.idempotency_key_field.is_some();
    if has_idempotency_keys && stats.duplicate_events() > 0 {
        let duplicates = human::format_count_with_noun(stats.duplicate_events(), "duplicate");
        eprintln!("meridian: this count includes {duplicates} that the stream did not store again");
    }
    if let deleted_events @ 1.. = stats.count_events_in_deleted_stream() {
        eprintln!(
            "meridian: stream {} was deleted and recreated during publishing; {} had been sent to the \
             old stream and cannot be recovered",
            args.stream,
            human::format_event_count(deleted_events)
        );
    }
    let mut progress = stats.progress_text();
    // Add the general advice on resuming, unless the only problem was an invalid input line. That case has its own
    // advice.
    if stats.first_failure().is_some() || !matches!(send_outcome, SendStopReason::InvalidInput(_)) {
        progress += &match has_idempotency_keys {
            true => "\nif you repeat the command, the events that are already stored are skipped".to_owned(),
            false => stats.resume_advice(),
        };
    }
    publish_command_outcome(file, stats.first_failure(), send_outcome, &progress)
}

/// Returns the command's result. If an event failed and a line is also invalid, both are reported so that both can be
/// fixed at once.
fn publish_command_outcome(
    file: &str,
    first_failure: Option<&(u64, PublishError)>,
    send_outcome: SendStopReason,
    progress_text: &str,
) -> CommandOutcome {
    let invalid_line_message = match &send_outcome {
        SendStopReason::InvalidInput(InputError { line_number, reason, .. }) => {
            Some(format!("{file}, line {line_number}: {reason}\nstopped at that line"))
        }
        _ => None,
    };
    if let Some((line, error)) = first_failure
        && !matches!(send_outcome, SendStopReason::Interrupted(_))
    {
        let failure = CommandFailure::from(error.clone());
        let invalid_line_message = invalid_line_message
            .map(|invalid_line_message| format!("\n{invalid_line_message}"))
            .unwrap_or_default();
        let message =
            format!("{file}, line {line}: {}{invalid_line_message}\n{progress_text}", failure.message);
        return Err(add_timeout_advice(CommandFailure { message, ..failure }));
    }
    match send_outcome {
        SendStopReason::AllEventsSent | SendStopReason::PublishFailed => Ok(CommandExitCode::Ok),
        SendStopReason::InvalidInput(input_error) => {
            let message = format!(
                "{}; {progress_text}{}",
                invalid_line_message.unwrap_or_default(),
                resume_advice_for_input_error(&input_error)
            );
            Err(CommandFailure::bad_input(message))
        }
        SendStopReason::EventRejected(line, error) => {
            let failure = CommandFailure::from(error);
            let message = format!("{file}, line {line}: {}\n{progress_text}", failure.message);
            Err(add_timeout_advice(CommandFailure { message, ..failure }))
        }
        SendStopReason::Interrupted(exit_code) => {
            Err(CommandFailure { exit_code, message: format!("interrupted; {progress_text}") })
        }
    }
}

/// Suggests the `--skip` value for resuming after an invalid input line. An event count identifies the resume point,
/// because all events before that line are stored and no later event is.
fn resume_advice_for_input_error(
    InputError { events_before_error, is_skippable, .. }: &InputError,
) -> String {
    let resume_hint = format!("fix the input and resume with --skip {events_before_error}");
    let skip = format!("skip this event with --skip {}", events_before_error + 1);
    match (events_before_error, is_skippable) {
        (0, false) => String::new(),
        (0, true) => format!("\nfix the input, or {skip}"),
        (_, false) => format!("\n{resume_hint}"),
        (_, true) => format!("\n{resume_hint}, or {skip}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_codec_and_batch_size() {
        assert_eq!(parse_codec("zstd"), Ok(Codec::Zstd));
        assert!(parse_codec("brotli").unwrap_err().contains("lz4"));
        assert_eq!(parse_batch_bytes("64KiB"), Ok(65536));
        assert!(parse_batch_bytes("9MiB").is_err());
        assert!(parse_batch_bytes("0").is_err());
    }

    #[test]
    fn rejects_regions_timeout_above_maximum() {
        assert_eq!(parse_mirror_wait_timeout("30s"), Ok(REGIONS_WITHIN));
        assert!(
            parse_mirror_wait_timeout("31s").unwrap_err().contains("maximum wait for other regions is 30s")
        );
    }

    #[test]
    fn reads_trace_context_from_environment() {
        const TRACE_PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let parse_trace = |parent: &'static str, state: &'static str| {
            trace_context_from_env(move |name| {
                let value = if name == "TRACEPARENT" { parent } else { state };
                (!value.is_empty()).then(|| value.to_owned())
            })
        };
        assert_eq!(parse_trace(TRACE_PARENT, "a=b"), Trace::new(TRACE_PARENT, "a=b").ok());
        assert_eq!(parse_trace(TRACE_PARENT, "").map(|trace| trace.state().to_owned()), Some(String::new()));
        assert_eq!((parse_trace("", "a=b"), parse_trace("nonsense", "")), (None, None));
    }

    #[test]
    fn suggests_other_region_when_stalled() {
        let stalled_error = PublishError::Stalled {
            waited: Duration::from_secs(5),
            events: 1,
            sent: 1,
            last: "NOT_LEADER".into(),
            stored: meridian_sdk::Stored::Unknown,
        };
        for (error, has_advice) in [(stalled_error, true), (PublishError::Closed, false)] {
            let Err(failure) =
                publish_command_outcome("x", Some(&(1, error)), SendStopReason::PublishFailed, "so far")
            else {
                panic!("it failed")
            };
            assert_eq!(
                failure.message.ends_with(&format!("so far\n{NO_MAJORITY_ADVICE}")),
                has_advice,
                "{}",
                failure.message
            );
        }
    }

    #[test]
    fn suggests_finishing_an_interrupted_restore() {
        let failure = add_timeout_advice(CommandFailure {
            exit_code: CommandExitCode::Unreachable,
            message: "NOT_READY: the stream is being restored from a backup".to_owned(),
        });
        assert!(failure.message.ends_with(RESTORE_ADVICE), "{failure:?}");
    }

    #[test]
    fn reports_quota_instead_of_unreachable_nodes() {
        let stalled_error = PublishError::Stalled {
            waited: Duration::from_secs(5),
            events: 1,
            sent: 1,
            last: meridian_sdk::ApiError::new(Reason::QuotaExceeded, "it allows nothing").to_string(),
            stored: meridian_sdk::Stored::No,
        };
        let failure =
            publish_command_outcome("x", Some(&(1, stalled_error)), SendStopReason::PublishFailed, "so far")
                .unwrap_err();
        assert!(
            failure.exit_code == CommandExitCode::Rejected && failure.message.ends_with(QUOTA_ADVICE),
            "{failure:?}"
        );
    }

    #[test]
    fn reports_both_failed_event_and_invalid_line() {
        let invalid_input_outcome = |events_before, is_skippable| {
            SendStopReason::InvalidInput(InputError {
                line_number: 9,
                reason: "no JSON".into(),
                events_before_error: events_before,
                is_skippable,
            })
        };
        let failed_event = (3, PublishError::Closed);
        let Err(combined_failure) =
            publish_command_outcome("x", Some(&failed_event), invalid_input_outcome(8, true), "so far")
        else {
            panic!("it failed")
        };
        assert_eq!(combined_failure.exit_code, CommandExitCode::Rejected);
        for part in ["x, line 3: ", "x, line 9: no JSON", "so far"] {
            assert!(combined_failure.message.contains(part), "{part}: {}", combined_failure.message);
        }
        assert!(!combined_failure.message.contains("--skip"), "events after the failed one may be stored");
        for (events_before, is_skippable, advice) in [
            (8, true, "\nfix the input and resume with --skip 8, or skip this event with --skip 9"),
            (8, false, "\nfix the input and resume with --skip 8"),
            (0, true, "\nfix the input, or skip this event with --skip 1"),
            (0, false, ""),
        ] {
            let result = publish_command_outcome(
                "x",
                None,
                invalid_input_outcome(events_before, is_skippable),
                "so far",
            );
            let Err(failure) = result else { panic!("invalid input must fail") };
            let message = format!("x, line 9: no JSON\nstopped at that line; so far{advice}");
            assert_eq!((failure.exit_code, failure.message), (CommandExitCode::BadInput, message));
        }
    }
}
