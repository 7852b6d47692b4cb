//! The `[telemetry]` section of `node.toml`, and the OpenTelemetry environment variables that override it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use http::{HeaderName, HeaderValue, Uri};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::Span;

/// Displayed instead of a secret.
const HIDDEN: &str = "(hidden)";
/// Maximum size of the batches queued for inspection for sampled events. Further batches are not traced.
pub const TRACED_BYTES: usize = 16 << 20;
/// URL path for OTLP spans over HTTP.
const TRACES_PATH: &str = "/v1/traces";

/// `[telemetry]`: spans of sampled events, for a collector that speaks OTLP. OpenTelemetry's variables (`OTEL_…`) go before what is said here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct TelemetrySection {
    /// Whether this node exports spans for the events that producers have marked as sampled.
    pub traces: bool,
    /// Collector URL, as `http://host:port`, or `https://host:port` for TLS. With `http/protobuf`, `/v1/traces` is
    /// appended if the URL has no path.
    #[schemars(extend("x-default" = "`http://127.0.0.1:4317`, or port 4318 for `http/protobuf`"), example = "http://127.0.0.1:4317")]
    pub endpoint: Option<String>,
    /// OTLP transport protocol.
    pub protocol: OtlpProtocol,
    /// Headers to send with each export, such as `{ authorization = "Bearer …" }`. The values are never displayed.
    pub headers: BTreeMap<String, Secret>,
    /// Timeout for each export to the collector.
    pub timeout: Span,
    /// PEM file with the CA that signs the collector's certificate. Defaults to the system's trusted CAs.
    #[schemars(example = "tls/collector-ca.crt")]
    pub ca: Option<PathBuf>,
}

/// OTLP transport protocol.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum OtlpProtocol {
    /// gRPC.
    #[default]
    #[serde(rename = "grpc")]
    Grpc,
    /// Protobuf over HTTP.
    #[serde(rename = "http/protobuf")]
    Http,
}

/// Text that is in the file and nowhere else.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(HIDDEN)
    }
}

impl Default for TelemetrySection {
    fn default() -> Self {
        Self {
            traces: false,
            endpoint: None,
            protocol: OtlpProtocol::Grpc,
            headers: BTreeMap::new(),
            timeout: Span::millis(10_000),
            ca: None,
        }
    }
}

impl TelemetrySection {
    /// Returns a copy with the header values redacted, for display.
    pub(super) fn without_secrets(&self) -> Self {
        let headers = self.headers.keys().map(|name| (name.clone(), Secret(HIDDEN.to_owned())));
        Self { headers: headers.collect(), ..self.clone() }
    }

    /// Returns the first key with an invalid value, and the reason.
    pub(super) fn misfit(&self) -> Option<(&'static str, String)> {
        if let Err(why) = self.collector() {
            return Some(("endpoint", why));
        }
        let is_header = |(name, value): (&String, &Secret)| {
            HeaderName::try_from(name).is_ok() && HeaderValue::try_from(&value.0).is_ok()
        };
        if let Some((name, _)) = self.headers.iter().find(|(name, value)| !is_header((name, value))) {
            return Some(("headers", format!("header {name:?} has an invalid name or value")));
        }
        self.timeout.get().is_zero().then(|| ("timeout", "must be greater than 0".to_owned()))
    }

