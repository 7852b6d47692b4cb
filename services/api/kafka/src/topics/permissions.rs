//! Computes the authorized operations in responses: a bit mask with one bit per Kafka operation.

use kafka_protocol::ResponseError;
use meridian_wire::v1;

use super::TopicError;
use super::names::Topic;
use super::operations::{
    ALTER, ALTER_CONFIGS, CREATE, DELETE, DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE, READ, WRITE,
};
use crate::Caller;

/// The mask to report if the client did not request it or the backend cannot determine it.
pub(super) const UNKNOWN_OPERATIONS: i32 = i32::MIN;

/// The Kafka topic operations that each native permission allows.
const TOPIC_OPERATIONS: [(&str, &[i8]); 4] = [
    ("view", &[DESCRIBE, DESCRIBE_CONFIGS]),
    ("publish", &[WRITE]),
    ("consume", &[READ]),
    ("manage-streams", &[CREATE, DELETE, ALTER, ALTER_CONFIGS]),
];

const fn operation_mask(operations: &[i8]) -> i32 {
    let (mut allowed_mask, mut index) = (0, 0);
    while index < operations.len() {
        allowed_mask |= 1 << operations[index];
        index += 1;
    }
    allowed_mask
}

/// Computes a client's authorized operations on topics and on the cluster.
pub(super) struct Permissions<'a, C> {
    caller: &'a C,
    /// The client's tenant. Empty if it has several, or if the operations were not requested.
    tenant: String,
    /// Mask of the operations that are allowed on every topic.
    all_topics_mask: i32,
}

impl<'a, C: Caller> Permissions<'a, C> {
    /// Loads the client's permissions, unless `is_requested` is false.
    pub(super) async fn load(caller: &'a C, is_requested: bool) -> Self {
        let mut permissions = Self { caller, tenant: String::new(), all_topics_mask: 0 };
        if is_requested {
            let identity = caller.call(v1::WhoAmIRequest {}).await;
            permissions.tenant = identity.map(|identity| identity.tenant).unwrap_or_default();
        }
        if !permissions.tenant.is_empty() {
            permissions.all_topics_mask = permissions.pattern_operations("*").await;
        }
        permissions
    }

    /// Returns the operations allowed on a topic. Another region's topic is read-only.
    pub(super) async fn topic_operations(&self, topic: &Topic) -> i32 {
        match self.stream_operations(topic.stream().name.as_str()).await {
            UNKNOWN_OPERATIONS => UNKNOWN_OPERATIONS,
            allowed_mask if topic.is_local() => allowed_mask,
            allowed_mask => allowed_mask & operation_mask(&[READ, DESCRIBE, DESCRIBE_CONFIGS]),
        }
    }

    /// Returns the operations allowed on a stream's local topic, which need not exist.
    pub(super) async fn stream_operations(&self, name: &str) -> i32 {
        if self.tenant.is_empty() { UNKNOWN_OPERATIONS } else { self.pattern_operations(name).await }
    }

    /// Returns the operations allowed on the cluster. Every client may describe it, and may write idempotently wherever
    /// it may write.
    pub(super) async fn cluster_operations(&self) -> i32 {
        if self.tenant.is_empty() {
            return UNKNOWN_OPERATIONS;
        }
        let alter_mask =
            if self.is_allowed("manage-access", "cluster").await { operation_mask(&[ALTER]) } else { 0 };
        alter_mask
            | (self.all_topics_mask & operation_mask(&[CREATE]))
            | operation_mask(&[DESCRIBE, DESCRIBE_CONFIGS, IDEMPOTENT_WRITE])
    }

    async fn pattern_operations(&self, pattern: &str) -> i32 {
        let resource = format!("{}/{pattern}", self.tenant);
        let mut allowed_mask = self.all_topics_mask;
        for (permission, operations) in TOPIC_OPERATIONS {
            let operations = operation_mask(operations);
            if allowed_mask & operations != operations && self.is_allowed(permission, &resource).await {
                allowed_mask |= operations;
            }
        }
        allowed_mask
    }

    async fn is_allowed(&self, permission: &str, resource: &str) -> bool {
        let request = v1::CheckAccessRequest {
            principal: String::new(),
            permission: permission.to_owned(),
            resource: resource.to_owned(),
        };
        let response = self.caller.call(request).await;
        response.is_ok_and(|response| response.allowed)
    }
}

/// Checks that the client may create, alter and delete a stream. Used for validate-only requests.
///
/// # Errors
/// TOPIC_AUTHORIZATION_FAILED, with a message that names the remedy.
pub(super) async fn check_can_manage<C: Caller>(caller: &C, stream: &str) -> Result<(), TopicError> {
    check_permission(caller, "manage-streams", stream).await
}

/// Checks a permission on `STREAM` or `STREAM@GROUP` of the client's tenant, for a validate-only request.
///
/// # Errors
/// See [`check_can_manage`].
pub(super) async fn check_permission<C: Caller>(
    caller: &C,
    permission: &str,
    resource: &str,
) -> Result<(), TopicError> {
    let identity = caller.call(v1::WhoAmIRequest {}).await?;
    let request = v1::CheckAccessRequest {
        principal: String::new(),
        permission: permission.to_owned(),
        resource: format!("{}/{resource}", identity.tenant),
    };
    let response = caller.call(request).await?;
    match response.allowed {
        true => Ok(()),
        false => Err(TopicError::new(ResponseError::TopicAuthorizationFailed, response.why)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::{FakeBackend, REMOTE_ORIGIN};

    #[tokio::test]
    async fn authorized_operations_follow_grants() {
        let backend = FakeBackend::default();
        let orders = backend.create_stream("orders", 1);
        backend.on(|_: v1::WhoAmIRequest| {
            Ok(v1::WhoAmIResponse { tenant: "shop".into(), ..v1::WhoAmIResponse::default() })
        });
        backend.on(|request: v1::CheckAccessRequest| {
            let allowed = matches!(
                (request.permission.as_str(), request.resource.as_str()),
                ("view", "shop/*") | ("view" | "publish", "shop/orders")
            );
            Ok(v1::CheckAccessResponse { allowed, ..v1::CheckAccessResponse::default() })
        });
        let caller = backend.caller();
        let permissions = Permissions::load(&caller, true).await;
        let (view, write) = (operation_mask(&[DESCRIBE, DESCRIBE_CONFIGS]), operation_mask(&[WRITE]));
        assert_eq!(permissions.topic_operations(&Topic::local(orders.clone()).unwrap()).await, view | write);
        assert_eq!(
            permissions.topic_operations(&Topic::for_origin(orders, REMOTE_ORIGIN).unwrap()).await,
            view
        );
        assert_eq!(permissions.stream_operations("other").await, view);
        assert_eq!(permissions.cluster_operations().await, view | operation_mask(&[IDEMPOTENT_WRITE]));
        assert_eq!(Permissions::load(&caller, false).await.cluster_operations().await, UNKNOWN_OPERATIONS);
    }
}
