//! A share group's configuration as Kafka has it, and the settings of its queues.

use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_wire::v1;

use super::Refused;
use super::rights::{check_manages, check_permission};
use super::settings::{DELETE, Kind, SET, Told};
use crate::groups::{change_queues, first_queue, settings_of_queues};
use crate::topic::internal::PRESETS;
use crate::{Caller, group_ids};

const RESET: &str = "share.auto.offset.reset";
const LOCK: &str = "share.record.lock.duration.ms";
const TRIES: &str = "share.delivery.count.limit";
const ISOLATION: &str = "share.isolation.level";
/// Where new queues begin.
const EARLIEST: &str = "earliest";
/// How queues read.
const COMMITTED: &str = "read_committed";

/// What a group is configured to. Of several queues the first one says it.
pub(super) async fn told<C: Caller>(caller: &C, id: &str) -> Result<Vec<Told>, Refused> {
    let name = group_ids::name_of(id)?;
    let queue =
        settings_of_queues(caller, name.as_str()).await?.into_iter().next().map(|(_, settings)| settings);
    let all = [
        (RESET, Kind::Text, EARLIEST, None, "A new share group starts at the earliest retained event."),
        (ISOLATION, Kind::Text, COMMITTED, None, "A share group receives only committed events."),
        (
            LOCK,
            Kind::Int,
            "30000",
            queue.as_ref().map(|queue| queue.lease_ms),
            "Lease duration of the group's queues, in milliseconds.",
        ),
        (
            TRIES,
            Kind::Int,
            "5",
            queue.as_ref().map(|queue| queue.max_tries.into()),
            "Maximum number of delivery attempts before an event moves to the dead-letter queue.",
        ),
    ];
    let told = all.into_iter().map(|(name, kind, usual, value, about)| {
        let value = value.map_or_else(|| usual.to_owned(), |value| value.to_string());
        Told { name, kind, is_set: value != usual, value, default: Some(usual.to_owned()), about }
    });
    Ok(told.collect())
}

/// Configures a group, by names, operations and values. `is_whole`: what is not named is no longer set.
pub(super) async fn alter<C: Caller>(
    caller: &C,
    id: &str,
    changes: &[(StrBytes, i8, Option<StrBytes>)],
    is_whole: bool,
    is_trial: bool,
) -> Result<(), Refused> {
    let invalid = |why| Refused::new(ResponseError::InvalidConfig, why);
    let mut wanted =
        if is_whole { Wanted { lease_ms: Some(0), max_tries: Some(0) } } else { Wanted::default() };
    for (key, operation, value) in changes {
        wanted.take(key, *operation, value.as_deref()).map_err(invalid)?;
    }
    if wanted == Wanted::default() {
        return Ok(());
    }
    let name = group_ids::name_of(id)?;
    let mut queues = settings_of_queues(caller, name.as_str()).await?;
    let needs_queue = queues.is_empty()
        && [wanted.lease_ms, wanted.max_tries].into_iter().flatten().any(|number| number > 0);
    if is_trial {
        if needs_queue && caller.known(PRESETS).is_none() {
            check_manages(caller, PRESETS).await?;
        }
        for stream in queues.iter().map(|(stream, _)| stream.as_str()).chain(needs_queue.then_some(PRESETS)) {
            check_permission(caller, "consume", &format!("{stream}@{name}")).await?;
        }
        return Ok(());
    }
    if needs_queue {
        let first = first_queue(caller).await.map_err(|mut error| {
            error.message = format!(
                "cannot store the settings of share group {id}, which has not subscribed to a topic yet. \
                 Start a member first, or use `meridian queue create STREAM {name}`. Cause: {}",
                error.message
            );
            error
        });
        queues.push(first?);
    }
    queues.iter_mut().for_each(|(_, settings)| wanted.write(settings));
    change_queues(caller, name.as_str(), queues).await.map_err(Refused::of_settings)
}

/// What is to change; 0: to what is usual.
#[derive(Debug, Default, PartialEq, Eq)]
struct Wanted {
    lease_ms: Option<u32>,
    max_tries: Option<u32>,
}

