//! Sets up the CA, node certificates and owner API key of a secure cluster, using the regular CLI commands.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use meridian_sdk::{ApiKey, read_api_key};
use tokio::process::Command;

use super::node::{CLUSTER_UUID, Node, NodeSpec, PKI_DIR};
use crate::error::{BenchError, wrap_io_error};
use crate::plan::SecurityMode;
use crate::site::RegionSite;

/// Client credentials for a secure cluster.
#[derive(Clone, Debug)]
pub struct Credentials {
    /// Path of the CA certificate.
    pub ca_path: PathBuf,
    /// An API key with the owner role.
    pub api_key: ApiKey,
}

impl Credentials {
    /// Loads the credentials from the cluster's directory, once its first node is formatted.
    ///
    /// # Errors
    /// Fails if the node has no owner key.
    pub fn load(cluster_dir: &Path, founder: &Node) -> Result<Self, BenchError> {
        let api_key = read_api_key(&founder.owner_api_key_path())
            .map_err(|error| BenchError::other(error.to_string()))?;
        Ok(Self { ca_path: cluster_dir.join(PKI_DIR).join("ca.crt"), api_key })
    }
}

/// Issues one node's certificates in `dir`, for the servers of another system at `site`. Returns the directory that
/// holds them: `ca.crt`, `client.crt` for the site's address, `peer.crt` for mutual TLS, and the latter two's keys.
///
/// # Errors
/// Fails if `meridian pki` fails.
pub async fn issue_shared_certificates(
    binary: &Path,
    dir: &Path,
    site: &RegionSite,
) -> Result<PathBuf, BenchError> {
    issue_certificates(binary, dir, &[NodeSpec::new(site, 1, SecurityMode::On)?]).await?;
    Ok(dir.join(PKI_DIR).join("node-1"))
}

/// Creates a CA in the cluster's directory and issues the certificates that the node configs refer to.
///
/// # Errors
/// Fails if `meridian pki` fails.
pub async fn issue_certificates(
    binary: &Path,
    cluster_dir: &Path,
    specs: &[NodeSpec],
) -> Result<(), BenchError> {
    let hosts: BTreeSet<String> = specs.iter().map(|spec| spec.site.address.to_string()).collect();
    let hosts = Vec::from_iter(hosts).join(",");
    let (mut init_command, mut issue_command) = (Command::new(binary), Command::new(binary));
    init_command.args(["pki", "init"]);
    issue_command.args(["pki", "issue", "node"]).args(specs.iter().map(|spec| spec.id.to_string()));
    issue_command.args(["--cluster-uuid", CLUSTER_UUID, "--host", &hosts]);
    for mut command in [init_command, issue_command] {
        command.arg("--dir").arg(cluster_dir.join(PKI_DIR)).stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(wrap_io_error("run `meridian pki`"))?;
        if !output.status.success() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            return Err(BenchError::other(format!(
                "`meridian pki` makes no certificates; output:\n{stderr}"
            )));
        }
    }
    Ok(())
}
