//! Selects one page of a sorted list without sorting the whole list. A page token is the page's offset.

use std::cmp::Ordering;

use meridian_transport::pages::PageCapacity;
use meridian_wire::{ApiError, Message, Reason};

const DEFAULT_PAGE_SIZE: usize = 100;
pub const MAX_PAGE_SIZE: usize = 1_000;

#[derive(Clone, Copy, Debug)]
pub struct PageRequest {
    offset: usize,
    max_rows: usize,
}

impl PageRequest {
    /// # Errors
    /// INVALID_ARGUMENT if the token is invalid.
    pub fn parse(page_size: u32, page_token: &str) -> Result<Self, ApiError> {
        let invalid_token = |_| {
            let message = "invalid page_token: use the next_page_token of the previous response";
            ApiError::new(Reason::InvalidArgument, message)
        };
        let offset =
            if page_token.is_empty() { 0 } else { page_token.parse::<usize>().map_err(invalid_token)? };
        let max_rows = if page_size == 0 { DEFAULT_PAGE_SIZE } else { MAX_PAGE_SIZE.min(page_size as usize) };
        Ok(Self { offset, max_rows })
    }

    /// Returns the page's rows in order. `compare` must be a total order, so that pages do not overlap.
    pub fn select_page_rows<T>(self, rows: &mut [T], compare: impl Fn(&T, &T) -> Ordering) -> &[T] {
        if self.offset >= rows.len() {
            return &[];
        }
        if self.offset > 0 {
            rows.select_nth_unstable_by(self.offset, &compare);
        }
        let rows = &mut rows[self.offset..];
        let size = self.max_rows.min(rows.len());
        if size < rows.len() {
            rows.select_nth_unstable_by(size, &compare);
        }
        rows[..size].sort_unstable_by(&compare);
        &rows[..size]
    }

    /// Returns as many of the page's messages as fit in a response, and the token of the next page.
    pub fn fill_page<M: Message>(
        self,
        messages: impl Iterator<Item = M>,
        total_rows: usize,
    ) -> (Vec<M>, String) {
        let mut budget = PageCapacity::new(self.max_rows);
        let page: Vec<M> = messages.take_while(|message| budget.try_reserve(message)).collect();
        let next_offset = self.offset.saturating_add(page.len());
        (page, if next_offset < total_rows { next_offset.to_string() } else { String::new() })
    }
}

#[cfg(test)]
mod tests {
    use meridian_wire::v1;

    use super::*;

    /// Reads all pages of 250 shuffled rows, whose messages have `row_bytes` bytes each. Returns the number of pages.
    fn count_pages(page_size: u32, row_bytes: usize) -> usize {
        let (mut listed, mut token, mut pages) = (Vec::new(), String::new(), 0);
        while pages == 0 || !token.is_empty() {
            let mut rows: Vec<u32> = (0..250).map(|number| number * 77 % 250).collect();
            let request = PageRequest::parse(page_size, &token).unwrap();
            let selected = request.select_page_rows(&mut rows, u32::cmp);
            let messages =
                selected.iter().map(|id| v1::UnheardNode { id: *id, region: "x".repeat(row_bytes) });
            let (page, next_token) = request.fill_page(messages, 250);
            listed.extend(page.iter().map(|message| message.id));
            token = next_token;
            pages += 1;
        }
        assert_eq!(listed, (0..250).collect::<Vec<u32>>());
        pages
    }

    #[test]
    fn pages_cover_every_row_once_and_in_order() {
        assert_eq!([0, 7, 125, u32::MAX].map(|page_size| count_pages(page_size, 0)), [3, 36, 2, 1]);
        assert_eq!(count_pages(1_000, 20_000), 2, "large rows end a page early");
    }

    #[test]
    fn rejects_invalid_token_and_returns_empty_page_past_the_end() {
        assert_eq!(PageRequest::parse(0, "-1").unwrap_err().reason, Reason::InvalidArgument);
        let request = PageRequest::parse(0, &usize::MAX.to_string()).unwrap();
        assert!(request.select_page_rows(&mut [1, 2], u32::cmp).is_empty());
    }
}
