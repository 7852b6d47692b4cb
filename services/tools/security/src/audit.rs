//! `meridian audit`: shows changes and denied requests from the audit stream of all regions.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use meridian_access::{AUDIT_STREAM, AuditEvent, AuditStage, PrincipalName};
use meridian_connect::target::Anywhere;
use meridian_sdk::{Consumer, ConsumerOptions, Item, StartFrom};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::human::plain;
use meridian_terminal::signals::Signals;
use meridian_terminal::{human, moment, output};
use meridian_types::{TenantName, Timestamp};
use serde_json::Value;

/// `meridian audit`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Keep printing new audit events until Ctrl-C.
    #[arg(long)]
    follow: bool,
    /// Show only the actions of this principal: user:NAME, service:NAME or node:ID.
    #[arg(long, value_name = "PRINCIPAL")]
    principal: Option<PrincipalName>,
    /// Start time: -5m, 2024-03-04, 2024-03-04T12:00:00Z, or Unix time in seconds or milliseconds.
    #[arg(long, value_name = "TIME", default_value = "-1d", value_parser = parse_moment, allow_hyphen_values = true)]
    since: Timestamp,
    /// Print the stored audit events as JSON, one object per line.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    whom: Anywhere,
}

fn parse_moment(text: &str) -> Result<Timestamp, String> {
    moment::parse(text, jiff::Timestamp::now())
}

pub async fn run(args: Args) -> Outcome {
    let client = args.whom.client_of(TenantName::system(), args.timeout)?;
    let from = StartFrom::Time(args.since);
    let options = ConsumerOptions { from, timeout: args.timeout, ..ConsumerOptions::default() };
    let mut consumer = client.consumer(AUDIT_STREAM, options)?;
    let signals = Signals::listen()?;
    let mut calls = Calls::default();
    let past = tokio::select! {
        past = read_past(&mut consumer, &mut calls, args.timeout) => past?,
        exit = signals.wait() => return Ok(exit),
    };
    if !args.json {
        output::line(columns(["TIME", "PRINCIPAL", "SOURCE", "METHOD", "RESOURCE"], "OUTCOME"))?;
    }
    past.iter().try_for_each(|record| print(record, &args))?;
    if !args.follow {
        return Ok(Exit::Ok);
    }
    let mut reader_gone = std::pin::pin!(output::reader_gone());
    loop {
        let item = tokio::select! {
            item = consumer.next() => item?,
            exit = signals.wait() => return Ok(exit),
            () = &mut reader_gone => return Ok(Exit::Ok),
        };
        if let Item::Event(event) = item
            && let Some(record) = calls.take(event.value.as_deref().unwrap_or_default())
        {
            print(&record, &args)?;
        }
    }
}

/// Reads the records that the region already stores, sorted by time.
async fn read_past(
    consumer: &mut Consumer,
    calls: &mut Calls,
    patience: Duration,
) -> Result<Vec<Record>, Failure> {
    let mut past = Vec::new();
    loop {
        let item = tokio::time::timeout(patience, consumer.next()).await.map_err(|_| {
            let message = "cannot confirm that this region has the complete audit log; check `meridian node list` for \
             nodes that are down";
            Failure { exit: Exit::Unreachable, message: message.to_owned() }
        })?;
        match item? {
            Item::Event(event) => past.extend(calls.take(event.value.as_deref().unwrap_or_default())),
            Item::Mark(mark) if mark.caught_up => break,
            Item::Mark(_) | Item::Gap(_) => {}
        }
    }
    past.extend(calls.under_way());
    past.sort_by_key(|record| record.begun_ms);
    Ok(past)
}

/// An audited call, with its latest event.
#[derive(Clone, Debug, PartialEq)]
struct Record {
    /// The time at which the call arrived.
    begun_ms: u64,
    event: AuditEvent,
    /// The event as stored in the audit stream.
    json: String,
}

/// Merges the events of each call into one record, ignoring duplicates.
#[derive(Debug, Default)]
struct Calls {
    /// Calls whose outcome is not known yet, by id.
    requested: BTreeMap<String, Record>,
    ended: BTreeSet<String>,
}

