//! A simple certificate authority, for test setups and for users who have no other CA.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use meridian_files::{FileReadAccess, replace_file_atomically};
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
use crate::names::CertificateInfo;
use crate::node_name::NodeName;

/// Certificates are backdated by this much to tolerate clock skew.
const CLOCK_SKEW_ALLOWANCE: Duration = Duration::from_secs(5 * 60);
/// Validity period of a revocation list. It is long enough never to expire in practice, because the list is reissued
/// only when a certificate is revoked.
const CRL_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// The validity period of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidityPeriod {
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl ValidityPeriod {
    /// Returns a period that starts now, allowing for clock skew, and lasts for `lifetime`.
    pub fn from_now_for(lifetime: Duration) -> Self {
        let now = SystemTime::now();
        Self { not_before: now - CLOCK_SKEW_ALLOWANCE, not_after: now + lifetime }
    }
}

/// The subject of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CertificateSubject {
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
pub struct IssuedCertificate {
    pub certificate_pem: String,
    pub key_pem: String,
}

impl IssuedCertificate {
    /// Writes `NAME.crt`, and `NAME.key` that only its owner can read. Each file is replaced atomically.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn write(&self, dir: &Path, name: &str) -> Result<TlsFiles, TlsError> {
        let (certificate, key) = (dir.join(format!("{name}.crt")), dir.join(format!("{name}.key")));
        for (file, text, readers) in [
            (&key, &self.key_pem, FileReadAccess::Owner),
            (&certificate, &self.certificate_pem, FileReadAccess::SystemDefault),
        ] {
            replace_file_atomically(file, text.as_bytes(), readers)
                .map_err(|error| TlsError::Other(format!("cannot write {}: {error}", file.display())))?;
        }
        Ok(TlsFiles { certificate: Some(certificate), key: Some(key), ..TlsFiles::default() })
    }
}

/// A certificate authority. Its key can sign a certificate for anyone, so keep it off the nodes.
pub struct CertificateAuthority {
    certificate_pem: String,
    issuer: Issuer<'static, KeyPair>,
    trust_domain: String,
    validity: ValidityPeriod,
}

fn certificate_generation_error(error: rcgen::Error) -> TlsError {
    TlsError::Other(format!("cannot create the certificate: {error}"))
}

fn base_certificate_params(name: &str, validity: ValidityPeriod) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = OffsetDateTime::from(validity.not_before);
    params.not_after = OffsetDateTime::from(validity.not_after);
    params
}

impl CertificateAuthority {
    /// Creates a CA that issues SPIFFE IDs in `trust_domain`, such as `example.com`.
    ///
    /// # Errors
    /// Fails if the trust domain is invalid.
    pub fn new(trust_domain: &str, validity: ValidityPeriod) -> Result<Self, TlsError> {
        let is_allowed_char =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b".-_".contains(&byte);
        if trust_domain.is_empty() || !trust_domain.bytes().all(is_allowed_char) {
            return Err(TlsError::Other(format!(
                "invalid trust domain {trust_domain:?}: expected a lowercase name such as example.com"
            )));
        }
        let key = KeyPair::generate().map_err(certificate_generation_error)?;
        // Add part of the public key to make the CA's name unique. Otherwise one CA's revocation list could be applied
        // to the certificates of another CA with the same name.
        let key_suffix: String =
            key.public_key_raw().iter().skip(1).take(4).map(|b| format!("{b:02x}")).collect();
        let mut params = base_certificate_params(&format!("Meridian CA {key_suffix}"), validity);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.subject_alt_names = vec![uri_san(&format!("spiffe://{trust_domain}"))?];
        let certificate_pem = params.self_signed(&key).map_err(certificate_generation_error)?.pem();
        let issuer = Issuer::new(params, key);
        Ok(Self { certificate_pem, issuer, trust_domain: trust_domain.to_owned(), validity })
    }

    /// Loads a CA that Meridian created.
    ///
    /// # Errors
    /// Fails if a file is missing, accessible to other users, invalid, or not that of a CA.
    pub fn read(certificate: &Path, key: &Path) -> Result<Self, TlsError> {
        Self::parse(certificate, &files::read_pem_file(certificate)?, key, || files::read_private_key(key))
    }

    /// Loads a CA from the result of [`Self::certificate_and_key`]. Errors name `source` as the file.
    ///
    /// # Errors
    /// Fails if the certificate or the key is invalid, or not that of a CA.
    pub fn from_pem(source: &Path, pem: &IssuedCertificate) -> Result<Self, TlsError> {
        Self::parse(source, pem.certificate_pem.as_bytes(), source, || Ok(pem.key_pem.clone().into_bytes()))
    }

