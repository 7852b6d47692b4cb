//! A read-only Kafka client. It does not retry: transient failures are returned as [`ImportError::Unreachable`] for the
//! caller to retry.

mod connection;
mod groups;
mod log;
mod scram;
mod topics;

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;

use kafka_protocol::ResponseError;
use kafka_protocol::messages::BrokerId;
use kafka_protocol::protocol::Request;
use parking_lot::Mutex;

use self::connection::Connection;
pub(crate) use self::groups::{Committed, Group};
pub(crate) use self::log::{Edge, Place, Read};
pub(crate) use self::topics::{Configs, Topic};
use crate::ImportError;
use crate::settings::{Address, Settings};

/// A client of one Kafka cluster.
pub(crate) struct Kafka {
    settings: Settings,
    /// The broker addresses from the last metadata response.
    brokers: Mutex<BTreeMap<BrokerId, Address>>,
    /// The address that last responded to `call_any`.
    answered: Mutex<Option<Address>>,
    idle: Mutex<HashMap<Address, Vec<Connection>>>,
}

impl Kafka {
    /// Creates a client without connecting.
    pub fn new(settings: Settings) -> Self {
        Self { settings, brokers: Mutex::default(), answered: Mutex::default(), idle: Mutex::default() }
    }

    /// Sends a request to a broker, in the highest of `versions` that it supports.
    async fn ask<R: Request>(
        &self,
        broker: BrokerId,
        spoken: RangeInclusive<i16>,
        request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let address = self.brokers.lock().get(&broker).cloned();
        let address =
            address.ok_or_else(|| ImportError::Unreachable(format!("broker {} is unavailable", broker.0)))?;
        self.ask_at(&address, spoken, request).await.map_err(|error| match error {
            ImportError::Unreachable(why) if !self.settings.servers.contains(&address) => {
                ImportError::Unreachable(format!(
                    "{why} (broker {} advertises this address in advertised.listeners)",
                    broker.0
                ))
            }
            error => error,
        })
    }

    /// Sends a request to the first known address that responds.
    async fn ask_any<R: Request>(
        &self,
        spoken: RangeInclusive<i16>,
        request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let mut addresses: Vec<Address> = self.answered.lock().iter().cloned().collect();
        for address in self.settings.servers.iter().chain(self.brokers.lock().values()) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        let mut troubles = Vec::new();
        for address in addresses {
            match self.ask_at(&address, spoken.clone(), &request).await {
                Err(ImportError::Unreachable(why)) => troubles.push(why),
                answer => {
                    *self.answered.lock() = Some(address);
                    return answer;
                }
            }
        }
        Err(ImportError::Unreachable(troubles.join("; ")))
    }

    async fn ask_at<R: Request>(
        &self,
        address: &Address,
        spoken: RangeInclusive<i16>,
        request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let mut idle = self.idle.lock().get_mut(address).and_then(Vec::pop);
        loop {
            let is_new = idle.is_none();
            let mut connection = match idle.take() {
                Some(connection) => connection,
                None => Box::pin(Connection::open(address, &self.settings)).await?,
            };
            let version = connection.version::<R>(spoken.clone())?;
            match connection.ask(&request(version), version).await {
                Ok(answer) => {
                    self.idle.lock().entry(address.clone()).or_default().push(connection);
                    return Ok(answer);
                }
                // Retry on a new connection, because brokers close those that are idle or whose authentication has
                // expired.
                Err(_) if !is_new => {}
                // Brokers close unauthenticated connections without an error message.
                Err(error) if self.settings.login.is_none() && self.answered.lock().is_none() => {
                    return Err(ImportError::Unreachable(format!(
                        "{error}; if the broker requires authentication, set security.protocol=SASL_… in \
                         a --command-config file"
                    )));
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Converts a broker's error code into an error about `subject`.
fn check(code: i16, what: impl Fn() -> String) -> Result<(), ImportError> {
    use ResponseError::{ClusterAuthorizationFailed, GroupAuthorizationFailed, TopicAuthorizationFailed};
    match ResponseError::try_from_code(code) {
        None => Ok(()),
        Some(TopicAuthorizationFailed | GroupAuthorizationFailed | ClusterAuthorizationFailed) => {
            Err(ImportError::Refused(format!(
                "this Kafka user is not authorized to read {}: grant Read and DescribeConfigs on topics, \
                 and Describe on groups",
                what()
            )))
        }
        Some(error) if error.is_retriable() || error == ResponseError::UnknownServerError => Err(
            ImportError::Unreachable(format!("Kafka is temporarily unable to return {} ({error})", what())),
        ),
        Some(error) => {
            Err(ImportError::Refused(format!("Kafka rejected the request for {}: {error}", what())))
        }
    }
}
