//! Detects import cycles between modules, which prevent reading, testing or moving one module without the others.
//!
//! Sibling modules, whether files or directories, must not form a cycle through any of their files. A module and its
//! descendants may import each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;
use crate::modules::ModuleTree;

/// Modules in cycles that predate this check. The list may only shrink.
pub const KNOWN_CYCLIC_MODULES: &[&str] = &[
    "benches/src/kafka/publisher",
    "benches/src/kafka/server",
    "benches/src/kafka/settings",
    "chaos/live/src/host_lock",
    "chaos/live/src/net",
    "chaos/live/src/wan",
    "chaos/live/src/cluster",
    "chaos/sim/src/run",
    "chaos/sim/src/cluster",
    "services/sdk/rust/src/admin",
    "services/sdk/rust/src/client",
    "services/sdk/rust/src/consumer",
    "services/sdk/rust/src/publisher",
    "services/sdk/rust/src/publisher/core",
    "services/sdk/rust/src/publisher/partition",
    "services/sdk/rust/src/publisher/receipt",
    "services/sdk/rust/src/node_errors",
    "services/log/storage/src/identity",
    "services/log/storage/src/round",
    "services/log/storage/src/volume",
];

/// A set of modules that all import each other, directly or indirectly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportCycle {
    /// Module paths from the repository root: a file without `.rs`, or a directory.
    pub modules: BTreeSet<String>,
    /// The file-level imports that form the cycle.
    pub imports: Vec<String>,
}

/// Finds the import cycles of a crate. `dir` is its `src` directory, and `sources` maps paths relative to it to file
/// contents.
///
/// # Errors
/// A file cannot be tokenised.
pub fn find_cycles(dir: &str, sources: &BTreeMap<String, String>) -> Result<Vec<ImportCycle>, String> {
    let mut cycles = Vec::new();
    for root in ["lib.rs", "main.rs"] {
        let modules = ModuleTree::read(root, sources).map_err(|error| format!("{dir}/{error}"))?;
        let mut imports_by_pair: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
        for (from, to) in modules.imports() {
            let common_prefix_len = from.iter().zip(to).take_while(|(left, right)| left == right).count();
            let sibling_modules =
                [from, to].map(|path| format!("{dir}/{}", path[..=common_prefix_len].join("/")));
            let import_description = format!("{} imports {}", modules.file_path(from), modules.file_path(to));
            imports_by_pair.entry(sibling_modules.into()).or_default().push(import_description);
        }
        for modules in find_mutually_importing_modules(imports_by_pair.keys()) {
            let is_in_cycle = |(from, to): &(String, String)| modules.contains(from) && modules.contains(to);
            let imports =
                imports_by_pair.iter().filter(|(pair, _)| is_in_cycle(pair)).flat_map(|(_, imports)| imports);
            cycles.push(ImportCycle { imports: imports.cloned().collect(), modules });
        }
    }
    Ok(cycles)
}

type ImportGraph<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the strongly connected components that contain a cycle.
fn find_mutually_importing_modules<'a>(
    pairs: impl Iterator<Item = &'a (String, String)>,
) -> BTreeSet<BTreeSet<String>> {
    let mut edges = ImportGraph::new();
    for (from, to) in pairs {
        edges.entry(from).or_default().insert(to);
    }
    let cycle_through = |start: &&str| -> BTreeSet<String> {
        let descendants = modules_reachable_from(&edges, start).into_iter();
        descendants
            .filter(|other| modules_reachable_from(&edges, other).contains(start))
            .map(str::to_owned)
            .collect()
    };
    edges.keys().map(cycle_through).filter(|cycle| !cycle.is_empty()).collect()
}

fn modules_reachable_from<'a>(edges: &ImportGraph<'a>, start: &str) -> BTreeSet<&'a str> {
    let mut visited = BTreeSet::new();
    let mut stack: Vec<&'a str> = edges.get(start).into_iter().flatten().copied().collect();
    while let Some(node) = stack.pop() {
        if visited.insert(node) {
            stack.extend(edges.get(node).into_iter().flatten());
        }
    }
    visited
}

