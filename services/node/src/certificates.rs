//! A private CA stored in a directory, which issues the certificates that `[tls]` in `node.toml` refers to.
//!
//! Revoking a certificate requires a copy of it, and reissuing under the same name overwrites the previous one. So
//! every issued certificate is also archived, without its key, as `issued/NAME.SERIAL.crt`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use meridian_files::{Readers, replace};
use meridian_tls::{Authority, CertificateNames, NodeName, Subject, TlsError, TlsFiles, Validity};

use crate::config::TlsSection;

/// File stems (before `.crt` and `.key`) of the client listener's, the peer listener's and the CA's certificates.
const CLIENT: &str = "client";
const PEER: &str = "peer";
const AUTHORITY: &str = "ca";
/// Subdirectory with a copy of every issued certificate.
const ISSUED: &str = "issued";

/// The result of issuing a certificate.
#[derive(Clone, Debug)]
pub struct Made {
    /// Paths of the certificate and its key.
    pub files: TlsFiles,
    /// The certificate that was overwritten, if it is still valid.
    pub replaced: Option<CertificateNames>,
    /// The CA's expiry time, if it shortened the requested lifetime.
    pub cut_at: Option<SystemTime>,
}

/// A CA directory: `ca.crt`, its key, and the revocation list `ca.crl`.
pub struct AuthorityFolder {
    folder: PathBuf,
    authority: Authority,
}

/// Whether a `ca.crl` in the certificate's directory, or in its parent, lists the certificate as revoked.
pub fn is_revoked(file: &Path, certificate: &CertificateNames) -> bool {
    let lists = file.ancestors().skip(1).take(2).map(|folder| folder.join(AUTHORITY).with_extension("crl"));
    let mut lists = lists.filter_map(|list| std::fs::read_to_string(list).ok());
    lists.any(|list| Authority::has_revoked(&list, certificate).unwrap_or(false))
}

impl AuthorityFolder {
    /// Creates a CA for `trust_domain`, with an empty revocation list.
    ///
    /// # Errors
    /// The trust domain is invalid, or the files cannot be written.
    pub fn found(folder: &Path, trust_domain: &str, lasting: Duration) -> Result<Self, TlsError> {
        let authority = Authority::new(trust_domain, Validity::lasting(lasting))?;
        std::fs::create_dir_all(folder).map_err(failed(folder))?;
        let made = Self { folder: folder.to_owned(), authority };
        made.write_list(&made.authority.revocation_list(None, &[])?)?;
        made.authority.issued().write(folder, AUTHORITY)?;
        Ok(made)
    }

    /// Opens an existing CA.
    ///
    /// # Errors
    /// A file is missing, readable by other users, or malformed.
    pub fn open(folder: &Path) -> Result<Self, TlsError> {
        let file = |kind: &str| folder.join(AUTHORITY).with_extension(kind);
        Ok(Self { folder: folder.to_owned(), authority: Authority::read(&file("crt"), &file("key"))? })
    }

    /// Whether `dir` contains a CA.
    pub fn is_there(folder: &Path) -> bool {
        folder.join(AUTHORITY).with_extension("crt").exists()
    }

    /// Path of the CA certificate, which nodes and clients must trust.
    pub fn certificate(&self) -> PathBuf {
        self.folder.join(AUTHORITY).with_extension("crt")
    }

    /// Path of the revocation list, which all nodes need.
    pub fn revoked(&self) -> PathBuf {
        self.folder.join(AUTHORITY).with_extension("crl")
    }

    /// Directory with a copy of every issued certificate.
    pub fn issued(&self) -> PathBuf {
        self.folder.join(ISSUED)
    }

    /// Issues a certificate and key as `NAME.crt` and `NAME.key` in the CA's directory, overwriting existing files.
    ///
    /// # Errors
    /// The CA has expired, the subject is invalid, or the files cannot be written.
    pub fn issue(&self, subject: &Subject, lasting: Duration, name: &str) -> Result<Made, TlsError> {
        self.issue_into(subject, lasting, &self.folder, name, name)
    }

