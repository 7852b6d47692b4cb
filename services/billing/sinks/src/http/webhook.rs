//! Sends CloudEvents to a webhook in structured or batched mode, signed according to Standard Webhooks `v1`
//! (standardwebhooks.com).

use aws_lc_rs::{digest, hmac};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::Request;
use http::header::CONTENT_TYPE;
use meridian_types::{Clock as _, SystemClock};
use meridian_wire::v1::invoice::Kind;
use serde_json::{Value, json};

use super::client::{HttpClient, HttpResponse};
use super::cloud_event::{self, BATCH_MEDIA_TYPE, SINGLE_EVENT_MEDIA_TYPE};
use crate::outcome::DeliveryError;
use crate::record::{ExportRecord, RecordBody};
use crate::secret::Secret;

/// Parses the signing keys in a webhook's secret. During key rotation, the secret contains several keys, separated by
/// whitespace.
pub(super) fn signing_keys(secret: Option<&Secret>) -> Result<Vec<hmac::Key>, String> {
    let parse_key = |text: &str| {
        let key_bytes = STANDARD.decode(text.strip_prefix("whsec_")?).ok()?;
        (24..=64).contains(&key_bytes.len()).then(|| hmac::Key::new(hmac::HMAC_SHA256, &key_bytes))
    };
    let keys = secret.and_then(|secret| secret.reveal().split_whitespace().map(parse_key).collect());
    keys.ok_or_else(|| {
        "the secret must be whsec_ followed by 24 to 64 bytes in base64; generate one with `echo \
         whsec_$(openssl rand -base64 32)`"
            .to_owned()
    })
}

pub(super) async fn send_records(
    client: &HttpClient,
    cluster: &str,
    records: &[ExportRecord],
    is_batched: bool,
) -> Result<(), DeliveryError> {
    let events = records.iter().map(|record| {
        let (kind, subject) = match &record.body {
            RecordBody::ResolvedUsage(usage) if usage.entry.adjustment_reason.is_some() => {
                ("meridian.usage.adjusted", &usage.tenant)
            }
            RecordBody::ResolvedUsage(usage) => ("meridian.usage.sealed", &usage.tenant),
            RecordBody::Invoice(invoice) if invoice.kind() == Kind::CreditNote => {
                ("meridian.credit_note.sealed", &invoice.organisation)
            }
            RecordBody::Invoice(invoice) => ("meridian.invoice.sealed", &invoice.organisation),
        };
        cloud_event::build_cloud_event(cluster, &record.id, kind, subject, record.time(), record.to_json())
    });
    post_events(client, events.collect(), is_batched).await.map_err(DeliveryError::retryable)?.into_result()
}

/// Sends a test event, which is the only way to verify that the signature is accepted.
pub(super) async fn send_test_event(
    client: &HttpClient,
    cluster: &str,
    is_batched: bool,
) -> Result<String, String> {
    let now = SystemClock.now();
    let event = cloud_event::build_cloud_event(
        cluster,
        &format!("check-{}", now.0),
        "meridian.check",
        "check",
        now,
        json!({}),
    );
    let response = post_events(client, vec![event], is_batched).await?;
    if response.status.is_success() {
        Ok("the endpoint accepted a signed event of type meridian.check".to_owned())
    } else {
        Err(response.into_summary())
    }
}

async fn post_events(
    client: &HttpClient,
    events: Vec<Value>,
    is_batched: bool,
) -> Result<HttpResponse, String> {
    let event_ids = events.iter().filter_map(|event| event["id"].as_str()).collect::<Vec<_>>().join(" ");
    let (id, media_type, body) = match &events[..] {
        [event] if !is_batched => (event_ids, SINGLE_EVENT_MEDIA_TYPE, event.to_string()),
        _ => {
            let ids_digest = URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, event_ids.as_bytes()));
            (format!("batch-{ids_digest}"), BATCH_MEDIA_TYPE, Value::from(events).to_string())
        }
    };
    let secret = client.read_secret()?;
    let unix_seconds = SystemClock.now().0 / 1000;
    let signed_payload = format!("{id}.{unix_seconds}.{body}");
    let sign =
        |key: &hmac::Key| format!("v1,{}", STANDARD.encode(hmac::sign(key, signed_payload.as_bytes())));
    let signatures: Vec<String> = signing_keys(secret.as_ref())?.iter().map(sign).collect();
    let request = Request::post(&client.url)
        .header(CONTENT_TYPE, format!("{media_type}; charset=utf-8"))
        .header("webhook-id", id)
        .header("webhook-timestamp", unix_seconds)
        .header("webhook-signature", signatures.join(" "));
    client.call(request, body, secret.as_ref()).await
}
