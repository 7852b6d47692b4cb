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

const INDEX_PATH: &str = "/index.html";
/// Path prefix of the assets whose file names contain a content hash from Vite.
const HASHED_ASSETS_PREFIX: &str = "/assets/";

/// An embedded console asset.
#[derive(Debug)]
struct EmbeddedAsset {
    path: &'static str,
    /// Content hash, used as the ETag.
    content_hash: &'static str,
    uncompressed_content: &'static [u8],
    /// Compressed content, or `None` if gzip does not make the file smaller.
    gzipped_content: Option<&'static [u8]>,
}

static EMBEDDED_ASSETS: &[EmbeddedAsset] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Returns the response to a GET request for `path`.
pub fn serve_page(path: &str, headers: &HeaderMap) -> Response<Bytes> {
    let mut response = find_asset(EMBEDDED_ASSETS, path, headers)
        .map_or_else(not_found_response, |file| file.respond(headers));
    response.headers_mut().extend(PAGE_HEADERS);
    response
}

/// Returns the asset at `path`. Client-side routes have no asset of their own and fall back to `index.html`.
fn find_asset(
    files: &'static [EmbeddedAsset],
    path: &str,
    headers: &HeaderMap,
) -> Option<&'static EmbeddedAsset> {
    let find_by_path = |path: &str| files.iter().find(|file| file.path == path);
    let file_name_has_dot = path.rsplit('/').next().is_some_and(|name| name.contains('.'));
    // A path with a dot usually names a file, but the dot may also be part of a stream name in a page's path. Such a
    // path therefore counts as a page if the request accepts HTML.
    let is_page_request =
        !file_name_has_dot || header_values(headers, ACCEPT).any(|kind| kind.starts_with("text/html"));
    find_by_path(path).or_else(|| {
        find_by_path(INDEX_PATH).filter(|_| is_page_request && !path.starts_with(HASHED_ASSETS_PREFIX))
    })
}

