//! Computes the `authorized_operations` fields of Kafka responses: bit masks of the operations that the client may
//! perform.

use meridian_wire::v1;

use super::names::Topic;
use super::operations::{
    OPERATION_ALTER, OPERATION_ALTER_CONFIGS, OPERATION_CREATE, OPERATION_DELETE, OPERATION_DESCRIBE,
    OPERATION_DESCRIBE_CONFIGS, OPERATION_IDEMPOTENT_WRITE, OPERATION_READ, OPERATION_WRITE,
};
use crate::Caller;

/// The authorised-operations bit mask to report if the client did not request the operations, or the backend cannot
/// determine them.
pub(super) const UNKNOWN_OPERATIONS_MASK: i32 = i32::MIN;

/// The Kafka topic operations that each native permission allows.
const TOPIC_OPERATIONS_BY_PERMISSION: [(&str, &[i8]); 4] = [
    ("view", &[OPERATION_DESCRIBE, OPERATION_DESCRIBE_CONFIGS]),
    ("publish", &[OPERATION_WRITE]),
    ("consume", &[OPERATION_READ]),
    ("manage-streams", &[OPERATION_CREATE, OPERATION_DELETE, OPERATION_ALTER, OPERATION_ALTER_CONFIGS]),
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
pub(super) struct AuthorizedOperations<'a, C> {
    caller: &'a C,
    /// The client's tenant. Empty if the client has several tenants, or did not ask which operations it is authorized
    /// to perform.
    tenant: String,
    /// Mask of the operations that are allowed on every topic.
    all_topics_operation_mask: i32,
}

impl<'a, C: Caller> AuthorizedOperations<'a, C> {
    /// Loads the client's permissions, unless `is_requested` is false.
    pub(super) async fn load(caller: &'a C, is_requested: bool) -> Self {
        let mut permissions = Self { caller, tenant: String::new(), all_topics_operation_mask: 0 };
        if is_requested {
            let identity = caller.call_rpc(v1::WhoAmIRequest {}).await;
            permissions.tenant = identity.map(|identity| identity.tenant).unwrap_or_default();
        }
        if !permissions.tenant.is_empty() {
            permissions.all_topics_operation_mask = permissions.allowed_operations_for_pattern("*").await;
        }
        permissions
    }

    /// Returns the operations allowed on a topic. Another region's topic is read-only.
    pub(super) async fn allowed_topic_operations(&self, topic: &Topic) -> i32 {
        match self.allowed_stream_operations(topic.stream().name.as_str()).await {
            UNKNOWN_OPERATIONS_MASK => UNKNOWN_OPERATIONS_MASK,
            allowed_mask if topic.is_writable_by_clients() => allowed_mask,
            allowed_mask => {
                allowed_mask
                    & operation_mask(&[OPERATION_READ, OPERATION_DESCRIBE, OPERATION_DESCRIBE_CONFIGS])
            }
        }
    }

    /// Returns a bit mask of the operations that the client may perform on topic `name`, which holds this region's
    /// events of stream `name`. The topic need not exist.
    pub(super) async fn allowed_stream_operations(&self, name: &str) -> i32 {
        if self.tenant.is_empty() {
            UNKNOWN_OPERATIONS_MASK
        } else {
            self.allowed_operations_for_pattern(name).await
        }
    }

    /// Returns the bit mask of the operations that the client may perform on the cluster. The mask always includes
    /// DESCRIBE and IDEMPOTENT_WRITE, because any client may describe the cluster, and idempotent writes need only
    /// permission to write to the topic.
    pub(super) async fn allowed_cluster_operations(&self) -> i32 {
        if self.tenant.is_empty() {
            return UNKNOWN_OPERATIONS_MASK;
        }
        let alter_mask = if self.is_allowed("manage-access", "cluster").await {
            operation_mask(&[OPERATION_ALTER])
        } else {
            0
        };
        alter_mask
            | (self.all_topics_operation_mask & operation_mask(&[OPERATION_CREATE]))
            | operation_mask(&[OPERATION_DESCRIBE, OPERATION_DESCRIBE_CONFIGS, OPERATION_IDEMPOTENT_WRITE])
    }

    async fn allowed_operations_for_pattern(&self, pattern: &str) -> i32 {
        let resource = format!("{}/{pattern}", self.tenant);
        let mut allowed_mask = self.all_topics_operation_mask;
        for (permission, operations) in TOPIC_OPERATIONS_BY_PERMISSION {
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
        let response = self.caller.call_rpc(request).await;
        response.is_ok_and(|response| response.allowed)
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
        backend.on_rpc(|_: v1::WhoAmIRequest| {
            Ok(v1::WhoAmIResponse { tenant: "shop".into(), ..v1::WhoAmIResponse::default() })
        });
        backend.on_rpc(|request: v1::CheckAccessRequest| {
            let allowed = matches!(
                (request.permission.as_str(), request.resource.as_str()),
                ("view", "shop/*") | ("view" | "publish", "shop/orders")
            );
            Ok(v1::CheckAccessResponse { allowed, ..v1::CheckAccessResponse::default() })
        });
        let caller = backend.caller();
        let permissions = AuthorizedOperations::load(&caller, true).await;
        let (view, write) = (
            operation_mask(&[OPERATION_DESCRIBE, OPERATION_DESCRIBE_CONFIGS]),
            operation_mask(&[OPERATION_WRITE]),
        );
        assert_eq!(
            permissions.allowed_topic_operations(&Topic::for_local_region(orders.clone()).unwrap()).await,
            view | write
        );
        assert_eq!(
            permissions.allowed_topic_operations(&Topic::for_origin(orders, REMOTE_ORIGIN).unwrap()).await,
            view
        );
        assert_eq!(permissions.allowed_stream_operations("other").await, view);
        assert_eq!(
            permissions.allowed_cluster_operations().await,
            view | operation_mask(&[OPERATION_IDEMPOTENT_WRITE])
        );
        assert_eq!(
            AuthorizedOperations::load(&caller, false).await.allowed_cluster_operations().await,
            UNKNOWN_OPERATIONS_MASK
        );
    }
}
