//! A text as the JSON values in it: one a line, spread over several lines, one behind the other, or the elements of an array.
//! Each is given as soon as it is whole. Pure: whoever reads puts bytes in, and takes values out.

use bytes::{Bytes, BytesMut};
use serde::Deserialize as _;
use serde::de::IgnoredAny;
use serde_json::{Deserializer, Error};

use super::fields::reason_of;

/// A value's text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Value {
    /// The line on which it begins, from 1.
    pub line: u64,
    /// As it stands there.
    pub text: Bytes,
}

/// What is no value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    /// The line on which it begins, from 1.
    pub line: u64,
    /// What is wrong with it.
    pub reason: String,
    /// It is a line among lines that are values: the next value begins behind it. Where values go over lines nobody knows that.
    pub is_line: bool,
}

/// What comes next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Next {
    /// A value.
    Value(Value),
    /// Nothing, before more of the text is put in.
    More,
    /// Nothing any more.
    End,
    /// What is no value.
    Broken(Fault),
}

const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
const CUT_ARRAY: &str = "the input ends before the array is closed: it is truncated or still being written";
const NO_COMMA: &str = "missing comma between two array elements";
const LAST_COMMA: &str = "trailing comma after the last array element; remove it";
const COMMA_BEHIND: &str = "unexpected comma after the value; remove it, or enclose all values in [ and ]";

/// Where in the text the next value is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// In no array that stands for its elements.
    Outside,
    /// Behind the bracket that opens one.
    First,
    /// Behind an element.
    Behind,
    /// Behind a comma.
    Element,
}

/// See the module.
pub struct Values {
    /// What was put in and not taken out yet.
    text: BytesMut,
    is_all: bool,
    /// Where it begins: the line, from 1, and how many bytes of that are gone.
    line: u64,
    column: usize,
    /// Whether arrays stand for their elements, as the first value tells.
    opens_arrays: Option<bool>,
    place: Place,
    /// Whether each value so far was a line; none: there was no value.
    by_lines: Option<bool>,
    /// Whether each line is a value, JSON or not.
    is_text: bool,
    /// No value's text may be longer.
    longest: usize,
    /// So much of the text was not enough for a value.
    too_little: usize,
}

impl Values {
    /// An empty text. Where it `is_verbatim`, arrays are values too.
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

    /// An empty text whose lines are the values, whatever is in them. Empty ones are none.
    pub fn of_lines(longest: usize) -> Self {
        Self { is_text: true, ..Self::new(true, longest) }
    }

    /// Puts more in.
    pub fn put(&mut self, more: &[u8]) {
        self.text.extend_from_slice(more);
    }

    /// Nothing more will be put in.
    pub fn end(&mut self) {
        self.is_all = true;
    }

    /// What was not taken out yet.
    pub fn rest(&self) -> &[u8] {
        self.text.trim_ascii_start()
    }

    /// The line of what comes next.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// Leaves out the line at hand.
    pub fn pass_line(&mut self) {
        self.drop(self.line_end().map_or(self.text.len(), |end| end + 1));
    }

    /// The next value.
    pub fn next(&mut self) -> Next {
        // A long value that comes in small pieces is not read from its start with each of them.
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

    /// The next line that is not empty, without its end.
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

    /// Goes to where the next value begins.
    fn begin(&mut self) -> Result<usize, Next> {
        loop {
            let blank = self.text.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            // The spaces before a value on its line are kept for now.
            let lines = self.text[..blank].iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
            self.drop(lines);
            let begin = blank - lines;
            // Files that were put together keep the marks that they began with.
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

    /// Whether the first value is an array that stands for its elements: it is all there is, or goes over lines. Otherwise it is a
    /// line, as others are behind it. None: that is not known yet.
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

    /// Takes out the value that lies there.
    fn take(&mut self, begin: usize, end: usize) -> Next {
        let behind = &self.text[end..];
        let blank = behind.iter().take_while(|byte| matches!(byte, b' ' | b'\t' | b'\r')).count();
        match (self.place, behind.get(blank).copied()) {
            (_, None) if !self.is_all => self.wait(),
            (Place::Outside, None | Some(b'\n')) => {
                let is_line = self.column == 0 && !self.text[..end].contains(&b'\n');
                self.by_lines = Some(is_line && self.by_lines != Some(false));
                // A line is a value as it stands, but for its end.
                let ending = behind[..blank].iter().rev().take_while(|byte| **byte == b'\r').count();
                let text = if is_line { 0..end + blank - ending } else { begin..end };
                self.cut(text, end + blank)
            }
            // Objects and arrays need nothing between them, as some systems write them.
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

    /// Gives a part of the text, and drops all before `next`.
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

    /// Says what is wrong here: `why`, or what the parser says.
    fn broken(&mut self, why: Option<&str>) -> Next {
        let error = fault_of(&self.text);
        // The whole line tells more, and what was cut in a number looks wrong only for now.
        let lines = self.text.iter().filter(|byte| **byte == b'\n').count();
        let is_in_last_line = error.as_ref().filter(|_| why.is_none()).map_or(1, Error::line) > lines;
        if is_in_last_line && !self.is_all && self.text.len() <= self.longest {
            return self.wait();
        }
        // Where lines are values a broken one is to blame itself, and not what comes behind it.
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

    /// Counts what is to go.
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

/// Where the value ends that a text begins with.
fn end_of_value(text: &[u8]) -> Result<usize, Error> {
    let mut values = Deserializer::from_slice(text).into_iter::<IgnoredAny>();
    values.next().transpose()?;
    Ok(values.byte_offset())
}

/// Why a text is not one value.
fn fault_of(text: &[u8]) -> Option<Error> {
    let mut json = Deserializer::from_slice(text);
    IgnoredAny::deserialize(&mut json).and_then(|_| json.end()).err()
}

#[cfg(test)]
#[path = "values_tests.rs"]
mod tests;
