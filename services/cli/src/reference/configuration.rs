//! Generates the reference page for the keys of `node.toml`.

use super::{head, table};
use crate::config::keys::{Key, Unset, sections};

const ABOUT: &str = "\
A node reads its configuration from node.toml at startup. To get started, run `meridian config example`, which prints a
[node.toml](node.toml) with every key and its default. An unknown key is an error, reported with its line number.

| type | format |
| --- | --- |
| size | an integer followed by B (the default), KiB, MiB, GiB, TiB, kB, MB, GB or TB: `\"64MiB\"` |
| duration | an integer followed by us, ms, s, m or h: `\"80ms\"` |
| text, number, true or false | standard TOML. Relative paths are resolved from the directory of node.toml |
";

pub fn page() -> String {
    let mut page = head("node.toml", "`services/node/src/config`") + ABOUT;
    for section in sections() {
        page += &format!("\n## `{}`\n\n{}\n", section.header, section.what);
        if let Some(kind) = &section.any_key {
            page += &format!("\nEach value is a {kind}.\n");
        }
        if !section.keys.is_empty() {
            page += "\n";
            page += &table(["key", "type", "default", "description"], section.keys.iter().map(row));
        }
    }
    page
}

fn row(key: &Key) -> [String; 4] {
    let unset = match &key.unset {
        Unset::Refused => "required".to_owned(),
        Unset::Nothing => "none".to_owned(),
        Unset::Value(value) => format!("`{value}`"),
        Unset::Words(words) => words.clone(),
    };
    [format!("`{}`", key.name), key.kind.clone(), unset, key.what.clone()]
}
