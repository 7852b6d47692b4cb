//! Describes the state of a region's certificates, for its `CertificatesReady` condition and its metrics.

use k8s_openapi::jiff::Timestamp;

use super::authorities::{SECONDS_PER_DAY, TrustedAuthorities};
use super::plan::NodeCertificateState;
use crate::region::crd::RegionSpec;

/// The `CertificatesReady` condition turns false when the newest CA has less than this time left.
const CA_EXPIRY_WARNING_SECONDS: i64 = 30 * SECONDS_PER_DAY;

pub struct CertificateReport {
    pub authorities: TrustedAuthorities,
    /// The trusted CAs, in PEM format. It is empty until cert-manager has issued the first certificate.
    pub trust_bundle: String,
    /// Earliest expiry of a node's certificate, in seconds since the Unix epoch.
    pub expires_at: Option<i64>,
    pub is_ready: bool,
    pub reason: &'static str,
    pub message: String,
}

impl CertificateReport {
    pub(super) fn new(
        spec: &RegionSpec,
        authorities: TrustedAuthorities,
        joined: Option<&TrustedAuthorities>,
        nodes: &[NodeCertificateState],
        now: i64,
    ) -> Self {
        let expires_at =
            nodes.iter().filter_map(NodeCertificateState::leaf_certificate).map(|leaf| leaf.expires_at).min();
        let problem = find_certificate_problem(spec, &authorities, joined, nodes, now);
        let is_ready = problem.is_none();
        let (reason, message) =
            problem.unwrap_or_else(|| describe_certificate_status(&authorities, expires_at, now));
        Self { trust_bundle: authorities.trust_bundle(), authorities, expires_at, is_ready, reason, message }
    }
}

fn find_certificate_problem(
    spec: &RegionSpec,
    authorities: &TrustedAuthorities,
    joined: Option<&TrustedAuthorities>,
    nodes: &[NodeCertificateState],
    now: i64,
) -> Option<(&'static str, String)> {
    let issuer = spec.certificates.issuer_ref.as_ref().map(|issuer| &issuer.name);
    if issuer.is_none() && authorities.signing_authority(now).is_none() {
        let message = "the join Secret has no valid CA key: copy it again, or set spec.certificates.issuerRef if the \
                       cluster uses cert-manager";
        return Some(("NoSigningKey", message.to_owned()));
    }
    for node in nodes {
        let Some(issuer) = issuer else { break };
        let id = node.names.node_name.node;
        let leaf = node.leaf_certificate().filter(|leaf| leaf.has_expected_names);
        // cert-manager renews a certificate when a third of its lifetime is left.
        let is_current =
            leaf.is_some_and(|leaf| leaf.expires_at - now > (leaf.expires_at - leaf.issued_at) / 7);
        if !is_current {
            let message = format!(
                "waiting for issuer {issuer} to issue a certificate for node {id}, with its CA in ca.crt: see \
                 `kubectl describe certificates`"
            );
            return Some(("WaitingForIssuer", message));
        }
        if let (Some(joined), Some(issued)) = (joined, &node.cert_manager_certificates)
            && joined.find(&issued.issuer_certificate).is_none()
        {
            let message = format!(
                "the other regions do not trust the CA of issuer {issuer}: use the same CA in all regions, and \
                 update the join Secret"
            );
            return Some(("UntrustedIssuer", message));
        }
    }
    let ca_expiry = authorities.authorities.last()?.expires_at;
    (ca_expiry - now < CA_EXPIRY_WARNING_SECONDS).then(|| {
        let message = format!(
            "the CA expires at {}: raise spec.certificates.caGeneration or renew the issuer's CA, and update copies \
             of the join Secret",
            format_time(ca_expiry)
        );
        ("CaExpiring", message)
    })
}

fn describe_certificate_status(
    authorities: &TrustedAuthorities,
    expires_at: Option<i64>,
    now: i64,
) -> (&'static str, String) {
    if let Some(next) = authorities.authorities.iter().find(|authority| authority.signing_starts_at > now) {
        let message = format!(
            "a new CA signs from {}: before then, give clients the new ca.crt and update copies of the join Secret",
            format_time(next.signing_starts_at)
        );
        return ("RotatingCa", message);
    }
    if let Some(time) = authorities.authorities.iter().find_map(|authority| authority.retires_at) {
        return ("RotatingCa", format!("the previous CA is trusted until {}", format_time(time)));
    }
    match expires_at {
        Some(time) => ("Issued", format!("the node certificates are valid until {}", format_time(time))),
        None => ("Issued", "the region has no nodes yet".to_owned()),
    }
}

fn format_time(unix_seconds: i64) -> String {
    Timestamp::from_second(unix_seconds).map_or_else(|_| unix_seconds.to_string(), |time| time.to_string())
}
