//! Publishes and consumes Rust values whose schemas are in Meridian's schema registry.
//!
//! Values use the wire format of Confluent's serializers, so Kafka applications can read and write the same streams.
//!
//! ```no_run
//! # async fn example(client: meridian_sdk::Client) -> Result<(), Box<dyn std::error::Error>> {
//! use meridian_sdk::{ConsumerOptions, PublisherOptions};
//! use meridian_typed::{TypedConsumer, TypedItem, TypedPublisher, ValueSchema};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Order {
//!     id: String,
//! }
//!
//! let text = r#"{"type": "record", "name": "Order", "fields": [{"name": "id", "type": "string"}]}"#;
//! let schema = ValueSchema::<Order>::avro(text);
//!
//! let publisher = TypedPublisher::new(&client, "orders", &schema, PublisherOptions::default()).await?;
//! publisher.send(&Order { id: "17".into() }).await?.await?;
//!
//! let mut consumer = TypedConsumer::new(&client, "orders", &schema, ConsumerOptions::default())?;
//! if let TypedItem::Event { value: Some(order), .. } = consumer.next().await? {
//!     println!("{}", order.id);
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Use a [`Serializer`] with a failover publisher, and a [`Deserializer`] with a consumer group or a work queue.

#![warn(missing_docs)]

mod consumer;
mod deserializer;
mod error;
mod publisher;
mod schema;
mod serializer;

pub use consumer::{TypedConsumer, TypedItem};
pub use deserializer::Deserializer;
pub use error::{DecodeError, TypedError};
pub use publisher::TypedPublisher;
pub use schema::ValueSchema;
pub use serializer::Serializer;
