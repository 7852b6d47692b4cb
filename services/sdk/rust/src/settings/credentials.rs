//! A client's credentials: the cluster's CA certificate, a client certificate and an API key.

use std::path::{Path, PathBuf};

use meridian_tls::TlsOptions;
use serde::{Deserialize, Serialize};

use super::error::SettingsError;
use crate::api_key::{KEY_FILE_VARIABLE, KEY_VARIABLE, load_secret_from_env, parse_api_key_or_jwt};
use crate::client::Client;

const TLS_CA_VAR: &str = "MERIDIAN_TLS_CA";
const TLS_CERT_VAR: &str = "MERIDIAN_TLS_CERT";
const TLS_KEY_VAR: &str = "MERIDIAN_TLS_KEY";

/// The paths of the files with which a client verifies the nodes and authenticates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CredentialFiles {
    /// CA certificate for verifying the nodes. Default: the value of MERIDIAN_TLS_CA, or the system trust store.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_ca: Option<PathBuf>,
    /// Client certificate for mutual TLS (mTLS). Default: the value of MERIDIAN_TLS_CERT.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_cert: Option<PathBuf>,
    /// Private key of the client certificate, if it is in a separate file. Default: the value of MERIDIAN_TLS_KEY.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_key: Option<PathBuf>,
    /// File that contains your API key or access token. Default: the key in MERIDIAN_API_KEY, or the file named by
    /// MERIDIAN_API_KEY_FILE.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
}

impl CredentialFiles {
    /// Resolves relative paths against `dir`.
    #[must_use]
    pub(super) fn relative_to(self, dir: &Path) -> Self {
        let resolve_path = |path: Option<PathBuf>| path.map(|path| dir.join(path));
        Self {
            tls_ca: resolve_path(self.tls_ca),
            tls_cert: resolve_path(self.tls_cert),
            tls_key: resolve_path(self.tls_key),
            api_key_file: resolve_path(self.api_key_file),
        }
    }

    /// Whether a CA or client certificate is set, which requires TLS.
    pub fn requires_tls(&self) -> bool {
        self.tls_ca.is_some() || self.tls_cert.is_some()
    }
}

/// The client's identity and the CA that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    pub files: CredentialFiles,
    /// Whether `MERIDIAN_API_KEY` contains the API key or token itself.
    has_env_api_key: bool,
}

impl From<CredentialFiles> for Credentials {
    fn from(files: CredentialFiles) -> Self {
        Self { files, has_env_api_key: false }
    }
}

impl Credentials {
    /// Reads the credentials from the environment variables.
    pub fn from_env(env_var: &dyn Fn(&str) -> Option<String>) -> Result<Self, SettingsError> {
        let file = |name| env_var(name).map(PathBuf::from);
        let files = CredentialFiles {
            tls_ca: file(TLS_CA_VAR),
            tls_cert: file(TLS_CERT_VAR),
            tls_key: file(TLS_KEY_VAR),
            api_key_file: file(KEY_FILE_VARIABLE),
        };
        if files.tls_cert.is_none() && files.tls_key.is_some() {
            return Err(SettingsError::Invalid(format!(
                "{TLS_KEY_VAR} requires {TLS_CERT_VAR}: set both environment variables, or neither"
            )));
        }
        Ok(Self { files, has_env_api_key: env_var(KEY_VARIABLE).is_some() })
    }

    /// Returns whether a client certificate or an API key is set.
    pub fn has_identity(&self) -> bool {
        self.files.tls_cert.is_some() || self.files.api_key_file.is_some() || self.has_env_api_key
    }

    /// Fills in unset values from `other`. The identity (certificate and API key) is taken as a whole, so one
    /// principal's certificate is never combined with another's key.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        let tls_ca = self.files.tls_ca.clone().or(other.files.tls_ca.clone());
        let identity_source = if self.has_identity() { self } else { other };
        Self { files: CredentialFiles { tls_ca, ..identity_source.files }, ..identity_source }
    }

    /// Configures `client` with these credentials.
    pub fn apply(&self, client: Client) -> Result<Client, SettingsError> {
        let input_error = |error: &dyn std::fmt::Display| SettingsError::Invalid(error.to_string());
        let CredentialFiles { tls_ca, tls_cert, tls_key, api_key_file } = &self.files;
        let mut tls = TlsOptions::default();
        if let Some(ca) = tls_ca {
            tls = tls.with_ca(ca);
        }
        if let Some(cert) = tls_cert {
            tls = tls.with_certificate(cert, tls_key.as_ref().unwrap_or(cert));
        }
        let client = match self.files.requires_tls() {
            true => client.with_tls(&tls).map_err(|error| input_error(&error))?,
            false => client,
        };
        if self.has_env_api_key {
            let api_key = load_secret_from_env(|name| std::env::var(name).ok(), parse_api_key_or_jwt)
                .map_err(|error| input_error(&error))?;
            return Ok(
                api_key.map_or(client.clone(), |api_key| client.with_token_source(move || api_key.clone()))
            );
        }
        match api_key_file {
            Some(file) => client.with_api_key_file(file).map_err(|error| input_error(&error)),
            None => Ok(client),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca_files(file: &str) -> CredentialFiles {
        CredentialFiles { tls_ca: Some(file.into()), ..CredentialFiles::default() }
    }

    #[test]
    fn merge_does_not_mix_identities() {
        let owner_files = CredentialFiles { api_key_file: Some("owner.key".into()), ..ca_files("ca.crt") };
        let billing_files =
            CredentialFiles { tls_cert: Some("billing.crt".into()), ..CredentialFiles::default() };
        let merged = Credentials::from(billing_files.clone()).or(owner_files.clone().into()).files;
        assert_eq!(merged, CredentialFiles { tls_ca: Some("ca.crt".into()), ..billing_files });
        assert_eq!(
            Credentials::from(ca_files("other")).or(owner_files.into()).files.api_key_file,
            Some("owner.key".into())
        );
    }

    #[test]
    fn reads_credentials_from_environment() {
        let credentials_from_vars = |vars: &[(&str, &str)]| {
            let lookup_env_var =
                |name: &str| vars.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
            Credentials::from_env(&lookup_env_var)
        };
        assert!(!credentials_from_vars(&[]).unwrap().has_identity());
        assert_eq!(credentials_from_vars(&[(TLS_CA_VAR, "ca.crt")]).unwrap(), ca_files("ca.crt").into());
        assert_eq!(
            credentials_from_vars(&[(KEY_FILE_VARIABLE, "k")]).unwrap().files.api_key_file,
            Some("k".into())
        );
        assert!(credentials_from_vars(&[(KEY_VARIABLE, "mk_…")]).unwrap().has_identity());
        assert!(credentials_from_vars(&[(TLS_KEY_VAR, "k")]).unwrap_err().to_string().contains(TLS_CERT_VAR));
    }

    #[test]
    fn resolves_relative_paths() {
        assert_eq!(ca_files("ca.crt").relative_to(Path::new("/w")), ca_files("/w/ca.crt"));
        assert_eq!(ca_files("/a/ca.crt").relative_to(Path::new("/w")), ca_files("/a/ca.crt"));
    }
}
