//! The rules for rotating a region's TLS certificates: which CAs are trusted, which CA signs, and when a certificate is
//! renewed. Does no I/O and reads no clock.
//!
//! A new CA is trusted for an overlap period before it signs. The old CA is trusted for another period after its last
//! certificate was replaced. The CA list records when each CA starts to sign, so a region in another Kubernetes cluster
//! needs to copy the list only once per rotation.
//!
//! All times are in seconds since the Unix epoch.

use serde::{Deserialize, Serialize};

pub const SECONDS_PER_DAY: i64 = 24 * 3600;
pub const CA_LIFETIME_SECONDS: i64 = 3650 * SECONDS_PER_DAY;
/// A CA stops signing when it has this much validity left. Unless it is rotated earlier, a successor is created when
/// twice as much is left.
const MIN_SIGNING_CA_VALIDITY_SECONDS: i64 = 365 * SECONDS_PER_DAY;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrustedAuthority {
    /// The CA's certificate, in PEM format.
    pub certificate: String,
    /// `None` for the CA of a cert-manager issuer.
    #[serde(rename = "key")]
    pub private_key: Option<String>,
    pub added_at: i64,
    #[serde(rename = "signsFrom")]
    pub signing_starts_at: i64,
    pub expires_at: i64,
    /// When the region stops trusting this CA. It is set once no node has a certificate from the CA.
    pub retires_at: Option<i64>,
}

/// The CAs that a region trusts, oldest first.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TrustedAuthorities {
    /// UUID of the cluster.
    #[serde(rename = "cluster")]
    pub cluster_uuid: String,
    /// The last value of `spec.certificates.caGeneration` that was acted on.
    #[serde(rename = "generation")]
    pub ca_generation: u32,
    #[serde(rename = "list")]
    pub authorities: Vec<TrustedAuthority>,
}

/// The certificate that a node has.
#[derive(Clone)]
pub struct LeafCertificate {
    /// Certificate of the CA that signed this certificate.
    pub issuer_certificate: String,
    /// Whether the certificate has the node's identity and exactly the node's host names.
    pub has_expected_names: bool,
    pub issued_at: i64,
    pub expires_at: i64,
}

impl TrustedAuthorities {
    /// The key under which the CA list is stored in the CA Secret and in the join Secret.
    pub const SECRET_ENTRY: &'static str = "authorities.json";

    pub fn trust_bundle(&self) -> String {
        self.authorities.iter().map(|authority| format!("{}\n", authority.certificate.trim_end())).collect()
    }

    pub fn find(&self, certificate: &str) -> Option<&TrustedAuthority> {
        self.authorities.iter().find(|authority| authority.certificate == certificate)
    }

    /// Adds the CAs from another region's list that are at least as new as this list's newest CA. An outdated list
    /// therefore adds nothing.
    pub fn add_newer_from(&mut self, other: &Self) {
        let newest = self.authorities.last().map_or(i64::MIN, |authority| authority.added_at);
        for authority in &other.authorities {
            if authority.added_at >= newest && self.find(&authority.certificate).is_none() {
                self.authorities.push(TrustedAuthority { retires_at: None, ..authority.clone() });
            }
        }
    }

    /// Returns when a CA that is added now may start to sign. That is immediately if no existing CA is valid.
    pub fn earliest_signing_time(&self, overlap: i64, now: i64) -> i64 {
        let valid_until = self.authorities.iter().map(|authority| authority.expires_at).max().unwrap_or(now);
        now + overlap.min((valid_until - now) / 2).max(0)
    }

    /// If the operator should create a CA now, returns the time from which that CA signs.
    pub fn new_ca_signing_time_if_due(
        &self,
        generation: u32,
        is_automatic: bool,
        overlap: i64,
        now: i64,
    ) -> Option<i64> {
        let earliest = self.earliest_signing_time(overlap, now);
        let Some(newest) = self.authorities.last() else { return Some(earliest) };
        if generation > self.ca_generation || (is_automatic && newest.private_key.is_none()) {
            return Some(earliest);
        }
        (is_automatic && newest.expires_at - now <= 2 * MIN_SIGNING_CA_VALIDITY_SECONDS)
            .then(|| earliest.max(newest.expires_at - MIN_SIGNING_CA_VALIDITY_SECONDS))
    }

    /// Returns the CA with which the operator signs: the newest usable one whose signing period has started, or else
    /// the newest usable one.
    pub fn signing_authority(&self, now: i64) -> Option<&TrustedAuthority> {
        let usable = self
            .authorities
            .iter()
            .filter(|authority| authority.private_key.is_some() && authority.expires_at > now);
        let mut newest_first = usable.rev();
        newest_first
            .clone()
            .find(|authority| authority.signing_starts_at <= now)
            .or_else(|| newest_first.next())
    }

    /// Removes each superseded CA once it has expired, or once it has been the issuer of no certificate in `leaves` for
    /// `delay`.
    pub fn retire_superseded(&mut self, leaves: &[LeafCertificate], delay: i64, now: i64) {
        let Some(current) = self.authorities.iter().rposition(|authority| authority.signing_starts_at <= now)
        else {
            return;
        };
        let mut superseded: Vec<TrustedAuthority> = self.authorities.drain(..current).collect();
        for authority in &mut superseded {
            let is_in_use = leaves.iter().any(|leaf| leaf.issuer_certificate == authority.certificate);
            authority.retires_at = (!is_in_use).then(|| authority.retires_at.unwrap_or(now + delay));
        }
        superseded.retain(|authority| {
            authority.expires_at > now && authority.retires_at.is_none_or(|time| time > now)
        });
        superseded.append(&mut self.authorities);
        self.authorities = superseded;
    }
}

impl LeafCertificate {
    /// Whether the operator should replace this certificate with one from `signer`.
    pub fn needs_renewal(&self, signer: &TrustedAuthority, now: i64) -> bool {
        let renews_at = self.expires_at - (self.expires_at - self.issued_at) / 3;
        // A certificate cannot outlive its CA.
        let can_be_extended = self.expires_at < signer.expires_at;
        !self.has_expected_names
            || (self.issuer_certificate != signer.certificate && signer.signing_starts_at <= now)
            || (now >= renews_at && can_be_extended)
    }

    /// Whether this certificate should stay in use although cert-manager has issued one from `issuer`, because other
    /// nodes and clients may not trust that CA yet.
    pub fn should_defer_switch_to_ca(&self, issuer: &TrustedAuthority, now: i64) -> bool {
        let last_moment = self.expires_at - (self.expires_at - self.issued_at) / 6;
        self.has_expected_names && now < issuer.signing_starts_at.min(last_moment)
    }
}
