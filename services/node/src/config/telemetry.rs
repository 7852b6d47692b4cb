//! The `[telemetry]` section of `node.toml`, and the OpenTelemetry environment variables that override it.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use http::{HeaderName, HeaderValue, Uri};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ConfigDuration;

/// Displayed instead of a secret.
const REDACTED_TEXT: &str = "(hidden)";
/// Maximum bytes of batches waiting to be scanned for sampled events. Batches that do not fit are not traced.
pub const MAX_TRACE_QUEUE_BYTES: usize = 16 << 20;
/// URL path for OTLP spans over HTTP.
const TRACES_URL_PATH: &str = "/v1/traces";

/// `[telemetry]`: exports spans of sampled events to an OTLP collector. The `OTEL_…` environment variables take precedence.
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
    pub timeout: ConfigDuration,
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

/// A secret value from the configuration file, which must not be shown anywhere else. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(REDACTED_TEXT)
    }
}

impl Default for TelemetrySection {
    fn default() -> Self {
        Self {
            traces: false,
            endpoint: None,
            protocol: OtlpProtocol::Grpc,
            headers: BTreeMap::new(),
            timeout: ConfigDuration::from_millis(10_000),
            ca: None,
        }
    }
}

impl TelemetrySection {
    /// Returns a copy with the header values redacted, for display.
    pub(super) fn without_secrets(&self) -> Self {
        let headers = self.headers.keys().map(|name| (name.clone(), Secret(REDACTED_TEXT.to_owned())));
        Self { headers: headers.collect(), ..self.clone() }
    }

