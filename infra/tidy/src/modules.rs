//! Builds a crate's module tree and the imports between its files. It works on tokens, so comments, strings and line
//! breaks do not matter, and macro arguments are included.

use std::collections::{BTreeMap, BTreeSet};

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// Path segments below the crate root.
pub(crate) type ModulePath = Vec<String>;

/// One source file in the module tree. Test code is ignored, because it may import anything.
#[derive(Debug, Default)]
pub(crate) struct Module {
    /// Path relative to the crate's `src`.
    pub file: String,
    uses: Vec<Use>,
    /// Child modules that the file declares.
    children: Vec<ModulePath>,
}

/// A path that a file refers to.
#[derive(Debug)]
struct Use {
    /// Module in which the path appears, which may be an inline module.
    within: ModulePath,
    segments: Vec<String>,
    /// Name under which the item is re-exported, for a `pub use`.
    exported_as: Option<String>,
}

/// All files that are reachable from a crate's root.
#[derive(Debug, Default)]
pub(crate) struct Modules(BTreeMap<ModulePath, Module>);

impl Modules {
    /// Parses a crate from its file contents. `root` is `lib.rs` or `main.rs`.
    ///
    /// # Errors
    /// A file cannot be tokenised.
    pub fn read(root: &str, texts: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut modules = BTreeMap::new();
        let mut waiting = vec![(ModulePath::new(), root.to_owned())];
        while let Some((path, file)) = waiting.pop() {
            let Some(text) = texts.get(&file) else { continue };
            let tokens: TokenStream = text.parse().map_err(|error| format!("{file}: {error}"))?;
            let mut module = Module { file, ..Module::default() };
            module.scan(&tokens.into_iter().collect::<Vec<_>>(), &path);
            for child in &module.children {
                let stem = child.join("/");
                let files = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
                waiting.extend(files.into_iter().map(|file| (child.clone(), file)));
            }
            modules.insert(path, module);
        }
        Ok(Self(modules))
    }

    /// Returns each (importer, imported) pair of modules, except those between a module and its descendants.
    pub fn imports(&self) -> BTreeSet<(&ModulePath, &ModulePath)> {
        let mut imports = BTreeSet::new();
        for (from, module) in &self.0 {
            let named = module.uses.iter().filter_map(|named| self.target(&self.absolute(named)?, 0));
            imports.extend(
                named.filter(|to| !from.starts_with(to) && !to.starts_with(from)).map(|to| (from, to)),
            );
        }
        imports
    }

    /// Returns the file that defines a module.
    pub fn file(&self, path: &ModulePath) -> &str {
        self.0.get(path).map_or("", |module| &module.file)
    }

    /// Resolves a path against the crate root. Returns `None` if it refers to another crate.
    fn absolute(&self, named: &Use) -> Option<ModulePath> {
        let mut path = named.within.clone();
        let mut segments = &named.segments[..];
        match segments.split_first()? {
            (first, rest) if first == "crate" => (path, segments) = (ModulePath::new(), rest),
            (first, rest) if first == "self" => segments = rest,
            (first, _) if first == "super" => {}
            (first, _) => {
                let child = [&path[..], std::slice::from_ref(first)].concat();
                self.0.get(&child)?;
            }
        }
        while let Some((first, rest)) = segments.split_first()
            && first == "super"
        {
            path.pop()?;
            segments = rest;
        }
        path.extend_from_slice(segments);
        Some(path)
    }

    /// Returns the module that defines the item at `path`, following re-exports.
    fn target(&self, path: &[String], depth: usize) -> Option<&ModulePath> {
        const DEEPEST: usize = 8;
        let known = (0..=path.len()).rev().find_map(|len| self.0.get_key_value(&path[..len]));
        let (at, module) = known?;
        let given_on = path.get(at.len()).filter(|_| depth < DEEPEST).and_then(|name| {
            let export = module.uses.iter().find(|export| export.exported_as.as_ref() == Some(name))?;
            self.target(&self.absolute(export)?, depth + 1)
        });
        Some(given_on.unwrap_or(at))
    }
}

