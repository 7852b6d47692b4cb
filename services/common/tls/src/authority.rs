//! A simple certificate authority, for test setups and for users who have no other CA.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use meridian_files::{Readers, replace};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyIdMethod, KeyPair, KeyUsagePurpose, RevokedCertParams, SanType, SerialNumber,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use time::OffsetDateTime;
use x509_parser::{parse_x509_certificate, parse_x509_crl};

use crate::error::TlsError;
use crate::files::{self, TlsFiles};
use crate::names::CertificateNames;
use crate::node_name::NodeName;

/// Certificates are backdated by this much to tolerate clock skew.
const BEFORE: Duration = Duration::from_secs(5 * 60);
/// Revocation lists are replaced when a certificate is added, so they effectively never expire.
const LIST_FOR: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub from: SystemTime,
    pub until: SystemTime,
}

impl Validity {
    /// Returns a period that starts now, allowing for clock skew, and lasts for `lifetime`.
    pub fn lasting(span: Duration) -> Self {
        let now = SystemTime::now();
        Self { from: now - BEFORE, until: now + span }
    }
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    /// A node, which presents the certificate to other nodes as both client and server.
    Node(NodeName),
    /// The client and admin listeners of nodes, identified by their host names and IP addresses.
    Server(Vec<String>),
    /// A user, such as `ada@example.com`.
    User(String),
    /// An application, such as `billing`.
    Service(String),
}

/// A certificate and its key, in PEM form.
#[derive(Clone, PartialEq, Eq)]
pub struct Issued {
    pub certificate: String,
    pub key: String,
}

impl Issued {
    /// Writes `NAME.crt`, and `NAME.key` that only its owner can read. Each file is replaced atomically.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write(&self, folder: &Path, name: &str) -> Result<TlsFiles, TlsError> {
        let (certificate, key) = (folder.join(format!("{name}.crt")), folder.join(format!("{name}.key")));
        for (file, text, readers) in
            [(&key, &self.key, Readers::Owner), (&certificate, &self.certificate, Readers::All)]
        {
            replace(file, text.as_bytes(), readers)
                .map_err(|error| TlsError::Other(format!("cannot write {}: {error}", file.display())))?;
        }
        Ok(TlsFiles { certificate: Some(certificate), key: Some(key), ..TlsFiles::default() })
    }
}

/// A certificate authority. Its key can sign a certificate for anyone, so keep it off the nodes.
pub struct Authority {
    certificate: String,
    issuer: Issuer<'static, KeyPair>,
    trust_domain: String,
    validity: Validity,
}

fn failed(error: rcgen::Error) -> TlsError {
    TlsError::Other(format!("cannot create the certificate: {error}"))
}

fn params(name: &str, validity: Validity) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::from(validity.from);
    params.not_after = OffsetDateTime::from(validity.until);
    params
}

impl Authority {
    /// Creates a CA that issues SPIFFE IDs in `trust_domain`, such as `example.com`.
    ///
    /// # Errors
    /// Fails if the trust domain is invalid.
    pub fn new(trust_domain: &str, validity: Validity) -> Result<Self, TlsError> {
        let is_fine = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-_".contains(&byte);
        if trust_domain.is_empty() || !trust_domain.bytes().all(is_fine) {
            return Err(TlsError::Other(format!(
                "invalid trust domain {trust_domain:?}: expected a lowercase name such as example.com"
            )));
        }
        let key = KeyPair::generate().map_err(failed)?;
        // Make the name unique. CAs with the same name are confused, so one's revocation list would be applied to the
        // other's certificates.
        let mark: String = key.public_key_raw().iter().skip(1).take(4).map(|b| format!("{b:02x}")).collect();
        let mut params = params(&format!("Meridian CA {mark}"), validity);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![uri(&format!("spiffe://{trust_domain}"))?];
        let certificate = params.self_signed(&key).map_err(failed)?.pem();
        let issuer = Issuer::new(params, key);
        Ok(Self { certificate, issuer, trust_domain: trust_domain.to_owned(), validity })
    }

