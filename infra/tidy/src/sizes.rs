//! Checks two limits on code size: the lines in a crate, and the number of files with `impl` blocks for one type.

use std::collections::{BTreeMap, BTreeSet};

use crate::Violation;

const MAX_CRATE_LINES: usize = 15_000;
const MAX_IMPL_FILES_PER_TYPE: usize = 10;

/// Checks the crate whose `src` directory is `dir`. `files` maps paths below that directory to their text.
///
/// The limit is advisory, because a crate's subject matters more than its size.
pub fn check_crate_size(dir: &str, files: &BTreeMap<String, String>) -> Option<Violation> {
    let line_count: usize = non_test_sources(files).map(|(_, source)| source.lines().count()).sum();
    (line_count > MAX_CRATE_LINES).then(|| Violation {
        location: dir.to_owned(),
        message: format!(
            "{line_count} lines of non-test source, more than {MAX_CRATE_LINES}: consider splitting the crate"
        ),
    })
}

/// Checks the types of a crate. The arguments are those of [`check_crate_size`].
pub fn check_type_sizes(dir: &str, files: &BTreeMap<String, String>) -> Vec<Violation> {
    let mut impl_files_by_type: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (path, source) in non_test_sources(files) {
        for name in source.lines().filter_map(parse_impl_type_name) {
            impl_files_by_type.entry(name).or_default().insert(path);
        }
    }
    impl_files_by_type
        .iter()
        .filter(|(_, paths)| paths.len() > MAX_IMPL_FILES_PER_TYPE)
        .map(|(name, paths)| Violation {
            location: dir.to_owned(),
            message: format!(
                "{name} has impl blocks in {} files, but the limit is {MAX_IMPL_FILES_PER_TYPE}: use functions or a new type",
                paths.len()
            ),
        })
        .collect()
}

/// The path and text of each file, without test files and test modules.
fn non_test_sources(files: &BTreeMap<String, String>) -> impl Iterator<Item = (&str, &str)> {
    files
        .iter()
        .filter(|(path, _)| !is_test_file(path))
        .map(|(path, text)| (path.as_str(), text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text)))
}

fn is_test_file(path: &str) -> bool {
    path.split(['/', '_', '.']).any(|word| word == "tests")
}

/// The name of the type whose `impl` block starts on this line.
fn parse_impl_type_name(line: &str) -> Option<&str> {
    let header = line.strip_prefix("impl").filter(|rest| rest.starts_with([' ', '<']))?;
    let self_type = match header.rsplit_once(" for ") {
        Some((_, self_type)) => self_type,
        None => header.split_once("> ").filter(|_| header.starts_with('<')).map_or(header, |(_, rest)| rest),
    };
    self_type.trim_start().split(['<', ' ']).next()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violation_count(files: usize, file_suffix: &str, text: &str) -> usize {
        let files = (0..files).map(|index| (format!("{index}{file_suffix}.rs"), text.to_owned())).collect();
        let dir = "services/x/src";
        check_type_sizes(dir, &files).len() + usize::from(check_crate_size(dir, &files).is_some())
    }

    #[test]
    fn finds_the_implemented_type() {
        for line in ["impl A {", "impl<T: B<C>> A<T> {", "impl<'a> From<B<'a>> for A<'a> {"] {
            assert_eq!(parse_impl_type_name(line), Some("A"), "{line}");
        }
        assert_eq!(parse_impl_type_name("implies"), None);
    }

    #[test]
    fn limits_files_with_impl_blocks_per_type() {
        assert_eq!(violation_count(MAX_IMPL_FILES_PER_TYPE, "", "impl A {}\nimpl B for A {}\n"), 0);
        assert_eq!(violation_count(MAX_IMPL_FILES_PER_TYPE + 1, "", "impl A {}\n"), 1);
    }

    #[test]
    fn counts_only_non_test_lines() {
        let oversized_source = "\n".repeat(MAX_CRATE_LINES + 1);
        assert_eq!(violation_count(1, "", &oversized_source), 1);
        assert_eq!(violation_count(1, "_tests", &oversized_source), 0);
        assert_eq!(violation_count(1, "", &format!("#[cfg(test)]\nmod tests {{{oversized_source}")), 0);
    }
}
