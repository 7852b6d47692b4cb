//! The connection options of the schema commands.

use std::time::Duration;

use meridian_connect::target::ConnectionFlags;
use meridian_sdk::Admin;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::human;

/// Options that select the cluster, the tenant and the request timeout.
#[derive(Debug, clap::Args)]
pub struct ConnectionArgs {
    /// Fail if no node responds within this time.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_duration)]
    timeout: Duration,
    #[command(flatten)]
    connection: ConnectionFlags,
}

impl ConnectionArgs {
    /// Returns an admin client for any region, because every node has a copy of the registry.
    pub fn admin(&self) -> Result<Admin, CommandFailure> {
        Ok(self.connection.any_region_client(self.timeout)?.admin())
    }
}
