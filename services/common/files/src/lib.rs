//! File helpers for configuration, certificates and private keys. They write small files atomically and read text as
//! UTF-8 or UTF-16, but do not parse the contents.

mod disk_full;
mod private;
mod rocks_logs;

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::path::Path;

pub use disk_full::DiskFullCause;
pub use private::mode_if_not_private;
pub use rocks_logs::find_log_that_hangs_rocksdb;

/// The permissions of a written file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileReadAccess {
    /// Only the owner can read the file, even while it is being written.
    Owner,
    /// The system's default permissions.
    SystemDefault,
}

/// Reads a file as text.
///
/// # Errors
/// Fails on an I/O error, or as [`decode_utf8_or_utf16`] does.
pub fn read_text_file(path: &Path) -> io::Result<String> {
    decode_utf8_or_utf16(&fs::read(path)?)
}

/// Decodes UTF-8, or UTF-16 as PowerShell's `>` writes it, with or without a byte order mark.
///
/// # Errors
/// Fails if the bytes are in neither encoding.
pub fn decode_utf8_or_utf16(bytes: &[u8]) -> io::Result<String> {
    let decode_utf16 = |bytes: &[u8], to_code_unit: fn([u8; 2]) -> u16| {
        let (pairs, rest) = bytes.as_chunks::<2>();
        let code_units: Vec<u16> = pairs.iter().copied().map(to_code_unit).collect();
        String::from_utf16(&code_units).ok().filter(|_| rest.is_empty())
    };
    let text = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => String::from_utf8(rest.to_vec()).ok(),
        [0xff, 0xfe, rest @ ..] | rest @ [1..=0x7f, 0, ..] => decode_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] | rest @ [0, 1..=0x7f, ..] => decode_utf16(rest, u16::from_be_bytes),
        _ => String::from_utf8(bytes.to_vec()).ok(),
    };
    text.ok_or_else(|| {
        io::Error::new(io::ErrorKind::InvalidData, "the file is not valid UTF-8; save it as UTF-8")
    })
}

/// Replaces a file atomically: writes a temporary file, syncs it, renames it and syncs the directory. Readers see
/// either the old or the new file, even after a crash.
///
/// # Errors
/// Any I/O error.
pub fn replace_file_atomically(path: &Path, bytes: &[u8], readers: FileReadAccess) -> io::Result<()> {
    let mut temp_path = path.as_os_str().to_owned();
    temp_path.push(".part");
    // Remove any temporary file left by a crash instead of reusing it, because other users may be able to read it.
    match fs::remove_file(&temp_path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    if readers == FileReadAccess::Owner {
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    }
    #[cfg(not(unix))]
    let _ = readers;
    let mut file = options.open(&temp_path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    drop(file);
    fs::rename(&temp_path, path)?;
    sync_parent_dir(path)
}

/// Syncs the parent directory, which makes a rename durable.
#[cfg(unix)]
fn sync_parent_dir(path: &Path) -> io::Result<()> {
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    fs::File::open(dir.unwrap_or(Path::new(".")))?.sync_all()
}

/// Does nothing, because directories cannot be opened and synced on non-Unix systems.
#[cfg(not(unix))]
fn sync_parent_dir(_: &Path) -> io::Result<()> {
    Ok(())
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn decodes_utf8_and_utf16_with_or_without_bom() {
        let expected_text = "port = 1 # für alle\r\n";
        let decode_utf16 = |bom: &[u8], bytes: fn(u16) -> [u8; 2]| {
            [bom, &expected_text.encode_utf16().flat_map(bytes).collect::<Vec<u8>>()].concat()
        };
        let encoded_texts = [
            expected_text.as_bytes().to_vec(),
            [b"\xef\xbb\xbf", expected_text.as_bytes()].concat(),
            decode_utf16(b"\xff\xfe", u16::to_le_bytes),
            decode_utf16(b"", u16::to_le_bytes),
            decode_utf16(b"\xfe\xff", u16::to_be_bytes),
            decode_utf16(b"", u16::to_be_bytes),
        ];
        for bytes in encoded_texts {
            assert_eq!(decode_utf8_or_utf16(&bytes).unwrap(), expected_text);
        }
        assert_eq!(decode_utf8_or_utf16(b"").unwrap(), "");
        assert!(
            decode_utf8_or_utf16(b"f\xfcr").unwrap_err().to_string().contains("save it as UTF-8"),
            "Latin-1 is not guessed"
        );
        assert!(decode_utf8_or_utf16(b"\xff\xfea").is_err(), "cut short");
    }

    #[test]
    fn private_file_is_never_readable_by_others() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        // A temporary file left by a crash, or planted by an attacker to capture the secret.
        let temp_path = dir.path().join("key.part");
        fs::write(&temp_path, "older").unwrap();
        fs::set_permissions(&temp_path, fs::Permissions::from_mode(0o666)).unwrap();
        for text in ["one", "two"] {
            replace_file_atomically(&path, text.as_bytes(), FileReadAccess::Owner).unwrap();
            assert_eq!(fs::read_to_string(&path).unwrap(), text);
            assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        }
        assert!(!temp_path.exists());
        replace_file_atomically(&path, b"public", FileReadAccess::SystemDefault).unwrap();
        assert_ne!(fs::metadata(&path).unwrap().permissions().mode() & 0o444, 0o400);
    }
}
