//! Checks for authentication defaults that can give unintended access. These are only warnings, so an upgrade does not
//! change the exit code.

use meridian_node::config::NodeConfig;
use meridian_types::counted;

use super::super::facts::ClusterDiagnostics;
use super::super::finding::{Check, Finding, Verdict};
use super::tiering::gauge_values;

/// A setting whose default is unsafe in some deployments. Any explicit value ends the warning.
struct RiskyDefault {
    applies: fn(&NodeConfig) -> bool,
    risk: &'static str,
    advice: &'static str,
    manual_link: &'static str,
}

const RISKY_DEFAULTS: &[RiskyDefault] = &[
    RiskyDefault {
        applies: |settings| {
            settings.listen.admin.ip().is_loopback() && settings.auth.required_for_local_metrics.is_none()
        },
        risk: "/metrics and /raft need no API key, so a reverse proxy on the same machine can expose them",
        advice: "Set auth.required_for_local_metrics = true and give scrapers a key, or set it to false if no proxy \
             forwards these paths",
        manual_link: "docs/operate/console.md#run-behind-a-reverse-proxy",
    },
    RiskyDefault {
        applies: |settings| {
            settings.tls.client_ca.is_some() && settings.auth.reject_older_certificates.is_none()
        },
        risk: "a deleted service account's certificates work again if its name is reused",
        advice: "Reissue the certificates that are older than their accounts, and set auth.reject_older_certificates = \
             true. Set it to false if you always revoke a deleted account's certificates",
        manual_link: "docs/operate/security.md#name-scope-and-ownership",
    },
];

pub fn check_defaults(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let findings = RISKY_DEFAULTS.iter().filter_map(|default| {
        let is_affected = |settings: &NodeConfig| settings.auth.required && (default.applies)(settings);
        let nodes = facts.nodes.iter().filter(|node| node.settings().is_some_and(is_affected));
        let nodes: Vec<u32> = nodes.map(|node| node.topology_entry.id).collect();
        (!nodes.is_empty()).then(|| {
            let message = format!("{} (nodes: {})", default.risk, facts.node_names.format_node_list(&nodes));
            Finding::new(Check::Access, Verdict::Warning, message)
                .with_advice(default.advice, default.manual_link)
        })
    });
    findings.collect()
}

pub fn check_revocation_lists(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let mut findings = Vec::new();
    for node in &facts.nodes {
        let Some(report) = node.report() else { continue };
        let series = gauge_values(&report.response.metrics, "meridian_tls_cas_without_crl");
        for (label, count) in series.filter(|(_, count)| *count > 0) {
            let listener = label.split('"').nth(1).unwrap_or_default();
            let message =
                format!("tls.{listener}_crl has no revocation list for {}", counted(count, "trusted CA"));
            let finding = Finding::new(Check::Certificates, Verdict::Warning, message)
                .at_node(&node.topology_entry.region, node.topology_entry.id);
            findings.push(finding.with_advice(
                "Add each CA's list to the file. Unless tls.require_crls is true, the revoked certificates of a CA \
                 without a list are accepted",
                "docs/operate/tls.md#revoke-a-certificate",
            ));
        }
    }
    findings
}

pub fn check_owner_keys(facts: &ClusterDiagnostics) -> Vec<Finding> {
    let permanent_keys = || facts.owner_keys.iter().filter(|key| key.expires_at_ms == 0);
    let count = permanent_keys().count();
    // One key is needed, and its use by this command may not be recorded yet.
    if count < 2 || permanent_keys().all(|key| key.last_used_ms > 0) {
        return Vec::new();
    }
    let message = format!(
        "user:owner has {count} API keys that never expire, and not all have been used; each founding node keeps one \
         in its file owner.key"
    );
    vec![Finding::new(Check::Access, Verdict::Warning, message).with_advice(
        "Find the unused keys with `meridian api-key list`, and revoke them with `meridian api-key revoke ID`",
        "docs/operate/security.md#set-up-a-secure-cluster",
    )]
}
