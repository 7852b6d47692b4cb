//! Creates the clients through which the commands query each tenant's streams.

use std::time::Duration;

use meridian_sdk::{Client, ClientOptions, SdkError};
use meridian_types::TenantName;

use crate::BackupError;

pub(crate) const MAX_CONCURRENT_STREAM_QUERIES: usize = 16;

/// Returns a client of the same nodes for the streams of `tenant`.
pub(crate) fn tenant_client(
    client: &Client,
    tenant: &str,
    idle_timeout: Duration,
) -> Result<Client, BackupError> {
    let tenant = TenantName::new(tenant).map_err(SdkError::from)?;
    Ok(client.with_options(ClientOptions { tenant, retry_for: idle_timeout, ..ClientOptions::default() })?)
}
