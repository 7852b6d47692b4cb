//! Splits text into JSON values: one per line, spread over several lines, concatenated, or the elements of an array.
//!
//! The splitter performs no I/O. The caller feeds it bytes, and each value is returned as soon as it is complete.

use bytes::{Bytes, BytesMut};
use serde::Deserialize as _;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Error};

use super::fields::json_error_reason;

/// The raw text of one value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawInputValue {
    /// Line on which the value starts, counted from 1.
    pub line_number: u64,
    /// The value's text, exactly as in the input.
    pub text: Bytes,
}

/// Input that is not a valid value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyntaxError {
    /// Line on which the invalid input starts, counted from 1.
    pub line_number: u64,
    /// Description of the error.
    pub reason: String,
    /// Whether the input has one value per line, so that reading can resume on the next line after this error.
    pub is_line_delimited: bool,
}

/// The result of asking the splitter for the next value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitResult {
    /// A complete value.
    Value(RawInputValue),
    /// More input is needed.
    NeedMore,
    /// The input has ended.
    End,
    /// The input is not a valid value.
    Invalid(SyntaxError),
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const UNCLOSED_ARRAY_MESSAGE: &str =
    "the input ends before the array is closed; the input may be truncated or still being written";
const MISSING_COMMA_MESSAGE: &str = "missing comma between two array elements";
const TRAILING_COMMA_MESSAGE: &str = "trailing comma after the last array element; remove it";
const COMMA_AFTER_VALUE_MESSAGE: &str =
    "unexpected comma after the value; remove the comma, or put all values in one JSON array ([...])";

/// The splitter's position within an array that is being split into elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ArrayState {
    /// Not inside an array that is being split into its elements.
    Outside,
    /// After the opening bracket.
    Start,
    AfterElement,
    AfterComma,
}

/// An incremental splitter of text into JSON values or lines.
pub struct ValueSplitter {
    /// Input that has been fed but not consumed yet.
    buffer: BytesMut,
    is_eof: bool,
    /// Line number at the start of `buffer`, counted from 1.
    line_number: u64,
    column: usize,
    /// Whether arrays are split into their elements. `None` until the first value decides it.
    should_split_arrays: Option<bool>,
    array_state: ArrayState,
    /// Whether every value so far was exactly one line. `None` before the first value.
    is_line_delimited: Option<bool>,
    /// Whether each line is a value, regardless of its content.
    is_plain_text_mode: bool,
    /// Maximum length of a value's text, in bytes.
    max_value_bytes: usize,
    /// Buffer length in bytes at the last parse attempt that found no complete value.
    buffer_len_at_last_incomplete_parse: usize,
}

impl ValueSplitter {
    /// Creates a splitter for JSON input. If `is_verbatim` is set, an array is returned as one value instead of being
    /// split into its elements.
    pub fn new(is_verbatim: bool, max_value_bytes: usize) -> Self {
        Self {
            buffer: BytesMut::new(),
            is_eof: false,
            line_number: 1,
            column: 0,
            should_split_arrays: is_verbatim.then_some(false),
            array_state: ArrayState::Outside,
            is_line_delimited: None,
            is_plain_text_mode: false,
            max_value_bytes,
            buffer_len_at_last_incomplete_parse: 0,
        }
    }

    /// Creates a splitter that returns each non-empty line as a value.
    pub fn for_lines(max_value_bytes: usize) -> Self {
        Self { is_plain_text_mode: true, ..Self::new(true, max_value_bytes) }
    }

