//! Protects the console against cross-site requests and DNS rebinding.
//!
//! Any page that is open in a browser can send requests to any address that the machine can reach, including 127.0.0.1,
//! and the browser attaches its cookies.

use std::net::IpAddr;

use http::header::{HOST, ORIGIN};
use http::uri::Authority;
use http::{HeaderMap, Request};

/// Decides which browser requests a node accepts.
#[derive(Clone, Debug)]
pub struct RequestGuard {
    /// Whether authentication is enabled. If so, the loopback and host name checks are skipped, because a page on
    /// another host has no API key or session.
    pub auth_required: bool,
    /// Trusted host names of this node, in lower case.
    pub trusted_hosts: Vec<String>,
}

impl RequestGuard {
    /// Returns the reason to reject a request before it is routed, or `None` if the request is allowed. Requests for
    /// the console's static pages (`is_page`) are exempt from the cross-site check, because those pages reveal nothing
    /// about the node.
    pub fn rejection_reason<B>(
        &self,
        request: &Request<B>,
        peer_ip: IpAddr,
        is_page: bool,
    ) -> Option<String> {
        if !self.auth_required && !peer_ip.to_canonical().is_loopback() {
            let reason = "authentication is disabled on this node, so its console accepts only local connections: set \
             `auth.required` in node.toml, or use an SSH tunnel";
            return Some(reason.to_owned());
        }
        if let Some(host) = self.untrusted_host(request) {
            return Some(format!(
                "authentication is disabled on this node, so its console accepts only trusted host \
                 names, to prevent DNS rebinding. Add {host:?} (without the port) to `console.hosts` in \
                 node.toml, or open the console at http://127.0.0.1"
            ));
        }
        (!is_page && is_cross_site(request)).then(|| "cross-site requests are not allowed".to_owned())
    }

    /// Returns the request's host if authentication is disabled and the host could be the result of DNS rebinding.
    pub fn untrusted_host<'a, B>(&self, request: &'a Request<B>) -> Option<&'a str> {
        let is_configured_host = |name: &str| self.trusted_hosts.iter().any(|host| host == name);
        request_host(request).filter(|host| !self.auth_required && !is_trusted_host(host, is_configured_host))
    }
}

/// Returns the host that a request was sent to, including the port if present.
fn request_host<B>(request: &Request<B>) -> Option<&str> {
    let host_header = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    host_header.or_else(|| request.uri().authority().map(Authority::as_str))
}

/// Returns whether a page of another site sent the request. Non-browser clients send no site headers, so they pass.
pub fn is_cross_site<B>(request: &Request<B>) -> bool {
    let header_value =
        |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    // Prefer `Sec-Fetch-Site` to comparing `Origin` with the host, because proxies do not change `Sec-Fetch-Site`.
    // Browsers send that header over TLS and on loopback.
    if let Some(site) = header_value("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = header_value(ORIGIN.as_str()) else { return false };
    let origin_host = origin.split_once("://").map(|(_, origin_host)| origin_host);
    origin_host.is_none() || origin_host != request_host(request)
}

/// Returns whether `host` is safe from DNS rebinding. `is_configured` is called with the host name in lower case.
///
/// In DNS rebinding, an attacker points a domain at 127.0.0.1 after a page from that domain has loaded, so the browser
/// treats the page and this node as one site.
fn is_trusted_host(host: &str, is_configured: impl Fn(&str) -> bool) -> bool {
    let Some(name) = host_without_port(host) else { return false };
    is_loopback_name(&name) || name.parse::<IpAddr>().is_ok() || is_configured(&name)
}

/// The kind of session cookie that is safe to set, given how the browser loaded the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionCookieMode {
    /// `Secure` cookies, which browsers never send in plain text.
    Secure,
    /// Cookies without the `Secure` attribute, for a page served over plain HTTP on a loopback address. Some browsers
    /// reject `Secure` cookies from such a page.
    LoopbackOnly,
    /// No cookies. The page was served over plain HTTP from another machine, so an eavesdropper could read them.
    Disabled,
}

impl SessionCookieMode {
    /// Chooses the mode from the request's `Origin` header.
    pub fn from_headers(headers: &HeaderMap) -> Self {
        let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
        match origin.and_then(|origin| origin.strip_prefix("http://")) {
            None => Self::Secure,
            Some(host) if is_loopback_host(host) => Self::LoopbackOnly,
            Some(_) => Self::Disabled,
        }
    }
}

/// Returns whether `host` is `localhost` or a loopback address.
pub fn is_loopback_host(host: &str) -> bool {
    host_without_port(host).is_some_and(|name| is_loopback_name(&name))
}

/// Returns the name or address in `host`, in lower case and without the port.
fn host_without_port(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok()?;
    Some(authority.host().trim_matches(['[', ']']).to_ascii_lowercase())
}

