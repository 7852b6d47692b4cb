//! Edits the text of `contexts.toml` while preserving the user's comments, ordering and formatting.

use meridian_sdk::settings::contexts::{CONTEXT_KEYS, Context, ContextName, Contexts};
use toml_edit::{DocumentMut, Item, Table, TableLike, TomlError, Value};

const CURRENT: &str = "current";
const CONTEXTS: &str = "contexts";

/// Applies the differences between `old_contexts` and `new_contexts` to `text`.
///
/// # Errors
/// Fails if `text` is not valid TOML.
pub(super) fn edit(text: &str, before: &Contexts, after: &Contexts) -> Result<String, TomlError> {
    let mut file: DocumentMut = text.parse()?;
    if before.current != after.current {
        match &after.current {
            Some(name) => set_value(file.as_table_mut(), CURRENT, Value::from(name.as_str())),
            None => remove_current(&mut file),
        }
    }
    let is_new = |name: &&ContextName| !before.contexts.contains_key(*name);
    let removed = before.contexts.iter().filter(|(name, _)| !after.contexts.contains_key(*name));
    for (name, context) in removed {
        let renamed = after.contexts.keys().filter(is_new).find(|new| after.contexts[*new] == *context);
        match renamed {
            Some(new) => rename(&mut file, name.as_str(), new.as_str()),
            None => remove(&mut file, name.as_str()),
        }
    }
    for (name, context) in &after.contexts {
        if before.contexts.get(name) != Some(context) {
            write_context(&mut file, name.as_str(), context)?;
        }
    }
    Ok(file.to_string())
}

/// Returns the `contexts` table, whether standard or inline, and creates it if it is missing.
fn contexts_table(file: &mut DocumentMut) -> Option<&mut dyn TableLike> {
    let mut empty = Table::new();
    // An implicit table has no `[contexts]` header.
    empty.set_implicit(true);
    file.entry(CONTEXTS).or_insert(Item::Table(empty)).as_table_like_mut()
}

fn write_context(file: &mut DocumentMut, name: &str, context: &Context) -> Result<(), TomlError> {
    // A context is always representable in TOML. If conversion failed anyway, the caller would notice when it parses
    // the edited text.
    let fields = toml::Table::try_from(context).unwrap_or_default();
    let Some(contexts) = contexts_table(file) else { return Ok(()) };
    if contexts.get(name).is_none_or(|existing| !existing.is_table_like()) {
        contexts.insert(name, Item::Table(Table::new()));
    }
    let Some(table) = contexts.get_mut(name).and_then(Item::as_table_like_mut) else { return Ok(()) };
    for key in CONTEXT_KEYS.into_iter().filter(|key| !fields.contains_key(*key)) {
        table.remove(key);
    }
    for (key, value) in &fields {
        set_value(table, key, value.to_string().parse()?);
    }
    Ok(())
}

/// Sets a TOML key unless it already has that value, and preserves the surrounding comments and whitespace.
fn set_value(table: &mut dyn TableLike, key: &str, mut value: Value) {
    let normalise = |value: &Value| format!("x = {value}").parse::<toml::Table>().ok();
    value.decor_mut().clear();
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(existing) if normalise(existing) == normalise(&value) => {}
        Some(existing) => {
            *value.decor_mut() = existing.decor().clone();
            *existing = value;
        }
        None => _ = table.insert(key, Item::Value(value)),
    }
}

fn rename(file: &mut DocumentMut, name: &str, new_name: &str) {
    if let Some(contexts) = contexts_table(file)
        && let Some(context) = contexts.remove(name)
    {
        // The renamed table keeps its position in the file.
        contexts.insert(new_name, context);
    }
}

fn remove(file: &mut DocumentMut, name: &str) {
    let removed = contexts_table(file).and_then(|contexts| contexts.remove(name));
    if let Some(Item::Table(table)) = removed {
        let prefix = table.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default().to_owned();
        keep_detached_comments(file, &prefix, table.position().unwrap_or(isize::MAX));
    }
}

fn remove_current(file: &mut DocumentMut) {
    if let Some((key, _)) = file.as_table_mut().remove_entry(CURRENT) {
        let prefix =
            key.leaf_decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default().to_owned();
        keep_detached_comments(file, &prefix, isize::MIN);
    }
}

