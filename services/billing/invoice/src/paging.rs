//! Pagination of long responses. A page token is the index of the page's first row.

use std::ops::Range;

use meridian_wire::{ApiError, Reason};

#[derive(Clone, Debug)]
pub(crate) struct PageRange(pub(crate) Range<usize>);

impl PageRange {
    pub(crate) fn new(page_size: u32, token: &str) -> Result<Self, ApiError> {
        let first_row: usize = if token.is_empty() { Ok(0) } else { token.parse() }.map_err(|_| {
            ApiError::new(
                Reason::InvalidArgument,
                "invalid page_token: use the token from the previous response, or omit it to start from \
                 the first page",
            )
        })?;
        let page_size = if page_size == 0 { 1_000 } else { page_size.min(10_000) as usize };
        Ok(Self(first_row..first_row.saturating_add(page_size)))
    }

    /// Returns the token of the next page, given the total row count. Empty on the last page.
    pub(crate) fn next_token(&self, total_rows: usize) -> String {
        if self.0.end < total_rows { self.0.end.to_string() } else { String::new() }
    }
}
