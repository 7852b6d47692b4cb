//! Calls that may be made again as they are. `$admin.$service` is the method of `Admin` that tries a call of that service until it is answered.

/// Makes one call.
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

/// Reads all pages of an answer: the first one, with the rows of the others behind its own.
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

/// Reads a list, page by page.
macro_rules! all {
    ($admin:ident.$service:ident, $call:ident, $request:expr, $rows:ident) => {
        Ok($crate::calls::whole!($admin.$service, $call, $request, $rows).$rows)
    };
}

pub(crate) use {all, one, whole};
