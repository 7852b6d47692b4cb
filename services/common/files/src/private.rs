//! Decides whether a file's permissions are strict enough for a secret. The Go client has the same rule.

use std::fs::File;
use std::io;
use std::path::Path;

/// Returns the permission bits of `file`, which was opened at `path`, if they expose it to other users. `None` if it is
/// safe for a secret.
///
/// Only the owner may have access, with two exceptions. The group may read a file that root owns, as with Debian's
/// `ssl-cert` and Kubernetes' `fsGroup`. Anyone may read a file in a Kubernetes Secret volume, because only the pod's
/// containers can reach it.
///
/// # Errors
/// Fails if the file's metadata cannot be read.
#[cfg(unix)]
pub fn mode_if_not_private(file: &File, path: &Path) -> io::Result<Option<u32>> {
    use std::os::unix::fs::MetadataExt as _;
    let metadata = file.metadata()?;
    let permission_bits = metadata.mode() & 0o777;
    let forbidden_mode_bits = if metadata.uid() == 0 { 0o037 } else { 0o077 };
    let is_private = permission_bits & forbidden_mode_bits == 0
        || (permission_bits & 0o022 == 0 && is_in_kubernetes_volume(path));
    Ok((!is_private).then_some(permission_bits))
}

/// Returns `None`, because this system has no Unix permissions.
///
/// # Errors
/// Never fails.
#[cfg(not(unix))]
pub fn mode_if_not_private(_: &File, _: &Path) -> io::Result<Option<u32>> {
    Ok(None)
}

/// Whether `path` is in a Kubernetes volume, which is recognised by a directory `..TIMESTAMP` next to a symlink
/// `..data`.
#[cfg(unix)]
fn is_in_kubernetes_volume(path: &Path) -> bool {
    let is_volume_data_dir = |dir: &Path| {
        dir.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b".."))
            && dir.with_file_name("..data").is_symlink()
    };
    path.canonicalize().is_ok_and(|path| path.ancestors().skip(1).any(is_volume_data_dir))
}

#[cfg(all(test, unix))]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

    use super::*;

    fn is_private_with_mode(path: &Path, mode: u32) -> bool {
        fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        mode_if_not_private(&File::open(path).unwrap(), path).unwrap().is_none()
    }

    #[test]
    fn only_the_group_of_a_root_owned_file_may_read_it() {
        let dir = tempfile::tempdir().unwrap();
        let key_path = dir.path().join("key");
        fs::write(&key_path, "secret").unwrap();
        let is_root = fs::metadata(&key_path).unwrap().uid() == 0;
        let is_safe_per_mode =
            [0o600, 0o400, 0o440, 0o640, 0o660, 0o644].map(|mode| is_private_with_mode(&key_path, mode));
        assert_eq!(is_safe_per_mode, [true, true, is_root, is_root, false, false]);
    }

    #[test]
    fn accepts_kubernetes_secret_volume_with_default_mode() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, data_dir) = (dir.path(), "..2026_01_02_03_04_05.678");
        fs::create_dir(volume.join(data_dir)).unwrap();
        fs::write(volume.join(data_dir).join("key"), "secret").unwrap();
        symlink(data_dir, volume.join("..data")).unwrap();
        symlink("..data/key", volume.join("key")).unwrap();
        let is_safe_per_mode =
            [0o644, 0o440, 0o666].map(|mode| is_private_with_mode(&volume.join("key"), mode));
        assert_eq!(is_safe_per_mode, [true, true, false]);
    }
}