    /// The URL that spans are exported to.
    ///
    /// # Errors
    /// `endpoint` is invalid.
    pub fn collector(&self) -> Result<Uri, String> {
        let usual = match self.protocol {
            OtlpProtocol::Grpc => "http://127.0.0.1:4317",
            OtlpProtocol::Http => "http://127.0.0.1:4318",
        };
        let url = self.endpoint.as_deref().unwrap_or(usual);
        // Checked first, because the other errors quote the URL.
        if url.contains('?') || url.split('/').take(3).any(|part| part.contains('@')) {
            return Err(
                "must not contain credentials or a query string; put secrets in telemetry.headers".to_owned()
            );
        }
        let bad =
            |what: &str| format!("{url:?} {what}; expected http://host:port, or https://host:port for TLS");
        let uri: Uri = url.parse().map_err(|_| bad("is not a valid URL"))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(bad("does not start with http:// or https://"));
        }
        match (self.protocol, uri.path()) {
            (OtlpProtocol::Http, "" | "/") => format!("{}{TRACES_PATH}", url.trim_end_matches('/'))
                .parse()
                .map_err(|_| bad("is not a valid URL")),
            (OtlpProtocol::Http, _) | (OtlpProtocol::Grpc, "" | "/") => Ok(uri),
            (OtlpProtocol::Grpc, _) => Err(bad("has a path, which gRPC does not use")),
        }
    }

    /// Applies the `OTEL_…` environment variables, and returns a warning for each unusable one. The exporter reads the
    /// variables for headers and resource attributes itself.
    pub fn over(mut self, variable: impl Fn(&str) -> Option<String>) -> (Self, Vec<String>) {
        let mut useless = Vec::new();
        let set = |name: &str| {
            variable(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        // A trace-specific variable takes precedence over the generic one.
        let of_otlp = |what: &str| {
            let names = [format!("OTEL_EXPORTER_OTLP_TRACES_{what}"), format!("OTEL_EXPORTER_OTLP_{what}")];
            names.into_iter().find_map(|name| set(&name).map(|value| (name, value)))
        };
        match set("OTEL_TRACES_EXPORTER").as_deref() {
            None => {}
            Some("otlp") => self.traces = true,
            Some("none") => self.traces = false,
            Some(other) => useless.push(format!("OTEL_TRACES_EXPORTER={other}: expected otlp or none")),
        }
        if set("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            self.traces = false;
        }
        match of_otlp("PROTOCOL") {
            None => {}
            Some((_, value)) if value == "grpc" => self.protocol = OtlpProtocol::Grpc,
            Some((_, value)) if value == "http/protobuf" => self.protocol = OtlpProtocol::Http,
            Some((name, value)) => useless.push(format!("{name}={value}: expected grpc or http/protobuf")),
        }
        if let Some((name, value)) = of_otlp("ENDPOINT") {
            let is_for_all = name == "OTEL_EXPORTER_OTLP_ENDPOINT";
            let url = match self.protocol {
                OtlpProtocol::Http if is_for_all => format!("{}{TRACES_PATH}", value.trim_end_matches('/')),
                _ => value,
            };
            let changed = Self { endpoint: Some(url), ..self.clone() };
            match changed.collector() {
                Ok(_) => self = changed,
                Err(why) => {
                    // Do not fall back to another collector, which would receive spans and headers that were not meant
                    // for it.
                    self.traces = false;
                    useless.push(format!("{name}: {why}; no spans are sent"));
                }
            }
        }
        if let Some((name, value)) = of_otlp("TIMEOUT") {
            match value.parse() {
                Ok(millis @ 1..) => self.timeout = Span::millis(millis),
                _ => useless.push(format!("{name}={value}: expected a positive number of milliseconds")),
            }
        }
        if let Some((_, value)) = of_otlp("CERTIFICATE") {
            self.ca = Some(value.into());
        }
        (self, useless)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn over(section: TelemetrySection, variables: &[(&str, &str)]) -> (TelemetrySection, Vec<String>) {
        let variables: BTreeMap<&str, &str> = variables.iter().copied().collect();
        section.over(|name| variables.get(name).map(|value| (*value).to_owned()))
    }

    fn collector(section: &TelemetrySection) -> String {
        section.collector().unwrap().to_string()
    }

    #[test]
    fn it_is_off_unless_the_file_or_a_variable_says_otherwise() {
        let (off, on) =
            (TelemetrySection::default(), TelemetrySection { traces: true, ..Default::default() });
        let is_on = |section: &TelemetrySection, variables| over(section.clone(), variables).0.traces;
        assert!(!is_on(&off, &[]) && is_on(&on, &[]));
        assert!(!is_on(&off, &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:1")]), "it may be meant for others");
        assert!(is_on(&off, &[("OTEL_TRACES_EXPORTER", "otlp")]));
        assert!(!is_on(&on, &[("OTEL_TRACES_EXPORTER", "none")]));
        assert!(!is_on(&on, &[("OTEL_TRACES_EXPORTER", "otlp"), ("OTEL_SDK_DISABLED", "True")]));
    }

    #[test]
    fn the_more_exact_variable_wins_and_both_win_over_the_file() {
        let file = TelemetrySection { endpoint: Some("http://file:1".to_owned()), ..Default::default() };
        let all = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://all:4318/otlp/");
        let http = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
        assert_eq!(collector(&file), "http://file:1/");
        assert_eq!(collector(&over(file.clone(), &[http]).0), "http://file:1/v1/traces");
        assert_eq!(collector(&over(file.clone(), &[http, all]).0), "http://all:4318/otlp/v1/traces");
        let traces = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://traces/x");
        assert_eq!(collector(&over(file.clone(), &[http, all, traces]).0), "https://traces/x");
        let (changed, useless) = over(
            file,
            &[("OTEL_EXPORTER_OTLP_TIMEOUT", "250"), ("OTEL_EXPORTER_OTLP_CERTIFICATE", "ca.crt")],
        );
        assert_eq!((changed.timeout, changed.ca), (Span::millis(250), Some("ca.crt".into())));
        assert!(useless.is_empty());
        assert_eq!(
            collector(&over(TelemetrySection::default(), &[http]).0),
            "http://127.0.0.1:4318/v1/traces"
        );
    }

    #[test]
    fn a_variable_that_is_of_no_use_changes_nothing_and_is_told() {
        for (name, value) in [
            ("OTEL_TRACES_EXPORTER", "zipkin"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "10s"),
        ] {
            let (section, useless) = over(TelemetrySection::default(), &[(name, value)]);
            assert_eq!(section, TelemetrySection::default(), "{name}");
            assert!(useless.len() == 1 && useless[0].contains(name), "{useless:?}");
        }
    }

    #[test]
    fn no_other_collector_gets_what_one_was_meant_to_have() {
        let on = TelemetrySection { traces: true, ..Default::default() };
        let (section, useless) =
            over(on, &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://me:secret@collector:4317")]);
        assert!(!section.traces && useless[0].ends_with("no spans are sent"), "{useless:?}");
        assert!(!useless[0].contains("secret@"), "{useless:?}");
    }

    #[test]
    fn what_would_show_a_secret_or_reach_nobody_is_refused() {
        let with =
            |endpoint: &str| TelemetrySection { endpoint: Some(endpoint.to_owned()), ..Default::default() };
        for bad in
            ["", "c:4317", "ftp://c", "http://me:secret@c:1", "http://c:1/?key=secret", "http://c:1/path"]
        {
            let (key, why) = with(bad).misfit().expect(bad);
            assert!(key == "endpoint" && !why.contains("secret\""), "{bad}: {why}");
        }
        let headers = |name: &str, value: &str| TelemetrySection {
            headers: BTreeMap::from([(name.to_owned(), Secret(value.to_owned()))]),
            ..Default::default()
        };
        assert!(headers("x-key", "Bearer abc").misfit().is_none());
        for (name, value) in [("two words", "x"), ("x", "line\nline")] {
            assert_eq!(headers(name, value).misfit().map(|(key, _)| key), Some("headers"));
        }
        assert!(!format!("{:?}", headers("x-key", "abc")).contains("abc"));
    }
}