    /// Issues a node's client and peer certificates into `target_dir`, and archives both as `node-ID`. `hosts` are the
    /// names that clients connect to.
    ///
    /// # Errors
    /// The CA has expired, a host is invalid, or the files cannot be written.
    pub fn issue_node(
        &self,
        node: NodeName,
        hosts: Vec<String>,
        lasting: Duration,
        into: &Path,
    ) -> Result<[Made; 2], TlsError> {
        let name = format!("node-{}", node.node);
        let make = |subject: Subject, file| self.issue_into(&subject, lasting, into, file, &name);
        Ok([make(Subject::Server(hosts), CLIENT)?, make(Subject::Node(node), PEER)?])
    }

    fn issue_into(
        &self,
        subject: &Subject,
        lasting: Duration,
        into: &Path,
        file: &str,
        name: &str,
    ) -> Result<Made, TlsError> {
        std::fs::create_dir_all(into).map_err(failed(into))?;
        let wanted = Validity::lasting(lasting);
        let issued = self.authority.issue(subject, wanted)?;
        // Archive the existing certificate first, because older releases did not.
        let before = into.join(format!("{file}.crt"));
        let replaced = match before.exists() && self.authority.has_issued(&before).unwrap_or(false) {
            true => Some(self.keep(&before, name)?),
            false => None,
        };
        let files = issued.write(into, file)?;
        self.keep(&before, name)?;
        let ends = self.authority.validity().until;
        Ok(Made {
            files,
            replaced: replaced.filter(|names| self.is_good(names)),
            cut_at: (ends < wanted.until).then_some(ends),
        })
    }

    /// Copies a certificate to `issued/NAME.SERIAL.crt`.
    fn keep(&self, certificate: &Path, name: &str) -> Result<CertificateNames, TlsError> {
        let names = CertificateNames::of_file(certificate)?;
        let (folder, serial) = (self.issued(), bare(&names.serial_text()));
        let copy = folder.join(format!("{name}.{serial}.crt"));
        let copied = || {
            std::fs::create_dir_all(&folder)?;
            replace(&copy, &std::fs::read(certificate)?, Readers::All)
        };
        copied().map_err(failed(&copy))?;
        Ok(names)
    }

    /// Whether a certificate has neither expired nor been revoked.
    fn is_good(&self, certificate: &CertificateNames) -> bool {
        let list = std::fs::read_to_string(self.revoked()).unwrap_or_default();
        certificate.not_after > SystemTime::now()
            && !Authority::has_revoked(&list, certificate).unwrap_or(false)
    }

    /// Revokes certificates. A selector is a file, a serial number, or a name such as `node-3` or `service:billing`,
    /// which matches all unexpired certificates issued under it. Nodes reload the revocation list within seconds.
    ///
    /// # Errors
    /// A certificate is unknown or was issued by another CA, or a file cannot be read or written.
    pub fn revoke(&self, which: &[PathBuf]) -> Result<Vec<CertificateNames>, TlsError> {
        let mut certificates = Vec::new();
        for which in which {
            if which.is_file() {
                certificates.push(self.own(which)?);
            } else {
                certificates.extend(self.find(which)?);
            }
        }
        let before = match std::fs::read_to_string(self.revoked()) {
            Ok(text) => Some(text),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(failed(&self.revoked())(error)),
        };
        self.write_list(&self.authority.revocation_list(before.as_deref(), &certificates)?)?;
        Ok(certificates)
    }

    fn own(&self, file: &Path) -> Result<CertificateNames, TlsError> {
        if self.authority.has_issued(file)? {
            return CertificateNames::of_file(file);
        }
        let why = format!(
            "was not issued by the CA in {}; revoke it with the CA that issued it",
            self.certificate().display()
        );
        Err(TlsError::Malformed { file: file.to_owned(), why })
    }

    /// Finds the archived certificates that match a serial number or name.
    fn find(&self, which: &Path) -> Result<Vec<CertificateNames>, TlsError> {
        let text = which.to_string_lossy();
        let (serial, name) = (bare(&text), text.replacen(':', "-", 1));
        let copies: Vec<String> = match std::fs::read_dir(self.issued()) {
            Ok(copies) => copies.filter_map(|copy| copy.ok()?.file_name().into_string().ok()).collect(),
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed(&self.issued())(error)),
        };
        let (mut found, now) = (None, SystemTime::now());
        for copy in &copies {
            let Some((of, number)) = copy.strip_suffix(".crt").and_then(|stem| stem.rsplit_once('.')) else {
                continue;
            };
            if number == serial || [&*text, &*name].contains(&of) {
                let certificate = self.own(&self.issued().join(copy))?;
                let found = found.get_or_insert_with(Vec::new);
                if number == serial || certificate.not_after > now {
                    found.push(certificate);
                }
            }
        }
        found.ok_or_else(|| {
            let why = format!(
                "is not a file, and does not match the serial number or name of any certificate in {}",
                self.issued().display()
            );
            TlsError::Malformed { file: which.to_owned(), why }
        })
    }

    fn write_list(&self, list: &str) -> Result<(), TlsError> {
        replace(&self.revoked(), list.as_bytes(), Readers::All).map_err(failed(&self.revoked()))
    }
}

