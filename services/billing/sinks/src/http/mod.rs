//! The sinks that export over HTTP: a webhook, Stripe, Lago and OpenMeter. Each has a module that builds its requests
//! and interprets the responses.

mod client;
mod cloud_event;
mod customer;
mod lago;
mod openmeter;
mod stripe;
mod webhook;

use http::Uri;
use meridian_rating::Meter;
use meridian_types::Timestamp;

use self::client::HttpClient;
use crate::config::{HttpSinkKind, SinkConfig};
use crate::outcome::{DeliveryError, RecordEligibility};
use crate::record::ExportRecord;

pub(crate) struct HttpReceiver {
    client: HttpClient,
    kind: HttpSinkKind,
    meters: Vec<Meter>,
    has_default_meters: bool,
}

impl HttpReceiver {
    pub fn new(sink: &SinkConfig, url: &Uri, kind: &HttpSinkKind) -> Result<Self, String> {
        let client = HttpClient::new(sink, url)?;
        let secret = client.read_secret()?;
        if let HttpSinkKind::Webhook(_) = kind {
            webhook::signing_keys(secret.as_ref())?;
        }
        Ok(Self {
            client,
            kind: kind.clone(),
            meters: sink.meters.clone(),
            has_default_meters: sink.has_default_meters,
        })
    }

    pub fn max_records_per_batch(&self) -> usize {
        match self.kind {
            HttpSinkKind::Webhook(batch) => batch,
            HttpSinkKind::Stripe(_) => 1,
            HttpSinkKind::Lago(_) | HttpSinkKind::OpenMeter(_) => 100,
        }
    }

    pub fn eligibility_of(&self, record: &ExportRecord, now: Timestamp) -> RecordEligibility {
        match &self.kind {
            HttpSinkKind::Webhook(_) => RecordEligibility::Eligible,
            HttpSinkKind::Stripe(mapping) => stripe::check_eligibility(mapping, record, now),
            HttpSinkKind::Lago(mapping) | HttpSinkKind::OpenMeter(mapping) => {
                mapping.billing_event(record).err().unwrap_or(RecordEligibility::Eligible)
            }
        }
    }

    pub async fn send(&self, cluster: &str, records: &[ExportRecord]) -> Result<(), DeliveryError> {
        let client = &self.client;
        match &self.kind {
            HttpSinkKind::Webhook(batch) => webhook::send_records(client, cluster, records, *batch > 1).await,
            HttpSinkKind::Stripe(mapping) => stripe::send_records(client, mapping, records).await,
            HttpSinkKind::Lago(mapping) => lago::send_records(client, mapping, records).await,
            HttpSinkKind::OpenMeter(mapping) => {
                openmeter::send_records(client, mapping, cluster, records).await
            }
        }
    }

    pub async fn check_connection(&self, cluster: &str) -> Result<String, String> {
        let client = &self.client;
        let (mapping, remote_meters) = match &self.kind {
            HttpSinkKind::Webhook(batch) => {
                return webhook::send_test_event(client, cluster, *batch > 1).await;
            }
            HttpSinkKind::Stripe(mapping) => (mapping, stripe::list_meters(client).await?),
            HttpSinkKind::Lago(mapping) => (mapping, lago::list_meters(client).await?),
            HttpSinkKind::OpenMeter(mapping) => (mapping, openmeter::list_meters(client).await?),
        };
        let summary = mapping.check_meters(&self.meters, self.has_default_meters, &remote_meters)?;
        if let HttpSinkKind::OpenMeter(_) = self.kind {
            openmeter::check_deduplication(client, cluster).await?;
        }
        Ok(summary)
    }
}
