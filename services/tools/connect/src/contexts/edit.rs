//! Edits the text of `contexts.toml` while preserving the user's comments, ordering and formatting.

use meridian_sdk::settings::contexts::{CONTEXT_KEYS, Context, ContextName, Contexts};
use toml_edit::{DocumentMut, Item, Table, TableLike, TomlError, Value};

const CURRENT_CONTEXT_KEY: &str = "current";
const CONTEXTS_TABLE_KEY: &str = "contexts";

/// Applies the differences between `old_contexts` and `new_contexts` to `text`.
///
/// # Errors
/// Fails if `text` is not valid TOML.
pub(super) fn apply_context_changes(
    text: &str,
    old_contexts: &Contexts,
    new_contexts: &Contexts,
) -> Result<String, TomlError> {
    let mut file: DocumentMut = text.parse()?;
    if old_contexts.current != new_contexts.current {
        match &new_contexts.current {
            Some(name) => set_value(file.as_table_mut(), CURRENT_CONTEXT_KEY, Value::from(name.as_str())),
            None => remove_current_context(&mut file),
        }
    }
    let is_added_context = |name: &&ContextName| !old_contexts.contexts.contains_key(*name);
    let removed_contexts =
        old_contexts.contexts.iter().filter(|(name, _)| !new_contexts.contexts.contains_key(*name));
    for (name, context) in removed_contexts {
        let new_context_name = new_contexts
            .contexts
            .keys()
            .filter(is_added_context)
            .find(|new_name| new_contexts.contexts[*new_name] == *context);
        match new_context_name {
            Some(new_name) => rename_context(&mut file, name.as_str(), new_name.as_str()),
            None => remove_context(&mut file, name.as_str()),
        }
    }
    for (name, context) in &new_contexts.contexts {
        if old_contexts.contexts.get(name) != Some(context) {
            write_context(&mut file, name.as_str(), context)?;
        }
    }
    Ok(file.to_string())
}

/// Returns the `contexts` table, whether standard or inline, and creates it if it is missing.
fn contexts_table(file: &mut DocumentMut) -> Option<&mut dyn TableLike> {
    let mut empty_table = Table::new();
    // Make the table implicit, so that no empty `[contexts]` header is written to the file.
    empty_table.set_implicit(true);
    file.entry(CONTEXTS_TABLE_KEY).or_insert(Item::Table(empty_table)).as_table_like_mut()
}

fn write_context(file: &mut DocumentMut, name: &str, context: &Context) -> Result<(), TomlError> {
    // A context is always representable in TOML. If conversion failed anyway, the caller would notice when it parses
    // the edited text.
    let context_fields = toml::Table::try_from(context).unwrap_or_default();
    let Some(contexts) = contexts_table(file) else { return Ok(()) };
    if contexts.get(name).is_none_or(|existing| !existing.is_table_like()) {
        contexts.insert(name, Item::Table(Table::new()));
    }
    let Some(table) = contexts.get_mut(name).and_then(Item::as_table_like_mut) else { return Ok(()) };
    for key in CONTEXT_KEYS.into_iter().filter(|key| !context_fields.contains_key(*key)) {
        table.remove(key);
    }
    for (key, value) in &context_fields {
        set_value(table, key, value.to_string().parse()?);
    }
    Ok(())
}

/// Sets a TOML key unless it already has that value, and preserves the surrounding comments and whitespace.
fn set_value(table: &mut dyn TableLike, key: &str, mut value: Value) {
    let parse_for_comparison = |value: &Value| format!("x = {value}").parse::<toml::Table>().ok();
    value.decor_mut().clear();
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(existing) if parse_for_comparison(existing) == parse_for_comparison(&value) => {}
        Some(existing) => {
            *value.decor_mut() = existing.decor().clone();
            *existing = value;
        }
        None => _ = table.insert(key, Item::Value(value)),
    }
}

fn rename_context(file: &mut DocumentMut, name: &str, new_name: &str) {
    if let Some(contexts) = contexts_table(file)
        && let Some(context) = contexts.remove(name)
    {
        // The renamed table keeps its position in the file.
        contexts.insert(new_name, context);
    }
}

fn remove_context(file: &mut DocumentMut, name: &str) {
    let removed_item = contexts_table(file).and_then(|contexts| contexts.remove(name));
    if let Some(Item::Table(table)) = removed_item {
        let leading_comments =
            table.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default().to_owned();
        keep_detached_comments(file, &leading_comments, table.position().unwrap_or(isize::MAX));
    }
}

fn remove_current_context(file: &mut DocumentMut) {
    if let Some((key, _)) = file.as_table_mut().remove_entry(CURRENT_CONTEXT_KEY) {
        let leading_comments =
            key.leaf_decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default().to_owned();
        keep_detached_comments(file, &leading_comments, isize::MIN);
    }
}