fn is_loopback_name(name: &str) -> bool {
    name == "localhost" || name.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(headers: &[(&str, &str)]) -> Request<()> {
        let mut request = Request::get("/session");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        request.body(()).unwrap()
    }

    #[test]
    fn allows_only_same_origin_and_non_browser_requests() {
        let host = ("host", "127.0.0.1:7601");
        for (headers, expected) in [
            (vec![host], false),
            (vec![host, ("origin", "http://127.0.0.1:7601")], false),
            (vec![host, ("origin", "http://127.0.0.1:7602")], true),
            (vec![host, ("origin", "https://evil.example")], true),
            (vec![host, ("origin", "null")], true),
            (vec![("origin", "http://127.0.0.1:7601")], true),
            // A same-origin request through a proxy that rewrites the `Host` header.
            (vec![host, ("origin", "https://console.example"), ("sec-fetch-site", "same-origin")], false),
            (vec![host, ("sec-fetch-site", "none")], false),
            (vec![host, ("sec-fetch-site", "same-site")], true),
            (vec![host, ("origin", "http://127.0.0.1:7601"), ("sec-fetch-site", "cross-site")], true),
        ] {
            assert_eq!(is_cross_site(&request(&headers)), expected, "{headers:?}");
        }
        let http2_request =
            Request::get("https://eu-1.example:7601/session").header("origin", "https://eu-1.example:7601");
        assert!(!is_cross_site(&http2_request.body(()).unwrap()));
    }

    #[test]
    fn node_without_auth_accepts_only_local_requests() {
        let (loopback, remote_ip) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([10, 0, 0, 9]));
        let check_request = |auth_required, host, origin, peer_ip, is_page| {
            let guard = RequestGuard { auth_required, trusted_hosts: vec!["console.example".to_owned()] };
            guard
                .rejection_reason(&request(&[("host", host), ("origin", origin)]), peer_ip, is_page)
                .unwrap_or_default()
        };
        let (local_host, configured_host, attacker_host) =
            ("127.0.0.1:7601", "console.example", "evil.example");
        for (requires_auth, host, origin, peer_ip, is_page, expected) in [
            (false, local_host, "http://127.0.0.1:7601", loopback, false, ""),
            (false, configured_host, "https://console.example", loopback, false, ""),
            (false, local_host, "http://127.0.0.1:7601", remote_ip, true, "auth.required"),
            (false, attacker_host, "http://evil.example", loopback, false, "console.hosts"),
            (false, attacker_host, "http://evil.example", loopback, true, "console.hosts"),
            (false, local_host, "http://evil.example", loopback, false, "cross-site"),
            (true, attacker_host, "https://evil.example", remote_ip, false, ""),
            (true, configured_host, "https://evil.example", remote_ip, false, "cross-site"),
            (true, configured_host, "https://evil.example", remote_ip, true, ""),
        ] {
            let reason = check_request(requires_auth, host, origin, peer_ip, is_page);
            assert!(
                reason.is_empty() == expected.is_empty() && reason.contains(expected),
                "{requires_auth} {host} {origin}: {reason}"
            );
        }
        let ipv4_mapped_ip = "::ffff:127.0.0.1".parse().unwrap();
        assert_eq!(check_request(false, local_host, "http://127.0.0.1:7601", ipv4_mapped_ip, false), "");
    }

    #[test]
    fn does_not_trust_third_party_host_names() {
        let is_trusted = |host: &str| is_trusted_host(host, |name| name == "console.example");
        for host in
            ["127.0.0.1:7601", "10.0.0.1", "[::1]:7601", "localhost:7601", "LOCALHOST", "Console.Example:443"]
        {
            assert!(is_trusted(host), "{host}");
        }
        for host in ["evil.example", "console.example.evil.example", "127.0.0.1.evil.example:7601", "", "a b"]
        {
            assert!(!is_trusted(host), "{host}");
        }
    }

    #[test]
    fn allows_cookies_only_over_tls_or_loopback() {
        let cookie_mode_for =
            |origin: &str| SessionCookieMode::from_headers(request(&[("origin", origin)]).headers());
        for (origin, expected) in [
            ("https://eu-1.example", SessionCookieMode::Secure),
            ("https://localhost:7601", SessionCookieMode::Secure),
            ("http://127.0.0.1:7601", SessionCookieMode::LoopbackOnly),
            ("http://localhost:1", SessionCookieMode::LoopbackOnly),
            ("http://[::1]:7601", SessionCookieMode::LoopbackOnly),
            ("http://10.0.0.1:7601", SessionCookieMode::Disabled),
            ("http://localhost.evil.example", SessionCookieMode::Disabled),
        ] {
            assert_eq!(cookie_mode_for(origin), expected, "{origin}");
        }
        assert_eq!(
            SessionCookieMode::from_headers(&HeaderMap::new()),
            SessionCookieMode::Secure,
            "no browser"
        );
    }
}
