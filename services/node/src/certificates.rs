//! A private CA stored in a directory, which issues the certificates that `[tls]` in `node.toml` refers to.
//!
//! Revoking a certificate requires a copy of it, and reissuing under the same name overwrites the previous one. So
//! every issued certificate is also archived, without its key, as `issued/NAME.SERIAL.crt`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use meridian_files::{FileReadAccess, replace_file_atomically};
use meridian_tls::{
    CertificateAuthority, CertificateInfo, CertificateSubject, NodeName, TlsError, TlsFiles, ValidityPeriod,
};

use crate::config::TlsSection;

/// The file name, without `.crt` or `.key`, of the client listener's certificate and key.
const CLIENT_FILE_STEM: &str = "client";
const PEER_FILE_STEM: &str = "peer";
const CA_FILE_STEM: &str = "ca";
/// Subdirectory with a copy of every issued certificate.
const ISSUED_CERTIFICATES_DIR: &str = "issued";

/// The result of issuing a certificate.
#[derive(Clone, Debug)]
pub struct CertificateIssueOutcome {
    /// Paths of the certificate and its key.
    pub files: TlsFiles,
    /// The certificate that was overwritten, if it is still valid.
    pub replaced_certificate: Option<CertificateInfo>,
    /// The CA's expiry time, if the certificate's lifetime was shortened to end with the CA's.
    pub expiry_capped_by_ca: Option<SystemTime>,
}

/// A CA directory: `ca.crt`, its key, and the revocation list `ca.crl`.
pub struct CertificateAuthorityDir {
    dir: PathBuf,
    authority: CertificateAuthority,
}

/// Whether a `ca.crl` in the certificate's directory, or in its parent, lists the certificate as revoked.
pub fn is_certificate_revoked(file: &Path, certificate: &CertificateInfo) -> bool {
    let crls = file.ancestors().skip(1).take(2).map(|dir| dir.join(CA_FILE_STEM).with_extension("crl"));
    let mut crls = crls.filter_map(|crl| std::fs::read_to_string(crl).ok());
    crls.any(|crl| CertificateAuthority::is_revoked_in_list(&crl, certificate).unwrap_or(false))
}

impl CertificateAuthorityDir {
    /// Creates a CA for `trust_domain`, with an empty revocation list.
    ///
    /// # Errors
    /// The trust domain is invalid, or the files cannot be written.
    pub fn create(dir: &Path, trust_domain: &str, lifetime: Duration) -> Result<Self, TlsError> {
        let authority = CertificateAuthority::new(trust_domain, ValidityPeriod::from_now_for(lifetime))?;
        std::fs::create_dir_all(dir).map_err(io_error(dir))?;
        let ca = Self { dir: dir.to_owned(), authority };
        ca.write_crl(&ca.authority.sign_revocation_list(None, &[])?)?;
        ca.authority.certificate_and_key().write(dir, CA_FILE_STEM)?;
        Ok(ca)
    }

    /// Opens an existing CA.
    ///
    /// # Errors
    /// A file is missing, readable by other users, or malformed.
    pub fn open(dir: &Path) -> Result<Self, TlsError> {
        let file = |extension: &str| dir.join(CA_FILE_STEM).with_extension(extension);
        Ok(Self { dir: dir.to_owned(), authority: CertificateAuthority::read(&file("crt"), &file("key"))? })
    }

    /// Whether `dir` contains a CA.
    pub fn exists(dir: &Path) -> bool {
        dir.join(CA_FILE_STEM).with_extension("crt").exists()
    }

    /// Path of the CA certificate, which nodes and clients must trust.
    pub fn certificate_path(&self) -> PathBuf {
        self.dir.join(CA_FILE_STEM).with_extension("crt")
    }

    /// Path of the revocation list, which all nodes need.
    pub fn crl_path(&self) -> PathBuf {
        self.dir.join(CA_FILE_STEM).with_extension("crl")
    }

