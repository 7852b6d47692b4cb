//! Handles Ctrl-C, and SIGTERM as sent by service managers.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::exit::{Exit, Failure, exit_by_sigterm, exit_immediately};

/// Time after a signal before a client command is forced to exit, since it may be blocked writing its output.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// Records the first signal. A second signal exits the process immediately.
#[derive(Clone)]
pub struct Signals {
    stop: CancellationToken,
    first: Arc<OnceLock<Exit>>,
}

impl Signals {
    /// Starts listening for signals, for a command that should exit promptly. The process is terminated
    /// `EXIT_GRACE_PERIOD` after the first signal.
    pub fn listen() -> Result<Self, Failure> {
        Self::new(CancellationToken::new(), Some(GRACE_PERIOD))
    }

    /// Starts listening for signals, for a command that shuts down slowly. The first signal cancels `stop`, and the
    /// shutdown has no deadline.
    pub fn cancel_on_signal(stop: CancellationToken) -> Result<Self, Failure> {
        Self::new(stop, None)
    }

    fn new(stop: CancellationToken, grace_period: Option<Duration>) -> Result<Self, Failure> {
        let listen_error =
            |error: std::io::Error| Failure::input(format!("cannot listen for signals: {error}"));
        let mut terminate = signal(SignalKind::terminate()).map_err(listen_error)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(listen_error)?;
        let signals = Self { stop, first: Arc::default() };
        let shared = signals.clone();
        tokio::spawn(async move {
            let mut next = async || {
                tokio::select! {
                    _ = terminate.recv() => Exit::Terminated,
                    _ = interrupt.recv() => Exit::Interrupted,
                }
            };
            let first = next().await;
            let _ = shared.first.set(first);
            shared.stop.cancel();
            if let Some(grace_period) = grace_period {
                let exit = timeout(grace_period, next()).await.unwrap_or(first);
                if exit == Exit::Terminated {
                    exit_by_sigterm();
                }
                exit_immediately(exit);
            }
            next().await;
            exit_immediately(Exit::Interrupted);
        });
        Ok(signals)
    }

    /// Returns the exit code for the first signal, if one has arrived.
    pub fn received(&self) -> Option<Exit> {
        self.first.get().copied()
    }

    /// Waits for a signal and returns its exit code.
    pub async fn wait(&self) -> Exit {
        self.stop.cancelled().await;
        self.received().unwrap_or(Exit::Interrupted)
    }
}
