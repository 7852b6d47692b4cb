//! Registers an owner API key from a founder's data directory. This gives a cluster its first owner, or a new one if
//! all owner keys are lost.
//!
//! Write access to the directory is the only authorization, because it already allows changing all of the node's data.
//! The new key is listed in every region.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use meridian_access::{ApiKey, KeyId, PrincipalName};
use meridian_admin::access::access_service::make_owner;
use meridian_files::{Readers, replace};
use meridian_gateway::Gateway;

use crate::config::NodeConfig;

/// The file from which the operator reads the key.
const KEY: &str = "owner.key";
/// A copy of the key, which is deleted once the catalog has registered it.
const WAITING: &str = "owner.key.waiting";
const OWNER: &str = "user:owner";
/// Interval between checks for a key created while the node is running.
const LOOK_EVERY: Duration = Duration::from_secs(2);

/// Path of the key that [`create`] writes.
pub fn path(config: &NodeConfig) -> PathBuf {
    config.data_dir().join(KEY)
}

/// Creates an owner key in a file that only the current user can read. The node registers it at its next start, or
/// within seconds if it is running.
///
/// # Errors
/// The files cannot be written.
pub fn make(config: &NodeConfig) -> io::Result<()> {
    let line = format!("{}\n", ApiKey::new(KeyId(rand::random()), rand::random()).reveal());
    replace(&path(config), line.as_bytes(), Readers::Owner)?;
    replace(&config.data_dir().join(WAITING), line.as_bytes(), Readers::Owner)
}

/// Whether a key is still waiting to be registered in the catalog.
pub fn is_waiting(config: &NodeConfig) -> bool {
    config.data_dir().join(WAITING).exists()
}

/// Registers the pending key in the catalog, if there is one.
pub(crate) async fn admit(config: &NodeConfig, gateway: &Gateway) {
    let waiting = config.data_dir().join(WAITING);
    let Ok(text) = fs::read_to_string(&waiting) else { return };
    let (Ok(key), Ok(owner)) = (text.trim().parse::<ApiKey>(), PrincipalName::new(OWNER)) else {
        tracing::warn!(file = %waiting.display(), "the owner key file does not contain a valid API key; create a new key with `meridian auth new-owner`");
        return;
    };
    match make_owner(gateway, &key, owner).await {
        Ok(()) => {
            tracing::warn!(key = %key.id(), "the API key in this node's data directory now has the owner role");
            if let Err(error) = fs::remove_file(&waiting) {
                tracing::warn!(%error, file = %waiting.display(), "failed to delete the pending owner key file; delete it manually");
            }
        }
        Err(error) => tracing::warn!(%error, "failed to register the owner key; will retry"),
    }
}

/// Periodically registers keys created while the node is running. Returns immediately unless the node is a founder.
pub(crate) async fn keep_admitting(config: &NodeConfig, gateway: &Gateway) {
    while config.is_founder() {
        tokio::time::sleep(LOOK_EVERY).await;
        admit(config, gateway).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::config::tests_support::config_of_node;
    use crate::folder;

    #[test]
    fn a_founder_that_asks_who_calls_is_formatted_with_an_owners_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config_of_node(1, &dir.path().join("open"));
        folder::format(&config).unwrap();
        assert!(!path(&config).exists());
        config = config_of_node(1, &dir.path().join("asks"));
        config.auth.required = true;
        folder::format(&config).unwrap();
        let read = || fs::read_to_string(path(&config)).unwrap();
        let first = read();
        assert!(first.trim().parse::<ApiKey>().is_ok());
        assert_eq!(fs::metadata(path(&config)).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(folder::format(&config).is_err() && read() == first, "a refusal makes no owner");
        make(&config).unwrap();
        assert_ne!(read(), first);
    }
}