impl Calls {
    /// Processes an event and returns the call that it completes, if any.
    fn take(&mut self, json: &[u8]) -> Option<Record> {
        let event: AuditEvent = serde_json::from_slice(json).ok()?;
        let json = String::from_utf8_lossy(json).into_owned();
        let id = event.id.clone();
        let mut record = Record { begun_ms: event.time_ms, event, json };
        if self.ended.contains(&id) {
            return None;
        }
        if record.event.stage == AuditStage::Requested {
            self.requested.insert(id, record);
            return None;
        }
        if let Some(requested) = self.requested.remove(&id) {
            record.begun_ms = requested.begun_ms;
        }
        self.ended.insert(id);
        Some(record)
    }

    /// Returns the calls that are still running, or whose node died before recording the outcome.
    fn under_way(&self) -> impl Iterator<Item = Record> {
        self.requested.values().cloned()
    }
}

fn print(record: &Record, args: &Args) -> Result<(), Failure> {
    if args
        .principal
        .as_ref()
        .is_some_and(|wanted| record.event.principal.as_deref() != Some(wanted.as_str()))
    {
        return Ok(());
    }
    if args.json { output::line(&record.json) } else { output::line(line(record)) }
}

fn line(record: &Record) -> String {
    let event = &record.event;
    // Method names are unique even without their service.
    let call = event.call.as_deref().map(|call| call.rsplit('.').next().unwrap_or(call));
    let known = [event.principal.as_deref(), event.from.as_deref(), call, event.on.as_deref()];
    let [who, from, call, on] = known.map(|text| plain(text.unwrap_or("-")));
    let mut outcome = plain(event.outcome.as_deref().unwrap_or("unknown"));
    if event.count > 1 {
        outcome += &format!(" ({} times)", human::count(event.count));
    }
    if event.details != Value::Null {
        outcome += &format!("  {}", plain(&event.details.to_string()));
    }
    columns([&moment::text(record.begun_ms), &who, &from, &call, &on], &outcome)
}

fn columns([time, who, from, call, on]: [&str; 5], rest: &str) -> String {
    format!("{time:<20}  {who:<28}  {from:<21}  {call:<20}  {on:<28}  {rest}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(id: &str, stage: &str, time_ms: u64, more: &str) -> Vec<u8> {
        format!(r#"{{"id":"{id}","stage":"{stage}","time_ms":{time_ms},"principal":"user:ada"{more}}}"#)
            .into()
    }

    #[test]
    fn a_change_is_one_record_from_its_beginning() {
        let mut calls = Calls::default();
        assert_eq!(calls.take(&event("a", "requested", 1000, "")), None);
        assert_eq!(calls.take(&event("b", "requested", 2000, "")), None);
        assert_eq!(calls.take(b"nothing that this build knows"), None);
        let ended = event("a", "completed", 9000, r#","outcome":"OK""#);
        let record = calls.take(&ended).unwrap();
        assert_eq!((record.begun_ms, record.json.as_bytes()), (1000, &ended[..]));
        for again in [event("a", "requested", 1000, ""), ended] {
            assert_eq!(calls.take(&again), None, "it is there twice");
        }
        let open: Vec<String> = calls.under_way().map(|record| record.event.id).collect();
        assert_eq!(open, ["b"]);
        assert!(calls.take(&event("c", "refused", 3000, "")).is_some());
        assert!(
            calls.take(&event("d", "completed", 3000, "")).is_some(),
            "it began before the first that is read"
        );
    }

    #[test]
    fn a_line_says_who_did_what_and_stays_a_line() {
        let more = r#","from":"10.0.0.7:5","call":"StreamService.CreateStream","on":"default/o\n\u001b[2J\u202e\"é",
            "outcome":"OK","details":{"partitions":4},"count":1200"#;
        let record = Calls::default().take(&event("a", "completed", 1_709_553_600_000, more)).unwrap();
        let words: Vec<String> = line(&record).split("  ").map(|word| word.trim().to_owned()).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).filter(|word| !word.is_empty()).collect();
        assert_eq!(
            words,
            [
                "2024-03-04T12:00:00Z",
                "user:ada",
                "10.0.0.7:5",
                "CreateStream",
                r#"default/o\n\u{1b}[2J\u{202e}"é"#,
                "OK (1,200 times)",
                r#"{"partitions":4}"#,
            ]
        );
    }
}
