//! Issues and renews the TLS certificates of a region's nodes, from the operator's own CA or from cert-manager.
//!
//! The Secret `NAME-ca` holds the trusted CAs, and `NAME-ID-tls` holds a node's files. Nothing here calls the nodes, so
//! a region whose certificates have expired recovers in the same way as it renews them.

mod authorities;
mod cert_manager;
mod node_secret;
mod plan;
mod report;
#[cfg(test)]
mod tests;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, ListParams};
use kube::{Api, ResourceExt as _};
use meridian_tls::NodeName;
use meridian_types::{ClusterUuid, NodeId};
use serde_json::json;

pub use self::authorities::{LeafCertificate, TrustedAuthorities, TrustedAuthority};
use self::node_secret::{NodeCertificateNames, NodeCertificates};
use self::plan::NodeCertificateState;
pub use self::report::CertificateReport;
use crate::region::crd::{MeridianRegion, NODE_ID_LABEL, REGION_LABEL};
use crate::region::render;
use crate::region::secrets::{self, SecretError};

/// Brings the certificates of the nodes `ids` up to date, and deletes those of other nodes. `joined` is the CA list in
/// the region's join Secret, if that Secret exists.
pub async fn reconcile(
    client: &kube::Client,
    region: &MeridianRegion,
    cluster_uuid: &str,
    ids: &[u32],
    joined: Option<&TrustedAuthorities>,
    now: Timestamp,
) -> Result<CertificateReport, SecretError> {
    let api = secrets::secret_api(client, region);
    let cluster: ClusterUuid = cluster_uuid
        .parse()
        .map_err(|_| SecretError::Invalid(format!("invalid cluster UUID {cluster_uuid:?}")))?;
    let ca_name = format!("{}-ca", region.name_any());
    let ca_secret = secrets::read(&api, &ca_name).await?;
    let params = ListParams::default().labels(&format!("{REGION_LABEL}={}", region.name_any()));
    let existing = Box::pin(api.list(&params)).await?.items;
    let find = |name: String| existing.iter().find(|secret| secret.name_any() == name);

    // If the CA Secret was deleted, use the copy of the CA list in the region's own join Secret.
    let stored = ca_secret.as_ref().or_else(|| find(render::join_secret_name(&region.name_any())));
    let mut authorities = load_authorities(region, &ca_name, stored, cluster_uuid, joined)?;
    let mut nodes: Vec<NodeCertificateState> = Vec::new();
    for &id in ids {
        let name = NodeName { cluster, node: NodeId(id) };
        nodes.push(NodeCertificateState {
            names: NodeCertificateNames {
                node_name: name,
                hosts: render::server_certificate_hosts(region, id),
            },
            installed_certificates: find(render::tls_secret_name(region, id))
                .and_then(NodeCertificates::from_secret),
            cert_manager_certificates: find(cert_manager::certificate_resource_name(region, id))
                .and_then(cert_manager::read_issued_certificates),
        });
    }
    // Request no certificates while the region is being deleted. A request would remove the Certificate's owner
    // reference, so Kubernetes would not delete the Certificate.
    if let Some(issuer) = &region.spec.certificates.issuer_ref
        && region.metadata.deletion_timestamp.is_none()
    {
        for node in &nodes {
            cert_manager::request_certificate(client, region, issuer, &node.names).await?;
        }
    }
    plan::update_certificates(&region.spec, &mut authorities, joined, &mut nodes, now.as_second())?;

    // Store the CAs before the certificates that they have signed.
    let list = json!(authorities).to_string();
    let metadata = render::retained_object_metadata(region, &ca_name, None);
    secrets::write(&api, ca_secret.as_ref(), metadata, &[(TrustedAuthorities::SECRET_ENTRY, list.as_str())])
        .await?;
    let trust_bundle = authorities.trust_bundle();
    for node in &nodes {
        let Some(certificates) = &node.installed_certificates else { continue };
        let id = node.names.node_name.node.get();
        let name = render::tls_secret_name(region, id);
        let metadata = render::owned_object_metadata(region, &name, Some(id));
        secrets::write(&api, find(name), metadata, &certificates.secret_data(&trust_bundle)).await?;
    }
    delete_unused_certificates(client, &api, region, ids, &existing).await?;
    Ok(CertificateReport::new(&region.spec, authorities, joined, &nodes, now.as_second()))
}

fn load_authorities(
    region: &MeridianRegion,
    ca_name: &str,
    stored: Option<&Secret>,
    cluster_uuid: &str,
    joined: Option<&TrustedAuthorities>,
) -> Result<TrustedAuthorities, SecretError> {
    if let Some(joined) = joined
        && joined.cluster_uuid != cluster_uuid
    {
        return Err(SecretError::Invalid(format!(
            "the Secret in spec.join belongs to cluster {}, but this region is in cluster {cluster_uuid}: name the \
             join Secret of one of its regions",
            joined.cluster_uuid
        )));
    }
    let empty = TrustedAuthorities { cluster_uuid: cluster_uuid.to_owned(), ..TrustedAuthorities::default() };
    match stored {
        Some(secret) => {
            let stored: TrustedAuthorities =
                secrets::required_entry_json(secret, TrustedAuthorities::SECRET_ENTRY)?;
            // Ignore a Secret with another cluster's UUID. An earlier region of the same name may have left it behind.
            Ok(if stored.cluster_uuid == cluster_uuid { stored } else { empty })
        }
        None if joined.is_none() && (region.spec.join.is_some() || secrets::has_formatted_disk(region)) => {
            Err(SecretError::Invalid(format!(
                "Secret {ca_name} does not exist: restore it from a backup, or copy that of another region"
            )))
        }
        None => Ok(empty),
    }
}

/// Deletes the keys of removed nodes, and cert-manager's objects if the region no longer uses them.
async fn delete_unused_certificates(
    client: &kube::Client,
    api: &Api<Secret>,
    region: &MeridianRegion,
    ids: &[u32],
    existing: &[Secret],
) -> Result<(), SecretError> {
    let params = DeleteParams::default();
    for secret in existing {
        let Some(id) = secret.labels().get(NODE_ID_LABEL).and_then(|id| id.parse::<u32>().ok()) else {
            continue;
        };
        let name = secret.name_any();
        let is_from_cert_manager = name == cert_manager::certificate_resource_name(region, id);
        if ids.contains(&id) && (!is_from_cert_manager || region.spec.certificates.issuer_ref.is_some()) {
            continue;
        }
        if is_from_cert_manager {
            cert_manager::delete_certificate(client, region, &name).await?;
        }
        Box::pin(api.delete_opt(&name, &params)).await?;
    }
    Ok(())
}
