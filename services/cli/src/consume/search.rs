//! Implements `meridian search`, which prints the events of a stream that meet some conditions, as `consume` prints
//! them. It always reports on stderr whether all events were searched.

use std::io::Write as _;
use std::time::{Duration, Instant};

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::v1::search_condition::{Comparison, Target};
use meridian_sdk::v1::search_progress::End;
use meridian_sdk::v1::{SearchCondition, SearchEventsRequest};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::signals::TerminationSignals;
use meridian_terminal::{human, output, suggest};
use meridian_types::{Cursor, CursorError, Timestamp};

use super::{EventFormatArgs, EventPrinter, parse_timestamp};

const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// Arguments for `meridian search`.
#[derive(Debug, clap::Args)]
// The options that continue a search can be appended to a command line that already has them.
#[command(args_override_self = true)]
pub struct Args {
    /// Name of the stream.
    stream: String,
    /// Text that the key, the value or a header must contain, ignoring the case of ASCII letters.
    #[arg(allow_negative_numbers = true)]
    text: Vec<String>,
    /// The key must equal this text.
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    key: Vec<String>,
    /// The key must contain this text.
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    key_contains: Vec<String>,
    /// The value must equal this text.
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    value: Vec<String>,
    /// The value must contain this text.
    #[arg(long, value_name = "TEXT", allow_negative_numbers = true)]
    value_contains: Vec<String>,
    /// A header must equal a text (`NAME=TEXT`), contain it (`NAME~TEXT`), or exist (`NAME`). Can be repeated.
    #[arg(long, value_name = "CONDITION")]
    header: Vec<String>,
    /// A field of the JSON or decoded value must equal a text (`customer.id=42`), contain it (`items[*].sku~red`), or
    /// exist (`coupon`). Can be repeated.
    #[arg(long, value_name = "CONDITION")]
    field: Vec<String>,
    /// Events must also match this CEL expression, such as `headers.type == "refund" && value.amount > 100`.
    #[arg(long, value_name = "EXPRESSION", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    filter: Option<String>,
    /// Match only events at or after this time, such as -5m, 2024-03-04 or 2024-03-04T12:00:00Z. Times without a zone
    /// offset are UTC.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp, allow_hyphen_values = true)]
    since: Option<Timestamp>,
    /// Match only events before this time.
    #[arg(long, value_name = "TIME", value_parser = parse_timestamp, allow_hyphen_values = true)]
    until: Option<Timestamp>,
    /// Search only these partitions, such as `0,3`.
    #[arg(long, value_name = "N", value_delimiter = ',')]
    partition: Vec<u32>,
    /// Stop after this many matches, and print a cursor to stderr.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Continue an earlier search with the same conditions, from the cursor that it printed.
    #[arg(long, value_name = "CURSOR", value_parser = parse_cursor)]
    cursor: Option<Cursor>,
    #[command(flatten)]
    format: EventFormatArgs,
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

impl Args {
    fn to_request(&self) -> SearchEventsRequest {
        let mut conditions = Vec::new();
        for (texts, target, comparison) in [
            (&self.text, Target::Any, Comparison::Contains),
            (&self.key, Target::Key, Comparison::Unspecified),
            (&self.key_contains, Target::Key, Comparison::Contains),
            (&self.value, Target::Value, Comparison::Unspecified),
            (&self.value_contains, Target::Value, Comparison::Contains),
        ] {
            conditions.extend(texts.iter().map(|text| condition(target, "", comparison, text)));
        }
        conditions.extend(self.header.iter().map(|text| parse_named_condition(Target::Header, text)));
        conditions.extend(self.field.iter().map(|text| parse_named_condition(Target::Field, text)));
        SearchEventsRequest {
            stream: None,
            conditions,
            from_ms: self.since.map(|time| time.0),
            to_ms: self.until.map(|time| time.0),
            partitions: self.partition.clone(),
            limit: self.limit.unwrap_or_default(),
            cursor: self.cursor.as_ref().map(Cursor::to_bytes).unwrap_or_default().into(),
            key_decoder: self.format.decoders.key_decoder_for_api().into(),
            value_decoder: self.format.decoders.value_decoder_for_api().into(),
            filter: self.filter.clone().unwrap_or_default(),
        }
    }

