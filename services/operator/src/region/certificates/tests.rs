//! Runs renewals and CA rotations with real certificates.

use std::time::{Duration, SystemTime};

use meridian_tls::NodeName;
use meridian_types::NodeId;
use serde_json::{Value, json};

use super::authorities::{SECONDS_PER_DAY, TrustedAuthorities};
use super::node_secret::{NodeCertificateNames, NodeCertificates, unix_seconds};
use super::plan::{NodeCertificateState, update_certificates};
use super::report::CertificateReport;
use crate::region::crd::RegionSpec;

const OVERLAP: i64 = 600;

/// A region with one node. New certificates are dated by the real clock; only the decisions see a later time.
struct Region {
    spec: RegionSpec,
    authorities: TrustedAuthorities,
    nodes: [NodeCertificateState; 1],
}

fn start() -> i64 {
    unix_seconds(SystemTime::now())
}

impl Region {
    fn new(mut certificates: Value, join: Value) -> Self {
        certificates["caOverlapSeconds"] = json!(OVERLAP);
        let spec =
            json!({"image": "a", "storage": {"size": "1Gi"}, "certificates": certificates, "join": join});
        let node_name = NodeName { cluster: Default::default(), node: NodeId(1) };
        let names = NodeCertificateNames { node_name, hosts: vec!["eu".to_owned(), "10.0.0.1".to_owned()] };
        Self {
            spec: serde_json::from_value(spec).unwrap(),
            authorities: TrustedAuthorities::default(),
            nodes: [NodeCertificateState {
                names,
                installed_certificates: None,
                cert_manager_certificates: None,
            }],
        }
    }

    fn founded(now: i64) -> Self {
        let mut region = Self::new(json!({}), Value::Null);
        assert_eq!(region.step(None, now), "Issued");
        region
    }

    /// Returns the reason of the condition.
    fn step(&mut self, joined: Option<&TrustedAuthorities>, now: i64) -> &'static str {
        update_certificates(&self.spec, &mut self.authorities, joined, &mut self.nodes, now).unwrap();
        CertificateReport::new(&self.spec, self.authorities.clone(), joined, &self.nodes, now).reason
    }

    fn installed(&self) -> NodeCertificates {
        self.nodes[0].installed_certificates.clone().unwrap()
    }

    fn trusts(&self, other: &Self) -> bool {
        self.authorities.trust_bundle().contains(other.installed().issuer_certificate.trim())
    }
}

#[test]
fn certificate_is_renewed_with_a_third_of_its_lifetime_left_or_after_expiry() {
    let now = start();
    for (days, is_renewed) in [(0, false), (59, false), (61, true), (400, true)] {
        let mut region = Region::founded(now);
        let before = region.installed();
        region.step(None, now + days * SECONDS_PER_DAY);
        assert_eq!(
            region.installed().peer_certificate.certificate_pem != before.peer_certificate.certificate_pem,
            is_renewed,
            "day {days}"
        );
        assert_eq!(region.installed().issuer_certificate, before.issuer_certificate);
    }
}

#[test]
fn certificate_is_replaced_if_it_is_damaged_or_its_names_change() {
    let now = start();
    let changes: [fn(&mut NodeCertificateState); 3] = [
        |node| node.names.hosts.push("0:0::1".to_owned()),
        |node| node.names.node_name.cluster = "5f0c3a52-7c1e-4b0a-9d55-0e6f1b2c3d4e".parse().unwrap(),
        |node| node.installed_certificates.as_mut().unwrap().server_certificate.certificate_pem.truncate(100),
    ];
    for change in changes {
        let mut region = Region::founded(now);
        change(&mut region.nodes[0]);
        assert!(!region.nodes[0].leaf_certificate().is_some_and(|leaf| leaf.has_expected_names));
        region.step(None, now);
        assert!(region.nodes[0].leaf_certificate().unwrap().has_expected_names);
    }
}

