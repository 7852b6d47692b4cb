//! Serves the embedded console assets and the manual, with gzip and ETag support.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::sync::{Mutex, PoisonError};

use bytes::Bytes;
use flate2::read::GzDecoder;
use http::header::{
    ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, ETAG,
    IF_NONE_MATCH, LOCATION, REFERRER_POLICY, VARY, X_CONTENT_TYPE_OPTIONS,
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
const MANUAL_PREFIX: &str = "/docs/";

/// An embedded console asset.
#[derive(Debug)]
struct EmbeddedAsset {
    path: &'static str,
    /// Content hash, used as the ETag.
    content_hash: &'static str,
    content: &'static [u8],
    /// Whether `content` is compressed, which it is unless gzip does not make the file smaller.
    is_gzipped: bool,
}

static EMBEDDED_ASSETS: &[EmbeddedAsset] = include!(concat!(env!("OUT_DIR"), "/files.rs"));

/// Returns the response to a GET request for `path`.
pub fn serve_page(path: &str, headers: &HeaderMap) -> Response<Bytes> {
    let mut response = match find_manual_redirect(EMBEDDED_ASSETS, path) {
        Some(location) => redirect_response(location),
        None => find_asset(EMBEDDED_ASSETS, path, headers)
            .map_or_else(not_found_response, |file| file.respond(headers)),
    };
    response.headers_mut().extend(PAGE_HEADERS);
    response
}

/// Returns the page of the manual that `path` names by its directory or its Markdown source. Alerts and error messages
/// use the latter, as in `docs/operate/runbook.md`.
fn find_manual_redirect(files: &[EmbeddedAsset], path: &str) -> Option<&'static str> {
    let stem = path.strip_suffix("/README.md").or_else(|| path.strip_suffix(".md")).unwrap_or(path);
    let stem = stem.trim_end_matches('/');
    files.iter().map(|file| file.path).find(|page| {
        page.starts_with(MANUAL_PREFIX) && matches!(page.strip_prefix(stem), Some(".html" | "/index.html"))
    })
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

fn redirect_response(location: &'static str) -> Response<Bytes> {
    let mut response = Response::new(Bytes::new());
    *response.status_mut() = StatusCode::FOUND;
    response.headers_mut().extend(HeaderValue::try_from(location).map(|location| (LOCATION, location)));
    response
}

fn not_found_response() -> Response<Bytes> {
    let mut response = Response::new(Bytes::from_static(b"file not found\n"));
    *response.status_mut() = StatusCode::NOT_FOUND;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

impl EmbeddedAsset {
    fn respond(&self, headers: &HeaderMap) -> Response<Bytes> {
        let sends_gzip = self.is_gzipped && accepts_gzip(headers);
        // Give the gzip version its own ETag, because its bytes differ.
        let etag = format!("\"{}{}\"", self.content_hash, if sends_gzip { "-gzip" } else { "" });
        let is_cached_by_client =
            header_values(headers, IF_NONE_MATCH).any(|tag| tag.trim_start_matches("W/") == etag);
        let body = if is_cached_by_client {
            Bytes::new()
        } else if self.is_gzipped && !sends_gzip {
            self.decompressed_content()
        } else {
            Bytes::from_static(self.content)
        };
        let mut response = Response::new(body);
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
        if sends_gzip {
            response_headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
        }
        response
    }

    /// Decompresses the content for a client that does not accept gzip. The result is cached, because these requests
    /// need no authentication and the manual's search index has several megabytes.
    fn decompressed_content(&self) -> Bytes {
        static CONTENT_BY_HASH: Mutex<BTreeMap<&str, Bytes>> = Mutex::new(BTreeMap::new());
        let mut cache = CONTENT_BY_HASH.lock().unwrap_or_else(PoisonError::into_inner);
        let decompress = || {
            let mut content = Vec::new();
            GzDecoder::new(self.content)
                .read_to_end(&mut content)
                .expect("the build script writes valid gzip");
            Bytes::from(content)
        };
        cache.entry(self.content_hash).or_insert_with(decompress).clone()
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

    /// `let a = 1`, compressed.
    const GZIPPED_SCRIPT: &[u8] = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x02\x03\xcb\x49\x2d\x51\x48\
        \x54\xb0\x55\x30\x04\x00\x57\x9a\x57\x37\x09\x00\x00\x00";

    static TEST_FILES: &[EmbeddedAsset] = &[
        EmbeddedAsset {
            path: "/assets/app-1.js",
            content_hash: "abc",
            content: GZIPPED_SCRIPT,
            is_gzipped: true,
        },
        EmbeddedAsset { path: "/index.html", content_hash: "def", content: b"<html>", is_gzipped: false },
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
    fn manual_sources_and_directories_redirect_to_pages() {
        let files =
            ["/index.html", "/docs/index.html", "/docs/internals/index.html", "/docs/operate/runbook.html"]
                .map(|path| EmbeddedAsset { path, content_hash: "", content: b"", is_gzipped: false });
        for (path, location) in [
            ("/docs", Some("/docs/index.html")),
            ("/docs/", Some("/docs/index.html")),
            ("/docs/README.md", Some("/docs/index.html")),
            ("/docs/internals/", Some("/docs/internals/index.html")),
            ("/docs/operate/runbook.md", Some("/docs/operate/runbook.html")),
            ("/docs/operate/runbook.html", None),
            ("/docs/operate/missing", None),
            ("/", None),
        ] {
            assert_eq!(find_manual_redirect(&files, path), location, "{path}");
        }
        let response = redirect_response("/docs/index.html");
        assert_eq!(response.status(), StatusCode::FOUND);
        assert_eq!(response.headers()[LOCATION], "/docs/index.html");
    }

    #[test]
    fn negotiates_encoding_and_honours_etag() {
        let script_asset = &TEST_FILES[0];
        for (accept_header, encoding, body) in [
            ("gzip, br", Some("gzip"), GZIPPED_SCRIPT),
            ("br;q=1.0, gzip;q=0.8", Some("gzip"), GZIPPED_SCRIPT),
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
