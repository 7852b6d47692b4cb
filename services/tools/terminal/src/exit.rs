//! Exit codes, the CLI's error type, and process termination.

use std::io::Write as _;
use std::sync::OnceLock;

use meridian_sdk::{ConsumeError, GroupError, PublishError, Reason, SdkError, SettingsError};
use meridian_tls::TlsError;
use nix::sys::signal::{SigHandler, Signal, raise, signal};

/// The exit code table shown in `--help`.
pub const EXIT_CODES_HELP: &str = "\
Exit codes:
  0    success
  1    a check failed (verify: a mirror differs, lags or is unreachable; check, disk check, billing reconcile,
       invoice replay: a problem was found; schema check, schema register: the schema is incompatible;
       diff: the cluster differs from the files; search: some events could not be searched)
  2    usage error or invalid input (such as a file, line, name or limit)
  3    the server rejected the request
  4    no node responded in time
  130  interrupted by Ctrl-C
  143  terminated by SIGTERM";

/// The exit code table for server commands, for which a shutdown signal is not a failure.
pub const SERVER_EXIT_CODES_HELP: &str = "\
Exit codes:
  0    clean shutdown, including after Ctrl-C or SIGTERM
  2    usage error or invalid input (such as a setting, a directory or a port that is in use)
  3    fatal error
  4    a node crashed or did not become ready in time
  130  interrupted before it was ready, or stopped immediately by a second signal";

/// The process exit code of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandExitCode {
    /// The command succeeded.
    Ok = 0,
    /// A check or verification found a problem.
    CheckFailed = 1,
    /// Usage error or invalid input.
    BadInput = 2,
    /// The server rejected the request.
    Rejected = 3,
    /// No node responded in time.
    Unreachable = 4,
    /// Interrupted by Ctrl-C.
    Interrupted = 130,
    /// Terminated by SIGTERM.
    Terminated = 143,
}

/// The error of a failed command.
#[derive(Debug)]
pub struct CommandFailure {
    pub exit_code: CommandExitCode,
    /// The problem and how to fix it. Empty if everything has already been printed.
    pub message: String,
}

/// The result of running a command.
pub type CommandOutcome = Result<CommandExitCode, CommandFailure>;

impl CommandFailure {
    /// Creates a failure for a usage error or invalid input.
    pub fn bad_input(message: impl Into<String>) -> Self {
        Self { exit_code: CommandExitCode::BadInput, message: message.into() }
    }
}

/// Advice appended to authentication and TLS verification errors. Set before the first request.
static AUTH_ERROR_ADVICE: OnceLock<String> = OnceLock::new();

/// Sets the advice appended to errors caused by a missing API key, certificate or CA.
pub fn set_auth_error_advice(advice: String) {
    // Ignore later calls, because all clients of a command use the same credentials.
    let _ = AUTH_ERROR_ADVICE.set(advice);
}

impl From<SdkError> for CommandFailure {
    fn from(error: SdkError) -> Self {
        Self {
            exit_code: client_exit_code(&error),
            message: error_message(&error, Some(&error), AUTH_ERROR_ADVICE.get()),
        }
    }
}

impl From<PublishError> for CommandFailure {
    fn from(error: PublishError) -> Self {
        let client_error = if let PublishError::Client(error) = &error { Some(error) } else { None };
        Self {
            exit_code: publish_exit_code(&error),
            message: error_message(&error, client_error, AUTH_ERROR_ADVICE.get()),
        }
    }
}

/// Formats an error with its request ID, for lookup in the audit stream, and with `advice` if authentication failed.
fn error_message(
    error: &dyn std::error::Error,
    client_error: Option<&SdkError>,
    advice: Option<&String>,
) -> String {
    let (request_id, is_auth_failure) = match client_error {
        Some(SdkError::Refused(rejection)) => {
            (rejection.request_id(), rejection.reason == Reason::Unauthenticated)
        }
        Some(SdkError::Foreign { code, .. }) => (None, code.is_empty()),
        _ => (None, false),
    };
    let mut full_message = error.to_string();
    if let Some(request_id) = request_id {
        full_message += &format!("\nrequest id: {request_id}");
    }
    if let Some(advice) = advice.filter(|_| is_auth_failure) {
        full_message += &format!("\n{advice}");
    }
    full_message
}

impl From<ConsumeError> for CommandFailure {
    fn from(error: ConsumeError) -> Self {
        let exit_code = match &error {
            ConsumeError::Client(error) => client_exit_code(error),
            ConsumeError::OtherStream { .. } => CommandExitCode::BadInput,
            ConsumeError::Hole { .. } | ConsumeError::Damaged { .. } => CommandExitCode::CheckFailed,
            ConsumeError::Protocol(_) => CommandExitCode::Rejected,
        };
        let client_error = if let ConsumeError::Client(error) = &error { Some(error) } else { None };
        Self { exit_code, message: error_message(&error, client_error, AUTH_ERROR_ADVICE.get()) }
    }
}