    /// Directory with a copy of every issued certificate.
    pub fn issued_dir(&self) -> PathBuf {
        self.dir.join(ISSUED_CERTIFICATES_DIR)
    }

    /// Issues a certificate and key as `NAME.crt` and `NAME.key` in the CA's directory, overwriting existing files.
    ///
    /// # Errors
    /// The CA has expired, the subject is invalid, or the files cannot be written.
    pub fn issue_certificate(
        &self,
        subject: &CertificateSubject,
        lifetime: Duration,
        name: &str,
    ) -> Result<CertificateIssueOutcome, TlsError> {
        self.issue_into_dir(subject, lifetime, &self.dir, name, name)
    }

    /// Issues a node's client and peer certificates into `target_dir`, and archives both as `node-ID`. `hosts` are the
    /// names that clients connect to.
    ///
    /// # Errors
    /// The CA has expired, a host is invalid, or the files cannot be written.
    pub fn issue_node_certificates(
        &self,
        node: NodeName,
        hosts: Vec<String>,
        lifetime: Duration,
        target_dir: &Path,
    ) -> Result<[CertificateIssueOutcome; 2], TlsError> {
        let name = format!("node-{}", node.node);
        let issue_certificate = |subject: CertificateSubject, file| {
            self.issue_into_dir(&subject, lifetime, target_dir, file, &name)
        };
        Ok([
            issue_certificate(CertificateSubject::Server(hosts), CLIENT_FILE_STEM)?,
            issue_certificate(CertificateSubject::Node(node), PEER_FILE_STEM)?,
        ])
    }

    fn issue_into_dir(
        &self,
        subject: &CertificateSubject,
        lifetime: Duration,
        target_dir: &Path,
        file_stem: &str,
        archive_name: &str,
    ) -> Result<CertificateIssueOutcome, TlsError> {
        std::fs::create_dir_all(target_dir).map_err(io_error(target_dir))?;
        let validity = ValidityPeriod::from_now_for(lifetime);
        let issued_certificate = self.authority.issue(subject, validity)?;
        // Archive the certificate before overwriting it, because older releases did not archive certificates when
        // issuing them.
        let path = target_dir.join(format!("{file_stem}.crt"));
        let replaced_certificate = match path.exists() && self.authority.has_issued(&path).unwrap_or(false) {
            true => Some(self.archive_certificate(&path, archive_name)?),
            false => None,
        };
        let files = issued_certificate.write(target_dir, file_stem)?;
        self.archive_certificate(&path, archive_name)?;
        let ca_expiry = self.authority.validity().not_after;
        Ok(CertificateIssueOutcome {
            files,
            replaced_certificate: replaced_certificate.filter(|names| self.is_unexpired_and_unrevoked(names)),
            expiry_capped_by_ca: (ca_expiry < validity.not_after).then_some(ca_expiry),
        })
    }

    /// Copies a certificate to `issued/NAME.SERIAL.crt`.
    fn archive_certificate(&self, certificate: &Path, name: &str) -> Result<CertificateInfo, TlsError> {
        let certificate_names = CertificateInfo::from_file(certificate)?;
        let (dir, serial) = (self.issued_dir(), normalise_serial_number(&certificate_names.serial_text()));
        let archived_file = dir.join(format!("{name}.{serial}.crt"));
        let write_copy = || {
            std::fs::create_dir_all(&dir)?;
            replace_file_atomically(
                &archived_file,
                &std::fs::read(certificate)?,
                FileReadAccess::SystemDefault,
            )
        };
        write_copy().map_err(io_error(&archived_file))?;
        Ok(certificate_names)
    }

    /// Whether a certificate has neither expired nor been revoked.
    fn is_unexpired_and_unrevoked(&self, certificate: &CertificateInfo) -> bool {
        let crl = std::fs::read_to_string(self.crl_path()).unwrap_or_default();
        certificate.not_after > SystemTime::now()
            && !CertificateAuthority::is_revoked_in_list(&crl, certificate).unwrap_or(false)
    }

