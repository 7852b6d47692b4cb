//! Generates the command reference from the clap definitions.

use clap::{Arg, Command};
use meridian_connect::options::WHOM;
use meridian_terminal::exit;

use super::{head, table};

const ABOUT: &str = "\
This page lists every command and option; `meridian COMMAND --help` prints the same text. Commands write results to stdout, and
progress, warnings and errors to stderr.
";

/// A command without subcommands, and its full command path.
struct Leaf<'a> {
    path: String,
    command: &'a Command,
}

pub fn page(mut root: Command) -> String {
    root.build();
    let mut leaves = Vec::new();
    find("meridian", &root, &mut leaves);

    let mut page = head("Commands", "`services/cli/src`") + ABOUT + "\n";
    page += &table(
        ["command", "description"],
        leaves.iter().map(|leaf| {
            [format!("[`{}`](#{})", leaf.path, leaf.path.replace(' ', "-")), about(leaf.command, false)]
        }),
    );
    page += &format!("\n```\n{}\n```\n", exit::TABLE);
    page += &format!("\n## {WHOM}\n\n{}", options(target_options(&leaves)));
    for leaf in &leaves {
        page += &section(leaf);
    }
    page
}

fn find<'a>(path: &str, command: &'a Command, leaves: &mut Vec<Leaf<'a>>) {
    let is_shown = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
    let mut shown = command.get_subcommands().filter(is_shown).peekable();
    if shown.peek().is_none() {
        leaves.push(Leaf { path: path.to_owned(), command });
    }
    for command in shown {
        find(&format!("{path} {}", command.get_name()), command, leaves);
    }
}

fn section(leaf: &Leaf<'_>) -> String {
    let usage = leaf.command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage: ");
    let mut text = format!("\n## {}\n\n{}\n\n```\n{usage}\n```\n", leaf.path, about(leaf.command, true));
    // The common exit code table appears once at the top of the page, so it is filtered out below.
    for alias in leaf.command.get_visible_aliases() {
        text += &format!("\nAlias: `{alias}`\n");
    }
    let more = leaf.command.get_after_help().map(ToString::to_string).filter(|more| more != exit::TABLE);
    let more = more.map(|more| format!("\n```\n{more}\n```\n")).unwrap_or_default();
    let (whom, own): (Vec<&Arg>, Vec<&Arg>) = shown(leaf.command).partition(|arg| is_target(arg));
    if !own.is_empty() {
        text += &format!("\n{}", options(own));
    }
    if !whom.is_empty() {
        let names: Vec<String> = whom.iter().map(|arg| format!("`{}`", name(arg))).collect();
        let link = WHOM.to_lowercase().replace(' ', "-");
        text += &format!("\n[{WHOM}](#{link}): {}\n", names.join(", "));
    }
    text + &more
}

/// Returns the connection options of all commands, without duplicates.
fn target_options<'a>(leaves: &[Leaf<'a>]) -> Vec<&'a Arg> {
    let mut found: Vec<&Arg> = Vec::new();
    for arg in leaves.iter().flat_map(|leaf| shown(leaf.command)).filter(|arg| is_target(arg)) {
        if !found.iter().any(|known| known.get_id() == arg.get_id()) {
            found.push(arg);
        }
    }
    found
}

fn is_target(arg: &Arg) -> bool {
    arg.get_help_heading() == Some(WHOM)
}

fn shown(command: &Command) -> impl Iterator<Item = &Arg> {
    command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set() && !["help", "version"].contains(&arg.get_id().as_str()))
}

fn options<'a>(args: impl IntoIterator<Item = &'a Arg>) -> String {
    let row = |arg: &Arg| {
        let takes_value = arg.get_action().takes_values();
        let defaults = arg.get_default_values().iter().filter(|_| takes_value);
        let default = defaults.map(|value| format!("`{}`", value.to_string_lossy())).collect::<Vec<_>>();
        let help = arg.get_long_help().or(arg.get_help()).map(ToString::to_string);
        [written(arg), default.join(", "), help.map(|help| sentence(&help)).unwrap_or_default()]
    };
    table(["option", "default", "description"], args.into_iter().map(row))
}

/// Formats an option's syntax, such as `-p`, `--partitions N`.
fn written(arg: &Arg) -> String {
    let values: Vec<&str> = arg.get_value_names().into_iter().flatten().map(|name| name.as_str()).collect();
    let value = if arg.get_action().takes_values() { values.join(" ") } else { String::new() };
    if arg.is_positional() {
        return format!("`{value}`");
    }
    let mut forms: Vec<String> = arg.get_short().map(|short| format!("`-{short}`")).into_iter().collect();
    let longs = arg.get_long_and_visible_aliases().unwrap_or_default();
    forms.extend(longs.iter().map(|long| format!("`{}`", format!("--{long} {value}").trim_end())));
    forms.join(", ")
}

fn name(arg: &Arg) -> String {
    arg.get_long().map_or_else(|| arg.get_id().to_string(), |long| format!("--{long}"))
}

fn about(command: &Command, long: bool) -> String {
    let short = command.get_about();
    let text = if long { command.get_long_about().or(short) } else { short };
    text.map(|text| sentence(&text.to_string())).unwrap_or_default()
}

/// Restores the final full stop, which clap removes.
fn sentence(text: &str) -> String {
    if text.is_empty() || text.ends_with(['.', '?']) { text.to_owned() } else { format!("{text}.") }
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn every_command_and_option_says_what_it_does() {
        let mut root = Cli::command();
        root.build();
        let mut leaves = Vec::new();
        find("meridian", &root, &mut leaves);
        for Leaf { path, command } in leaves {
            assert!(!about(command, false).is_empty(), "{path}");
            for arg in shown(command) {
                assert!(arg.get_help().is_some(), "{path} {}", arg.get_id());
            }
        }
    }
}
