//! Splits the results of `AccessService`'s list calls into pages.

/// Maximum number of rows per page.
const MAX_PAGE_SIZE: u32 = 1000;

/// Returns the first page of `rows` and, if more rows follow, the token of the page's last row.
pub(crate) fn paginate<T>(
    rows: impl Iterator<Item = T>,
    page_size: u32,
    token_for_row: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    let page_size = if page_size == 0 { MAX_PAGE_SIZE } else { page_size.min(MAX_PAGE_SIZE) } as usize;
    let mut page: Vec<T> = rows.take(page_size + 1).collect();
    let has_more = page.len() > page_size;
    page.truncate(page_size);
    let next_token = page.last().filter(|_| has_more).map(token_for_row).unwrap_or_default();
    (page, next_token)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn returns_token_only_if_more_rows_follow() {
        let summarise_first_page = |rows: u32, size: u32| {
            let (page, next_token) = paginate(0..rows, size, u32::to_string);
            (page.len(), next_token)
        };
        assert_eq!(summarise_first_page(0, 2), (0, String::new()));
        assert_eq!(summarise_first_page(2, 2), (2, String::new()));
        assert_eq!(summarise_first_page(3, 2), (2, "1".to_owned()));
        assert_eq!(summarise_first_page(5000, 4000), (1000, "999".to_owned()));
    }
}
