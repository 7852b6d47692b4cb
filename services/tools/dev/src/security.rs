//! Provisions the CA, the node certificates and the owner's API key of a secure local cluster.
//!
//! Missing files are recreated. All paths are relative, so the cluster's directory can be moved.

use std::path::{Path, PathBuf};
use std::time::Duration;

use meridian_node::certificates::{self, CertificateAuthorityDir};
use meridian_node::config::{NodeConfig, TlsSection};
use meridian_node::owner_key;
use meridian_tls::{ListenerAudience, NodeName, ServerTls, TlsFiles};

use super::DevError;
use super::error::io_error;

/// Directory of the CA, relative to the cluster's directory.
const CA_DIR: &str = "pki";
const OWNER_API_KEY_FILE: &str = "owner.key";
/// Directory of a node's certificates, relative to the node's directory.
const CERTIFICATE_DIR: &str = "tls";
/// The validity period of a local cluster's certificates: ten years, so that they never expire while the cluster is in
/// use.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The `[tls]` section for a node of a secure cluster.
pub(super) fn tls_section() -> TlsSection {
    certificates::build_tls_section(Path::new(CERTIFICATE_DIR), &Path::new("..").join(CA_DIR))
}

/// Paths of the CA certificate and the owner key, as listed in `cluster.json`.
pub(super) fn client_credential_paths() -> (PathBuf, PathBuf) {
    (Path::new(CA_DIR).join("ca.crt"), OWNER_API_KEY_FILE.into())
}

/// Creates any missing CA, certificates and owner API key. Returns the CA certificate's path if a lost CA was replaced.
///
/// A new cluster always gets a new owner key, because a key left by an earlier cluster would be rejected.
pub(super) fn provision_credentials(
    cluster_dir: &Path,
    nodes: &[NodeConfig],
    is_new_cluster: bool,
) -> Result<Option<PathBuf>, DevError> {
    let ca_dir = cluster_dir.join(CA_DIR);
    let authority = match CertificateAuthorityDir::exists(&ca_dir) {
        true => None,
        false => {
            Some(CertificateAuthorityDir::create(&ca_dir, "dev.meridian.internal", CERTIFICATE_LIFETIME)?)
        }
    };
    let had_ca =
        !is_new_cluster && nodes.iter().any(|node| node.resolve_path(Path::new(CERTIFICATE_DIR)).exists());
    let replaced_ca_path =
        authority.as_ref().filter(|_| had_ca).map(CertificateAuthorityDir::certificate_path);
    let nodes_without_certs: Vec<&NodeConfig> =
        nodes.iter().filter(|node| authority.is_some() || !has_valid_certificates(node)).collect();
    if !nodes_without_certs.is_empty() {
        let authority = authority.map_or_else(|| CertificateAuthorityDir::open(&ca_dir), Ok)?;
        for node in nodes_without_certs {
            let hosts = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).to_vec();
            authority.issue_node_certificates(
                node_name(node),
                hosts,
                CERTIFICATE_LIFETIME,
                &node.resolve_path(Path::new(CERTIFICATE_DIR)),
            )?;
        }
    }
    let owner_key_path = cluster_dir.join(OWNER_API_KEY_FILE);
    if is_new_cluster || !owner_key_path.exists() {
        let Some(founder) = nodes.iter().find(|node| node.is_founder()) else { return Ok(replaced_ca_path) };
        owner_key::create_owner_key(founder).map_err(io_error(&owner_key_path))?;
        std::fs::rename(owner_key::owner_key_file_path(founder), &owner_key_path)
            .map_err(io_error(&owner_key_path))?;
    }
    Ok(replaced_ca_path)
}

fn node_name(node: &NodeConfig) -> NodeName {
    NodeName { cluster: node.cluster.uuid, node: node.node.id }
}

/// Whether the node's client and peer certificates are valid and were issued by the CAs that the node trusts.
/// Revocation is ignored, so a revoked certificate is not replaced.
fn has_valid_certificates(node: &NodeConfig) -> bool {
    let tls = &node.tls;
    let resolve_path = |file: &Option<PathBuf>| file.as_deref().map(|file| node.resolve_path(file));
    let is_certificate_valid = |audience, certificate, private_key, ca| {
        let files = TlsFiles {
            certificate: resolve_path(certificate),
            key: resolve_path(private_key),
            ca: resolve_path(ca),
            ..TlsFiles::default()
        };
        ServerTls::check_files(audience, files).is_ok()
    };
    is_certificate_valid(ListenerAudience::Clients, &tls.client_cert, &tls.client_key, &tls.client_ca)
        && is_certificate_valid(
            ListenerAudience::Nodes(node_name(node)),
            &tls.peer_cert,
            &tls.peer_key,
            &tls.peer_ca,
        )
}
