//! Reads and writes files that only their owner may read, such as keys and the contexts file.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use meridian_files::FileReadAccess;

use crate::exit::CommandFailure;

/// Creates a new file with mode 0600. Fails if the file exists.
pub fn create_private_file(path: &Path) -> Result<File, CommandFailure> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(|error| io_error_to_failure(path, &error))
}

/// Replaces a file atomically, creating its directory if needed.
pub fn replace_private_file(path: &Path, text: &str) -> Result<(), CommandFailure> {
    create_parent_dir(path)?;
    meridian_files::replace_file_atomically(path, text.as_bytes(), FileReadAccess::Owner)
        .map_err(|error| io_error_to_failure(path, &error))
}

/// Creates the parent directory of `path` with mode 0700.
pub fn create_parent_dir(path: &Path) -> Result<(), CommandFailure> {
    let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) else { return Ok(()) };
    let result = DirBuilder::new().recursive(true).mode(0o700).create(dir);
    result.map_err(|error| io_error_to_failure(dir, &error))
}

fn io_error_to_failure(path: &Path, error: &io::Error) -> CommandFailure {
    CommandFailure::bad_input(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_the_owner_can_read_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("new/file");
        replace_private_file(&path, "one").unwrap();
        replace_private_file(&path, "two").unwrap();
        let file_mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((file_mode(&path), file_mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(fs::read_to_string(&path).unwrap(), "two");
        assert!(create_private_file(&path).is_err(), "the file already exists");
    }
}
