//! Sends meter events to Stripe, one form request each (docs.stripe.com/api/billing/meter-event/create).

use std::fmt::Write as _;

use meridian_rating::{Decimal, Month, scaled};
use meridian_types::{Clock as _, SystemClock, Timestamp};

use super::client::HttpClient;
use super::customer::RemoteMeter;
use crate::config::ServiceMapping;
use crate::outcome::{DeliveryError, Eligibility};
use crate::record::{Record, UsageEntry, rfc3339};

/// Stripe accepts events up to 35 days old. One hour is reserved for clock skew and retries.
const MAX_AGE_MS: u64 = (35 * 24 - 1) * 3_600_000;
/// How far in the future a meter event may be dated. Stripe allows five minutes, which leaves one minute of margin.
const MAX_AHEAD_MS: u64 = 4 * 60_000;
/// Stripe values have at most 15 digits. Byte-seconds can exceed that, and are then split into several events.
const MAX_VALUE: i128 = 999_999_999_999_999;
/// Maximum number of Stripe meter events that one usage record is split into. Storing 1 PiB for an hour needs 4,054.
const MAX_PARTS: i128 = 100_000;

/// Values in a configured unit have at most this many decimals.
const MAX_DECIMALS: u32 = 12;

/// The quantity in the meter's configured unit, as digits and a number of decimals. It is rounded towards zero to fit into one value,
/// unless its whole part alone is too long.
fn convert(mapping: &ServiceMapping, used: &UsageEntry) -> (i128, u32) {
    let Some((_, unit)) = mapping.units.iter().find(|(meter, _)| *meter == used.meter) else {
        return (used.quantity, 0);
    };
    let size = unit.size(Month::of(used.from));
    let digits = |decimals: u32| {
        i128::try_from(scaled(used.quantity.unsigned_abs(), 10_u128.pow(decimals), size)).unwrap_or(i128::MAX)
    };
    let decimals = (0..=MAX_DECIMALS).rev().find(|decimals| digits(*decimals) <= MAX_VALUE).unwrap_or(0);
    (digits(decimals) * used.quantity.signum(), decimals)
}

pub(super) fn classify(mapping: &ServiceMapping, record: &Record, now: Timestamp) -> Eligibility {
    match mapping.event(record).map(|event| &event.usage.used) {
        Err(eligibility) => eligibility,
        // Reject usage that is too old instead of redating it, because Stripe would then bill it in another period.
        Ok(used) if now.0.saturating_sub(used.from.0) > MAX_AGE_MS => Eligibility::Ineligible(format!(
            "Stripe rejects usage older than 35 days, and this usage is from {}; bill this usage \
             manually, or skip it with `since`",
            rfc3339(used.from)
        )),
        Ok(used) if convert(mapping, used).0.saturating_abs() > MAX_VALUE * MAX_PARTS => {
            Eligibility::Ineligible(format!(
                "a quantity of {} {} exceeds Stripe's maximum value; bill this usage manually",
                used.quantity,
                used.meter.unit()
            ))
        }
        Ok(_) => Eligibility::Eligible,
    }
}

pub(super) async fn send(
    client: &HttpClient,
    mapping: &ServiceMapping,
    records: &[Record],
) -> Result<(), DeliveryError> {
    for event in mapping.events(records) {
        let used = &event.usage.used;
        if used.from.0 > SystemClock.now().0.saturating_add(MAX_AHEAD_MS) {
            let reason = format!(
                "the usage from {} is ahead of this machine's clock, and Stripe rejects future timestamps",
                rfc3339(used.from)
            );
            return Err(DeliveryError::retryable(reason));
        }
        let ((mut remaining, decimals), mut part) = (convert(mapping, used), 1);
        while remaining != 0 {
            let value = remaining.clamp(-MAX_VALUE, MAX_VALUE);
            let identifier = if part == 1 { event.id.to_owned() } else { format!("{}-{part}", event.id) };
            let body = encode_form(&[
                ("event_name", &event.meter_name),
                ("identifier", &identifier),
                ("timestamp", &(used.from.0 / 1000).to_string()),
                ("payload[stripe_customer_id]", event.customer),
                ("payload[value]", &Decimal::from_i128_with_scale(value, decimals).normalize().to_string()),
            ]);
            let response =
                client.post("/v1/billing/meter_events", "application/x-www-form-urlencoded", body).await?;
            // Stripe's duplicate error has no code, so match its message.
            let is_duplicate = response.json()["error"]["message"].as_str().is_some_and(|message| {
                message.contains(&format!("already exists with identifier {identifier}"))
            });
            if !is_duplicate {
                response.into_result()?;
            }
            (remaining, part) = (remaining - value, part + 1);
        }
    }
    Ok(())
}

/// Lists Stripe's first 100 active meters.
pub(super) async fn list_meters(client: &HttpClient) -> Result<Vec<RemoteMeter>, String> {
    let required = [
        ("default_aggregation.formula", "sum"),
        // `event_time_window` must be unset, or Stripe keeps only the last event of each hour or day.
        ("event_time_window", ""),
        ("value_settings.event_payload_key", "value"),
        ("customer_mapping.event_payload_key", "stripe_customer_id"),
    ];
    let list = client.get("/v1/billing/meters?status=active&limit=100").await?;
    Ok(RemoteMeter::parse_list(&list["data"], "event_name", &required))
}

fn encode_form(fields: &[(&str, &str)]) -> String {
    let percent_encode = |text: &str| {
        text.bytes().fold(String::new(), |mut output, byte| {
            if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
                output.push(byte.into());
            } else {
                // Writing to a string does not fail.
                let _ = write!(output, "%{byte:02X}");
            }
            output
        })
    };
    fields
        .iter()
        .map(|(key, value)| format!("{}={}", percent_encode(key), percent_encode(value)))
        .collect::<Vec<_>>()
        .join("&")
}
