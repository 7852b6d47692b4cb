//! Implements `meridian config`, which prints an example `node.toml` and validates configuration files.

pub mod keys;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use meridian_node::check_certificates;
use meridian_node::config::NodeConfig;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::output;
use meridian_tls::TlsError;

use self::keys::{Key, Unset, sections};

/// Line width at which comments in the example are wrapped.
const WIDTH: usize = 100;

const HEAD: &str = "\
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

pub fn run(command: &Command) -> Outcome {
    match command {
        Command::Example => output::text(&example())?,
        Command::Check { files } => {
            let wrong: Vec<String> = files.iter().flat_map(|file| problems(file)).collect();
            if !wrong.is_empty() {
                return Err(Failure::input(wrong.join("\n")));
            }
            for file in files {
                output::line(format_args!("{}: valid", file.display()))?;
            }
        }
    }
    Ok(Exit::Ok)
}

/// Returns the errors in one configuration. An unreadable TLS file is not an error, because the configuration may be
/// for another machine.
fn problems(file: &Path) -> Vec<String> {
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
    problems
}

/// Generates a `node.toml` that sets only the required keys and shows the others as comments.
pub fn example() -> String {
    let mut text = HEAD.to_owned();
    for section in sections() {
        let keys: Vec<(&Key, String)> =
            section.keys.iter().filter_map(|key| Some((key, line(key)?))).collect();
        // Keys with neither a default nor an example are not for general use, so such sections are omitted.
        if keys.is_empty() {
            continue;
        }
        text += &format!("\n{}{}\n", comment(&section.what), section.header);
        for (at, (key, line)) in keys.into_iter().enumerate() {
            let space = if at == 0 { "" } else { "\n" };
            text += &format!("{space}{}{line}\n", comment(&key.what));
        }
    }
    text
}

fn line(key: &Key) -> Option<String> {
    match &key.unset {
        Unset::Refused => Some(format!("{} = {}", key.name, key.example.as_ref()?)),
        Unset::Value(value) => Some(format!("#{} = {value}", key.name)),
        Unset::Nothing | Unset::Words(_) => Some(format!("#{} = {}", key.name, key.example.as_ref()?)),
    }
}

/// Wraps text into TOML comment lines.
fn comment(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => *line += &format!(" {word}"),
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
    fn the_example_wants_a_uuid_and_then_is_a_node_with_the_defaults() {
        let example = example();
        let refused = parse(&example).unwrap_err();
        assert!(refused.contains("replace with the output of uuidgen"), "{refused}");
        let filled =
            example.replace("replace with the output of uuidgen", "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001");
        let plain = parse(&filled).unwrap_or_else(|error| panic!("{error}"));
        assert_eq!(plain.limits, Default::default());

        // Each commented-out key shows its default or a valid example. Founders do not set the `advertise_` keys.
        let with = |is_wanted: &dyn Fn(&str) -> bool| {
            let line = |line| match uncommented(line) {
                Some(key) if is_wanted(key) => key,
                _ => line,
            };
            parse(&filled.lines().map(line).collect::<Vec<_>>().join("\n"))
        };
        let all: Vec<Key> = sections().into_iter().flat_map(|section| section.keys).collect();
        let is_default =
            |name: &str| all.iter().any(|key| key.name == name && matches!(key.unset, Unset::Value(_)));
        assert_eq!(with(&|key| is_default(name(key))), Ok(plain));
        let tls = with(&|key| !key.starts_with("advertise_")).unwrap().tls;
        assert!(tls.encrypts("client") && tls.encrypts("peer") && tls.encrypts("admin"));
    }

    #[test]
    fn the_check_reads_the_keys_that_are_on_this_machine() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("node.toml");
        let text =
            example().replace("replace with the output of uuidgen", "6f1f7f64-6a39-4c0b-9d2b-53a8a9f3a001");
        std::fs::write(&file, text.replace("#admin_cert", "admin_cert").replace("#admin_key", "admin_key"))
            .unwrap();
        assert_eq!(problems(&file), Vec::<String>::new(), "the files may be on another machine");
        for (name, pem) in [("tls/admin.crt", ""), ("tls/admin.key", "-----BEGIN ENCRYPTED PRIVATE KEY-----")]
        {
            meridian_terminal::private_file::replace(&folder.path().join(name), pem).unwrap();
        }
        let found = problems(&file).concat();
        assert!(found.contains("admin listener") && found.contains("admin.key is encrypted"), "{found}");
    }

    /// Returns the assignment in a commented-out key line, or `None` for any other line.
    fn uncommented(line: &str) -> Option<&str> {
        line.strip_prefix('#').filter(|key| !key.starts_with(' '))
    }

    fn name(key: &str) -> &str {
        key.split(' ').next().unwrap_or_default()
    }

    #[test]
    fn comments_are_wrapped() {
        let text = comment(&["word"; 40].join(" "));
        assert!(text.lines().count() == 3 && text.lines().all(|line| line.len() <= WIDTH), "{text}");
    }
}
