//! Computes a region's next CA list and node certificates from the current ones. It generates keys, but has no I/O.

use std::time::Duration;

use meridian_tls::{CertificateAuthority, TlsError, Validity};

use super::authorities::{Authorities, Authority, CA_LIFETIME, DAY, Leaf};
use super::node_secret::{NodeCertificates, NodeIdentity, parse, unix_seconds};
use crate::region::crd::RegionSpec;

const TRUST_DOMAIN: &str = "meridian.internal";

pub struct NodeSlot {
    pub identity: NodeIdentity,
    /// The contents of the node's TLS Secret.
    pub installed: Option<NodeCertificates>,
    /// The latest certificate from cert-manager.
    pub issued: Option<NodeCertificates>,
}

impl NodeSlot {
    pub fn leaf(&self) -> Option<Leaf> {
        self.installed.as_ref()?.leaf(&self.identity)
    }
}

/// Updates `authorities`, and the certificates to install in `nodes`. `joined` is the list in the region's join Secret.
pub fn advance(
    spec: &RegionSpec,
    authorities: &mut Authorities,
    joined: Option<&Authorities>,
    nodes: &mut [NodeSlot],
    now: i64,
) -> Result<(), TlsError> {
    let options = &spec.certificates;
    let (overlap, lifetime) = (i64::from(options.ca_overlap_seconds), i64::from(options.lifetime_days) * DAY);
    if let Some(joined) = joined {
        authorities.follow(joined);
    }
    let retirement_delay = if options.issuer_ref.is_some() {
        for node in nodes.iter_mut() {
            install_issued(authorities, node, overlap, now);
        }
        // Other regions keep their certificates from the old CA until cert-manager renews them.
        overlap.max(lifetime)
    } else {
        // Only one region may create CAs, because no region learns of a CA from the regions that joined through it.
        if joined.is_none()
            && let Some(signs_from) =
                authorities.next_rotation(options.ca_generation, spec.join.is_none(), overlap, now)
        {
            authorities.list.push(new_authority(signs_from, now)?);
        }
        if let Some(signer) = authorities.signer(now) {
            for node in nodes.iter_mut() {
                if node.leaf().is_none_or(|leaf| leaf.needs_renewal(signer, now)) {
                    node.installed =
                        Some(NodeCertificates::issue(signer, &node.identity, duration(lifetime))?);
                }
            }
        }
        overlap
    };
    authorities.generation = options.ca_generation;
    let leaves: Vec<Leaf> = nodes.iter().filter_map(NodeSlot::leaf).collect();
    authorities.retire(&leaves, retirement_delay, now);
    Ok(())
}

fn install_issued(authorities: &mut Authorities, node: &mut NodeSlot, overlap: i64, now: i64) {
    let Some(issued) = &node.issued else { return };
    let has_current_names = issued.leaf(&node.identity).is_some_and(|leaf| leaf.has_current_names);
    let Some(ca) = parse(&issued.issuer).filter(|_| has_current_names) else { return };
    let authority = authorities.find(&issued.issuer).cloned().unwrap_or_else(|| {
        let authority = Authority {
            certificate: issued.issuer.clone(),
            key: None,
            added_at: now,
            signs_from: authorities.earliest_signing_time(overlap, now),
            expires_at: unix_seconds(ca.not_after),
            retires_at: None,
        };
        authorities.list.push(authority.clone());
        authority
    });
    if !node.leaf().is_some_and(|leaf| leaf.should_wait_for(&authority, now)) {
        node.installed = node.issued.clone();
    }
}

fn new_authority(signs_from: i64, now: i64) -> Result<Authority, TlsError> {
    let ca = CertificateAuthority::new(TRUST_DOMAIN, Validity::from_now_for(duration(CA_LIFETIME)))?;
    let pem = ca.certificate_and_key();
    Ok(Authority {
        certificate: pem.certificate,
        key: Some(pem.key),
        added_at: now,
        signs_from,
        expires_at: unix_seconds(ca.validity().not_after),
        retires_at: None,
    })
}

fn duration(seconds: i64) -> Duration {
    Duration::from_secs(seconds.unsigned_abs())
}
