//! Regular expressions with a bounded size and a known cost.

use regex_lite::{Regex, RegexBuilder};

/// Limits on the size of a compiled expression. The time to match is proportional to that size, which the library
/// reveals only by enforcing a limit.
const SIZE_LIMITS_BYTES: [usize; 4] = [1 << 10, 4 << 10, 16 << 10, 64 << 10];
/// Each byte of text costs one unit for this many bytes of the size limit.
const COMPILED_BYTES_PER_UNIT: usize = 256;

#[derive(Debug)]
pub(crate) struct Pattern {
    regex: Regex,
    cost_per_byte: u64,
}

impl Pattern {
    pub fn compile(source: &str) -> Result<Self, String> {
        let mut fault = String::new();
        for size_limit in SIZE_LIMITS_BYTES {
            match RegexBuilder::new(source).size_limit(size_limit).build() {
                Ok(regex) => {
                    return Ok(Self { regex, cost_per_byte: (size_limit / COMPILED_BYTES_PER_UNIT) as u64 });
                }
                Err(error) => fault = format!("invalid regular expression: {error}"),
            }
        }
        Err(fault)
    }

    pub fn cost(&self, text: &str) -> u64 {
        self.cost_per_byte * (text.len() as u64 + 1)
    }

    pub fn is_match(&self, text: &str) -> bool {
        self.regex.is_match(text)
    }
}
