//! Paginates catalog rows.

/// Maximum number of rows per page.
const PAGE: u32 = 1000;

/// Returns the first page of `rows` and, if more rows follow, the token of the page's last row.
pub(crate) fn page<T>(
    rows: impl Iterator<Item = T>,
    size: u32,
    token: impl Fn(&T) -> String,
) -> (Vec<T>, String) {
    let size = if size == 0 { PAGE } else { size.min(PAGE) } as usize;
    let mut page: Vec<T> = rows.take(size + 1).collect();
    let has_more = page.len() > size;
    page.truncate(size);
    let next = page.last().filter(|_| has_more).map(token).unwrap_or_default();
    (page, next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_names_the_next_only_where_there_is_one() {
        let of = |rows: u32, size: u32| {
            let (page, next) = page(0..rows, size, u32::to_string);
            (page.len(), next)
        };
        assert_eq!(of(0, 2), (0, String::new()));
        assert_eq!(of(2, 2), (2, String::new()));
        assert_eq!(of(3, 2), (2, "1".to_owned()));
        assert_eq!(of(5000, 4000), (1000, "999".to_owned()));
    }
}
