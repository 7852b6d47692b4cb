//! Tracks directory entries, which become durable only when their directory is synced.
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
pub const KEPT: &str = ".power-kept";

/// The action that reverts one name change.
#[derive(Debug)]
enum Undo {
    /// Reverts the creation of a file or directory.
    Remove(PathBuf),
    /// Reverts the removal or replacement of a file.
    PutBack { kept: PathBuf, path: PathBuf },
    /// Reverts a rename.
    RenameBack { from: PathBuf, to: PathBuf },
    /// Reverts the removal of an empty directory.
    MakeFolder(PathBuf),
}

/// Maps inodes to paths and holds the undo log. Paths are relative to the backing directory.
#[derive(Debug)]
pub struct Names {
    root: PathBuf,
    paths: HashMap<u64, PathBuf>,
    /// Undo records, oldest first, each with the directory whose sync discards it.
    undos: Vec<(PathBuf, Undo)>,
    kept: u64,
}

impl Names {
    /// Creates a table for the backing directory `root`.
    pub fn new(root: &Path) -> io::Result<Self> {
        let kept = root.join(KEPT);
        if kept.exists() {
            fs::remove_dir_all(&kept)?;
        }
        fs::create_dir(&kept)?;
        Ok(Self { root: root.to_owned(), paths: HashMap::new(), undos: Vec::new(), kept: 0 })
    }

    /// Resolves `path` against the backing directory.
    pub fn real(&self, path: &Path) -> PathBuf {
        self.root.join(path)
    }

    /// Returns the path of `inode`, if it is known.
    pub fn path(&self, inode: u64) -> Option<PathBuf> {
        self.paths.get(&inode).cloned()
    }

    /// Records the inode at `path` and returns it with its metadata.
    pub fn remember(&mut self, path: &Path) -> io::Result<(u64, fs::Metadata)> {
        let metadata = fs::symlink_metadata(self.real(path))?;
        self.paths.insert(metadata.ino(), path.to_owned());
        Ok((metadata.ino(), metadata))
    }

    /// Records that `path` was created.
    pub fn made(&mut self, path: &Path) {
        self.note(path, Undo::Remove(path.to_owned()));
    }

    /// Removes a file.
    pub fn remove_file(&mut self, path: &Path) -> io::Result<()> {
        let kept = self.keep(path)?;
        self.note(path, Undo::PutBack { kept, path: path.to_owned() });
        Ok(())
    }

    /// Removes an empty directory.
    pub fn remove_folder(&mut self, path: &Path) -> io::Result<()> {
        fs::remove_dir(self.real(path))?;
        self.note(path, Undo::MakeFolder(path.to_owned()));
        Ok(())
    }

