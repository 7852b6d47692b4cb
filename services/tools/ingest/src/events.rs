//! Converts a byte stream in any supported format into chunks of events to publish.

use std::io::{self, Read as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use meridian_sdk::Event;
use meridian_types::limits::{EVENT_BYTES, LARGE_EVENT_BYTES};
use meridian_types::there_are;

use super::values::{RawInputValue, SplitResult, SyntaxError, ValueSplitter};
use super::{InputError, InputEvent, InputFormat, ReadOptions, decode, fields, format};
use crate::event_json;

const MAX_CHUNK_EVENTS: usize = 256;
const MAX_CHUNK_BYTES: usize = 128 * 1024;
const READ_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum number of events to read ahead, before publishing starts, to check that a requested field occurs in the
/// input.
const MAX_EVENTS_SEARCHED_FOR_FIELD: usize = 1000;
const MAX_BYTES_SEARCHED_FOR_FIELD: usize = 8 * EVENT_BYTES;
/// Maximum ratio of an event's size in the input file to its published size. Whitespace, escapes and base64 make the
/// event larger in the file.
const MAX_INPUT_TO_EVENT_SIZE_RATIO: usize = 8;

/// Hint appended to errors for input that may be plain text.
const PLAIN_TEXT_HINT: &str = "; use `meridian publish --text` to publish plain text lines unchanged";

/// The reason why reading ended.
#[derive(Debug, PartialEq, Eq)]
pub enum ReadEndReason {
    /// The whole input was read.
    Complete,
    /// The next value is not a valid event.
    Invalid(InputError),
}

/// Reads events from a byte stream.
pub struct EventReader {
    /// The raw input. The first read detects its compression and encoding, and moves it to `text_reader`.
    raw_reader: Option<decode::BoxedReader>,
    text_reader: Option<decode::BoxedReader>,
    buffer: Vec<u8>,
    splitter: ValueSplitter,
    /// Read options. An `Auto` format is resolved by the first event.
    pub options: ReadOptions,
    max_event_bytes: usize,
    /// Number of values read so far, including skipped ones.
    values_read: u64,
    /// Whether any event so far had the requested key field. Also true if no key field is required.
    key_field_found: bool,
    time_field_found: bool,
    /// Whether the first events are being held back until one has the requested key and timestamp fields.
    is_buffering_until_field_found: Arc<AtomicBool>,
}

impl EventReader {
    /// Creates a reader. No input is read until the first chunk is requested.
    pub fn new(
        bytes: decode::BoxedReader,
        options: ReadOptions,
        is_buffering_until_field_found: Arc<AtomicBool>,
    ) -> Self {
        let max_event_bytes = options.max_event_bytes.unwrap_or(EVENT_BYTES);
        Self {
            raw_reader: Some(bytes),
            text_reader: None,
            buffer: vec![0; READ_BUFFER_BYTES],
            splitter: match options.format {
                InputFormat::Text => {
                    ValueSplitter::for_lines(MAX_INPUT_TO_EVENT_SIZE_RATIO * max_event_bytes)
                }
                input_format => ValueSplitter::new(
                    input_format == InputFormat::Verbatim,
                    MAX_INPUT_TO_EVENT_SIZE_RATIO * max_event_bytes,
                ),
            },
            key_field_found: options.allow_missing_fields || options.field_names.key_field.is_none(),
            time_field_found: options.allow_missing_fields || options.field_names.time_field.is_none(),
            is_buffering_until_field_found,
            options,
            max_event_bytes,
            values_read: 0,
        }
    }

    /// Returns the next events, stopping when the chunk is full, more input is needed, or the input ends. If a key or
    /// timestamp field was requested, no events are returned until some event contains that field.
    pub fn next_chunk(&mut self) -> (Vec<InputEvent>, Option<ReadEndReason>) {
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        loop {
            let read_end = match self.splitter.next() {
                SplitResult::Value(value) => match self.parse_event(value) {
                    Ok(parsed) => {
                        chunk_bytes += parsed.as_ref().map_or(0, |parsed| event_size(&parsed.event));
                        chunk.extend(parsed);
                        None
                    }
                    Err(input_error) => Some(ReadEndReason::Invalid(input_error)),
                },
                SplitResult::NeedMore if chunk.is_empty() || self.lacks_requested_field() => {
                    self.is_buffering_until_field_found.store(!chunk.is_empty(), Ordering::Relaxed);
                    let read_error = self.fill_splitter().err();
                    read_error.map(|error| {
                        self.invalid_input(
                            self.splitter.line_number(),
                            format!("failed to read the input: {error}"),
                            false,
                        )
                    })
                }
                SplitResult::NeedMore => return (chunk, None),
                SplitResult::End if self.values_read < self.options.events_to_skip => {
                    let ReadOptions { events_to_skip, .. } = self.options;
                    let reason = format!(
                        "--skip {events_to_skip} is past the end of the input: {}",
                        there_are(self.values_read, "event")
                    );
                    let (line_number, events_before_error) = (self.splitter.line_number(), 0);
                    Some(ReadEndReason::Invalid(InputError {
                        line_number,
                        reason,
                        events_before_error,
                        is_skippable: false,
                    }))
                }
                SplitResult::End => Some(ReadEndReason::Complete),
                SplitResult::Invalid(syntax_error)
                    if syntax_error.is_line_delimited && self.values_read < self.options.events_to_skip =>
                {
                    self.splitter.skip_line();
                    self.values_read += 1;
                    None
                }
                SplitResult::Invalid(SyntaxError { line_number: parsed, reason, is_line_delimited }) => {
                    // Check for another input format only at the start of the input. Once a valid value has been read,
                    // report the error simply as invalid JSON.
                    let prefix: &[u8] = if self.values_read == 0 { self.splitter.remaining() } else { b"" };
                    let format_hint = format::format_conversion_hint(prefix);
                    let can_be_skipped = is_line_delimited && format_hint.is_none();
                    let mut reason = format_hint.map_or(reason, str::to_owned);
                    if (is_line_delimited || format_hint.is_some()) && format::may_be_text(prefix) {
                        reason += PLAIN_TEXT_HINT;
                    }
                    Some(self.invalid_input(parsed, reason, can_be_skipped))
                }
            };
            let (max_events, max_bytes) = if self.lacks_requested_field() {
                (MAX_EVENTS_SEARCHED_FOR_FIELD, MAX_BYTES_SEARCHED_FOR_FIELD)
            } else {
                (MAX_CHUNK_EVENTS, MAX_CHUNK_BYTES)
            };
            if read_end.is_some() || chunk.len() >= max_events || chunk_bytes >= max_bytes {
                return self.check_requested_fields_found(chunk, read_end);
            }
        }
    }

    fn fill_splitter(&mut self) -> io::Result<()> {
        if let Some(bytes) = self.raw_reader.take() {
            self.text_reader = Some(decode::utf8_reader(bytes)?);
        }
        let Some(text) = &mut self.text_reader else { return Ok(()) };
        loop {
            match text.read(&mut self.buffer) {
                Ok(0) => self.splitter.finish(),
                Ok(read) => self.splitter.feed(&self.buffer[..read]),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            return Ok(());
        }
    }

    /// Converts a value to an event. Returns `None` if the value is skipped.
    fn parse_event(&mut self, value: RawInputValue) -> Result<Option<InputEvent>, InputError> {
        let RawInputValue { line_number, text } = value;
        self.values_read += 1;
        if self.values_read <= self.options.events_to_skip {
            return Ok(None);
        }
        let input_error = |reason| InputError {
            line_number,
            reason,
            events_before_error: self.values_read - 1,
            is_skippable: true,
        };
        let ReadOptions { field_names, format, headers, trace, .. } = &mut self.options;
        if *format == InputFormat::Auto {
            // Detect input in the format of `consume --with-metadata`, unless the user named a key or timestamp field.
            // Naming a field implies that the whole JSON object is the event's value.
            let is_metadata_row = field_names.key_field.is_none()
                && field_names.time_field.is_none()
                && event_json::is_event_json_with_metadata(&text);
            *format = if is_metadata_row { InputFormat::WithMetadata } else { InputFormat::Verbatim };
        }
        let mut event = match *format {
            InputFormat::WithMetadata => {
                let event =
                    event_json::parse_event_json(&text).map_err(|error| input_error(error.to_string()))?;
                let Some(event) = event else { return Ok(None) };
                event
            }
            InputFormat::Text => Event::new(text),
            InputFormat::Auto | InputFormat::Verbatim => {
                let field_values =
                    field_names.extract(&text).map_err(|error| input_error(error.to_string()))?;
                self.key_field_found |= field_values.has_key;
                self.time_field_found |= field_values.has_time;
                let value = Some(compact_json(text));
                Event { key: field_values.key, value, timestamp: field_values.event_time, ..Event::default() }
            }
        };
        event.headers.extend_from_slice(headers);
        if let Some(trace) = trace {
            event = event.with_trace(trace);
        }
        if event_size(&event) > self.max_event_bytes {
            return Err(input_error(event_too_large_message(self.max_event_bytes)));
        }
        let event = self.options.key_and_delivery.apply(event, self.values_read).map_err(input_error)?;
        Ok(Some(InputEvent { line_number, event_number: self.values_read, event }))
    }

    fn invalid_input(&self, line_number: u64, reason: String, is_skippable: bool) -> ReadEndReason {
        ReadEndReason::Invalid(InputError {
            line_number,
            reason,
            events_before_error: self.values_read,
            is_skippable,
        })
    }

    /// Returns whether a requested key or timestamp field has not appeared in any event yet.
    fn lacks_requested_field(&self) -> bool {
        !(self.key_field_found && self.time_field_found)
    }

    /// Checks that the requested key and timestamp fields occur in the input. Returns `chunk` unchanged if so. If no
    /// event has one of those fields, returns no events and an error.
    fn check_requested_fields_found(
        &mut self,
        chunk: Vec<InputEvent>,
        end: Option<ReadEndReason>,
    ) -> (Vec<InputEvent>, Option<ReadEndReason>) {
        self.is_buffering_until_field_found.store(false, Ordering::Relaxed);
        let Some(first_event) = chunk.first().filter(|_| self.lacks_requested_field()) else {
            return (chunk, end);
        };
        let missing_field = if self.key_field_found {
            &self.options.field_names.time_field
        } else {
            &self.options.field_names.key_field
        };
        let missing_field = missing_field.as_deref().unwrap_or_default();
        let message_prefix = match chunk.len() {
            1 => "the first event has no".to_owned(),
            events => format!("none of the first {events} events has a"),
        };
        let available_fields =
            fields::json_field_names(first_event.event.value.as_deref().unwrap_or_default());
        let event_description = if chunk.len() == 1 { "it" } else { "the first event" };
        let available_fields_text = match available_fields[..] {
            [] => format!("{event_description} is not a JSON object"),
            _ => format!("{event_description} has the fields {}", available_fields.join(", ")),
        };
        let reason = format!(
            "{message_prefix} field {missing_field:?}: {available_fields_text}; nothing was published (use --allow-missing to publish \
             events without the field)"
        );
        let input_error = InputError {
            line_number: first_event.line_number,
            reason,
            events_before_error: first_event.event_number - 1,
            is_skippable: false,
        };
        (Vec::new(), Some(ReadEndReason::Invalid(input_error)))
    }
}

/// Returns the size that counts towards the event size limit.
fn event_size(event: &Event) -> usize {
    let optional_len = |part: &Option<Bytes>| part.as_ref().map_or(0, Bytes::len);
    let header_bytes: usize =
        event.headers.iter().map(|header| header.key.len() + optional_len(&header.value)).sum();
    optional_len(&event.key) + optional_len(&event.value) + header_bytes
}

/// Removes the whitespace between the tokens of a multi-line value, so that each event prints as one line.
fn compact_json(text: Bytes) -> Bytes {
    if !text.contains(&b'\n') {
        return text;
    }
    let (mut in_string, mut is_escaped) = (false, false);
    let mut line = text.to_vec();
    line.retain(|&byte| {
        match byte {
            b'"' if !is_escaped => in_string = !in_string,
            _ if !in_string => return !byte.is_ascii_whitespace(),
            _ => {}
        }
        is_escaped = byte == b'\\' && !is_escaped;
        true
    });
    Bytes::from(line)
}

fn event_too_large_message(limit: usize) -> String {
    let message = format!("event exceeds the size limit of {limit} bytes (key, value and headers combined)");
    if limit >= LARGE_EVENT_BYTES {
        return message;
    }
    format!(
        "{message}; raise the limit, up to {LARGE_EVENT_BYTES}, with `meridian stream update STREAM \
         --max-message-bytes SIZE` (read docs/get-started/guarantees.md#large-events first)"
    )
}

#[cfg(test)]
mod tests {
    use meridian_types::Timestamp;

    use super::*;
    use crate::KeyAndTimeFieldNames;

    fn event_reader(bytes: impl io::Read + Send + 'static, options: ReadOptions) -> EventReader {
        EventReader::new(Box::new(bytes), options, Arc::default())
    }

    fn read_with(bytes: impl AsRef<[u8]>, options: ReadOptions) -> (Vec<InputEvent>, Option<InputError>) {
        let mut events = event_reader(io::Cursor::new(bytes.as_ref().to_vec()), options);
        let mut lines = Vec::new();
        loop {
            let (chunk, end) = events.next_chunk();
            lines.extend(chunk);
            match end {
                None => {}
                Some(ReadEndReason::Complete) => return (lines, None),
                Some(ReadEndReason::Invalid(input_error)) => return (lines, Some(input_error)),
            }
        }
    }

    fn read(bytes: impl AsRef<[u8]>) -> (Vec<(u64, String)>, Option<InputError>) {
        let (lines, input_error) = read_with(bytes, ReadOptions::default());
        let value_as_string =
            |line: InputEvent| String::from_utf8(line.event.value.unwrap().to_vec()).unwrap();
        (lines.into_iter().map(|line| (line.line_number, value_as_string(line))).collect(), input_error)
    }

    fn to_owned_lines(lines: &[(u64, &str)]) -> Vec<(u64, String)> {
        lines.iter().map(|(number, text)| (*number, (*text).to_owned())).collect()
    }

    fn with_key_field(field: &str) -> ReadOptions {
        ReadOptions {
            field_names: KeyAndTimeFieldNames { key_field: Some(field.to_owned()), time_field: None },
            ..ReadOptions::default()
        }
    }

    #[test]
    fn preserves_bytes_and_skips_empty_lines() {
        let (lines, input_error) = read("{\"a\": 1}\n\n  \r\n {\"b\":2} \r\n3");
        assert_eq!(lines, to_owned_lines(&[(1, "{\"a\": 1}"), (4, " {\"b\":2} "), (5, "3")]));
        assert_eq!(input_error, None);
        assert_eq!(read(""), (vec![], None));
    }

    #[test]
    fn compacts_multi_line_value() {
        let (lines, _) = read("{\n  \"a b\": \"x  \\\" y\",\r\n\t\"c\": [1, 2]\n}\n");
        assert_eq!(lines, to_owned_lines(&[(1, r#"{"a b":"x  \" y","c":[1,2]}"#)]));
    }

    #[test]
    fn stops_at_invalid_line_and_resumes_with_skip() {
        let text = "1\n\n2\n{\"a\":\n4\n";
        let (lines, input_error) = read(text);
        assert_eq!(lines, to_owned_lines(&[(1, "1"), (3, "2")]));
        let input_error = input_error.unwrap();
        assert_eq!(
            (input_error.line_number, input_error.events_before_error, input_error.is_skippable),
            (4, 2, true)
        );
        assert!(input_error.reason.contains("invalid JSON"), "{}", input_error.reason);
        // Resume after fixing the line, and after skipping it.
        let read_after_skip = |text: &str, events_to_skip| {
            let (lines, input_error) =
                read_with(text, ReadOptions { events_to_skip, ..ReadOptions::default() });
            assert_eq!(input_error, None);
            lines.iter().map(|line| (line.line_number, line.event_number)).collect::<Vec<_>>()
        };
        assert_eq!(read_after_skip("1\n\n2\n{\"a\":3}\n4\n", 2), [(4, 3), (5, 4)]);
        assert_eq!(read_after_skip(text, 3), [(5, 4)]);
        assert_eq!(read_after_skip("[1,2,3,4]", 2), [(1, 3), (1, 4)]);
        // An error that only the JSON parser detects can be skipped too.
        let (lines, input_error) = read("1\n{\"a\":01}\n3");
        assert_eq!(
            (
                lines.len(),
                input_error.map(|input_error| (input_error.events_before_error, input_error.is_skippable))
            ),
            (1, Some((1, true)))
        );
    }

    #[test]
    fn detects_other_formats_before_publishing() {
        for (text, expected) in
            [("a,b\n1,2\n", "CSV"), ("PAR1....", "Parquet"), ("{\"a\":\"\u{0}\"}", "invalid JSON")]
        {
            let (lines, input_error) = read(text);
            let input_error = input_error.unwrap();
            assert!(
                lines.is_empty() && input_error.reason.contains(expected),
                "{text}: {}",
                input_error.reason
            );
        }
        let latin1_error = read(b"{\"a\":\"\xe9\"}").1.unwrap();
        assert!(latin1_error.reason.contains("invalid UTF-8 at byte 7"), "{}", latin1_error.reason);
    }

    #[test]
    fn reads_text_mode_and_suggests_it_for_plain_text() {
        let text_options = ReadOptions { format: InputFormat::Text, ..ReadOptions::default() };
        let (lines, input_error) = read_with(b"hello, w\xf6rld\n{\"a\":\n", text_options);
        let events: Vec<Event> = lines.into_iter().map(|line| line.event).collect();
        assert_eq!(events, [Event::new(&b"hello, w\xf6rld"[..]), Event::new("{\"a\":")]);
        assert_eq!(input_error, None);
        let has_text_hint = |text: &str| read(text).1.unwrap().reason.ends_with(PLAIN_TEXT_HINT);
        for text in ["hello\n", "hello, world\n", "2024-03-04 12:00:00 INFO up\n", "two words\nand more\n"] {
            assert!(has_text_hint(text), "{text}");
        }
        for json in
            ["{\"a\":1,}\n", "{a: 1}\n", "'{\"a\":1}'\n", "[1,2\n", "\"a\n", "1\nhello\n", "PAR1\u{0}"]
        {
            assert!(!has_text_hint(json), "{json}");
        }
    }

    #[test]
    fn reads_truncated_compressed_input_up_to_error() {
        let mut compressed = zstd::encode_all(&b"1\n2\n"[..], 1).unwrap();
        compressed.extend(zstd::encode_all(&b"3\n"[..], 1).unwrap());
        assert_eq!(read(&compressed), (to_owned_lines(&[(1, "1"), (2, "2"), (3, "3")]), None));
        compressed.truncate(compressed.len() - 3);
        let (lines, input_error) = read(&compressed);
        assert_eq!(lines[..2], to_owned_lines(&[(1, "1"), (2, "2")]));
        assert!(input_error.unwrap().reason.contains("failed to read the input"));
    }

    #[test]
    fn rejects_oversized_and_endless_values() {
        let max_size_value = format!("\"{}\"", "x".repeat(EVENT_BYTES - 2));
        let (lines, input_error) = read(format!("1\n{max_size_value}\n"));
        assert_eq!((lines.len(), input_error), (2, None));
        let (lines, input_error) = read(format!("1\n\"{}\"\n", "x".repeat(EVENT_BYTES - 1)));
        assert_eq!(lines.len(), 1);
        assert_eq!(
            input_error.map(|b| (b.line_number, b.reason)),
            Some((2, event_too_large_message(EVENT_BYTES)))
        );
        // The event's key counts towards the size limit.
        let (_, input_error) =
            read_with(format!("{{\"k\":\"{}\"}}", "x".repeat(EVENT_BYTES / 2)), with_key_field("k"));
        assert_eq!(input_error.map(|b| b.reason), Some(event_too_large_message(EVENT_BYTES)));
        // Endless input without a newline.
        let mut endless_reader = event_reader(io::repeat(b'1'), ReadOptions::default());
        assert!(
            matches!(endless_reader.next_chunk(), (lines, Some(ReadEndReason::Invalid(InputError { line_number: 1, .. }))) if lines.is_empty())
        );
    }

    #[test]
    fn suggests_label_if_limit_can_be_raised() {
        assert!(event_too_large_message(EVENT_BYTES).contains("--max-message-bytes SIZE"));
        assert!(!event_too_large_message(LARGE_EVENT_BYTES).contains("--label"));
    }

    #[test]
    fn uses_stream_size_limit() {
        let max_event_bytes = 2 * EVENT_BYTES;
        let options = ReadOptions {
            format: InputFormat::Text,
            max_event_bytes: Some(max_event_bytes),
            ..ReadOptions::default()
        };
        let max_size_value = "x".repeat(max_event_bytes);
        let (lines, input_error) = read_with(format!("{max_size_value}\n{max_size_value}x\n"), options);
        assert_eq!(lines.len(), 1);
        assert_eq!(
            input_error.map(|b| (b.line_number, b.reason)),
            Some((2, event_too_large_message(max_event_bytes)))
        );
    }

    #[test]
    fn fails_early_if_key_field_is_missing() {
        let text = "{\"customer\":1}\n".repeat(3 * MAX_CHUNK_EVENTS);
        let (lines, input_error) = read_with(&text, with_key_field("custmer"));
        let input_error = input_error.unwrap();
        assert!(lines.is_empty() && input_error.events_before_error == 0);
        assert!(
            input_error.reason.contains("\"custmer\"") && input_error.reason.contains("customer"),
            "{}",
            input_error.reason
        );
        // One event with the field is enough, even if its value is null.
        assert_eq!(read_with(format!("{text}{{\"custmer\":null}}"), with_key_field("custmer")).1, None);
        assert_eq!(
            read_with(&text, ReadOptions { allow_missing_fields: true, ..with_key_field("custmer") }).1,
            None
        );
        // Events that arrive one at a time are buffered until an event contains the key field.
        let incremental_input =
            io::Cursor::new("{\"a\":1}\n").chain(io::Cursor::new("{\"b\":1}\n")).chain(io::repeat(b' '));
        let mut incremental_input = event_reader(incremental_input, with_key_field("b"));
        assert_eq!(incremental_input.next_chunk().0.len(), 2);
    }

    #[test]
    fn detects_events_with_metadata_unless_verbatim() {
        let metadata_row =
            r#"{"partition":0,"origin":"us","offset":1,"hlc":"1.0","timestamp":5,"key":"k","value":null}"#;
        let event = Event::default().with_key("k").at(Timestamp(5));
        assert_eq!(read_with(metadata_row, ReadOptions::default()).0[0].event, event);
        let keyed_event = read_with(metadata_row, with_key_field("offset")).0.remove(0).event;
        assert_eq!(
            (keyed_event.key, keyed_event.value),
            (Some(Bytes::from("1")), Some(Bytes::from(metadata_row)))
        );
        let verbatim_options = ReadOptions { format: InputFormat::Verbatim, ..ReadOptions::default() };
        assert_eq!(read_with(metadata_row, verbatim_options.clone()).0[0].event, Event::new(metadata_row));
        assert_eq!(read_with("[{},{}]", verbatim_options).0[0].event, Event::new("[{},{}]"));
        let with_metadata_options =
            ReadOptions { format: InputFormat::WithMetadata, ..ReadOptions::default() };
        assert_eq!(read_with(r#"{"value":"a"}"#, with_metadata_options.clone()).0[0].event, Event::new("a"));
        assert!(read_with("{}", with_metadata_options).1.unwrap().reason.contains("value"));
    }
}