#[test]
fn regions_trust_each_other_throughout_a_rotation_with_one_copy_of_the_join_secret() {
    let now = start();
    let mut first = Region::founded(now);
    let mut second = Region::new(json!({}), json!({"secretName": "eu-join"}));
    second.step(Some(&first.authorities), now);
    let old_ca = first.installed().issuer_certificate;

    first.spec.certificates.ca_generation = 1;
    assert_eq!(first.step(None, now + 1), "RotatingCa");
    let copy = first.authorities.clone();
    for elapsed in [2, OVERLAP, OVERLAP + 1, 2 * OVERLAP, 2 * OVERLAP + 1, 3 * OVERLAP] {
        first.step(None, now + elapsed);
        assert!(first.trusts(&second) && second.trusts(&first), "after {elapsed} s");
        second.step(Some(&copy), now + elapsed);
        assert!(first.trusts(&second) && second.trusts(&first), "after {elapsed} s");
        for region in [&first, &second] {
            assert_eq!(
                region.installed().issuer_certificate == old_ca,
                elapsed <= OVERLAP,
                "after {elapsed} s"
            );
            assert_eq!(
                region.authorities.find(&old_ca).is_some(),
                elapsed <= 2 * OVERLAP,
                "after {elapsed} s"
            );
        }
    }
}

#[test]
fn old_ca_stays_trusted_if_the_operator_was_down_during_the_overlap() {
    let now = start();
    let mut region = Region::founded(now);
    let old_ca = region.installed().issuer_certificate;
    region.spec.certificates.ca_generation = 1;
    region.step(None, now);
    region.step(None, now + 10 * OVERLAP);
    assert_ne!(region.installed().issuer_certificate, old_ca);
    assert!(region.authorities.find(&old_ca).is_some());
}

#[test]
fn only_the_first_region_replaces_an_ageing_or_expired_ca() {
    let now = start();
    let authorities = Region::founded(now).authorities;
    let expiry = authorities.authorities[0].expires_at;
    let rotation = |is_automatic: bool, time: i64| {
        authorities.new_ca_signing_time_if_due(0, is_automatic, OVERLAP, time)
    };
    assert_eq!(rotation(true, expiry - 731 * SECONDS_PER_DAY), None);
    assert_eq!(rotation(true, expiry - 729 * SECONDS_PER_DAY), Some(expiry - 365 * SECONDS_PER_DAY));
    assert_eq!(rotation(true, expiry + SECONDS_PER_DAY), Some(expiry + SECONDS_PER_DAY));
    assert_eq!(rotation(false, expiry - SECONDS_PER_DAY), None);

    let mut joined = Region::new(json!({}), json!({"secretName": "eu-join"}));
    assert_eq!(joined.step(Some(&authorities), expiry - SECONDS_PER_DAY), "CaExpiring");
    assert_eq!(joined.step(Some(&authorities), expiry + SECONDS_PER_DAY), "NoSigningKey");
}

#[test]
fn certificate_from_a_new_issuer_is_installed_after_its_ca_is_trusted() {
    let now = start();
    let mut region = Region::new(json!({"issuerRef": {"name": "corp"}}), Value::Null);
    assert_eq!(region.step(None, now), "WaitingForIssuer");
    let issue = |region: &Region| {
        let ca = Region::founded(now).authorities.authorities.remove(0);
        NodeCertificates::issue(&ca, &region.nodes[0].names, Duration::from_secs(86_400)).ok()
    };
    region.nodes[0].cert_manager_certificates = issue(&region);
    assert_eq!(region.step(None, now), "Issued");
    let (old_ca, before_rotation) = (region.installed().issuer_certificate, region.authorities.clone());

    region.nodes[0].cert_manager_certificates = issue(&region);
    assert_eq!(region.step(None, now), "RotatingCa");
    assert_eq!(
        (region.installed().issuer_certificate, region.authorities.authorities.len()),
        (old_ca.clone(), 2)
    );
    region.step(None, now + OVERLAP);
    assert_ne!(region.installed().issuer_certificate, old_ca);
    assert!(region.authorities.find(&old_ca).is_some());
    assert_eq!(region.step(Some(&before_rotation), now + OVERLAP), "UntrustedIssuer");
}
