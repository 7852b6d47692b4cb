//! Finds unused dependencies. A dependency is used if a path in the source starts with its name, including paths in attributes and
//! macro arguments. Comments and strings do not count.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{TokenStream, TokenTree};

use crate::Violation;
use crate::manifest::{WORKSPACE_HACK_CRATE, WorkspaceMetadata};
use crate::modules::{expand_use_tree, starts_with_path_separator};

/// Dependencies that only generated code names, as (crate, dependency).
const GENERATED_CODE_DEPENDENCIES: &[(&str, &str)] = &[("meridian-wire", "prost-types")];

/// Reports the dependencies that a crate declares but does not use. `sources` maps the path of each Rust file, relative to the
/// workspace root, to its text.
///
/// # Errors
/// A file cannot be tokenised, or a crate is outside the workspace root.
pub fn check_unused_dependencies(
    manifest: &WorkspaceMetadata,
    sources: &BTreeMap<String, String>,
) -> Result<Vec<Violation>, String> {
    let mut violations = Vec::new();
    for package in manifest.packages.iter().filter(|package| package.name != WORKSPACE_HACK_CRATE) {
        let file = package.manifest_path.strip_prefix(&manifest.workspace_root);
        let file = file.map_err(|error| format!("{}: {error}", package.name))?.to_string_lossy();
        let collect_roots_in = |parts: &[&str]| {
            first_path_segments(
                sources,
                parts.iter().map(|part| resolve_relative_path(&file, part)).collect(),
            )
        };
        let used_in_src = collect_roots_in(&["src/"])?;
        let used_in_tests = collect_roots_in(&["tests/", "benches/", "examples/"])?;
        let used_in_build = collect_roots_in(&["build.rs"])?;
        for dependency in &package.dependencies {
            let manifest_key = dependency.manifest_key();
            if manifest_key == WORKSPACE_HACK_CRATE
                || GENERATED_CODE_DEPENDENCIES.contains(&(package.name.as_str(), manifest_key))
            {
                continue;
            }
            let name = manifest_key.replace('-', "_");
            let remedy = match dependency.kind.as_deref() {
                Some("build") if used_in_build.contains(&name) => continue,
                Some("build") => "is unused: remove it from [build-dependencies]",
                _ if used_in_src.contains(&name) => continue,
                Some(_) if used_in_tests.contains(&name) => continue,
                Some(_) => "is unused: remove it from [dev-dependencies]",
                None if used_in_tests.contains(&name) => {
                    "is used only by tests: move it to [dev-dependencies]"
                }
                None => {
                    "is unused: remove it from [dependencies] (if generated code uses it, list it in infra/tidy/src/unused.rs)"
                }
            };
            violations
                .push(Violation { location: file.to_string(), message: format!("{manifest_key} {remedy}") });
        }
    }
    Ok(violations)
}

/// Reports the unused entries of `[workspace.dependencies]`. A use by the `workspace-hack` crate does not count.
pub fn check_workspace_dependencies(
    manifest: &WorkspaceMetadata,
    dependency_names: &[&str],
) -> Vec<Violation> {
    let members = manifest.packages.iter().filter(|package| package.name != WORKSPACE_HACK_CRATE);
    let used_dependencies: BTreeSet<&str> = members
        .flat_map(|package| &package.dependencies)
        .map(|dependency| dependency.manifest_key())
        .collect();
    dependency_names.iter()
        .filter(|key| !used_dependencies.contains(**key))
        .map(|key| Violation {
            location: "Cargo.toml".to_owned(),
            message: format!(
                "{key} is unused: remove it from [workspace.dependencies] and from infra/workspace-hack/Cargo.toml"
            ),
        })
        .collect()
}

/// Returns the first segment of every Rust path (`tokio` in `tokio::spawn`) in the files under `prefixes`, following
/// `#[path]` attributes.
fn first_path_segments(
    sources: &BTreeMap<String, String>,
    mut prefixes: Vec<String>,
) -> Result<BTreeSet<String>, String> {
    let (mut roots, mut visited_files) = (BTreeSet::new(), BTreeSet::new());
    while let Some(prefix) = prefixes.pop() {
        for (file, text) in
            sources.iter().filter(|(file, _)| file.starts_with(&prefix) && visited_files.insert(*file))
        {
            let tokens: TokenStream = text.parse().map_err(|error| format!("{file}: {error}"))?;
            let mut included_paths = Vec::new();
            collect_first_path_segments(tokens, &mut roots, &mut included_paths);
            for path in included_paths {
                let path = resolve_relative_path(file, &path);
                // If `#[path]` names a `mod.rs`, scan its whole directory.
                prefixes.push(path.strip_suffix("/mod.rs").map(|dir| format!("{dir}/")).unwrap_or(path));
            }
        }
    }
    Ok(roots)
}

