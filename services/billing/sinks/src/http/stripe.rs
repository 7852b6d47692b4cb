//! Sends meter events to Stripe, one form request each (docs.stripe.com/api/billing/meter-event/create).

use std::fmt::Write as _;

use meridian_rating::{Decimal, Month, scale_by_ratio};
use meridian_types::{Clock as _, SystemClock, Timestamp};

use super::client::HttpClient;
use super::customer::BillingProviderMeter;
use crate::config::BillingProviderMapping;
use crate::outcome::{DeliveryError, RecordEligibility};
use crate::record::{ExportRecord, UsageEntry, format_rfc3339};

/// Stripe accepts events up to 35 days old. One hour is reserved for clock skew and retries.
const MAX_EVENT_AGE_MS: u64 = (35 * 24 - 1) * 3_600_000;
/// How far in the future a meter event may be dated. Stripe allows five minutes, which leaves one minute of margin.
const MAX_EVENT_TIME_AHEAD_MS: u64 = 4 * 60_000;
/// Stripe values have at most 15 digits. Byte-seconds can exceed that, and are then split into several events.
const MAX_STRIPE_EVENT_VALUE: i128 = 999_999_999_999_999;
/// Maximum number of Stripe meter events that one usage record is split into. Storing 1 PiB for an hour needs 4,054.
const MAX_STRIPE_EVENTS_PER_RECORD: i128 = 100_000;

/// Maximum number of decimal places in a usage quantity after conversion to the meter's configured unit.
const MAX_QUANTITY_DECIMAL_PLACES: u32 = 12;

/// Converts usage to the meter's configured unit. Returns the value as a scaled integer and its number of decimal
/// places. Decimal places are dropped to fit Stripe's 15-digit limit, but the whole part is never shortened.
fn to_stripe_quantity(mapping: &BillingProviderMapping, usage: &UsageEntry) -> (i128, u32) {
    let Some((_, unit)) = mapping.units.iter().find(|(meter, _)| *meter == usage.meter) else {
        return (usage.quantity, 0);
    };
    let unit_size = unit.size_in_base_units(Month::of(usage.window_start));
    let scale_to_decimals = |decimals: u32| {
        i128::try_from(scale_by_ratio(usage.quantity.unsigned_abs(), 10_u128.pow(decimals), unit_size))
            .unwrap_or(i128::MAX)
    };
    let decimals = (0..=MAX_QUANTITY_DECIMAL_PLACES)
        .rev()
        .find(|decimals| scale_to_decimals(*decimals) <= MAX_STRIPE_EVENT_VALUE)
        .unwrap_or(0);
    (scale_to_decimals(decimals) * usage.quantity.signum(), decimals)
}

pub(super) fn check_eligibility(
    mapping: &BillingProviderMapping,
    record: &ExportRecord,
    now: Timestamp,
) -> RecordEligibility {
    match mapping.billing_event(record).map(|event| &event.usage.entry) {
        Err(eligibility) => eligibility,
        // Reject usage that is too old instead of redating it, because Stripe would then bill it in another period.
        Ok(usage) if now.0.saturating_sub(usage.window_start.0) > MAX_EVENT_AGE_MS => {
            RecordEligibility::Ineligible(format!(
                "Stripe rejects usage older than 35 days, and this usage is from {}; bill this usage \
             manually, or skip it with `since`",
                format_rfc3339(usage.window_start)
            ))
        }
        Ok(usage)
            if to_stripe_quantity(mapping, usage).0.saturating_abs()
                > MAX_STRIPE_EVENT_VALUE * MAX_STRIPE_EVENTS_PER_RECORD =>
        {
            RecordEligibility::Ineligible(format!(
                "a quantity of {} {} exceeds Stripe's maximum value; bill this usage manually",
                usage.quantity,
                usage.meter.unit_name()
            ))
        }
        Ok(_) => RecordEligibility::Eligible,
    }
}

pub(super) async fn send_records(
    client: &HttpClient,
    mapping: &BillingProviderMapping,
    records: &[ExportRecord],
) -> Result<(), DeliveryError> {
    for event in mapping.billing_events(records) {
        let usage = &event.usage.entry;
        if usage.window_start.0 > SystemClock.now().0.saturating_add(MAX_EVENT_TIME_AHEAD_MS) {
            let reason = format!(
                "cannot send the usage from {} yet: that time is ahead of this machine's clock, and \
                 Stripe rejects future timestamps",
                format_rfc3339(usage.window_start)
            );
            return Err(DeliveryError::retryable(reason));
        }
        let ((mut remaining_value, decimals), mut part_number) = (to_stripe_quantity(mapping, usage), 1);
        while remaining_value != 0 {
            let event_value = remaining_value.clamp(-MAX_STRIPE_EVENT_VALUE, MAX_STRIPE_EVENT_VALUE);
            let identifier =
                if part_number == 1 { event.id.to_owned() } else { format!("{}-{part_number}", event.id) };
            let body = encode_form(&[
                ("event_name", &event.meter_name),
                ("identifier", &identifier),
                ("timestamp", &(usage.window_start.0 / 1000).to_string()),
                ("payload[stripe_customer_id]", event.customer),
                (
                    "payload[value]",
                    &Decimal::from_i128_with_scale(event_value, decimals).normalize().to_string(),
                ),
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
            (remaining_value, part_number) = (remaining_value - event_value, part_number + 1);
        }
    }
    Ok(())
}

/// Lists Stripe's first 100 active meters.
pub(super) async fn list_meters(client: &HttpClient) -> Result<Vec<BillingProviderMeter>, String> {
    let required_settings = [
        ("default_aggregation.formula", "sum"),
        // `event_time_window` must be unset, or Stripe keeps only the last event of each hour or day.
        ("event_time_window", ""),
        ("value_settings.event_payload_key", "value"),
        ("customer_mapping.event_payload_key", "stripe_customer_id"),
    ];
    let meter_list_response = client.get("/v1/billing/meters?status=active&limit=100").await?;
    Ok(BillingProviderMeter::parse_list(&meter_list_response["data"], "event_name", &required_settings))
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
