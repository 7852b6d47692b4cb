//! Lists and deletes the objects of a directory. All functions block.
//!
//! `object_store` writes `NAME#NUMBER` and renames it. It can neither list nor delete such a file after a crash, and
//! does not sync deletions. Here, an interrupted upload counts as the object `NAME`, so it is removed like any orphan.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Returns the size of each object under `root/dir`, by its name relative to `root`.
pub(crate) fn list_files(root: &Path, dir: &str) -> io::Result<BTreeMap<String, u64>> {
    // A missing root is not an empty bucket.
    fs::metadata(root)?;
    let (mut sizes, mut pending_dirs) = (BTreeMap::new(), vec![root.join(dir)]);
    while let Some(dir) = pending_dirs.pop() {
        for entry in if_exists(fs::read_dir(dir))?.into_iter().flatten() {
            let path = entry?.path();
            let Some(metadata) = if_exists(fs::symlink_metadata(&path))? else { continue };
            let name = path.strip_prefix(root).unwrap_or(&path).to_string_lossy().into_owned();
            if metadata.is_dir() {
                pending_dirs.extend((name != "lost+found").then_some(path));
            } else if let Some((object_name, _)) = name.split_once('#') {
                sizes.entry(object_name.to_owned()).or_insert(metadata.len());
            } else {
                sizes.insert(name, metadata.len());
            }
        }
    }
    Ok(sizes)
}

/// Durably deletes an object or, if it does not exist, its interrupted uploads.
pub(crate) fn delete_file(root: &Path, name: &str) -> io::Result<()> {
    fs::metadata(root)?;
    let path = root.join(name);
    let parent = path.parent().unwrap_or(root);
    let Some(parent_handle) = if_exists(File::open(parent))? else { return Ok(()) };
    if if_exists(fs::remove_file(&path))?.is_none() {
        let upload_prefix = format!("{}#", path.file_name().unwrap_or_default().display());
        for entry in if_exists(fs::read_dir(parent))?.into_iter().flatten() {
            let entry = entry?;
            if entry.file_name().to_string_lossy().starts_with(&upload_prefix) {
                if_exists(fs::remove_file(entry.path()))?;
            }
        }
    }
    parent_handle.sync_all()?;
    if parent != root {
        // Fails unless the directory is empty.
        let _ = fs::remove_dir(parent);
    }
    Ok(())
}

fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}