    /// Renames `from` to `to`, replacing any existing file.
    pub fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        if self.real(to).is_file() {
            let kept = self.keep(to)?;
            self.note(to, Undo::PutBack { kept, path: to.to_owned() });
        }
        fs::rename(self.real(from), self.real(to))?;
        self.moved(from, to);
        self.note(to, Undo::RenameBack { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    /// Makes the changes in `directory` durable. Returns the inodes that this deleted permanently.
    pub fn sync(&mut self, directory: &Path) -> io::Result<Vec<u64>> {
        let mut gone = Vec::new();
        let (durable, left) =
            std::mem::take(&mut self.undos).into_iter().partition(|(of, _)| of.as_path() == directory);
        self.undos = left;
        let durable: Vec<(PathBuf, Undo)> = durable;
        for (_, undo) in durable {
            if let Undo::PutBack { kept, .. } = undo {
                let real = self.real(&kept);
                gone.push(fs::symlink_metadata(&real)?.ino());
                fs::remove_file(real)?;
            }
        }
        Ok(gone)
    }

    /// Reverts all unsynced name changes. Returns the inodes that no longer exist.
    pub fn lose_power(&mut self) -> io::Result<Vec<u64>> {
        let mut gone = Vec::new();
        while let Some((_, undo)) = self.undos.pop() {
            match undo {
                Undo::Remove(path) => {
                    let real = self.real(&path);
                    match fs::symlink_metadata(&real) {
                        Ok(metadata) if metadata.is_dir() => fs::remove_dir_all(real)?,
                        Ok(metadata) => {
                            gone.push(metadata.ino());
                            fs::remove_file(real)?;
                        }
                        // The entry was moved to a directory that has been synced.
                        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                        Err(error) => return Err(error),
                    }
                }
                Undo::PutBack { kept, path } => {
                    fs::rename(self.real(&kept), self.real(&path))?;
                    self.moved(&kept, &path);
                }
                Undo::RenameBack { from, to } => {
                    if self.real(&to).exists() {
                        fs::rename(self.real(&to), self.real(&from))?;
                        self.moved(&to, &from);
                    }
                }
                Undo::MakeFolder(path) => fs::create_dir(self.real(&path))?,
            }
        }
        Ok(gone)
    }

    fn note(&mut self, path: &Path, undo: Undo) {
        let directory = path.parent().unwrap_or(Path::new("")).to_owned();
        self.undos.push((directory, undo));
    }

    /// Moves a file to the trash directory. Open handles stay valid.
    fn keep(&mut self, path: &Path) -> io::Result<PathBuf> {
        self.kept += 1;
        let kept = Path::new(KEPT).join(self.kept.to_string());
        fs::rename(self.real(path), self.real(&kept))?;
        self.moved(path, &kept);
        Ok(kept)
    }

    /// Updates the recorded paths after a rename, including those of descendants.
    fn moved(&mut self, from: &Path, to: &Path) {
        for path in self.paths.values_mut() {
            if let Ok(rest) = path.strip_prefix(from) {
                *path = if rest.as_os_str().is_empty() { to.to_owned() } else { to.join(rest) };
            }
        }
        for (directory, _) in &mut self.undos {
            if let Ok(rest) = directory.strip_prefix(from) {
                *directory = if rest.as_os_str().is_empty() { to.to_owned() } else { to.join(rest) };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> (tempfile::TempDir, Names) {
        let folder = tempfile::tempdir().unwrap();
        let names = Names::new(folder.path()).unwrap();
        (folder, names)
    }

    fn make(names: &mut Names, name: &str, text: &str) {
        fs::write(names.real(Path::new(name)), text).unwrap();
        names.made(Path::new(name));
    }

    fn listed(names: &Names) -> Vec<(String, String)> {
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

    fn is(names: &Names, wanted: &[(&str, &str)]) {
        let wanted: Vec<_> =
            wanted.iter().map(|(name, text)| ((*name).to_owned(), (*text).to_owned())).collect();
        assert_eq!(listed(names), wanted);
    }

    #[test]
    fn names_that_were_not_synced_go_and_removed_ones_come_back() {
        let (_folder, mut names) = folder();
        make(&mut names, "a", "one");
        make(&mut names, "b", "two");
        names.sync(Path::new("")).unwrap();
        make(&mut names, "c", "three");
        names.rename(Path::new("c"), Path::new("a")).unwrap();
        names.remove_file(Path::new("b")).unwrap();
        is(&names, &[("a", "three")]);
        names.lose_power().unwrap();
        is(&names, &[("a", "one"), ("b", "two")]);
    }

    #[test]
    fn synced_names_stay() {
        let (_folder, mut names) = folder();
        make(&mut names, "CURRENT", "old");
        names.sync(Path::new("")).unwrap();
        make(&mut names, "tmp", "new");
        names.rename(Path::new("tmp"), Path::new("CURRENT")).unwrap();
        assert_eq!(names.sync(Path::new("")).unwrap().len(), 1, "the replaced one is gone for good");
        names.lose_power().unwrap();
        is(&names, &[("CURRENT", "new")]);
    }
}
