//! Extracts the names and validity period from a certificate.

use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;
use x509_parser::time::ASN1Time;

use crate::error::{CertificateOwner, TlsError};
use crate::files;
use crate::node_name::NodeName;

/// The names of a certificate, and how long it is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateInfo {
    /// The URIs in the SAN extension, including SPIFFE IDs.
    pub uris: Vec<String>,
    /// The DNS names in the SAN extension.
    pub dns_names: Vec<String>,
    /// The IP addresses in the SAN extension.
    pub ips: Vec<IpAddr>,
    /// The subject's common name.
    pub common_name: Option<String>,
    /// The serial number, by which revocation lists identify the certificate.
    pub serial: Vec<u8>,
    pub not_before: SystemTime,
    pub not_after: SystemTime,
}

impl CertificateInfo {
    /// Reads the first certificate of a PEM file.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate.
    pub fn from_file(file: &Path) -> Result<Self, TlsError> {
        Self::from_pem(file, &files::read_pem_file(file)?)
    }

    /// Parses the first certificate of PEM text. Errors name `source` as the file.
    ///
    /// # Errors
    /// Fails if the text contains no certificate.
    pub fn from_pem(source: &Path, pem_bytes: &[u8]) -> Result<Self, TlsError> {
        let chain = files::parse_certificates(source, pem_bytes)?;
        Self::from_der(&chain[0]).map_err(|reason| TlsError::Malformed { file: source.to_owned(), reason })
    }

    /// Parses a DER certificate. The error describes what is malformed.
    pub(crate) fn from_der(certificate: &[u8]) -> Result<Self, String> {
        let malformed_message = |error: &dyn fmt::Display| format!("the certificate is malformed: {error}");
        let (_, certificate) =
            parse_x509_certificate(certificate).map_err(|error| malformed_message(&error))?;
        let mut names = Self {
            uris: Vec::new(),
            dns_names: Vec::new(),
            ips: Vec::new(),
            common_name: certificate
                .subject()
                .iter_common_name()
                .find_map(|name| name.as_str().ok())
                .map(str::to_owned),
            serial: certificate.raw_serial().to_vec(),
            not_before: to_system_time(certificate.validity().not_before),
            not_after: to_system_time(certificate.validity().not_after),
        };
        let alt_names = certificate.subject_alternative_name().map_err(|error| malformed_message(&error))?;
        for name in alt_names.iter().flat_map(|extension| &extension.value.general_names) {
            match name {
                GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
                GeneralName::DNSName(name) => names.dns_names.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => names.ips.extend(ip_address_from_bytes(bytes)),
                _ => {}
            }
        }
        Ok(names)
    }

    /// Returns the node that the certificate names, if any.
    pub fn node(&self) -> Option<NodeName> {
        let name_from_uri = self.uris.iter().find_map(|uri| NodeName::from_uri(uri));
        name_from_uri.or_else(|| self.dns_names.iter().find_map(|name| NodeName::from_dns(name)))
    }

    /// Returns `service:NAME` or `user:NAME` if a SPIFFE ID ends in `/service/NAME` or `/user/NAME`, and otherwise the
    /// common name as it is. `None` for a node certificate.
    pub fn principal(&self) -> Option<String> {
        if self.node().is_some() {
            return None;
        }
        let name_from_uri = self.uris.iter().find_map(|uri| {
            let (_, path) = uri.strip_prefix("spiffe://")?.split_once('/')?;
            let (principal_kind, name) = path.rsplit_once('/')?;
            let principal_kind =
                principal_kind.rsplit('/').next().filter(|segment| matches!(*segment, "service" | "user"))?;
            (!name.is_empty()).then(|| format!("{principal_kind}:{name}"))
        });
        name_from_uri.or_else(|| self.common_name.clone())
    }

    /// Checks that the certificate is valid at `now`.
    pub(crate) fn check_validity_period(
        &self,
        owner: CertificateOwner,
        now: SystemTime,
    ) -> Result<(), TlsError> {
        if now > self.not_after {
            return Err(TlsError::Expired { owner, expired: self.not_after, now });
        }
        if now < self.not_before {
            return Err(TlsError::NotYetValid { owner, valid_from: self.not_before, now });
        }
        Ok(())
    }

    /// Returns the certificate's remaining lifetime if at most a fifth of its validity period is left.
    pub(crate) fn remaining_lifetime_if_expiring(&self, now: SystemTime) -> Option<Duration> {
        let remaining_validity = self.not_after.duration_since(now).unwrap_or_default();
        let lifetime = self.not_after.duration_since(self.not_before).unwrap_or_default();
        (remaining_validity <= lifetime / 5).then_some(remaining_validity)
    }

    /// Formats the serial number as colon-separated hex.
    pub fn serial_text(&self) -> String {
        let hex_bytes: Vec<String> = self.serial.iter().map(|byte| format!("{byte:02x}")).collect();
        hex_bytes.join(":")
    }
}

/// Shows the certificate's most specific name: its node, else its principal or host names.
impl fmt::Display for CertificateInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(node) = self.node() {
            return node.fmt(f);
        }
        let hosts: Vec<String> =
            self.dns_names.iter().cloned().chain(self.ips.iter().map(IpAddr::to_string)).collect();
        match (self.principal(), hosts.is_empty()) {
            (Some(name), _) if name.contains(':') => f.write_str(&name),
            (_, false) => f.write_str(&hosts.join(", ")),
            (Some(name), true) => f.write_str(&name),
            (None, true) => f.write_str("nobody"),
        }
    }
}

fn ip_address_from_bytes(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4_address = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4_address.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

fn to_system_time(time: ASN1Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}
