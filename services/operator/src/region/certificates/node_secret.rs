//! The contents of a node's TLS Secret. Its pod mounts the Secret, and the node reloads the files when they change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k8s_openapi::api::core::v1::Secret;
use meridian_tls::{
    CertificateAuthority, CertificateInfo, CertificateSubject, IssuedCertificate, NodeName, TlsError,
    ValidityPeriod,
};

use super::authorities::{LeafCertificate, TrustedAuthority};
use crate::region::secrets;

/// The names that a node's certificates must have.
pub struct NodeCertificateNames {
    pub node_name: NodeName,
    pub hosts: Vec<String>,
}

#[derive(Clone)]
pub struct NodeCertificates {
    pub peer_certificate: IssuedCertificate,
    /// The certificate for the client, Kafka, schema registry and admin listeners.
    pub server_certificate: IssuedCertificate,
    /// Certificate of the CA that signed the peer and server certificates.
    pub issuer_certificate: String,
}

impl NodeCertificates {
    pub fn issue(
        signer: &TrustedAuthority,
        node: &NodeCertificateNames,
        lifetime: Duration,
    ) -> Result<Self, TlsError> {
        let pem = IssuedCertificate {
            certificate_pem: signer.certificate.clone(),
            key_pem: signer.private_key.clone().unwrap_or_default(),
        };
        let ca = CertificateAuthority::from_pem(Path::new("the CA Secret"), &pem)?;
        let validity = ValidityPeriod::from_now_for(lifetime);
        Ok(Self {
            peer_certificate: ca.issue(&CertificateSubject::Node(node.node_name), validity)?,
            server_certificate: ca.issue(&CertificateSubject::Server(node.hosts.clone()), validity)?,
            issuer_certificate: pem.certificate_pem,
        })
    }

    pub fn from_secret(secret: &Secret) -> Option<Self> {
        Some(Self {
            peer_certificate: read_key_pair(secret, "peer")?,
            server_certificate: read_key_pair(secret, "server")?,
            issuer_certificate: secrets::entry_text(secret, "issuer.crt")?.to_owned(),
        })
    }

    pub fn secret_data<'a>(&'a self, trust_bundle: &'a str) -> [(&'static str, &'a str); 6] {
        [
            ("peer.crt", self.peer_certificate.certificate_pem.as_str()),
            ("peer.key", self.peer_certificate.key_pem.as_str()),
            ("server.crt", self.server_certificate.certificate_pem.as_str()),
            ("server.key", self.server_certificate.key_pem.as_str()),
            ("issuer.crt", self.issuer_certificate.as_str()),
            ("ca.crt", trust_bundle),
        ]
    }

    /// Returns `None` if a certificate cannot be parsed.
    pub fn leaf_certificate(&self, node: &NodeCertificateNames) -> Option<LeafCertificate> {
        let (peer, server) = (
            parse_certificate_names(&self.peer_certificate.certificate_pem)?,
            parse_certificate_names(&self.server_certificate.certificate_pem)?,
        );
        // Ignore the node's peer DNS name. A certificate from cert-manager has that name too, because it is both the
        // peer and the server certificate.
        let dns_names = server.dns_names.iter().filter(|name| **name != node.node_name.dns_name()).cloned();
        let actual: BTreeSet<String> = dns_names.chain(server.ips.iter().map(IpAddr::to_string)).collect();
        let canonical =
            |host: &String| host.parse::<IpAddr>().map_or_else(|_| host.clone(), |ip| ip.to_string());
        let expected: BTreeSet<String> = node.hosts.iter().map(canonical).collect();
        Some(LeafCertificate {
            issuer_certificate: self.issuer_certificate.clone(),
            has_expected_names: peer.node() == Some(node.node_name) && actual == expected,
            issued_at: unix_seconds(peer.not_before),
            expires_at: unix_seconds(peer.not_after.min(server.not_after)),
        })
    }
}

/// Reads the keys `NAME.crt` and `NAME.key`.
pub fn read_key_pair(secret: &Secret, name: &str) -> Option<IssuedCertificate> {
    Some(IssuedCertificate {
        certificate_pem: secrets::entry_text(secret, &format!("{name}.crt"))?.to_owned(),
        key_pem: secrets::entry_text(secret, &format!("{name}.key"))?.to_owned(),
    })
}

pub fn parse_certificate_names(certificate: &str) -> Option<CertificateInfo> {
    CertificateInfo::from_pem(Path::new(""), certificate.as_bytes()).ok()
}

pub fn unix_seconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |elapsed| i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX))
}