    /// Returns the name of the first invalid `[telemetry]` setting, and the reason.
    pub(super) fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        if let Err(reason) = self.collector_url() {
            return Some(("endpoint", reason));
        }
        let is_valid_header = |(name, value): (&String, &Secret)| {
            HeaderName::try_from(name).is_ok() && HeaderValue::from_bytes(value.0.as_bytes()).is_ok()
        };
        if let Some((name, _)) = self.headers.iter().find(|(name, value)| !is_valid_header((name, value))) {
            return Some(("headers", format!("header {name:?} has an invalid name or value")));
        }
        self.timeout.get().is_zero().then(|| ("timeout", "must be greater than 0".to_owned()))
    }

    /// The URL that spans are exported to.
    ///
    /// # Errors
    /// `endpoint` is invalid.
    pub fn collector_url(&self) -> Result<Uri, String> {
        let default_url = match self.protocol {
            OtlpProtocol::Grpc => "http://127.0.0.1:4317",
            OtlpProtocol::Http => "http://127.0.0.1:4318",
        };
        let url = self.endpoint.as_deref().unwrap_or(default_url);
        // Check for credentials first, because the later errors would quote them in the URL.
        if url.contains('?') || url.split('/').take(3).any(|part| part.contains('@')) {
            return Err(
                "must not contain credentials or a query string; put secrets in telemetry.headers".to_owned()
            );
        }
        let format_error = |problem: &str| {
            format!("{url:?} {problem}; expected http://host:port, or https://host:port for TLS")
        };
        let uri: Uri = url.parse().map_err(|_| format_error("is not a valid URL"))?;
        if !matches!(uri.scheme_str(), Some("http" | "https")) {
            return Err(format_error("does not start with http:// or https://"));
        }
        match (self.protocol, uri.path()) {
            (OtlpProtocol::Http, "" | "/") => format!("{}{TRACES_URL_PATH}", url.trim_end_matches('/'))
                .parse()
                .map_err(|_| format_error("is not a valid URL")),
            (OtlpProtocol::Http, _) | (OtlpProtocol::Grpc, "" | "/") => Ok(uri),
            (OtlpProtocol::Grpc, _) => Err(format_error("has a path, which gRPC does not use")),
        }
    }

    /// Applies the `OTEL_…` environment variables, and returns a warning for each unusable one. The exporter reads the
    /// variables for headers and resource attributes itself.
    pub fn with_env_overrides(
        mut self,
        read_env_var: impl Fn(&str) -> Option<String>,
    ) -> (Self, Vec<String>) {
        let mut warnings = Vec::new();
        let read_non_empty_var = |name: &str| {
            read_env_var(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
        };
        // A trace-specific variable takes precedence over the generic one.
        let read_otlp_var = |suffix: &str| {
            let variable_names =
                [format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"), format!("OTEL_EXPORTER_OTLP_{suffix}")];
            variable_names.into_iter().find_map(|name| read_non_empty_var(&name).map(|value| (name, value)))
        };
        match read_non_empty_var("OTEL_TRACES_EXPORTER").as_deref() {
            None => {}
            Some("otlp") => self.traces = true,
            Some("none") => self.traces = false,
            Some(other) => warnings.push(format!("OTEL_TRACES_EXPORTER={other}: expected otlp or none")),
        }
        if read_non_empty_var("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            self.traces = false;
        }
        match read_otlp_var("PROTOCOL") {
            None => {}
            Some((_, value)) if value == "grpc" => self.protocol = OtlpProtocol::Grpc,
            Some((_, value)) if value == "http/protobuf" => self.protocol = OtlpProtocol::Http,
            Some((name, value)) => warnings.push(format!("{name}={value}: expected grpc or http/protobuf")),
        }
        if let Some((name, value)) = read_otlp_var("ENDPOINT") {
            let is_generic_variable = name == "OTEL_EXPORTER_OTLP_ENDPOINT";
            let url = match self.protocol {
                OtlpProtocol::Http if is_generic_variable => {
                    format!("{}{TRACES_URL_PATH}", value.trim_end_matches('/'))
                }
                _ => value,
            };
            let overridden_section = Self { endpoint: Some(url), ..self.clone() };
            match overridden_section.collector_url() {
                Ok(_) => self = overridden_section,
                Err(reason) => {
                    // The endpoint is invalid, so disable tracing. A fallback collector would receive spans and headers
                    // that were meant for another.
                    self.traces = false;
                    warnings.push(format!("{name}: {reason}; no spans are sent"));
                }
            }
        }
        if let Some((name, value)) = read_otlp_var("TIMEOUT") {
            match value.parse() {
                Ok(millis @ 1..) => self.timeout = ConfigDuration::from_millis(millis),
                _ => warnings.push(format!("{name}={value}: expected a positive number of milliseconds")),
            }
        }
        if let Some((_, value)) = read_otlp_var("CERTIFICATE") {
            self.ca = Some(value.into());
        }
        (self, warnings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_env_overrides(
        section: TelemetrySection,
        variables: &[(&str, &str)],
    ) -> (TelemetrySection, Vec<String>) {
        let variables: BTreeMap<&str, &str> = variables.iter().copied().collect();
        section.with_env_overrides(|name| variables.get(name).map(|value| (*value).to_owned()))
    }

    fn collector_url(section: &TelemetrySection) -> String {
        section.collector_url().unwrap().to_string()
    }

    #[test]
    fn tracing_is_off_by_default() {
        let (tracing_off, tracing_on) =
            (TelemetrySection::default(), TelemetrySection { traces: true, ..Default::default() });
        let is_tracing_on =
            |section: &TelemetrySection, variables| with_env_overrides(section.clone(), variables).0.traces;
        assert!(!is_tracing_on(&tracing_off, &[]) && is_tracing_on(&tracing_on, &[]));
        assert!(
            !is_tracing_on(&tracing_off, &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://c:1")]),
            "it may be meant for others"
        );
        assert!(is_tracing_on(&tracing_off, &[("OTEL_TRACES_EXPORTER", "otlp")]));
        assert!(!is_tracing_on(&tracing_on, &[("OTEL_TRACES_EXPORTER", "none")]));
        assert!(!is_tracing_on(
            &tracing_on,
            &[("OTEL_TRACES_EXPORTER", "otlp"), ("OTEL_SDK_DISABLED", "True")]
        ));
    }

    #[test]
    fn trace_variables_override_generic_variables_and_file() {
        let file_section =
            TelemetrySection { endpoint: Some("http://file:1".to_owned()), ..Default::default() };
        let generic_endpoint_var = ("OTEL_EXPORTER_OTLP_ENDPOINT", "http://all:4318/otlp/");
        let http_protocol_var = ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/protobuf");
        assert_eq!(collector_url(&file_section), "http://file:1/");
        assert_eq!(
            collector_url(&with_env_overrides(file_section.clone(), &[http_protocol_var]).0),
            "http://file:1/v1/traces"
        );
        assert_eq!(
            collector_url(
                &with_env_overrides(file_section.clone(), &[http_protocol_var, generic_endpoint_var]).0
            ),
            "http://all:4318/otlp/v1/traces"
        );
        let traces_endpoint_var = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "https://traces/x");
        assert_eq!(
            collector_url(
                &with_env_overrides(
                    file_section.clone(),
                    &[http_protocol_var, generic_endpoint_var, traces_endpoint_var]
                )
                .0
            ),
            "https://traces/x"
        );
        let (overridden_section, warnings) = with_env_overrides(
            file_section,
            &[("OTEL_EXPORTER_OTLP_TIMEOUT", "250"), ("OTEL_EXPORTER_OTLP_CERTIFICATE", "ca.crt")],
        );
        assert_eq!(
            (overridden_section.timeout, overridden_section.ca),
            (ConfigDuration::from_millis(250), Some("ca.crt".into()))
        );
        assert!(warnings.is_empty());
        assert_eq!(
            collector_url(&with_env_overrides(TelemetrySection::default(), &[http_protocol_var]).0),
            "http://127.0.0.1:4318/v1/traces"
        );
    }

    #[test]
    fn warns_about_and_ignores_invalid_variables() {
        for (name, value) in [
            ("OTEL_TRACES_EXPORTER", "zipkin"),
            ("OTEL_EXPORTER_OTLP_PROTOCOL", "http/json"),
            ("OTEL_EXPORTER_OTLP_ENDPOINT", "collector:4317"),
            ("OTEL_EXPORTER_OTLP_TRACES_TIMEOUT", "10s"),
        ] {
            let (section, warnings) = with_env_overrides(TelemetrySection::default(), &[(name, value)]);
            assert_eq!(section, TelemetrySection::default(), "{name}");
            assert!(warnings.len() == 1 && warnings[0].contains(name), "{warnings:?}");
        }
    }

    #[test]
    fn invalid_endpoint_variable_disables_tracing() {
        let section_with_tracing = TelemetrySection { traces: true, ..Default::default() };
        let (section, warnings) = with_env_overrides(
            section_with_tracing,
            &[("OTEL_EXPORTER_OTLP_ENDPOINT", "http://me:secret@collector:4317")],
        );
        assert!(!section.traces && warnings[0].ends_with("no spans are sent"), "{warnings:?}");
        assert!(!warnings[0].contains("secret@"), "{warnings:?}");
    }

    #[test]
    fn rejects_invalid_endpoints_and_headers() {
        let section_with_endpoint =
            |endpoint: &str| TelemetrySection { endpoint: Some(endpoint.to_owned()), ..Default::default() };
        for invalid_url in
            ["", "c:4317", "ftp://c", "http://me:secret@c:1", "http://c:1/?key=secret", "http://c:1/path"]
        {
            let (key, reason) = section_with_endpoint(invalid_url).find_invalid_setting().expect(invalid_url);
            assert!(key == "endpoint" && !reason.contains("secret\""), "{invalid_url}: {reason}");
        }
        let headers = |name: &str, value: &str| TelemetrySection {
            headers: BTreeMap::from([(name.to_owned(), Secret(value.to_owned()))]),
            ..Default::default()
        };
        assert!(headers("x-key", "Bearer zürich").find_invalid_setting().is_none());
        for (name, value) in [("two words", "x"), ("x", "line\nline")] {
            assert_eq!(headers(name, value).find_invalid_setting().map(|(key, _)| key), Some("headers"));
        }
        assert!(!format!("{:?}", headers("x-key", "abc")).contains("abc"));
    }
}
