//! The error type for loading `node.toml`.

use std::io;
use std::path::PathBuf;

/// An error from reading, parsing or validating a configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("{}: cannot read the configuration: {source}; pass the node's configuration file with --config", file.display())]
    Read { file: PathBuf, source: io::Error },
    /// The file has invalid TOML, an unknown or missing key, or a value of the wrong type.
    #[error("{}: {source}", file.display())]
    Parse { file: PathBuf, source: Box<toml::de::Error> },
    /// A value is out of range or conflicts with another setting.
    #[error("{}: {key}: {reason}", file.display())]
    Invalid {
        file: PathBuf,
        /// The path of the invalid setting, such as `cluster.nodes[1].peer`.
        key: String,
        /// The problem and how to fix it.
        reason: String,
    },
}
