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
pub struct OwnRequests {
    /// Whether authentication is enabled. If it is, the API key or session decides access, and a page under another
    /// host name has neither.
    pub asks_who_calls: bool,
    /// Trusted host names of this node, in lower case.
    pub hosts: Vec<String>,
}

impl OwnRequests {
    /// Returns the reason to reject a request before it is routed, or `None` if it is allowed. Pages reveal nothing
    /// about the node, so they are exempt from the cross-site check.
    pub fn refusal<B>(&self, request: &Request<B>, from: IpAddr, is_page: bool) -> Option<String> {
        if !self.asks_who_calls && !from.to_canonical().is_loopback() {
            let why = "authentication is disabled on this node, so its console accepts only local connections: set \
             `auth.required` in node.toml, or use an SSH tunnel";
            return Some(why.to_owned());
        }
        let is_ours = |name: &str| self.hosts.iter().any(|host| host == name);
        if !self.asks_who_calls
            && let Some(host) = host(request).filter(|host| !is_known_host(host, is_ours))
        {
            return Some(format!(
                "authentication is disabled on this node, so its console accepts only trusted host \
                 names, to prevent DNS rebinding. Add {host:?} (without the port) to `console.hosts` in \
                 node.toml, or open the console at http://127.0.0.1"
            ));
        }
        (!is_page && is_of_another_site(request)).then(|| "cross-site requests are not allowed".to_owned())
    }
}

/// Returns the host that a request was sent to, including the port if present.
fn host<B>(request: &Request<B>) -> Option<&str> {
    let named = request.headers().get(HOST).and_then(|host| host.to_str().ok());
    named.or_else(|| request.uri().authority().map(Authority::as_str))
}

/// Returns whether a page of another site sent the request. Non-browser clients send no site headers, so they pass.
fn is_of_another_site<B>(request: &Request<B>) -> bool {
    let text = |name: &str| request.headers().get(name).map(|value| value.to_str().unwrap_or_default());
    // Over TLS and on loopback, browsers set `Sec-Fetch-Site`, which proxies do not change.
    if let Some(site) = text("sec-fetch-site") {
        return !matches!(site, "same-origin" | "none");
    }
    let Some(origin) = text(ORIGIN.as_str()) else { return false };
    let from = origin.split_once("://").map(|(_, from)| from);
    from.is_none() || from != host(request)
}

/// Returns whether `host` is safe from DNS rebinding.
///
/// The owner of a domain can point it at 127.0.0.1 just after its page has loaded, and the browser then treats both as
/// one site. `is_configured` receives names in lower case.
fn is_known_host(host: &str, is_ours: impl Fn(&str) -> bool) -> bool {
    let Some(name) = name_of(host) else { return false };
    is_local(&name) || name.parse::<IpAddr>().is_ok() || is_ours(&name)
}

/// The kind of session cookie that is safe for a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cookies {
    /// `Secure` cookies, which browsers never send in plain text.
    Encrypted,
    /// Cookies without `Secure`, for a page served over plain HTTP on loopback. Some browsers reject `Secure` cookies
    /// there.
    Local,
    /// No cookies. The page was served over plain HTTP from another machine, so an eavesdropper could read them.
    Unsafe,
}

impl Cookies {
    /// Chooses the mode from the request's `Origin` header.
    pub fn of(headers: &HeaderMap) -> Self {
        let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
        match origin.and_then(|origin| origin.strip_prefix("http://")) {
            None => Self::Encrypted,
            Some(host) if is_loopback(host) => Self::Local,
            Some(_) => Self::Unsafe,
        }
    }
}

/// Returns whether `host` is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    name_of(host).is_some_and(|name| is_local(&name))
}

/// Returns the name or address in `host`, in lower case and without the port.
fn name_of(host: &str) -> Option<String> {
    let authority: Authority = host.parse().ok()?;
    Some(authority.host().trim_matches(['[', ']']).to_ascii_lowercase())
}

