//! Helpers shared by the billing RPCs: month parsing, pagination and argument errors.

use meridian_rating::Month;
use meridian_wire::{ApiError, Message, Reason};

use meridian_transport::pages::PageRoom;

/// Maximum number of rows per page, for RPCs without their own limit.
pub(super) const PAGE: u32 = 1000;

pub(super) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

pub(super) fn bad_token() -> ApiError {
    invalid("invalid page_token: use the token from the previous page of this list")
}

/// Unwraps a required request field, or fails with INVALID_ARGUMENT.
pub(super) fn given<T>(field: Option<T>, what: &str) -> Result<T, ApiError> {
    field.ok_or_else(|| invalid(format!("invalid request: the `{what}` field is required")))
}

pub(super) fn read_month(text: &str) -> Result<Month, ApiError> {
    text.parse::<Month>().map_err(|error| invalid(error.to_string()))
}

/// Returns as many rows as were requested and fit in a response, plus the token of the next row, if any.
pub(super) fn page<T: Message>(
    rows: impl Iterator<Item = T>,
    (asked, most): (u32, u32),
    token: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    let mut room = PageRoom::of(if asked == 0 { most } else { asked.min(most) } as usize);
    let mut page = Vec::new();
    for row in rows {
        if !room.takes(&row) {
            return (page, token(&row));
        }
        page.push(row);
    }
    (page, String::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_transport::pages::PAGE_BYTES;

    #[test]
    fn a_page_ends_at_its_size_or_its_bytes_and_names_the_next_row() {
        let of = |rows: usize, bytes: usize, asked: u32| {
            let rows = (0..rows).map(|number| format!("{number}{}", " ".repeat(bytes)));
            let (page, next) = page(rows, (asked, 5), |row| row.trim().to_owned());
            (page.len(), next)
        };
        assert_eq!(of(2, 0, 2), (2, String::new()));
        assert_eq!(of(3, 0, 2), (2, "2".to_owned()));
        assert_eq!((of(9, 0, 0), of(9, 0, 8)), ((5, "5".to_owned()), (5, "5".to_owned())));
        assert_eq!(of(2, PAGE_BYTES, 0), (1, "1".to_owned()));
    }
}
