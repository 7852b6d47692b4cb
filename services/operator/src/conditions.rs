//! Status conditions, following the Kubernetes API conventions.

pub use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;

/// The condition that every resource has, for `kubectl wait --for=condition=Ready`.
pub const READY_CONDITION: &str = "Ready";

/// Creates a condition for [`set`]. `reason` is in UpperCamelCase, and `generation` is the resource's.
pub fn new(
    type_: &str,
    is_true: bool,
    reason: &str,
    message: &str,
    generation: Option<i64>,
    now: Timestamp,
) -> Condition {
    Condition {
        type_: type_.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: reason.to_owned(),
        message: message.to_owned(),
        observed_generation: generation,
        // The API server stores whole seconds.
        last_transition_time: Time(Timestamp::from_second(now.as_second()).unwrap_or(now)),
    }
}

/// Adds or replaces the condition of the same type, and returns whether anything changed. The transition time changes only with
/// the condition's status.
pub fn set(conditions: &mut Vec<Condition>, mut condition: Condition) -> bool {
    let Some(existing) = conditions.iter_mut().find(|existing| existing.type_ == condition.type_) else {
        conditions.push(condition);
        return true;
    };
    if existing.status == condition.status {
        condition.last_transition_time = existing.last_transition_time.clone();
    }
    let has_changed = *existing != condition;
    *existing = condition;
    has_changed
}

pub fn find<'a>(conditions: &'a [Condition], type_: &str) -> Option<&'a Condition> {
    conditions.iter().find(|condition| condition.type_ == type_)
}

pub fn is_true(conditions: &[Condition], type_: &str) -> bool {
    find(conditions, type_).is_some_and(|condition| condition.status == "True")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ready(is_true: bool, reason: &str, second: i64) -> Condition {
        new(READY_CONDITION, is_true, reason, "", Some(1), Timestamp::from_second(second).unwrap())
    }

    #[test]
    fn transition_time_changes_only_with_the_status() {
        let mut conditions = Vec::new();
        assert!(set(&mut conditions, ready(false, "Waiting", 1)));
        assert!(!set(&mut conditions, ready(false, "Waiting", 2)));
        assert!(set(&mut conditions, ready(false, "Rejected", 3)));
        assert_eq!(conditions, [ready(false, "Rejected", 1)]);
        assert!(!is_true(&conditions, READY_CONDITION));

        assert!(set(&mut conditions, ready(true, "Reconciled", 4)));
        assert_eq!(conditions, [ready(true, "Reconciled", 4)]);
        assert!(is_true(&conditions, READY_CONDITION));
    }
}
