//! Files that only their user can read: keys, and what says where they are.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::Path;

use meridian_files::Readers;

use crate::exit::Failure;

/// Makes a new file. One that is there stays as it is, and that is an error.
pub fn create(path: &Path) -> Result<File, Failure> {
    let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    file.map_err(|error| failed(path, &error))
}

/// Writes a file whole or not at all, and makes its folder.
pub fn replace(path: &Path, text: &str) -> Result<(), Failure> {
    make_folder(path)?;
    meridian_files::replace(path, text.as_bytes(), Readers::Owner).map_err(|error| failed(path, &error))
}

/// Makes the folder that a file is to lie in.
pub fn make_folder(path: &Path) -> Result<(), Failure> {
    let Some(folder) = path.parent().filter(|folder| !folder.as_os_str().is_empty()) else { return Ok(()) };
    let made = DirBuilder::new().recursive(true).mode(0o700).create(folder);
    made.map_err(|error| failed(folder, &error))
}

/// Reads a file that nobody else can read. None: it is not there.
pub fn read(path: &Path) -> Result<Option<String>, Failure> {
    let mut file = match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| failed(path, &error))?,
    };
    if let Some(mode) = meridian_files::exposed_mode(&file, path).map_err(|error| failed(path, &error))? {
        let path = path.display();
        return Err(Failure::input(format!(
            "{path}: other users can read this file (mode {mode:03o}); restrict it with chmod 600 {path}"
        )));
    }
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes).map_err(|error| failed(path, &error))?;
    meridian_files::text(&bytes).map(Some).map_err(|error| failed(path, &error))
}

fn failed(path: &Path, error: &io::Error) -> Failure {
    Failure::input(format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn nobody_else_can_read_it_and_one_that_others_can_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("new/file");
        assert!(matches!(read(&path), Ok(None)));
        replace(&path, "one").unwrap();
        replace(&path, "two").unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&path), mode(path.parent().unwrap())), (0o600, 0o700));
        assert_eq!(read(&path).unwrap().as_deref(), Some("two"));
        assert!(create(&path).is_err(), "it is there");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        let Err(refused) = read(&path) else { panic!("others can read it") };
        assert!(
            refused.message.contains("(mode 644)") && refused.message.contains("chmod 600"),
            "{refused:?}"
        );
    }
}
