//! Implements `meridian consume`, which prints a stream's events. It connects to one region, and reads the events that
//! were published in any region.

mod idle_timeout;
mod member;
mod open_transactions;
mod printer;
pub mod search;

use std::collections::HashMap;
use std::io::Write as _;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use meridian_connect::target::ConnectionFlags;
use meridian_node::config::LogSection;
use meridian_sdk::v1::Stream;
use meridian_sdk::{Admin, Client, ConsumeError, ConsumerOptions, Item, Reason, StartFrom};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::suggest::{self, HasReason as _};
use meridian_terminal::{human, output, timestamp};
use meridian_types::{Cursor, Lane, Offset, StreamId, Timestamp, ZoneName};

use self::printer::{EventFormatArgs, EventPrinter};
use crate::scope::GroupScopeArg;
use crate::transaction::await_reporting_stalled_transactions;

/// Arguments for `meridian consume`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream.
    stream: String,
    /// Start position: start, end, a cursor, or a time (now, -5m, 2024-03-04, 2024-03-04T12:00:00Z, or Unix seconds or
    /// milliseconds). If you give a time, events before that time are not printed. Times without a zone offset are UTC.
    #[arg(long, value_name = "POSITION", default_value = "start", value_parser = parse_start_position, allow_hyphen_values = true)]
    from: StartFrom,
    /// Skip events older than this time, wherever reading starts. A cursor does not remember the time given to
    /// `--from`, so pass that time here when you resume from the cursor.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp, allow_hyphen_values = true)]
    not_before: Option<Timestamp>,
    /// Print the latest stored event for each key, like a compacted topic, and then print new events as they arrive. An
    /// event without a value deletes its key. `--from` must be `start` or the cursor of an earlier `--latest-by-key`
    /// run.
    #[arg(long, conflicts_with_all = ["not_before", "deleted"])]
    latest_by_key: bool,
    /// Print only the events that match this CEL expression, such as `headers.type == "refund" && value.amount > 100`.
    /// A cursor does not remember it. With `--group`, it becomes the filter of a new group, and must equal that of an
    /// existing one. Events on which it cannot be evaluated are reported on stderr.
    #[arg(long, value_name = "EXPRESSION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    filter: Option<String>,
    /// Read as a member of this consumer group. The members share the partitions and resume from the group's committed
    /// position. `--from` sets the start position of a new group.
    #[arg(long, value_name = "GROUP", conflicts_with_all = [
        "not_before", "latest_by_key", "deleted", "until_latest", "print_cursor",
    ])]
    group: Option<String>,
    /// Stable name for this member, such as its pod name (static membership). A member that restarts with the same name
    /// gets the same partitions.
    #[arg(long, visible_alias = "instance-id", value_name = "NAME", requires = "group")]
    instance: Option<String>,
    /// Scope of the group: `region` (the default for a new group) or `global`; see `group create`. Fails if the group
    /// already exists with a different scope.
    #[arg(long, value_enum, requires = "group")]
    scope: Option<GroupScopeArg>,
    /// Read the leftover events of the deleted stream with this ID (see `stream list --deleted`). Leftover events were
    /// published in a disconnected region that had not yet received the deletion.
    #[arg(long, value_name = "ID", conflicts_with = "until_latest")]
    deleted: Option<u64>,
    /// Exit after reading all events stored in the region. With `--group`, exit once the group has processed all events
    /// that were stored before this command started.
    #[arg(long)]
    until_caught_up: bool,
    /// Exit after reading every event that this region acknowledged before the command started, as confirmed by the
    /// shard leaders. Events from other regions are included if they were already mirrored at that time.
    #[arg(long, conflicts_with = "until_caught_up")]
    until_latest: bool,
    #[command(flatten)]
    format: EventFormatArgs,
    /// Exit after this many events.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// On exit, including Ctrl-C and SIGTERM, print a cursor to stderr. Pass the cursor to `--from` to resume in any
    /// region.
    #[arg(long)]
    print_cursor: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_duration)]
    timeout: Duration,
    /// Read from a node in this availability zone, or from any node while none is reachable. The default is
    /// `MERIDIAN_ZONE`.
    #[arg(long, value_name = "ZONE")]
    zone: Option<ZoneName>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

impl Args {
    fn client(&self) -> Result<Client, CommandFailure> {
        let client = self.connection.region_client(self.timeout)?;
        Ok(match &self.zone {
            Some(zone) => client.in_zone(zone.as_str()),
            None => client,
        })
    }
}

