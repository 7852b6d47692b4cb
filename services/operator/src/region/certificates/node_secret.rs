//! The contents of a node's TLS Secret. Its pod mounts the Secret, and the node reloads the files when they change.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use k8s_openapi::api::core::v1::Secret;
use meridian_tls::{
    CertificateAuthority, CertificateNames, CertificateSubject, IssuedCertificate, NodeName, TlsError,
    Validity,
};

use super::authorities::{Authority, Leaf};
use crate::region::secrets;

/// The names that a node's certificates must have.
pub struct NodeIdentity {
    pub name: NodeName,
    pub hosts: Vec<String>,
}

#[derive(Clone)]
pub struct NodeCertificates {
    pub peer: IssuedCertificate,
    /// For the client, Kafka, schema registry and admin listeners.
    pub server: IssuedCertificate,
    /// Certificate of the CA that signed both.
    pub issuer: String,
}

impl NodeCertificates {
    pub fn issue(signer: &Authority, node: &NodeIdentity, lifetime: Duration) -> Result<Self, TlsError> {
        let pem = IssuedCertificate {
            certificate: signer.certificate.clone(),
            key: signer.key.clone().unwrap_or_default(),
        };
        let ca = CertificateAuthority::from_pem(Path::new("the CA Secret"), &pem)?;
        let validity = Validity::from_now_for(lifetime);
        Ok(Self {
            peer: ca.issue(&CertificateSubject::Node(node.name), validity)?,
            server: ca.issue(&CertificateSubject::Server(node.hosts.clone()), validity)?,
            issuer: pem.certificate,
        })
    }

    pub fn from_secret(secret: &Secret) -> Option<Self> {
        Some(Self {
            peer: key_pair(secret, "peer")?,
            server: key_pair(secret, "server")?,
            issuer: secrets::text(secret, "issuer.crt")?.to_owned(),
        })
    }

    pub fn secret_data<'a>(&'a self, trust_bundle: &'a str) -> [(&'static str, &'a str); 6] {
        [
            ("peer.crt", self.peer.certificate.as_str()),
            ("peer.key", self.peer.key.as_str()),
            ("server.crt", self.server.certificate.as_str()),
            ("server.key", self.server.key.as_str()),
            ("issuer.crt", self.issuer.as_str()),
            ("ca.crt", trust_bundle),
        ]
    }

    /// Returns `None` if a certificate cannot be parsed.
    pub fn leaf(&self, node: &NodeIdentity) -> Option<Leaf> {
        let (peer, server) = (parse(&self.peer.certificate)?, parse(&self.server.certificate)?);
        // A certificate from cert-manager serves both purposes, so it also has the node's DNS name.
        let dns_names = server.dns_names.iter().filter(|name| **name != node.name.dns_name()).cloned();
        let actual: BTreeSet<String> = dns_names.chain(server.ips.iter().map(IpAddr::to_string)).collect();
        let canonical =
            |host: &String| host.parse::<IpAddr>().map_or_else(|_| host.clone(), |ip| ip.to_string());
        let expected: BTreeSet<String> = node.hosts.iter().map(canonical).collect();
        Some(Leaf {
            issuer: self.issuer.clone(),
            has_current_names: peer.node() == Some(node.name) && actual == expected,
            issued_at: unix_seconds(peer.not_before),
            expires_at: unix_seconds(peer.not_after.min(server.not_after)),
        })
    }
}

/// Reads the keys `NAME.crt` and `NAME.key`.
pub fn key_pair(secret: &Secret, name: &str) -> Option<IssuedCertificate> {
    Some(IssuedCertificate {
        certificate: secrets::text(secret, &format!("{name}.crt"))?.to_owned(),
        key: secrets::text(secret, &format!("{name}.key"))?.to_owned(),
    })
}

pub fn parse(certificate: &str) -> Option<CertificateNames> {
    CertificateNames::from_pem(Path::new(""), certificate.as_bytes()).ok()
}

pub fn unix_seconds(time: SystemTime) -> i64 {
    time.duration_since(UNIX_EPOCH).map_or(0, |elapsed| i64::try_from(elapsed.as_secs()).unwrap_or(i64::MAX))
}
