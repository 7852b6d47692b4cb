//! Splits text into JSON values: one per line, spread over several lines, concatenated, or the elements of an array.
//!
//! The splitter performs no I/O. The caller feeds it bytes, and each value is returned as soon as it is complete.

use bytes::{Bytes, BytesMut};
use serde::Deserialize as _;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Error};

use super::fields::reason_of;

/// The raw text of one value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// Line on which the value starts, counted from 1.
    pub line: u64,
    /// The value's text, exactly as in the input.
    pub text: Bytes,
}

/// Input that is not a valid value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// Line on which the invalid input starts, counted from 1.
    pub line: u64,
    /// Description of the error.
    pub reason: String,
    /// Whether the input is line-delimited, so that the next value starts on the next line. That is unknown if values
    /// span lines.
    pub is_line: bool,
}

/// The result of asking the splitter for the next value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// A complete value.
    Value(Value),
    /// More input is needed.
    More,
    /// The input has ended.
    End,
    /// The input is not a valid value.
    Broken(Fault),
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const CUT_ARRAY: &str = "the input ends before the array is closed: it is truncated or still being written";
const NO_COMMA: &str = "missing comma between two array elements";
const LAST_COMMA: &str = "trailing comma after the last array element; remove it";
const COMMA_BEHIND: &str = "unexpected comma after the value; remove it, or enclose all values in [ and ]";

/// The splitter's position within an array that is being split into elements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// Not inside such an array.
    Outside,
    /// After the opening bracket.
    First,
    Behind,
    Element,
}

/// An incremental splitter of text into JSON values or lines.
pub struct Values {
    /// Input that has been fed but not consumed yet.
    text: BytesMut,
    is_all: bool,
    /// Line of the start of `buffer`, counted from 1. `column` is the number of bytes already consumed on that line.
    line: u64,
    column: usize,
    /// Whether arrays are split into their elements. `None` until the first value decides it.
    opens_arrays: Option<bool>,
    place: Place,
    /// Whether every value so far was exactly one line. `None` before the first value.
    by_lines: Option<bool>,
    /// Whether each line is a value, regardless of its content.
    is_text: bool,
    /// Maximum length of a value's text, in bytes.
    longest: usize,
    /// Buffer length at the last attempt that found no complete value.
    too_little: usize,
}

impl Values {
    /// Creates a JSON splitter. With `is_verbatim`, arrays are never split.
    pub fn new(is_verbatim: bool, longest: usize) -> Self {
        Self {
            text: BytesMut::new(),
            is_all: false,
            line: 1,
            column: 0,
            opens_arrays: is_verbatim.then_some(false),
            place: Place::Outside,
            by_lines: None,
            is_text: false,
            longest,
            too_little: 0,
        }
    }

    /// Creates a splitter that returns each non-empty line as a value.
    pub fn of_lines(longest: usize) -> Self {
        Self { is_text: true, ..Self::new(true, longest) }
    }

    /// Appends input.
    pub fn put(&mut self, more: &[u8]) {
        self.text.extend_from_slice(more);
    }

    /// Marks the end of the input.
    pub fn end(&mut self) {
        self.is_all = true;
    }

    /// Returns the unconsumed input, without leading whitespace.
    pub fn rest(&self) -> &[u8] {
        self.text.trim_ascii_start()
    }

    /// Returns the current line number.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Discards the current line.
    pub fn pass_line(&mut self) {
        self.drop(self.line_end().map_or(self.text.len(), |end| end + 1));
    }