    fn parse(
        certificate: &Path,
        certificate_pem_bytes: &[u8],
        key: &Path,
        read_key: impl FnOnce() -> Result<Vec<u8>, TlsError>,
    ) -> Result<Self, TlsError> {
        let malformed_error =
            |file: &Path, reason: String| TlsError::Malformed { file: file.to_owned(), reason };
        let chain = files::parse_certificates(certificate, certificate_pem_bytes)?;
        let names =
            CertificateInfo::from_der(&chain[0]).map_err(|reason| malformed_error(certificate, reason))?;
        let trust_domain = names.uris.iter().find_map(|uri| uri.strip_prefix("spiffe://"));
        let trust_domain = trust_domain.ok_or_else(|| {
            malformed_error(certificate, "is not a CA created by `meridian pki init`".to_owned())
        })?;
        let private_key = read_key()?;
        let private_key = String::from_utf8_lossy(&private_key);
        let private_key =
            KeyPair::from_pem(&private_key).map_err(|error| malformed_error(key, error.to_string()))?;
        let issuer = Issuer::from_ca_cert_der(&chain[0], private_key)
            .map_err(|error| malformed_error(certificate, error.to_string()))?;
        if issuer.key_usages().is_empty() {
            return Err(malformed_error(
                certificate,
                "is not allowed to sign certificates; use a CA certificate".to_owned(),
            ));
        }
        let public_key_info =
            x509_parser::parse_x509_certificate(&chain[0]).map(|(_, entry)| entry.public_key().raw.to_vec());
        if public_key_info.ok().as_deref()
            != Some(&rcgen::PublicKeyData::subject_public_key_info(issuer.key())[..])
        {
            return Err(TlsError::KeyMismatch { key: key.to_owned(), certificate: certificate.to_owned() });
        }
        Ok(Self {
            certificate_pem: String::from_utf8_lossy(certificate_pem_bytes).into_owned(),
            issuer,
            trust_domain: trust_domain.to_owned(),
            validity: ValidityPeriod { not_before: names.not_before, not_after: names.not_after },
        })
    }

    /// Returns the CA's own certificate and key in PEM form.
    pub fn certificate_and_key(&self) -> IssuedCertificate {
        IssuedCertificate {
            certificate_pem: self.certificate_pem.clone(),
            key_pem: self.issuer.key().serialize_pem(),
        }
    }

    /// Returns the CA's validity period, which also bounds the certificates that it signs.
    pub fn validity(&self) -> ValidityPeriod {
        self.validity
    }

    /// Issues a certificate for `subject` with a new key. It expires no later than the CA.
    ///
    /// # Errors
    /// Fails if the CA is expired or not yet valid, or if a name is invalid for a certificate.
    pub fn issue(
        &self,
        subject: &CertificateSubject,
        validity: ValidityPeriod,
    ) -> Result<IssuedCertificate, TlsError> {
        use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
        let (ValidityPeriod { not_before, not_after }, now) = (self.validity, SystemTime::now());
        if !(not_before..=not_after).contains(&now) {
            return Err(TlsError::AuthorityNotValid { from: not_before, until: not_after, now });
        }
        let validity = ValidityPeriod { not_after: validity.not_after.min(not_after), ..validity };
        let (common_name, alt_names, key_usages) = match subject {
            CertificateSubject::Node(node) => {
                let names = vec![uri_san(&node.spiffe_id(&self.trust_domain))?, dns_san(&node.dns_name())?];
                (format!("node:{}", node.node), names, vec![ServerAuth, ClientAuth])
            }
            CertificateSubject::Server(hosts) => {
                let first_host = hosts.first().ok_or_else(|| {
                    TlsError::Other("a server certificate needs a host name or an IP address".to_owned())
                })?;
                let names = hosts.iter().map(|host| match host.parse::<IpAddr>() {
                    Ok(ip) => Ok(SanType::IpAddress(ip)),
                    Err(_) => dns_san(host),
                });
                (first_host.clone(), names.collect::<Result<_, _>>()?, vec![ServerAuth])
            }
            // User certificates have no SPIFFE ID, because user names may contain `@`, which SPIFFE forbids.
            CertificateSubject::User(name) => (format!("user:{name}"), Vec::new(), vec![ClientAuth]),
            CertificateSubject::Service(name) => {
                let id = uri_san(&format!("spiffe://{}/service/{name}", self.trust_domain))?;
                (format!("service:{name}"), vec![id], vec![ClientAuth])
            }
        };
        let mut params = base_certificate_params(&common_name, validity);
        params.subject_alt_names = alt_names;
        params.extended_key_usages = key_usages;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.use_authority_key_identifier_extension = true;
        let key = KeyPair::generate().map_err(certificate_generation_error)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(certificate_generation_error)?;
        Ok(IssuedCertificate { certificate_pem: certificate.pem(), key_pem: key.serialize_pem() })
    }

