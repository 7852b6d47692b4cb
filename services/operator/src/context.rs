//! State that the operator's controllers share, and a helper that publishes Kubernetes events.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::ObjectReference;
use kube::Resource;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};

use crate::metrics::Metrics;

/// The operator's name as a field manager, as the source of events and in `app.kubernetes.io/managed-by`.
pub const OPERATOR_NAME: &str = "meridian-operator";

/// The API server rejects an event with a longer note.
const MAX_EVENT_NOTE_BYTES: usize = 1024;
const EVENT_PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Context {
    pub client: kube::Client,
    pub metrics: Arc<Metrics>,
    recorder: Recorder,
}

impl Context {
    /// `identity` names this process in events.
    pub fn new(client: kube::Client, metrics: Arc<Metrics>, identity: &str) -> Self {
        let reporter = Reporter { controller: OPERATOR_NAME.to_owned(), instance: Some(identity.to_owned()) };
        Self { recorder: Recorder::new(client.clone(), reporter), client, metrics }
    }

    /// Logs `note` and records it as a normal event of `object`. `reason` is in UpperCamelCase.
    pub async fn publish_normal_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: &str,
    ) {
        self.publish_event(&object.object_ref(&()), EventType::Normal, reason, note).await;
    }

    /// Logs `note` and records it as a warning event of `object`. `reason` is in UpperCamelCase.
    pub async fn publish_warning_event<K: Resource<DynamicType = ()>>(
        &self,
        object: &K,
        reason: &str,
        note: &str,
    ) {
        self.publish_event(&object.object_ref(&()), EventType::Warning, reason, note).await;
    }

    pub(crate) async fn publish_event(
        &self,
        reference: &ObjectReference,
        type_: EventType,
        reason: &str,
        note: &str,
    ) {
        let kind = reference.kind.as_deref();
        let namespace = reference.namespace.as_deref();
        let name = reference.name.as_deref();
        match type_ {
            EventType::Normal => tracing::info!(kind, namespace, name, reason, "{note}"),
            EventType::Warning => tracing::warn!(kind, namespace, name, reason, "{note}"),
        }
        let note = &note[..note.floor_char_boundary(MAX_EVENT_NOTE_BYTES)];
        // Put a hash of the note in the action, because the recorder merges events with the same reason and action, and
        // keeps only the first note.
        let action = format!("{reason}-{:08x}", crc32c::crc32c(note.as_bytes()));
        let event =
            Event { type_, reason: reason.to_owned(), note: Some(note.to_owned()), action, secondary: None };
        // Events are best effort. A terminating namespace rejects them, for example.
        let result =
            tokio::time::timeout(EVENT_PUBLISH_TIMEOUT, Box::pin(self.recorder.publish(&event, reference)))
                .await;
        if let Ok(Err(error)) = result {
            tracing::debug!(kind, namespace, name, %error, "cannot record an event");
        }
    }
}
