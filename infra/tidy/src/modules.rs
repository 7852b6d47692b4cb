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
    pub file_path: String,
    path_references: Vec<PathReference>,
    /// Child modules that the file declares.
    children: Vec<ModulePath>,
}

/// A Rust path, such as `crate::a::B`, that appears in a source file.
#[derive(Debug)]
struct PathReference {
    /// Module in which the path appears, which may be an inline module.
    containing_module: ModulePath,
    segments: Vec<String>,
    /// Name under which the item is re-exported, for a `pub use`.
    exported_as: Option<String>,
}

/// All files that are reachable from a crate's root.
#[derive(Debug, Default)]
pub(crate) struct ModuleTree(BTreeMap<ModulePath, Module>);

impl ModuleTree {
    /// Parses a crate from its file contents. `root` is `lib.rs` or `main.rs`.
    ///
    /// # Errors
    /// A file cannot be tokenised.
    pub fn read(root: &str, sources: &BTreeMap<String, String>) -> Result<Self, String> {
        let mut modules = BTreeMap::new();
        let mut stack = vec![(ModulePath::new(), root.to_owned())];
        while let Some((path, file)) = stack.pop() {
            let Some(text) = sources.get(&file) else { continue };
            let tokens: TokenStream = text.parse().map_err(|error| format!("{file}: {error}"))?;
            let mut module = Module { file_path: file, ..Module::default() };
            module.collect_imports(&tokens.into_iter().collect::<Vec<_>>(), &path);
            for child in &module.children {
                let stem = child.join("/");
                let files = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
                stack.extend(files.into_iter().map(|file| (child.clone(), file)));
            }
            modules.insert(path, module);
        }
        Ok(Self(modules))
    }

    /// Returns each (importer, imported) pair of modules, except those between a module and its descendants.
    pub fn imports(&self) -> BTreeSet<(&ModulePath, &ModulePath)> {
        let mut imports = BTreeSet::new();
        for (from, module) in &self.0 {
            let used_modules = module
                .path_references
                .iter()
                .filter_map(|path| self.defining_module(&self.resolve_path(path)?, 0));
            imports.extend(
                used_modules.filter(|to| !from.starts_with(to) && !to.starts_with(from)).map(|to| (from, to)),
            );
        }
        imports
    }

    /// Returns the file that defines a module.
    pub fn file_path(&self, path: &ModulePath) -> &str {
        self.0.get(path).map_or("", |module| &module.file_path)
    }

    /// Resolves a path against the crate root. Returns `None` if it refers to another crate.
    fn resolve_path(&self, import: &PathReference) -> Option<ModulePath> {
        let mut path = import.containing_module.clone();
        let mut segments = &import.segments[..];
        match segments.split_first()? {
            (first_segment, remaining_segments) if first_segment == "crate" => {
                (path, segments) = (ModulePath::new(), remaining_segments)
            }
            (first_segment, remaining_segments) if first_segment == "self" => segments = remaining_segments,
            (first_segment, _) if first_segment == "super" => {}
            (first_segment, _) => {
                let child = [&path[..], std::slice::from_ref(first_segment)].concat();
                self.0.get(&child)?;
            }
        }
        while let Some((first_segment, remaining_segments)) = segments.split_first()
            && first_segment == "super"
        {
            path.pop()?;
            segments = remaining_segments;
        }
        path.extend_from_slice(segments);
        Some(path)
    }

    /// Returns the module that defines the item at `path`, following re-exports.
    fn defining_module(&self, path: &[String], depth: usize) -> Option<&ModulePath> {
        const MAX_REEXPORT_DEPTH: usize = 8;
        let longest_prefix =
            (0..=path.len()).rev().find_map(|token_count| self.0.get_key_value(&path[..token_count]));
        let (module_path, module) = longest_prefix?;
        let reexport_source =
            path.get(module_path.len()).filter(|_| depth < MAX_REEXPORT_DEPTH).and_then(|name| {
                let export =
                    module.path_references.iter().find(|export| export.exported_as.as_ref() == Some(name))?;
                self.defining_module(&self.resolve_path(export)?, depth + 1)
            });
        Some(reexport_source.unwrap_or(module_path))
    }
}

