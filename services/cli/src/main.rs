//! The `meridian` binary.
//!
//! Requested output goes to stdout and everything else to stderr. The exit code identifies the kind of failure. The CLI
//! may use server code only through the `meridian_node` crate, for `serve` and `dev`.

mod backup;
mod commands;
mod completions;
mod config;
mod consume;
mod context;
mod deletions;
mod demo;
mod dev;
mod dev_regions;
mod export;
mod fan_out;
mod format;
mod gap;
mod group;
mod help;
mod import;
mod lag;
mod manual;
mod node;
mod overview;
mod publish;
mod queue;
mod reference;
mod region;
mod region_names;
mod retention;
mod scope;
mod serve;
mod shard;
mod shard_wait;
mod stream;
mod stream_home;
mod stream_regions;
mod support_bundle;
mod top;
mod topic_settings;
mod transaction;
mod verify;

use clap::{CommandFactory as _, FromArgMatches as _};
use meridian_terminal::exit;

/// A node frees most buffers on another thread than the one that allocated them, which is slow in the system allocator.
/// mimalloc also replaces `malloc`, because glibc keeps the memory that RocksDB frees in a separate arena for each thread.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() {
    completions::complete_if_requested(commands::Cli::command);
    let matches = help::with_grouped_help(commands::Cli::command()).get_matches();
    let cli = commands::Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    let outcome = cli.command.run();
    meridian_connect::login::stop_token_renewals();
    exit::exit_with_outcome(outcome)
}
