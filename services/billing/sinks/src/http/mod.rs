//! HTTP receivers: a webhook and three billing services. Each has a module that builds its requests and interprets the
//! responses.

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
use crate::config::{HttpKind, SinkConfig};
use crate::outcome::{DeliveryError, Eligibility};
use crate::record::Record;

pub(crate) struct HttpReceiver {
    client: HttpClient,
    kind: HttpKind,
    meters: Vec<Meter>,
}

impl HttpReceiver {
    pub fn new(sink: &SinkConfig, url: &Uri, kind: &HttpKind) -> Result<Self, String> {
        let client = HttpClient::new(sink, url)?;
        let secret = client.secret()?;
        if let HttpKind::Webhook(_) = kind {
            webhook::signing_keys(secret.as_ref())?;
        }
        Ok(Self { client, kind: kind.clone(), meters: sink.meters.clone() })
    }

    pub fn batch_size(&self) -> usize {
        match self.kind {
            HttpKind::Webhook(batch) => batch,
            HttpKind::Stripe(_) => 1,
            HttpKind::Lago(_) | HttpKind::OpenMeter(_) => 100,
        }
    }

    pub fn classify(&self, record: &Record, now: Timestamp) -> Eligibility {
        match &self.kind {
            HttpKind::Webhook(_) => Eligibility::Eligible,
            HttpKind::Stripe(mapping) => stripe::classify(mapping, record, now),
            HttpKind::Lago(mapping) | HttpKind::OpenMeter(mapping) => {
                mapping.billing_event(record).err().unwrap_or(Eligibility::Eligible)
            }
        }
    }

    pub async fn send(&self, cluster: &str, records: &[Record]) -> Result<(), DeliveryError> {
        let client = &self.client;
        match &self.kind {
            HttpKind::Webhook(batch) => webhook::send(client, cluster, records, *batch > 1).await,
            HttpKind::Stripe(mapping) => stripe::send(client, mapping, records).await,
            HttpKind::Lago(mapping) => lago::send(client, mapping, records).await,
            HttpKind::OpenMeter(mapping) => openmeter::send(client, mapping, cluster, records).await,
        }
    }

    pub async fn check(&self, cluster: &str) -> Result<String, String> {
        let client = &self.client;
        let (mapping, remote_meters) = match &self.kind {
            HttpKind::Webhook(batch) => return webhook::check(client, cluster, *batch > 1).await,
            HttpKind::Stripe(mapping) => (mapping, stripe::list_meters(client).await?),
            HttpKind::Lago(mapping) => (mapping, lago::list_meters(client).await?),
            HttpKind::OpenMeter(mapping) => (mapping, openmeter::list_meters(client).await?),
        };
        let summary = mapping.check_meters(&self.meters, &remote_meters)?;
        if let HttpKind::OpenMeter(_) = self.kind {
            openmeter::check_deduplication(client, cluster).await?;
        }
        Ok(summary)
    }
}
