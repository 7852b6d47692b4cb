//! Implements `meridian shard grow`, which increases the number of shards that new streams use.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::{SdkError, topology};
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{announce, human};

/// Arguments for `shard grow`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of shards for new streams in each region, up to 1024.
    #[arg(value_name = "SHARDS")]
    shards: u32,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
    #[command(flatten)]
    change: ChangeArgs,
}

pub async fn run(args: Args) -> CommandOutcome {
    let admin = args.connection.any_region_client(args.timeout)?.admin();
    let shards = human::format_count_with_noun(args.shards.into(), "shard");
    let growth = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        match topology::set_shard_count(admin, args.shards).await {
            Ok(true) => {
                announce!("new streams now use {shards} in each region; move existing ones with `meridian stream move STREAM --shards auto`")
            }
            Ok(false) => announce!("new streams already use {shards}"),
            Err(SdkError::Foreign { code, .. }) if code == "Unimplemented" => {
                let message = "the contacted node runs a release that cannot add shards; upgrade every \
                               node to 0.3.0 or later";
                return Err(CommandFailure {
                    exit_code: CommandExitCode::Rejected,
                    message: message.to_owned(),
                });
            }
            Err(error) => return Err(error.into()),
        }
        Ok(CommandExitCode::Ok)
    });
    growth.await
}
