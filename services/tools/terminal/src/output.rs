//! Standard output. A reader that went away (`| head`) ends a command quietly.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::exit::{Exit, Failure};
use crate::human;

/// Prints a line.
pub fn line(text: impl fmt::Display) -> Result<(), Failure> {
    writeln!(io::stdout().lock(), "{text}").map_err(failed)
}

/// Prints text that has its own line ends.
pub fn text(text: &str) -> Result<(), Failure> {
    io::stdout().lock().write_all(text.as_bytes()).map_err(failed)
}

/// Prints a file that has others' text: as it is, but a terminal gets no control characters.
pub fn file(bytes: &[u8]) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return text(&human::plain_lines(&String::from_utf8_lossy(bytes)));
    }
    io::stdout().lock().write_all(bytes).map_err(failed)
}

/// Lines for people that are printed together, or put elsewhere.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Adds a line.
    pub fn line(&mut self, text: impl fmt::Display) {
        // Writing to a string does not fail.
        let _ = fmt::Write::write_fmt(&mut self.0, format_args!("{text}\n"));
    }

    /// All lines, each with its end.
    pub fn text(&self) -> &str {
        &self.0
    }
}

/// Prints a value as one line of JSON.
pub fn json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value).map_err(|error| Failure::input(error.to_string()))?;
    line(text)
}

/// Waits until nobody reads standard output any more: who has nothing to print would not notice.
pub async fn reader_gone() {
    let (gone, told) = tokio::sync::oneshot::channel();
    // A thread of its own, which ends with the process: this wait cannot be cancelled.
    std::thread::spawn(move || {
        let stdout = io::stdout();
        // Errors and the other end's going are told unasked.
        let mut watched = [PollFd::new(&stdout, PollFlags::empty())];
        while poll(&mut watched, None) == Err(Errno::INTR) {}
        if !watched[0].revents().is_empty() {
            let _ = gone.send(());
        }
    });
    if told.await.is_err() {
        std::future::pending().await
    }
}

/// What a failed write to stdout means.
pub fn failed(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure { exit: Exit::Ok, message: String::new() };
    }
    Failure::input(format!("cannot write to stdout: {error}"))
}