fn is_local(name: &str) -> bool {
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
    fn only_the_console_and_what_is_no_browser_may_ask() {
        let host = ("host", "127.0.0.1:7601");
        for (headers, other) in [
            (vec![host], false),
            (vec![host, ("origin", "http://127.0.0.1:7601")], false),
            (vec![host, ("origin", "http://127.0.0.1:7602")], true),
            (vec![host, ("origin", "https://evil.example")], true),
            (vec![host, ("origin", "null")], true),
            (vec![("origin", "http://127.0.0.1:7601")], true),
            // Behind a proxy that rewrites the `Host` header.
            (vec![host, ("origin", "https://console.example"), ("sec-fetch-site", "same-origin")], false),
            (vec![host, ("sec-fetch-site", "none")], false),
            (vec![host, ("sec-fetch-site", "same-site")], true),
            (vec![host, ("origin", "http://127.0.0.1:7601"), ("sec-fetch-site", "cross-site")], true),
        ] {
            assert_eq!(is_of_another_site(&request(&headers)), other, "{headers:?}");
        }
        let http2 =
            Request::get("https://eu-1.example:7601/session").header("origin", "https://eu-1.example:7601");
        assert!(!is_of_another_site(&http2.body(()).unwrap()));
    }

    #[test]
    fn a_node_that_asks_nobody_is_for_its_own_machine() {
        let (here, there) = (IpAddr::from([127, 0, 0, 1]), IpAddr::from([10, 0, 0, 9]));
        let refusal = |asks_who_calls, host, origin, from, is_page| {
            let own = OwnRequests { asks_who_calls, hosts: vec!["console.example".to_owned()] };
            own.refusal(&request(&[("host", host), ("origin", origin)]), from, is_page).unwrap_or_default()
        };
        let (local, named, evil) = ("127.0.0.1:7601", "console.example", "evil.example");
        for (asks, host, origin, from, is_page, says) in [
            (false, local, "http://127.0.0.1:7601", here, false, ""),
            (false, named, "https://console.example", here, false, ""),
            (false, local, "http://127.0.0.1:7601", there, true, "auth.required"),
            (false, evil, "http://evil.example", here, false, "console.hosts"),
            (false, evil, "http://evil.example", here, true, "console.hosts"),
            (false, local, "http://evil.example", here, false, "cross-site"),
            (true, evil, "https://evil.example", there, false, ""),
            (true, named, "https://evil.example", there, false, "cross-site"),
            (true, named, "https://evil.example", there, true, ""),
        ] {
            let refused = refusal(asks, host, origin, from, is_page);
            assert!(
                refused.is_empty() == says.is_empty() && refused.contains(says),
                "{asks} {host} {origin}: {refused}"
            );
        }
        let mapped = "::ffff:127.0.0.1".parse().unwrap();
        assert_eq!(refusal(false, local, "http://127.0.0.1:7601", mapped, false), "");
    }

    #[test]
    fn a_name_that_others_may_own_is_not_known() {
        let known = |host: &str| is_known_host(host, |name| name == "console.example");
        for host in
            ["127.0.0.1:7601", "10.0.0.1", "[::1]:7601", "localhost:7601", "LOCALHOST", "Console.Example:443"]
        {
            assert!(known(host), "{host}");
        }
        for host in ["evil.example", "console.example.evil.example", "127.0.0.1.evil.example:7601", "", "a b"]
        {
            assert!(!known(host), "{host}");
        }
    }

    #[test]
    fn a_session_is_kept_where_nobody_listens() {
        let of = |origin: &str| Cookies::of(request(&[("origin", origin)]).headers());
        for (origin, expected) in [
            ("https://eu-1.example", Cookies::Encrypted),
            ("https://localhost:7601", Cookies::Encrypted),
            ("http://127.0.0.1:7601", Cookies::Local),
            ("http://localhost:1", Cookies::Local),
            ("http://[::1]:7601", Cookies::Local),
            ("http://10.0.0.1:7601", Cookies::Unsafe),
            ("http://localhost.evil.example", Cookies::Unsafe),
        ] {
            assert_eq!(of(origin), expected, "{origin}");
        }
        assert_eq!(Cookies::of(&HeaderMap::new()), Cookies::Encrypted, "no browser");
    }
}
