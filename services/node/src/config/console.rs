//! The `[console]` section of `node.toml`, which configures the web console.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const MAX_ENVIRONMENT_NAME_CHARS: usize = 40;

/// `[console]`: the console for browsers, which the admin listener serves at `/`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct ConsoleSection {
    /// Environment name that the console displays for this cluster, such as `production`, so that users do not confuse
    /// clusters. Use the same value on all nodes.
    pub environment: String,
    /// Colour of the environment name, as `#rrggbb`.
    pub colour: String,
    /// Additional host names of the admin and schema registry listeners, such as `console.example.com`. When
    /// authentication is disabled, the node rejects requests for other host names.
    pub hosts: Vec<String>,
}

impl Default for ConsoleSection {
    fn default() -> Self {
        Self { environment: String::new(), colour: "#5b6470".to_owned(), hosts: Vec::new() }
    }
}

impl ConsoleSection {
    /// Returns the name of the first invalid `[console]` setting, and the reason.
    pub(super) fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        let Self { environment, colour, hosts } = self;
        if environment.chars().count() > MAX_ENVIRONMENT_NAME_CHARS
            || environment.chars().any(char::is_control)
        {
            return Some((
                "environment",
                format!("must be a single line of at most {MAX_ENVIRONMENT_NAME_CHARS} characters"),
            ));
        }
        let hex_digits = colour.strip_prefix('#').filter(|hex_digits| hex_digits.len() == 6);
        if !hex_digits.is_some_and(|hex_digits| hex_digits.bytes().all(|byte| byte.is_ascii_hexdigit())) {
            return Some(("colour", format!("invalid colour {colour:?}: expected #rrggbb, such as #b3261e")));
        }
        let is_host_name = |host: &String| {
            let is_host_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'-' | b'_');
            !host.is_empty() && host.bytes().all(is_host_byte)
        };
        let invalid_host = hosts.iter().find(|host| !is_host_name(host))?;
        Some(("hosts", format!("invalid host name {invalid_host:?}: omit the scheme (http://) and the port")))
    }
}