/// Keeps comments that stood above a removed item but were separated from it by a blank line. They move above the next
/// table, or to the end of the file.
fn keep_detached_comments(file: &mut DocumentMut, prefix: &str, position: isize) {
    let Some((detached, _)) = prefix.rsplit_once("\n\n").filter(|(detached, _)| !detached.trim().is_empty())
    else {
        return;
    };
    let detached = format!("{detached}\n");
    let tables = contexts_table(file).into_iter().flat_map(|contexts| contexts.iter_mut());
    let tables = tables.filter_map(|(_, item)| item.as_table_mut());
    let next = tables
        .filter(|table| table.position().is_some_and(|table_position| table_position > position))
        .min_by_key(|table| table.position());
    match next {
        Some(next) => {
            let prefix = next.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default();
            let prefix = format!("{detached}{prefix}");
            next.decor_mut().set_prefix(prefix);
        }
        None => {
            let end = file.trailing().as_str().unwrap_or_default();
            let end = format!("{detached}{end}");
            file.set_trailing(end);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::parse;
    use super::*;

    const FILE: &str = r#"# Clusters of the shop.

# This one, most of the time.
current = "prod" # not lab

# Ask ops before you change anything.
[contexts.prod]
endpoints = [ "https://a:7401" ] # the load balancer
api_key_file = '/home/ada/prod.key'

# Mine.
[contexts.lab]
endpoints = ["http://127.0.0.1:7401"]
# The end.
"#;

    fn name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    /// Applies `change`, checks that the edited text parses to the changed contexts, and returns the text.
    fn apply_edit(text: &str, change: impl FnOnce(&mut Contexts)) -> String {
        let before = parse(text).unwrap();
        let mut contexts = before.clone();
        change(&mut contexts);
        let edited = edit(text, &before, &contexts).unwrap();
        assert_eq!(parse(&edited).unwrap(), contexts, "{edited}");
        edited
    }

    #[test]
    fn preserves_comments_and_formatting() {
        assert_eq!(apply_edit(FILE, |_| {}), FILE);
        let selected = apply_edit(FILE, |contexts| contexts.select(&name("lab")).unwrap());
        assert_eq!(selected, FILE.replace("\"prod\" # not lab", "\"lab\" # not lab"));
        let renamed = apply_edit(FILE, |contexts| contexts.rename(&name("prod"), name("shop")).unwrap());
        assert_eq!(
            renamed,
            FILE.replace("\"prod\" #", "\"shop\" #").replace("contexts.prod", "contexts.shop")
        );
        let changed = apply_edit(FILE, |contexts| {
            let mut prod = contexts.get(&name("prod")).unwrap().clone();
            prod.endpoints = vec!["https://b:7401".to_owned()];
            prod.credentials.tls_ca = Some("/ca.crt".into());
            prod.credentials.api_key_file = None;
            contexts.add(name("prod"), prod, true).unwrap();
        });
        assert_eq!(
            changed,
            FILE.replace("[ \"https://a:7401\" ]", "[\"https://b:7401\"]")
                .replace("api_key_file = '/home/ada/prod.key'", "tls_ca = \"/ca.crt\"")
        );
        let added = apply_edit(FILE, |contexts| {
            let new = Context { region: Some("us".into()), ..Context::default() };
            contexts.add(name("ada@new"), new, false).unwrap();
        });
        assert!(added.contains("\n\n[contexts.\"ada@new\"]\nregion = \"us\"\n"), "{added}");
        assert!(added.starts_with(FILE.split("# The end").next().unwrap()), "{added}");
    }

    #[test]
    fn removes_only_attached_comments() {
        let without_prod = apply_edit(FILE, |contexts| _ = contexts.delete(&name("prod")).unwrap());
        assert!(
            without_prod.contains("# Clusters of the shop.\n")
                && without_prod.contains("# Mine.\n[contexts.lab]"),
            "{without_prod}"
        );
        assert!(
            !without_prod.contains("most of the time") && !without_prod.contains("Ask ops"),
            "{without_prod}"
        );
        let without_both = apply_edit(&without_prod, |contexts| _ = contexts.delete(&name("lab")).unwrap());
        assert!(
            without_both.contains("# Clusters of the shop.\n") && without_both.contains("# The end."),
            "{without_both}"
        );
    }

    #[test]
    fn creates_file_and_preserves_inline_tables() {
        let created =
            apply_edit("", |contexts| contexts.add(name("prod"), Context::default(), false).unwrap());
        assert_eq!(created, "current = \"prod\"\n\n[contexts.prod]\n");
        let inline = "contexts = { prod = { region = \"us\" }, lab = { region = \"eu\" } }\n";
        let moved = apply_edit(inline, |contexts| {
            let ap = Context { region: Some("ap".into()), ..Context::default() };
            contexts.add(name("prod"), ap, true).unwrap();
        });
        assert_eq!(moved, inline.replace("us", "ap"));
        apply_edit(inline, |contexts| _ = contexts.delete(&name("lab")).unwrap());
        apply_edit(inline, |contexts| contexts.add(name("new"), Context::default(), false).unwrap());
    }
}
