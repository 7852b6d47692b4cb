//! Checks for refused or expiring certificates, and for externally reachable listeners without encryption or authentication.

use std::time::Duration;

use meridian_node::config::{NodeConfig, PeerMode};
use meridian_sdk::v1::CertificateEnd;
use meridian_terminal::{human, moment};

use super::super::facts::{Facts, NodeFacts};
use super::super::finding::{Check, Finding, Verdict};

/// Remaining certificate lifetime below which the check warns. Matches the alert rule.
const GOOD: Duration = Duration::from_secs(7 * 24 * 3600);
const ENDS: Duration = Duration::from_secs(24 * 3600);

pub fn judge_certificates(facts: &Facts) -> Vec<Finding> {
    let judge = |node: &NodeFacts| {
        let condition = node.condition()?;
        // Use the node's own clock, since the node validates certificates against it.
        let now = condition.answered_at_ms;
        // An expired certificate is refused too, and has its own finding.
        let is_refused = |end: &&CertificateEnd| !end.refusal.is_empty() && end.expires_at_ms > now;
        if let Some(CertificateEnd { listener, refusal, .. }) = condition.certificates.iter().find(is_refused)
        {
            let found = format!("the certificate of the {listener} listener is rejected: {refusal}");
            let finding =
                Finding::new(Check::Certificates, Verdict::Problem, found).at(&node.row.region, node.row.id);
            return Some(finding.advise(
                "Replace the certificate files; the node reloads them automatically",
                "docs/operate/tls.md#rotate-certificates",
            ));
        }
        let first = condition.certificates.iter().min_by_key(|end| end.expires_at_ms)?;
        Some(certificate(node, first, now))
    };
    facts.nodes.iter().filter_map(judge).collect()
}

fn certificate(node: &NodeFacts, end: &CertificateEnd, now: u64) -> Finding {
    let left = Duration::from_millis(end.expires_at_ms.saturating_sub(now));
    let verdict = match left {
        left if left < ENDS => Verdict::Problem,
        left if left < GOOD => Verdict::Warning,
        _ => Verdict::Ok,
    };
    let whose = if end.is_ca { "CA" } else { "certificate" };
    let (listener, at) = (&end.listener, moment::text(end.expires_at_ms));
    let found = if left.is_zero() {
        format!("the {whose} of the {listener} listener expired at {at}")
    } else {
        format!("the {whose} of the {listener} listener expires in {}, at {at}", human::about(left))
    };
    Finding::new(Check::Certificates, verdict, found)
        .at(&node.row.region, node.row.id)
        .measured(left.as_secs_f64(), GOOD.as_secs_f64(), "seconds")
        .advise(
            "Replace the certificate files; the node reloads them automatically",
            "docs/operate/tls.md#rotate-certificates",
        )
}

pub fn judge_listeners(facts: &Facts) -> Vec<Finding> {
    let judge = |node: &NodeFacts| {
        let found = match node.settings() {
            Some(settings) => open(settings),
            None if node.told().is_some() => {
                let found = "cannot check the node's settings: this version of the CLI does not recognise some of them";
                vec![(
                    Verdict::Warning,
                    found.to_owned(),
                    "Use the latest version of the CLI",
                    "docs/operate/upgrading.md#upgrading",
                )]
            }
            None => return Vec::new(),
        };
        let finding = |(verdict, found, advice, manual)| {
            Finding::new(Check::Access, verdict, found)
                .at(&node.row.region, node.row.id)
                .advise(advice, manual)
        };
        let findings: Vec<Finding> = found.into_iter().map(finding).collect();
        if findings.is_empty() {
            let found = "all non-loopback listeners use TLS, and clients must authenticate";
            return vec![Finding::new(Check::Access, Verdict::Ok, found).at(&node.row.region, node.row.id)];
        }
        findings
    };
    facts.nodes.iter().flat_map(judge).collect()
}

/// Returns the verdict, message, advice and manual link for each insecure setting.
fn open(settings: &NodeConfig) -> Vec<(Verdict, String, &'static str, &'static str)> {
    let NodeConfig { listen, tls, auth, raft, .. } = settings;
    let is_reached = |listener: &str| {
        let mut all = listen.all().into_iter();
        all.any(|(name, address)| name == listener && !address.ip().is_loopback())
    };
    let for_clients = ["client", "kafka"].into_iter().find(|listener| is_reached(listener));
    let mut open = Vec::new();
    if let Some(listener) = for_clients.filter(|_| !auth.required) {
        let address = listen.kafka.filter(|_| listener == "kafka").unwrap_or(listen.client);
        open.push((
            Verdict::Problem,
            format!("authentication is disabled: anyone who can reach {address} can read, publish and delete everything"),
            "Enable authentication: set auth.required = true",
            "docs/operate/security.md#enable-authentication-on-a-running-cluster",
        ));
    }
    if for_clients.is_some() && !tls.encrypts("client") {
        let found = match tls.clients() {
            Some(_) => "the client listener also accepts plaintext connections",
            None => "the client listener has no certificate: events and API keys are sent unencrypted",
        };
        open.push((
            Verdict::Warning,
            found.to_owned(),
            "Enable TLS on the listener",
            "docs/operate/tls.md#enable-tls-for-clients",
        ));
    }
    if is_reached("peer") && !tls.encrypts("peer") {
        // A node that is migrating to TLS still accepts plaintext connections.
        let (verdict, found) = match tls.peers() {
            Some(PeerMode::Allow | PeerMode::Prefer) => {
                (Verdict::Warning, "the peer listener also accepts plaintext connections")
            }
            _ => (
                Verdict::Problem,
                "the peer listener has no certificate: anyone who can reach the listener has full access",
            ),
        };
        let advice = "Enable mutual TLS (mTLS) between nodes, or restrict that network to the nodes";
        open.push((
            verdict,
            found.to_owned(),
            advice,
            "docs/operate/tls.md#enable-mtls-on-a-running-cluster",
        ));
    }
    if is_reached("admin") && !tls.encrypts("admin") {
        let found = "the admin listener has no certificate: logins and metrics are sent unencrypted";
        open.push((
            Verdict::Warning,
            found.to_owned(),
            "Enable TLS on the listener",
            "docs/operate/security.md#ports-and-firewall-rules",
        ));
    }
    if raft.test_switch {
        let found = "raft.test_switch is enabled: anyone who can reach the admin listener can stop the node's Raft group";
        open.push((
            Verdict::Problem,
            found.to_owned(),
            "Remove the setting; it is only for tests",
            "docs/operate/security.md#other-security-settings",
        ));
    }
    open
}
