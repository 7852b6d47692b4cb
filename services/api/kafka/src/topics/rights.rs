//! What a client may do, as answers carry it where that is asked for: a bit for each of Kafka's operations.

use kafka_protocol::ResponseError;
use meridian_wire::v1;

use super::Refused;
use super::names::Topic;
use super::operations::{
    ALTER, ALTER_CONFIGS, CREATE, DELETE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE, READ, WRITE,
};
use crate::Caller;

/// Nobody asks, or the bus does not say.
pub(super) const UNKNOWN: i32 = i32::MIN;

/// By the bus's permission, what it lets a client do to a topic.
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

/// See the module.
pub(super) struct Rights<'a, C> {
    caller: &'a C,
    /// The client's own. Empty: it has several, or nobody asks.
    tenant: String,
    /// On all topics.
    everywhere: i32,
}

impl<'a, C: Caller> Rights<'a, C> {
    /// Those of a client, if somebody asks for them.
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

    /// On a topic. What another region writes is only read.
    pub(super) async fn on(&self, topic: &Topic) -> i32 {
        match self.on_stream(topic.stream().name.as_str()).await {
            UNKNOWN => UNKNOWN,
            all if topic.is_own() => all,
            all => all & bits(&[READ, DESCRIBE, DESCRIBE_CONFIGS]),
        }
    }

    /// On this region's topic of a stream, whether it is there or not.
    pub(super) async fn on_stream(&self, name: &str) -> i32 {
        if self.tenant.is_empty() { UNKNOWN } else { self.within(name).await }
    }

    /// On the cluster. Everybody sees its nodes, and may write idempotently where it may write.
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

/// Whether a client may create, change and delete a stream. For requests that want to know no more than that.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED, with what would help.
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
