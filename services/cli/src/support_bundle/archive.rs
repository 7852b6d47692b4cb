//! Packs text files into a `.tar.gz` archive.

use std::io;

use flate2::Compression;
use flate2::write::GzEncoder;
use meridian_types::Timestamp;
use tar::{Builder, Header};

use super::contents::BundleFile;

/// Packs `files` under the directory `dir`, with mode 0600.
///
/// # Errors
/// Fails if a name is not a valid relative path.
pub fn pack_tar_gz(dir: &str, files: &[BundleFile], now: Timestamp) -> io::Result<Vec<u8>> {
    let mut archive = Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for BundleFile { name, text } in files {
        let mut header = Header::new_ustar();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(now.0 / 1_000);
        archive.append_data(&mut header, format!("{dir}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn tar_unpacks_archive() {
        let dir = tempfile::tempdir().unwrap();
        let texts = ["", "one\n", &"x".repeat(512), &"é".repeat(5_000)];
        let mut files: Vec<BundleFile> =
            texts.iter().zip(1..).map(|(text, n)| BundleFile::new(format!("n/{n}.txt"), *text)).collect();
        files.push(BundleFile::new(
            format!("n/{}.txt", "long".repeat(50)),
            "a name beyond what a header has room for",
        ));
        let archive = dir.path().join("a.tar.gz");
        std::fs::write(&archive, pack_tar_gz("bundle", &files, Timestamp(1_709_553_600_000)).unwrap())
            .unwrap();
        let tar_output = Command::new("tar").arg("-xzf").arg(&archive).arg("-C").arg(dir.path()).output();
        let Ok(tar_output) = tar_output else {
            writeln!(io::stderr(), "SKIPPED: tar_unpacks_archive: no program `tar`").ok();
            return;
        };
        assert!(tar_output.status.success() && tar_output.stderr.is_empty(), "{tar_output:?}");
        for BundleFile { name, text } in &files {
            assert_eq!(&std::fs::read_to_string(dir.path().join("bundle").join(name)).unwrap(), text);
        }
    }
}
