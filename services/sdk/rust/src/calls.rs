//! Macros for idempotent admin calls. In each macro, `$admin` is an `Admin`, and `$service` names its method that calls
//! one gRPC service with retries.

/// Makes one unary gRPC call through the admin client, with retries.
macro_rules! call {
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

/// Fetches all pages of a listing, and returns the first response with the items of the later pages appended.
macro_rules! all_pages {
    ($admin:ident.$service:ident, $call:ident, $request:expr, $rows:ident) => {{
        let mut request = $request;
        let mut merged = $crate::calls::call!($admin.$service, $call, request)?;
        while !merged.next_page_token.is_empty() {
            request.page_token = merged.next_page_token;
            let page = $crate::calls::call!($admin.$service, $call, request)?;
            merged.$rows.extend(page.$rows);
            merged.next_page_token = page.next_page_token;
        }
        merged
    }};
}

/// Fetches all pages of a listing, and returns only the listed items.
macro_rules! all_rows {
    ($admin:ident.$service:ident, $call:ident, $request:expr, $rows:ident) => {
        Ok($crate::calls::all_pages!($admin.$service, $call, $request, $rows).$rows)
    };
}

pub(crate) use {all_pages, all_rows, call};