    /// Loads a CA that Meridian created.
    ///
    /// # Errors
    /// Fails if a file is missing, accessible to other users, invalid, or not that of a CA.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        let malformed = |file: &Path, why: String| TlsError::Malformed { file: file.to_owned(), why };
        let text = files::read(certificate)?;
        let chain = files::certificates(certificate, &text)?;
        let names = CertificateNames::read(&chain[0]).map_err(|why| malformed(certificate, why))?;
        let trust_domain = names.uris.iter().find_map(|uri| uri.strip_prefix("spiffe://"));
        let trust_domain = trust_domain
            .ok_or_else(|| malformed(certificate, "is not a CA created by `meridian pki init`".to_owned()))?;
        let private = files::read_private(key)?;
        let private = String::from_utf8_lossy(&private);
        let private = KeyPair::from_pem(&private).map_err(|error| malformed(key, error.to_string()))?;
        let issuer = Issuer::from_ca_cert_der(&chain[0], private)
            .map_err(|error| malformed(certificate, error.to_string()))?;
        if issuer.key_usages().is_empty() {
            return Err(malformed(
                certificate,
                "is not allowed to sign certificates; use a CA certificate".to_owned(),
            ));
        }
        let spki =
            x509_parser::parse_x509_certificate(&chain[0]).map(|(_, one)| one.public_key().raw.to_vec());
        if spki.ok().as_deref() != Some(&rcgen::PublicKeyData::subject_public_key_info(issuer.key())[..]) {
            return Err(TlsError::KeyOfAnother { key: key.to_owned(), certificate: certificate.to_owned() });
        }
        Ok(Self {
            certificate: String::from_utf8_lossy(&text).into_owned(),
            issuer,
            trust_domain: trust_domain.to_owned(),
            validity: Validity { from: names.not_before, until: names.not_after },
        })
    }

    /// Returns the CA's own certificate and key in PEM form.
    pub fn issued(&self) -> Issued {
        Issued { certificate: self.certificate.clone(), key: self.issuer.key().serialize_pem() }
    }

    /// Returns the CA's validity period, which also bounds the certificates that it signs.
    pub fn validity(&self) -> Validity {
        self.validity
    }

    /// Issues a certificate for `subject` with a new key. It expires no later than the CA.
    ///
    /// # Errors
    /// Fails if the CA is expired or not yet valid, or if a name is invalid for a certificate.
    pub fn issue(&self, subject: &Subject, validity: Validity) -> Result<Issued, TlsError> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (Validity { from, until }, now) = (self.validity, SystemTime::now());
        if !(from..=until).contains(&now) {
            return Err(TlsError::UselessAuthority { from, until, now });
        }
        let validity = Validity { until: validity.until.min(until), ..validity };
        let (common_name, alternative, uses) = match subject {
            Subject::Node(node) => {
                let names = vec![uri(&node.uri(&self.trust_domain))?, dns(&node.dns())?];
                (format!("node:{}", node.node), names, vec![ServerAuth, ClientAuth])
            }
            Subject::Server(hosts) => {
                let first = hosts.first().ok_or_else(|| {
                    TlsError::Other("a server certificate needs a host name or an IP address".to_owned())
                })?;
                let names = hosts.iter().map(|host| match host.parse::<IpAddr>() {
                    Ok(ip) => Ok(SanType::IpAddress(ip)),
                    Err(_) => dns(host),
                });
                (first.clone(), names.collect::<Result<_, _>>()?, vec![ServerAuth])
            }
            // SPIFFE allows no @ in its IDs.
            Subject::User(name) => (format!("user:{name}"), Vec::new(), vec![ClientAuth]),
            Subject::Service(name) => {
                let id = uri(&format!("spiffe://{}/service/{name}", self.trust_domain))?;
                (format!("service:{name}"), vec![id], vec![ClientAuth])
            }
        };
        let mut params = params(&common_name, validity);
        params.subject_alt_names = alternative;
        params.extended_key_usages = uses;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(Issued { certificate: certificate.pem(), key: key.serialize_pem() })
    }

    /// Whether a revocation list contains a certificate.
    ///
    /// # Errors
    /// Fails if `list` is not a valid revocation list.
    pub fn has_revoked(list: &str, certificate: &CertificateNames) -> Result<bool, TlsError> {
        Ok(Revoked::read(list)?.all.iter().any(|(serial, _)| *serial == certificate.serial))
    }

    /// Whether a certificate names this CA as its issuer.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate in it.
    pub fn has_issued(&self, certificate: &Path) -> Result<bool, TlsError> {
        let theirs = files::certificates(certificate, &files::read(certificate)?)?;
        let own = CertificateDer::from_pem_slice(self.certificate.as_bytes())
            .map_err(|error| TlsError::Other(error.to_string()))?;
        let malformed = |why: String| TlsError::Malformed { file: certificate.to_owned(), why };
        let (_, theirs) = parse_x509_certificate(&theirs[0]).map_err(|error| malformed(error.to_string()))?;
        let (_, own) = parse_x509_certificate(&own).map_err(|error| malformed(error.to_string()))?;
        Ok(theirs.issuer().as_raw() == own.subject().as_raw())
    }

    /// Returns a PEM revocation list with the entries of `previous` plus `revoked`.
    ///
    /// # Errors
    /// Fails if `previous` is not a valid revocation list.
    pub fn revocation_list(
        &self,
        before: Option<&str>,
        revoked: &[CertificateNames],
    ) -> Result<String, TlsError> {
        let now = OffsetDateTime::now_utc();
        let Revoked { mut all, number } = before.map_or(Ok(Revoked::default()), Revoked::read)?;
        for one in revoked {
            if !all.iter().any(|(serial, _)| *serial == one.serial) {
                all.push((one.serial.clone(), now));
            }
        }
        let list = CertificateRevocationListParams {
            this_update: now,
            next_update: now + LIST_FOR,
            crl_number: SerialNumber::from(number + 1),
            issuing_distribution_point: None,
            revoked_certs: all
                .into_iter()
                .map(|(serial, revocation_time)| RevokedCertParams {
                    serial_number: SerialNumber::from(serial),
                    revocation_time,
                    reason_code: None,
                    invalidity_date: None,
                })
                .collect(),
            key_identifier_method: KeyIdMethod::Sha256,
        };
        list.signed_by(&self.issuer).and_then(|list| list.pem()).map_err(failed)
    }
}

