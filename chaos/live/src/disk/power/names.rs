//! Simulates how power loss undoes the creation, renaming and removal of files. Such a change is durable only once its
//! directory is synced.
//!
//! Each change is applied to the backing directory immediately and recorded in an undo log. Syncing a directory
//! discards its undo records; power loss applies the remaining ones, newest first. Files needed for an undo are kept in
//! a hidden directory. This follows POSIX and is stricter than ext4: syncing a file does not make its name durable.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

/// Hidden directory that holds removed and replaced files until their removal is durable.
pub const TRASH_DIR: &str = ".power-kept";

/// The action that reverts one name change.
#[derive(Debug)]
enum UndoAction {
    /// Reverts the creation of a file or directory.
    Remove(PathBuf),
    /// Reverts the removal or replacement of a file.
    Restore { trash_path: PathBuf, path: PathBuf },
    /// Reverts a rename.
    RenameBack { from: PathBuf, to: PathBuf },
    /// Reverts the removal of an empty directory.
    CreateDir(PathBuf),
}

/// Maps inodes to paths and holds the undo log. Paths are relative to the backing directory.
#[derive(Debug)]
pub struct DirectoryEntryTable {
    root: PathBuf,
    paths_by_inode: HashMap<u64, PathBuf>,
    /// The actions that revert unsynced name changes on a power loss, oldest first. Each action is paired with a
    /// directory, and is discarded when that directory is synced.
    undo_log: Vec<(PathBuf, UndoAction)>,
    trashed_file_count: u64,
}

impl DirectoryEntryTable {
    /// Creates a table for the backing directory `root`.
    pub fn new(root: &Path) -> io::Result<Self> {
        let trash_dir = root.join(TRASH_DIR);
        if trash_dir.exists() {
            fs::remove_dir_all(&trash_dir)?;
        }
        fs::create_dir(&trash_dir)?;
        Ok(Self {
            root: root.to_owned(),
            paths_by_inode: HashMap::new(),
            undo_log: Vec::new(),
            trashed_file_count: 0,
        })
    }

    /// Resolves `path` against the backing directory.
    pub fn backing_path(&self, path: &Path) -> PathBuf {
        self.root.join(path)
    }

    /// Returns the path of `inode`, if it is known.
    pub fn path(&self, inode: u64) -> Option<PathBuf> {
        self.paths_by_inode.get(&inode).cloned()
    }

    /// Records the inode at `path` and returns it with its metadata.
    pub fn register(&mut self, path: &Path) -> io::Result<(u64, fs::Metadata)> {
        let metadata = fs::symlink_metadata(self.backing_path(path))?;
        self.paths_by_inode.insert(metadata.ino(), path.to_owned());
        Ok((metadata.ino(), metadata))
    }

    /// Records that `path` was created.
    pub fn record_create(&mut self, path: &Path) {
        self.push_undo(path, UndoAction::Remove(path.to_owned()));
    }

