//! The options that set or remove the filter of a group or queue.

use clap::Args;

/// Help text of `--filter`.
pub const FILTER_HELP: &str = "Deliver only the events that match this CEL expression, such as 'headers.type == \"refund\" && \
 value.amount > 100'";

#[derive(Debug, Args)]
pub struct FilterChangeArgs {
    #[arg(long, value_name = "EXPRESSION", value_parser = parse_filter,
        help = format!("{FILTER_HELP}. Events that were already skipped stay skipped"))]
    filter: Option<String>,
    /// Remove the filter, so that all further events are delivered.
    #[arg(long, conflicts_with = "filter")]
    remove_filter: bool,
}

impl FilterChangeArgs {
    /// Returns the filter to store, which is empty for a removal, or `None` to keep the current one.
    pub fn new_filter(&self) -> Option<&str> {
        self.filter.as_deref().or(self.remove_filter.then_some(""))
    }
}

/// Rejects an empty expression, which usually comes from an unset shell variable. The node checks the rest.
pub fn parse_filter(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() {
        return Err("expected an expression; to remove a filter, use `update --remove-filter`");
    }
    Ok(text.to_owned())
}
