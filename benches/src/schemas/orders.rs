//! Generates 1 KiB sample purchase orders in Avro, Protobuf and JSON, with the prefix that Confluent's serializers
//! write.

use bytes::Bytes;
use meridian_schema::framing::prepend_schema_id;
use meridian_schema::{Format, Schema};
use meridian_sdk::v1::{SchemaDefinition, SchemaFormat};
use rand::distr::{Alphanumeric, SampleString as _};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use crate::error::BenchError;
use crate::plan::VALUE_BYTES;

pub const AVRO_SCHEMA: &str = include_str!("order.avsc");
const PROTOBUF_SCHEMA: &str = include_str!("order.proto.txt");
const JSON_SCHEMA: &str = include_str!("order.schema.json");
/// The id of the first schema in a new cluster.
const SCHEMA_ID: u32 = 1;
/// Number of different sample orders. With only one, the CPU would predict every branch of a validator.
const ORDER_COUNT: usize = 500;

/// A schema, and event values that are valid for it.
pub struct OrderDataset {
    pub schema: Schema,
    pub definition: SchemaDefinition,
    /// The encoded orders. They are static, so that the load generator needs no reference counts.
    pub event_values: &'static [Bytes],
}

/// Returns the orders of each format.
pub fn generate_order_datasets() -> Result<[OrderDataset; 3], BenchError> {
    Ok([
        generate_order_dataset(Format::Avro, SchemaFormat::Avro, AVRO_SCHEMA)?,
        generate_order_dataset(Format::Protobuf, SchemaFormat::Protobuf, PROTOBUF_SCHEMA)?,
        generate_order_dataset(Format::Json, SchemaFormat::Json, JSON_SCHEMA)?,
    ])
}

fn generate_order_dataset(
    format: Format,
    api_format: SchemaFormat,
    text: &str,
) -> Result<OrderDataset, BenchError> {
    let schema = Schema::parse(format, text, &[]).map_err(|error| BenchError::other(error.to_string()))?;
    let mut rng = StdRng::seed_from_u64(1);
    let mut values = Vec::new();
    for _ in 0..ORDER_COUNT {
        values.push(Bytes::from_static(random_order(&schema, &mut rng)?.leak()));
    }
    let definition =
        SchemaDefinition { format: api_format.into(), text: text.to_owned(), ..Default::default() };
    Ok(OrderDataset { schema, definition, event_values: values.leak() })
}

/// Encodes an order with as many items as fit in [`VALUE_BYTES`], and a note that fills the rest.
fn random_order(schema: &Schema, rng: &mut StdRng) -> Result<Vec<u8>, BenchError> {
    let (id, customer) = (rng.random::<u128>(), rng.random_range(1..10_000_000_u32));
    let note = Alphanumeric.sample_string(rng, VALUE_BYTES);
    let encode = |items: &[Value], note_bytes: usize| {
        let order = json!({
            "id": format!("{id:032x}"),
            "created_at": 1_800_000_000_000 + u64::from(customer),
            "status": "PAID",
            "customer": {"id": customer, "email": format!("user{customer}@example.com"), "is_business": true},
            "items": items,
            "note": &note[..note_bytes],
        });
        match schema.encode_json(&order.to_string(), None) {
            Ok(body) => Ok(prepend_schema_id(SCHEMA_ID, &body)),
            Err(violation) => Err(BenchError::other(format!("cannot encode an order: {violation}"))),
        }
    };
    let mut items = Vec::new();
    while encode(&items, 0)?.len() <= VALUE_BYTES {
        let title_bytes = rng.random_range(20..60_usize);
        items.push(json!({
            "sku": format!("SKU-{:08}", rng.random_range(0..100_000_000_u32)),
            "title": Alphanumeric.sample_string(rng, title_bytes),
            "quantity": rng.random_range(1..200_u32),
            "price": f64::from(rng.random_range(1..100_000_u32)) / 100.0,
        }));
    }
    items.pop();
    encode(&items, VALUE_BYTES - encode(&items, 0)?.len())
}

#[cfg(test)]
mod tests {
    use meridian_schema::framing::Payload;

    use super::*;

    #[test]
    fn orders_are_valid_and_have_one_kibibyte() {
        for orders in generate_order_datasets().unwrap() {
            for value in orders.event_values {
                // A long note needs another byte for its length.
                assert!((VALUE_BYTES..=VALUE_BYTES + 1).contains(&value.len()), "{}", value.len());
                orders.schema.validate(&Payload::parse(value, None).unwrap()).unwrap();
            }
        }
    }
}
