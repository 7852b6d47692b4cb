//! A publisher that takes Rust values and encodes them with a registered schema.

use std::ops::Deref;

use meridian_sdk::{Client, Delivery, Event, Publisher, PublisherOptions};

use crate::error::TypedError;
use crate::schema::ValueSchema;
use crate::serializer::Serializer;

/// Publishes values of type `T`. It dereferences to its [`Publisher`], which has methods such as `flush`.
pub struct TypedPublisher<T> {
    publisher: Publisher,
    serializer: Serializer<T>,
}

impl<T> TypedPublisher<T> {
    /// Creates a publisher for a stream. Looks up the schema, and registers it if necessary.
    ///
    /// # Errors
    /// The errors of [`Client::publisher`] and [`Serializer::new`].
    pub async fn new(
        client: &Client,
        stream: &str,
        schema: &ValueSchema<T>,
        options: PublisherOptions,
    ) -> Result<Self, TypedError> {
        let publisher = client.publisher(stream, options).await?;
        Ok(Self { publisher, serializer: Serializer::new(client, stream, schema).await? })
    }

    /// Queues an event without a key. Await the [`Delivery`] for its acknowledgement.
    ///
    /// # Errors
    /// The errors of [`Serializer::event`] and [`Publisher::send`].
    pub async fn send(&self, value: &T) -> Result<Delivery, TypedError> {
        let event = self.serializer.event(value)?;
        Ok(self.publisher.send(event).await?)
    }

    /// Queues an event with a key. The key has no schema.
    ///
    /// # Errors
    /// See [`TypedPublisher::send`].
    pub async fn send_with_key(&self, key: impl Into<Vec<u8>>, value: &T) -> Result<Delivery, TypedError> {
        let key: Vec<u8> = key.into();
        let event = self.serializer.event(value)?.with_key(key);
        Ok(self.publisher.send(event).await?)
    }

    /// Queues an event after `configure` has set its options, such as [`Event::with_idempotency_key`] or
    /// [`Event::deliver_at`].
    ///
    /// # Errors
    /// See [`TypedPublisher::send`].
    pub async fn send_with(
        &self,
        value: &T,
        configure: impl FnOnce(Event) -> Event,
    ) -> Result<Delivery, TypedError> {
        let event = configure(self.serializer.event(value)?);
        Ok(self.publisher.send(event).await?)
    }
}

impl<T> Deref for TypedPublisher<T> {
    type Target = Publisher;

    fn deref(&self) -> &Publisher {
        &self.publisher
    }
}
