//! Runs one job: applies or deletes a resource's object, and records the result in the resource.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::Api;
use kube::api::{Patch, PatchParams};
use kube::runtime::events::EventType;
use meridian_resources::{Action, Resource, Spec};
use serde_json::json;

use super::connection::Connections;
use super::failure::Failure;
use super::inventory::{DUPLICATE, Job, Task, needs_finalizer};
use super::item::{Item, Status, Target};
use super::queue::Next;
use super::secret;
use crate::conditions::{self, READY};
use crate::context::Context;
use crate::finalizer;

const JOB_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a terminating namespace waits for a deletion that keeps failing.
const NAMESPACE_GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(60);

pub struct Reconciler {
    pub context: Context,
    pub connections: Connections,
}

impl Reconciler {
    pub async fn run(&self, job: &Job) -> Next {
        let (item, started_at) = (job.item.as_ref(), Instant::now());
        let work = async {
            match &job.task {
                Task::Apply(target, resource) => self.apply(item, target, resource).await,
                Task::Report(failure) => {
                    self.report(item, item.status.clone(), failure).await.map(|()| Next::Never)
                }
                Task::Delete(target) => self.delete(item, target).await,
                Task::Release(reason) => self.release(item, reason).await,
            }
        };
        let result = tokio::time::timeout(JOB_TIMEOUT, Box::pin(work)).await;
        let next = match result {
            Ok(Ok(next)) => next,
            // The resource has changed or is gone, and the watch is about to say so.
            Ok(Err(kube::Error::Api(status))) if status.is_conflict() || status.is_not_found() => Next::Retry,
            Ok(Err(error)) => {
                tracing::warn!("{}", Failure::kubernetes(&format!("update {}", item.key), &error).message);
                Next::Retry
            }
            Err(_) => {
                tracing::warn!("reconciling {} timed out after {JOB_TIMEOUT:?}", item.key);
                Next::Retry
            }
        };
        self.context.metrics.reconciled(item.key.kind.as_str(), next != Next::Retry, started_at.elapsed());
        next
    }

    async fn apply(&self, item: &Item, target: &Target, resource: &Resource) -> kube::Result<Next> {
        let api = item.key.api(&self.context.client);
        if needs_finalizer(item) {
            finalizer::add(&api, &item.object).await?;
        } else {
            finalizer::remove(&api, &item.object).await?;
        }
        let mut status = item.status.clone();
        match Box::pin(self.change_cluster(item, target, resource, &mut status)).await {
            Ok(next) => {
                let message = format!("{} matches the spec", target.id);
                self.write_status(item, status, true, "Reconciled", &message).await?;
                Ok(next)
            }
            Err(failure) => {
                self.report(item, status, &failure).await?;
                // The drift check notices when a permanent failure goes away.
                Ok(if failure.is_permanent { Next::Never } else { Next::Retry })
            }
        }
    }

    async fn change_cluster(
        &self,
        item: &Item,
        target: &Target,
        resource: &Resource,
        status: &mut Status,
    ) -> Result<Next, Failure> {
        let connection = self.connections.get(&target.region).await?;
        let change = connection.cluster.reconcile(resource).await?;
        status.object = Some(target.id.clone());
        status.cluster_uuid = Some(target.cluster_uuid.clone());
        match change {
            Some(change) if item.is_ready() && item.manages(target) => {
                self.context.metrics.drift_repaired(item.key.kind.as_str());
                let note = format!("reverted a change that was made outside Kubernetes: {change}");
                self.context.publish(&item.reference(), EventType::Warning, "DriftRepaired", &note).await;
            }
            // The condition says as much, and an event would double the writes of a large deployment.
            Some(change) if matches!(change.action, Action::Create) => {
                tracing::debug!("{}: {change}", item.key)
            }
            Some(change) => {
                self.context
                    .publish(&item.reference(), EventType::Normal, "Updated", &change.to_string())
                    .await;
            }
            None => {}
        }
        let Ok(Spec::ServiceAccount(spec)) = &item.spec else { return Ok(Next::Never) };
        let key = Box::pin(secret::sync(&self.context, &connection, item, spec, &target.id.name)).await?;
        status.key_id = Some(key.id);
        Ok(key.next_change.map_or(Next::Never, Next::After))
    }

