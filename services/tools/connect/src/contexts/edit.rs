//! Edits the text of `contexts.toml` while preserving the user's comments, ordering and formatting.

use meridian_sdk::settings::contexts::{CONTEXT_KEYS, Context, ContextName, Contexts};
use toml_edit::{DocumentMut, Item, Table, TableLike, TomlError, Value};

const CURRENT: &str = "current";
const CONTEXTS: &str = "contexts";

/// Applies the differences between `before` and `after` to `text`.
///
/// # Errors
/// Fails if `text` is not valid TOML.
pub(super) fn edit(text: &str, before: &Contexts, after: &Contexts) -> Result<String, TomlError> {
    let mut file: DocumentMut = text.parse()?;
    if before.current != after.current {
        match &after.current {
            Some(name) => set(file.as_table_mut(), CURRENT, Value::from(name.as_str())),
            None => remove_current(&mut file),
        }
    }
    let is_new = |name: &&ContextName| !before.contexts.contains_key(*name);
    let gone = before.contexts.iter().filter(|(name, _)| !after.contexts.contains_key(*name));
    for (name, context) in gone {
        let renamed = after.contexts.keys().filter(is_new).find(|new| after.contexts[*new] == *context);
        match renamed {
            Some(new) => rename(&mut file, name.as_str(), new.as_str()),
            None => remove(&mut file, name.as_str()),
        }
    }
    for (name, context) in &after.contexts {
        if before.contexts.get(name) != Some(context) {
            write(&mut file, name.as_str(), context)?;
        }
    }
    Ok(file.to_string())
}

/// Returns the `contexts` table, whether standard or inline, and creates it if it is missing.
fn contexts(file: &mut DocumentMut) -> Option<&mut dyn TableLike> {
    let mut none = Table::new();
    // An implicit table has no `[contexts]` header.
    none.set_implicit(true);
    file.entry(CONTEXTS).or_insert(Item::Table(none)).as_table_like_mut()
}

fn write(file: &mut DocumentMut, name: &str, context: &Context) -> Result<(), TomlError> {
    // A context is always representable in TOML. The caller would detect a failure when it parses the result.
    let said = toml::Table::try_from(context).unwrap_or_default();
    let Some(contexts) = contexts(file) else { return Ok(()) };
    if contexts.get(name).is_none_or(|known| !known.is_table_like()) {
        contexts.insert(name, Item::Table(Table::new()));
    }
    let Some(own) = contexts.get_mut(name).and_then(Item::as_table_like_mut) else { return Ok(()) };
    for key in CONTEXT_KEYS.into_iter().filter(|key| !said.contains_key(*key)) {
        own.remove(key);
    }
    for (key, value) in &said {
        set(own, key, value.to_string().parse()?);
    }
    Ok(())
}

/// Sets a key unless it already has that value, and preserves the surrounding comments and whitespace.
fn set(table: &mut dyn TableLike, key: &str, mut value: Value) {
    let says = |value: &Value| format!("x = {value}").parse::<toml::Table>().ok();
    value.decor_mut().clear();
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(known) if says(known) == says(&value) => {}
        Some(known) => {
            *value.decor_mut() = known.decor().clone();
            *known = value;
        }
        None => _ = table.insert(key, Item::Value(value)),
    }
}

fn rename(file: &mut DocumentMut, name: &str, to: &str) {
    if let Some(contexts) = contexts(file)
        && let Some(context) = contexts.remove(name)
    {
        // The table retains its position in the file.
        contexts.insert(to, context);
    }
}

fn remove(file: &mut DocumentMut, name: &str) {
    let removed = contexts(file).and_then(|contexts| contexts.remove(name));
    if let Some(Item::Table(table)) = removed {
        let above = table.decor().prefix().and_then(|above| above.as_str()).unwrap_or_default().to_owned();
        leave(file, &above, table.position().unwrap_or(isize::MAX));
    }
}

