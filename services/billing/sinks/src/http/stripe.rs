//! Sends meter events to Stripe, one form request each (docs.stripe.com/api/billing/meter-event/create).

use std::fmt::Write as _;

use meridian_rating::{Decimal, Month, scaled};
use meridian_types::{Clock as _, SystemClock, Timestamp};

use super::caller::Caller;
use super::customer::RemoteMeter;
use crate::config::Mapping;
use crate::record::{Record, Used, rfc3339};
use crate::verdict::{Fit, NotTaken};

/// Stripe accepts events up to 35 days old. One hour is reserved for clock skew and retries.
const OLDEST_MS: u64 = (35 * 24 - 1) * 3_600_000;
/// Stripe accepts timestamps up to five minutes in the future.
const AHEAD_MS: u64 = 4 * 60_000;
/// Stripe values have at most 15 digits. Byte-seconds can exceed that, and are then split into several events.
const LARGEST: i128 = 999_999_999_999_999;
/// The maximum number of events per record. Storing 1 PiB for an hour needs 4,054.
const PARTS: i128 = 100_000;

/// Values in a configured unit have at most this many decimals.
const DECIMALS: u32 = 12;

/// The quantity in the meter's configured unit, as digits and a number of decimals. It is rounded towards zero to fit into one value,
/// unless its whole part alone is too long.
fn convert(mapping: &Mapping, used: &Used) -> (i128, u32) {
    let Some((_, unit)) = mapping.units.iter().find(|(meter, _)| *meter == used.meter) else {
        return (used.quantity, 0);
    };
    let size = unit.size(Month::of(used.from));
    let digits = |decimals: u32| {
        i128::try_from(scaled(used.quantity.unsigned_abs(), 10_u128.pow(decimals), size)).unwrap_or(i128::MAX)
    };
    let decimals = (0..=DECIMALS).rev().find(|decimals| digits(*decimals) <= LARGEST).unwrap_or(0);
    (digits(decimals) * used.quantity.signum(), decimals)
}

pub(super) fn fit(mapping: &Mapping, record: &Record, now: Timestamp) -> Fit {
    match mapping.event(record).map(|event| &event.usage.used) {
        Err(fit) => fit,
        // Changing the timestamp would bill the usage in another period.
        Ok(used) if now.0.saturating_sub(used.from.0) > OLDEST_MS => Fit::No(format!(
            "Stripe rejects usage older than 35 days, and this usage is from {}; bill this usage \
             manually, or skip it with `since`",
            rfc3339(used.from)
        )),
        Ok(used) if convert(mapping, used).0.saturating_abs() > LARGEST * PARTS => Fit::No(format!(
            "a quantity of {} {} exceeds Stripe's maximum value; bill this usage manually",
            used.quantity,
            used.meter.unit()
        )),
        Ok(_) => Fit::Yes,
    }
}

pub(super) async fn send(caller: &Caller, mapping: &Mapping, records: &[Record]) -> Result<(), NotTaken> {
    for event in mapping.events(records) {
        let used = &event.usage.used;
        if used.from.0 > SystemClock.now().0.saturating_add(AHEAD_MS) {
            let why = format!(
                "the usage from {} is ahead of this machine's clock, and Stripe rejects future timestamps",
                rfc3339(used.from)
            );
            return Err(NotTaken::later(why));
        }
        let ((mut rest, decimals), mut part) = (convert(mapping, used), 1);
        while rest != 0 {
            let value = rest.clamp(-LARGEST, LARGEST);
            let identifier = if part == 1 { event.id.to_owned() } else { format!("{}-{part}", event.id) };
            let body = form(&[
                ("event_name", &event.name),
                ("identifier", &identifier),
                ("timestamp", &(used.from.0 / 1000).to_string()),
                ("payload[stripe_customer_id]", event.customer),
                ("payload[value]", &Decimal::from_i128_with_scale(value, decimals).normalize().to_string()),
            ]);
            let answer =
                caller.post("/v1/billing/meter_events", "application/x-www-form-urlencoded", body).await?;
            // Stripe's duplicate error has no code, so match its message.
            let is_there = answer.json()["error"]["message"].as_str().is_some_and(|message| {
                message.contains(&format!("already exists with identifier {identifier}"))
            });
            if !is_there {
                answer.verdict()?;
            }
            (rest, part) = (rest - value, part + 1);
        }
    }
    Ok(())
}

/// Lists Stripe's first 100 active meters.
pub(super) async fn meters(caller: &Caller) -> Result<Vec<RemoteMeter>, String> {
    let required = [
        ("default_aggregation.formula", "sum"),
        // With a window, Stripe keeps only the last event of each hour or day.
        ("event_time_window", ""),
        ("value_settings.event_payload_key", "value"),
        ("customer_mapping.event_payload_key", "stripe_customer_id"),
    ];
    let list = caller.get("/v1/billing/meters?status=active&limit=100").await?;
    Ok(RemoteMeter::all(&list["data"], "event_name", &required))
}

fn form(fields: &[(&str, &str)]) -> String {
    let encoded = |text: &str| {
        text.bytes().fold(String::new(), |mut all, byte| {
            if byte.is_ascii_alphanumeric() || b"-_.".contains(&byte) {
                all.push(byte.into());
            } else {
                // Writing to a string does not fail.
                let _ = write!(all, "%{byte:02X}");
            }
            all
        })
    };
    fields
        .iter()
        .map(|(key, value)| format!("{}={}", encoded(key), encoded(value)))
        .collect::<Vec<_>>()
        .join("&")
}
