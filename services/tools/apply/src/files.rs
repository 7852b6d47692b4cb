//! Finds and reads the YAML files that `--filename` names.

use std::collections::HashSet;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use meridian_terminal::exit::CommandFailure;

pub(crate) struct SourceFile {
    /// The file's name, as shown in messages.
    pub name: String,
    pub text: String,
}

/// Reads files, standard input (`-`), and the `.yaml` and `.yml` files below directories, each once.
pub(crate) fn read_source_files(paths: &[PathBuf]) -> Result<Vec<SourceFile>, CommandFailure> {
    let (mut files, mut visited) = (Vec::new(), HashSet::new());
    for path in paths {
        if path.as_os_str() == "-" {
            let name = "standard input".to_owned();
            let mut bytes = Vec::new();
            let text = io::stdin()
                .read_to_end(&mut bytes)
                .and_then(|_| meridian_files::decode_utf8_or_utf16(&bytes));
            files.push(SourceFile { text: text.map_err(|error| to_read_failure(&name, &error))?, name });
        } else {
            read_file_or_directory(path, &mut visited, &mut files)?;
        }
    }
    Ok(files)
}

fn to_read_failure(name: &str, error: &io::Error) -> CommandFailure {
    CommandFailure::bad_input(format!("cannot read {name}: {error}"))
}

fn read_file_or_directory(
    path: &Path,
    visited: &mut HashSet<PathBuf>,
    files: &mut Vec<SourceFile>,
) -> Result<(), CommandFailure> {
    let name = path.display().to_string();
    let failure = |error: io::Error| to_read_failure(&name, &error);
    // A pipe, as in `-f <(kustomize build)`, has no canonical path.
    if !visited.insert(path.canonicalize().unwrap_or_else(|_| path.to_owned())) {
        return Ok(());
    }
    if !path.is_dir() {
        let text = meridian_files::read_text_file(path).map_err(failure)?;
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
            read_file_or_directory(&entry, visited, files)?;
        }
    }
    Ok(())
}