    /// Returns the next value, if one is complete.
    pub fn next(&mut self) -> Next {
        // Avoid parsing a long value from its start again for every small piece that arrives.
        let (come, known) = (self.text.len(), self.too_little);
        let is_more = self.is_all || come >= 2 * known || self.text[known..].contains(&b'\n');
        if !is_more && come <= self.longest {
            return Next::More;
        }
        if self.is_text {
            return self.next_line();
        }
        loop {
            let begin = match self.begin() {
                Ok(begin) => begin,
                Err(next) => return next,
            };
            let is_array = self.place == Place::Outside && self.text[begin] == b'[';
            let opens =
                self.opens_arrays.or_else(|| if is_array { self.is_opened(begin) } else { Some(false) });
            let Some(opens) = opens else { return self.wait() };
            self.opens_arrays = Some(opens);
            if opens && is_array {
                self.by_lines = Some(false);
                self.drop(begin + 1);
                self.place = Place::First;
                continue;
            }
            return match end_of_value(&self.text[begin..]) {
                Ok(end) => self.take(begin, begin + end),
                Err(error) if error.is_eof() && !self.is_all => self.wait(),
                Err(_) => self.broken(None),
            };
        }
    }

    /// Returns the next non-empty line, without its line ending.
    fn next_line(&mut self) -> Next {
        loop {
            let (end, next) = match self.line_end() {
                Some(end) => (end, end + 1),
                None if !self.is_all => return self.wait(),
                None if self.text.is_empty() => return Next::End,
                None => (self.text.len(), self.text.len()),
            };
            let line = self.text[..end].strip_suffix(b"\r").unwrap_or(&self.text[..end]).len();
            if line > 0 {
                return self.cut(0..line, next);
            }
            self.drop(next);
        }
    }

    /// Skips whitespace and array punctuation, and returns the offset at which the next value starts.
    fn begin(&mut self) -> Result<usize, Next> {
        loop {
            let blank = self.text.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            // Keep the whitespace before a value on its own line for now.
            let lines = self.text[..blank].iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            self.drop(lines);
            let begin = blank - lines;
            // Concatenated files still contain their byte order marks.
            if self.text[begin..].starts_with(BYTE_ORDER_MARK) {
                self.drop(begin + BYTE_ORDER_MARK.len());
                self.column = 0;
                continue;
            }
            let Some(byte) = self.text.get(begin).copied() else {
                return Err(match (self.is_all, self.place) {
                    (false, _) => self.wait(),
                    (true, Place::Outside) => Next::End,
                    (true, _) => self.broken(Some(CUT_ARRAY)),
                });
            };
            self.place = match (self.place, byte) {
                (Place::First | Place::Behind, b']') => Place::Outside,
                (Place::Behind, b',') => Place::Element,
                (Place::Behind, _) => return Err(self.broken(Some(NO_COMMA))),
                (Place::Element, b']') => return Err(self.broken(Some(LAST_COMMA))),
                _ => return Ok(begin),
            };
            self.drop(begin + 1);
        }
    }

    /// Returns whether the leading array should be split into elements, because it is the only value or spans lines. If
    /// other lines follow it, it is one value. `None` if more input is needed.
    fn is_opened(&self, begin: usize) -> Option<bool> {
        let text = &self.text[begin..];
        let line = self.line_end().map_or(text, |end| &self.text[begin..end]);
        let is_last = text[line.len()..].trim_ascii().is_empty();
        if line.len() > self.longest {
            return Some(true);
        }
        if is_last && !self.is_all {
            return None;
        }
        Some(end_of_value(line).map_or_else(|error| error.is_eof(), |_| is_last))
    }

    /// Returns the value at `start..end`, after checking what follows it.
    fn take(&mut self, begin: usize, end: usize) -> Next {
        let behind = &self.text[end..];
        let blank = behind.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
        match (self.place, behind.get(blank).copied()) {
            (_, None) if !self.is_all => self.wait(),
            (Place::Outside, None | Some(b'\n')) => {
                let is_line = self.column == 0 && !self.text[..end].contains(&b'\n');
                self.by_lines = Some(is_line && self.by_lines != Some(false));
                // A value on its own line is returned unchanged, except for the line ending.
                let ending = behind[..blank].iter().rev().take_while(|byte| **byte == b'\r').count();
                let text = if is_line { 0..end + blank - ending } else { begin..end };
                self.cut(text, end + blank)
            }
            // Objects and arrays need no separator, since some systems write them back to back.
            (Place::Outside, Some(b'{' | b'[')) if matches!(self.text[begin], b'{' | b'[') => {
                self.by_lines = Some(false);
                self.cut(begin..end, end)
            }
            (Place::Outside, Some(b',')) => self.broken(Some(COMMA_BEHIND)),
            (Place::Outside, Some(_)) => self.broken(None),
            _ => {
                self.place = Place::Behind;
                self.cut(begin..end, end)
            }
        }
    }

