//! Client TLS options: trusted CAs and the client certificate.

use std::path::PathBuf;

use crate::error::TlsError;
use crate::files::TlsFiles;

/// TLS options for a client. By default, the client trusts the system's root CAs and presents no client certificate.
///
/// All files are in PEM format. They are reloaded when they change, so new connections use rotated certificates without
/// a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    files: TlsFiles,
}

impl TlsOptions {
    /// Verifies node certificates against the CAs in this file, instead of the system's root CAs.
    #[must_use]
    pub fn with_ca(mut self, file: impl Into<PathBuf>) -> Self {
        self.files.ca = Some(file.into());
        self
    }

    /// Authenticates with a client certificate, for mutual TLS (mTLS). The private key can be in the same file as the
    /// certificate.
    #[must_use]
    #[doc(alias = "mtls")]
    pub fn with_certificate(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        (self.files.certificate, self.files.key) = (Some(certificate.into()), Some(key.into()));
        self
    }
}

#[doc(hidden)]
impl From<&TlsOptions> for TlsFiles {
    fn from(options: &TlsOptions) -> Self {
        options.files.clone()
    }
}

/// An error loading the files in [`TlsOptions`]. The message names the file and the remedy.
#[derive(Clone, Debug, thiserror::Error)]
#[error(transparent)]
pub struct CertificateError(#[from] TlsError);
