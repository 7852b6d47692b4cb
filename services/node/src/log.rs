//! Sets up logging to stderr, as text or JSON.

use tracing_subscriber::EnvFilter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

use crate::config::{
    LogFormat, LogSection, check_log_filter, expand_renamed_log_targets, format_known_log_targets,
    unknown_log_targets,
};
use crate::recent_warnings::RecentWarningsLayer;

/// An error from initialising logging.
#[derive(Debug, thiserror::Error)]
pub enum LogInitError {
    #[error("log.level: {0}")]
    InvalidLevel(String),
    #[error("logging is already initialised: {0}")]
    AlreadyInitialised(String),
}

/// Initialises logging. Call this once per process.
///
/// # Errors
/// The level is invalid, or logging is already initialised.
pub fn init(log: &LogSection) -> Result<(), LogInitError> {
    check_log_filter(&log.level).map_err(LogInitError::InvalidLevel)?;
    // Limit these libraries to errors unless `log.level` names them. They log every failed heartbeat and every retry,
    // and the node already reports unreachable regions and buckets.
    let mut filter_directives = log.level.clone();
    for library in ["openraft", "object_store"] {
        if !log.level.contains(library) {
            filter_directives += &format!(",{library}=error");
        }
    }
    let unknown_log_targets = unknown_log_targets(&log.level);
    // Make sure that the warning about unknown targets is not filtered out.
    let filter_directives = if unknown_log_targets.is_empty() {
        filter_directives
    } else {
        format!("{filter_directives},{}=warn", module_path!())
    };
    let filter = EnvFilter::try_new(expand_renamed_log_targets(&filter_directives))
        .map_err(|error| LogInitError::InvalidLevel(error.to_string()))?;
    // Reporting a failed write to stderr would panic, for example if the log file is on a full disk.
    let builder = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(std::io::stderr);
    let result = match log.format {
        LogFormat::Text => {
            let is_terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
            builder.with_ansi(is_terminal).finish().with(RecentWarningsLayer).try_init()
        }
        LogFormat::Json => builder.json().flatten_event(true).finish().with(RecentWarningsLayer).try_init(),
    };
    result.map_err(|error| LogInitError::AlreadyInitialised(error.to_string()))?;
    for target in unknown_log_targets {
        tracing::warn!(
            "log.level contains the unknown log target {target:?}; known targets: {}",
            format_known_log_targets()
        );
    }
    Ok(())
}
