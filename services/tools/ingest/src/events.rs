//! Converts a byte stream in any supported format into chunks of events to publish.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use meridian_sdk::Event;
use meridian_types::limits::{EVENT_BYTES, LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use meridian_types::there_are;

use super::values::{Fault, Next, Value, Values};
use super::{Broken, Form, Line, Reading, fields, format, unpack};
use crate::row;

const CHUNK_LINES: usize = 256;
const CHUNK_BYTES: usize = 128 * 1024;
const BUFFER: usize = 256 * 1024;
/// Maximum number of events searched for a requested field before anything is published.
const FIRST_LINES: usize = 1000;
const FIRST_BYTES: usize = 8 * EVENT_BYTES;
/// How many times larger an event may be in the file than when published, because of whitespace, escapes and base64.
const IN_A_FILE: usize = 8;

/// Hint appended to errors for input that may be plain text.
const AS_TEXT: &str = "; use `meridian publish --text` to publish plain text lines unchanged";

/// The reason why reading ended.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// The whole input was read.
    Whole,
    /// The next value is not a valid event.
    Broken(Broken),
}

/// Reads events from a byte stream.
pub struct Events {
    /// The raw input. The first read detects its compression and encoding, and moves it to `text`.
    bytes: Option<unpack::Bytes>,
    text: Option<unpack::Bytes>,
    buffer: Vec<u8>,
    values: Values,
    /// Read options. An `Auto` format is resolved by the first event.
    pub reading: Reading,
    event_bytes: usize,
    /// Number of values read so far, including skipped ones.
    count: u64,
    /// Whether an event had the key field, or none is required.
    has_key: bool,
    has_time: bool,
    /// Whether the first events are being buffered until one has the requested fields.
    holds_back: Arc<AtomicBool>,
}

impl Events {
    /// Creates a reader. No input is read until the first chunk is requested.
    pub fn new(bytes: unpack::Bytes, reading: Reading, holds_back: Arc<AtomicBool>) -> Self {
        let event_bytes = reading.event_bytes.unwrap_or(EVENT_BYTES);
        Self {
            bytes: Some(bytes),
            text: None,
            buffer: vec![0; BUFFER],
            values: match reading.form {
                Form::Text => Values::of_lines(IN_A_FILE * event_bytes),
                form => Values::new(form == Form::Verbatim, IN_A_FILE * event_bytes),
            },
            has_key: reading.may_lack_fields || reading.named.key.is_none(),
            has_time: reading.may_lack_fields || reading.named.time.is_none(),
            holds_back,
            reading,
            event_bytes,
            count: 0,
        }
    }

    /// Returns the next events, stopping when the chunk is full, more input is needed, or the input ends. If a field
    /// was requested, the first events are buffered until one has it.
    pub fn chunk(&mut self) -> (Vec<Line>, Option<End>) {
        let (mut lines, mut bytes) = (Vec::new(), 0);
        loop {
            let end = match self.values.next() {
                Next::Value(value) => match self.event(value) {
                    Ok(line) => {
                        bytes += line.as_ref().map_or(0, |line| size(&line.event));
                        lines.extend(line);
                        None
                    }
                    Err(broken) => Some(End::Broken(broken)),
                },
                Next::More if lines.is_empty() || self.lacks_field() => {
                    self.holds_back.store(!lines.is_empty(), Ordering::Relaxed);
                    let failed = self.fill().err();
                    failed.map(|error| {
                        self.broken(self.values.line(), format!("failed to read the input: {error}"), false)
                    })
                }
                Next::More => return (lines, None),
                Next::End if self.count < self.reading.skip => {
                    let Reading { skip, .. } = self.reading;
                    let reason = format!(
                        "--skip {skip} is past the end of the input: {}",
                        there_are(self.count, "event")
                    );
                    let (number, before) = (self.values.line(), 0);
                    Some(End::Broken(Broken { number, reason, before, can_be_skipped: false }))
                }
                Next::End => Some(End::Whole),
                Next::Broken(fault) if fault.is_line && self.count < self.reading.skip => {
                    self.values.pass_line();
                    self.count += 1;
                    None
                }
                Next::Broken(Fault { line, reason, is_line }) => {
                    // After valid values, treat the error as invalid JSON instead of as another format.
                    let begin: &[u8] = if self.count == 0 { self.values.rest() } else { b"" };
                    let other = format::name(begin);
                    let can_be_skipped = is_line && other.is_none();
                    let mut reason = other.map_or(reason, str::to_owned);
                    if (is_line || other.is_some()) && format::may_be_text(begin) {
                        reason += AS_TEXT;
                    }
                    Some(self.broken(line, reason, can_be_skipped))
                }
            };
            let (most, most_bytes) =
                if self.lacks_field() { (FIRST_LINES, FIRST_BYTES) } else { (CHUNK_LINES, CHUNK_BYTES) };
            if end.is_some() || lines.len() >= most || bytes >= most_bytes {
                return self.checked(lines, end);
            }
        }
    }