    /// Returns the options that continue this search. They fix the time range, because a relative one would move.
    fn continuation_options(&self, cursor: &Cursor) -> String {
        let mut options = format!("--cursor {cursor}");
        for (name, time) in [("since", self.since), ("until", self.until)] {
            if let Some(time) = time.and_then(|time| jiff::Timestamp::from_millisecond(time.0 as i64).ok()) {
                options += &format!(" --{name} {time}");
            }
        }
        options
    }
}

fn parse_cursor(text: &str) -> Result<Cursor, String> {
    text.parse::<Cursor>().map_err(|error| match error {
        CursorError::Malformed => {
            "invalid cursor: copy the whole value that the earlier search printed".to_owned()
        }
        error => error.to_string(),
    })
}

fn condition(target: Target, name: &str, comparison: Comparison, text: &str) -> SearchCondition {
    SearchCondition {
        target: target.into(),
        name: name.to_owned(),
        comparison: comparison.into(),
        text: text.to_owned().into(),
    }
}

/// Parses `NAME=TEXT`, `NAME~TEXT` or `NAME`. A quoted part of a path, as in `["a=b"]`, can contain the operators.
fn parse_named_condition(target: Target, text: &str) -> SearchCondition {
    let (mut is_quoted, mut is_escaped) = (false, false);
    for (index, character) in text.char_indices() {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' if is_quoted => is_escaped = true,
            '"' => is_quoted = !is_quoted,
            '=' | '~' if !is_quoted => {
                let comparison =
                    if character == '=' { Comparison::Unspecified } else { Comparison::Contains };
                return condition(target, &text[..index], comparison, &text[index + 1..]);
            }
            _ => {}
        }
    }
    condition(target, text, Comparison::Exists, "")
}

/// Explains how a condition was read, if it seems to use an operator that does not exist, as in `id!=42`.
fn describe_unknown_operator(condition: &SearchCondition) -> Option<String> {
    let (name, text) = (&condition.name, String::from_utf8_lossy(&condition.text));
    let is_suspect =
        name.contains(['!', '<', '>', ':']) || name.ends_with(' ') || text.starts_with(['=', '~']);
    let test = match condition.comparison() {
        Comparison::Exists => "exists".to_owned(),
        Comparison::Contains => format!("contains {text:?}"),
        _ => format!("equals {text:?}"),
    };
    (is_suspect && !name.is_empty())
        .then(|| format!("searched for events in which {name:?} {test}; the only operators are = and ~"))
}

/// The totals of the pages that have been printed.
#[derive(Default)]
struct SearchSummary {
    matches: u64,
    scanned_events: u64,
    lost_events: u64,
    undecodable_events: u64,
    first_decode_error: Option<String>,
    has_filter: bool,
    /// Whether a node of release 0.3.0, which does not count undecodable events, served a page.
    has_uncounted_events: bool,
    cursor: Option<Cursor>,
    end: Option<End>,
}

impl SearchSummary {
    fn describe(&self) -> String {
        let mut omissions = Vec::new();
        match self.end {
            Some(End::Complete) => {}
            Some(End::Limit) => omissions.push("it stopped at --limit".to_owned()),
            Some(End::Blocked) => omissions.push(
                "some events cannot be read yet, because a shard is unreachable or a transaction is open"
                    .to_owned(),
            ),
            Some(End::Unspecified) | None => omissions.push("it was interrupted".to_owned()),
        }
        if self.lost_events > 0 {
            let events = human::format_count_with_noun(self.lost_events, "lost event");
            omissions.push(format!("{events} could not be searched"));
        }
        if self.undecodable_events > 0 && self.has_filter {
            omissions.push(format!(
                "the filter could not be evaluated on {} (the first is at {})",
                human::format_event_count(self.undecodable_events),
                self.first_decode_error.as_deref().unwrap_or_default()
            ));
        } else if self.undecodable_events > 0 {
            omissions.push(format!(
                "{} could not be decoded, and may match (the first is at {}). Register any missing schema, or search \
                 those events with a different --key-decoder or --value-decoder",
                human::format_event_count(self.undecodable_events),
                self.first_decode_error.as_deref().unwrap_or_default()
            ));
        }
        let verdict = if !omissions.is_empty() {
            format!("is incomplete: {}", omissions.join("; "))
        } else if self.has_uncounted_events {
            "may be incomplete: the node runs release 0.3.0, which does not report events that it cannot decode"
                .to_owned()
        } else {
            "is complete".to_owned()
        };
        format!("found {}. The search {verdict}", human::format_event_count(self.matches))
    }

    fn exit_code(&self) -> CommandExitCode {
        match self.end {
            Some(End::Complete | End::Limit) if self.lost_events + self.undecodable_events == 0 => {
                CommandExitCode::Ok
            }
            _ => CommandExitCode::CheckFailed,
        }
    }
}

pub async fn run(args: Args) -> CommandOutcome {
    let mut summary = SearchSummary { has_filter: args.filter.is_some(), ..SearchSummary::default() };
    let outcome = Box::pin(print_matches(&args, &mut summary)).await;
    let is_stdout_closed = matches!(outcome, Err(CommandFailure { exit_code: CommandExitCode::Ok, .. }));
    if !is_stdout_closed && let Some(cursor) = &summary.cursor {
        if summary.matches == 0 {
            for note in args.to_request().conditions.iter().filter_map(describe_unknown_operator) {
                eprintln!("meridian: note: {note}");
            }
        }
        eprintln!("{}", summary.describe());
        if summary.end != Some(End::Complete) {
            eprintln!("to continue, repeat the command with {}", args.continuation_options(cursor));
        }
    }
    outcome
}