impl Module {
    /// Collects the imports and child modules in the tokens of module `scope`.
    fn collect_imports(&mut self, tokens: &[TokenTree], scope: &ModulePath) {
        let mut token_index = 0;
        while let Some(token) = tokens.get(token_index) {
            token_index += 1;
            match token {
                TokenTree::Punct(punct) if punct.as_char() == '#' => {
                    let Some(attribute) = tokens.get(token_index) else { return };
                    token_index += 1;
                    if attribute.to_string().replace(' ', "") == "[cfg(test)]" {
                        token_index += item_token_count(&tokens[token_index..]);
                    }
                }
                TokenTree::Group(group) => {
                    self.collect_imports(&group.stream().into_iter().collect::<Vec<_>>(), scope);
                }
                TokenTree::Ident(ident) if ident == "mod" => {
                    let Some(TokenTree::Ident(name)) = tokens.get(token_index) else { continue };
                    let child_path = [&scope[..], &[name.to_string()]].concat();
                    if let Some(TokenTree::Group(body)) = tokens.get(token_index + 1) {
                        self.collect_imports(&body.stream().into_iter().collect::<Vec<_>>(), &child_path);
                        token_index += 2;
                    } else {
                        self.children.push(child_path);
                    }
                }
                TokenTree::Ident(ident) if ident == "use" => {
                    let is_exported = tokens[..token_index - 1]
                        .iter()
                        .rev()
                        .take(2)
                        .any(|token| token.to_string() == "pub");
                    let (imported_paths, token_count) = expand_use_tree(&tokens[token_index..], &[]);
                    token_index += token_count;
                    self.path_references.extend(imported_paths.into_iter().map(|(segments, name)| {
                        PathReference {
                            containing_module: scope.clone(),
                            segments,
                            exported_as: is_exported.then_some(name),
                        }
                    }));
                }
                TokenTree::Ident(ident)
                    if ["crate", "self", "super"].iter().any(|root| ident == root)
                        && starts_with_path_separator(&tokens[token_index..]) =>
                {
                    let (imported_paths, token_count) = expand_use_tree(&tokens[token_index - 1..], &[]);
                    token_index += token_count - 1;
                    let paths = imported_paths.into_iter().map(|(segments, _)| segments);
                    self.path_references.extend(paths.map(|segments| PathReference {
                        containing_module: scope.clone(),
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
fn item_token_count(tokens: &[TokenTree]) -> usize {
    let is_item_end = |token: &TokenTree| match token {
        TokenTree::Punct(punct) => punct.as_char() == ';',
        TokenTree::Group(group) => group.delimiter() == Delimiter::Brace,
        _ => false,
    };
    tokens.iter().position(is_item_end).map_or(tokens.len(), |end| end + 1)
}

/// Whether the tokens start with `::`.
pub(crate) fn starts_with_path_separator(tokens: &[TokenTree]) -> bool {
    let is_colon = |token: &TokenTree| matches!(token, TokenTree::Punct(punct) if punct.as_char() == ':');
    tokens.len() > 1 && tokens[..2].iter().all(is_colon)
}

/// Expands a use tree such as `a::{b, c::d as e}`. Returns each path with its local name, and the number of tokens
/// consumed.
pub(crate) fn expand_use_tree(
    tokens: &[TokenTree],
    prefix: &[String],
) -> (Vec<(Vec<String>, String)>, usize) {
    let (mut path, mut token_index) = (prefix.to_vec(), 0);
    loop {
        match tokens.get(token_index) {
            // `a::{self}` is `a`.
            Some(TokenTree::Ident(ident)) if ident == "self" && !path.is_empty() => {}
            Some(TokenTree::Ident(ident)) => path.push(ident.to_string()),
            Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Brace => {
                let tokens: Vec<TokenTree> = group.stream().into_iter().collect();
                let parts = tokens.split(|token| matches!(token, TokenTree::Punct(p) if p.as_char() == ','));
                let parts = parts.filter(|part| !part.is_empty());
                return (parts.flat_map(|part| expand_use_tree(part, &path).0).collect(), token_index + 1);
            }
            _ => break,
        }
        token_index += 1;
        if !starts_with_path_separator(&tokens[token_index..]) {
            break;
        }
        token_index += 2;
    }
    let mut name = path.last().cloned().unwrap_or_default();
    if let [TokenTree::Ident(keyword), TokenTree::Ident(alias), ..] = &tokens[token_index.min(tokens.len())..]
        && keyword == "as"
    {
        name = alias.to_string();
        token_index += 2;
    }
    (vec![(path, name)], token_index)
}
