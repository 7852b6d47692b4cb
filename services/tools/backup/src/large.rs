//! Temporarily raises a stream's event size limit to restore events that exceed it.

use std::time::Duration;

use meridian_batch::BatchError;
use meridian_sdk::{Ack, Client, Event, PublishError, PublisherOptions, Reason, SdkError};
use meridian_types::limits::{LARGE_EVENT_BYTES, MESSAGE_BYTES_LABEL};
use tokio::time::{Instant, sleep};

use crate::BackupError;

/// The delay between attempts while the new limit propagates to the nodes.
const PAUSE: Duration = Duration::from_millis(200);

/// Raises and resets the event size limit of a stream that is being restored.
pub(crate) struct Limit<'a> {
    client: &'a Client,
    tenant: &'a str,
    name: &'a str,
    patience: Duration,
    is_raised: bool,
    /// The value of the size label before the limit was raised.
    before: Option<String>,
}

impl<'a> Limit<'a> {
    pub fn new(client: &'a Client, tenant: &'a str, name: &'a str, patience: Duration) -> Self {
        Self { client, tenant, name, patience, is_raised: false, before: None }
    }

    /// Publishes an event that exceeds the stream's limit. No other event may be in flight, because it would overtake
    /// this one after a rejection. The inner error says why the stream rejects the event and how to fix that.
    pub async fn publish(&mut self, event: &Event) -> Result<Result<Ack, String>, BackupError> {
        if !self.is_raised {
            match self.set(Some(LARGE_EVENT_BYTES.to_string())).await {
                Ok(before) => (self.is_raised, self.before) = (true, before),
                Err(SdkError::Refused(error)) => return Ok(Err(self.not_taken(&error.to_string()))),
                Err(error) => return Err(error.into()),
            }
        }
        let until = Instant::now() + self.patience;
        loop {
            match self.send(event.clone()).await {
                Ok(ack) => return Ok(Ok(ack)),
                Err(error) if !is_too_large(&error) => return Err(error.into()),
                Err(error) if Instant::now() >= until => return Ok(Err(self.not_taken(&error.to_string()))),
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// Restores the original limit, if it was raised.
    pub async fn put_back(&self) -> Result<(), BackupError> {
        if !self.is_raised {
            return Ok(());
        }
        self.set(self.before.clone()).await.map(drop).map_err(|error| {
            let (tenant, name) = (self.tenant, self.name);
            BackupError::Input(format!(
                "cannot reset the event size limit of {tenant}/{name}: {error}. The restore had raised \
                 the limit temporarily. Run `{}`, then run the restore again to resume",
                command(tenant, name, self.before.as_deref())
            ))
        })
    }

    /// Sends an event through a new publisher, because a publisher reads the limit only when it starts.
    async fn send(&self, event: Event) -> Result<Ack, PublishError> {
        let options = PublisherOptions { progress_timeout: self.patience, ..PublisherOptions::default() };
        let publisher = self.client.publisher(self.name, options).await?;
        let delivery = publisher.send(event).await?;
        delivery.await
    }

    /// Sets or removes the size label, and returns its previous value.
    async fn set(&self, label: Option<String>) -> Result<Option<String>, SdkError> {
        let admin = self.client.admin();
        let until = Instant::now() + self.patience;
        loop {
            let row = admin.get_stream(self.name).await?;
            let mut settings = row.settings.unwrap_or_default();
            let before = match &label {
                Some(label) => settings.labels.insert(MESSAGE_BYTES_LABEL.to_owned(), label.clone()),
                None => settings.labels.remove(MESSAGE_BYTES_LABEL),
            };
            match admin.update_stream(self.name, settings, row.version).await {
                Err(SdkError::Refused(error))
                    if error.reason == Reason::VersionConflict && Instant::now() < until => {}
                updated => return updated.map(|_| before),
            }
            sleep(PAUSE).await;
        }
    }

    fn not_taken(&self, why: &str) -> String {
        let raise = command(self.tenant, self.name, Some(&LARGE_EVENT_BYTES.to_string()));
        format!(
            "an event exceeds the stream's size limit, and the limit could not be raised ({why}). Run \
             `{raise}`, then run the restore again to resume"
        )
    }
}

fn is_too_large(error: &PublishError) -> bool {
    match error {
        PublishError::Event(BatchError::EventTooLarge { .. }) => true,
        PublishError::Refused { error, .. } => error.reason == Reason::EventTooLarge,
        _ => false,
    }
}

/// Returns the CLI command that sets or removes a stream's size label.
fn command(tenant: &str, name: &str, label: Option<&str>) -> String {
    let option = match label {
        Some(bytes) => format!("--label {MESSAGE_BYTES_LABEL}={bytes}"),
        None => format!("--remove-label {MESSAGE_BYTES_LABEL}"),
    };
    format!("meridian stream update {name} --tenant {tenant} {option}")
}

#[cfg(test)]
mod tests {
    use meridian_sdk::{ApiError, Stored};

    use super::*;

    #[test]
    fn only_a_refusal_of_the_size_is_waited_out() {
        let refused =
            |reason| PublishError::Refused { error: ApiError::new(reason, "no"), stored: Stored::No };
        assert!(is_too_large(&refused(Reason::EventTooLarge)));
        assert!(is_too_large(&PublishError::Event(BatchError::EventTooLarge {
            index: 0,
            bytes: 2,
            limit: 1
        })));
        assert!(!is_too_large(&refused(Reason::PermissionDenied)));
    }

    #[test]
    fn the_command_names_the_stream_and_what_its_label_is_to_be() {
        let update = "meridian stream update big --tenant shop";
        assert_eq!(command("shop", "big", Some("9")), format!("{update} --label kafka.max.message.bytes=9"));
        assert_eq!(command("shop", "big", None), format!("{update} --remove-label kafka.max.message.bytes"));
    }
}
