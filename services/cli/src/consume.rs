//! Implements `meridian consume`, which reads the events of all regions from one region.

mod held_up;
mod member;
mod silence;

use std::collections::HashMap;
use std::io::{self, BufWriter, StdoutLock, Write as _};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use meridian_connect::target::Target;
use meridian_ingest::row::{EventRow, GapRow, Regions};
use meridian_sdk::v1::Stream;
use meridian_sdk::{
    Admin, Client, ConsumeError, ConsumedEvent, ConsumerOptions, Gap, Item, Reason, StartFrom,
};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::near::{self, MayBeRefusal as _};
use meridian_terminal::signals::Signals;
use meridian_terminal::{human, moment, output};
use meridian_types::{Cursor, Lane, Offset, RegionId, StreamId, Timestamp};

use crate::scope::Scope;
use crate::transaction::reporting_stalls;

const BUFFER: usize = 1024 * 1024;

/// Arguments for `meridian consume`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Name of the stream.
    stream: String,
    /// Start position: start, end, a cursor, or a time (now, -5m, 2024-03-04, 2024-03-04T12:00:00Z, or Unix seconds or
    /// milliseconds). If you give a time, events before that time are not printed. Times without a zone offset are UTC.
    #[arg(long, value_name = "POSITION", default_value = "start", value_parser = parse_from, allow_hyphen_values = true)]
    from: StartFrom,
    /// Skip events older than this time, regardless of the start position. Use this option to combine a cursor with a
    /// time.
    #[arg(long, value_name = "TIME", value_parser = parse_moment, allow_hyphen_values = true)]
    not_before: Option<Timestamp>,
    /// Print the latest stored event for each key, like a compacted topic, and then print new events as they arrive. An
    /// event without a value deletes its key. `--from` must be `start` or the cursor of an earlier `--latest-by-key`
    /// run.
    #[arg(long, conflicts_with_all = ["not_before", "deleted"])]
    latest_by_key: bool,
    /// Read as a member of this consumer group. The members share the partitions and resume from the group's committed
    /// position. `--from` sets the start position of a new group.
    #[arg(long, value_name = "GROUP", conflicts_with_all = [
        "not_before", "latest_by_key", "deleted", "until_latest", "print_cursor",
    ])]
    group: Option<String>,
    /// Stable name for this member, such as its pod name (static membership). The next process with the same name gets
    /// the same partitions.
    #[arg(long, visible_alias = "instance-id", value_name = "NAME", requires = "group")]
    instance: Option<String>,
    /// Scope of the group: `region` (the default for a new group) or `global`; see `group create`. Fails if the group
    /// already exists with a different scope.
    #[arg(long, value_enum, requires = "group")]
    scope: Option<Scope>,
    /// Read the leftover events of a deleted stream. A disconnected region accepted these events before it learned of
    /// the deletion. Get the ID from `stream list --deleted`.
    #[arg(long, value_name = "ID", conflicts_with = "until_latest")]
    deleted: Option<u64>,
    /// Exit after reading all events stored in the region. With `--group`, exit once the group has processed all events
    /// that were stored before this command started.
    #[arg(long)]
    until_caught_up: bool,
    /// Exit after reading every event that this region acknowledged before the command started. The shard leaders
    /// confirm the end offsets. Events from other regions are included if they were mirrored before the command
    /// started.
    #[arg(long, conflicts_with = "until_caught_up")]
    until_latest: bool,
    /// Print each event as a JSON object with partition, origin, offset, hlc, timestamp, key, value and headers.
    #[arg(long, visible_alias = "json")]
    with_metadata: bool,
    /// Exit after this many events.
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// On exit, including Ctrl-C and SIGTERM, print a cursor to stderr. Pass the cursor to `--from` to resume in any
    /// region.
    #[arg(long)]
    print_cursor: bool,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// Parses a start position: `start`, `end`, a time or a cursor.
///
/// # Errors
/// Returns a message that describes the accepted forms.
pub fn parse_from(text: &str) -> Result<StartFrom, String> {
    match text {
        "start" | "earliest" => return Ok(StartFrom::Start),
        "end" | "latest" => return Ok(StartFrom::End),
        _ => {}
    }
    match text.parse::<Cursor>() {
        Ok(cursor) => Ok(StartFrom::Cursor(cursor)),
        Err(error) if is_like_a_cursor(text) => Err(error.to_string()),
        Err(_) => parse_moment(text)
            .map(StartFrom::Time)
            .map_err(|error| format!("{error}. You can also use start, end or a cursor")),
    }
}

