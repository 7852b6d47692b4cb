//! Helpers shared by the billing RPCs: month parsing, pagination and argument errors.

use meridian_rating::Month;
use meridian_wire::{ApiError, Message, Reason};

use meridian_transport::pages::PageCapacity;

/// Maximum number of rows per page, for RPCs without their own limit.
pub(super) const MAX_PAGE_SIZE: u32 = 1000;

pub(super) fn invalid_argument(message: impl Into<String>) -> ApiError {
    ApiError::new(Reason::InvalidArgument, message)
}

pub(super) fn invalid_page_token() -> ApiError {
    invalid_argument("invalid page_token: use the token from the previous page of this list")
}

/// Unwraps a required request field, or fails with INVALID_ARGUMENT.
pub(super) fn require_field<T>(field: Option<T>, field_name: &str) -> Result<T, ApiError> {
    field.ok_or_else(|| invalid_argument(format!("invalid request: the `{field_name}` field is required")))
}

pub(super) fn parse_month(text: &str) -> Result<Month, ApiError> {
    text.parse::<Month>().map_err(|error| invalid_argument(error.to_string()))
}

/// Returns as many rows as were requested and fit in a response, plus the token of the next row, if any.
pub(super) fn paginate<T: Message>(
    rows: impl Iterator<Item = T>,
    (requested_size, max_size): (u32, u32),
    page_token_of: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    let mut page_budget =
        PageCapacity::new(if requested_size == 0 { max_size } else { requested_size.min(max_size) } as usize);
    let mut page = Vec::new();
    for row in rows {
        if !page_budget.try_reserve(&row) {
            return (page, page_token_of(&row));
        }
        page.push(row);
    }
    (page, String::new())
}

#[cfg(test)]
mod tests {
    use super::*;
    use meridian_transport::pages::MAX_PAGE_BYTES;

    #[test]
    fn limits_page_by_rows_and_bytes() {
        let fetch_first_page = |rows: usize, bytes: usize, requested_size: u32| {
            let rows = (0..rows).map(|number| format!("{number}{}", " ".repeat(bytes)));
            let (page, next_token) = paginate(rows, (requested_size, 5), |row| row.trim().to_owned());
            (page.len(), next_token)
        };
        assert_eq!(fetch_first_page(2, 0, 2), (2, String::new()));
        assert_eq!(fetch_first_page(3, 0, 2), (2, "2".to_owned()));
        assert_eq!(
            (fetch_first_page(9, 0, 0), fetch_first_page(9, 0, 8)),
            ((5, "5".to_owned()), (5, "5".to_owned()))
        );
        assert_eq!(fetch_first_page(2, MAX_PAGE_BYTES, 0), (1, "1".to_owned()));
    }
}
