//! Computes the authorized operations in responses: a bit mask with one bit per Kafka operation.

use kafka_protocol::ResponseError;
use meridian_wire::v1;

use super::Refused;
use super::names::Topic;
use super::operations::{
    ALTER, ALTER_CONFIGS, CREATE, DELETE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE, READ, WRITE,
};
use crate::Caller;

/// The mask to report if the client did not request it or the backend cannot determine it.
pub(super) const UNKNOWN: i32 = i32::MIN;

/// The Kafka topic operations that each native permission allows.
const ON_TOPICS: [(&str, &[i8]); 4] = [
    ("view", &[DESCRIBE, DESCRIBE_CONFIGS]),
    ("publish", &[WRITE]),
    ("consume", &[READ]),
    ("manage-streams", &[CREATE, DELETE, ALTER, ALTER_CONFIGS]),
];

const fn bits(operations: &[i8]) -> i32 {
    let (mut bits, mut at) = (0, 0);
    while at < operations.len() {
        bits |= 1 << operations[at];
        at += 1;
    }
    bits
}

/// Computes a client's authorized operations on topics and on the cluster.
pub(super) struct Rights<'a, C> {
    caller: &'a C,
    /// The client's tenant. Empty if it has several, or if the operations were not requested.
    tenant: String,
    /// Mask of the operations that are allowed on every topic.
    everywhere: i32,
}

impl<'a, C: Caller> Rights<'a, C> {
    /// Loads the client's permissions, unless `is_requested` is false.
    pub(super) async fn of(caller: &'a C, is_asked: bool) -> Self {
        let mut rights = Self { caller, tenant: String::new(), everywhere: 0 };
        if is_asked {
            let who = caller.call(v1::WhoAmIRequest {}).await;
            rights.tenant = who.map(|who| who.tenant).unwrap_or_default();
        }
        if !rights.tenant.is_empty() {
            rights.everywhere = rights.within("*").await;
        }
        rights
    }

    /// Returns the operations allowed on a topic. Another region's topic is read-only.
    pub(super) async fn on(&self, topic: &Topic) -> i32 {
        match self.on_stream(topic.stream().name.as_str()).await {
            UNKNOWN => UNKNOWN,
            all if topic.is_own() => all,
            all => all & bits(&[READ, DESCRIBE, DESCRIBE_CONFIGS]),
        }
    }

    /// Returns the operations allowed on a stream's local topic, which need not exist.
    pub(super) async fn on_stream(&self, name: &str) -> i32 {
        if self.tenant.is_empty() { UNKNOWN } else { self.within(name).await }
    }

    /// Returns the operations allowed on the cluster. Every client may describe it, and may write idempotently wherever
    /// it may write.
    pub(super) async fn on_cluster(&self) -> i32 {
        if self.tenant.is_empty() {
            return UNKNOWN;
        }
        let alter = if self.may("manage-access", "cluster").await { bits(&[ALTER]) } else { 0 };
        alter | (self.everywhere & bits(&[CREATE])) | bits(&[DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE])
    }

    async fn within(&self, streams: &str) -> i32 {
        let resource = format!("{}/{streams}", self.tenant);
        let mut found = self.everywhere;
        for (permission, operations) in ON_TOPICS {
            let operations = bits(operations);
            if found & operations != operations && self.may(permission, &resource).await {
                found |= operations;
            }
        }
        found
    }

    async fn may(&self, permission: &str, resource: &str) -> bool {
        let request = v1::CheckAccessRequest {
            principal: String::new(),
            permission: permission.to_owned(),
            resource: resource.to_owned(),
        };
        let answer = self.caller.call(request).await;
        answer.is_ok_and(|answer| answer.allowed)
    }
}

/// Checks that the client may create, alter and delete a stream. Used for validate-only requests.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED, with a message that names the remedy.
pub(super) async fn check_manages<C: Caller>(caller: &C, stream: &str) -> Result<(), Refused> {
    check_permission(caller, "manage-streams", stream).await
}

/// Checks a permission on `STREAM` or `STREAM@GROUP` of the client's tenant, for a validate-only request.
///
/// # Errors
/// See [`check_manages`].
pub(super) async fn check_permission<C: Caller>(
    caller: &C,
    permission: &str,
    resource: &str,
) -> Result<(), Refused> {
    let who = caller.call(v1::WhoAmIRequest {}).await?;
    let request = v1::CheckAccessRequest {
        principal: String::new(),
        permission: permission.to_owned(),
        resource: format!("{}/{resource}", who.tenant),
    };
    let answer = caller.call(request).await?;
    match answer.allowed {
        true => Ok(()),
        false => Err(Refused::new(ResponseError::TopicAuthorizationFailed, answer.why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{ELSEWHERE, FakeBus};

    #[tokio::test]
    async fn a_client_hears_what_its_grants_let_it_do() {
        let bus = FakeBus::default();
        let orders = bus.stream("orders", 1);
        bus.on(|_: v1::WhoAmIRequest| {
            Ok(v1::WhoAmIResponse { tenant: "shop".into(), ..v1::WhoAmIResponse::default() })
        });
        bus.on(|request: v1::CheckAccessRequest| {
            let allowed = matches!(
                (request.permission.as_str(), request.resource.as_str()),
                ("view", "shop/*") | ("view" | "publish", "shop/orders")
            );
            Ok(v1::CheckAccessResponse { allowed, ..v1::CheckAccessResponse::default() })
        });
        let caller = bus.caller();
        let rights = Rights::of(&caller, true).await;
        let (see, write) = (bits(&[DESCRIBE, DESCRIBE_CONFIGS]), bits(&[WRITE]));
        assert_eq!(rights.on(&Topic::own(orders.clone()).unwrap()).await, see | write);
        assert_eq!(rights.on(&Topic::of(orders, ELSEWHERE).unwrap()).await, see);
        assert_eq!(rights.on_stream("other").await, see);
        assert_eq!(rights.on_cluster().await, see | bits(&[IDEMPOTENT_WRITE]));
        assert_eq!(Rights::of(&caller, false).await.on_cluster().await, UNKNOWN);
    }
}
