//! Topics: where they are, how far they go, and what an admin client does to them.
//!
//! Flows in: requests of clients that were let in. Flows out: answers in the version that was asked for. What a topic's settings, offsets and
//! ACLs mean on the bus is decided in pure modules (`settings`, `times`, `grants`); whether the client may do it, by the bus.

use futures::{StreamExt as _, stream};
use kafka_protocol::ResponseError;
use kafka_protocol::protocol::StrBytes;
use meridian_wire::{ApiError, Reason};

use crate::refusals;
pub(crate) use crate::topic::{find, internal, names};

pub(crate) mod acls;
pub(crate) mod admin;
pub(crate) mod configs;
mod grants;
mod group_configs;
pub(crate) mod log_dirs;
pub(crate) mod metadata;
pub(crate) mod offsets;
mod operations;
mod places;
pub(crate) mod producers;
mod rights;
mod settings;
mod stream_rows;
mod time_lookup;
mod times;

pub use settings::topic_rules;

/// So many things of a request are looked after at once.
const AT_ONCE: usize = 16;

/// What comes of all, in their order.
fn at_once<F: Future>(all: Vec<F>) -> impl Future<Output = Vec<F::Output>> {
    stream::iter(all).buffered(AT_ONCE).collect()
}

/// Why something is refused, as Kafka's clients hear it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Refused {
    error: ResponseError,
    message: String,
}

impl Refused {
    fn new(error: ResponseError, message: impl Into<String>) -> Self {
        Self { error, message: message.into() }
    }

    /// The same for changing what another region writes, or the internal topic.
    fn elsewhere(topic: &names::Topic, advice: &str) -> Self {
        if topic.is_internal() {
            return Self::new(ResponseError::TopicAuthorizationFailed, internal::ONLY_READ);
        }
        let (name, region, stream) = (topic.name(), &topic.writer().region, &topic.stream().name);
        let message = format!(
            "topic {name} is a read-only view of the events that region {region} publishes to stream \
         {stream}; {advice}"
        );
        Self::new(ResponseError::TopicAuthorizationFailed, message)
    }

    /// Why a stream cannot have the settings that a topic's configuration comes to.
    fn of_settings(error: ApiError) -> Self {
        match error.reason {
            Reason::InvalidArgument => Self::new(ResponseError::InvalidConfig, error.message),
            _ => error.into(),
        }
    }

    fn code(&self) -> i16 {
        self.error.code()
    }

    /// The same where a change was asked of the controller. There clients know no other "not now" than that it is elsewhere.
    fn code_of_change(&self) -> i16 {
        match self.error {
            ResponseError::NotLeaderOrFollower => ResponseError::NotController.code(),
            error => error.code(),
        }
    }

    fn text(self) -> Option<StrBytes> {
        Some(StrBytes::from_string(self.message))
    }
}

impl From<ApiError> for Refused {
    fn from(error: ApiError) -> Self {
        Self::new(refusals::error(&error), error.message)
    }
}
