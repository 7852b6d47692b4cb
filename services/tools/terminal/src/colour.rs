//! Highlights warnings and errors in colour. Disabled if stdout is not a terminal or `NO_COLOR` is set.

use std::fmt::Display;
use std::sync::LazyLock;

use anstream::{AutoStream, ColorChoice};
use clap::builder::styling::AnsiColor;

static COLOUR_ENABLED: LazyLock<bool> =
    LazyLock::new(|| AutoStream::choice(&std::io::stdout()) != ColorChoice::Never);

/// Severity of a piece of output, which selects its colour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// A healthy state, printed without colour.
    Normal,
    /// A transient or unknown state, printed in yellow.
    Warning,
    /// A state that needs attention, printed in red.
    Error,
}

impl Severity {
    /// Colours `text`. Pad the text first, because escape codes would count towards the width.
    pub fn paint(self, text: impl Display) -> String {
        let colour = match self {
            Self::Warning if *COLOUR_ENABLED => AnsiColor::Yellow,
            Self::Error if *COLOUR_ENABLED => AnsiColor::Red,
            _ => return text.to_string(),
        };
        let style = colour.on_default();
        format!("{style}{text}{style:#}")
    }
}