    /// Returns the given range as a value, and consumes the input up to `next`.
    fn cut(&mut self, value: std::ops::Range<usize>, next: usize) -> Next {
        let line = self.line;
        self.pass(next);
        let text = self.text.split_to(next).freeze().slice(value);
        Next::Value(Value { line, text })
    }

    fn wait(&mut self) -> Next {
        if self.text.len() > self.longest {
            let reason =
                format!("value is larger than {} bytes, which exceeds the event size limit", self.longest);
            return Next::Broken(Fault { line: self.line, reason, is_line: false });
        }
        self.too_little = self.text.len();
        Next::More
    }

    /// Reports an error at the current position, with `message` or else the parser's message.
    fn broken(&mut self, why: Option<&str>) -> Next {
        let error = fault_of(&self.text);
        // Wait for the whole line: it gives a better message, and a truncated number may still become valid.
        let lines = self.text.iter().filter(|byte| **byte == b'\n').count();
        let is_in_last_line = error.as_ref().filter(|_| why.is_none()).map_or(1, Error::line) > lines;
        if is_in_last_line && !self.is_all && self.text.len() <= self.longest {
            return self.wait();
        }
        // In line-delimited input, report the error within the line itself instead of in the lines after it.
        let in_line = fault_of(&self.text[..self.line_end().unwrap_or(self.text.len())]);
        let is_cut = in_line.as_ref().is_some_and(Error::is_eof);
        let is_line = self.place == Place::Outside && self.by_lines.unwrap_or(!is_cut);
        let error = if is_line { in_line } else { error };
        let reason = match (why, error) {
            (Some(why), _) => why.to_owned(),
            (None, None) => "invalid JSON".to_owned(),
            (None, Some(error)) => {
                let (below, column) = (error.line().saturating_sub(1), error.column());
                let place = match below {
                    0 => format!("column {}", self.column + column),
                    _ => format!("line {}, column {column}", self.line + below as u64),
                };
                format!("invalid JSON: {} ({place})", reason_of(&error))
            }
        };
        Next::Broken(Fault { line: self.line, reason, is_line })
    }

    fn line_end(&self) -> Option<usize> {
        self.text.iter().position(|byte| *byte == b'\n')
    }

    fn drop(&mut self, bytes: usize) {
        self.pass(bytes);
        bytes::Buf::advance(&mut self.text, bytes);
    }

    /// Advances the line and column past bytes that are about to be consumed.
    fn pass(&mut self, bytes: usize) {
        let gone = &self.text[..bytes];
        self.line += gone.iter().filter(|byte| **byte == b'\n').count() as u64;
        self.column = match gone.iter().rposition(|byte| *byte == b'\n') {
            Some(last) => bytes - last - 1,
            None => self.column + bytes,
        };
        self.too_little = 0;
    }
}

/// Returns the end offset of the first JSON value in `text`.
fn end_of_value(text: &[u8]) -> Result<usize, Error> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next().transpose()?;
    Ok(values.byte_offset())
}

/// Returns the parse error if `text` is not exactly one JSON value.
fn fault_of(text: &[u8]) -> Option<Error> {
    let mut json = Deserializer::from_slice(text);
    IgnoredAny::deserialize(&mut json).and_then(|_| json.end()).err()
}

#[cfg(test)]
#[path = "values_tests.rs"]
mod tests;
