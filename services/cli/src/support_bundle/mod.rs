//! Implements `meridian support-bundle`, which writes a diagnostics archive.
//!
//! The archive holds the data that `check` collects and the nodes' recent warnings and errors. It is written
//! atomically, and must never contain event contents or credentials.

mod archive;
mod contents;
mod stream_names;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_check::gather_cluster_diagnostics;
use meridian_connect::target::ConnectionFlags;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, timestamp};
use meridian_types::{Clock as _, SystemClock, Timestamp};
use tempfile::NamedTempFile;

use self::stream_names::StreamNameRedactor;

/// Number of log lines requested from each node. Nodes retain no more than this.
const MAX_LOG_LINES_PER_NODE: u32 = 512;

/// Arguments for `meridian support-bundle`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output `.tar.gz` file, which must not exist yet. Defaults to meridian-support-TIME.tar.gz in the current
    /// directory.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Replace stream names with IDs, such as stream-17. `stream list --json` maps IDs to names.
    #[arg(long, visible_alias = "redact-names")]
    hide_names: bool,
    /// How long to wait for a node before reporting it as unreachable.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub async fn run(args: Args) -> CommandOutcome {
    let now = SystemClock.now();
    let name = format!("meridian-support-{}", timestamp::format_utc(now.0).replace([':', '-'], ""));
    let file = args.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    // Check for an existing file first, so that the user does not wait for the nodes only to get this error.
    if file.exists() {
        return Err(file_exists_error(&file));
    }
    let mut facts =
        gather_cluster_diagnostics(&args.connection, args.timeout, MAX_LOG_LINES_PER_NODE).await?;
    if args.hide_names {
        StreamNameRedactor::fetch(&args.connection, args.timeout).await?.redact(&mut facts);
    }
    let files = contents::build_bundle_files(facts, now, args.hide_names);
    let bundle_bytes = write_bundle(&file, &name, &files, now)?;
    output::print_line(file.display())?;
    eprintln!(
        "meridian: wrote {} in {}; review the bundle before you share it (README.txt lists its contents)",
        human::format_bytes(bundle_bytes),
        human::format_count_with_noun(files.len() as u64, "file")
    );
    Ok(CommandExitCode::Ok)
}

fn file_exists_error(file: &Path) -> CommandFailure {
    CommandFailure::bad_input(format!(
        "{} already exists; remove it or choose another --file",
        file.display()
    ))
}

/// Writes the bundle to a private temporary file, then renames it unless the destination exists. Returns its size.
fn write_bundle(
    file: &Path,
    name: &str,
    files: &[contents::BundleFile],
    now: Timestamp,
) -> Result<u64, CommandFailure> {
    let to_write_failure = |error: std::io::Error| {
        CommandFailure::bad_input(format!("cannot write {}: {error}", file.display()))
    };
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let bundle = archive::pack_tar_gz(name, files, now).map_err(to_write_failure)?;
    let mut temp_file = NamedTempFile::new_in(dir).map_err(to_write_failure)?;
    temp_file.write_all(&bundle).and_then(|()| temp_file.as_file().sync_all()).map_err(to_write_failure)?;
    match temp_file.persist_noclobber(file) {
        Ok(_) => Ok(bundle.len() as u64),
        Err(failure) if failure.error.kind() == std::io::ErrorKind::AlreadyExists => {
            Err(file_exists_error(file))
        }
        Err(failure) => Err(to_write_failure(failure.error)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn bundle_is_private_and_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("b.tar.gz");
        let files = [contents::BundleFile::new("a.txt", "text")];
        let bytes = write_bundle(&file, "b", &files, Timestamp(1_000)).unwrap();
        let metadata = fs::metadata(&file).unwrap();
        assert_eq!((metadata.len(), metadata.permissions().mode() & 0o777), (bytes, 0o600));
        fs::write(&file, "another's").unwrap();
        let failure = write_bundle(&file, "b", &files, Timestamp(1_000)).unwrap_err();
        assert!(failure.message.contains("already exists"), "{failure:?}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "another's");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no other file is left behind");
        assert!(write_bundle(&dir.path().join("no/b.tar.gz"), "b", &files, Timestamp(1_000)).is_err());
    }
}
