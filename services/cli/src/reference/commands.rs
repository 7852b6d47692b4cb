//! Generates the command reference from the clap definitions.

use clap::{Arg, Command};
use meridian_connect::options::CONNECTION_HEADING;
use meridian_terminal::exit;

use super::{markdown_table, page_header};
use crate::help::command_groups;

const COMMANDS_PAGE_INTRO: &str = "\
This page lists every command and option; `meridian COMMAND --help` prints the same text. Commands write results to stdout, and
progress, warnings and errors to stderr.

A verb means the same in every command. `list` prints all objects, and `show` prints one. `create`, `update` and `delete` manage an object,
and `set` creates or changes a setting. `add` and `remove` change the cluster's nodes and regions. Spellings from earlier releases, such as
`get` and `describe` for `show`, also work.
";

/// A command that runs without a subcommand, and its full command path.
struct LeafCommand<'a> {
    path: String,
    command: &'a Command,
}

pub fn render_page(mut root: Command) -> String {
    root.build();
    let mut leaf_commands = Vec::new();
    let mut page = page_header("Commands", "`services/cli/src`") + COMMANDS_PAGE_INTRO;
    for (heading, commands) in command_groups(&root) {
        let group_start = leaf_commands.len();
        for command in commands {
            collect_leaf_commands(&format!("meridian {}", command.get_name()), command, &mut leaf_commands);
        }
        let rows = leaf_commands[group_start..].iter().map(|leaf| {
            [
                format!("[`{}`](#{})", leaf.path, leaf.path.replace(' ', "-")),
                command_description(leaf.command, false),
            ]
        });
        page += &format!("\n## {heading}\n\n{}", markdown_table(["command", "description"], rows));
    }
    page += &format!("\n## Exit codes\n\n```\n{}\n```\n", exit::EXIT_CODES_HELP);
    page += &format!("\n## {CONNECTION_HEADING}\n\n{}", options_table(connection_options(&leaf_commands)));
    for leaf in &leaf_commands {
        page += &render_command_section(leaf);
    }
    page
}

fn collect_leaf_commands<'a>(path: &str, command: &'a Command, leaves: &mut Vec<LeafCommand<'a>>) {
    let is_visible = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    let mut subcommands = command.get_subcommands().filter(is_visible).peekable();
    if subcommands.peek().is_none() || !command.is_subcommand_required_set() {
        leaves.push(LeafCommand { path: path.to_owned(), command });
    }
    for command in subcommands {
        collect_leaf_commands(&format!("{path} {}", command.get_name()), command, leaves);
    }
}

fn render_command_section(leaf: &LeafCommand<'_>) -> String {
    let usage = leaf.command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    let mut section =
        format!("\n## {}\n\n{}\n\n```\n{usage}\n```\n", leaf.path, command_description(leaf.command, true));
    for alias in leaf.command.get_visible_aliases() {
        section += &format!("\nAlias: `{alias}`\n");
    }
    let after_help = leaf
        .command
        .get_after_help()
        .map(ToString::to_string)
        .filter(|after_help| after_help != exit::EXIT_CODES_HELP);
    let after_help = after_help.map(|after_help| format!("\n```\n{after_help}\n```\n")).unwrap_or_default();
    let (connection_args, own_args): (Vec<&Arg>, Vec<&Arg>) =
        visible_args(leaf.command).partition(|arg| is_connection_option(arg));
    if !own_args.is_empty() {
        section += &format!("\n{}", options_table(own_args));
    }
    if !connection_args.is_empty() {
        let option_names: Vec<String> =
            connection_args.iter().map(|arg| format!("`{}`", arg_name(arg))).collect();
        let heading_anchor = CONNECTION_HEADING.to_lowercase().replace(' ', "-");
        section += &format!("\n[{CONNECTION_HEADING}](#{heading_anchor}): {}\n", option_names.join(", "));
    }
    section + &after_help
}

/// Returns the connection options of all commands, without duplicates.
fn connection_options<'a>(leaves: &[LeafCommand<'a>]) -> Vec<&'a Arg> {
    let mut options: Vec<&Arg> = Vec::new();
    for arg in
        leaves.iter().flat_map(|leaf| visible_args(leaf.command)).filter(|arg| is_connection_option(arg))
    {
        if !options.iter().any(|existing| existing.get_id() == arg.get_id()) {
            options.push(arg);
        }
    }
    options
}

fn is_connection_option(arg: &Arg) -> bool {
    arg.get_help_heading() == Some(CONNECTION_HEADING)
}

fn visible_args(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str()))
}

fn options_table<'a>(args: impl IntoIterator<Item = &'a Arg>) -> String {
    let to_table_row = |arg: &Arg| {
        let takes_value = arg.get_action().takes_values();
        let defaults = arg.get_default_values().iter().filter(|_| takes_value);
        let default = defaults.map(|value| format!("`{}`", value.to_string_lossy())).collect::<Vec<_>>();
        let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
        [option_syntax(arg), default.join(", "), help.map(|help| with_full_stop(&help)).unwrap_or_default()]
    };
    markdown_table(["option", "default", "description"], args.into_iter().map(to_table_row))
}

/// Formats an option's syntax, such as `-p`, `--partitions N`.
fn option_syntax(arg: &Arg) -> String {
    let value_names: Vec<&str> =
        arg.get_value_names().into_iter().flatten().map(|name| name.as_str()).collect();
    let value_placeholder =
        if arg.get_action().takes_values() { value_names.join(" ") } else { String::new() };
    if arg.is_positional() {
        return format!("`{value_placeholder}`");
    }
    let mut option_spellings: Vec<String> =
        arg.get_short().map(|short| format!("`-{short}`")).into_iter().collect();
    let long_names = arg.get_long_and_visible_aliases().unwrap_or_default();
    option_spellings.extend(
        long_names.iter().map(|long| format!("`{}`", format!("--{long} {value_placeholder}").trim_end())),
    );
    option_spellings.join(", ")
}

fn arg_name(arg: &Arg) -> String {
    arg.get_long().map_or_else(|| arg.get_id().to_string(), |long| format!("--{long}"))
}

fn command_description(command: &Command, use_long_help: bool) -> String {
    let short_about = command.get_about();
    let text = if use_long_help { command.get_long_about().or(short_about) } else { short_about };
    text.map(|text| with_full_stop(&text.to_string())).unwrap_or_default()
}

/// Restores the final full stop, which clap removes.
fn with_full_stop(text: &str) -> String {
    if text.is_empty() || text.ends_with(['.', '?']) { text.to_owned() } else { format!("{text}.") }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn every_command_and_option_has_help() {
        let mut root = Cli::command();
        root.build();
        let mut leaf_commands = Vec::new();
        collect_leaf_commands("meridian", &root, &mut leaf_commands);
        for LeafCommand { path, command } in leaf_commands {
            assert!(!command_description(command, false).is_empty(), "{path}");
            for arg in visible_args(command) {
                assert!(arg.get_help().is_some(), "{path} {}", arg.get_id());
            }
        }
    }
}