fn parse_moment(text: &str) -> Result<Timestamp, String> {
    moment::parse(text, jiff::Timestamp::now())
}

/// Guesses whether `text` is a cursor. Cursors are long and start with a small number, which is `A` in base64.
pub fn is_like_a_cursor(text: &str) -> bool {
    text.len() > 20 && text.starts_with('A') && !text.contains(' ')
}

pub async fn run(args: Args) -> Outcome {
    if let Some(group) = &args.group {
        return member::run(&args, group).await;
    }
    let client = args.target.region(args.timeout)?;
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
    let end = match args.until_latest {
        true => Some(client.latest(&args.stream).await?.cursor),
        false => None,
    };
    let mut printer = Printer::new(client.clone(), args.with_metadata).await?;
    let signals = Signals::listen()?;
    let stalls = consumer.stalled_transactions();
    let reading = Box::pin(read(&args, end.as_ref().map(Goal::new), &mut consumer, &mut printer, &signals));
    let ended =
        held_up::telling(&client, &args.stream, end.as_ref(), reporting_stalls(stalls, reading)).await;
    let outcome = match ended {
        Err(Stop::Refused(error)) => Err(explain(&printer.client.admin(), &args, error).await),
        Err(Stop::Failed(failure)) => Err(failure),
        Ok(exit) => Ok(exit),
    };
    // Flush the events read so far, regardless of why reading ended.
    let flushed = printer.out.flush().map_err(output::failed);
    if flushed.is_ok() && !printer.has_failed {
        printer.written = consumer.cursor().cloned();
    }
    if args.print_cursor
        && let Some(cursor) = &printer.written
    {
        eprintln!("{cursor}");
    }
    let exit = outcome?;
    flushed?;
    Ok(exit)
}

/// The reason why reading stopped early.
enum Stop {
    /// The consumer could not read the stream.
    Refused(ConsumeError),
    Failed(Failure),
}

impl From<ConsumeError> for Stop {
    fn from(error: ConsumeError) -> Self {
        Self::Refused(error)
    }
}