    /// Revokes certificates. A selector is a file, a serial number, or a name such as `node-3` or `service:billing`,
    /// which matches all unexpired certificates issued under it. Nodes reload the revocation list within seconds.
    ///
    /// # Errors
    /// A certificate is unknown or was issued by another CA, or a file cannot be read or written.
    pub fn revoke(&self, selectors: &[PathBuf]) -> Result<Vec<CertificateInfo>, TlsError> {
        let mut certificates = Vec::new();
        for selector in selectors {
            if selector.is_file() {
                certificates.push(self.read_issued_certificate(selector)?);
            } else {
                certificates.extend(self.find_archived_certificates(selector)?);
            }
        }
        let previous_crl = match std::fs::read_to_string(self.crl_path()) {
            Ok(selector_text) => Some(selector_text),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(io_error(&self.crl_path())(error)),
        };
        self.write_crl(&self.authority.sign_revocation_list(previous_crl.as_deref(), &certificates)?)?;
        Ok(certificates)
    }

    fn read_issued_certificate(&self, file: &Path) -> Result<CertificateInfo, TlsError> {
        if self.authority.has_issued(file)? {
            return CertificateInfo::from_file(file);
        }
        let reason = format!(
            "was not issued by the CA in {}; revoke it with the CA that issued it",
            self.certificate_path().display()
        );
        Err(TlsError::Malformed { file: file.to_owned(), reason })
    }

    /// Finds the archived certificates that match a serial number or name.
    fn find_archived_certificates(&self, selector: &Path) -> Result<Vec<CertificateInfo>, TlsError> {
        let selector_text = selector.to_string_lossy();
        let (serial, name) = (normalise_serial_number(&selector_text), selector_text.replacen(':', "-", 1));
        let archived_files: Vec<String> = match std::fs::read_dir(self.issued_dir()) {
            Ok(archived_files) => archived_files
                .filter_map(|archived_file| archived_file.ok()?.file_name().into_string().ok())
                .collect(),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(io_error(&self.issued_dir())(error)),
        };
        let (mut matched_certificates, now) = (None, SystemTime::now());
        for archived_file in &archived_files {
            let Some((issued_name, issued_serial)) =
                archived_file.strip_suffix(".crt").and_then(|stem| stem.rsplit_once('.'))
            else {
                continue;
            };
            if issued_serial == serial || [&*selector_text, &*name].contains(&issued_name) {
                let certificate = self.read_issued_certificate(&self.issued_dir().join(archived_file))?;
                let matched_certificates = matched_certificates.get_or_insert_with(Vec::new);
                if issued_serial == serial || certificate.not_after > now {
                    matched_certificates.push(certificate);
                }
            }
        }
        matched_certificates.ok_or_else(|| {
            let reason = format!(
                "is not a file, and does not match the serial number or name of any certificate in {}",
                self.issued_dir().display()
            );
            TlsError::Malformed { file: selector.to_owned(), reason }
        })
    }

    fn write_crl(&self, crl: &str) -> Result<(), TlsError> {
        replace_file_atomically(&self.crl_path(), crl.as_bytes(), FileReadAccess::SystemDefault)
            .map_err(io_error(&self.crl_path()))
    }
}

/// Converts a serial number to lower case and removes its colons.
fn normalise_serial_number(serial: &str) -> String {
    serial.replace(':', "").to_ascii_lowercase()
}

fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> TlsError {
    let path = path.display().to_string();
    move |error| TlsError::Other(format!("{path}: {error}"))
}