/// Converts a serial number to lower case and removes its colons.
fn bare(serial: &str) -> String {
    serial.replace(':', "").to_ascii_lowercase()
}

fn failed(path: &Path) -> impl FnOnce(std::io::Error) -> TlsError {
    let path = path.display().to_string();
    move |error| TlsError::Other(format!("{path}: {error}"))
}

/// Builds the `[tls]` section for a node whose certificates are in `node_dir` and whose CA files are in `ca_dir`.
pub fn section(own: &Path, authority: &Path) -> TlsSection {
    let file = |folder: &Path, name: &str, kind: &str| Some(folder.join(name).with_extension(kind));
    TlsSection {
        client_cert: file(own, CLIENT, "crt"),
        client_key: file(own, CLIENT, "key"),
        client_ca: file(authority, AUTHORITY, "crt"),
        client_crl: file(authority, AUTHORITY, "crl"),
        peer_cert: file(own, PEER, "crt"),
        peer_key: file(own, PEER, "key"),
        peer_ca: file(authority, AUTHORITY, "crt"),
        peer_crl: file(authority, AUTHORITY, "crl"),
        ..TlsSection::default()
    }
}

#[cfg(test)]
mod tests {
    use meridian_types::{ClusterUuid, NodeId};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// Revokes the matching certificates and returns their sorted serial numbers.
    fn revoked(ca: &AuthorityFolder, which: &str) -> Vec<String> {
        let mut serials: Vec<String> =
            ca.revoke(&[which.into()]).unwrap().iter().map(CertificateNames::serial_text).collect();
        serials.sort();
        serials
    }

    #[test]
    fn what_was_replaced_can_still_be_taken_back() {
        let folder = tempfile::tempdir().unwrap();
        let ca = AuthorityFolder::found(folder.path(), "example.com", 10 * DAY).unwrap();
        let billing = Subject::Service("billing".into());
        // Returns the serial numbers of the new and the replaced certificate.
        let issue = || {
            let made = ca.issue(&billing, DAY, "service-billing").unwrap();
            assert!(made.cut_at.is_none());
            let new = CertificateNames::of_file(&made.files.certificate.unwrap()).unwrap();
            (new.serial_text(), made.replaced.map(|names| names.serial_text()))
        };
        let (first, none) = issue();
        assert_eq!(none, None);
        let (second, replaced) = issue();
        assert_eq!(replaced.as_ref(), Some(&first));
        assert_eq!(
            revoked(&ca, &first.to_uppercase()),
            std::slice::from_ref(&first),
            "as other tools print it"
        );

        let copies = std::fs::read_dir(ca.issued()).unwrap().map(|copy| copy.unwrap().path());
        let mut counted = copies.map(|copy| is_revoked(&copy, &CertificateNames::of_file(&copy).unwrap()));
        assert_eq!(counted.by_ref().filter(|revoked| *revoked).count(), 1, "whoever looks at one is told");

        // Revoking by name also covers a certificate that an older release did not archive.
        std::fs::remove_dir_all(ca.issued()).unwrap();
        let (third, replaced) = issue();
        assert_eq!(replaced.as_ref(), Some(&second));
        let mut both = [second, third];
        both.sort();
        assert_eq!(revoked(&ca, "service:billing"), both);
        assert_eq!(issue().1, None, "it is good no more");

        let node = NodeName { cluster: ClusterUuid::default(), node: NodeId(3) };
        let made = ca.issue_node(node, vec!["a.example".into()], 20 * DAY, &folder.path().join("n")).unwrap();
        assert!(made.iter().all(|made| made.cut_at.is_some()), "they end with their CA");
        assert_eq!(revoked(&ca, "node-3").len(), 2);
        let refused = ca.revoke(&["node-4".into()]).unwrap_err().to_string();
        assert!(refused.contains("node-4: is not a file, and does not match"), "{refused}");
    }
}