    /// Removes a file.
    pub fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        let trash_path = self.move_to_trash(path)?;
        self.push_undo(path, UndoAction::Restore { trash_path, path: path.to_owned() });
        Ok(())
    }

    /// Removes an empty directory.
    pub fn remove_dir(&mut self, path: &Path) -> io::Result<()> {
        fs::remove_dir(self.backing_path(path))?;
        self.push_undo(path, UndoAction::CreateDir(path.to_owned()));
        Ok(())
    }

    /// Renames `from` to `to`, replacing any existing file.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        if self.backing_path(to).is_file() {
            let trash_path = self.move_to_trash(to)?;
            self.push_undo(to, UndoAction::Restore { trash_path, path: to.to_owned() });
        }
        fs::rename(self.backing_path(from), self.backing_path(to))?;
        self.update_paths(from, to);
        self.push_undo(to, UndoAction::RenameBack { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    /// Makes the name changes in `directory` durable. Returns the inodes of the files whose deletion is now permanent.
    pub fn sync(&mut self, directory: &Path) -> io::Result<Vec<u64>> {
        let mut deleted_inodes = Vec::new();
        let (durable_changes, unsynced_changes) = std::mem::take(&mut self.undo_log)
            .into_iter()
            .partition(|(parent, _)| parent.as_path() == directory);
        self.undo_log = unsynced_changes;
        let durable_changes: Vec<(PathBuf, UndoAction)> = durable_changes;
        for (_, undo) in durable_changes {
            if let UndoAction::Restore { trash_path, .. } = undo {
                let backing_path = self.backing_path(&trash_path);
                deleted_inodes.push(fs::symlink_metadata(&backing_path)?.ino());
                fs::remove_file(backing_path)?;
            }
        }
        Ok(deleted_inodes)
    }

    /// Reverts all unsynced name changes. Returns the inodes that no longer exist.
    pub fn lose_power(&mut self) -> io::Result<Vec<u64>> {
        let mut deleted_inodes = Vec::new();
        while let Some((_, undo)) = self.undo_log.pop() {
            match undo {
                UndoAction::Remove(path) => {
                    let backing_path = self.backing_path(&path);
                    match fs::symlink_metadata(&backing_path) {
                        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(backing_path)?,
                        Ok(metadata) => {
                            deleted_inodes.push(metadata.ino());
                            fs::remove_file(backing_path)?;
                        }
                        // Nothing to remove, because the entry was moved to a directory that has since been synced.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        Err(error) => return Err(error),
                    }
                }
                UndoAction::Restore { trash_path, path } => {
                    fs::rename(self.backing_path(&trash_path), self.backing_path(&path))?;
                    self.update_paths(&trash_path, &path);
                }
                UndoAction::RenameBack { from, to } => {
                    if self.backing_path(&to).exists() {
                        fs::rename(self.backing_path(&to), self.backing_path(&from))?;
                        self.update_paths(&to, &from);
                    }
                }
                UndoAction::CreateDir(path) => fs::create_dir(self.backing_path(&path))?,
            }
        }
        Ok(deleted_inodes)
    }

    fn push_undo(&mut self, path: &Path, undo: UndoAction) {
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        self.undo_log.push((directory, undo));
    }

    /// Moves a file to the trash directory. Open handles stay valid.
    fn move_to_trash(&mut self, path: &Path) -> io::Result<PathBuf> {
        self.trashed_file_count += 1;
        let trash_path = Path::new(TRASH_DIR).join(self.trashed_file_count.to_string());
        fs::rename(self.backing_path(path), self.backing_path(&trash_path))?;
        self.update_paths(path, &trash_path);
        Ok(trash_path)
    }

    /// Updates the recorded paths after a rename, including those of descendants.
    fn update_paths(&mut self, from: &Path, to: &Path) {
        for path in self.paths_by_inode.values_mut() {
            if let Ok(relative_path) = path.strip_prefix(from) {
                *path =
                    if relative_path.as_os_str().is_empty() { to.to_owned() } else { to.join(relative_path) };
            }
        }
        for (directory, _) in &mut self.undo_log {
            if let Ok(relative_path) = directory.strip_prefix(from) {
                *directory =
                    if relative_path.as_os_str().is_empty() { to.to_owned() } else { to.join(relative_path) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fixture() -> (tempfile::TempDir, DirectoryEntryTable) {
        let dir = tempfile::tempdir().unwrap();
        let names = DirectoryEntryTable::new(dir.path()).unwrap();
        (dir, names)
    }

    fn create(names: &mut DirectoryEntryTable, name: &str, text: &str) {
        fs::write(names.backing_path(Path::new(name)), text).unwrap();
        names.record_create(Path::new(name));
    }

    fn list_files(names: &DirectoryEntryTable) -> Vec<(String, String)> {
        let entries = fs::read_dir(&names.root).unwrap().map(|entry| entry.unwrap().path());
        let mut files: Vec<_> = entries
            .filter(|path| path.is_file())
            .map(|path| {
                (path.file_name().unwrap().to_str().unwrap().to_owned(), fs::read_to_string(path).unwrap())
            })
            .collect();
        files.sort();
        files
    }

    fn assert_files(names: &DirectoryEntryTable, expected: &[(&str, &str)]) {
        let expected: Vec<_> =
            expected.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        assert_eq!(list_files(names), expected);
    }

    #[test]
    fn power_loss_undoes_unsynced_name_changes() {
        let (_dir, mut names) = fixture();
        create(&mut names, "a", "one");
        create(&mut names, "b", "two");
        names.sync(Path::new("")).unwrap();
        create(&mut names, "c", "three");
        names.rename(Path::new("c"), Path::new("a")).unwrap();
        names.remove_file(Path::new("b")).unwrap();
        assert_files(&names, &[("a", "three")]);
        names.lose_power().unwrap();
        assert_files(&names, &[("a", "one"), ("b", "two")]);
    }

    #[test]
    fn synced_names_survive_power_loss() {
        let (_dir, mut names) = fixture();
        create(&mut names, "CURRENT", "old");
        names.sync(Path::new("")).unwrap();
        create(&mut names, "tmp", "new");
        names.rename(Path::new("tmp"), Path::new("CURRENT")).unwrap();
        assert_eq!(names.sync(Path::new("")).unwrap().len(), 1, "the replaced one is gone for good");
        names.lose_power().unwrap();
        assert_files(&names, &[("CURRENT", "new")]);
    }
}