    /// Whether a revocation list contains a certificate.
    ///
    /// # Errors
    /// Fails if `list` is not a valid revocation list.
    pub fn is_revoked_in_list(list: &str, certificate: &CertificateInfo) -> Result<bool, TlsError> {
        Ok(RevocationList::read(list)?
            .revoked_serials_and_times
            .iter()
            .any(|(serial, _)| *serial == certificate.serial))
    }

    /// Whether a certificate names this CA as its issuer.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate.
    pub fn has_issued(&self, certificate: &Path) -> Result<bool, TlsError> {
        let leaf = files::parse_certificates(certificate, &files::read_pem_file(certificate)?)?;
        let ca = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes())
            .map_err(|error| TlsError::Other(error.to_string()))?;
        let malformed_error = |reason: String| TlsError::Malformed { file: certificate.to_owned(), reason };
        let (_, leaf) =
            parse_x509_certificate(&leaf[0]).map_err(|error| malformed_error(error.to_string()))?;
        let (_, ca) = parse_x509_certificate(&ca).map_err(|error| malformed_error(error.to_string()))?;
        Ok(leaf.issuer().as_raw() == ca.subject().as_raw())
    }

    /// Returns a PEM revocation list with the entries of `previous_list` plus `revoked`.
    ///
    /// # Errors
    /// Fails if `previous_list` is not a valid revocation list.
    pub fn sign_revocation_list(
        &self,
        previous_list: Option<&str>,
        revoked: &[CertificateInfo],
    ) -> Result<String, TlsError> {
        let now = OffsetDateTime::now_utc();
        let RevocationList { mut revoked_serials_and_times, crl_number } =
            previous_list.map_or(Ok(RevocationList::default()), RevocationList::read)?;
        for entry in revoked {
            if !revoked_serials_and_times.iter().any(|(serial, _)| *serial == entry.serial) {
                revoked_serials_and_times.push((entry.serial.clone(), now));
            }
        }
        let revocation_list_params = CertificateRevocationListParams {
            this_update: now,
            next_update: now + CRL_LIFETIME,
            crl_number: SerialNumber::from(crl_number + 1),
            issuing_distribution_point: None,
            revoked_certs: revoked_serials_and_times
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
        revocation_list_params
            .signed_by(&self.issuer)
            .and_then(|signed_list| signed_list.pem())
            .map_err(certificate_generation_error)
    }
}

/// A parsed revocation list.
#[derive(Default)]
struct RevocationList {
    /// Each revoked serial number with its revocation time.
    revoked_serials_and_times: Vec<(Vec<u8>, OffsetDateTime)>,
    /// The CRL number, which increases with each new list.
    crl_number: u64,
}

impl RevocationList {
    fn read(list: &str) -> Result<Self, TlsError> {
        let invalid_list_error =
            |reason: String| TlsError::Other(format!("invalid revocation list: {reason}"));
        let list = CertificateRevocationListDer::from_pem_slice(list.as_bytes())
            .map_err(|error| invalid_list_error(error.to_string()))?;
        let (_, list) = parse_x509_crl(&list).map_err(|error| invalid_list_error(error.to_string()))?;
        let revoked_certificates = list.iter_revoked_certificates();
        Ok(Self {
            revoked_serials_and_times: revoked_certificates
                .map(|entry| (entry.raw_serial().to_vec(), entry.revocation_date.to_datetime()))
                .collect(),
            crl_number: list.crl_number().and_then(|number| u64::try_from(number).ok()).unwrap_or(0),
        })
    }
}

fn uri_san(uri: &str) -> Result<SanType, TlsError> {
    uri.try_into().map(SanType::URI).map_err(|_| invalid_name_error(uri))
}

fn dns_san(dns_name: &str) -> Result<SanType, TlsError> {
    let is_allowed_char = |byte: u8| byte.is_ascii_alphanumeric() || b".-_*".contains(&byte);
    if dns_name.is_empty() || !dns_name.bytes().all(is_allowed_char) {
        return Err(invalid_name_error(dns_name));
    }
    dns_name.try_into().map(SanType::DnsName).map_err(|_| invalid_name_error(dns_name))
}

fn invalid_name_error(name: &str) -> TlsError {
    TlsError::Other(format!("{name:?} is not a valid name for a certificate"))
}
