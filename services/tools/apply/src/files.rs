//! Finds and reads the YAML files that `--filename` names.

use std::collections::HashSet;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use meridian_terminal::exit::Failure;

pub(crate) struct SourceFile {
    /// The name in messages.
    pub name: String,
    pub text: String,
}

/// Reads files, standard input (`-`), and the `.yaml` and `.yml` files below directories, each once.
pub(crate) fn read_all(paths: &[PathBuf]) -> Result<Vec<SourceFile>, Failure> {
    let (mut files, mut visited) = (Vec::new(), HashSet::new());
    for path in paths {
        if path.as_os_str() == "-" {
            let name = "standard input".to_owned();
            let mut bytes = Vec::new();
            let text = io::stdin().read_to_end(&mut bytes).and_then(|_| meridian_files::decode_text(&bytes));
            files.push(SourceFile { text: text.map_err(|error| read_failure(&name, &error))?, name });
        } else {
            read_path(path, &mut visited, &mut files)?;
        }
    }
    Ok(files)
}

fn read_failure(name: &str, error: &io::Error) -> Failure {
    Failure::bad_input(format!("cannot read {name}: {error}"))
}

fn read_path(
    path: &Path,
    visited: &mut HashSet<PathBuf>,
    files: &mut Vec<SourceFile>,
) -> Result<(), Failure> {
    let name = path.display().to_string();
    let failure = |error: io::Error| read_failure(&name, &error);
    // A pipe, as in `-f <(kustomize build)`, has no canonical path.
    if !visited.insert(path.canonicalize().unwrap_or_else(|_| path.to_owned())) {
        return Ok(());
    }
    if !path.is_dir() {
        let text = meridian_files::read_text(path).map_err(failure)?;
        files.push(SourceFile { name, text });
        return Ok(());
    }
    let entries = path.read_dir().map_err(failure)?.map(|entry| entry.map(|entry| entry.path()));
    let mut entries = entries.collect::<io::Result<Vec<PathBuf>>>().map_err(failure)?;
    entries.sort();
    for entry in entries {
        let file_name = entry.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let is_yaml = file_name.ends_with(".yaml") || file_name.ends_with(".yml");
        if !file_name.starts_with('.') && (is_yaml || entry.is_dir()) {
            read_path(&entry, visited, files)?;
        }
    }
    Ok(())
}
