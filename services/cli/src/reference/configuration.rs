//! Generates the reference page for the keys of `node.toml`.

use super::{markdown_table, page_header};
use crate::config::keys::{ConfigKey, KeyDefault, config_sections};

const CONFIG_PAGE_INTRO: &str = "\
A node reads its configuration from node.toml at startup. To get started, run `meridian config example`, which prints a
[node.toml](node.toml) with every key and its default. An unknown key is an error, reported with its line number.

| type | format |
| --- | --- |
| size | an integer followed by B (the default), KiB, MiB, GiB, TiB, kB, MB, GB or TB: `\"64MiB\"` |
| duration | an integer followed by us, ms, s, m or h: `\"80ms\"` |
| text, number, true or false | standard TOML. Relative paths are resolved from the directory of node.toml |
";

pub fn render_page() -> String {
    let mut page = page_header("node.toml", "`services/node/src/config`") + CONFIG_PAGE_INTRO;
    for section in config_sections() {
        page += &format!("\n## `{}`\n\n{}\n", section.header, section.description);
        if let Some(kind) = &section.user_defined_value_type {
            page += &format!("\nEach value is a {kind}.\n");
        }
        if !section.keys.is_empty() {
            page += "\n";
            page += &markdown_table(
                ["key", "type", "default", "description"],
                section.keys.iter().map(key_table_row),
            );
        }
    }
    page
}

fn key_table_row(key: &ConfigKey) -> [String; 4] {
    let default = match &key.default {
        KeyDefault::Required => "required".to_owned(),
        KeyDefault::Unset => "none".to_owned(),
        KeyDefault::Value(value) => format!("`{value}`"),
        KeyDefault::MachineDependent(text) => text.clone(),
    };
    [format!("`{}`", key.name), key.type_name.clone(), default, key.description.clone()]
}
