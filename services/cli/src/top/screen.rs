//! A terminal that is drawn over, and is as it was once this is dropped.

use std::io::{self, IsTerminal as _, Read as _, Write as _};

use meridian_terminal::exit::Failure;
use meridian_terminal::output;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetwinsize, tcsetattr,
};
use tokio::sync::watch;

use super::line::Line;

/// A second screen without a cursor, and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";
const TOP_LEFT: &str = "\x1b[H";
const CLEAR_LINE: &str = "\x1b[K";
const CLEAR_BELOW: &str = "\x1b[J";
/// Where a terminal does not say.
const SIZE: (usize, usize) = (80, 24);

/// See the module.
pub struct Screen {
    /// How the keyboard was; none: there is none.
    keyboard: Option<Termios>,
    quit: watch::Receiver<bool>,
}

/// How many columns the terminal has that stdout is.
pub fn width_of_stdout() -> Option<usize> {
    size().map(|(width, _)| width)
}

fn size() -> Option<(usize, usize)> {
    let size = tcgetwinsize(io::stdout()).ok()?;
    let (width, height) = (usize::from(size.ws_col), usize::from(size.ws_row));
    (width > 0 && height > 0).then_some((width, height))
}

impl Screen {
    /// Takes the terminal. Keys are heard as they are pressed, and not shown.
    pub fn open() -> Result<Self, Failure> {
        let (pressed, quit) = watch::channel(false);
        let keyboard = if io::stdin().is_terminal() { tcgetattr(io::stdin()).ok() } else { None };
        let screen = Self { keyboard, quit };
        if let Some(mut keyboard) = screen.keyboard.clone() {
            // Ctrl-C stays a signal. Ctrl-Z would leave the terminal as it is now.
            keyboard.local_modes -= LocalModes::ICANON | LocalModes::ECHO;
            keyboard.special_codes[SpecialCodeIndex::VSUSP] = 0;
            let failed = |error: io::Error| Failure::input(format!("cannot configure the terminal: {error}"));
            tcsetattr(io::stdin(), OptionalActions::Now, &keyboard).map_err(|error| failed(error.into()))?;
            // It ends with the process: nothing wakes it from its read.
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

    /// How many columns it has now.
    pub fn width(&self) -> usize {
        size().unwrap_or(SIZE).0
    }

    /// Shows a page, as much of it as there is room for.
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

    /// Waits until somebody presses q.
    pub async fn until_quit(&mut self) {
        if self.quit.wait_for(|quit| *quit).await.is_err() {
            // There is no keyboard.
            std::future::pending().await
        }
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        // A terminal that is gone needs nothing.
        let _ = output::text(LEAVE);
        if let Some(keyboard) = &self.keyboard {
            let _ = tcsetattr(io::stdin(), OptionalActions::Now, keyboard);
        }
    }
}