async fn print_matches(args: &Args, summary: &mut SearchSummary) -> CommandOutcome {
    let client = args.connection.region_client(args.timeout)?;
    let mut search = client.search(&args.stream, args.to_request()).await?;
    let mut printer = EventPrinter::new(client.clone(), &args.stream, &args.format).await?;
    let signals = TerminationSignals::listen()?;
    let mut stdout_closed = std::pin::pin!(output::wait_for_stdout_close());
    let mut progress_printed_at = Instant::now();
    while summary.end.is_none() {
        let result = tokio::select! {
            biased;
            exit_code = signals.wait() => return Ok(exit_code),
            () = &mut stdout_closed => return Err(output::output_write_failure(std::io::ErrorKind::BrokenPipe.into())),
            result = search.next_page() => result,
        };
        let page = match result {
            Ok(page) => page,
            Err(error) => {
                return Err(
                    suggest::failure_with_stream_suggestions(&client.admin(), &args.stream, error).await
                );
            }
        };
        for gap in &page.gaps {
            printer.write_gap(gap).await?;
            summary.lost_events += gap.next.count_since(gap.first);
        }
        for (event, stream_offset) in &page.matches {
            printer.write_event(event, *stream_offset, false).await?;
        }
        printer.out.flush().map_err(output::output_write_failure)?;
        summary.matches += page.matches.len() as u64;
        summary.scanned_events += page.scanned_events;
        summary.undecodable_events += page.undecodable_events.unwrap_or(0);
        summary.has_uncounted_events |= page.undecodable_events.is_none();
        summary.first_decode_error = summary.first_decode_error.take().or(page.decode_error);
        summary.cursor = Some(page.cursor);
        summary.end = page.end;
        if progress_printed_at.elapsed() >= PROGRESS_LINE_INTERVAL {
            progress_printed_at = Instant::now();
            let total = human::format_event_count(summary.scanned_events + page.remaining_events);
            eprintln!("searched {} of {total}", human::format_count(summary.scanned_events));
        }
    }
    Ok(summary.exit_code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_conditions_at_the_first_unquoted_operator() {
        for (input, name, comparison, text) in [
            ("customer.id=42", "customer.id", Comparison::Unspecified, "42"),
            ("url~a=b", "url", Comparison::Contains, "a=b"),
            ("größe=", "größe", Comparison::Unspecified, ""),
            ("coupon", "coupon", Comparison::Exists, ""),
            (r#"["a\"=b"]=~"#, r#"["a\"=b"]"#, Comparison::Unspecified, "~"),
        ] {
            assert_eq!(
                parse_named_condition(Target::Field, input),
                condition(Target::Field, name, comparison, text)
            );
        }
    }

    #[test]
    fn accepts_negative_numbers() {
        use clap::{Args as _, FromArgMatches as _};

        let line = ["search", "counters", "-3", "--key", "-42", "--value", "-1.5"];
        let matches = Args::augment_args(clap::Command::new("search")).try_get_matches_from(line).unwrap();
        let args = Args::from_arg_matches(&matches).unwrap();
        assert_eq!([args.text, args.key, args.value].concat(), ["-3", "-42", "-1.5"]);
    }

    #[test]
    fn explains_unknown_operators() {
        let note = |text: &str| describe_unknown_operator(&parse_named_condition(Target::Field, text));
        for (text, expected) in [
            ("id!=42", r#""id!" equals "42";"#),
            ("id==42", r#""id" equals "=42";"#),
            ("id>42", r#""id>42" exists;"#),
        ] {
            assert!(note(text).unwrap().contains(expected), "{text}");
        }
        assert_eq!(note("url~http://a?b=c"), None);
    }

    #[test]
    fn is_not_complete_unless_all_events_were_decoded() {
        let finished = || SearchSummary { end: Some(End::Complete), ..SearchSummary::default() };
        let summary = SearchSummary { undecodable_events: 3, ..finished() };
        assert!(summary.describe().contains("is incomplete: 3 events could not be decoded"));
        assert!(summary.describe().contains("with a different --key-decoder"));
        assert_eq!(summary.exit_code() as i32, 1);
        let summary = SearchSummary { has_uncounted_events: true, ..finished() };
        assert!(summary.describe().contains("may be incomplete: the node runs release 0.3.0"));
    }

    #[test]
    fn reports_every_incomplete_search() {
        for (end, lost_events, exit_code, expected) in [
            (Some(End::Complete), 0, 0, "found 2 events. The search is complete"),
            (Some(End::Limit), 0, 0, "incomplete: it stopped at --limit"),
            (Some(End::Complete), 3, 1, "incomplete: 3 lost events could not be searched"),
            (Some(End::Limit), 1, 1, "--limit; 1 lost event could"),
            (Some(End::Blocked), 0, 1, "incomplete: some events cannot be read yet"),
            (None, 0, 1, "incomplete: it was interrupted"),
        ] {
            let summary = SearchSummary { matches: 2, lost_events, end, ..SearchSummary::default() };
            assert!(summary.describe().contains(expected), "{}", summary.describe());
            assert_eq!(summary.exit_code() as i32, exit_code, "{expected}");
        }
    }
}