/// Parses a start position: `start`, `end`, a time or a cursor.
///
/// # Errors
/// Returns a message that describes the accepted forms.
pub fn parse_start_position(text: &str) -> Result<StartFrom, String> {
    match text {
        "start" | "earliest" => return Ok(StartFrom::Start),
        "end" | "latest" => return Ok(StartFrom::End),
        _ => {}
    }
    match text.parse::<Cursor>() {
        Ok(cursor) => Ok(StartFrom::Cursor(cursor)),
        Err(error) if looks_like_cursor(text) => Err(error.to_string()),
        Err(_) => parse_timestamp(text)
            .map(StartFrom::Time)
            .map_err(|error| format!("{error}. You can also use start, end or a cursor")),
    }
}

fn parse_timestamp(text: &str) -> Result<Timestamp, String> {
    timestamp::parse_timestamp(text, jiff::Timestamp::now())
}

/// Guesses whether `text` is a cursor. Cursors are long, and their leading version byte makes the first base64
/// character `A`.
pub fn looks_like_cursor(text: &str) -> bool {
    text.len() > 20 && text.starts_with('A') && !text.contains(' ')
}

pub async fn run(args: Args) -> CommandOutcome {
    // The client logs the node's warnings, such as why tiered events are unavailable. This command reports gaps itself.
    let level =
        "meridian_sdk::client::zone=warn,meridian_sdk::consumer=warn,meridian_sdk::consumer::gap_policy=off"
            .to_owned();
    let _ = meridian_node::log::init(&LogSection { level, ..LogSection::default() });
    if let Some(group) = &args.group {
        return member::run(&args, group).await;
    }
    let client = args.client()?;
    let options =
        ConsumerOptions { from: args.from.clone(), timeout: args.timeout, ..ConsumerOptions::default() };
    let mut consumer = match args.deleted {
        Some(id) => client.consumer_of_deleted(&args.stream, StreamId(id), options)?,
        None => client.consumer(&args.stream, options)?,
    };
    if let Some(time) = args.not_before {
        consumer = consumer.not_before(time);
    }
    if args.latest_by_key {
        consumer = consumer.latest_by_key();
    }
    let end_cursor = match args.until_latest {
        true => Some(client.latest(&args.stream).await?.cursor),
        false => None,
    };
    let mut printer = EventPrinter::new(client.clone(), &args.stream, &args.format).await?;
    consumer = consumer
        .filter(args.filter.clone().unwrap_or_default())
        .on_filter_failure(printer.filter_failure_callback());
    let signals = TerminationSignals::listen()?;
    let stalled_transactions = consumer.stalled_transactions();
    let read_future = Box::pin(read_and_print_events(
        &args,
        end_cursor.as_ref().map(RemainingLaneEnds::new),
        &mut consumer,
        &mut printer,
        &signals,
    ));
    let result = open_transactions::await_reporting_open_transactions(
        &client,
        &args.stream,
        end_cursor.as_ref(),
        await_reporting_stalled_transactions(stalled_transactions, read_future),
    )
    .await;
    let outcome = match result {
        Err(ReadError::Consume(error)) => {
            Err(explain_consume_error(&printer.client.admin(), &args, error).await)
        }
        Err(ReadError::Other(failure)) => Err(failure),
        Ok(exit_code) => Ok(exit_code),
    };
    // Flush the events read so far, regardless of why reading ended.
    let write_result = printer.write_pending_filter_failures().await;
    printer.report_filter_failure_total();
    let flush_result = write_result.and(printer.out.flush().map_err(output::output_write_failure));
    if flush_result.is_ok() && !printer.write_failed {
        printer.last_flushed_cursor = consumer.cursor().cloned();
    }
    if args.print_cursor
        && let Some(cursor) = &printer.last_flushed_cursor
    {
        eprintln!("{cursor}");
    }
    let exit_code = outcome?;
    flush_result?;
    Ok(exit_code)
}

/// The reason why reading stopped early.
enum ReadError {
    /// The consumer could not read the stream.
    Consume(ConsumeError),
    Other(CommandFailure),
}

impl From<ConsumeError> for ReadError {
    fn from(error: ConsumeError) -> Self {
        Self::Consume(error)
    }
}

impl From<CommandFailure> for ReadError {
    fn from(failure: CommandFailure) -> Self {
        Self::Other(failure)
    }
}

