//! Registers an owner API key from a founder's data directory. This gives a cluster its first owner, or a new one if
//! all owner keys are lost.
//!
//! Write access to the directory is the only authorization, because it already allows changing all of the node's data.
//! The new key appears in the list of API keys in every region.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use meridian_access::{ApiKey, KeyId, PrincipalName};
use meridian_admin::access::access_service::add_cluster_owner;
use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_gateway::Gateway;
use meridian_types::Timestamp;

use crate::config::NodeConfig;

/// The file from which the operator reads the owner API key.
const OWNER_KEY_FILE: &str = "owner.key";
/// A copy of the owner API key, deleted once the catalog has registered the key.
const PENDING_OWNER_KEY_FILE: &str = "owner.key.waiting";
/// The file with the first owner API key, which was given to every founder. Deleted once the cluster has any owner key.
const PENDING_FIRST_OWNER_KEY_FILE: &str = "first-owner.key.waiting";
const CATALOG_READ_TIMEOUT: Duration = Duration::from_secs(5);
const OWNER_PRINCIPAL: &str = "user:owner";
/// Interval between checks for an owner API key created while the node is running.
const OWNER_KEY_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Path of the owner API key file that [`create_owner_key`] writes.
pub fn owner_key_file_path(config: &NodeConfig) -> PathBuf {
    config.data_dir().join(OWNER_KEY_FILE)
}

/// Creates an owner key in a file that only the current user can read. The node registers it at its next start, or
/// within seconds if it is running.
///
/// # Errors
/// The files cannot be written.
pub fn create_owner_key(config: &NodeConfig) -> io::Result<()> {
    let key_line = format!("{}\n", ApiKey::new(KeyId(rand::random()), rand::random()).reveal());
    replace_file_atomically(&owner_key_file_path(config), key_line.as_bytes(), FileReadAccess::Owner)?;
    replace_file_atomically(
        &config.data_dir().join(PENDING_OWNER_KEY_FILE),
        key_line.as_bytes(),
        FileReadAccess::Owner,
    )
}

/// Stores `key` for the node to register, unless the cluster has an owner key by then.
pub(crate) fn stage_first_owner_key(config: &NodeConfig, key: &ApiKey) -> io::Result<()> {
    let path = config.data_dir().join(PENDING_FIRST_OWNER_KEY_FILE);
    replace_file_atomically(&path, key.reveal().as_bytes(), FileReadAccess::Owner)
}

fn pending_owner_key_paths(config: &NodeConfig) -> [PathBuf; 2] {
    [PENDING_FIRST_OWNER_KEY_FILE, PENDING_OWNER_KEY_FILE].map(|name| config.data_dir().join(name))
}

/// Deletes the keys that are waiting to be registered.
pub(crate) fn discard_pending_owner_keys(config: &NodeConfig) -> io::Result<()> {
    pending_owner_key_paths(config).iter().filter(|path| path.exists()).try_for_each(fs::remove_file)
}

/// Whether an owner API key is still waiting to be registered in the catalog.
pub fn has_pending_owner_key(config: &NodeConfig) -> bool {
    pending_owner_key_paths(config).iter().any(|path| path.exists())
}

/// Registers the pending owner API keys in the catalog, if there are any.
pub(crate) async fn register_pending_owner_keys(config: &NodeConfig, gateway: &Gateway) {
    let [first_key_path, key_path] = pending_owner_key_paths(config);
    if first_key_path.exists() {
        // Skip this key if the cluster has any owner key, even an expired one (hence time zero). Another founder may
        // have registered this key, and an owner may have revoked it since. The catalog forgets revoked keys, but
        // always keeps at least one owner key.
        match gateway.catalog().read_barrier(CATALOG_READ_TIMEOUT).await {
            Ok(()) if gateway.catalog().state().access().has_owner_with_valid_key(Timestamp(0)) => {
                delete_pending_owner_key(&first_key_path);
            }
            Ok(()) => Box::pin(register_owner_key_file(&first_key_path, gateway)).await,
            Err(error) => tracing::warn!(%error, "failed to register the owner key; will retry"),
        }
    }
    register_owner_key_file(&key_path, gateway).await;
}

async fn register_owner_key_file(path: &Path, gateway: &Gateway) {
    let Ok(text) = fs::read_to_string(path) else { return };
    let (Ok(key), Ok(owner)) = (text.trim().parse::<ApiKey>(), PrincipalName::new(OWNER_PRINCIPAL)) else {
        tracing::warn!(file = %path.display(), "the owner key file does not contain a valid API key; create a new key with `meridian auth new-owner`");
        return;
    };
    match add_cluster_owner(gateway, &key, owner).await {
        Ok(()) => {
            tracing::warn!(key = %key.id(), "the API key in this node's data directory now has the owner role");
            delete_pending_owner_key(path);
        }
        Err(error) => tracing::warn!(%error, "failed to register the owner key; will retry"),
    }
}

fn delete_pending_owner_key(path: &Path) {
    if let Err(error) = fs::remove_file(path) {
        tracing::warn!(%error, file = %path.display(), "failed to delete the pending owner key file; delete it manually");
    }
}

/// Periodically registers owner API keys created while the node is running. Returns immediately unless the node is a
/// founder.
pub(crate) async fn run_owner_key_registration_loop(config: &NodeConfig, gateway: &Gateway) {
    while config.is_founder() {
        tokio::time::sleep(OWNER_KEY_POLL_INTERVAL).await;
        register_pending_owner_keys(config, gateway).await;
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;
    use crate::config::tests_support::node_config;
    use crate::data_dir;

    #[test]
    fn formatting_founder_with_auth_creates_owner_key() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = node_config(1, &dir.path().join("open"));
        data_dir::format_data_dir(&config).unwrap();
        assert!(!owner_key_file_path(&config).exists());
        config = node_config(1, &dir.path().join("asks"));
        config.auth.required = true;
        data_dir::format_data_dir(&config).unwrap();
        let read_key = || fs::read_to_string(owner_key_file_path(&config)).unwrap();
        let first_key = read_key();
        assert!(first_key.trim().parse::<ApiKey>().is_ok());
        assert_eq!(fs::metadata(owner_key_file_path(&config)).unwrap().permissions().mode() & 0o777, 0o600);
        assert!(
            data_dir::format_data_dir(&config).is_err() && read_key() == first_key,
            "a refusal makes no owner"
        );
        create_owner_key(&config).unwrap();
        assert_ne!(read_key(), first_key);
    }
}
