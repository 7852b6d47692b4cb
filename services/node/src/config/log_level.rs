//! Validates `log.level`.

use tracing_subscriber::EnvFilter;

const LOG_LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
/// The known log targets whose names have no underscore. They are listed so that they are not mistaken for misspelt log
/// levels.
const SINGLE_WORD_LOG_TARGETS: [&str; 7] = ["meridian", "openraft", "h2", "hyper", "mio", "tonic", "tower"];

/// The `tracing` targets of the node's crates and of its dependencies.
const CRATE_LOG_TARGETS: &[&str] = &[
    "meridian",
    "meridian_access",
    "meridian_admin",
    "meridian_batch",
    "meridian_console",
    "meridian_coordination",
    "meridian_driver",
    "meridian_enforcement",
    "meridian_files",
    "meridian_gateway",
    "meridian_groups",
    "meridian_invoice",
    "meridian_kafka",
    "meridian_ledger",
    "meridian_metadata",
    "meridian_metering",
    "meridian_mirror",
    "meridian_node",
    "meridian_oidc",
    "meridian_order",
    "meridian_overview",
    "meridian_quota",
    "meridian_rating",
    "meridian_reads",
    "meridian_region",
    "meridian_registry",
    "meridian_registry_rest",
    "meridian_schema",
    "meridian_schema_store",
    "meridian_sdk",
    "meridian_search",
    "meridian_sequencer",
    "meridian_sessions",
    "meridian_shard",
    "meridian_stats",
    "meridian_storage",
    "meridian_tls",
    "meridian_transport",
    "meridian_types",
    "meridian_wan",
    "meridian_wire",
    "hyper_util",
];

/// Returns the targets in `level` that match no known crate. A misspelt target would silently log nothing.
pub fn unknown_log_targets(level: &str) -> Vec<&str> {
    // Do not check a filter that has span fields (`{...}`). The fields can contain commas, so the filter cannot be
    // split into directives at commas.
    let directives = level.split(',').filter(|_| !level.contains('{')).map(str::trim);
    let targets = directives.filter_map(|directive| {
        let target = directive.split(['=', '[']).next()?;
        let is_directive = directive.contains(['=', '_', ':']) && !target.is_empty();
        is_directive.then_some(target)
    });
    // `tracing` matches targets by prefix, so a partial crate name is valid.
    let is_known_name = |target: &str| {
        let crate_name = target.split("::").next().unwrap_or_default();
        let mut known_names = CRATE_LOG_TARGETS.iter().chain(&SINGLE_WORD_LOG_TARGETS);
        if target.contains("::") {
            known_names.any(|name| *name == crate_name)
        } else {
            known_names.any(|name| name.starts_with(crate_name))
        }
    };
    targets.filter(|target| !is_known_name(target)).collect()
}

/// A comma-separated list of the known log targets, for messages.
pub fn format_known_log_targets() -> String {
    [CRATE_LOG_TARGETS, &SINGLE_WORD_LOG_TARGETS[..]].concat().join(", ")
}

/// Checks that `level` is a log level or a list of `tracing` directives. Without this check, `tracing` would treat a
/// misspelt level as a target and disable all other logging.
///
/// # Errors
/// Returns a message that names the invalid part and the accepted values.
pub fn check_log_filter(level: &str) -> Result<(), String> {
    let is_known_name = |word: &str| {
        let is_level = LOG_LEVELS.iter().any(|level| word.eq_ignore_ascii_case(level));
        is_level
            || word.parse::<u8>().is_ok_and(|level| level <= 5)
            || SINGLE_WORD_LOG_TARGETS.contains(&word)
    };
    let is_bare_word = |directive: &str| !directive.is_empty() && !directive.contains(['=', '[', ':', '_']);
    let mut directives = level.split(',').map(str::trim);
    let unknown_level = directives.find(|directive| is_bare_word(directive) && !is_known_name(directive));
    let format_error = |value: &str, detail: &str| {
        let valid_levels = LOG_LEVELS.join(", ");
        format!(
            "{value:?} is not a log level{detail}; expected one of {valid_levels}, or directives such as \
             info,meridian_mirror=debug"
        )
    };
    match (unknown_level, EnvFilter::try_new(level)) {
        (Some(word), _) => Err(format_error(word, "")),
        (None, Err(error)) => Err(format_error(level, &format!(" ({error})"))),
        (None, Ok(_)) => Ok(()),
    }
}

