//! Detects import cycles between modules, which prevent reading, testing or moving one module without the others.
//!
//! Sibling modules, whether files or directories, must not form a cycle through any of their files. A module and its
//! descendants may import each other.

use std::collections::{BTreeMap, BTreeSet};

use crate::Breach;
use crate::modules::Modules;

/// Modules in cycles that predate this check. The list may only shrink.
pub const KNOWN: &[&str] = &[
    "benches/src/kafka/publisher",
    "benches/src/kafka/server",
    "benches/src/kafka/settings",
    "benches/src/measure",
    "benches/src/recovery",
    "chaos/live/src/alone",
    "chaos/live/src/net",
    "chaos/live/src/wan",
    "chaos/live/src/world",
    "chaos/sim/src/run",
    "chaos/sim/src/world",
    "services/sdk/rust/src/admin",
    "services/sdk/rust/src/client",
    "services/sdk/rust/src/consumer",
    "services/sdk/rust/src/publisher",
    "services/sdk/rust/src/publisher/core",
    "services/sdk/rust/src/publisher/partition",
    "services/sdk/rust/src/publisher/receipt",
    "services/sdk/rust/src/trouble",
    "services/log/storage/src/identity",
    "services/log/storage/src/round",
    "services/log/storage/src/volume",
];

/// A set of modules that all import each other, directly or indirectly.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Circle {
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
pub fn circles(folder: &str, texts: &BTreeMap<String, String>) -> Result<Vec<Circle>, String> {
    let mut circles = Vec::new();
    for root in ["lib.rs", "main.rs"] {
        let modules = Modules::read(root, texts).map_err(|why| format!("{folder}/{why}"))?;
        let mut between: BTreeMap<(String, String), Vec<String>> = BTreeMap::new();
        for (from, to) in modules.imports() {
            let shared = from.iter().zip(to).take_while(|(one, other)| one == other).count();
            let beside = [from, to].map(|path| format!("{folder}/{}", path[..=shared].join("/")));
            let import = format!("{} imports {}", modules.file(from), modules.file(to));
            between.entry(beside.into()).or_default().push(import);
        }
        for modules in in_circles(between.keys()) {
            let is_in = |(from, to): &(String, String)| modules.contains(from) && modules.contains(to);
            let imports = between.iter().filter(|(pair, _)| is_in(pair)).flat_map(|(_, imports)| imports);
            circles.push(Circle { imports: imports.cloned().collect(), modules });
        }
    }
    Ok(circles)
}

type Edges<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// Returns the strongly connected components that contain a cycle.
fn in_circles<'a>(pairs: impl Iterator<Item = &'a (String, String)>) -> BTreeSet<BTreeSet<String>> {
    let mut edges = Edges::new();
    for (from, to) in pairs {
        edges.entry(from).or_default().insert(to);
    }
    let circle = |start: &&str| -> BTreeSet<String> {
        let there = reached(&edges, start).into_iter();
        there.filter(|other| reached(&edges, other).contains(start)).map(str::to_owned).collect()
    };
    edges.keys().map(circle).filter(|circle| !circle.is_empty()).collect()
}

fn reached<'a>(edges: &Edges<'a>, start: &str) -> BTreeSet<&'a str> {
    let mut reached = BTreeSet::new();
    let mut waiting: Vec<&'a str> = edges.get(start).into_iter().flatten().copied().collect();
    while let Some(at) = waiting.pop() {
        if reached.insert(at) {
            waiting.extend(edges.get(at).into_iter().flatten());
        }
    }
    reached
}