impl From<TlsError> for CommandFailure {
    fn from(error: TlsError) -> Self {
        Self::bad_input(error.to_string())
    }
}

/// Rephrases settings errors to name command-line options instead of the fields of `Settings`.
impl From<SettingsError> for CommandFailure {
    fn from(error: SettingsError) -> Self {
        Self::bad_input(match error {
            SettingsError::Client(error) => return error.into(),
            SettingsError::NoCluster => {
                "no cluster specified: add --cluster DIR/cluster.json (and --region NAME) or --endpoint \
                 https://HOST:PORT, set MERIDIAN_CLUSTER or MERIDIAN_ENDPOINT, or create a context with \
                 `meridian context create`"
                    .to_owned()
            }
            SettingsError::NoRegion(names) => {
                format!("no region specified: add --region with one of: {names}")
            }
            SettingsError::RegionWithEndpoints => {
                "--region needs --cluster in this command, because an endpoint already determines the region; \
                 remove --region and use an endpoint of that region, or use --cluster"
                    .to_owned()
            }
            SettingsError::PlaintextEndpoint(url) => format!(
                "--tls-ca and --tls-cert require TLS, but {url} is a plaintext URL; use {}",
                url.replacen("http://", "https://", 1)
            ),
            SettingsError::ConflictingVariables(..) => {
                format!("{error}, or add --cluster, --endpoint or --context")
            }
            _ => error.to_string(),
        })
    }
}

impl From<GroupError> for CommandFailure {
    fn from(error: GroupError) -> Self {
        match error {
            GroupError::Client(error) => error.into(),
            GroupError::Consume(error) => error.into(),
            error => Self { exit_code: CommandExitCode::Rejected, message: error.to_string() },
        }
    }
}

/// Returns the exit code for an SDK error.
pub fn client_exit_code(error: &SdkError) -> CommandExitCode {
    match error {
        SdkError::NoEndpoints | SdkError::Endpoint { .. } | SdkError::Name(_) => CommandExitCode::BadInput,
        SdkError::Refused(error) if is_bad_input(error.reason) => CommandExitCode::BadInput,
        SdkError::Refused(_) | SdkError::Foreign { .. } | SdkError::Protocol(_) => CommandExitCode::Rejected,
        SdkError::Unreachable { .. } => CommandExitCode::Unreachable,
    }
}

/// Returns whether the server rejects this input regardless of its state. Such errors get the same exit code as local
/// validation errors.
fn is_bad_input(reason: Reason) -> bool {
    matches!(
        reason,
        Reason::InvalidArgument
            | Reason::BadName
            | Reason::BadPartitionCount
            | Reason::BadCursor
            | Reason::BadRateCard
    )
}

fn publish_exit_code(error: &PublishError) -> CommandExitCode {
    match error {
        PublishError::Client(error) => client_exit_code(error),
        PublishError::Event(_) | PublishError::NoSuchPartition { .. } => CommandExitCode::BadInput,
        PublishError::Abandoned { earlier, .. } => publish_exit_code(earlier),
        PublishError::Stalled { .. } => CommandExitCode::Unreachable,
        PublishError::ProducerExpired { .. }
        | PublishError::ProducerFenced { .. }
        | PublishError::OutOfSequence { .. }
        | PublishError::Refused { .. }
        | PublishError::Protocol(_)
        | PublishError::Closed => CommandExitCode::Rejected,
    }
}

/// Prints the error, if any, and exits the process.
pub fn exit_with_outcome(outcome: CommandOutcome) -> ! {
    let exit = match outcome {
        Ok(exit) => exit,
        Err(failure) => {
            if !failure.message.is_empty() {
                eprintln!("meridian: {}", failure.message);
            }
            failure.exit_code
        }
    };
    if exit == CommandExitCode::Terminated {
        exit_by_sigterm();
    }
    // Flush first, because `exit_immediately` would lose a buffered incomplete line.
    let _ = std::io::stdout().flush();
    exit_immediately(exit)
}

/// Exits without running exit handlers, because RocksDB's destructors abort if other threads still use the database.
#[allow(unsafe_code, reason = "the standard library has no exit without destructors")]
pub fn exit_immediately(exit: CommandExitCode) -> ! {
    // SAFETY: `_exit` takes only an integer and never returns, so no process state is used afterwards.
    unsafe { nix::libc::_exit(exit as i32) }
}

