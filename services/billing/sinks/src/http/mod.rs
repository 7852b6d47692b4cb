//! HTTP receivers: a webhook and three billing services. Each has a module that builds its requests and interprets the
//! responses.

mod caller;
mod cloud_event;
mod customer;
mod lago;
mod openmeter;
mod stripe;
mod webhook;

use http::Uri;
use meridian_rating::Meter;
use meridian_types::Timestamp;

use self::caller::Caller;
use crate::config::{Shape, Sink};
use crate::record::Record;
use crate::verdict::{Fit, NotTaken};

pub(crate) struct Service {
    caller: Caller,
    shape: Shape,
    meters: Vec<Meter>,
}

impl Service {
    pub fn new(sink: &Sink, url: &Uri, shape: &Shape) -> Result<Self, String> {
        let caller = Caller::new(sink, url)?;
        let secret = caller.secret()?;
        if let Shape::Webhook(_) = shape {
            webhook::keys(secret.as_ref())?;
        }
        Ok(Self { caller, shape: shape.clone(), meters: sink.meters.clone() })
    }

    pub fn batch(&self) -> usize {
        match self.shape {
            Shape::Webhook(batch) => batch,
            Shape::Stripe(_) => 1,
            Shape::Lago(_) | Shape::OpenMeter(_) => 100,
        }
    }

    pub fn fit(&self, record: &Record, now: Timestamp) -> Fit {
        match &self.shape {
            Shape::Webhook(_) => Fit::Yes,
            Shape::Stripe(mapping) => stripe::fit(mapping, record, now),
            Shape::Lago(mapping) | Shape::OpenMeter(mapping) => {
                mapping.event(record).err().unwrap_or(Fit::Yes)
            }
        }
    }

    pub async fn send(&self, cluster: &str, records: &[Record]) -> Result<(), NotTaken> {
        let caller = &self.caller;
        match &self.shape {
            Shape::Webhook(batch) => webhook::send(caller, cluster, records, *batch > 1).await,
            Shape::Stripe(mapping) => stripe::send(caller, mapping, records).await,
            Shape::Lago(mapping) => lago::send(caller, mapping, records).await,
            Shape::OpenMeter(mapping) => openmeter::send(caller, mapping, cluster, records).await,
        }
    }

    pub async fn check(&self, cluster: &str) -> Result<String, String> {
        let caller = &self.caller;
        let (mapping, known) = match &self.shape {
            Shape::Webhook(batch) => return webhook::check(caller, cluster, *batch > 1).await,
            Shape::Stripe(mapping) => (mapping, stripe::meters(caller).await?),
            Shape::Lago(mapping) => (mapping, lago::meters(caller).await?),
            Shape::OpenMeter(mapping) => (mapping, openmeter::meters(caller).await?),
        };
        let found = mapping.check_meters(&self.meters, &known)?;
        if let Shape::OpenMeter(_) = self.shape {
            openmeter::check_deduplication(caller, cluster).await?;
        }
        Ok(found)
    }
}
