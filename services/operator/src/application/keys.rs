//! Decides when the operator creates and revokes a service account's API keys. Does no I/O.
//!
//! The operator can be killed between creating a key and storing it, so it must recognise its keys without a record.
//! Keys have no labels, so it marks its keys with a distinctive expiry time in the distant future, and leaves other
//! keys alone. An earlier expiry would stop applications if the operator were down for too long.

use std::time::Duration;

use meridian_sdk::v1::ApiKey;

/// 2200-01-01, in milliseconds since the Unix epoch.
const OPERATOR_KEY_EXPIRY_BASE_MS: u64 = 7_258_118_400_000;
/// How long a replaced key stays valid if the account has no rotation period.
const DEFAULT_KEY_OVERLAP: Duration = Duration::from_secs(24 * 60 * 60);

/// Returns the distinctive expiry time by which the operator recognises the API keys that it created. The time differs
/// between Kubernetes clusters, so that several operators can each have their own keys for one service account.
pub fn operator_key_expiry_ms(kubernetes_cluster_id: &str) -> u64 {
    OPERATOR_KEY_EXPIRY_BASE_MS + u64::from(crc32c::crc32c(kubernetes_cluster_id.as_bytes()))
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeyRotationPlan {
    /// IDs of the keys to revoke first.
    pub key_ids_to_revoke: Vec<String>,
    /// Whether to create a key and store it in the Secret.
    pub should_create_key: bool,
    /// Time until the next rotation or revocation.
    pub time_until_next_key_change: Option<Duration>,
}

/// Plans the next step for the `keys` of one account. `stored_id` is the ID of the key in the Secret.
pub fn plan_key_rotation(
    keys: &[ApiKey],
    stored_id: Option<&str>,
    marker: u64,
    period: Option<Duration>,
    now_ms: u64,
) -> KeyRotationPlan {
    let Some(current) = keys.iter().find(|key| Some(key.id.as_str()) == stored_id) else {
        // Revoke nothing yet. Running pods may still use an older key, so older keys stay valid for an overlap period
        // after the new key is created.
        return KeyRotationPlan { should_create_key: true, ..KeyRotationPlan::default() };
    };
    let age = Duration::from_millis(now_ms.saturating_sub(current.created_at_ms));
    let overlap = period.map_or(DEFAULT_KEY_OVERLAP, |period| period / 2);
    // Revoke older keys once the overlap period has passed. Revoke keys newer than the stored one at once, because they
    // never reached the Secret.
    let (revoke, overlapping): (Vec<&ApiKey>, Vec<&ApiKey>) = keys
        .iter()
        .filter(|key| key.expires_at_ms == marker && key.id != current.id)
        .partition(|key| key.created_at_ms > current.created_at_ms || age >= overlap);
    let next_change = if overlapping.is_empty() { period } else { Some(overlap) };
    KeyRotationPlan {
        key_ids_to_revoke: revoke.into_iter().map(|key| key.id.clone()).collect(),
        should_create_key: period.is_some_and(|period| age >= period),
        time_until_next_key_change: next_change.map(|time| time.saturating_sub(age)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MARKER: u64 = 7;
    const PERIOD: Option<Duration> = Some(Duration::from_millis(100));

    fn key(id: &str, created_at_ms: u64, expires_at_ms: u64) -> ApiKey {
        ApiKey { id: id.to_owned(), created_at_ms, expires_at_ms, ..ApiKey::default() }
    }

    fn expected(revoke: &[&str], should_create_key: bool, next_ms: Option<u64>) -> KeyRotationPlan {
        let revoke = revoke.iter().map(|id| (*id).to_owned()).collect();
        KeyRotationPlan {
            key_ids_to_revoke: revoke,
            should_create_key,
            time_until_next_key_change: next_ms.map(Duration::from_millis),
        }
    }

    #[test]
    fn replaced_key_stays_valid_for_half_a_period() {
        let mut keys = vec![key("a", 0, MARKER)];
        assert_eq!(plan_key_rotation(&keys, Some("a"), MARKER, PERIOD, 30), expected(&[], false, Some(70)));
        assert!(plan_key_rotation(&keys, Some("a"), MARKER, PERIOD, 100).should_create_key);
        keys.push(key("b", 100, MARKER));
        assert_eq!(plan_key_rotation(&keys, Some("b"), MARKER, PERIOD, 110), expected(&[], false, Some(40)));
        assert_eq!(
            plan_key_rotation(&keys, Some("b"), MARKER, PERIOD, 150),
            expected(&["a"], false, Some(50))
        );
    }

    #[test]
    fn key_that_never_reached_the_secret_is_revoked() {
        let keys = [key("a", 0, MARKER), key("lost", 100, MARKER)];
        assert_eq!(
            plan_key_rotation(&keys, Some("a"), MARKER, PERIOD, 101),
            expected(&["lost"], true, Some(0))
        );
    }

    #[test]
    fn revoked_key_or_deleted_secret_is_replaced_without_revoking_others() {
        for stored_id in [None, Some("revoked")] {
            assert_eq!(
                plan_key_rotation(&[key("a", 0, MARKER)], stored_id, MARKER, None, 1),
                expected(&[], true, None)
            );
        }
    }

    #[test]
    fn keys_of_people_and_other_operators_are_left_alone() {
        let keys = [
            key("manual", 0, 0),
            key("a", 1, operator_key_expiry_ms("eu")),
            key("other", 2, operator_key_expiry_ms("us")),
        ];
        assert_eq!(
            plan_key_rotation(&keys, Some("a"), operator_key_expiry_ms("eu"), None, u64::MAX),
            expected(&[], false, None)
        );
    }
}
