//! Writes to standard output. If the reader closes the pipe, as in `| head`, the command exits quietly.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::exit::{Exit, Failure};
use crate::human;

/// Prints a line.
pub fn print_line(text: impl fmt::Display) -> Result<(), Failure> {
    writeln!(io::stdout().lock(), "{text}").map_err(write_failure)
}

/// Prints text without adding a newline.
pub fn print_text(text: &str) -> Result<(), Failure> {
    io::stdout().lock().write_all(text.as_bytes()).map_err(write_failure)
}

/// Prints untrusted file contents unchanged, or with control characters escaped if stdout is a terminal.
pub fn file(bytes: &[u8]) -> Result<(), Failure> {
    if io::stdout().is_terminal() {
        return print_text(&human::escape_lines(&String::from_utf8_lossy(bytes)));
    }
    io::stdout().lock().write_all(bytes).map_err(write_failure)
}

/// A buffer of text lines that are printed or saved together.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Appends a line.
    pub fn print_line(&mut self, text: impl fmt::Display) {
        // Writing to a `String` cannot fail.
        let _ = fmt::Write::write_fmt(&mut self.0, format_args!("{text}\n"));
    }

    /// Returns all lines, each ending in a newline.
    pub fn print_text(&self) -> &str {
        &self.0
    }
}

/// Prints a value as one line of JSON.
pub fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    let text = serde_json::to_string(value).map_err(|error| Failure::bad_input(error.to_string()))?;
    print_line(text)
}

/// Completes when the process reading stdout closes the pipe. Without this, a command that has nothing to print would
/// not notice.
pub async fn stdout_closed() {
    let (closed_tx, closed_rx) = tokio::sync::oneshot::channel();
    // `poll` cannot be cancelled, so it runs on a detached thread that ends with the process.
    std::thread::spawn(move || {
        let stdout = io::stdout();
        // Errors and hang-ups are reported even with an empty event mask.
        let mut fds = [PollFd::new(&stdout, PollFlags::empty())];
        while poll(&mut fds, None) == Err(Errno::INTR) {}
        if !fds[0].revents().is_empty() {
            let _ = closed_tx.send(());
        }
    });
    if closed_rx.await.is_err() {
        std::future::pending().await
    }
}

/// Converts a stdout write error to a `Failure`. A broken pipe counts as success.
pub fn write_failure(error: io::Error) -> Failure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return Failure { exit_code: Exit::Ok, message: String::new() };
    }
    Failure::bad_input(format!("cannot write to stdout: {error}"))
}