    async fn delete(&self, cached: &Item, target: &Target) -> kube::Result<Next> {
        // The cache may lack the status of the previous job, or a last change of the deletion policy.
        let api = cached.key.api(&self.context.client);
        let item = Item::parse(cached.key.kind, api.get(&cached.key.name).await?);
        if item.metadata().uid != cached.metadata().uid {
            return Ok(Next::Never);
        }
        if needs_finalizer(&item) && item.manages(target) {
            if let Err(failure) = Box::pin(self.delete_object(target)).await {
                if self.must_give_up(&item, &failure).await? {
                    return self.release(&item, &failure.message).await;
                }
                let message = format!(
                    "cannot delete {}: {}; to keep it and finish the deletion, set deletionPolicy to Retain",
                    target.id, failure.message
                );
                self.report(&item, item.status.clone(), &Failure { message, ..failure }).await?;
                return Ok(Next::Retry);
            }
            tracing::info!("{}: deleted {}", item.key, target.id);
        }
        finalizer::remove(&api, &item.object).await?;
        Ok(Next::Never)
    }

    async fn delete_object(&self, target: &Target) -> Result<(), Failure> {
        let connection = self.connections.get(&target.region).await?;
        connection.cluster.delete(&target.id).await.map_err(Failure::from)
    }

    /// Whether a failed deletion would keep a namespace from terminating.
    async fn must_give_up(&self, item: &Item, failure: &Failure) -> kube::Result<bool> {
        let is_overdue = item
            .deleted_at()
            .is_some_and(|time| Timestamp::now().duration_since(time) >= NAMESPACE_GRACE_PERIOD);
        if item.key.namespace.is_empty() || !(failure.is_permanent || is_overdue) {
            return Ok(false);
        }
        let namespace =
            Api::<Namespace>::all(self.context.client.clone()).get_metadata_opt(&item.key.namespace).await?;
        Ok(namespace.is_none_or(|namespace| namespace.metadata.deletion_timestamp.is_some()))
    }

    async fn release(&self, item: &Item, reason: &str) -> kube::Result<Next> {
        finalizer::remove(&item.key.api(&self.context.client), &item.object).await?;
        if let Some(id) = &item.status.object {
            let note = format!("{id} was not deleted: {reason}");
            self.context.publish(&item.reference(), EventType::Warning, "ObjectRetained", &note).await;
        }
        Ok(Next::Never)
    }

    async fn report(&self, item: &Item, mut status: Status, failure: &Failure) -> kube::Result<()> {
        let previous = item.condition().filter(|condition| condition.reason == failure.reason);
        // These messages include timings and addresses. Without this, every retry would be a write.
        let message = previous
            .filter(|_| failure.is_unavailable())
            .map_or(&failure.message, |previous| &previous.message);
        if failure.reason == DUPLICATE {
            status.object = None;
            status.cluster_uuid = None;
        }
        self.write_status(item, status, false, failure.reason, message).await?;
        if previous.is_none() && !failure.is_waiting() {
            self.context.publish(&item.reference(), EventType::Warning, failure.reason, message).await;
        }
        Ok(())
    }

    async fn write_status(
        &self,
        item: &Item,
        mut status: Status,
        is_ready: bool,
        reason: &str,
        message: &str,
    ) -> kube::Result<()> {
        let generation = item.metadata().generation;
        status.observed_generation = generation;
        conditions::set(
            &mut status.conditions,
            conditions::new(READY, is_ready, reason, message, generation, Timestamp::now()),
        );
        if status == item.status {
            return Ok(());
        }
        // Testing the UID protects a recreated resource. Testing the resource version would lose the record of an object that was
        // created while its resource was being changed or deleted.
        let operations = json!([
            {"op": "test", "path": "/metadata/uid", "value": item.metadata().uid},
            {"op": "add", "path": "/status", "value": status},
        ]);
        let patch = Patch::<()>::Json(serde_json::from_value(operations).map_err(kube::Error::SerdeError)?);
        let api = item.key.api(&self.context.client);
        api.patch_status(&item.key.name, &PatchParams::default(), &patch).await.map(drop)
    }
}