impl Wanted {
    fn take(&mut self, key: &str, operation: i8, value: Option<&str>) -> Result<(), String> {
        let value = match operation {
            SET => Some(value.ok_or_else(|| format!("{key} requires a value"))?.trim()),
            DELETE => None,
            _ => return Err(format!("{key} is not a list: it can only be set or deleted")),
        };
        let number = || match value.map(str::parse::<u32>) {
            None => Ok(Some(0)),
            Some(Ok(number)) if number > 0 => Ok(Some(number)),
            Some(_) => Err(format!("{key} must be an integer above 0")),
        };
        match key {
            LOCK => self.lease_ms = number()?,
            TRIES => self.max_tries = number()?,
            RESET if value.is_none_or(|value| value.eq_ignore_ascii_case(EARLIEST)) => {}
            RESET => {
                let advice = "kafka-share-groups --reset-offsets, or `meridian queue create --from`";
                return Err(format!(
                    "a new share group starts at the {EARLIEST} event. To start elsewhere, use {advice}. \
                     If you create the queue, also pass --max-tries for {TRIES} and --lease for {LOCK}, \
                     because the command ignores the group's settings"
                ));
            }
            ISOLATION if value.is_none_or(|value| value.eq_ignore_ascii_case(COMMITTED)) => {}
            ISOLATION => {
                return Err(format!(
                    "{key} is always {COMMITTED}; use a consumer group to read uncommitted events"
                ));
            }
            _ => return Err(format!("cannot set {key} on a group: only {LOCK} and {TRIES} can be set")),
        }
        Ok(())
    }

    fn write(&self, settings: &mut v1::QueueSettings) {
        settings.lease_ms = self.lease_ms.map_or(settings.lease_ms, u64::from);
        settings.max_tries = self.max_tries.unwrap_or(settings.max_tries);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeBus;

    #[tokio::test]
    async fn validate_only_needs_the_permission_of_the_change() {
        for (granted, is_allowed) in [("shop/orders@mails", true), ("shop/orders@other", false)] {
            let bus = FakeBus::default();
            bus.on(|_: v1::WhoAmIRequest| {
                Ok(v1::WhoAmIResponse { tenant: "shop".into(), ..Default::default() })
            });
            bus.on(|_: v1::ListGroupsRequest| {
                let stream = Some(v1::StreamRef { stream: "orders".into(), ..Default::default() });
                let groups = vec![v1::GroupSummary { stream, is_queue: true, ..Default::default() }];
                Ok(v1::ListGroupsResponse { groups, ..Default::default() })
            });
            bus.on(|_: v1::GetGroupRequest| {
                let group = v1::Group { queue: Some(Default::default()), ..Default::default() };
                Ok(v1::GetGroupResponse { group: Some(group) })
            });
            bus.on(move |request: v1::CheckAccessRequest| {
                let allowed = request.permission == "consume" && request.resource == granted;
                Ok(v1::CheckAccessResponse { allowed, ..Default::default() })
            });
            let changes = [(LOCK.into(), SET, Some("15000".into()))];
            let result = alter(&bus.caller(), "mails", &changes, false, true).await;
            assert_eq!(result.is_ok(), is_allowed, "{granted}");
        }
    }

    #[test]
    fn what_a_queue_has_is_taken_and_nothing_else() {
        let mut wanted = Wanted::default();
        let refused = [
            (RESET, "latest"),
            (LOCK, "0"),
            (TRIES, "many"),
            (ISOLATION, "read_uncommitted"),
            ("other", "x"),
        ];
        for (key, value) in refused {
            assert!(wanted.take(key, SET, Some(value)).is_err(), "{key}");
        }
        for (key, value) in [(RESET, "earliest"), (ISOLATION, "read_committed")] {
            assert_eq!((wanted.take(key, SET, Some(value)), &wanted), (Ok(()), &Wanted::default()));
        }
        wanted.take(LOCK, SET, Some("15000")).unwrap();
        wanted.take(TRIES, DELETE, None).unwrap();
        let mut settings = v1::QueueSettings { max_tries: 9, delay_ms: 7, ..Default::default() };
        wanted.write(&mut settings);
        assert_eq!((settings.lease_ms, settings.max_tries, settings.delay_ms), (15_000, 0, 7));
    }

    #[test]
    fn who_is_sent_to_make_a_queue_is_told_what_to_give_it() {
        let said = Wanted::default().take(RESET, SET, Some("latest")).unwrap_err();
        for part in ["queue create --from", "--max-tries for share.delivery", "--lease for share.record"] {
            assert!(said.contains(part), "{said}");
        }
    }
}
