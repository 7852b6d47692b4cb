//! Computes a region's next CA list and node certificates from the current ones. It generates keys, but has no I/O.

use std::time::Duration;

use meridian_tls::{CertificateAuthority, TlsError, ValidityPeriod};

use super::authorities::{
    CA_LIFETIME_SECONDS, LeafCertificate, SECONDS_PER_DAY, TrustedAuthorities, TrustedAuthority,
};
use super::node_secret::{NodeCertificateNames, NodeCertificates, parse_certificate_names, unix_seconds};
use crate::region::crd::RegionSpec;

const TRUST_DOMAIN: &str = "meridian.internal";

pub struct NodeCertificateState {
    pub names: NodeCertificateNames,
    /// The contents of the node's TLS Secret.
    pub installed_certificates: Option<NodeCertificates>,
    /// The latest certificate from cert-manager.
    pub cert_manager_certificates: Option<NodeCertificates>,
}

impl NodeCertificateState {
    pub fn leaf_certificate(&self) -> Option<LeafCertificate> {
        self.installed_certificates.as_ref()?.leaf_certificate(&self.names)
    }
}

/// Updates `authorities`, and the certificates to install in `nodes`. `joined` is the CA list in the Secret through
/// which this region joined the cluster.
pub fn update_certificates(
    spec: &RegionSpec,
    authorities: &mut TrustedAuthorities,
    joined: Option<&TrustedAuthorities>,
    nodes: &mut [NodeCertificateState],
    now: i64,
) -> Result<(), TlsError> {
    let options = &spec.certificates;
    let (overlap, lifetime) =
        (i64::from(options.ca_overlap_seconds), i64::from(options.lifetime_days) * SECONDS_PER_DAY);
    if let Some(joined) = joined {
        authorities.add_newer_from(joined);
    }
    let retirement_delay = if options.issuer_ref.is_some() {
        for node in nodes.iter_mut() {
            install_issued_certificates(authorities, node, overlap, now);
        }
        // Trust the old CA for at least a certificate's lifetime, because other regions keep their certificates from it
        // until cert-manager renews them.
        overlap.max(lifetime)
    } else {
        // Only one region may create CAs, because no region learns of a CA from the regions that joined through it.
        if joined.is_none()
            && let Some(signs_from) = authorities.new_ca_signing_time_if_due(
                options.ca_generation,
                spec.join.is_none(),
                overlap,
                now,
            )
        {
            authorities.authorities.push(generate_ca(signs_from, now)?);
        }
        if let Some(signer) = authorities.signing_authority(now) {
            for node in nodes.iter_mut() {
                if node.leaf_certificate().is_none_or(|leaf| leaf.needs_renewal(signer, now)) {
                    node.installed_certificates =
                        Some(NodeCertificates::issue(signer, &node.names, duration_from_seconds(lifetime))?);
                }
            }
        }
        overlap
    };
    authorities.ca_generation = options.ca_generation;
    let leaves: Vec<LeafCertificate> =
        nodes.iter().filter_map(NodeCertificateState::leaf_certificate).collect();
    authorities.retire_superseded(&leaves, retirement_delay, now);
    Ok(())
}

fn install_issued_certificates(
    authorities: &mut TrustedAuthorities,
    node: &mut NodeCertificateState,
    overlap: i64,
    now: i64,
) {
    let Some(issued) = &node.cert_manager_certificates else { return };
    let has_current_names = issued.leaf_certificate(&node.names).is_some_and(|leaf| leaf.has_expected_names);
    let Some(ca) = parse_certificate_names(&issued.issuer_certificate).filter(|_| has_current_names) else {
        return;
    };
    let authority = authorities.find(&issued.issuer_certificate).cloned().unwrap_or_else(|| {
        let authority = TrustedAuthority {
            certificate: issued.issuer_certificate.clone(),
            private_key: None,
            added_at: now,
            signing_starts_at: authorities.earliest_signing_time(overlap, now),
            expires_at: unix_seconds(ca.not_after),
            retires_at: None,
        };
        authorities.authorities.push(authority.clone());
        authority
    });
    if !node.leaf_certificate().is_some_and(|leaf| leaf.should_defer_switch_to_ca(&authority, now)) {
        node.installed_certificates = node.cert_manager_certificates.clone();
    }
}

fn generate_ca(signing_starts_at: i64, now: i64) -> Result<TrustedAuthority, TlsError> {
    let ca = CertificateAuthority::new(
        TRUST_DOMAIN,
        ValidityPeriod::from_now_for(duration_from_seconds(CA_LIFETIME_SECONDS)),
    )?;
    let pem = ca.certificate_and_key();
    Ok(TrustedAuthority {
        certificate: pem.certificate_pem,
        private_key: Some(pem.key_pem),
        added_at: now,
        signing_starts_at,
        expires_at: unix_seconds(ca.validity().not_after),
        retires_at: None,
    })
}

fn duration_from_seconds(seconds: i64) -> Duration {
    Duration::from_secs(seconds.unsigned_abs())
}
