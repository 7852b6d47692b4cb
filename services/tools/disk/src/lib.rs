//! Implements `meridian disk`, which inspects and checks a node's data directory, typically when the node does not
//! start.
//!
//! The commands do not need a running node. Only `salvage` writes, and never to its source.

mod diagnosis;
mod entries;
pub mod inspect;
mod names;
mod overview;
mod salvage;

use std::cell::Cell;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use meridian_node::config::NodeConfig;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::output;
use meridian_terminal::read_progress::ReadProgress;

use self::entries::EntryFilter;
use self::inspect::{
    DataDirContents, DataDirInspector, FinishedFilesReport, IdentityError, InspectError, VolumeError,
};
use self::names::RegionAndStreamNames;

/// Disk commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the files, shards and lanes on a node's disk. Options select individual rounds (group commits) and frames.
    /// Read-only; the node does not have to be running.
    Inspect(InspectArgs),
    /// Check a node's disk for damage. Reports whether the node can start, which data needs repair from other replicas,
    /// and what to do. Read-only; if the node is running, only completed writes are checked.
    Check(CheckArgs),
    /// Recover the events that a shard or region restore lost from the disk of a removed node. Safe to repeat.
    Salvage(SalvageArgs),
}

/// Arguments for `disk salvage`.
#[derive(Debug, Args)]
pub struct SalvageArgs {
    /// Data directory of the removed node, or an earlier copy of --into. It is not changed.
    #[arg(long, value_name = "DIR")]
    from: PathBuf,
    /// Data directory of a stopped node of the restored region.
    #[arg(long, value_name = "DIR")]
    into: PathBuf,
    /// Directory for the events that must be published again.
    #[arg(long, value_name = "DIR", default_value = "salvaged")]
    out: PathBuf,
}

/// Arguments for `disk inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    #[command(flatten)]
    dir: DataDirArgs,
    #[command(flatten)]
    filter: EntryFilter,
    /// Print JSON. With --file, --round or --shard, print one round per line.
    #[arg(long)]
    json: bool,
}

/// Arguments for `disk check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    #[command(flatten)]
    dir: DataDirArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// Options that select the data directory.
#[derive(Debug, Args)]
struct DataDirArgs {
    /// The node's data directory. Default: the directory set in the configuration file.
    #[arg(long, visible_alias = "data-dir", value_name = "DIR", conflicts_with = "config")]
    data: Option<PathBuf>,
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
}

impl DataDirArgs {
    /// Opens the data directory. Also returns the configuration, if one was used to locate it.
    fn open(&self) -> Result<(DataDirInspector, Option<NodeConfig>), CommandFailure> {
        let config = match &self.data {
            Some(_) => None,
            None => Some(NodeConfig::load(&self.config).map_err(|error| {
                CommandFailure::bad_input(format!(
                    "{error}\nuse --data DIR to read a data directory without a configuration file"
                ))
            })?),
        };
        let root = self.data.clone().or(config.as_ref().map(NodeConfig::data_dir)).unwrap_or_default();
        Ok((DataDirInspector::open(&root)?, config))
    }
}

impl From<InspectError> for CommandFailure {
    fn from(error: InspectError) -> Self {
        let is_damage = matches!(
            error,
            InspectError::UnreadableIdentity {
                source: IdentityError::DamagedFile(_)
                    | IdentityError::MissingFile(_)
                    | IdentityError::Io { .. },
                ..
            } | InspectError::LostSubdirectory { .. }
                | InspectError::Io { .. }
        );
        Self {
            exit_code: if is_damage { CommandExitCode::CheckFailed } else { CommandExitCode::BadInput },
            message: error.to_string(),
        }
    }
}

pub fn run(command: &Command) -> CommandOutcome {
    match command {
        Command::Inspect(args) => inspect(args),
        Command::Check(args) => run_check(args),
        Command::Salvage(args) => salvage::salvage_events(
            &DataDirInspector::open(&args.from)?,
            &DataDirInspector::open(&args.into)?,
            &args.out,
        ),
    }
}

fn inspect(args: &InspectArgs) -> CommandOutcome {
    let (mut data_dir, config) = args.dir.open()?;
    if let Some(holder) = &data_dir.lock_holder {
        eprintln!("the node is running ({holder}), so the data on the disk may change during this command");
    }
    if args.filter.has_any_option() {
        let names = RegionAndStreamNames::new(&data_dir.catalog(), config.as_ref());
        return entries::print_write_rounds(&data_dir, &args.filter, &names, args.json);
    }
    let contents = read_contents(&mut data_dir)?;
    let names = RegionAndStreamNames::new(&contents.catalog, config.as_ref());
    if args.json {
        output::print_json(&overview::overview_to_json(&data_dir, &contents, &names))?;
    } else {
        output::print_text(overview::render_overview(&data_dir, &contents, &names).as_str())?;
    }
    // Only a volume error fails the command, because errors in the index and Raft logs are already shown in the
    // output.
    contents.volume.map(|_| CommandExitCode::Ok).map_err(|error| {
        let advice = match data_dir.lock_holder {
            Some(_) => ". The running node may have just deleted the file; try again, or stop the node first",
            None => "",
        };
        CommandFailure { exit_code: CommandExitCode::CheckFailed, message: format!("{error}{advice}") }
    })
}

fn run_check(args: &CheckArgs) -> CommandOutcome {
    let (mut data_dir, config) = args.dir.open()?;
    let contents = if data_dir.lock_holder.is_none() { Some(read_contents(&mut data_dir)?) } else { None };
    // Check the lock again, because the node may have started during the read, and a write in progress would look like
    // damage.
    let report = match (contents, &data_dir.lock_holder) {
        (Some(contents), None) => {
            let names = RegionAndStreamNames::new(&contents.catalog, config.as_ref());
            diagnosis::diagnose_data_dir(&data_dir, &contents, config.as_ref(), &names)
        }
        _ => diagnosis::diagnose_running_node(&data_dir, &read_sealed_files(&data_dir), config.as_ref()),
    };
    if args.json {
        output::print_json(&report)?;
    } else {
        output::print_text(report.render().as_str())?;
    }
    Ok(if report.is_healthy() { CommandExitCode::Ok } else { CommandExitCode::CheckFailed })
}

fn read_contents(data_dir: &mut DataDirInspector) -> Result<DataDirContents, CommandFailure> {
    Ok(read_with_progress(data_dir.disk_usage.volume_bytes, |on_progress| {
        data_dir.read_contents(on_progress)
    })?)
}

fn read_sealed_files(data_dir: &DataDirInspector) -> Result<FinishedFilesReport, VolumeError> {
    read_with_progress(data_dir.disk_usage.volume_bytes, |on_progress| {
        FinishedFilesReport::read(data_dir.volume(), on_progress)
    })
}

/// Runs `read` while showing its progress towards `total_bytes`.
fn read_with_progress<T>(total_bytes: u64, read: impl FnOnce(&dyn Fn(u64)) -> T) -> T {
    let (progress, bytes_read) = (ReadProgress::new(), Cell::new(0));
    let result = read(&|read| {
        bytes_read.set(bytes_read.get() + read);
        progress.set_progress(bytes_read.get(), total_bytes, bytes_read.get());
    });
    progress.finish();
    result
}
