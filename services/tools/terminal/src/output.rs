//! Writes to standard output. If the reader closes the pipe, as in `| head`, the command exits quietly.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;

use crate::exit::{CommandExitCode, CommandFailure};
use crate::human;

/// Prints a line.
pub fn print_line(text: impl fmt::Display) -> Result<(), CommandFailure> {
    writeln!(io::stdout().lock(), "{text}").map_err(output_write_failure)
}

/// Prints text without adding a newline.
pub fn print_text(text: &str) -> Result<(), CommandFailure> {
    io::stdout().lock().write_all(text.as_bytes()).map_err(output_write_failure)
}

/// Prints untrusted file contents unchanged, or with control characters escaped if stdout is a terminal.
pub fn write_bytes_to_stdout(bytes: &[u8]) -> Result<(), CommandFailure> {
    if io::stdout().is_terminal() {
        return print_text(&human::escape_multiline_text(&String::from_utf8_lossy(bytes)));
    }
    io::stdout().lock().write_all(bytes).map_err(output_write_failure)
}

/// A buffer of text lines that are printed or saved together.
#[derive(Debug, Default)]
pub struct TextPage(String);

impl TextPage {
    /// Appends a line.
    pub fn append_line(&mut self, text: impl fmt::Display) {
        // Writing to a `String` cannot fail.
        let _ = fmt::Write::write_fmt(&mut self.0, format_args!("{text}\n"));
    }

    /// Returns all lines, each ending in a newline.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Prints a value as one line of JSON.
pub fn print_json(value: &impl serde::Serialize) -> Result<(), CommandFailure> {
    let text = serde_json::to_string(value).map_err(|error| CommandFailure::bad_input(error.to_string()))?;
    print_line(text)
}

/// Completes when the process reading stdout closes the pipe. Without this, a command that has nothing to print would
/// not notice.
pub async fn wait_for_stdout_close() {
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

/// Converts a stdout write error to a `CommandFailure`. A broken pipe counts as success.
pub fn output_write_failure(error: io::Error) -> CommandFailure {
    if error.kind() == io::ErrorKind::BrokenPipe {
        return CommandFailure { exit_code: CommandExitCode::Ok, message: String::new() };
    }
    CommandFailure::bad_input(format!("cannot write to stdout: {error}"))
}