/// Reports new import cycles, and entries of `known_cyclic_modules` that are no longer in a cycle.
pub fn check_cycles(cycles: &[ImportCycle], known_cyclic_modules: &[&str]) -> Vec<Violation> {
    let mut violations = Vec::new();
    for cycle in cycles {
        if let Some(newly_cyclic_module) =
            cycle.modules.iter().find(|module| !known_cyclic_modules.contains(&module.as_str()))
        {
            let message = format!(
                "is in an import cycle; move the shared code into a lower module:\n    {}",
                cycle.imports.join("\n    ")
            );
            violations.push(Violation { location: newly_cyclic_module.clone(), message });
        }
    }
    let is_still_cyclic = |module: &str| cycles.iter().any(|cycle| cycle.modules.contains(module));
    for module in known_cyclic_modules.iter().filter(|module| !is_still_cyclic(module)) {
        let message =
            "is no longer in a cycle: remove it from KNOWN_CYCLIC_MODULES in infra/tidy/src/cycles.rs"
                .to_owned();
        violations.push(Violation { location: (*module).to_owned(), message });
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles_in(files: &[(&str, &str)]) -> Vec<Vec<String>> {
        let sources = files.iter().map(|(file, text)| ((*file).to_owned(), (*text).to_owned())).collect();
        let cycles = find_cycles("x", &sources).unwrap();
        cycles.into_iter().map(|cycle| cycle.modules.into_iter().collect()).collect()
    }

    #[test]
    fn detects_cycles_in_every_import_form() {
        let root_file = ("lib.rs", "mod a; mod b; mod c; pub use c::C;");
        for (a, b) in [
            ("use crate::b::B;", "use crate::a::{self, A};"),
            ("fn a() { crate::b::f::<u8>(super::b::B { x: 1 }) }", "use super::{a::A as Other};"),
            ("use crate::b::B;", "mod inner { use super::super::a::*; }"),
            ("macro_rules! m { () => { $crate::b::f() } }", "fn b() { assert!(crate::a::f()); }"),
        ] {
            assert_eq!(cycles_in(&[root_file, ("a.rs", a), ("b.rs", b)]), [["x/a", "x/b"]], "{a} {b}");
        }
        let three_module_cycle = [
            root_file,
            ("a.rs", "use crate::b::B;"),
            ("b.rs", "use crate::C;"),
            ("c.rs", "use crate::a::A;"),
        ];
        assert_eq!(
            cycles_in(&three_module_cycle),
            [["x/a", "x/b", "x/c"]],
            "re-exports from the root count too"
        );
    }

    #[test]
    fn ignores_tests_strings_and_parent_child_imports() {
        let root_file = ("lib.rs", "mod a; mod b; pub const N: u8 = 1; use b::B;");
        let file_a = ("a.rs", "mod part; use crate::b::B; struct A;");
        let child_of_a = ("a/part.rs", "use super::A; use crate::b::B;");
        for b in [
            "use crate::N; use std::a::A;",
            "/// [`crate::a::A`]\nfn b() { \"crate::a::A\"; }",
            "#[cfg(test)]\nmod tests { use crate::a::A; }",
            "#[cfg(test)]\n#[path = \"b_tests.rs\"]\nmod tests;",
            "#[cfg(test)] use crate::a::A; struct B;",
        ] {
            let tests = ("b_tests.rs", "use crate::a::A;");
            assert!(cycles_in(&[root_file, file_a, child_of_a, tests, ("b.rs", b)]).is_empty(), "{b}");
        }
    }

    #[test]
    fn detects_cycles_between_directories() {
        let files = [
            ("lib.rs", "mod a; mod b;"),
            ("a/mod.rs", "mod one; mod two;"),
            ("a/one.rs", "use crate::b::one::X;"),
            ("a/two.rs", ""),
            ("b/mod.rs", "mod one; mod two;"),
            ("b/one.rs", ""),
            ("b/two.rs", "use crate::a::two::X;"),
        ];
        assert_eq!(cycles_in(&files), [["x/a", "x/b"]]);
    }

    #[test]
    fn known_cycles_may_only_shrink() {
        let cycle = [ImportCycle { modules: ["a".to_owned(), "b".to_owned()].into(), imports: Vec::new() }];
        assert_eq!(check_cycles(&cycle, &[]).len(), 1);
        assert_eq!(check_cycles(&cycle, &["a", "b"]), []);
        assert_eq!(check_cycles(&cycle, &["a"]).len(), 1, "it has grown");
        assert_eq!(check_cycles(&[], &["a"]).len(), 1, "it is gone");
    }
}
