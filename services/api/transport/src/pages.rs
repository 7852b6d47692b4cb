//! Splits the response of a list RPC into pages that fit the client's message size limit.

use meridian_wire::Message;

/// Maximum size of a page. gRPC clients accept 4 MiB by default, and labels may be long.
pub const MAX_PAGE_BYTES: usize = 3 << 20;

/// The rows and bytes that still fit in a page.
pub struct PageCapacity {
    remaining_rows: usize,
    remaining_bytes: usize,
}

impl PageCapacity {
    /// Creates the budget of an empty page that takes up to `max_rows` rows.
    pub fn new(max_rows: usize) -> Self {
        Self { remaining_rows: max_rows, remaining_bytes: MAX_PAGE_BYTES }
    }

    pub fn is_full(&self) -> bool {
        self.remaining_rows == 0 || self.remaining_bytes == 0
    }

    /// Reserves space for `row` and returns whether it fits. The first row always fits, so that pagination makes
    /// progress.
    pub fn try_reserve(&mut self, row: &impl Message) -> bool {
        let row_bytes = row.encoded_len();
        if self.is_full() || row_bytes > self.remaining_bytes && self.remaining_bytes < MAX_PAGE_BYTES {
            return false;
        }
        (self.remaining_rows, self.remaining_bytes) =
            (self.remaining_rows - 1, self.remaining_bytes.saturating_sub(row_bytes));
        true
    }
}