/// Adds advice to a consumer error: the cursor may belong to another stream, or the name may be mistyped.
async fn explain_consume_error(admin: &Admin, args: &Args, error: ConsumeError) -> CommandFailure {
    let is_stream_mismatch = match error.reason() {
        Some(reason) => {
            [Reason::StreamNotFound, Reason::StreamRecreated, Reason::BadCursor].contains(&reason)
        }
        None => matches!(error, ConsumeError::OtherStream { .. }),
    };
    if let StartFrom::Cursor(cursor) = &args.from
        && is_stream_mismatch
        && let Ok(streams) = admin.list_streams().await
        && let Some(advice) = cursor_mismatch_advice(cursor, &args.stream, &streams)
    {
        return CommandFailure::bad_input(advice);
    }
    suggest::failure_with_stream_suggestions(admin, &args.stream, error).await
}

/// Returns advice for the user if `cursor` belongs to a stream other than `name`. Returns `None` if the cursor matches,
/// or if stream `name` does not exist.
fn cursor_mismatch_advice(cursor: &Cursor, name: &str, streams: &[Stream]) -> Option<String> {
    let stream_name_of = |stream: &Stream| stream.name.as_ref().map(|name| name.stream.clone());
    let requested_stream = streams.iter().find(|stream| stream_name_of(stream).as_deref() == Some(name))?;
    let mut sources = requested_stream
        .restored_from
        .iter()
        .flat_map(|source| std::iter::once(source).chain(&source.earlier));
    if requested_stream.id == cursor.stream.0 || sources.any(|source| source.stream_id == cursor.stream.0) {
        return None;
    }
    let cursor_stream_name =
        streams.iter().find(|stream| stream.id == cursor.stream.0).and_then(stream_name_of);
    let explanation = match cursor_stream_name {
        Some(cursor_stream_name) => {
            format!("belongs to stream {cursor_stream_name} and is valid only for that stream")
        }
        None => format!(
            "belongs to a deleted stream (id {}). Stream {name} has id {} and may have been recreated",
            cursor.stream, requested_stream.id
        ),
    };
    Some(format!("this cursor {explanation}. To read stream {name}, pass --from with start, end or a time"))
}

async fn read_and_print_events(
    args: &Args,
    mut end_offsets: Option<RemainingLaneEnds>,
    consumer: &mut meridian_sdk::Consumer,
    printer: &mut EventPrinter,
    signals: &TerminationSignals,
) -> Result<CommandExitCode, ReadError> {
    let mut remaining_events = args.limit.unwrap_or(u64::MAX);
    let (mut last_event_at, mut cursor_at_last_timeout) = (Instant::now(), None);
    let mut stdout_closed = std::pin::pin!(output::wait_for_stdout_close());
    while remaining_events > 0 && !end_offsets.as_ref().is_some_and(RemainingLaneEnds::are_all_reached) {
        if let Some(exit) = signals.received_exit_code() {
            return Ok(exit);
        }
        // Buffer output while events are ready, and flush before waiting for more.
        let item = match consumer.next().now_or_never() {
            Some(item) => item?,
            None => {
                printer.write_pending_filter_failures().await?;
                printer.out.flush().map_err(output::output_write_failure)?;
                if args.print_cursor {
                    printer.last_flushed_cursor = consumer.cursor().cloned();
                }
                tokio::select! {
                    item = consumer.next() => item?,
                    Some(failure) = printer.filter_failures.recv() => {
                        printer.write_filter_failure(&failure).await?;
                        continue;
                    }
                    exit = signals.wait() => return Ok(exit),
                    () = &mut stdout_closed => return Ok(CommandExitCode::Ok),
                    () = tokio::time::sleep_until((last_event_at + args.timeout).into()), if args.until_caught_up => {
                        // A filter can pass many events without a match.
                        if args.filter.is_some() && consumer.cursor() != cursor_at_last_timeout.as_ref() {
                            (last_event_at, cursor_at_last_timeout) = (Instant::now(), consumer.cursor().cloned());
                            continue;
                        }
                        return Err(Box::pin(idle_timeout::diagnose_idle_timeout(&printer.client, args.timeout)).await.into());
                    }
                }
            }
        };
        match item {
            Item::Event(event) => {
                last_event_at = Instant::now();
                // Set `write_failed` before writing, so that it stays set if `?` returns early.
                printer.write_failed = true;
                printer.write_event(&event, consumer.last_stream_offset(), false).await?;
                printer.write_failed = false;
                remaining_events -= 1;
                if let Some(end_offsets) = &mut end_offsets {
                    end_offsets.advance(event.lane, event.offset.plus(1));
                }
            }
            Item::Gap(gap) => {
                printer.write_gap(&gap).await?;
                if let Some(end_offsets) = &mut end_offsets {
                    end_offsets.advance(gap.lane, gap.next);
                }
            }
            Item::Mark(mark) if mark.caught_up && args.until_caught_up => return Ok(CommandExitCode::Ok),
            // A lane that starts at or past its end offset yields no events. Detect that such a lane is finished from
            // the cursor in each progress message.
            Item::Mark(mark) => {
                if let Some(end_offsets) = &mut end_offsets {
                    mark.cursor
                        .lanes()
                        .for_each(|(lane, next_offset)| end_offsets.advance(lane, next_offset));
                }
            }
        }
    }
    Ok(CommandExitCode::Ok)
}