/// Terminates the process with an uncaught SIGTERM. Service managers treat termination by this signal differently from
/// an exit with an error code.
#[allow(unsafe_code, reason = "the standard library sets no signal handlers")]
pub fn exit_by_sigterm() {
    // SAFETY: this only restores the default handler.
    if unsafe { signal(Signal::SIGTERM, SigHandler::SigDfl) }.is_ok() {
        let _ = raise(Signal::SIGTERM);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use meridian_sdk::{ApiError, Reason, Stored};

    use super::*;

    #[test]
    fn maps_errors_to_exit_codes() {
        let rejection = SdkError::Refused(ApiError::new(Reason::StreamNotFound, "no stream of that name"));
        let unreachable_error =
            SdkError::Unreachable { endpoints: "a".into(), waited: Duration::ZERO, last: "b".into() };
        assert_eq!(CommandFailure::from(rejection.clone()).exit_code, CommandExitCode::Rejected);
        let limit_error = SdkError::Refused(ApiError::new(Reason::BadPartitionCount, "at most 1024"));
        assert_eq!(CommandFailure::from(limit_error).exit_code, CommandExitCode::BadInput);
        assert_eq!(CommandFailure::from(unreachable_error).exit_code, CommandExitCode::Unreachable);
        assert_eq!(CommandFailure::from(SdkError::NoEndpoints).exit_code, CommandExitCode::BadInput);
        assert_eq!(
            CommandFailure::from(PublishError::Client(rejection.clone())).exit_code,
            CommandExitCode::Rejected
        );
        let abandoned_error = PublishError::Abandoned {
            earlier: std::sync::Arc::new(PublishError::Stalled {
                waited: Duration::ZERO,
                events: 1,
                sent: 1,
                last: String::new(),
                stored: Stored::Unknown,
            }),
            stored: Stored::Unknown,
        };
        assert_eq!(CommandFailure::from(abandoned_error).exit_code, CommandExitCode::Unreachable);
    }

    #[test]
    fn includes_request_id_in_message() {
        let rejection = ApiError::new(Reason::PermissionDenied, "no").with("request_id", "7f");
        for failure in [
            CommandFailure::from(SdkError::Refused(rejection.clone())),
            CommandFailure::from(PublishError::Client(SdkError::Refused(rejection.clone()))),
            CommandFailure::from(ConsumeError::Client(SdkError::Refused(rejection))),
        ] {
            assert_eq!(failure.message, "PERMISSION_DENIED: no\nrequest id: 7f");
        }
    }

    #[test]
    fn adds_advice_to_authentication_errors() {
        let advice = "add --context prod".to_owned();
        let has_advice = |error: SdkError| {
            error_message(&error, Some(&error), Some(&advice)).ends_with(&format!("\n{advice}"))
        };
        let foreign_error =
            |code: &str| SdkError::Foreign { endpoints: "a".into(), code: code.into(), message: "b".into() };
        assert!(has_advice(SdkError::Refused(ApiError::new(Reason::Unauthenticated, "no"))));
        assert!(has_advice(foreign_error("")), "its CA is not trusted");
        assert!(!has_advice(SdkError::Refused(ApiError::new(Reason::PermissionDenied, "no"))));
        assert!(!has_advice(foreign_error("NotFound")));
    }

    #[test]
    fn server_help_lists_its_exit_codes() {
        for exit in [
            CommandExitCode::Ok,
            CommandExitCode::BadInput,
            CommandExitCode::Rejected,
            CommandExitCode::Unreachable,
            CommandExitCode::Interrupted,
        ] {
            assert!(SERVER_EXIT_CODES_HELP.contains(&format!("\n  {:<3}  ", exit as u8)), "{exit:?}");
        }
    }

    #[test]
    fn help_lists_every_exit_code() {
        for exit in [
            CommandExitCode::Ok,
            CommandExitCode::CheckFailed,
            CommandExitCode::BadInput,
            CommandExitCode::Rejected,
            CommandExitCode::Unreachable,
            CommandExitCode::Interrupted,
            CommandExitCode::Terminated,
        ] {
            assert!(EXIT_CODES_HELP.contains(&format!("\n  {:<3}  ", exit as u8)), "{exit:?}");
        }
    }

    #[test]
    fn settings_errors_name_the_options() {
        let message = |error: SettingsError| CommandFailure::from(error).message;
        assert!(message(SettingsError::PlaintextEndpoint("http://a:1".into())).ends_with("use https://a:1"));
        assert!(message(SettingsError::RegionWithEndpoints).starts_with("--region"));
        assert!(message(SettingsError::ConflictingVariables("A", "B")).ends_with("or --context"));
    }
}
