//! Requests a node's certificate from cert-manager.
//!
//! Pods do not mount cert-manager's Secret. The operator copies it, so that it can hold back a certificate from a new CA
//! until all nodes trust that CA.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DeleteParams, DynamicObject, Patch, PatchParams};
use kube::core::GroupVersionKind;
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

use super::node_secret::{NodeCertificateNames, NodeCertificates, read_key_pair};
use crate::context::OPERATOR_NAME;
use crate::region::crd::{IssuerRef, MeridianRegion};
use crate::region::render;
use crate::region::secrets::{self, SecretError};

/// Name of a node's Certificate, and of the Secret that cert-manager writes.
pub fn certificate_resource_name(region: &MeridianRegion, id: u32) -> String {
    format!("{}-issued", render::node_name(region, id))
}

fn certificate_api(client: &kube::Client, region: &MeridianRegion) -> Api<DynamicObject> {
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk("cert-manager.io", "v1", "Certificate"));
    Api::namespaced_with(client.clone(), &region.namespace().unwrap_or_default(), &resource)
}

pub fn certificate_manifest(
    region: &MeridianRegion,
    issuer: &IssuerRef,
    node: &NodeCertificateNames,
) -> Value {
    let id = node.node_name.node.get();
    let name = certificate_resource_name(region, id);
    let metadata = render::owned_object_metadata(region, &name, Some(id));
    let (ips, mut dns_names): (Vec<String>, Vec<String>) =
        node.hosts.iter().cloned().partition(|host| host.parse::<IpAddr>().is_ok());
    dns_names.push(node.node_name.dns_name());
    let hours = u64::from(region.spec.certificates.lifetime_days) * 24;
    let spec = json!({
        "secretName": name,
        "secretTemplate": {"labels": metadata.labels},
        "issuerRef": issuer,
        "commonName": render::node_name(region, id),
        "dnsNames": dns_names,
        "ipAddresses": ips,
        "usages": ["digital signature", "server auth", "client auth"],
        "duration": format!("{hours}h0m0s"),
        "privateKey": {"algorithm": "ECDSA", "size": 256, "rotationPolicy": "Always"},
    });
    json!({"apiVersion": "cert-manager.io/v1", "kind": "Certificate", "metadata": metadata, "spec": spec})
}

pub async fn request_certificate(
    client: &kube::Client,
    region: &MeridianRegion,
    issuer: &IssuerRef,
    node: &NodeCertificateNames,
) -> Result<(), SecretError> {
    let (api, name) =
        (certificate_api(client, region), certificate_resource_name(region, node.node_name.node.get()));
    let (params, patch) =
        (PatchParams::apply(OPERATOR_NAME).force(), Patch::Apply(certificate_manifest(region, issuer, node)));
    match Box::pin(api.patch(&name, &params, &patch)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Err(SecretError::Invalid(format!(
            "cannot create Certificate {name}: install cert-manager, or remove spec.certificates.issuerRef"
        ))),
        Err(error) => Err(error.into()),
    }
}

/// Deletes a Certificate, if it exists.
pub async fn delete_certificate(
    client: &kube::Client,
    region: &MeridianRegion,
    name: &str,
) -> Result<(), SecretError> {
    let (api, params) = (certificate_api(client, region), DeleteParams::default());
    match Box::pin(api.delete(name, &params)).await {
        Ok(_) => Ok(()),
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// Reads a Secret of cert-manager. Returns `None` until it has a certificate and its CA.
pub fn read_issued_certificates(secret: &Secret) -> Option<NodeCertificates> {
    let pair = read_key_pair(secret, "tls")?;
    let issuer_certificate = secrets::entry_text(secret, "ca.crt")?.to_owned();
    Some(NodeCertificates { peer_certificate: pair.clone(), server_certificate: pair, issuer_certificate })
}
