//! Colour for what somebody should see to. None where stdout is no terminal, or NO_COLOR is set.

use std::fmt::Display;
use std::sync::LazyLock;

use anstream::{AutoStream, ColorChoice};
use clap::builder::styling::AnsiColor;

static IS_ON: LazyLock<bool> = LazyLock::new(|| AutoStream::choice(&std::io::stdout()) != ColorChoice::Never);

/// How bad a state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tone {
    /// As it should be.
    Well,
    /// Passing, or not known.
    Unsettled,
    /// It needs somebody.
    Bad,
}

impl Tone {
    /// The text, which has its width already, in the colour of this tone.
    pub fn paint(self, text: impl Display) -> String {
        let colour = match self {
            Self::Unsettled if *IS_ON => AnsiColor::Yellow,
            Self::Bad if *IS_ON => AnsiColor::Red,
            _ => return text.to_string(),
        };
        let style = colour.on_default();
        format!("{style}{text}{style:#}")
    }
}
