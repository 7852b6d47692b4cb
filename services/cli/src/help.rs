//! Groups the top-level commands by task, for `meridian --help` and the command reference.

use clap::Command;

const COMMAND_GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["demo", "dev", "context", "login", "logout", "completions"]),
    ("Publish and read events", &["publish", "consume", "search"]),
    ("Manage streams and consumers", &["stream", "group", "queue", "schema", "transaction"]),
    ("Manage resources as code", &["apply", "diff", "export"]),
    ("Monitor and troubleshoot", &["top", "lag", "check", "verify", "gap", "support-bundle"]),
    ("Run a node", &["config", "format", "serve", "disk"]),
    ("Operate a cluster", &["node", "shard", "balance", "region", "link", "upgrade", "backup", "import"]),
    ("Control access", &["auth", "tenant", "service-account", "api-key", "grant", "audit", "pki"]),
    (
        "Meter and bill",
        &["usage", "cost", "quota", "budget", "billing", "organisation", "rate-card", "invoice", "sink"],
    ),
];

/// Returns each group's heading and commands.
pub fn command_groups(root: &Command) -> Vec<(&'static str, Vec<&Command>)> {
    let mut groups = Vec::new();
    for &(heading, names) in COMMAND_GROUPS {
        groups.push((heading, names.iter().filter_map(|name| root.find_subcommand(*name)).collect()));
    }
    groups
}

/// Replaces the single list of commands in the help text. Clap has no headings for subcommands.
pub fn with_grouped_help(root: Command) -> Command {
    let (header, literal) = (*root.get_styles().get_header(), *root.get_styles().get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or_default();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, commands) in command_groups(&root) {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for command in commands {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            template += &format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name());
        }
    }
    template += &format!("\n{header}Options:{header:#}\n");
    root.help_template(template + "{options}\n\nRun `meridian help COMMAND` for details.{after-help}")
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::commands::Cli;

    #[test]
    fn every_command_is_in_one_group() {
        let root = Cli::command();
        let mut visible: Vec<&str> =
            root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name).collect();
        let mut grouped: Vec<&str> = COMMAND_GROUPS.iter().flat_map(|group| group.1).copied().collect();
        visible.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, visible);
    }

    #[test]
    fn every_command_has_one_short_line() {
        let help = with_grouped_help(Cli::command()).render_long_help().to_string();
        for &(heading, names) in COMMAND_GROUPS {
            let (_, rest) = help.split_once(&format!("\n{heading}:\n")).unwrap();
            let lines: Vec<&str> = rest.lines().take_while(|line| !line.is_empty()).collect();
            assert_eq!(lines.len(), names.len(), "{help}");
            for (line, name) in lines.iter().zip(names) {
                assert!(line.trim_end().starts_with(&format!("  {name}  ")), "{line}");
                assert!(line.len() <= 80, "move details to a second paragraph of the doc comment: {line}");
            }
        }
    }
}
