//! A `host:port` address, as advertised to Kafka clients.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The text is not a valid `host:port` address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid address {0:?}: expected host:port, such as eu-1.example:9092")]
pub struct HostPortError(String);

/// A `host:port` address.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HostPort {
    /// A host name or an IP address.
    pub host: String,
    /// The TCP port, which is never 0.
    pub port: u16,
}

impl FromStr for HostPort {
    type Err = HostPortError;

    fn from_str(text: &str) -> Result<Self, HostPortError> {
        let try_parse = || {
            let (host, port) = text.rsplit_once(':')?;
            let port = port.parse::<u16>().ok().filter(|port| *port > 0)?;
            let host = match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                Some(ip) => ip.parse::<Ipv6Addr>().ok()?.to_string(),
                None => host.to_owned(),
            };
            let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_:".contains(c);
            let is_valid_host = !host.is_empty() && host.chars().all(is_host_char);
            (is_valid_host && host.contains(':') == text.starts_with('[')).then_some(Self { host, port })
        };
        try_parse().ok_or_else(|| HostPortError(text.to_owned()))
    }
}

impl fmt::Display for HostPort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl TryFrom<String> for HostPort {
    type Error = HostPortError;

    fn try_from(text: String) -> Result<Self, HostPortError> {
        text.parse()
    }
}

impl From<HostPort> for String {
    fn from(address: HostPort) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_and_formats_addresses() {
        for (text, host) in [
            ("eu-1.example:9092", "eu-1.example"),
            ("127.0.0.1:1", "127.0.0.1"),
            ("[::1]:9092", "::1"),
            ("kafka_0:65535", "kafka_0"),
        ] {
            let address: HostPort = text.parse().unwrap();
            assert_eq!((address.host.as_str(), address.to_string()), (host, text.to_owned()));
        }
        for invalid_address in [
            "",
            "eu-1",
            ":9092",
            "eu-1:0",
            "eu-1:65536",
            "http://eu-1:9092",
            "::1:9092",
            "[eu-1]:9092",
            "a b:1",
        ] {
            let error = invalid_address.parse::<HostPort>().unwrap_err().to_string();
            assert!(error.contains("expected host:port"), "{error}");
        }
    }
}
