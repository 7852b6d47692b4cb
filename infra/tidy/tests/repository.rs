//! Checks this repository against its rules.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use meridian_tidy::{
    FeaturesByPackage, IO_FREE_MODULE_PATHS, KNOWN_CYCLIC_MODULES, LAYER_RULES, Violation, WorkspaceMetadata,
    check_crate_size, check_cycles, check_layers, check_source, check_type_sizes, check_unused_dependencies,
    check_workspace_dependencies, check_workspace_hack_dependents, check_workspace_hack_features,
    find_cycles,
};

/// Returns the repository root, relative to the crate directory in which Cargo runs tests. A compile-time path could
/// belong to another checkout that shares the build directory.
fn repository_root() -> PathBuf {
    Path::new("../..").canonicalize().unwrap()
}

fn assert_no_violations(violations: &[Violation]) {
    let lines: Vec<_> = violations.iter().map(Violation::to_string).collect();
    assert!(violations.is_empty(), "\n{}\n", lines.join("\n"));
}

/// Runs Cargo with the space-separated `arguments`, followed by `extra_arguments`, and returns its output.
fn run_cargo(arguments: &str, extra_arguments: &[&str]) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let output = Command::new(cargo)
        .args(arguments.split(' '))
        .args(extra_arguments)
        .current_dir(repository_root())
        .output()
        .unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap()
}

fn cargo_metadata() -> String {
    run_cargo("metadata --no-deps --offline --format-version 1", &[])
}

fn load_manifest() -> WorkspaceMetadata {
    serde_json::from_str(&cargo_metadata()).unwrap()
}

#[test]
fn dependencies_are_used() {
    let manifest = load_manifest();
    let workspace: toml::Table =
        std::fs::read_to_string(repository_root().join("Cargo.toml")).unwrap().parse().unwrap();
    let dependency_names: Vec<&str> =
        workspace["workspace"]["dependencies"].as_table().unwrap().keys().map(String::as_str).collect();
    let mut violations = check_unused_dependencies(&manifest, &read_all_sources()).unwrap();
    violations.extend(check_workspace_dependencies(&manifest, &dependency_names));
    assert_no_violations(&violations);
}

#[test]
fn features_are_unified() {
    let manifest = load_manifest();
    let load_feature_tree = |selection: &str| {
        let arguments =
            format!("tree --offline --locked --color never --prefix none -e normal,build,dev {selection}");
        FeaturesByPackage::parse(&run_cargo(&arguments, &["--format", "{p} {f}"]), &manifest)
    };
    let mut violations = check_workspace_hack_features(
        &load_feature_tree("-p meridian-workspace-hack"),
        &load_feature_tree("--workspace"),
        &load_feature_tree("--workspace --exclude meridian-benches"),
    );
    violations.extend(check_workspace_hack_dependents(&manifest));
    assert_no_violations(&violations);
}

#[test]
fn crates_respect_layers() {
    assert_no_violations(&check_layers(&load_manifest()));
    let metadata_json = cargo_metadata();
    for rule in LAYER_RULES {
        assert!(
            metadata_json.contains(&format!("\"name\":\"{}\"", rule.crate_name)),
            "LAYER_RULES lists {}, which is not a workspace crate",
            rule.crate_name
        );
    }
}

/// Returns the contents of every Rust file in the repository, by path from the root.
fn read_all_sources() -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    let mut dirs: Vec<PathBuf> =
        ["services", "chaos", "benches", "infra"].iter().map(|f| repository_root().join(f)).collect();
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).unwrap().flatten() {
            let path = entry.path();
            if path.is_dir() {
                if !path.ends_with("target") && !path.ends_with("node_modules") {
                    dirs.push(path);
                }
            } else if path.extension().is_some_and(|e| e == "rs") {
                let name = path.strip_prefix(repository_root()).unwrap().to_string_lossy().into_owned();
                sources.insert(name, std::fs::read_to_string(&path).unwrap());
            }
        }
    }
    assert!(sources.len() > 20, "found only {} files: is this the repository?", sources.len());
    sources
}

#[test]
fn sources_follow_file_rules() {
    let violations: Vec<Violation> =
        read_all_sources().iter().flat_map(|(name, text)| check_source(name, text)).collect();
    assert_no_violations(&violations);
}

/// The files of each crate, by its `src` directory.
fn sources_by_crate() -> BTreeMap<String, BTreeMap<String, String>> {
    let mut crates: BTreeMap<String, BTreeMap<String, String>> = BTreeMap::new();
    for (name, text) in read_all_sources() {
        if let Some((crate_dir, file)) = name.split_once("/src/") {
            crates.entry(format!("{crate_dir}/src")).or_default().insert(file.to_owned(), text);
        }
    }
    crates
}

#[test]
fn types_stay_within_their_size_limit() {
    let violations: Vec<Violation> =
        sources_by_crate().iter().flat_map(|(dir, files)| check_type_sizes(dir, files)).collect();
    assert_no_violations(&violations);
}

#[test]
fn large_crates_are_reported_as_advice() {
    for advice in sources_by_crate().iter().filter_map(|(dir, files)| check_crate_size(dir, files)) {
        // The test harness captures `eprintln!`, and may have left its own line unfinished.
        let line = format!("\nADVICE: {advice}\n");
        std::io::stderr().write_all(line.as_bytes()).unwrap();
    }
}

#[test]
fn every_pure_core_path_exists() {
    for core in IO_FREE_MODULE_PATHS {
        assert!(
            repository_root().join(core).is_dir() || repository_root().join(format!("{core}.rs")).is_file(),
            "{core}"
        );
    }
}

#[test]
fn modules_have_no_new_cycles() {
    let cycles: Vec<_> =
        sources_by_crate().iter().flat_map(|(dir, files)| find_cycles(dir, files).unwrap()).collect();
    assert_no_violations(&check_cycles(&cycles, KNOWN_CYCLIC_MODULES));
}