/// Reports new cycles, and entries of `known` that are no longer in a cycle.
pub fn check_circles(circles: &[Circle], known: &[&str]) -> Vec<Breach> {
    let mut breaches = Vec::new();
    for circle in circles {
        if let Some(new) = circle.modules.iter().find(|module| !known.contains(&module.as_str())) {
            let what = format!(
                "leads back to itself; move what these share into a module below them:\n    {}",
                circle.imports.join("\n    ")
            );
            breaches.push(Breach { place: new.clone(), what });
        }
    }
    let is_left = |module: &str| circles.iter().any(|circle| circle.modules.contains(module));
    for module in known.iter().filter(|module| !is_left(module)) {
        let what = "is in no circle any more: take it off KNOWN in infra/tidy/src/circles.rs".to_owned();
        breaches.push(Breach { place: (*module).to_owned(), what });
    }
    breaches
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(files: &[(&str, &str)]) -> Vec<Vec<String>> {
        let texts = files.iter().map(|(file, text)| ((*file).to_owned(), (*text).to_owned())).collect();
        let circles = circles("x", &texts).unwrap();
        circles.into_iter().map(|circle| circle.modules.into_iter().collect()).collect()
    }

    #[test]
    fn files_that_import_each_other_are_found_however_they_say_it() {
        let root = ("lib.rs", "mod a; mod b; mod c; pub use c::C;");
        for (a, b) in [
            ("use crate::b::B;", "use crate::a::{self, A};"),
            ("fn a() { crate::b::f::<u8>(super::b::B { x: 1 }) }", "use super::{a::A as Other};"),
            ("use crate::b::B;", "mod inner { use super::super::a::*; }"),
            ("macro_rules! m { () => { $crate::b::f() } }", "fn b() { assert!(crate::a::f()); }"),
        ] {
            assert_eq!(found(&[root, ("a.rs", a), ("b.rs", b)]), [["x/a", "x/b"]], "{a} {b}");
        }
        let three =
            [root, ("a.rs", "use crate::b::B;"), ("b.rs", "use crate::C;"), ("c.rs", "use crate::a::A;")];
        assert_eq!(found(&three), [["x/a", "x/b", "x/c"]], "also by what the root gives on");
    }

    #[test]
    fn one_way_tests_texts_and_a_module_with_its_own_are_no_circle() {
        let root = ("lib.rs", "mod a; mod b; pub const N: u8 = 1; use b::B;");
        let a = ("a.rs", "mod part; use crate::b::B; struct A;");
        let part = ("a/part.rs", "use super::A; use crate::b::B;");
        for b in [
            "use crate::N; use std::a::A;",
            "/// [`crate::a::A`]\nfn b() { \"crate::a::A\"; }",
            "#[cfg(test)]\nmod tests { use crate::a::A; }",
            "#[cfg(test)]\n#[path = \"b_tests.rs\"]\nmod tests;",
            "#[cfg(test)] use crate::a::A; struct B;",
        ] {
            let tests = ("b_tests.rs", "use crate::a::A;");
            assert!(found(&[root, a, part, tests, ("b.rs", b)]).is_empty(), "{b}");
        }
    }

    #[test]
    fn folders_import_one_way_whichever_of_their_files_do() {
        let folders = [
            ("lib.rs", "mod a; mod b;"),
            ("a/mod.rs", "mod one; mod two;"),
            ("a/one.rs", "use crate::b::one::X;"),
            ("a/two.rs", ""),
            ("b/mod.rs", "mod one; mod two;"),
            ("b/one.rs", ""),
            ("b/two.rs", "use crate::a::two::X;"),
        ];
        assert_eq!(found(&folders), [["x/a", "x/b"]]);
    }

    #[test]
    fn known_circles_may_only_shrink() {
        let circle = [Circle { modules: ["a".to_owned(), "b".to_owned()].into(), imports: Vec::new() }];
        assert_eq!(check_circles(&circle, &[]).len(), 1);
        assert_eq!(check_circles(&circle, &["a", "b"]), []);
        assert_eq!(check_circles(&circle, &["a"]).len(), 1, "it has grown");
        assert_eq!(check_circles(&[], &["a"]).len(), 1, "it is gone");
    }
}