    /// Appends input.
    pub fn feed(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Marks the end of the input.
    pub fn finish(&mut self) {
        self.is_eof = true;
    }

    /// Returns the unconsumed input, without leading whitespace.
    pub fn remaining(&self) -> &[u8] {
        self.buffer.trim_ascii_start()
    }

    pub fn line_number(&self) -> u64 {
        self.line_number
    }

    /// Discards the current line.
    pub fn skip_line(&mut self) {
        self.discard(self.line_end().map_or(self.buffer.len(), |end| end + 1));
    }

    /// Returns the next value, if one is complete.
    pub fn next(&mut self) -> SplitResult {
        // Avoid parsing a long value from its start again for every small piece that arrives.
        let (buffered_len, scanned_len) = (self.buffer.len(), self.buffer_len_at_last_incomplete_parse);
        let should_parse_again =
            self.is_eof || buffered_len >= 2 * scanned_len || self.buffer[scanned_len..].contains(&b'\n');
        if !should_parse_again && buffered_len <= self.max_value_bytes {
            return SplitResult::NeedMore;
        }
        if self.is_plain_text_mode {
            return self.next_line();
        }
        loop {
            let value_start = match self.skip_to_next_value() {
                Ok(value_start) => value_start,
                Err(next) => return next,
            };
            let is_array = self.array_state == ArrayState::Outside && self.buffer[value_start] == b'[';
            let should_split = self
                .should_split_arrays
                .or_else(|| if is_array { self.should_split_array(value_start) } else { Some(false) });
            let Some(should_split) = should_split else { return self.request_more_input() };
            self.should_split_arrays = Some(should_split);
            if should_split && is_array {
                self.is_line_delimited = Some(false);
                self.discard(value_start + 1);
                self.array_state = ArrayState::Start;
                continue;
            }
            return match end_of_json_value(&self.buffer[value_start..]) {
                Ok(end) => self.take_value(value_start, value_start + end),
                Err(error) if error.is_eof() && !self.is_eof => self.request_more_input(),
                Err(_) => self.report_syntax_error(None),
            };
        }
    }

    /// Returns the next non-empty line, without its line ending.
    fn next_line(&mut self) -> SplitResult {
        loop {
            let (end, next_line_start) = match self.line_end() {
                Some(end) => (end, end + 1),
                None if !self.is_eof => return self.request_more_input(),
                None if self.buffer.is_empty() => return SplitResult::End,
                None => (self.buffer.len(), self.buffer.len()),
            };
            let line_len = self.buffer[..end].strip_suffix(b"\r").unwrap_or(&self.buffer[..end]).len();
            if line_len > 0 {
                return self.emit_value(0..line_len, next_line_start);
            }
            self.discard(next_line_start);
        }
    }

    /// Skips whitespace and array punctuation, and returns the byte offset at which the next value starts.
    fn skip_to_next_value(&mut self) -> Result<usize, SplitResult> {
        loop {
            let whitespace_len = self.buffer.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            // Discard only whole blank lines, because a value on its own line keeps its leading whitespace.
            let blank_lines_len = self.buffer[..whitespace_len]
                .iter()
                .rposition(|byte| *byte == b'\n')
                .map_or(0, |last_newline| last_newline + 1);
            self.discard(blank_lines_len);
            let start = whitespace_len - blank_lines_len;
            // Skip byte order marks between values, which remain when files are concatenated.
            if self.buffer[start..].starts_with(BYTE_ORDER_MARK) {
                self.discard(start + BYTE_ORDER_MARK.len());
                self.column = 0;
                continue;
            }
            let Some(byte) = self.buffer.get(start).copied() else {
                return Err(match (self.is_eof, self.array_state) {
                    (false, _) => self.request_more_input(),
                    (true, ArrayState::Outside) => SplitResult::End,
                    (true, _) => self.report_syntax_error(Some(UNCLOSED_ARRAY_MESSAGE)),
                });
            };
            self.array_state = match (self.array_state, byte) {
                (ArrayState::Start | ArrayState::AfterElement, b']') => ArrayState::Outside,
                (ArrayState::AfterElement, b',') => ArrayState::AfterComma,
                (ArrayState::AfterElement, _) => {
                    return Err(self.report_syntax_error(Some(MISSING_COMMA_MESSAGE)));
                }
                (ArrayState::AfterComma, b']') => {
                    return Err(self.report_syntax_error(Some(TRAILING_COMMA_MESSAGE)));
                }
                _ => return Ok(start),
            };
            self.discard(start + 1);
        }
    }

    /// Returns whether a JSON array at the start of the input should be split into its elements, or `None` if more
    /// input is needed to decide.
    ///
    /// The array is split if it spans several lines or is the whole input. An array on one line that is followed by
    /// other lines is not split.
    fn should_split_array(&self, start: usize) -> Option<bool> {
        let text = &self.buffer[start..];
        let line = self.line_end().map_or(text, |end| &self.buffer[start..end]);
        let is_last_line = text[line.len()..].trim_ascii().is_empty();
        if line.len() > self.max_value_bytes {
            return Some(true);
        }
        if is_last_line && !self.is_eof {
            return None;
        }
        Some(end_of_json_value(line).map_or_else(|error| error.is_eof(), |_| is_last_line))
    }

    /// Returns the value at `start..end`, after checking what follows it.
    fn take_value(&mut self, start: usize, end: usize) -> SplitResult {
        let trailing_bytes = &self.buffer[end..];
        let whitespace_len =
            trailing_bytes.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
        match (self.array_state, trailing_bytes.get(whitespace_len).copied()) {
            (_, None) if !self.is_eof => self.request_more_input(),
            (ArrayState::Outside, None | Some(b'\n')) => {
                let is_whole_line = self.column == 0 && !self.buffer[..end].contains(&b'\n');
                self.is_line_delimited = Some(is_whole_line && self.is_line_delimited != Some(false));
                // A value on its own line is returned unchanged, except for the line ending.
                let line_ending_len =
                    trailing_bytes[..whitespace_len].iter().rev().take_while(|byte| **byte == b'\r').count();
                let value_range =
                    if is_whole_line { 0..end + whitespace_len - line_ending_len } else { start..end };
                self.emit_value(value_range, end + whitespace_len)
            }
            // Objects and arrays need no separator, since some systems write them back to back.
            (ArrayState::Outside, Some(b'{' | b'[')) if matches!(self.buffer[start], b'{' | b'[') => {
                self.is_line_delimited = Some(false);
                self.emit_value(start..end, end)
            }
            (ArrayState::Outside, Some(b',')) => self.report_syntax_error(Some(COMMA_AFTER_VALUE_MESSAGE)),
            (ArrayState::Outside, Some(_)) => self.report_syntax_error(None),
            _ => {
                self.array_state = ArrayState::AfterElement;
                self.emit_value(start..end, end)
            }
        }
    }

    /// Returns the bytes in `value_range` as the next value, and consumes the first `consumed_len` bytes of the buffer.
    fn emit_value(&mut self, value_range: std::ops::Range<usize>, consumed_len: usize) -> SplitResult {
        let line_number = self.line_number;
        self.advance_line_and_column(consumed_len);
        let text = self.buffer.split_to(consumed_len).freeze().slice(value_range);
        SplitResult::Value(RawInputValue { line_number, text })
    }

    fn request_more_input(&mut self) -> SplitResult {
        if self.buffer.len() > self.max_value_bytes {
            let reason = format!(
                "the JSON value is too large for an event: it exceeds {} bytes",
                self.max_value_bytes
            );
            return SplitResult::Invalid(SyntaxError {
                line_number: self.line_number,
                reason,
                is_line_delimited: false,
            });
        }
        self.buffer_len_at_last_incomplete_parse = self.buffer.len();
        SplitResult::NeedMore
    }

    /// Reports a syntax error at the current position. Uses the JSON parser's message if `message` is `None`.
    fn report_syntax_error(&mut self, message: Option<&str>) -> SplitResult {
        let error = find_json_error(&self.buffer);
        // Wait for the rest of the line before reporting the error, because that gives a better message and a
        // truncated number may still become valid.
        let newline_count = self.buffer.iter().filter(|byte| **byte == b'\n').count();
        let is_in_last_line =
            error.as_ref().filter(|_| message.is_none()).map_or(1, Error::line) > newline_count;
        if is_in_last_line && !self.is_eof && self.buffer.len() <= self.max_value_bytes {
            return self.request_more_input();
        }
        // If the input has one value per line, parse only the current line, so that the error does not point into a
        // later line.
        let line_error = find_json_error(&self.buffer[..self.line_end().unwrap_or(self.buffer.len())]);
        let is_truncated = line_error.as_ref().is_some_and(Error::is_eof);
        let is_line_delimited =
            self.array_state == ArrayState::Outside && self.is_line_delimited.unwrap_or(!is_truncated);
        let error = if is_line_delimited { line_error } else { error };
        let reason = match (message, error) {
            (Some(message), _) => message.to_owned(),
            (None, None) => "invalid JSON".to_owned(),
            (None, Some(error)) => {
                let (line_offset, column) = (error.line().saturating_sub(1), error.column());
                let position_text = match line_offset {
                    0 => format!("column {}", self.column + column),
                    _ => format!("line {}, column {column}", self.line_number + line_offset as u64),
                };
                format!("invalid JSON: {} ({position_text})", json_error_reason(&error))
            }
        };
        SplitResult::Invalid(SyntaxError { line_number: self.line_number, reason, is_line_delimited })
    }

    fn line_end(&self) -> Option<usize> {
        self.buffer.iter().position(|byte| *byte == b'\n')
    }

    fn discard(&mut self, byte_count: usize) {
        self.advance_line_and_column(byte_count);
        bytes::Buf::advance(&mut self.buffer, byte_count);
    }

    /// Advances the line and column past bytes that are about to be consumed.
    fn advance_line_and_column(&mut self, byte_count: usize) {
        let consumed_bytes = &self.buffer[..byte_count];
        self.line_number += consumed_bytes.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.column = match consumed_bytes.iter().rposition(|byte| *byte == b'\n') {
            Some(last_newline) => byte_count - last_newline - 1,
            None => self.column + byte_count,
        };
        self.buffer_len_at_last_incomplete_parse = 0;
    }
}

/// Returns the byte offset at which the first JSON value in `text` ends.
fn end_of_json_value(text: &[u8]) -> Result<usize, Error> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next().transpose()?;
    Ok(values.byte_offset())
}

/// Returns the parse error if `text` is not exactly one JSON value.
fn find_json_error(text: &[u8]) -> Option<Error> {
    let mut json = Deserializer::from_slice(text);
    IgnoredAny::deserialize(&mut json).and_then(|_| json.end()).err()
}

#[cfg(test)]
#[path = "values_tests.rs"]
mod tests;
