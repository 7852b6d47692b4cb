//! Implements `meridian config`, which prints an example `node.toml` and validates configuration files.

pub mod keys;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use meridian_node::config::NodeConfig;
use meridian_node::{check_certificates, hosts_missing_from_certificate};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;
use meridian_tls::TlsError;

use self::keys::{ConfigKey, KeyDefault, config_sections};

/// Line width at which comments in the example are wrapped.
const COMMENT_WIDTH_COLUMNS: usize = 100;

const EXAMPLE_CONFIG_HEADER: &str = "\
# Meridian node configuration. Commented-out keys show their default, or an example if they have no default.
# Paths are relative to this file's directory. Sizes take a unit such as KiB, MiB or GiB. Durations need one of us, ms, s, m, h.
";

/// Configuration commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Print an example node.toml with every key, its description and its default.
    Example,
    /// Validate configuration files without starting a node. Also validates the configured certificates and keys if
    /// they are on this machine.
    Check {
        /// Configuration files to validate.
        #[arg(value_name = "FILE", default_value = "node.toml")]
        files: Vec<PathBuf>,
    },
}

pub fn run(command: &Command) -> CommandOutcome {
    match command {
        Command::Example => output::print_text(&render_example_config())?,
        Command::Check { files } => {
            let errors: Vec<String> = files.iter().flat_map(|file| find_config_problems(file)).collect();
            if !errors.is_empty() {
                return Err(CommandFailure::bad_input(errors.join("\n")));
            }
            for file in files {
                output::print_line(format_args!("{}: valid", file.display()))?;
            }
        }
    }
    Ok(CommandExitCode::Ok)
}

/// Returns the errors in one configuration. An unreadable TLS file is not an error, because the configuration may be
/// for another machine.
fn find_config_problems(file: &Path) -> Vec<String> {
    let config = match NodeConfig::load(file) {
        Ok(config) => config,
        Err(error) => return vec![error.to_string()],
    };
    let (file, mut problems) = (file.display(), Vec::new());
    for (listener, error) in check_certificates(&config) {
        if matches!(error, TlsError::Read { .. }) {
            eprintln!("meridian: {file}: skipped the TLS check of the {listener} listener: {error}");
        } else {
            problems.push(format!("{file}: invalid TLS configuration for the {listener} listener: {error}"));
        }
    }
    let tiering_warnings = config.check_tiering_files().unwrap_or_else(|error| {
        problems.push(format!("{file}: {error}"));
        Vec::new()
    });
    for warning in config.auth.warnings().into_iter().chain(tiering_warnings) {
        eprintln!("warning: {file}: {warning}");
    }
    // A host that is missing from the certificate is only a warning, because a proxy in front of the listener may
    // present its own certificate.
    for host in hosts_missing_from_certificate(&config) {
        eprintln!(
            "warning: {file}: listen.extra advertises {host}, but tls.client_cert is not valid for that host; \
             issue a new certificate with `meridian pki issue node {} --config {file}`",
            config.node.id
        );
    }
    problems
}

/// Generates a `node.toml` that sets only the required keys and shows the others as comments.
pub fn render_example_config() -> String {
    let mut example_toml = EXAMPLE_CONFIG_HEADER.to_owned();
    for section in config_sections() {
        let keys: Vec<(&ConfigKey, String)> =
            section.keys.iter().filter_map(|key| Some((key, format_example_toml_line(key)?))).collect();
        // Omit a section if none of its keys has a default or an example, because such keys are not for general use.
        if keys.is_empty() {
            continue;
        }
        // Comment out an optional table entirely, because its header alone would enable the feature.
        let prefix =
            if matches!(section.header.as_str(), "[[listen.extra]]" | "[[auth.oidc]]") { "# " } else { "" };
        example_toml += &format!("\n{}{prefix}{}\n", wrap_comment(&section.description), section.header);
        for (index, (key, line)) in keys.into_iter().enumerate() {
            let separator = if index == 0 { "" } else { "\n" };
            let line = if prefix.is_empty() { line.as_str() } else { line.trim_start_matches('#') };
            example_toml += &format!("{separator}{}{prefix}{line}\n", wrap_comment(&key.description));
        }
    }
    example_toml
}

