//! The Secrets `NAME-owner`, with an owner's API key, and `NAME-join`, with everything that another region needs to join.

use kube::{Api, ResourceExt as _};
use meridian_access::{ApiKey, KeyId};
use serde_json::json;

use crate::region::certificates::Authorities;
use crate::region::crd::MeridianRegion;
use crate::region::render::{self, ClusterSeed};
use crate::region::secrets::{self, SecretError};

const API_KEY: &str = "api-key";
const CA_BUNDLE: &str = "ca.crt";
const ENDPOINT: &str = "endpoint";
const SEED: &str = "cluster.json";

/// What a client needs to call a region as an owner.
#[derive(Clone, PartialEq, Eq)]
pub struct OwnerCredentials {
    pub api_key: String,
    /// The trusted CAs, in PEM format.
    pub ca_bundle: String,
    pub endpoint: String,
}

#[derive(Clone, PartialEq)]
pub struct JoinSecret {
    pub seed: ClusterSeed,
    /// Credentials for the region that wrote the Secret.
    pub owner: OwnerCredentials,
    pub authorities: Authorities,
}

/// Reads the owner Secret of the `MeridianRegion` called `name`.
pub async fn read_owner(
    client: &kube::Client,
    namespace: &str,
    name: &str,
) -> Result<Option<OwnerCredentials>, SecretError> {
    let api = Api::namespaced(client.clone(), namespace);
    let Some(secret) = secrets::read(&api, &render::owner_secret_name(name)).await? else { return Ok(None) };
    // There is no CA until cert-manager has issued the first certificate.
    let Some(ca_bundle) = secrets::text(&secret, CA_BUNDLE) else { return Ok(None) };
    Ok(Some(OwnerCredentials {
        api_key: secrets::required_text(&secret, API_KEY)?.trim().to_owned(),
        ca_bundle: ca_bundle.to_owned(),
        endpoint: secrets::required_text(&secret, ENDPOINT)?,
    }))
}

/// Creates or updates the owner Secret. A joined region follows the key in `join` for as long as that Secret exists.
pub async fn ensure_owner(
    client: &kube::Client,
    region: &MeridianRegion,
    join: Option<&JoinSecret>,
    ca_bundle: &str,
) -> Result<OwnerCredentials, SecretError> {
    let api = secrets::api(client, region);
    let name = render::owner_secret_name(&region.name_any());
    let existing = secrets::read(&api, &name).await?;
    let api_key = match (join, &existing) {
        (Some(join), _) => join.owner.api_key.clone(),
        (None, Some(secret)) => secrets::required_text(secret, API_KEY)?.trim().to_owned(),
        (None, None) => match secrets::read(&api, &render::join_secret_name(&region.name_any())).await? {
            Some(copy) => secrets::required_text(&copy, API_KEY)?,
            None if region.spec.join.is_some() || secrets::has_formatted_disk(region) => {
                return Err(SecretError::Invalid(format!(
                    "Secret {name} does not exist: restore it, with an owner's API key in {API_KEY}"
                )));
            }
            None => ApiKey::new(KeyId(rand::random()), rand::random()).reveal(),
        },
    };
    if api_key.parse::<ApiKey>().is_err() {
        return Err(SecretError::Invalid(format!(
            "invalid value for {API_KEY} in Secret {name} or in the join Secret: expected an API key that starts with mk_"
        )));
    }
    let endpoint = render::endpoint(region);
    let data = [(API_KEY, api_key.as_str()), (CA_BUNDLE, ca_bundle), (ENDPOINT, endpoint.as_str())];
    secrets::write(&api, existing.as_ref(), render::retained_metadata(region, &name, None), &data).await?;
    Ok(OwnerCredentials { api_key, ca_bundle: ca_bundle.to_owned(), endpoint })
}

/// Reads the Secret that `spec.join` names. Returns `None` if it does not exist or the region has no `spec.join`.
pub async fn read_join_secret(
    client: &kube::Client,
    region: &MeridianRegion,
) -> Result<Option<JoinSecret>, SecretError> {
    let Some(join) = &region.spec.join else { return Ok(None) };
    let Some(secret) = secrets::read(&secrets::api(client, region), &join.secret_name).await? else {
        return Ok(None);
    };
    let authorities: Authorities = secrets::required_json(&secret, Authorities::SECRET_KEY)?;
    let owner = OwnerCredentials {
        api_key: secrets::required_text(&secret, API_KEY)?.trim().to_owned(),
        ca_bundle: authorities.trust_bundle(),
        endpoint: secrets::required_text(&secret, ENDPOINT)?.trim().to_owned(),
    };
    Ok(Some(JoinSecret { seed: secrets::required_json(&secret, SEED)?, owner, authorities }))
}

/// Creates or updates the Secret with which other regions join through this one.
pub async fn write_join_secret(
    client: &kube::Client,
    region: &MeridianRegion,
    seed: &ClusterSeed,
    api_key: &str,
    authorities: &Authorities,
) -> Result<(), SecretError> {
    let api = secrets::api(client, region);
    let name = render::join_secret_name(&region.name_any());
    let existing = secrets::read(&api, &name).await?;
    let (seed, authorities) = (json!(seed).to_string(), json!(authorities).to_string());
    let endpoint = render::join_endpoint(region);
    let data = [
        (API_KEY, api_key),
        (ENDPOINT, endpoint.as_str()),
        (SEED, seed.as_str()),
        (Authorities::SECRET_KEY, authorities.as_str()),
    ];
    secrets::write(&api, existing.as_ref(), render::owned_metadata(region, &name, None), &data).await
}
