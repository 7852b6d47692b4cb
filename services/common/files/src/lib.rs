//! Small files, written whole or not at all, and read however an editor has saved them: configurations, certificates, and keys that
//! nobody else can ever read.
//!
//! Flows in: a path, and what is to be there. Flows out: the file, in one step. Must never know what it holds.

mod private;
mod rocks_logs;

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

pub use private::exposed_mode;
pub use rocks_logs::endless_rocks_log;

/// Who can read a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Readers {
    /// Its user alone, at any moment.
    Owner,
    /// Whomever the system lets by default.
    All,
}

/// What a file says, as text.
///
/// # Errors
/// The disk's, or see [`text`].
pub fn read_text(path: &Path) -> io::Result<String> {
    text(&fs::read(path)?)
}

/// Bytes as text: UTF-8, or UTF-16 as PowerShell's `>` writes it, with the mark that Windows' editors put first or without.
///
/// # Errors
/// They are neither.
pub fn text(bytes: &[u8]) -> io::Result<String> {
    let wide = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let units: Vec<u16> = pairs.iter().copied().map(unit).collect();
        String::from_utf16(&units).ok().filter(|_| rest.is_empty())
    };
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.to_vec()).ok(),
        [0xff, 0xfe, rest @ ..] | rest @ [1..=0x7f, 0, ..] => wide(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] | rest @ [0, 1..=0x7f, ..] => wide(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    text.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "the file is not valid UTF-8; save it as UTF-8")
    })
}

/// Writes `bytes` under another name, syncs, renames, syncs the folder: a reader, and a start after a crash, finds the
/// old file or the new one.
///
/// # Errors
/// The disk's.
pub fn replace(path: &Path, bytes: &[u8], readers: Readers) -> io::Result<()> {
    let mut part = path.as_os_str().to_owned();
    part.push(".part");
    // What a crash has left may be open to others.
    match fs::remove_file(&part) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if readers == Readers::Owner {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    #[cfg(not(unix))]
    let _ = readers;
    let mut file = options.open(&part)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&part, path)?;
    sync_folder_of(path)
}

/// A new name is on the disk once its folder is.
#[cfg(unix)]
fn sync_folder_of(path: &Path) -> io::Result<()> {
    let folder = path.parent().filter(|folder| !folder.as_os_str().is_empty());
    fs::File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
}

/// Other systems open no folders.
#[cfg(not(unix))]
fn sync_folder_of(_: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn what_editors_put_around_a_text_is_no_part_of_it() {
        let said = "port = 1 # für alle\r\n";
        let wide = |mark: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [mark, &said.encode_utf16().flat_map(bytes).collect::<Vec<u8>>()].concat()
        };
        let forms = [
            said.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", said.as_bytes()].concat(),
            wide(b"\xff\xfe", u16::to_le_bytes),
            wide(b"", u16::to_le_bytes),
            wide(b"\xfe\xff", u16::to_be_bytes),
            wide(b"", u16::to_be_bytes),
        ];
        for bytes in forms {
            assert_eq!(text(&bytes).unwrap(), said);
        }
        assert_eq!(text(b"").unwrap(), "");
        assert!(
            text(b"f\xfcr").unwrap_err().to_string().contains("save it as UTF-8"),
            "Latin-1 is not guessed"
        );
        assert!(text(b"\xff\xfea").is_err(), "cut short");
    }

    #[test]
    fn nobody_else_ever_reads_what_is_its_owners() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("key");
        // As a crash leaves it, or somebody who waits for a secret.
        let part = folder.path().join("key.part");
        fs::write(&part, "older").unwrap();
        fs::set_permissions(&part, fs::Permissions::from_mode(0o666)).unwrap();
        for text in ["one", "two"] {
            replace(&path, text.as_bytes(), Readers::Owner).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert!(!part.exists());
        replace(&path, b"public", Readers::All).unwrap();
        assert_ne!(fs::metadata(&path).unwrap().permissions().mode() & 0o444, 0o400);
    }
}
