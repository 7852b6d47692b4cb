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
    "meridian_bucket",
    "meridian_compaction",
    "meridian_console",
    "meridian_coordination",
    "meridian_driver",
    "meridian_enforcement",
    "meridian_files",
    "meridian_filter",
    "meridian_gateway",
    "meridian_groups",
    "meridian_http",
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
    "meridian_segments",
    "meridian_sequencer",
    "meridian_sessions",
    "meridian_shard",
    "meridian_stats",
    "meridian_storage",
    "meridian_tiering",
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

/// Log targets of release 0.2.0 and their current names, without the prefix `meridian_`.
const RENAMED_LOG_TARGETS: &[(&str, &str)] = &[
    ("gateway", "admin"),
    ("gateway", "groups"),
    ("gateway", "metering"),
    ("gateway", "reads"),
    ("gateway", "sessions"),
    ("gateway", "transport"),
    ("gateway::access", "admin::access"),
    ("gateway::admission::key_use", "gateway::admission::key_usage"),
    ("gateway::billing::watch", "metering::billing::gauges"),
    ("gateway::gateway::transaction_log", "groups::rejection_log"),
    ("gateway::groups", "groups"),
    ("gateway::groups::ask", "groups::routing"),
    ("gateway::groups::coordinate::standing", "groups::coordinate::failover"),
    ("gateway::groups::forget", "groups::compaction"),
    ("gateway::groups::queue::care", "groups::queue::maintenance"),
    ("gateway::groups::queue::events_at", "groups::queue::fetch"),
    ("gateway::groups::queue::wake", "groups::queue::resume"),
    ("gateway::groups::transactions::ending", "groups::transactions::completion"),
    ("gateway::groups::transactions::watch", "groups::transactions::monitor"),
    ("gateway::operate", "admin::operate"),
    ("gateway::operate::overview::own_region", "admin::operate::overview::local_region"),
    ("gateway::quotas::keeping", "metering::quota_task"),
    ("gateway::region", "reads"),
    ("gateway::region::read_server", "admin::read_server"),
    ("gateway::streams", "admin::streams"),
    ("gateway::transport", "transport"),
    ("gateway::usage", "metering::usage"),
    ("gateway::usage::books", "metering::usage::ledger"),
    ("gateway::usage::clerk", "metering::usage::usage_writer"),
    ("gateway::usage::counts", "metering::usage::counter_reports"),
    ("kafka::coordinator::seat", "kafka::coordinator::proxy_member"),
    ("kafka::coordinator::share::sharing", "kafka::coordinator::share::session"),
    ("kafka::listener::trouble", "kafka::listener::error"),
    ("metadata::group::keeper", "metadata::group::membership"),
    ("metadata::group::spread", "metadata::group::propagation"),
    ("node::descriptors", "node::fd_limit"),
    ("node::serve::admin", "node::serve::memory"),
    ("node::serve::surroundings", "node::serve::node_info"),
    ("node::socket_buffers", "wan::socket_buffers"),
    ("node::telemetry::reported", "node::telemetry::logging_exporter"),
    ("region::driving", "region::driver_runner"),
    ("region::founding", "region::bootstrap"),
    ("region::missed", "region::gap_recorder"),
    ("region::nodes", "region::membership"),
    ("region::restoring", "region::auto_restore"),
    ("shard::digesting", "shard::digest_worker"),
    ("shard::dropping", "shard::cleaner"),
    ("shard::passed_time", "shard::retention_clock"),
    ("shard::pressure", "shard::disk_pressure"),
    ("storage::volume::files", "storage::volume::file_cache"),
];

/// Copies each log filter directive for a target in `RENAMED_LOG_TARGETS` to the target's current name. A directive
/// for the current name takes precedence.
pub fn expand_renamed_log_targets(level: &str) -> String {
    let mut directives: Vec<(&str, &str)> = level
        .split(',')
        .filter_map(|directive| directive.trim().strip_prefix("meridian_"))
        .filter(|directive| !directive.contains('['))
        .map(|directive| directive.split_once('=').unwrap_or((directive, "trace")))
        .collect();
    // The last directive for a target wins. So the most specific copies come last, followed by the original directives.
    directives.sort_by_key(|(target, _)| target.len());
    let mut expanded = Vec::new();
    for &(target, target_level) in &directives {
        for &(old, new) in RENAMED_LOG_TARGETS {
            if let Some(submodule) = target.strip_prefix(old) {
                // The modules of a crate that was split have their own entries.
                if submodule.is_empty() || (old.contains("::") && submodule.starts_with("::")) {
                    expanded.push(format!("meridian_{new}{submodule}={target_level}"));
                }
            } else if old.starts_with(target) && !directives.iter().any(|(other, _)| new.starts_with(*other))
            {
                // The directive names a parent of the old module, and no directive covers the new one.
                expanded.push(format!("meridian_{new}={target_level}"));
            }
        }
    }
    expanded.push(level.to_owned());
    expanded.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_log_level_also_applies_to_related_crates() {
        let filter = expand_renamed_log_targets("info,meridian_gateway=debug,meridian_admin=off");
        let filter = EnvFilter::try_new(filter).unwrap().to_string().to_lowercase();
        assert!(
            filter.contains("meridian_groups=debug") && filter.contains("meridian_admin=off"),
            "{filter}"
        );
        assert!(!filter.contains("meridian_admin=debug"), "{filter}");
        assert_eq!(
            expand_renamed_log_targets("meridian_gateway::audit=debug"),
            "meridian_gateway::audit=debug"
        );
    }

    #[test]
    fn module_names_of_earlier_releases_still_select_their_lines() {
        for (level, target, is_enabled) in [
            ("meridian_region::driving=debug", "meridian_region::driver_runner", true),
            ("meridian_region::driving=debug", "meridian_region::agent", false),
            ("debug,meridian_region::driving=off", "meridian_region::driver_runner", false),
            ("meridian_node", "meridian_wan::socket_buffers", true),
            ("meridian_gateway::groups::queue=debug", "meridian_groups::queue::reader", true),
            ("meridian_gateway::groups::queue=debug", "meridian_groups::routing", false),
            ("meridian_gateway::region=debug", "meridian_admin::read_server", true),
            ("meridian_gateway::groups=off,meridian_gateway=debug", "meridian_groups::routing", false),
            ("meridian_gateway=debug,meridian_admin=off", "meridian_admin::operate::nodes", false),
        ] {
            let expanded = expand_renamed_log_targets(level);
            let filter: tracing_subscriber::filter::Targets = expanded.parse().unwrap();
            assert_eq!(
                filter.would_enable(target, &tracing::Level::DEBUG),
                is_enabled,
                "{target}: {expanded}"
            );
        }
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