/// The end offset of each lane that has not been fully read yet.
struct RemainingLaneEnds(HashMap<Lane, Offset>);

impl RemainingLaneEnds {
    fn new(cursor: &Cursor) -> Self {
        Self(cursor.lanes().filter(|(_, next_offset)| *next_offset > Offset::ZERO).collect())
    }

    /// Records that `lane` was read up to `next_offset`, and removes the lane if that reaches its end.
    fn advance(&mut self, lane: Lane, next_offset: Offset) {
        if self.0.get(&lane).is_some_and(|end| next_offset >= *end) {
            self.0.remove(&lane);
        }
    }

    fn are_all_reached(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::StreamRef;
    use meridian_types::{Origin, Partition, RegionId};

    use super::*;

    #[test]
    fn parses_all_start_positions() {
        assert_eq!(parse_start_position("start"), Ok(StartFrom::Start));
        assert_eq!(parse_start_position("end"), Ok(StartFrom::End));
        assert_eq!(parse_start_position("1357034400"), Ok(StartFrom::Time(Timestamp(1_357_034_400_000))));
        assert_eq!(parse_start_position("1357034400000"), Ok(StartFrom::Time(Timestamp(1_357_034_400_000))));
        assert_eq!(
            parse_start_position("2013-01-01T10:00:00Z"),
            Ok(StartFrom::Time(Timestamp(1_357_034_400_000)))
        );
        assert_eq!(
            parse_start_position("2013-01-01T05:00:00-05:00"),
            parse_start_position("2013-01-01T10:00:00Z")
        );
        let mut cursor = Cursor::start(StreamId(7));
        cursor.set(Origin::first(RegionId(1)), Partition(2), Offset(3));
        assert_eq!(parse_start_position(&cursor.to_string()), Ok(StartFrom::Cursor(cursor.clone())));
        let mut truncated_cursor = cursor.to_string();
        truncated_cursor.pop();
        assert!(parse_start_position(&truncated_cursor).unwrap_err().contains("invalid or corrupted cursor"));
        for invalid_input in ["", "yesterday", "1969-12-31T00:00:00Z", "99999999999999999999999"] {
            let message = parse_start_position(invalid_input).unwrap_err();
            assert!(message.contains("time"), "{invalid_input:?}: {message}");
        }
    }

    #[test]
    fn names_the_stream_of_a_mismatched_cursor() {
        let stream = |id, name: &str| Stream {
            id,
            name: Some(StreamRef { tenant: "default".into(), stream: name.into() }),
            ..Stream::default()
        };
        let streams = [stream(7, "orders"), stream(9, "flights")];
        let advice_for = |id| cursor_mismatch_advice(&Cursor::start(StreamId(id)), "orders", &streams);
        assert_eq!(advice_for(7), None);
        assert!(
            advice_for(9).unwrap().contains("belongs to stream flights and is valid only for that stream")
        );
        let deleted = advice_for(4).unwrap();
        assert!(
            deleted.contains("(id 4)")
                && deleted.contains("has id 7")
                && deleted.contains("pass --from with start"),
            "{deleted}"
        );
        assert_eq!(
            cursor_mismatch_advice(&Cursor::start(StreamId(9)), "order", &streams),
            None,
            "there is no such stream"
        );
    }

    #[test]
    fn end_is_reached_when_all_lanes_are_read() {
        let lane = |partition| Lane {
            stream: StreamId(7),
            partition: Partition(partition),
            origin: Origin::first(RegionId(1)),
        };
        let mut cursor = Cursor::start(StreamId(7));
        assert!(RemainingLaneEnds::new(&cursor).are_all_reached(), "an empty stream");
        for (partition, next_offset) in [(0, 3), (1, 5), (2, 0)] {
            cursor.set(lane(partition).origin, Partition(partition), Offset(next_offset));
        }
        let mut end_offsets = RemainingLaneEnds::new(&cursor);
        end_offsets.advance(lane(0), Offset(2));
        end_offsets.advance(lane(1), Offset(9));
        end_offsets.advance(lane(7), Offset(9));
        assert!(!end_offsets.are_all_reached(), "lane 0 is one short");
        end_offsets.advance(lane(0), Offset(3));
        assert!(end_offsets.are_all_reached());
    }
}
