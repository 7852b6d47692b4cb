//! Macros for idempotent admin calls. `$admin.$service` is the `Admin` method that retries a call to that service.

/// Makes one call, with retries.
macro_rules! one {
    ($admin:ident.$service:ident, $call:ident, $request:expr) => {{
        let request = &$request;
        $admin
            .$service(|mut service| {
                let request = request.clone();
                async move { service.$call(request).await }
            })
            .await
    }};
}

/// Fetches all pages and returns the first response with the other pages' rows appended.
macro_rules! whole {
    ($admin:ident.$service:ident, $call:ident, $request:expr, $rows:ident) => {{
        let mut request = $request;
        let mut whole = $crate::calls::one!($admin.$service, $call, request)?;
        while !whole.next_page_token.is_empty() {
            request.page_token = whole.next_page_token;
            let page = $crate::calls::one!($admin.$service, $call, request)?;
            whole.$rows.extend(page.$rows);
            whole.next_page_token = page.next_page_token;
        }
        whole
    }};
}

/// Fetches all pages and returns only the rows.
macro_rules! all {
    ($admin:ident.$service:ident, $call:ident, $request:expr, $rows:ident) => {
        Ok($crate::calls::whole!($admin.$service, $call, $request, $rows).$rows)
    };
}

pub(crate) use {all, one, whole};