/// Scans `tokens`, adding the first segment of each Rust path to `roots`, and the value of each `#[path]` attribute to
/// `included_paths`.
fn collect_first_path_segments(
    tokens: TokenStream,
    roots: &mut BTreeSet<String>,
    included_paths: &mut Vec<String>,
) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    if let [TokenTree::Ident(key), TokenTree::Punct(equals), TokenTree::Literal(value)] = &tokens[..]
        && key == "path"
        && equals.as_char() == '='
    {
        included_paths.push(value.to_string().trim_matches('"').to_owned());
    }
    let mut pos = 0;
    while let Some(token) = tokens.get(pos) {
        let continues_path = pos >= 2 && starts_with_path_separator(&tokens[pos - 2..]);
        pos += 1;
        match token {
            TokenTree::Group(group) => collect_first_path_segments(group.stream(), roots, included_paths),
            TokenTree::Ident(ident) if ident == "use" => {
                let (paths, token_count) = expand_use_tree(&tokens[pos..], &[]);
                pos += token_count;
                roots.extend(paths.into_iter().filter_map(|(segments, _)| segments.into_iter().next()));
            }
            TokenTree::Ident(ident) if !continues_path && starts_with_path_separator(&tokens[pos..]) => {
                roots.insert(ident.to_string());
            }
            _ => {}
        }
    }
}

/// Resolves `path` against the directory of `file`.
fn resolve_relative_path(file: &str, path: &str) -> String {
    let mut segments: Vec<&str> = file.split('/').collect();
    segments.pop();
    for segment in path.split('/').filter(|segment| *segment != ".") {
        if segment == ".." {
            segments.pop();
        } else {
            segments.push(segment);
        }
    }
    segments.join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the unused-dependency report for a crate that depends on `tokio-util`.
    fn violations_text(kind: Option<&str>, files: &[(&str, &str)]) -> String {
        let sources: BTreeMap<_, _> =
            files.iter().map(|(file, text)| (file.to_string(), text.to_string())).collect();
        let violations = check_unused_dependencies(
            &WorkspaceMetadata::with_one_dependency("a", "tokio-util", kind),
            &sources,
        )
        .unwrap();
        violations.iter().map(Violation::to_string).collect()
    }

    #[test]
    fn dependency_is_used_if_path_starts_with_it() {
        for text in [
            "use tokio_util::{a, b};",
            "pub use tokio_util as util;",
            "#[derive(Debug, tokio_util::Error)] struct A;",
            "struct A { field: tokio_util::B }",
            "fn a() { assert!(tokio_util::b()); }",
        ] {
            assert_eq!(violations_text(None, &[("member/src/lib.rs", text)]), "", "{text}");
        }
        for text in [
            "// tokio_util::a",
            "/// [`tokio_util::a`]\nconst A: &str = \"tokio_util::a\";",
            "fn a(tokio_util: u8) { other::tokio_util::b(); }",
            "use other::{tokio_util::A, B};",
        ] {
            let report = violations_text(None, &[("member/src/lib.rs", text)]);
            assert!(report.starts_with("member/Cargo.toml: tokio-util is unused"), "{text}: {report}");
        }
    }

    #[test]
    fn each_kind_of_dependency_is_used_by_its_own_files() {
        let violations_for_file = |kind, file| violations_text(kind, &[(file, "use tokio_util::A;")]);
        assert!(
            violations_for_file(None, "member/tests/a/main.rs").contains("move it to [dev-dependencies]")
        );
        assert!(violations_for_file(None, "member/build.rs").contains("remove it from [dependencies]"));
        assert!(
            violations_for_file(None, "member/nested/src/lib.rs").contains("remove it from [dependencies]")
        );
        for file in ["member/src/lib.rs", "member/tests/a/main.rs", "member/benches/a.rs"] {
            assert_eq!(violations_for_file(Some("dev"), file), "");
            assert!(violations_for_file(Some("build"), file).contains("remove it from [build-dependencies]"));
        }
        assert_eq!(violations_for_file(Some("build"), "member/build.rs"), "");
        assert!(
            violations_for_file(Some("dev"), "member/build.rs").contains("remove it from [dev-dependencies]")
        );
    }

    #[test]
    fn counts_uses_in_files_included_from_another_crate() {
        let files = [
            ("other/tests/support/mod.rs", "mod server;"),
            ("other/tests/support/server.rs", "use tokio_util::A;"),
            ("member/tests/a/main.rs", r#"#[path = "../../../other/tests/support/mod.rs"] mod support;"#),
        ];
        assert_eq!(violations_text(Some("dev"), &files), "");
        assert_ne!(violations_text(Some("dev"), &files[..2]), "");
    }

    #[test]
    fn dependency_of_only_workspace_hack_is_unused() {
        let unused_violations = |package| {
            check_workspace_dependencies(
                &WorkspaceMetadata::with_one_dependency(package, "tokio", None),
                &["tokio"],
            )
        };
        assert_eq!(unused_violations("a").len(), 0);
        assert_eq!(unused_violations(WORKSPACE_HACK_CRATE).len(), 1);
    }
}
