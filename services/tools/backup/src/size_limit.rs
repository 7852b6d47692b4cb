//! Temporarily raises a stream's event size limit to restore events that exceed it.

use std::time::Duration;

use meridian_batch::BatchError;
use meridian_sdk::{Ack, Client, Event, PublishError, PublisherOptions, Reason, SdkError};
use meridian_types::limits::{LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use tokio::time::{Instant, sleep};

use crate::BackupError;

/// Delay between attempts to publish an oversized event while the raised size limit propagates to the nodes.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Raises and resets the event size limit of a stream that is being restored.
pub(crate) struct SizeLimitOverride<'a> {
    client: &'a Client,
    tenant: &'a str,
    stream_name: &'a str,
    timeout: Duration,
    is_limit_raised: bool,
    /// The value of the stream label that sets the event size limit, before the limit was raised.
    original_size_limit_label: Option<String>,
}

impl<'a> SizeLimitOverride<'a> {
    pub fn new(client: &'a Client, tenant: &'a str, stream_name: &'a str, timeout: Duration) -> Self {
        Self { client, tenant, stream_name, timeout, is_limit_raised: false, original_size_limit_label: None }
    }

    /// Raises the stream's size limit and publishes an oversized event. No other event may be in flight, because it
    /// could overtake a retry of this event.
    ///
    /// If the stream rejects the event, returns `Ok(Err(message))`, where the message gives the reason and the remedy.
    pub async fn publish(&mut self, event: &Event) -> Result<Result<Ack, String>, BackupError> {
        if !self.is_limit_raised {
            match self.set_size_limit_label(Some(LARGE_EVENT_BYTES.to_string())).await {
                Ok(original_label) => {
                    (self.is_limit_raised, self.original_size_limit_label) = (true, original_label)
                }
                Err(SdkError::Refused(error)) => return Ok(Err(self.too_large_message(&error.to_string()))),
                Err(error) => return Err(error.into()),
            }
        }
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.send(event.clone()).await {
                Ok(ack) => return Ok(Ok(ack)),
                Err(error) if !is_event_too_large(&error) => return Err(error.into()),
                Err(error) if Instant::now() >= deadline => {
                    return Ok(Err(self.too_large_message(&error.to_string())));
                }
                Err(_) => sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Restores the original limit, if it was raised.
    pub async fn restore_original_limit(&self) -> Result<(), BackupError> {
        if !self.is_limit_raised {
            return Ok(());
        }
        self.set_size_limit_label(self.original_size_limit_label.clone()).await.map(drop).map_err(|error| {
            let (tenant, name) = (self.tenant, self.stream_name);
            BackupError::InvalidInput(format!(
                "cannot reset the event size limit of {tenant}/{name}: {error}. The restore had raised \
                 the limit temporarily. Run `{}`, then run the restore again to resume",
                size_limit_label_command(tenant, name, self.original_size_limit_label.as_deref())
            ))
        })
    }

    /// Sends an event through a new publisher, because a publisher reads the limit only when it starts.
    async fn send(&self, event: Event) -> Result<Ack, PublishError> {
        let options = PublisherOptions { progress_timeout: self.timeout, ..PublisherOptions::default() };
        let publisher = self.client.publisher(self.stream_name, options).await?;
        let delivery = publisher.send(event).await?;
        delivery.await
    }

    /// Sets or removes the stream label that overrides the event size limit. Returns the label's previous value.
    async fn set_size_limit_label(&self, label: Option<String>) -> Result<Option<String>, SdkError> {
        let admin = self.client.admin();
        let deadline = Instant::now() + self.timeout;
        loop {
            let stream_info = admin.get_stream(self.stream_name).await?;
            let mut settings = stream_info.settings.unwrap_or_default();
            let original_label = match &label {
                Some(label) => settings.labels.insert(MESSAGE_BYTES_LABEL.to_owned(), label.clone()),
                None => settings.labels.remove(MESSAGE_BYTES_LABEL),
            };
            match admin.update_stream(self.stream_name, settings, stream_info.version).await {
                Err(SdkError::Refused(error))
                    if error.reason == Reason::VersionConflict && Instant::now() < deadline => {}
                update_result => return update_result.map(|_| original_label),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn too_large_message(&self, reason: &str) -> String {
        let raise_command =
            size_limit_label_command(self.tenant, self.stream_name, Some(&LARGE_EVENT_BYTES.to_string()));
        format!(
            "an event exceeds the stream's size limit, and the limit could not be raised ({reason}). Run \
             `{raise_command}`, then run the restore again to resume"
        )
    }
}

fn is_event_too_large(error: &PublishError) -> bool {
    match error {
        PublishError::Event(BatchError::EventTooLarge { .. }) => true,
        PublishError::Refused { error, .. } => error.reason == Reason::EventTooLarge,
        _ => false,
    }
}

/// Returns the CLI command that sets or removes a stream's size label.
fn size_limit_label_command(tenant: &str, stream_name: &str, label: Option<&str>) -> String {
    let label_flag = match label {
        Some(bytes) => format!("--label {MESSAGE_BYTES_LABEL}={bytes}"),
        None => format!("--remove-label {MESSAGE_BYTES_LABEL}"),
    };
    format!("meridian stream update {stream_name} --tenant {tenant} {label_flag}")
}

#[cfg(test)]
mod tests {
    use meridian_sdk::{ApiError, Stored};

    use super::*;

    #[test]
    fn retries_only_size_errors() {
        let make_rejection =
            |reason| PublishError::Refused { error: ApiError::new(reason, "no"), stored: Stored::No };
        assert!(is_event_too_large(&make_rejection(Reason::EventTooLarge)));
        assert!(is_event_too_large(&PublishError::Event(BatchError::EventTooLarge {
            index: 0,
            bytes: 2,
            limit: 1
        })));
        assert!(!is_event_too_large(&make_rejection(Reason::PermissionDenied)));
    }

    #[test]
    fn command_sets_or_removes_size_label() {
        let command_prefix = "meridian stream update big --tenant shop";
        assert_eq!(
            size_limit_label_command("shop", "big", Some("9")),
            format!("{command_prefix} --label kafka.max.message.bytes=9")
        );
        assert_eq!(
            size_limit_label_command("shop", "big", None),
            format!("{command_prefix} --remove-label kafka.max.message.bytes")
        );
    }
}
