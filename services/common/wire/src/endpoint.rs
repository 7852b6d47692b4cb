//! Validates the endpoint URLs in configuration files and requests.

/// Returns the host of an `http://host:port` or `https://host:port` URL.
///
/// # Errors
/// A message that states the problem and the expected form.
pub fn endpoint_host(url: &str) -> Result<String, String> {
    let invalid_url_message =
        |problem: &str| format!("{url:?} {problem}; expected http://host:port, or https://host:port for TLS");
    let uri: http::Uri = url.parse().map_err(|_| invalid_url_message("is not a valid URL"))?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return Err(invalid_url_message("does not start with http:// or https://"));
    }
    if uri.port_u16().is_none_or(|port| port == 0) {
        return Err(invalid_url_message("has no port"));
    }
    if uri.path_and_query().is_some_and(|p| p.as_str() != "/") {
        return Err(invalid_url_message("has extra text after the port"));
    }
    let host = uri.host().filter(|h| !h.is_empty()).ok_or_else(|| invalid_url_message("has no host"))?;
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(ipv6_host) if ipv6_host.parse::<std::net::Ipv6Addr>().is_err() => {
            Err(invalid_url_message("has an invalid IPv6 address in brackets"))
        }
        ipv6_host => Ok(ipv6_host.unwrap_or(host).to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_scheme_host_and_port() {
        for (valid_url, host) in [
            ("http://127.0.0.1:1", "127.0.0.1"),
            ("http://[::1]:7501", "::1"),
            ("http://eu-1.example:7501", "eu-1.example"),
            ("https://eu-1.example:7401", "eu-1.example"),
        ] {
            assert_eq!(endpoint_host(valid_url).as_deref(), Ok(host));
        }
        for (invalid_url, expected) in [
            ("http://[10.0.0.2:7401]:7501", "invalid IPv6 address"),
            ("", "is not a valid URL"),
            ("a b", "is not a valid URL"),
            ("127.0.0.1:7501", "does not start with http:// or https://"),
            ("ftp://h:1", "does not start with http:// or https://"),
            ("http://h", "has no port"),
            ("http://h:0", "has no port"),
            ("http://h:1/x", "after the port"),
        ] {
            let error = endpoint_host(invalid_url).unwrap_err();
            assert!(error.contains(expected), "{invalid_url:?}: {error}");
        }
    }
}
