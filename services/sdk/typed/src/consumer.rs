//! A consumer that decodes events into Rust values, using their registered schemas.

use meridian_sdk::{
    Client, ConsumedEvent, Consumer, ConsumerOptions, FilterFailure, Gap, GapPolicy, Item, Mark,
};

use crate::deserializer::Deserializer;
use crate::error::{DecodeError, TypedError};
use crate::schema::ValueSchema;

/// An item returned by [`TypedConsumer::next`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum TypedItem<T> {
    /// An event that was decoded.
    Event {
        /// The decoded value. `None` is a tombstone.
        value: Option<T>,
        /// The event as it is stored.
        event: ConsumedEvent,
    },
    /// An event that cannot be decoded. The consumer continues after it.
    Undecodable {
        /// Why the event cannot be decoded.
        error: DecodeError,
        /// The event as it is stored.
        event: ConsumedEvent,
    },
    /// A range of offsets that no reachable region stores.
    Gap(Gap),
    /// A progress report, with the cursor to resume from.
    Mark(Mark),
}

/// A [`Consumer`] whose events have values of type `T`.
pub struct TypedConsumer<T> {
    consumer: Consumer,
    deserializer: Deserializer<T>,
    gap_policy: Option<GapPolicy>,
    /// An event whose schema is being fetched. It is kept here so that an error or a cancellation does not skip it.
    event_awaiting_schema: Option<ConsumedEvent>,
}

impl<T> TypedConsumer<T> {
    /// Creates a consumer for a stream. It connects on the first call to [`TypedConsumer::next`].
    ///
    /// # Errors
    /// The errors of [`Client::consumer`].
    pub fn new(
        client: &Client,
        stream: &str,
        schema: &ValueSchema<T>,
        options: ConsumerOptions,
    ) -> Result<Self, TypedError> {
        let consumer = client.consumer(stream, options)?;
        Ok(Self {
            consumer,
            deserializer: Deserializer::new(client, stream, schema),
            gap_policy: None,
            event_awaiting_schema: None,
        })
    }

    /// Applies `policy` to gaps instead of returning [`TypedItem::Gap`].
    #[must_use]
    pub fn on_gap(mut self, policy: GapPolicy) -> Self {
        self.gap_policy = Some(policy);
        self
    }

    /// Delivers only the events that match a CEL expression. See [`Consumer::filter`].
    #[must_use]
    pub fn filter(self, expression: impl Into<String>) -> Self {
        Self { consumer: self.consumer.filter(expression), ..self }
    }

    /// Sets a callback for events on which the filter cannot be evaluated. See [`Consumer::on_filter_failure`].
    #[must_use]
    pub fn on_filter_failure(self, callback: impl Fn(&FilterFailure) + Send + Sync + 'static) -> Self {
        Self { consumer: self.consumer.on_filter_failure(callback), ..self }
    }

    /// Waits for the next item. This method is cancel safe.
    ///
    /// # Errors
    /// The errors of [`Consumer::next`], or [`TypedError::Registry`] if an event's schema could not be fetched. The next
    /// call then tries that event again.
    pub async fn next(&mut self) -> Result<TypedItem<T>, TypedError> {
        let event = match self.event_awaiting_schema.clone() {
            Some(event) => event,
            None => match self.next_stored_item().await? {
                Item::Event(event) => self.event_awaiting_schema.insert(event).clone(),
                Item::Gap(gap) => return Ok(TypedItem::Gap(gap)),
                Item::Mark(mark) => return Ok(TypedItem::Mark(mark)),
            },
        };
        let value = self.deserializer.value(&event).await?;
        self.event_awaiting_schema = None;
        Ok(match value {
            Ok(value) => TypedItem::Event { value, event },
            Err(error) => TypedItem::Undecodable { error, event },
        })
    }

    async fn next_stored_item(&mut self) -> Result<Item, TypedError> {
        Ok(match self.gap_policy {
            Some(policy) => self.consumer.next_with(policy).await?,
            None => self.consumer.next().await?,
        })
    }
}