impl From<Failure> for Stop {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

/// Adds advice to a consumer error: the cursor may belong to another stream, or the name may be mistyped.
async fn explain(admin: &Admin, args: &Args, error: ConsumeError) -> Failure {
    let is_of_another = match error.reason() {
        Some(reason) => {
            [Reason::StreamNotFound, Reason::StreamRecreated, Reason::BadCursor].contains(&reason)
        }
        None => matches!(error, ConsumeError::OtherStream { .. }),
    };
    if let StartFrom::Cursor(cursor) = &args.from
        && is_of_another
        && let Ok(streams) = admin.list_streams().await
        && let Some(advice) = foreign(cursor, &args.stream, &streams)
    {
        return Failure::input(advice);
    }
    near::refused(admin, &args.stream, error).await
}

/// Returns advice for a cursor that does not belong to stream `name`. Returns `None` if it does, or if the stream does
/// not exist.
fn foreign(cursor: &Cursor, name: &str, streams: &[Stream]) -> Option<String> {
    let name_of = |stream: &Stream| stream.name.as_ref().map(|name| name.stream.clone());
    let named = streams.iter().find(|stream| name_of(stream).as_deref() == Some(name))?;
    if named.id == cursor.stream.0 {
        return None;
    }
    let own = streams.iter().find(|stream| stream.id == cursor.stream.0).and_then(name_of);
    let what_to_do = match own {
        Some(own) => format!("belongs to stream {own} and is valid only for that stream"),
        None => format!(
            "belongs to a deleted stream (id {}). Stream {name} has id {} and may have been recreated",
            cursor.stream, named.id
        ),
    };
    Some(format!("this cursor {what_to_do}. To read stream {name}, pass --from with start, end or a time"))
}

async fn read(
    args: &Args,
    mut goal: Option<Goal>,
    consumer: &mut meridian_sdk::Consumer,
    printer: &mut Printer,
    signals: &Signals,
) -> Result<Exit, Stop> {
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut last_came = Instant::now();
    let mut reader_gone = std::pin::pin!(output::reader_gone());
    while left > 0 && !goal.as_ref().is_some_and(Goal::is_reached) {
        if let Some(exit) = signals.came() {
            return Ok(exit);
        }
        // Buffer output while events are ready, and flush before waiting for more.
        let item = match consumer.next().now_or_never() {
            Some(item) => item?,
            None => {
                printer.out.flush().map_err(output::failed)?;
                if args.print_cursor {
                    printer.written = consumer.cursor().cloned();
                }
                tokio::select! {
                    item = consumer.next() => item?,
                    exit = signals.wait() => return Ok(exit),
                    () = &mut reader_gone => return Ok(Exit::Ok),
                    () = tokio::time::sleep_until((last_came + args.timeout).into()), if args.until_caught_up => {
                        return Err(Box::pin(silence::why(&printer.client, args.timeout)).await.into());
                    }
                }
            }
        };
        match item {
            Item::Event(event) => {
                last_came = Instant::now();
                // Set the flag first, so that it stays set if the write fails.
                printer.has_failed = true;
                printer.event(&event, false).await?;
                printer.has_failed = false;
                left -= 1;
                if let Some(goal) = &mut goal {
                    goal.pass(event.lane, event.offset.plus(1));
                }
            }
            Item::Gap(gap) => {
                printer.gap(&gap).await?;
                if let Some(goal) = &mut goal {
                    goal.pass(gap.lane, gap.next);
                }
            }
            Item::Mark(mark) if mark.caught_up && args.until_caught_up => return Ok(Exit::Ok),
            // A lane whose reading started at or past its end offset yields no events, so only marks can complete it.
            Item::Mark(mark) => {
                if let Some(goal) = &mut goal {
                    mark.cursor.lanes().for_each(|(lane, next)| goal.pass(lane, next));
                }
            }
        }
    }
    Ok(Exit::Ok)
}

/// The end offset of each lane that has not been fully read yet.
struct Goal(HashMap<Lane, Offset>);

impl Goal {
    fn new(cursor: &Cursor) -> Self {
        Self(cursor.lanes().filter(|(_, next)| *next > Offset::ZERO).collect())
    }

    /// Records that `lane` was read up to `next`.
    fn pass(&mut self, lane: Lane, next: Offset) {
        if self.0.get(&lane).is_some_and(|goal| next >= *goal) {
            self.0.remove(&lane);
        }
    }

    fn is_reached(&self) -> bool {
        self.0.is_empty()
    }
}

struct Printer {
    client: Client,
    with_metadata: bool,
    /// Region names, fetched only when they need to be printed.
    regions: Regions,
    out: BufWriter<StdoutLock<'static>>,
    /// Position of the last flushed output. Resuming here does not skip events that were read but not written, for
    /// example on a full disk.
    written: Option<Cursor>,
    has_failed: bool,
}

impl Printer {
    async fn new(client: Client, with_metadata: bool) -> Result<Self, Failure> {
        let out = BufWriter::with_capacity(BUFFER, io::stdout().lock());
        let mut printer =
            Self { client, with_metadata, regions: Regions::new(), out, written: None, has_failed: false };
        if with_metadata {
            printer.learn_regions().await?;
        }
        Ok(printer)
    }

    async fn learn_regions(&mut self) -> Result<(), Failure> {
        let topology = self.client.admin().topology().await?;
        let named = topology.regions.into_iter();
        self.regions
            .extend(named.filter_map(|region| Some((RegionId(region.id.try_into().ok()?), region.name))));
        Ok(())
    }

    /// Looks up the name of an unknown region, such as one added after the command started. Each region is looked up
    /// only once.
    async fn know(&mut self, region: RegionId) -> Result<(), Failure> {
        if !self.regions.contains_key(&region) {
            self.learn_regions().await?;
            self.regions.entry(region).or_insert_with(|| format!("r{region}"));
        }
        Ok(())
    }

    async fn event(&mut self, event: &ConsumedEvent, may_be_repeated: bool) -> Result<(), Failure> {
        if self.with_metadata {
            self.know(event.lane.origin.region).await?;
            let mut row = EventRow::new(event, &self.regions);
            row.may_be_repeated = may_be_repeated;
            serde_json::to_writer(&mut self.out, &row).map_err(|error| output::failed(error.into()))?;
        } else {
            self.out.write_all(event.value.as_deref().unwrap_or_default()).map_err(output::failed)?;
        }
        self.out.write_all(b"\n").map_err(output::failed)
    }

