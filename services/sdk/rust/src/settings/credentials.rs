//! A client's credentials: the cluster's CA certificate, a client certificate and an API key.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::error::SettingsError;
use crate::api_key::api_key_of_environment;
use crate::client::Client;
use crate::tls::TlsOptions;

const TLS_CA: &str = "MERIDIAN_TLS_CA";
const TLS_CERT: &str = "MERIDIAN_TLS_CERT";
const TLS_KEY: &str = "MERIDIAN_TLS_KEY";
const API_KEY: &str = "MERIDIAN_API_KEY";
const API_KEY_FILE: &str = "MERIDIAN_API_KEY_FILE";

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
    /// File that contains your API key. Default: the key in MERIDIAN_API_KEY, or the file named by
    /// MERIDIAN_API_KEY_FILE.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub api_key_file: Option<PathBuf>,
}

impl CredentialFiles {
    /// Resolves relative paths against `folder`.
    #[must_use]
    pub(super) fn within(self, folder: &Path) -> Self {
        let there = |path: Option<PathBuf>| path.map(|path| folder.join(path));
        Self {
            tls_ca: there(self.tls_ca),
            tls_cert: there(self.tls_cert),
            tls_key: there(self.tls_key),
            api_key_file: there(self.api_key_file),
        }
    }

    /// Whether a CA or client certificate is set, which requires TLS.
    pub fn are_for_tls(&self) -> bool {
        self.tls_ca.is_some() || self.tls_cert.is_some()
    }
}

/// The client's identity and the CA that it trusts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credentials {
    pub files: CredentialFiles,
    /// Whether `MERIDIAN_API_KEY` contains the API key itself.
    key_is_in_environment: bool,
}

impl From<CredentialFiles> for Credentials {
    fn from(files: CredentialFiles) -> Self {
        Self { files, key_is_in_environment: false }
    }
}

impl Credentials {
    /// Reads the credentials from the environment variables.
    pub fn of_environment(variable: &dyn Fn(&str) -> Option<String>) -> Result<Self, SettingsError> {
        let file = |name| variable(name).map(PathBuf::from);
        let files = CredentialFiles {
            tls_ca: file(TLS_CA),
            tls_cert: file(TLS_CERT),
            tls_key: file(TLS_KEY),
            api_key_file: file(API_KEY_FILE),
        };
        if files.tls_cert.is_none() && files.tls_key.is_some() {
            return Err(SettingsError::Invalid(format!(
                "{TLS_KEY} requires {TLS_CERT}: set both environment variables, or neither"
            )));
        }
        Ok(Self { files, key_is_in_environment: variable(API_KEY).is_some() })
    }

    /// Returns whether a client certificate or an API key is set.
    pub fn name_somebody(&self) -> bool {
        self.files.tls_cert.is_some() || self.files.api_key_file.is_some() || self.key_is_in_environment
    }

    /// Fills in unset values from `other`. The identity (certificate and API key) is taken as a whole, so one
    /// principal's certificate is never combined with another's key.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        let tls_ca = self.files.tls_ca.clone().or(other.files.tls_ca.clone());
        let who = if self.name_somebody() { self } else { other };
        Self { files: CredentialFiles { tls_ca, ..who.files }, ..who }
    }

    /// Configures `client` with these credentials.
    pub fn apply(&self, client: Client) -> Result<Client, SettingsError> {
        let bad = |error: &dyn std::fmt::Display| SettingsError::Invalid(error.to_string());
        let CredentialFiles { tls_ca, tls_cert, tls_key, api_key_file } = &self.files;
        let mut tls = TlsOptions::default();
        if let Some(ca) = tls_ca {
            tls = tls.with_ca(ca);
        }
        if let Some(cert) = tls_cert {
            tls = tls.with_certificate(cert, tls_key.as_ref().unwrap_or(cert));
        }
        let client = match self.files.are_for_tls() {
            true => client.with_tls(&tls).map_err(|error| bad(&error))?,
            false => client,
        };
        if self.key_is_in_environment {
            let key = api_key_of_environment().map_err(|error| bad(&error))?;
            return Ok(key.map_or(client.clone(), |key| client.with_api_key(&key)));
        }
        match api_key_file {
            Some(file) => client.with_api_key_file(file).map_err(|error| bad(&error)),
            None => Ok(client),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ca(file: &str) -> CredentialFiles {
        CredentialFiles { tls_ca: Some(file.into()), ..CredentialFiles::default() }
    }

    #[test]
    fn whoever_shows_one_identity_does_not_show_another_too() {
        let owner = CredentialFiles { api_key_file: Some("owner.key".into()), ..ca("ca.crt") };
        let billing = CredentialFiles { tls_cert: Some("billing.crt".into()), ..CredentialFiles::default() };
        let found = Credentials::from(billing.clone()).or(owner.clone().into()).files;
        assert_eq!(found, CredentialFiles { tls_ca: Some("ca.crt".into()), ..billing });
        assert_eq!(
            Credentials::from(ca("other")).or(owner.into()).files.api_key_file,
            Some("owner.key".into())
        );
    }

    #[test]
    fn the_environment_names_files_or_has_the_key_itself() {
        let of = |set: &[(&str, &str)]| {
            let variable =
                |name: &str| set.iter().find(|(n, _)| *n == name).map(|(_, value)| (*value).to_owned());
            Credentials::of_environment(&variable)
        };
        assert!(!of(&[]).unwrap().name_somebody());
        assert_eq!(of(&[(TLS_CA, "ca.crt")]).unwrap(), ca("ca.crt").into());
        assert_eq!(of(&[(API_KEY_FILE, "k")]).unwrap().files.api_key_file, Some("k".into()));
        assert!(of(&[(API_KEY, "mk_…")]).unwrap().name_somebody());
        assert!(of(&[(TLS_KEY, "k")]).unwrap_err().to_string().contains(TLS_CERT));
    }

    #[test]
    fn paths_are_relative_to_the_file_that_names_them() {
        assert_eq!(ca("ca.crt").within(Path::new("/w")), ca("/w/ca.crt"));
        assert_eq!(ca("/a/ca.crt").within(Path::new("/w")), ca("/a/ca.crt"));
    }
}
