//! Reads and writes the Secrets of a region.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use serde::de::DeserializeOwned;

use crate::region::crd::{MeridianRegion, REGION_LABEL};

/// The region's certificates or credentials cannot be provided.
#[derive(Debug, thiserror::Error)]
pub enum SecretError {
    #[error(transparent)]
    Kubernetes(#[from] kube::Error),
    #[error("cannot issue a certificate: {0}")]
    Tls(#[from] meridian_tls::TlsError),
    /// A fault that the user must fix. The text names the object and the remedy.
    #[error("{0}")]
    Invalid(String),
}

pub fn secret_api(client: &kube::Client, region: &MeridianRegion) -> Api<Secret> {
    Api::namespaced(client.clone(), &region.namespace().unwrap_or_default())
}

/// Returns the value of `key`, unless it is missing, empty or not UTF-8.
pub fn entry_text<'a>(secret: &'a Secret, key: &str) -> Option<&'a str> {
    let value = secret.data.as_ref()?.get(key)?;
    std::str::from_utf8(&value.0).ok().filter(|text| !text.is_empty())
}

pub fn required_entry_text(secret: &Secret, key: &str) -> Result<String, SecretError> {
    entry_text(secret, key).map(str::to_owned).ok_or_else(|| invalid_entry_error(secret, key))
}

pub fn required_entry_json<T: DeserializeOwned>(secret: &Secret, key: &str) -> Result<T, SecretError> {
    // The parser's message is dropped, because it can quote a private key.
    serde_json::from_str(&required_entry_text(secret, key)?).map_err(|_| invalid_entry_error(secret, key))
}

fn invalid_entry_error(secret: &Secret, key: &str) -> SecretError {
    SecretError::Invalid(format!(
        "the key {key} of Secret {} is missing or invalid: restore the Secret as the operator wrote it",
        secret.name_any()
    ))
}

/// Creates or replaces a Secret, unless `existing` already has the data. Fails if the Secret changed after `existing`
/// was read, so that two operators can never both generate a key.
pub async fn write(
    api: &Api<Secret>,
    existing: Option<&Secret>,
    metadata: ObjectMeta,
    data: &[(&str, &str)],
) -> Result<(), SecretError> {
    let data: BTreeMap<String, ByteString> =
        data.iter().map(|(key, value)| ((*key).to_owned(), ByteString(value.as_bytes().to_vec()))).collect();
    let mut secret = Secret { metadata, data: Some(data), ..Secret::default() };
    let Some(existing) = existing else {
        Box::pin(api.create(&PostParams::default(), &secret)).await?;
        return Ok(());
    };
    let name = existing.name_any();
    if let Some(region) = secret.labels().get(REGION_LABEL)
        && existing.labels().get(REGION_LABEL) != Some(region)
    {
        return Err(SecretError::Invalid(format!(
            "Secret {name} exists and does not have the label {REGION_LABEL}={region}: add the label if the Secret \
             belongs to this region, or give the MeridianRegion another name"
        )));
    }
    if existing.data != secret.data || existing.owner_references() != secret.owner_references() {
        let owner_references = secret.metadata.owner_references.take();
        secret.metadata = ObjectMeta { owner_references, ..existing.metadata.clone() };
        Box::pin(api.replace(&name, &PostParams::default(), &secret)).await?;
    }
    Ok(())
}

pub async fn read(api: &Api<Secret>, name: &str) -> Result<Option<Secret>, SecretError> {
    Ok(Box::pin(api.get_opt(name)).await?)
}

/// Whether a disk of the region was formatted, and so depends on the existing owner key and CA.
pub fn has_formatted_disk(region: &MeridianRegion) -> bool {
    region.status.iter().flat_map(|status| &status.nodes).any(|node| node.disk.is_some())
}
