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

use meridian_check::gather;
use meridian_connect::target::Target;
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, moment, output};
use meridian_types::{Clock as _, SystemClock, Timestamp};
use tempfile::NamedTempFile;

use self::stream_names::StreamNames;

/// Number of log lines requested from each node. Nodes retain no more than this.
const LOG_LINES: u32 = 512;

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
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

pub async fn run(args: Args) -> Outcome {
    let now = SystemClock.now();
    let name = format!("meridian-support-{}", moment::text(now.0).replace([':', '-'], ""));
    let file = args.file.unwrap_or_else(|| format!("{name}.tar.gz").into());
    // Fail before querying the nodes instead of afterwards.
    if file.exists() {
        return Err(is_there(&file));
    }
    let mut facts = gather(&args.target, args.timeout, LOG_LINES).await?;
    if args.hide_names {
        StreamNames::learn(&args.target, args.timeout).await?.hide(&mut facts);
    }
    let files = contents::files(facts, now, args.hide_names);
    let bytes = write(&file, &name, &files, now)?;
    output::line(file.display())?;
    eprintln!(
        "meridian: wrote {} in {}; review the bundle before you share it (README.txt lists its contents)",
        human::bytes(bytes),
        human::counted(files.len() as u64, "file")
    );
    Ok(Exit::Ok)
}

fn is_there(file: &Path) -> Failure {
    Failure::input(format!("{} already exists; remove it or choose another --file", file.display()))
}

/// Writes the bundle to a private temporary file, then renames it unless the destination exists. Returns its size.
fn write(file: &Path, name: &str, files: &[contents::File], now: Timestamp) -> Result<u64, Failure> {
    let failed = |error: std::io::Error| Failure::input(format!("cannot write {}: {error}", file.display()));
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let bundle = archive::pack(name, files, now).map_err(failed)?;
    let mut part = NamedTempFile::new_in(folder).map_err(failed)?;
    part.write_all(&bundle).and_then(|()| part.as_file().sync_all()).map_err(failed)?;
    match part.persist_noclobber(file) {
        Ok(_) => Ok(bundle.len() as u64),
        Err(refused) if refused.error.kind() == std::io::ErrorKind::AlreadyExists => Err(is_there(file)),
        Err(refused) => Err(failed(refused.error)),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_bundle_is_its_users_alone_and_replaces_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("b.tar.gz");
        let files = [contents::File::new("a.txt", "text")];
        let bytes = write(&file, "b", &files, Timestamp(1_000)).unwrap();
        let about = fs::metadata(&file).unwrap();
        assert_eq!((about.len(), about.permissions().mode() & 0o777), (bytes, 0o600));
        fs::write(&file, "another's").unwrap();
        let refused = write(&file, "b", &files, Timestamp(1_000)).unwrap_err();
        assert!(refused.message.contains("already exists"), "{refused:?}");
        assert_eq!(fs::read_to_string(&file).unwrap(), "another's");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing is left beside it");
        assert!(write(&folder.path().join("no/b.tar.gz"), "b", &files, Timestamp(1_000)).is_err());
    }
}