impl Module {
    /// Collects the imports and child modules in the tokens of module `scope`.
    fn scan(&mut self, tokens: &[TokenTree], within: &ModulePath) {
        let mut at = 0;
        while let Some(token) = tokens.get(at) {
            at += 1;
            match token {
                TokenTree::Punct(punct) if punct.as_char() == '#' => {
                    let Some(attribute) = tokens.get(at) else { return };
                    at += 1;
                    if attribute.to_string().replace(' ', "") == "[cfg(test)]" {
                        at += item_len(&tokens[at..]);
                    }
                }
                TokenTree::Group(group) => {
                    self.scan(&group.stream().into_iter().collect::<Vec<_>>(), within);
                }
                TokenTree::Ident(ident) if ident == "mod" => {
                    let Some(TokenTree::Ident(name)) = tokens.get(at) else { continue };
                    let child = [&within[..], &[name.to_string()]].concat();
                    if let Some(TokenTree::Group(body)) = tokens.get(at + 1) {
                        self.scan(&body.stream().into_iter().collect::<Vec<_>>(), &child);
                        at += 2;
                    } else {
                        self.children.push(child);
                    }
                }
                TokenTree::Ident(ident) if ident == "use" => {
                    let is_exported =
                        tokens[..at - 1].iter().rev().take(2).any(|token| token.to_string() == "pub");
                    let (leaves, len) = leaves(&tokens[at..], &[]);
                    at += len;
                    self.uses.extend(leaves.into_iter().map(|(segments, name)| Use {
                        within: within.clone(),
                        segments,
                        exported_as: is_exported.then_some(name),
                    }));
                }
                TokenTree::Ident(ident)
                    if ["crate", "self", "super"].iter().any(|root| ident == root)
                        && is_separator(&tokens[at..]) =>
                {
                    let (leaves, len) = leaves(&tokens[at - 1..], &[]);
                    at += len - 1;
                    let named = leaves.into_iter().map(|(segments, _)| segments);
                    self.uses.extend(named.map(|segments| Use {
                        within: within.clone(),
                        segments,
                        exported_as: None,
                    }));
                }
                _ => {}
            }
        }
    }
}

/// Returns the number of tokens in the next item, including its attributes.
fn item_len(tokens: &[TokenTree]) -> usize {
    let is_end = |token: &TokenTree| match token {
        TokenTree::Punct(punct) => punct.as_char() == ';',
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        _ => false,
    };
    tokens.iter().position(is_end).map_or(tokens.len(), |end| end + 1)
}

/// Whether the tokens start with `::`.
pub(crate) fn is_separator(tokens: &[TokenTree]) -> bool {
    let is_colon = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ':');
    tokens.len() > 1 && tokens[..2].iter().all(is_colon)
}

/// Expands a use tree such as `a::{b, c::d as e}`. Returns each path with its local name, and the number of tokens
/// consumed.
pub(crate) fn leaves(tokens: &[TokenTree], before: &[String]) -> (Vec<(Vec<String>, String)>, usize) {
    let (mut path, mut at) = (before.to_vec(), 0);
    loop {
        match tokens.get(at) {
            // `a::{self}` is `a`.
            Some(TokenTree::Ident(ident)) if ident == "self" && !path.is_empty() => {}
            Some(TokenTree::Ident(ident)) => path.push(ident.to_string()),
            Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Brace => {
                let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
                let parts = tokens.split(|token| matches!(token, TokenTree::Punct(p) if p.as_char() == ','));
                let parts = parts.filter(|part| !part.is_empty());
                return (parts.flat_map(|part| leaves(part, &path).0).collect(), at + 1);
            }
            _ => break,
        }
        at += 1;
        if !is_separator(&tokens[at..]) {
            break;
        }
        at += 2;
    }
    let mut name = path.last().cloned().unwrap_or_default();
    if let [TokenTree::Ident(word), TokenTree::Ident(other), ..] = &tokens[at.min(tokens.len())..]
        && word == "as"
    {
        name = other.to_string();
        at += 2;
    }
    (vec![(path, name)], at)
}
