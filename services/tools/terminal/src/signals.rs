//! Handles Ctrl-C, and SIGTERM as sent by service managers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::exit::{CommandExitCode, CommandFailure, exit_by_sigterm, exit_immediately};

/// Time after a signal before a client command is forced to exit, since it may be blocked writing its output.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Records the first termination signal that the process receives. A second signal exits the process immediately.
#[derive(Clone)]
pub struct TerminationSignals {
    stop_token: CancellationToken,
    first_signal_exit_code: Arc<OnceLock<CommandExitCode>>,
}

impl TerminationSignals {
    /// Starts listening for signals, for a command that should exit promptly. The process is terminated
    /// `EXIT_GRACE_PERIOD` after the first signal.
    pub fn listen() -> Result<Self, CommandFailure> {
        Self::new(CancellationToken::new(), Some(EXIT_GRACE_PERIOD))
    }

    /// Starts listening for SIGTERM and SIGINT. The first signal cancels `stop`. The shutdown then has no deadline,
    /// which suits a command that is slow to stop.
    pub fn cancel_on_signal(stop: CancellationToken) -> Result<Self, CommandFailure> {
        Self::new(stop, None)
    }

    fn new(stop_token: CancellationToken, grace_period: Option<Duration>) -> Result<Self, CommandFailure> {
        let to_listen_failure =
            |error: std::io::Error| CommandFailure::bad_input(format!("cannot listen for signals: {error}"));
        let mut sigterm = signal(SignalKind::terminate()).map_err(to_listen_failure)?;
        let mut sigint = signal(SignalKind::interrupt()).map_err(to_listen_failure)?;
        let signals = Self { stop_token, first_signal_exit_code: Arc::default() };
        let task_signals = signals.clone();
        tokio::spawn(async move {
            let mut next_signal = async || {
                tokio::select! {
                    _ = sigterm.recv() => CommandExitCode::Terminated,
                    _ = sigint.recv() => CommandExitCode::Interrupted,
                }
            };
            let first_signal_exit_code = next_signal().await;
            let _ = task_signals.first_signal_exit_code.set(first_signal_exit_code);
            task_signals.stop_token.cancel();
            if let Some(grace_period) = grace_period {
                let exit_code = timeout(grace_period, next_signal()).await.unwrap_or(first_signal_exit_code);
                if exit_code == CommandExitCode::Terminated {
                    exit_by_sigterm();
                }
                exit_immediately(exit_code);
            }
            next_signal().await;
            exit_immediately(CommandExitCode::Interrupted);
        });
        Ok(signals)
    }

    /// Returns the exit code for the first signal, if one has arrived.
    pub fn received_exit_code(&self) -> Option<CommandExitCode> {
        self.first_signal_exit_code.get().copied()
    }

    /// Waits for a signal, and returns the process exit code that corresponds to the signal.
    pub async fn wait(&self) -> CommandExitCode {
        self.stop_token.cancelled().await;
        self.received_exit_code().unwrap_or(CommandExitCode::Interrupted)
    }
}