/// A parsed revocation list.
#[derive(Default)]
struct Revoked {
    /// Each revoked serial number with its revocation time.
    all: Vec<(Vec<u8>, OffsetDateTime)>,
    /// The CRL number, which increases with each new list.
    number: u64,
}

impl Revoked {
    fn read(list: &str) -> Result<Self, TlsError> {
        let bad = |why: String| TlsError::Other(format!("invalid revocation list: {why}"));
        let list = CertificateRevocationListDer::from_pem_slice(list.as_bytes())
            .map_err(|error| bad(error.to_string()))?;
        let (_, list) = parse_x509_crl(&list).map_err(|error| bad(error.to_string()))?;
        let revoked = list.iter_revoked_certificates();
        Ok(Self {
            all: revoked.map(|one| (one.raw_serial().to_vec(), one.revocation_date.to_datetime())).collect(),
            number: list.crl_number().and_then(|number| u64::try_from(number).ok()).unwrap_or(0),
        })
    }
}

fn uri(text: &str) -> Result<SanType, TlsError> {
    text.try_into().map(SanType::URI).map_err(|_| unfit(text))
}

fn dns(text: &str) -> Result<SanType, TlsError> {
    let is_fine = |byte: u8| byte.is_ascii_alphanumeric() || b".-_*".contains(&byte);
    if text.is_empty() || !text.bytes().all(is_fine) {
        return Err(unfit(text));
    }
    text.try_into().map(SanType::DnsName).map_err(|_| unfit(text))
}

fn unfit(text: &str) -> TlsError {
    TlsError::Other(format!("{text:?} is not a valid name for a certificate"))
}