/// Keeps the comments above a removed item that are separated from the item by a blank line. Such comments move above
/// the next table, or to the end of the file.
fn keep_detached_comments(file: &mut DocumentMut, leading_comments: &str, position: isize) {
    let Some((detached_comments, _)) = leading_comments
        .rsplit_once("\n\n")
        .filter(|(detached_comments, _)| !detached_comments.trim().is_empty())
    else {
        return;
    };
    let detached_comments = format!("{detached_comments}\n");
    let tables = contexts_table(file).into_iter().flat_map(|contexts| contexts.iter_mut());
    let tables = tables.filter_map(|(_, item)| item.as_table_mut());
    let next_table = tables
        .filter(|table| table.position().is_some_and(|table_position| table_position > position))
        .min_by_key(|table| table.position());
    match next_table {
        Some(next_table) => {
            let next_comments =
                next_table.decor().prefix().and_then(|prefix| prefix.as_str()).unwrap_or_default();
            let next_comments = format!("{detached_comments}{next_comments}");
            next_table.decor_mut().set_prefix(next_comments);
        }
        None => {
            let trailing_text = file.trailing().as_str().unwrap_or_default();
            let trailing_text = format!("{detached_comments}{trailing_text}");
            file.set_trailing(trailing_text);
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

    fn context_name(text: &str) -> ContextName {
        text.parse().unwrap()
    }

    /// Applies `change`, checks that the edited text parses to the changed contexts, and returns the text.
    fn apply_edit(text: &str, change: impl FnOnce(&mut Contexts)) -> String {
        let old_contexts = parse(text).unwrap();
        let mut contexts = old_contexts.clone();
        change(&mut contexts);
        let edited_text = apply_context_changes(text, &old_contexts, &contexts).unwrap();
        assert_eq!(parse(&edited_text).unwrap(), contexts, "{edited_text}");
        edited_text
    }

    #[test]
    fn preserves_comments_and_formatting() {
        assert_eq!(apply_edit(FILE, |_| {}), FILE);
        let text_after_select = apply_edit(FILE, |contexts| contexts.select(&context_name("lab")).unwrap());
        assert_eq!(text_after_select, FILE.replace("\"prod\" # not lab", "\"lab\" # not lab"));
        let text_after_rename = apply_edit(FILE, |contexts| {
            contexts.rename(&context_name("prod"), context_name("shop")).unwrap()
        });
        assert_eq!(
            text_after_rename,
            FILE.replace("\"prod\" #", "\"shop\" #").replace("contexts.prod", "contexts.shop")
        );
        let text_after_replace = apply_edit(FILE, |contexts| {
            let mut prod_context = contexts.get(&context_name("prod")).unwrap().clone();
            prod_context.endpoints = vec!["https://b:7401".to_owned()];
            prod_context.credentials.tls_ca = Some("/ca.crt".into());
            prod_context.credentials.api_key_file = None;
            contexts.add(context_name("prod"), prod_context, true).unwrap();
        });
        assert_eq!(
            text_after_replace,
            FILE.replace("[ \"https://a:7401\" ]", "[\"https://b:7401\"]")
                .replace("api_key_file = '/home/ada/prod.key'", "tls_ca = \"/ca.crt\"")
        );
        let text_after_add = apply_edit(FILE, |contexts| {
            let new_context = Context { region: Some("us".into()), ..Context::default() };
            contexts.add(context_name("ada@new"), new_context, false).unwrap();
        });
        assert!(text_after_add.contains("\n\n[contexts.\"ada@new\"]\nregion = \"us\"\n"), "{text_after_add}");
        assert!(text_after_add.starts_with(FILE.split("# The end").next().unwrap()), "{text_after_add}");
    }

    #[test]
    fn removes_only_attached_comments() {
        let text_without_prod =
            apply_edit(FILE, |contexts| _ = contexts.delete(&context_name("prod")).unwrap());
        assert!(
            text_without_prod.contains("# Clusters of the shop.\n")
                && text_without_prod.contains("# Mine.\n[contexts.lab]"),
            "{text_without_prod}"
        );
        assert!(
            !text_without_prod.contains("most of the time") && !text_without_prod.contains("Ask ops"),
            "{text_without_prod}"
        );
        let text_without_contexts =
            apply_edit(&text_without_prod, |contexts| _ = contexts.delete(&context_name("lab")).unwrap());
        assert!(
            text_without_contexts.contains("# Clusters of the shop.\n")
                && text_without_contexts.contains("# The end."),
            "{text_without_contexts}"
        );
    }

    #[test]
    fn creates_file_and_preserves_inline_tables() {
        let new_file_text =
            apply_edit("", |contexts| contexts.add(context_name("prod"), Context::default(), false).unwrap());
        assert_eq!(new_file_text, "current = \"prod\"\n\n[contexts.prod]\n");
        let inline_table_text = "contexts = { prod = { region = \"us\" }, lab = { region = \"eu\" } }\n";
        let after_region_change = apply_edit(inline_table_text, |contexts| {
            let ap_context = Context { region: Some("ap".into()), ..Context::default() };
            contexts.add(context_name("prod"), ap_context, true).unwrap();
        });
        assert_eq!(after_region_change, inline_table_text.replace("us", "ap"));
        apply_edit(inline_table_text, |contexts| _ = contexts.delete(&context_name("lab")).unwrap());
        apply_edit(inline_table_text, |contexts| {
            contexts.add(context_name("new"), Context::default(), false).unwrap()
        });
    }
}