/// Builds the `[tls]` section for a node whose certificates are in `node_dir` and whose CA files are in `ca_dir`.
pub fn build_tls_section(node_dir: &Path, ca_dir: &Path) -> TlsSection {
    let file = |dir: &Path, name: &str, extension: &str| Some(dir.join(name).with_extension(extension));
    TlsSection {
        client_cert: file(node_dir, CLIENT_FILE_STEM, "crt"),
        client_key: file(node_dir, CLIENT_FILE_STEM, "key"),
        client_ca: file(ca_dir, CA_FILE_STEM, "crt"),
        client_crl: file(ca_dir, CA_FILE_STEM, "crl"),
        peer_cert: file(node_dir, PEER_FILE_STEM, "crt"),
        peer_key: file(node_dir, PEER_FILE_STEM, "key"),
        peer_ca: file(ca_dir, CA_FILE_STEM, "crt"),
        peer_crl: file(ca_dir, CA_FILE_STEM, "crl"),
        ..TlsSection::default()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{ClusterUuid, NodeId};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Revokes the matching certificates and returns their sorted serial numbers.
    fn revoke_and_list_serials(ca: &CertificateAuthorityDir, selector: &str) -> Vec<String> {
        let mut serials: Vec<String> =
            ca.revoke(&[selector.into()]).unwrap().iter().map(CertificateInfo::serial_text).collect();
        serials.sort();
        serials
    }

    #[test]
    fn revokes_replaced_certificates() {
        let dir = tempfile::tempdir().unwrap();
        let ca = CertificateAuthorityDir::create(dir.path(), "example.com", 10 * DAY).unwrap();
        let billing_subject = CertificateSubject::Service("billing".into());
        // Returns the serial numbers of the new and the replaced certificate.
        let issue_certificate = || {
            let issued_certificate = ca.issue_certificate(&billing_subject, DAY, "service-billing").unwrap();
            assert!(issued_certificate.expiry_capped_by_ca.is_none());
            let new_certificate =
                CertificateInfo::from_file(&issued_certificate.files.certificate.unwrap()).unwrap();
            (
                new_certificate.serial_text(),
                issued_certificate.replaced_certificate.map(|names| names.serial_text()),
            )
        };
        let (first_serial, first_replaced) = issue_certificate();
        assert_eq!(first_replaced, None);
        let (second_serial, replaced) = issue_certificate();
        assert_eq!(replaced.as_ref(), Some(&first_serial));
        assert_eq!(
            revoke_and_list_serials(&ca, &first_serial.to_uppercase()),
            std::slice::from_ref(&first_serial),
            "as other tools print it"
        );

        let archived_files =
            std::fs::read_dir(ca.issued_dir()).unwrap().map(|archived_file| archived_file.unwrap().path());
        let mut revoked_flags = archived_files.map(|archived_file| {
            is_certificate_revoked(&archived_file, &CertificateInfo::from_file(&archived_file).unwrap())
        });
        assert_eq!(
            revoked_flags.by_ref().filter(|revoked| *revoked).count(),
            1,
            "exactly one certificate is reported as revoked"
        );

        // Revoking by name also covers a certificate that an older release did not archive.
        std::fs::remove_dir_all(ca.issued_dir()).unwrap();
        let (third_serial, replaced) = issue_certificate();
        assert_eq!(replaced.as_ref(), Some(&second_serial));
        let mut expected_serials = [second_serial, third_serial];
        expected_serials.sort();
        assert_eq!(revoke_and_list_serials(&ca, "service:billing"), expected_serials);
        assert_eq!(issue_certificate().1, None, "it is good no more");

        let node = NodeName { cluster: ClusterUuid::default(), node: NodeId(3) };
        let node_certificates = ca
            .issue_node_certificates(node, vec!["a.example".into()], 20 * DAY, &dir.path().join("n"))
            .unwrap();
        assert!(
            node_certificates
                .iter()
                .all(|issued_certificate| issued_certificate.expiry_capped_by_ca.is_some()),
            "they end with their CA"
        );
        assert_eq!(revoke_and_list_serials(&ca, "node-3").len(), 2);
        let error = ca.revoke(&["node-4".into()]).unwrap_err().to_string();
        assert!(error.contains("node-4: is not a file, and does not match"), "{error}");
    }
}