fn format_example_toml_line(key: &ConfigKey) -> Option<String> {
    match &key.default {
        KeyDefault::Required => Some(format!("{} = {}", key.name, key.example.as_ref()?)),
        KeyDefault::Value(value) => Some(format!("#{} = {value}", key.name)),
        KeyDefault::Unset | KeyDefault::MachineDependent(_) => {
            Some(format!("#{} = {}", key.name, key.example.as_ref()?))
        }
    }
}

/// Wraps text into TOML comment lines.
fn wrap_comment(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < COMMENT_WIDTH_COLUMNS => *line += &format!(" {word}"),
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<NodeConfig, String> {
        NodeConfig::parse(Path::new("node.toml"), text).map_err(|error| error.to_string())
    }

    #[test]
    fn example_config_needs_uuid_and_shows_real_defaults() {
        let example = render_example_config();
        let message = parse(&example).unwrap_err();
        assert!(message.contains("replace with the output of uuidgen"), "{message}");
        let example_with_uuid =
            example.replace("replace with the output of uuidgen", "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001");
        let defaults = parse(&example_with_uuid).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(defaults.limits, Default::default());

        // Check that the example still parses with its keys uncommented. The `advertise_` keys stay commented out,
        // because founding nodes do not set them.
        let parse_uncommented = |should_uncomment: &dyn Fn(&str) -> bool| {
            let uncomment_if_selected = |line| match uncomment_key_line(line) {
                Some(key) if should_uncomment(key) => key,
                _ => line,
            };
            parse(&example_with_uuid.lines().map(uncomment_if_selected).collect::<Vec<_>>().join("\n"))
        };
        let keys: Vec<ConfigKey> = config_sections().into_iter().flat_map(|section| section.keys).collect();
        let is_default = |name: &str| {
            keys.iter().any(|key| key.name == name && matches!(key.default, KeyDefault::Value(_)))
        };
        assert_eq!(parse_uncommented(&|key| is_default(key_name(key))), Ok(defaults));
        let tls = parse_uncommented(&|key| !key.starts_with("advertise_")).unwrap().tls;
        assert!(tls.requires_tls("client") && tls.requires_tls("peer") && tls.requires_tls("admin"));
    }

    #[test]
    fn check_validates_local_tls_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = render_example_config()
            .replace("replace with the output of uuidgen", "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001");
        std::fs::write(&file, text.replace("#admin_cert", "admin_cert").replace("#admin_key", "admin_key"))
            .unwrap();
        assert_eq!(find_config_problems(&file), Vec::<String>::new(), "the files may be on another machine");
        for (name, pem) in [("tls/admin.crt", ""), ("tls/admin.key", "-----BEGIN ENCRYPTED PRIVATE KEY-----")]
        {
            meridian_terminal::private_file::replace_private_file(&dir.path().join(name), pem).unwrap();
        }
        let message = find_config_problems(&file).concat();
        assert!(
            message.contains("admin listener") && message.contains("admin.key is encrypted"),
            "{message}"
        );
    }

    /// Returns the assignment in a commented-out key line, or `None` for any other line.
    fn uncomment_key_line(line: &str) -> Option<&str> {
        line.strip_prefix('#').filter(|key| !key.starts_with(' '))
    }

    fn key_name(key: &str) -> &str {
        key.split(' ').next().unwrap_or_default()
    }

    #[test]
    fn comments_are_wrapped() {
        let text = wrap_comment(&["word"; 40].join(" "));
        assert!(
            text.lines().count() == 3 && text.lines().all(|line| line.len() <= COMMENT_WIDTH_COLUMNS),
            "{text}"
        );
    }
}