    fn fill(&mut self) -> io::Result<()> {
        if let Some(bytes) = self.bytes.take() {
            self.text = Some(unpack::text(bytes)?);
        }
        let Some(text) = &mut self.text else { return Ok(()) };
        loop {
            match text.read(&mut self.buffer) {
                Ok(0) => self.values.end(),
                Ok(read) => self.values.put(&self.buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            return Ok(());
        }
    }

    /// Converts a value to an event. Returns `None` if the value is skipped.
    fn event(&mut self, value: Value) -> Result<Option<Line>, Broken> {
        let Value { line: number, text } = value;
        self.count += 1;
        if self.count <= self.reading.skip {
            return Ok(None);
        }
        let broken = |reason| Broken { number, reason, before: self.count - 1, can_be_skipped: true };
        let Reading { named, form, headers, trace, .. } = &mut self.reading;
        if *form == Form::AsItLooks {
            // A requested field refers to the JSON object itself, so do not detect metadata in that case.
            let is_row = named.key.is_none() && named.time.is_none() && row::is_printed(&text);
            *form = if is_row { Form::Rows } else { Form::Verbatim };
        }
        let mut event = match *form {
            Form::Rows => {
                let event = row::parse(&text).map_err(|error| broken(error.to_string()))?;
                let Some(event) = event else { return Ok(None) };
                event
            }
            Form::Text => Event::new(text),
            Form::AsItLooks | Form::Verbatim => {
                let said = named.read(&text).map_err(|error| broken(error.to_string()))?;
                self.has_key |= said.has_key;
                self.has_time |= said.has_time;
                let value = Some(on_one_line(text));
                Event { key: said.key, value, timestamp: said.time, ..Event::default() }
            }
        };
        event.headers.extend_from_slice(headers);
        if let Some(trace) = trace {
            event = event.with_trace(trace);
        }
        if size(&event) > self.event_bytes {
            return Err(broken(too_large(self.event_bytes)));
        }
        Ok(Some(Line { number, index: self.count, event }))
    }

    fn broken(&self, number: u64, reason: String, can_be_skipped: bool) -> End {
        End::Broken(Broken { number, reason, before: self.count, can_be_skipped })
    }

    /// Returns whether a requested field has not appeared in any event yet.
    fn lacks_field(&self) -> bool {
        !(self.has_key && self.has_time)
    }

    /// Returns the chunk, or an error without any events if none of them has a requested field.
    fn checked(&mut self, lines: Vec<Line>, end: Option<End>) -> (Vec<Line>, Option<End>) {
        self.holds_back.store(false, Ordering::Relaxed);
        let Some(first) = lines.first().filter(|_| self.lacks_field()) else { return (lines, end) };
        let field = if self.has_key { &self.reading.named.time } else { &self.reading.named.key };
        let field = field.as_deref().unwrap_or_default();
        let which = match lines.len() {
            1 => "the first event has no".to_owned(),
            events => format!("none of the first {events} events has a"),
        };
        let names = fields::names(first.event.value.as_deref().unwrap_or_default());
        let subject = if lines.len() == 1 { "it" } else { "the first event" };
        let has = match names[..] {
            [] => format!("{subject} is not a JSON object"),
            _ => format!("{subject} has the fields {}", names.join(", ")),
        };
        let reason = format!(
            "{which} field {field:?}: {has}; nothing was published (use --allow-missing to publish \
             events without the field)"
        );
        let broken = Broken { number: first.number, reason, before: first.index - 1, can_be_skipped: false };
        (Vec::new(), Some(End::Broken(broken)))
    }
}

/// Returns the size that counts towards the event size limit.
fn size(event: &Event) -> usize {
    let length = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let headers: usize = event.headers.iter().map(|header| header.key.len() + length(&header.value)).sum();
    length(&event.key) + length(&event.value) + headers
}

/// Removes the whitespace between the tokens of a multi-line value, so that each event prints as one line.
fn on_one_line(text: Bytes) -> Bytes {
    if !text.contains(&b'\n') {
        return text;
    }
    let (mut is_text, mut is_escaped) = (false, false);
    let mut line = text.to_vec();
    line.retain(|&byte| {
        match byte {
            b'"' if !is_escaped => is_text = !is_text,
            _ if !is_text => return !byte.is_ascii_whitespace(),
            _ => {}
        }
        is_escaped = byte == b'\\' && !is_escaped;
        true
    });
    Bytes::from(line)
}

fn too_large(limit: usize) -> String {
    let said = format!("event exceeds the size limit of {limit} bytes (key, value and headers combined)");
    if limit >= LARGE_EVENT_BYTES {
        return said;
    }
    format!(
        "{said}; raise the limit, up to {LARGE_EVENT_BYTES}, with `meridian stream update STREAM --label \
         {MESSAGE_BYTES_LABEL}=BYTES` (read docs/get-started/guarantees.md#large-events first)"
    )
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;

    use super::*;
    use crate::Named;

    fn events(bytes: impl io::Read + Send + 'static, reading: Reading) -> Events {
        Events::new(Box::new(bytes), reading, Arc::default())
    }

    fn read_with(bytes: impl AsRef<[u8]>, reading: Reading) -> (Vec<Line>, Option<Broken>) {
        let mut events = events(io::Cursor::new(bytes.as_ref().to_vec()), reading);
        let mut all = Vec::new();
        loop {
            let (chunk, end) = events.chunk();
            all.extend(chunk);
            match end {
                None => {}
                Some(End::Whole) => return (all, None),
                Some(End::Broken(broken)) => return (all, Some(broken)),
            }
        }
    }

    fn read(bytes: impl AsRef<[u8]>) -> (Vec<(u64, String)>, Option<Broken>) {
        let (lines, broken) = read_with(bytes, Reading::default());
        let text = |line: Line| String::from_utf8(line.event.value.unwrap().to_vec()).unwrap();
        (lines.into_iter().map(|line| (line.number, text(line))).collect(), broken)
    }

    fn texts(lines: &[(u64, &str)]) -> Vec<(u64, String)> {
        lines.iter().map(|(number, text)| (*number, (*text).to_owned())).collect()
    }

    fn keyed(field: &str) -> Reading {
        Reading { named: Named { key: Some(field.to_owned()), time: None }, ..Reading::default() }
    }

    #[test]
    fn bytes_stay_as_they_are_but_for_line_ends_and_empty_lines_are_skipped() {
        let (lines, broken) = read("{\"a\": 1}\n\n  \r\n {\"b\":2} \r\n3");
        assert_eq!(lines, texts(&[(1, "{\"a\": 1}"), (4, " {\"b\":2} "), (5, "3")]));
        assert_eq!(broken, None);
        assert_eq!(read(""), (vec![], None));
    }

    #[test]
    fn a_value_over_several_lines_is_published_as_one_line() {
        let (lines, _) = read("{\n  \"a b\": \"x  \\\" y\",\r\n\t\"c\": [1, 2]\n}\n");
        assert_eq!(lines, texts(&[(1, r#"{"a b":"x  \" y","c":[1,2]}"#)]));
    }

    #[test]
    fn stops_at_the_first_broken_line_and_goes_on_from_there() {
        let text = "1\n\n2\n{\"a\":\n4\n";
        let (lines, broken) = read(text);
        assert_eq!(lines, texts(&[(1, "1"), (3, "2")]));
        let broken = broken.unwrap();
        assert_eq!((broken.number, broken.before, broken.can_be_skipped), (4, 2, true));
        assert!(broken.reason.contains("invalid JSON"), "{}", broken.reason);
        // Resume after fixing the line, and after skipping it.
        let rest = |text: &str, skip| {
            let (lines, broken) = read_with(text, Reading { skip, ..Reading::default() });
            assert_eq!(broken, None);
            lines.iter().map(|line| (line.number, line.index)).collect::<Vec<_>>()
        };
        assert_eq!(rest("1\n\n2\n{\"a\":3}\n4\n", 2), [(4, 3), (5, 4)]);
        assert_eq!(rest(text, 3), [(5, 4)]);
        assert_eq!(rest("[1,2,3,4]", 2), [(1, 3), (1, 4)]);
        // An error that only the JSON parser detects can be skipped too.
        let (lines, broken) = read("1\n{\"a\":01}\n3");
        assert_eq!(
            (lines.len(), broken.map(|broken| (broken.before, broken.can_be_skipped))),
            (1, Some((1, true)))
        );
    }

    #[test]
    fn other_formats_are_named_before_anything_is_published() {
        for (text, named) in
            [("a,b\n1,2\n", "CSV"), ("PAR1....", "Parquet"), ("{\"a\":\"\u{0}\"}", "invalid JSON")]
        {
            let (lines, broken) = read(text);
            let broken = broken.unwrap();
            assert!(lines.is_empty() && broken.reason.contains(named), "{text}: {}", broken.reason);
        }
        let latin = read(b"{\"a\":\"\xe9\"}").1.unwrap();
        assert!(latin.reason.contains("invalid UTF-8 at byte 7"), "{}", latin.reason);
    }

    #[test]
    fn plain_text_is_published_where_it_is_asked_for_and_proposed_where_it_may_be_meant() {
        let text = Reading { form: Form::Text, ..Reading::default() };
        let (lines, broken) = read_with(b"hello, w\xf6rld\n{\"a\":\n", text);
        let values: Vec<Event> = lines.into_iter().map(|line| line.event).collect();
        assert_eq!(values, [Event::new(&b"hello, w\xf6rld"[..]), Event::new("{\"a\":")]);
        assert_eq!(broken, None);
        let proposes = |text: &str| read(text).1.unwrap().reason.ends_with(AS_TEXT);
        for text in ["hello\n", "hello, world\n", "2024-03-04 12:00:00 INFO up\n", "two words\nand more\n"] {
            assert!(proposes(text), "{text}");
        }
        for json in
            ["{\"a\":1,}\n", "{a: 1}\n", "'{\"a\":1}'\n", "[1,2\n", "\"a\n", "1\nhello\n", "PAR1\u{0}"]
        {
            assert!(!proposes(json), "{json}");
        }
    }

    #[test]
    fn what_is_cut_while_packed_is_read_as_far_as_it_goes() {
        let mut packed = zstd::encode_all(&b"1\n2\n"[..], 1).unwrap();
        packed.extend(zstd::encode_all(&b"3\n"[..], 1).unwrap());
        assert_eq!(read(&packed), (texts(&[(1, "1"), (2, "2"), (3, "3")]), None));
        packed.truncate(packed.len() - 3);
        let (lines, broken) = read(&packed);
        assert_eq!(lines[..2], texts(&[(1, "1"), (2, "2")]));
        assert!(broken.unwrap().reason.contains("failed to read the input"));
    }

    #[test]
    fn an_event_over_the_limit_is_refused_and_what_has_no_end_is_not_read_to_it() {
        let fits = format!("\"{}\"", "x".repeat(EVENT_BYTES - 2));
        let (lines, broken) = read(format!("1\n{fits}\n"));
        assert_eq!((lines.len(), broken), (2, None));
        let (lines, broken) = read(format!("1\n\"{}\"\n", "x".repeat(EVENT_BYTES - 1)));
        assert_eq!(lines.len(), 1);
        assert_eq!(broken.map(|b| (b.number, b.reason)), Some((2, too_large(EVENT_BYTES))));
        // The key counts towards the limit.
        let (_, broken) = read_with(format!("{{\"k\":\"{}\"}}", "x".repeat(EVENT_BYTES / 2)), keyed("k"));
        assert_eq!(broken.map(|b| b.reason), Some(too_large(EVENT_BYTES)));
        // Endless input without a newline.
        let mut endless = events(io::repeat(b'1'), Reading::default());
        assert!(
            matches!(endless.chunk(), (lines, Some(End::Broken(Broken { number: 1, .. }))) if lines.is_empty())
        );
    }

    #[test]
    fn the_label_is_named_where_it_can_raise_the_limit() {
        assert!(too_large(EVENT_BYTES).contains("--label kafka.max.message.bytes="));
        assert!(!too_large(LARGE_EVENT_BYTES).contains("--label"));
    }

    #[test]
    fn the_limit_is_that_of_the_stream() {
        let limit = 2 * EVENT_BYTES;
        let reading = Reading { form: Form::Text, event_bytes: Some(limit), ..Reading::default() };
        let fits = "x".repeat(limit);
        let (lines, broken) = read_with(format!("{fits}\n{fits}x\n"), reading);
        assert_eq!(lines.len(), 1);
        assert_eq!(broken.map(|b| (b.number, b.reason)), Some((2, too_large(limit))));
    }

    #[test]
    fn a_field_that_the_first_events_lack_stops_it_before_anything_is_published() {
        let text = "{\"customer\":1}\n".repeat(3 * CHUNK_LINES);
        let (lines, broken) = read_with(&text, keyed("custmer"));
        let broken = broken.unwrap();
        assert!(lines.is_empty() && broken.before == 0);
        assert!(
            broken.reason.contains("\"custmer\"") && broken.reason.contains("customer"),
            "{}",
            broken.reason
        );
        // One event with the field is enough, even if its value is null.
        assert_eq!(read_with(format!("{text}{{\"custmer\":null}}"), keyed("custmer")).1, None);
        assert_eq!(read_with(&text, Reading { may_lack_fields: true, ..keyed("custmer") }).1, None);
        // Events that arrive one at a time are buffered until one has the field.
        let coming =
            io::Cursor::new("{\"a\":1}\n").chain(io::Cursor::new("{\"b\":1}\n")).chain(io::repeat(b' '));
        let mut coming = events(coming, keyed("b"));
        assert_eq!(coming.chunk().0.len(), 2);
    }

    #[test]
    fn printed_events_are_known_unless_they_are_to_be_values() {
        let printed =
            r#"{"partition":0,"origin":"us","offset":1,"hlc":"1.0","timestamp":5,"key":"k","value":null}"#;
        let event = Event::default().with_key("k").at(Timestamp(5));
        assert_eq!(read_with(printed, Reading::default()).0[0].event, event);
        let key = read_with(printed, keyed("offset")).0.remove(0).event;
        assert_eq!((key.key, key.value), (Some(Bytes::from("1")), Some(Bytes::from(printed))));
        let verbatim = Reading { form: Form::Verbatim, ..Reading::default() };
        assert_eq!(read_with(printed, verbatim.clone()).0[0].event, Event::new(printed));
        assert_eq!(read_with("[{},{}]", verbatim).0[0].event, Event::new("[{},{}]"));
        let rows = Reading { form: Form::Rows, ..Reading::default() };
        assert_eq!(read_with(r#"{"value":"a"}"#, rows.clone()).0[0].event, Event::new("a"));
        assert!(read_with("{}", rows).1.unwrap().reason.contains("value"));
    }
}