/// Crates that were part of `meridian_gateway` in release 0.2.0.
const CRATES_SPLIT_FROM_GATEWAY: [&str; 6] =
    ["admin", "groups", "metering", "reads", "sessions", "transport"];

/// Copies each log filter directive for `meridian_gateway` to the crates in `CRATES_SPLIT_FROM_GATEWAY`. A crate's own
/// directive takes precedence.
pub fn expand_gateway_log_directives(level: &str) -> String {
    let level_suffixes =
        level.split(',').filter_map(|directive| directive.trim().strip_prefix("meridian_gateway"));
    let inherited_directives = level_suffixes
        .filter(|suffix| suffix.is_empty() || suffix.starts_with('='))
        .flat_map(|suffix| CRATES_SPLIT_FROM_GATEWAY.map(|name| format!("meridian_{name}{suffix},")));
    // Put the inherited directives first, so that a crate's own directive overrides them: the last directive for a
    // target wins.
    inherited_directives.collect::<String>() + level
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_log_level_also_applies_to_related_crates() {
        let filter = expand_gateway_log_directives("info,meridian_gateway=debug,meridian_admin=off");
        let filter = EnvFilter::try_new(filter).unwrap().to_string().to_lowercase();
        assert!(
            filter.contains("meridian_groups=debug") && filter.contains("meridian_admin=off"),
            "{filter}"
        );
        assert!(!filter.contains("meridian_admin=debug"), "{filter}");
        assert_eq!(
            expand_gateway_log_directives("meridian_gateway::audit=debug"),
            "meridian_gateway::audit=debug"
        );
    }

    #[test]
    fn reports_unknown_targets() {
        for valid_level in [
            "info",
            "3",
            "info,meridian_mirror=debug",
            "meridian_node::serve=trace",
            "h2=off",
            "warn,meridian=info",
        ] {
            assert!(unknown_log_targets(valid_level).is_empty(), "{valid_level}");
        }
        assert!(unknown_log_targets("[span{a=1,b=2}]=info").is_empty());
        assert_eq!(
            unknown_log_targets("info, meridan_node=debug,openraf::core=off"),
            ["meridan_node", "openraf::core"]
        );
        assert_eq!(unknown_log_targets("meridan_node"), ["meridan_node"]);
    }

    #[test]
    fn log_targets_include_every_node_crate() {
        let workspace_root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let read_manifest = |dir: &str| -> toml::Table {
            std::fs::read_to_string(workspace_root.join(dir).join("Cargo.toml")).unwrap().parse().unwrap()
        };
        let workspace_manifest = read_manifest(".");
        let (mut unvisited_crates, mut visited_crates) =
            (vec!["meridian-node".to_owned()], std::collections::BTreeSet::new());
        while let Some(name) = unvisited_crates.pop() {
            assert!(CRATE_LOG_TARGETS.contains(&name.replace('-', "_").as_str()), "add {name} to CRATES");
            let package_manifest = read_manifest(
                workspace_manifest["workspace"]["dependencies"][&name]["path"].as_str().unwrap(),
            );
            let dependencies = package_manifest.get("dependencies").and_then(toml::Value::as_table);
            for dependency in dependencies.into_iter().flat_map(toml::Table::keys) {
                if dependency.starts_with("meridian-") && visited_crates.insert(dependency.clone()) {
                    unvisited_crates.push(dependency.clone());
                }
            }
        }
        assert!(visited_crates.contains("meridian-storage"), "{visited_crates:?}");
    }

    #[test]
    fn rejects_unknown_log_level() {
        for valid_level in [
            "info",
            "WARN",
            "off",
            "3",
            "info,meridian_mirror=debug",
            "warn, openraft",
            "meridian_shard",
            "h2=off",
        ] {
            assert!(check_log_filter(valid_level).is_ok(), "{valid_level}");
        }
        for invalid_level in
            ["inof", "warning", "verbose", "info,debgu", "meridian_mirror=debgu", "6", "info debug"]
        {
            let error = check_log_filter(invalid_level).unwrap_err();
            assert!(
                error.contains("not a log level") && error.contains("expected one of off, error"),
                "{invalid_level}: {error}"
            );
        }
    }
}
