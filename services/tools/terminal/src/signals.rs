//! Being told to end: by Ctrl-C, or by SIGTERM as service managers do it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::exit::{Exit, Failure, end_at_once, end_terminated};

/// For how long a client command may go on after a signal: whoever reads its output may have stopped.
const PATIENCE: Duration = Duration::from_secs(5);

/// The first signal that came; a second one ends the process at once.
#[derive(Clone)]
pub struct Signals {
    stop: CancellationToken,
    first: Arc<OnceLock<Exit>>,
}

impl Signals {
    /// Listens from now on, for a command that ends within moments.
    pub fn listen() -> Result<Self, Failure> {
        Self::new(CancellationToken::new(), Some(PATIENCE))
    }

    /// The same for one that takes its time: cancels this with the first signal.
    pub fn stopping(stop: CancellationToken) -> Result<Self, Failure> {
        Self::new(stop, None)
    }

    fn new(stop: CancellationToken, patience: Option<Duration>) -> Result<Self, Failure> {
        let failed = |error: std::io::Error| Failure::input(format!("cannot listen for signals: {error}"));
        let mut terminate = signal(SignalKind::terminate()).map_err(failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(failed)?;
        let signals = Self { stop, first: Arc::default() };
        let heard = signals.clone();
        tokio::spawn(async move {
            let mut next = async || {
                tokio::select! {
                    _ = terminate.recv() => Exit::Terminated,
                    _ = interrupt.recv() => Exit::Interrupted,
                }
            };
            let first = next().await;
            let _ = heard.first.set(first);
            heard.stop.cancel();
            if let Some(patience) = patience {
                let exit = timeout(patience, next()).await.unwrap_or(first);
                if exit == Exit::Terminated {
                    end_terminated();
                }
                end_at_once(exit);
            }
            next().await;
            end_at_once(Exit::Interrupted);
        });
        Ok(signals)
    }

    /// How the command is to end, if a signal has come.
    pub fn came(&self) -> Option<Exit> {
        self.first.get().copied()
    }

    /// Waits for a signal.
    pub async fn wait(&self) -> Exit {
        self.stop.cancelled().await;
        self.came().unwrap_or(Exit::Interrupted)
    }
}
