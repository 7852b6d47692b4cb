//! `meridian serve`: one node, until it is told to end.

use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;

use meridian_node::config::NodeConfig;
use meridian_node::{ServeError, abort_on_panic, log, serve};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::signals::Signals;
use tokio_util::sync::CancellationToken;

/// `meridian serve`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The node's configuration file.
    #[arg(long, value_name = "FILE", default_value = "node.toml")]
    config: PathBuf,
    /// Shut down when stdin is closed, so that the node exits with its parent process.
    #[arg(long, hide = true)]
    until_stdin_ends: bool,
}

/// Runs the command. The node has its own runtime; this one only waits for signals.
pub fn run(args: &Args) -> Outcome {
    abort_on_panic();
    let config = NodeConfig::load(&args.config).map_err(|error| Failure::input(error.to_string()))?;
    log::init(&config.log).map_err(|error| Failure::input(format!("{}: {error}", args.config.display())))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|error| {
        Failure::input(format!("cannot start threads: {error}; raise the limit (ulimit -u)"))
    })?;
    let stop = CancellationToken::new();
    if args.until_stdin_ends {
        end_with_stdin(stop.clone());
    }
    // SIGTERM and Ctrl-C drain.
    runtime.block_on(async { Signals::stopping(stop.clone()) })?;
    let served = runtime.block_on(serve(config, stop));
    if matches!(served, Err(ServeError::Restored { .. })) {
        // In place: its id, its stdin and whoever watches it stay.
        let error = std::process::Command::new("/proc/self/exe").args(std::env::args_os().skip(1)).exec();
        return Err(Failure {
            exit: Exit::Refused,
            message: format!(
                "cannot restart after the region was restored: {error}; start the node manually"
            ),
        });
    }
    // What was acknowledged is on the disk; nothing that is left is worth waiting for.
    runtime.shutdown_background();
    served.map_err(refused).map(|()| Exit::Ok)
}

/// The end of stdin drains too: whoever holds the other end is gone.
pub fn end_with_stdin(stop: CancellationToken) {
    // A thread of its own: a read of stdin cannot be cancelled.
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        stop.cancel();
    });
}

/// What an operator can put right by settings alone is bad input: starting again would not help.
fn refused(error: ServeError) -> Failure {
    let exit = match &error {
        // It may come: whoever starts services again is to do so.
        ServeError::Listen { source, .. } if source.kind() == std::io::ErrorKind::AddrNotAvailable => {
            Exit::Refused
        }
        ServeError::Folder(_)
        | ServeError::Listen { .. }
        | ServeError::Descriptors(_)
        | ServeError::Founding(_) => Exit::BadInput,
        _ => Exit::Refused,
    };
    Failure { exit, message: error.to_string() }
}