fn remove_current(file: &mut DocumentMut) {
    if let Some((key, _)) = file.as_table_mut().remove_entry(CURRENT) {
        let above = key.leaf_decor().prefix().and_then(|above| above.as_str()).unwrap_or_default().to_owned();
        leave(file, &above, isize::MIN);
    }
}

/// Preserves the comments above a removed item that a blank line separates from it. They move above the next table, or
/// to the end of the file.
fn leave(file: &mut DocumentMut, above: &str, position: isize) {
    let Some((stays, _)) = above.rsplit_once("\n\n").filter(|(stays, _)| !stays.trim().is_empty()) else {
        return;
    };
    let stays = format!("{stays}\n");
    let tables = contexts(file).into_iter().flat_map(|contexts| contexts.iter_mut());
    let tables = tables.filter_map(|(_, item)| item.as_table_mut());
    let next = tables
        .filter(|table| table.position().is_some_and(|at| at > position))
        .min_by_key(|table| table.position());
    match next {
        Some(next) => {
            let above = next.decor().prefix().and_then(|above| above.as_str()).unwrap_or_default();
            let above = format!("{stays}{above}");
            next.decor_mut().set_prefix(above);
        }
        None => {
            let end = file.trailing().as_str().unwrap_or_default();
            let end = format!("{stays}{end}");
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
    fn after(text: &str, change: impl FnOnce(&mut Contexts)) -> String {
        let before = parse(text).unwrap();
        let mut contexts = before.clone();
        change(&mut contexts);
        let edited = edit(text, &before, &contexts).unwrap();
        assert_eq!(parse(&edited).unwrap(), contexts, "{edited}");
        edited
    }

    #[test]
    fn what_a_user_wrote_stays() {
        assert_eq!(after(FILE, |_| {}), FILE);
        let used = after(FILE, |contexts| contexts.select(&name("lab")).unwrap());
        assert_eq!(used, FILE.replace("\"prod\" # not lab", "\"lab\" # not lab"));
        let renamed = after(FILE, |contexts| contexts.rename(&name("prod"), name("shop")).unwrap());
        assert_eq!(
            renamed,
            FILE.replace("\"prod\" #", "\"shop\" #").replace("contexts.prod", "contexts.shop")
        );
        let changed = after(FILE, |contexts| {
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
        let added = after(FILE, |contexts| {
            let new = Context { region: Some("us".into()), ..Context::default() };
            contexts.add(name("ada@new"), new, false).unwrap();
        });
        assert!(added.contains("\n\n[contexts.\"ada@new\"]\nregion = \"us\"\n"), "{added}");
        assert!(added.starts_with(FILE.split("# The end").next().unwrap()), "{added}");
    }

    #[test]
    fn only_what_stands_directly_above_goes_too() {
        let gone = after(FILE, |contexts| _ = contexts.delete(&name("prod")).unwrap());
        assert!(
            gone.contains("# Clusters of the shop.\n") && gone.contains("# Mine.\n[contexts.lab]"),
            "{gone}"
        );
        assert!(!gone.contains("most of the time") && !gone.contains("Ask ops"), "{gone}");
        let none = after(&gone, |contexts| _ = contexts.delete(&name("lab")).unwrap());
        assert!(none.contains("# Clusters of the shop.\n") && none.contains("# The end."), "{none}");
    }

    #[test]
    fn a_file_is_begun_and_other_ways_to_write_it_are_kept() {
        let begun = after("", |contexts| contexts.add(name("prod"), Context::default(), false).unwrap());
        assert_eq!(begun, "current = \"prod\"\n\n[contexts.prod]\n");
        let inline = "contexts = { prod = { region = \"us\" }, lab = { region = \"eu\" } }\n";
        let moved = after(inline, |contexts| {
            let ap = Context { region: Some("ap".into()), ..Context::default() };
            contexts.add(name("prod"), ap, true).unwrap();
        });
        assert_eq!(moved, inline.replace("us", "ap"));
        after(inline, |contexts| _ = contexts.delete(&name("lab")).unwrap());
        after(inline, |contexts| contexts.add(name("new"), Context::default(), false).unwrap());
    }
}
