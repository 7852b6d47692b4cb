//! Serves the embedded console assets, with gzip and ETag support.

use bytes::Bytes;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH, REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

/// Security headers for every page response. They forbid external resources, inline scripts and framing by other sites.
pub const PAGE_HEADERS: [(HeaderName, HeaderValue); 4] = [
    (
        CONTENT_SECURITY_POLICY,
        HeaderValue::from_static(
            "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; font-src 'self'; connect-src 'self'; \
             base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        ),
    ),
    (X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff")),
    (REFERRER_POLICY, HeaderValue::from_static("no-referrer")),
    (HeaderName::from_static("cross-origin-resource-policy"), HeaderValue::from_static("same-origin")),
];

const INDEX: &str = "/index.html";
/// Path prefix of the assets whose file names contain a content hash from Vite.
const HASHED: &str = "/assets/";

/// An embedded console asset.
#[derive(Debug)]
struct File {
    path: &'static str,
    /// Content hash, used as the ETag.
    hash: &'static str,
    plain: &'static [u8],
    /// Compressed content, or `None` if gzip does not make the file smaller.
    gzip: Option<&'static [u8]>,
}

static FILES: &[File] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Returns the response to a GET request for `path`.
pub fn page(path: &str, headers: &HeaderMap) -> Response<Bytes> {
    let mut answer = find(FILES, path, headers).map_or_else(missing, |file| file.give(headers));
    answer.headers_mut().extend(PAGE_HEADERS);
    answer
}

/// Returns the asset at `path`. Client-side routes have no asset of their own and fall back to `index.html`.
fn find(files: &'static [File], path: &str, headers: &HeaderMap) -> Option<&'static File> {
    let named = |path: &str| files.iter().find(|file| file.path == path);
    let has_dot = path.rsplit('/').next().is_some_and(|name| name.contains('.'));
    // Stream names can contain dots too, so also treat a request that accepts HTML as a page request.
    let is_page = !has_dot || lists(headers, ACCEPT).any(|kind| kind.starts_with("text/html"));
    named(path).or_else(|| named(INDEX).filter(|_| is_page && !path.starts_with(HASHED)))
}

fn missing() -> Response<Bytes> {
    let mut answer = Response::new(Bytes::from_static(b"file not found\n"));
    *answer.status_mut() = StatusCode::NOT_FOUND;
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    answer
}

impl File {
    fn give(&self, headers: &HeaderMap) -> Response<Bytes> {
        let gzip = self.gzip.filter(|_| takes_gzip(headers));
        // Each encoding has its own ETag.
        let etag = format!("\"{}{}\"", self.hash, if gzip.is_some() { "-gzip" } else { "" });
        let is_known = lists(headers, IF_NONE_MATCH).any(|tag| tag.trim_start_matches("W/") == etag);
        let body = if is_known { &[][..] } else { gzip.unwrap_or(self.plain) };
        let mut answer = Response::new(Bytes::from_static(body));
        let cache =
            if self.path.starts_with(HASHED) { "public, max-age=31536000, immutable" } else { "no-cache" };
        let out = answer.headers_mut();
        out.insert(CACHE_CONTROL, HeaderValue::from_static(cache));
        out.insert(VARY, HeaderValue::from_static("accept-encoding"));
        out.extend(HeaderValue::try_from(etag).map(|etag| (ETAG, etag)));
        if is_known {
            *answer.status_mut() = StatusCode::NOT_MODIFIED;
            return answer;
        }
        out.insert(CONTENT_TYPE, HeaderValue::from_static(self.media_type()));
        out.extend(gzip.map(|_| (CONTENT_ENCODING, HeaderValue::from_static("gzip"))));
        answer
    }

    fn media_type(&self) -> &'static str {
        match self.path.rsplit('.').next() {
            Some("html") => "text/html; charset=utf-8",
            Some("js") => "text/javascript; charset=utf-8",
            Some("css") => "text/css; charset=utf-8",
            Some("json" | "map") => "application/json",
            Some("svg") => "image/svg+xml",
            Some("png") => "image/png",
            Some("ico") => "image/x-icon",
            Some("woff2") => "font/woff2",
            Some("txt") => "text/plain; charset=utf-8",
            _ => "application/octet-stream",
        }
    }
}

/// Returns the comma-separated values of all headers called `name`.
fn lists(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn takes_gzip(headers: &HeaderMap) -> bool {
    lists(headers, ACCEPT_ENCODING).any(|coding| {
        let (name, weight) = coding.split_once(';').unwrap_or((coding, ""));
        let weight = weight.trim().strip_prefix("q=").and_then(|weight| weight.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && weight != Some(0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    static SOME: &[File] = &[
        File { path: "/assets/app-1.js", hash: "abc", plain: b"let a = 1", gzip: Some(b"zipped") },
        File { path: "/index.html", hash: "def", plain: b"<html>", gzip: None },
    ];

    fn headers(headers: &[(HeaderName, &str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn what_names_no_file_is_a_page_of_the_console() {
        let found = |path, accepted| find(SOME, path, &headers(&[(ACCEPT, accepted)])).map(|file| file.path);
        for path in ["/", "/index.html", "/streams/orders", "/streams/", ""] {
            assert_eq!(found(path, "*/*"), Some("/index.html"), "{path}");
        }
        assert_eq!(found("/streams/orders.eu", "text/html,*/*;q=0.8"), Some("/index.html"));
        assert_eq!(found("/assets/app-1.js", "*/*"), Some("/assets/app-1.js"));
        for path in ["/assets/app-2.js", "/favicon.ico", "/../Cargo.toml"] {
            assert_eq!(found(path, "image/*"), None, "{path}");
        }
        assert_eq!(found("/assets/app-2.js", "text/html"), None, "a browser would keep it for ever");
    }

    #[test]
    fn a_file_comes_as_the_browser_takes_it_and_only_once() {
        let script = &SOME[0];
        for (accepted, encoding, body) in [
            ("gzip, br", Some("gzip"), &b"zipped"[..]),
            ("br;q=1.0, gzip;q=0.8", Some("gzip"), b"zipped"),
            ("gzip;q=0", None, b"let a = 1"),
            ("br", None, b"let a = 1"),
        ] {
            let asked = headers(&[(ACCEPT_ENCODING, accepted)]);
            let answer = script.give(&asked);
            let given = answer.headers();
            let of = |name: HeaderName| given.get(name).map(|value| value.to_str().unwrap());
            assert_eq!((answer.body().as_ref(), of(CONTENT_ENCODING)), (body, encoding), "{accepted}");
            assert!(of(CACHE_CONTROL).unwrap().contains("immutable"));
            // A proxy that does its own compression turns the ETag into a weak one.
            let etag = format!("\"other\", W/{}", of(ETAG).unwrap());
            let again = script.give(&headers(&[(ACCEPT_ENCODING, accepted), (IF_NONE_MATCH, &etag)]));
            assert_eq!((again.status(), again.body().len()), (StatusCode::NOT_MODIFIED, 0));
            assert_eq!(again.headers().get(ETAG), given.get(ETAG));
        }
        let page = SOME[1].give(&headers(&[(ACCEPT_ENCODING, "gzip"), (IF_NONE_MATCH, "\"abc\"")]));
        assert_eq!(
            (page.status(), page.headers()[CACHE_CONTROL].to_str().unwrap()),
            (StatusCode::OK, "no-cache")
        );
    }

    #[test]
    fn this_build_has_a_page_and_lets_it_load_nothing_from_elsewhere() {
        let answer = page("/world", &HeaderMap::new());
        assert_eq!(answer.status(), StatusCode::OK);
        assert!(String::from_utf8_lossy(answer.body()).contains("<title>"));
        for answer in [answer, page("/no-such.file", &HeaderMap::new())] {
            let policy = answer.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap();
            assert!(policy.starts_with("default-src 'none';") && !policy.contains("unsafe"), "{policy}");
        }
    }
}
