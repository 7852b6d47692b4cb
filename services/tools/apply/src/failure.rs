//! Combines the errors of individual resources into one `CommandFailure`.

use std::fmt::Display;

use meridian_resources::Error;
use meridian_terminal::exit::{CommandExitCode, CommandFailure};
use meridian_terminal::human::{escape_multiline_text, format_count};

/// Number of problems that a command prints.
const MAX_PRINTED_PROBLEMS: usize = 20;

pub(crate) fn to_failure(error: Error) -> CommandFailure {
    match error {
        Error::Client(error) => error.into(),
        Error::InvalidSpec(message) | Error::TenantNotAllowed(message) => CommandFailure::bad_input(message),
        other => CommandFailure { exit_code: CommandExitCode::Rejected, message: other.to_string() },
    }
}

/// Problems that are reported together.
#[derive(Debug, Default)]
pub(crate) struct FailureList(Vec<(String, CommandFailure)>);

impl FailureList {
    /// Records a failure. `context` is a position in a file, or the name of an object.
    pub(crate) fn add(&mut self, context: impl Display, error: Error) {
        self.0.push((context.to_string(), to_failure(error)));
    }

    pub(crate) fn add_invalid(&mut self, context: impl Display, fault: impl Display) {
        self.add(context, Error::InvalidSpec(fault.to_string()));
    }

    /// Fails if any problem was recorded. The message lists the problems and ends with `consequence`. The exit code is
    /// that of the first problem.
    pub(crate) fn fail_if_any(self, consequence: &str) -> Result<(), CommandFailure> {
        let Some((_, first)) = self.0.first() else { return Ok(()) };
        // Detect a single cause, such as an outage or a missing API key, that fails every resource. Compare only first
        // lines, because a later line has the request ID.
        let is_one_cause =
            self.0.iter().all(|(_, failure)| failure.message.lines().next() == first.message.lines().next());
        let shown = if is_one_cause && first.exit_code != CommandExitCode::BadInput {
            1
        } else {
            MAX_PRINTED_PROBLEMS
        };
        let problems = self.0.iter().take(shown);
        let mut lines: Vec<String> =
            problems.map(|(context, failure)| format!("{context}: {}", failure.message)).collect();
        if self.0.len() > shown {
            lines.push(format!("and {} more", format_count((self.0.len() - shown) as u64)));
        }
        lines.push(consequence.to_owned());
        Err(CommandFailure { exit_code: first.exit_code, message: escape_multiline_text(&lines.join("\n")) })
    }
}
