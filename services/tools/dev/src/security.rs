//! Provisions the CA, the node certificates and the owner's API key of a secure local cluster.
//!
//! Missing files are recreated. All paths are relative, so the cluster's directory can be moved.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_node::certificates::{self, AuthorityFolder};
use meridian_node::config::{NodeConfig, TlsSection};
use meridian_node::owner_key;
use meridian_tls::{Audience, NodeName, ServerTls, TlsFiles};

use super::DevError;
use super::error::io;

/// Relative to the cluster's directory.
const AUTHORITY: &str = "pki";
const OWNER_KEY: &str = "owner.key";
/// Relative to a node's directory.
const CERTIFICATES: &str = "tls";
/// Longer than any local cluster is kept.
const LASTING: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The `[tls]` section for a node of a secure cluster.
pub(super) fn section() -> TlsSection {
    certificates::section(Path::new(CERTIFICATES), &Path::new("..").join(AUTHORITY))
}

/// Paths of the CA certificate and the owner key, as listed in `cluster.json`.
pub(super) fn files() -> (PathBuf, PathBuf) {
    (Path::new(AUTHORITY).join("ca.crt"), OWNER_KEY.into())
}

/// Creates any missing CA, certificates and owner key. A new cluster always gets a new key, because it does not know
/// keys left by an earlier cluster. Returns the CA certificate's path if a lost CA was replaced.
pub(super) fn lay_out(
    world: &Path,
    nodes: &[NodeConfig],
    are_new: bool,
) -> Result<Option<PathBuf>, DevError> {
    let folder = world.join(AUTHORITY);
    let authority = match AuthorityFolder::is_there(&folder) {
        true => None,
        false => Some(AuthorityFolder::found(&folder, "dev.meridian.internal", LASTING)?),
    };
    let had_one = !are_new && nodes.iter().any(|node| node.beside(Path::new(CERTIFICATES)).exists());
    let replaced = authority.as_ref().filter(|_| had_one).map(AuthorityFolder::certificate);
    let lacking: Vec<&NodeConfig> =
        nodes.iter().filter(|node| authority.is_some() || !has_certificates(node)).collect();
    if !lacking.is_empty() {
        let authority = authority.map_or_else(|| AuthorityFolder::open(&folder), Ok)?;
        for node in lacking {
            let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
            authority.issue_node(name(node), hosts, LASTING, &node.beside(Path::new(CERTIFICATES)))?;
        }
    }
    let key = world.join(OWNER_KEY);
    if are_new || !key.exists() {
        let Some(founder) = nodes.iter().find(|node| node.is_founder()) else { return Ok(replaced) };
        owner_key::make(founder).map_err(io(&key))?;
        std::fs::rename(owner_key::path(founder), &key).map_err(io(&key))?;
    }
    Ok(replaced)
}

fn name(node: &NodeConfig) -> NodeName {
    NodeName { cluster: node.cluster.uuid, node: node.node.id }
}

/// Whether the node has valid certificates of its own from the CA that it trusts. Revocation is ignored, so a revoked
/// certificate is not replaced.
fn has_certificates(node: &NodeConfig) -> bool {
    let tls = &node.tls;
    let at = |file: &Option<PathBuf>| file.as_deref().map(|file| node.beside(file));
    let is_good = |audience, certificate, key, ca| {
        let files = TlsFiles { certificate: at(certificate), key: at(key), ca: at(ca), crl: None };
        ServerTls::check(audience, files).is_ok()
    };
    is_good(Audience::Clients, &tls.client_cert, &tls.client_key, &tls.client_ca)
        && is_good(Audience::Nodes(name(node)), &tls.peer_cert, &tls.peer_key, &tls.peer_ca)
}