fn not_found_response() -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(b"file not found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

impl EmbeddedAsset {
    fn respond(&self, headers: &HeaderMap) -> Response<Bytes> {
        let gzip_body = self.gzipped_content.filter(|_| accepts_gzip(headers));
        // Give the gzip version its own ETag, because its bytes differ.
        let etag = format!("\"{}{}\"", self.content_hash, if gzip_body.is_some() { "-gzip" } else { "" });
        let is_cached_by_client =
            header_values(headers, IF_NONE_MATCH).any(|tag| tag.trim_start_matches("W/") == etag);
        let body = if is_cached_by_client { &[][..] } else { gzip_body.unwrap_or(self.uncompressed_content) };
        let mut response = Response::new(Bytes::from_static(body));
        let cache_control = if self.path.starts_with(HASHED_ASSETS_PREFIX) {
            "public, max-age=31536000, immutable"
        } else {
            "no-cache"
        };
        let response_headers = response.headers_mut();
        response_headers.insert(CACHE_CONTROL, HeaderValue::from_static(cache_control));
        response_headers.insert(VARY, HeaderValue::from_static("accept-encoding"));
        response_headers.extend(HeaderValue::try_from(etag).map(|etag| (ETAG, etag)));
        if is_cached_by_client {
            *response.status_mut() = StatusCode::NOT_MODIFIED;
            return response;
        }
        response_headers.insert(CONTENT_TYPE, HeaderValue::from_static(self.media_type()));
        response_headers.extend(gzip_body.map(|_| (CONTENT_ENCODING, HeaderValue::from_static("gzip"))));
        response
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
fn header_values(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let header_lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    header_lines.flat_map(|line| line.split(',')).map(str::trim)
}

fn accepts_gzip(headers: &HeaderMap) -> bool {
    header_values(headers, ACCEPT_ENCODING).any(|coding| {
        let (name, quality) = coding.split_once(';').unwrap_or((coding, ""));
        let quality = quality.trim().strip_prefix("q=").and_then(|quality| quality.parse::<f32>().ok());
        name.trim().eq_ignore_ascii_case("gzip") && quality != Some(0.0)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    static TEST_FILES: &[EmbeddedAsset] = &[
        EmbeddedAsset {
            path: "/assets/app-1.js",
            content_hash: "abc",
            uncompressed_content: b"let a = 1",
            gzipped_content: Some(b"zipped"),
        },
        EmbeddedAsset {
            path: "/index.html",
            content_hash: "def",
            uncompressed_content: b"<html>",
            gzipped_content: None,
        },
    ];

    fn headers(headers: &[(HeaderName, &str)]) -> HeaderMap {
        headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect()
    }

    #[test]
    fn client_side_routes_fall_back_to_index() {
        let resolve_asset = |path, accept_header| {
            find_asset(TEST_FILES, path, &headers(&[(ACCEPT, accept_header)])).map(|file| file.path)
        };
        for path in ["/", "/index.html", "/streams/orders", "/streams/", ""] {
            assert_eq!(resolve_asset(path, "*/*"), Some("/index.html"), "{path}");
        }
        assert_eq!(resolve_asset("/streams/orders.eu", "text/html,*/*;q=0.8"), Some("/index.html"));
        assert_eq!(resolve_asset("/assets/app-1.js", "*/*"), Some("/assets/app-1.js"));
        for path in ["/assets/app-2.js", "/favicon.ico", "/../Cargo.toml"] {
            assert_eq!(resolve_asset(path, "image/*"), None, "{path}");
        }
        assert_eq!(resolve_asset("/assets/app-2.js", "text/html"), None, "a browser would keep it for ever");
    }

    #[test]
    fn negotiates_encoding_and_honours_etag() {
        let script_asset = &TEST_FILES[0];
        for (accept_header, encoding, body) in [
            ("gzip, br", Some("gzip"), &b"zipped"[..]),
            ("br;q=1.0, gzip;q=0.8", Some("gzip"), b"zipped"),
            ("gzip;q=0", None, b"let a = 1"),
            ("br", None, b"let a = 1"),
        ] {
            let request_headers = headers(&[(ACCEPT_ENCODING, accept_header)]);
            let response = script_asset.respond(&request_headers);
            let response_headers = response.headers();
            let response_header =
                |name: HeaderName| response_headers.get(name).map(|value| value.to_str().unwrap());
            assert_eq!(
                (response.body().as_ref(), response_header(CONTENT_ENCODING)),
                (body, encoding),
                "{accept_header}"
            );
            assert!(response_header(CACHE_CONTROL).unwrap().contains("immutable"));
            // A proxy that does its own compression turns the ETag into a weak one.
            let etag = format!("\"other\", W/{}", response_header(ETAG).unwrap());
            let revalidated_response =
                script_asset.respond(&headers(&[(ACCEPT_ENCODING, accept_header), (IF_NONE_MATCH, &etag)]));
            assert_eq!(
                (revalidated_response.status(), revalidated_response.body().len()),
                (StatusCode::NOT_MODIFIED, 0)
            );
            assert_eq!(revalidated_response.headers().get(ETAG), response_headers.get(ETAG));
        }
        let page = TEST_FILES[1].respond(&headers(&[(ACCEPT_ENCODING, "gzip"), (IF_NONE_MATCH, "\"abc\"")]));
        assert_eq!(
            (page.status(), page.headers()[CACHE_CONTROL].to_str().unwrap()),
            (StatusCode::OK, "no-cache")
        );
    }

    #[test]
    fn serves_embedded_index_with_strict_csp() {
        let response = serve_page("/world", &HeaderMap::new());
        assert_eq!(response.status(), StatusCode::OK);
        assert!(String::from_utf8_lossy(response.body()).contains("<title>"));
        for response in [response, serve_page("/no-such.file", &HeaderMap::new())] {
            let security_policy = response.headers()[CONTENT_SECURITY_POLICY].to_str().unwrap();
            assert!(
                security_policy.starts_with("default-src 'none';") && !security_policy.contains("unsafe"),
                "{security_policy}"
            );
        }
    }
}
