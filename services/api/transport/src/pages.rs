//! Splits lists into pages that fit a client's message limit.

use meridian_wire::Message;

/// The size of a page: gRPC clients take 4 MiB by default, and labels may be long.
pub const PAGE_BYTES: usize = 3 << 20;

/// What is left of a page.
pub struct PageRoom {
    rows: usize,
    bytes: usize,
}

impl PageRoom {
    /// For up to so many rows.
    pub fn of(rows: usize) -> Self {
        Self { rows, bytes: PAGE_BYTES }
    }

    /// Whether nothing more fits.
    pub fn is_full(&self) -> bool {
        self.rows == 0 || self.bytes == 0
    }

    /// Reserves what a row needs, if it fits. The first always does, so that every list ends.
    pub fn takes(&mut self, row: &impl Message) -> bool {
        let bytes = row.encoded_len();
        if self.is_full() || bytes > self.bytes && self.bytes < PAGE_BYTES {
            return false;
        }
        (self.rows, self.bytes) = (self.rows - 1, self.bytes.saturating_sub(bytes));
        true
    }
}
