//! Reads PEM files: certificates, keys and revocation lists.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

use crate::error::TlsError;

/// The files of a listener or a client, each in PEM form.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The local certificate, followed by any intermediate certificates.
    pub certificate: Option<PathBuf>,
    /// The certificate's private key.
    pub key: Option<PathBuf>,
    /// The CAs that are trusted for the remote side. The file holds two during a CA rotation.
    pub ca: Option<PathBuf>,
    /// The file with the revocation lists of the trusted CAs.
    pub crl: Option<PathBuf>,
    /// Whether a certificate is rejected if `crl` is set and lacks its CA's list. Otherwise, such a CA is treated as
    /// having revoked nothing.
    pub requires_crls: bool,
}

/// The raw contents of [`TlsFiles`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct TlsFileContents {
    pub certificate: Vec<u8>,
    pub private_key: Vec<u8>,
    pub ca_certificates: Vec<u8>,
    pub crl: Vec<u8>,
}

impl TlsFiles {
    /// Reads all the files. A file that is not configured yields empty contents.
    pub(crate) fn read_contents(&self) -> Result<TlsFileContents, TlsError> {
        if let (Some(file), None) | (None, Some(file)) = (&self.certificate, &self.key) {
            return Err(TlsError::IncompleteKeyPair { file: file.clone() });
        }
        let read_if_configured =
            |file: &Option<PathBuf>| file.as_deref().map_or(Ok(Vec::new()), read_pem_file);
        Ok(TlsFileContents {
            certificate: read_if_configured(&self.certificate)?,
            private_key: self.key.as_deref().map_or(Ok(Vec::new()), read_private_key)?,
            ca_certificates: read_if_configured(&self.ca)?,
            crl: read_if_configured(&self.crl)?,
        })
    }
}

pub(crate) fn read_pem_file(file: &Path) -> Result<Vec<u8>, TlsError> {
    std::fs::read(file).map(normalise_to_utf8).map_err(|error| to_read_error(file, &error))
}

/// Converts text to UTF-8 without a byte order mark. Other bytes pass through and fail PEM parsing later.
fn normalise_to_utf8(bytes: Vec<u8>) -> Vec<u8> {
    meridian_files::decode_utf8_or_utf16(&bytes).map_or(bytes, String::into_bytes)
}

fn to_read_error(file: &Path, error: &std::io::Error) -> TlsError {
    TlsError::Read { file: file.to_owned(), reason: error.to_string() }
}

/// Reads a private key, unless it is encrypted or other users can read it too.
pub(crate) fn read_private_key(key_path: &Path) -> Result<Vec<u8>, TlsError> {
    let mut file = File::open(key_path).map_err(|error| to_read_error(key_path, &error))?;
    if let Some(mode) = meridian_files::mode_if_not_private(&file, key_path)
        .map_err(|error| to_read_error(key_path, &error))?
    {
        return Err(TlsError::KeyExposed { key: key_path.to_owned(), mode });
    }
    let mut pem_bytes = Vec::new();
    file.read_to_end(&mut pem_bytes).map_err(|error| to_read_error(key_path, &error))?;
    let pem_bytes = normalise_to_utf8(pem_bytes);
    // Detect an encrypted key, in PKCS #8 or in OpenSSL's traditional format.
    let encryption_markers = ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"];
    if encryption_markers.iter().any(|marker| String::from_utf8_lossy(&pem_bytes).contains(marker)) {
        return Err(TlsError::EncryptedKey { key: key_path.to_owned() });
    }
    Ok(pem_bytes)
}

/// Parses all certificates in a PEM file, and fails if there are none.
pub(crate) fn parse_certificates(
    file: &Path,
    pem_bytes: &[u8],
) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let parsed_items: Vec<_> = parse_pem(file, pem_bytes)?;
    if parsed_items.is_empty() {
        Err(TlsError::NoCertificate { file: file.to_owned() })
    } else {
        Ok(parsed_items)
    }
}

/// Parses all revocation lists in a PEM file, and fails if there are none.
pub(crate) fn parse_revocation_lists(
    file: &Path,
    pem_bytes: &[u8],
) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let parsed_items: Vec<_> = parse_pem(file, pem_bytes)?;
    if parsed_items.is_empty() {
        Err(TlsError::NoRevocationList { file: file.to_owned() })
    } else {
        Ok(parsed_items)
    }
}

pub(crate) fn parse_private_key(file: &Path, pem_bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem_bytes).map_err(|error| match error {
        pem::Error::NoItemsFound => TlsError::NoKey { file: file.to_owned() },
        error => malformed_pem_error(file, &error),
    })
}

fn parse_pem<T: PemObject>(file: &Path, pem_bytes: &[u8]) -> Result<Vec<T>, TlsError> {
    T::pem_slice_iter(pem_bytes).collect::<Result<_, _>>().map_err(|error| malformed_pem_error(file, &error))
}

fn malformed_pem_error(file: &Path, error: &pem::Error) -> TlsError {
    TlsError::Malformed { file: file.to_owned(), reason: format!("invalid PEM file: {error}") }
}
