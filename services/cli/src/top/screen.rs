//! Full-screen terminal output that restores the terminal on drop.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use meridian_terminal::exit::Failure;
use meridian_terminal::output;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::watch;

use super::line::Line;

/// Switches to the alternate screen and hides the cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const TOP_LEFT: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";
/// Width and height used if the terminal does not report its size.
const SIZE: (usize, usize) = (80, 24);

/// Owns the terminal's alternate screen and keyboard mode.
pub struct Screen {
    /// The original terminal settings. `None` if stdin is not a terminal.
    keyboard: Option<Termios>,
    quit: watch::Receiver<bool>,
}

/// Returns the terminal width, or `None` if stdout is not a terminal.
pub fn width_of_stdout() -> Option<usize> {
    size().map(|(width, _)| width)
}

fn size() -> Option<(usize, usize)> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    let (width, height) = (usize::from(size.ws_col), usize::from(size.ws_row));
    (width > 0 && height > 0).then_some((width, height))
}

impl Screen {
    /// Takes over the terminal. Key presses are read immediately and not echoed.
    pub fn open() -> Result<Self, Failure> {
        let (pressed, quit) = watch::channel(false);
        let keyboard = if io::stdin().is_terminal() { tcgetattr(io::stdin()).ok() } else { None };
        let screen = Self { keyboard, quit };
        if let Some(mut keyboard) = screen.keyboard.clone() {
            // Ctrl-C still sends a signal. Ctrl-Z is disabled, because suspending would leave the terminal in this
            // mode.
            keyboard.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            keyboard.special_codes[SpecialCodeIndex::VSUSP] = 0;
            let failed = |error: io::Error| Failure::input(format!("cannot configure the terminal: {error}"));
            tcsetattr(io::stdin(), OptionalActions::Now, &keyboard).map_err(|error| failed(error.into()))?;
            // The read cannot be interrupted, so this thread ends with the process.
            std::thread::spawn(move || {
                let mut keys = io::stdin().lock().bytes().map_while(Result::ok);
                if keys.any(|key| b"qQ".contains(&key)) {
                    pressed.send_replace(true);
                }
            });
        }
        output::text(ENTER)?;
        Ok(screen)
    }

    /// Returns the current terminal width.
    pub fn width(&self) -> usize {
        size().unwrap_or(SIZE).0
    }

    /// Draws as many lines as fit on the screen.
    pub fn draw(&self, lines: &[Line]) -> Result<(), Failure> {
        let (width, height) = size().unwrap_or(SIZE);
        let mut text = TOP_LEFT.to_owned();
        let (shown, hidden) = match lines.len() {
            all if all > height => (height - 1, all + 1 - height),
            all => (all, 0),
        };
        for (at, line) in lines[..shown].iter().enumerate() {
            text += if at == 0 { "" } else { "\r\n" };
            text += &line.painted(width);
            text += CLEAR_LINE;
        }
        if hidden > 0 {
            text += &format!("\r\n… {hidden} more lines; enlarge the window to see them{CLEAR_LINE}");
        }
        text += CLEAR_BELOW;
        output::text(&text)?;
        io::stdout().flush().map_err(output::failed)
    }

    /// Waits until the user presses `q`.
    pub async fn until_quit(&mut self) {
        if self.quit.wait_for(|quit| *quit).await.is_err() {
            // Without a keyboard, wait forever.
            std::future::pending().await
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // Ignore errors, since the terminal may be gone.
        let _ = output::text(LEAVE);
        if let Some(keyboard) = &self.keyboard {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, keyboard);
        }
    }
}
