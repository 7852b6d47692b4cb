//! Implements `meridian manual`, which generates one man page per command.

use std::path::PathBuf;

use clap::Command;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};

/// Arguments for `meridian manual`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Output directory.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

/// Writes the man pages to the output directory.
pub fn run(args: &Args, command: Command) -> CommandOutcome {
    let result =
        std::fs::create_dir_all(&args.out).and_then(|()| clap_mangen::generate_to(command, &args.out));
    result.map_err(|error| {
        CommandFailure::bad_input(format!("cannot write the pages to {}: {error}", args.out.display()))
    })?;
    Ok(CommandExitCode::Ok)
}
