//! Full-screen terminal output that restores the terminal on drop.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use meridian_terminal::exit::CommandFailure;
use meridian_terminal::output;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::watch;

use super::line::StyledLine;

/// Switches to the alternate screen and hides the cursor.
const ENTER_ALT_SCREEN: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE_ALT_SCREEN: &str = "\x1b[?25h\x1b[?1049l";
const MOVE_CURSOR_TO_TOP_LEFT: &str = "\x1b[H";
const CLEAR_TO_END_OF_LINE: &str = "\x1b[K";
const CLEAR_SCREEN_BELOW_CURSOR: &str = "\x1b[J";
/// Width and height used if the terminal does not report its size.
const DEFAULT_TERMINAL_SIZE: (usize, usize) = (80, 24);

/// Owns the terminal's alternate screen and keyboard mode.
pub struct TerminalScreen {
    /// The original terminal settings. `None` if stdin is not a terminal.
    saved_termios: Option<Termios>,
    quit_rx: watch::Receiver<bool>,
}

/// Returns the terminal width, or `None` if stdout is not a terminal.
pub fn stdout_width() -> Option<usize> {
    terminal_size().map(|(width, _)| width)
}

fn terminal_size() -> Option<(usize, usize)> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    let (width, height) = (usize::from(size.ws_col), usize::from(size.ws_row));
    (width > 0 && height > 0).then_some((width, height))
}

impl TerminalScreen {
    /// Takes over the terminal. Key presses are read immediately and not echoed.
    pub fn open() -> Result<Self, CommandFailure> {
        let (quit_tx, quit_rx) = watch::channel(false);
        let termios = if io::stdin().is_terminal() { tcgetattr(io::stdin()).ok() } else { None };
        let screen = Self { saved_termios: termios, quit_rx };
        if let Some(mut termios) = screen.saved_termios.clone() {
            // Read key presses immediately and without echo. Disable Ctrl-Z, because suspending would leave the
            // terminal in this mode. Ctrl-C still works.
            termios.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            termios.special_codes[SpecialCodeIndex::VSUSP] = 0;
            let to_terminal_failure = |error: io::Error| {
                CommandFailure::bad_input(format!("cannot configure the terminal: {error}"))
            };
            tcsetattr(io::stdin(), OptionalActions::Now, &termios)
                .map_err(|error| to_terminal_failure(error.into()))?;
            // The thread is never joined, because a read from stdin cannot be interrupted.
            std::thread::spawn(move || {
                let mut keys = io::stdin().lock().bytes().map_while(Result::ok);
                if keys.any(|key| b"qQ".contains(&key)) {
                    quit_tx.send_replace(true);
                }
            });
        }
        output::print_text(ENTER_ALT_SCREEN)?;
        Ok(screen)
    }

    /// Returns the current terminal width.
    pub fn width(&self) -> usize {
        terminal_size().unwrap_or(DEFAULT_TERMINAL_SIZE).0
    }

    /// Draws as many lines as fit on the screen.
    pub fn draw(&self, lines: &[StyledLine]) -> Result<(), CommandFailure> {
        let (width, height) = terminal_size().unwrap_or(DEFAULT_TERMINAL_SIZE);
        let mut frame_text = MOVE_CURSOR_TO_TOP_LEFT.to_owned();
        let (visible_lines, hidden_lines) = match lines.len() {
            count if count > height => (height - 1, count + 1 - height),
            count => (count, 0),
        };
        for (index, line) in lines[..visible_lines].iter().enumerate() {
            frame_text += if index == 0 { "" } else { "\r\n" };
            frame_text += &line.render(width);
            frame_text += CLEAR_TO_END_OF_LINE;
        }
        if hidden_lines > 0 {
            frame_text += &format!(
                "\r\n… {hidden_lines} more lines; enlarge the window to see them{CLEAR_TO_END_OF_LINE}"
            );
        }
        frame_text += CLEAR_SCREEN_BELOW_CURSOR;
        output::print_text(&frame_text)?;
        io::stdout().flush().map_err(output::output_write_failure)
    }

    /// Waits until the user presses `q`.
    pub async fn wait_for_quit(&mut self) {
        if self.quit_rx.wait_for(|quit| *quit).await.is_err() {
            // The sender is gone because stdin is closed or not a terminal, so `q` can never arrive.
            std::future::pending().await
        }
    }
}

impl Drop for TerminalScreen {
    fn drop(&mut self) {
        // Ignore errors, since the terminal may be gone.
        let _ = output::print_text(LEAVE_ALT_SCREEN);
        if let Some(termios) = &self.saved_termios {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, termios);
        }
    }
}