    async fn gap(&mut self, gap: &Gap) -> Result<(), Failure> {
        let known = self.know(gap.lane.origin.region).await;
        let Lane { partition, origin, .. } = gap.lane;
        let region = self.regions.get(&origin.region).cloned().unwrap_or_else(|| origin.to_string());
        eprintln!(
            "meridian: offsets {} to {} of partition {partition} from {region} are lost: {}",
            gap.first,
            gap.next.0.saturating_sub(1),
            gap.reason
        );
        if !self.with_metadata {
            return Ok(());
        }
        known?;
        let row = GapRow::new(gap, &self.regions);
        serde_json::to_writer(&mut self.out, &row).map_err(|error| output::failed(error.into()))?;
        self.out.write_all(b"\n").map_err(output::failed)
    }
}

#[cfg(test)]
mod tests {
    use meridian_sdk::v1::StreamRef;
    use meridian_types::{Origin, Partition, StreamId};

    use super::*;

    #[test]
    fn where_to_begin_is_read_in_each_form() {
        assert_eq!(parse_from("start"), Ok(StartFrom::Start));
        assert_eq!(parse_from("end"), Ok(StartFrom::End));
        assert_eq!(parse_from("1357034400"), Ok(StartFrom::Time(Timestamp(1_357_034_400_000))));
        assert_eq!(parse_from("1357034400000"), Ok(StartFrom::Time(Timestamp(1_357_034_400_000))));
        assert_eq!(parse_from("2013-01-01T10:00:00Z"), Ok(StartFrom::Time(Timestamp(1_357_034_400_000))));
        assert_eq!(parse_from("2013-01-01T05:00:00-05:00"), parse_from("2013-01-01T10:00:00Z"));
        let mut cursor = Cursor::start(StreamId(7));
        cursor.set(Origin::first(RegionId(1)), Partition(2), Offset(3));
        assert_eq!(parse_from(&cursor.to_string()), Ok(StartFrom::Cursor(cursor.clone())));
        let mut cut = cursor.to_string();
        cut.pop();
        assert!(parse_from(&cut).unwrap_err().contains("invalid or corrupted cursor"));
        for bad in ["", "yesterday", "1969-12-31T00:00:00Z", "99999999999999999999999"] {
            let said = parse_from(bad).unwrap_err();
            assert!(said.contains("time"), "{bad:?}: {said}");
        }
    }

    #[test]
    fn a_cursor_of_another_stream_says_of_which() {
        let stream = |id, name: &str| Stream {
            id,
            name: Some(StreamRef { tenant: "default".into(), stream: name.into() }),
            ..Stream::default()
        };
        let streams = [stream(7, "orders"), stream(9, "flights")];
        let of = |id| foreign(&Cursor::start(StreamId(id)), "orders", &streams);
        assert_eq!(of(7), None);
        assert!(of(9).unwrap().contains("belongs to stream flights and is valid only for that stream"));
        let gone = of(4).unwrap();
        assert!(
            gone.contains("(id 4)") && gone.contains("has id 7") && gone.contains("pass --from with start"),
            "{gone}"
        );
        assert_eq!(foreign(&Cursor::start(StreamId(9)), "order", &streams), None, "there is no such stream");
    }

    #[test]
    fn a_goal_is_reached_once_every_lane_was_read_as_far() {
        let lane = |partition| Lane {
            stream: StreamId(7),
            partition: Partition(partition),
            origin: Origin::first(RegionId(1)),
        };
        let mut cursor = Cursor::start(StreamId(7));
        assert!(Goal::new(&cursor).is_reached(), "an empty stream");
        for (partition, next) in [(0, 3), (1, 5), (2, 0)] {
            cursor.set(lane(partition).origin, Partition(partition), Offset(next));
        }
        let mut goal = Goal::new(&cursor);
        goal.pass(lane(0), Offset(2));
        goal.pass(lane(1), Offset(9));
        goal.pass(lane(7), Offset(9));
        assert!(!goal.is_reached(), "lane 0 is one short");
        goal.pass(lane(0), Offset(3));
        assert!(goal.is_reached());
    }
}
