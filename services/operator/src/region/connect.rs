//! Creates the SDK clients with which the operator calls a region, authenticated with the owner's API key.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::path::PathBuf;

use kube::Api;
use meridian_sdk::{ApiKey, Client, ClientOptions, TlsOptions};
use parking_lot::Mutex;
use tempfile::NamedTempFile;

use super::crd::MeridianRegion;
use super::credentials::{self, OwnerCredentials};
use super::secrets::SecretError;

/// A file for each CA bundle, because the SDK reads CAs only from files.
static CA_FILES: Mutex<BTreeMap<String, NamedTempFile>> = Mutex::new(BTreeMap::new());

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error("the MeridianRegion does not exist")]
    NotFound,
    #[error("the MeridianRegion has no credentials yet; see its Ready condition")]
    NoCredentials,
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("cannot write a temporary file: {0}; give the operator a writable /tmp")]
    TemporaryFile(#[from] io::Error),
    #[error("invalid owner credentials: {0}")]
    InvalidCredentials(String),
}

/// Returns a client with owner credentials for the `MeridianRegion` called `name`. The client connects on its first
/// call.
pub async fn client_for_region(
    kube: &kube::Client,
    namespace: &str,
    name: &str,
) -> Result<Client, ConnectError> {
    let regions: Api<MeridianRegion> = Api::namespaced(kube.clone(), namespace);
    if Box::pin(regions.get_opt(name)).await.map_err(SecretError::from)?.is_none() {
        return Err(ConnectError::NotFound);
    }
    let owner = credentials::read_owner_credentials(kube, namespace, name)
        .await?
        .ok_or(ConnectError::NoCredentials)?;
    connect(&owner, vec![owner.endpoint.clone()], ClientOptions::default())
}

pub fn connect(
    owner: &OwnerCredentials,
    endpoints: Vec<String>,
    options: ClientOptions,
) -> Result<Client, ConnectError> {
    let invalid = |error: &dyn std::fmt::Display| ConnectError::InvalidCredentials(error.to_string());
    let key = owner.api_key.parse::<ApiKey>().map_err(|error| invalid(&error))?;
    let tls = TlsOptions::default().with_ca(cached_ca_file_path(&owner.ca_bundle)?);
    let client = Client::connect(endpoints, options).map_err(|error| invalid(&error))?;
    Ok(client.with_tls(&tls).map_err(|error| invalid(&error))?.with_api_key(&key))
}

fn cached_ca_file_path(bundle: &str) -> io::Result<PathBuf> {
    let mut files = CA_FILES.lock();
    if let Some(file) = files.get(bundle).filter(|file| file.path().exists()) {
        return Ok(file.path().to_owned());
    }
    let mut file = NamedTempFile::new()?;
    file.write_all(bundle.as_bytes())?;
    let path = file.path().to_owned();
    files.insert(bundle.to_owned(), file);
    Ok(path)
}
