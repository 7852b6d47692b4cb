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
pub(crate) use self::groups::{CommittedOffset, KafkaGroup};
pub(crate) use self::log::{FetchResult, ListOffsetsTarget, TopicPartition};
pub(crate) use self::topics::{KafkaTopic, TopicConfig};
use crate::ImportError;
use crate::settings::{BrokerAddress, KafkaSettings};

/// A client of one Kafka cluster.
pub(crate) struct KafkaClient {
    settings: KafkaSettings,
    /// The broker addresses from the last metadata response.
    broker_addresses: Mutex<BTreeMap<BrokerId, BrokerAddress>>,
    /// The broker address that last responded to `call_any_broker`.
    last_responding_broker: Mutex<Option<BrokerAddress>>,
    idle_connections: Mutex<HashMap<BrokerAddress, Vec<Connection>>>,
}

impl KafkaClient {
    /// Creates a client without connecting.
    pub fn new(settings: KafkaSettings) -> Self {
        Self {
            settings,
            broker_addresses: Mutex::default(),
            last_responding_broker: Mutex::default(),
            idle_connections: Mutex::default(),
        }
    }

    /// Sends a request to a broker, in the highest of `versions` that it supports.
    async fn call<R: Request>(
        &self,
        broker: BrokerId,
        versions: RangeInclusive<i16>,
        build_request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let address = self.broker_addresses.lock().get(&broker).cloned();
        let address =
            address.ok_or_else(|| ImportError::Unreachable(format!("broker {} is unavailable", broker.0)))?;
        self.call_broker_at(&address, versions, build_request).await.map_err(|error| match error {
            ImportError::Unreachable(reason) if !self.settings.bootstrap_servers.contains(&address) => {
                ImportError::Unreachable(format!(
                    "{reason} (broker {} advertises this address in advertised.listeners)",
                    broker.0
                ))
            }
            error => error,
        })
    }

    /// Sends a request to the first known address that responds.
    async fn call_any_broker<R: Request>(
        &self,
        versions: RangeInclusive<i16>,
        build_request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let mut addresses: Vec<BrokerAddress> = self.last_responding_broker.lock().iter().cloned().collect();
        for address in self.settings.bootstrap_servers.iter().chain(self.broker_addresses.lock().values()) {
            if !addresses.contains(address) {
                addresses.push(address.clone());
            }
        }
        let mut errors = Vec::new();
        for address in addresses {
            match self.call_broker_at(&address, versions.clone(), &build_request).await {
                Err(ImportError::Unreachable(reason)) => errors.push(reason),
                response => {
                    *self.last_responding_broker.lock() = Some(address);
                    return response;
                }
            }
        }
        Err(ImportError::Unreachable(errors.join("; ")))
    }

    async fn call_broker_at<R: Request>(
        &self,
        address: &BrokerAddress,
        versions: RangeInclusive<i16>,
        build_request: impl Fn(i16) -> R,
    ) -> Result<R::Response, ImportError> {
        let mut idle_connection = self.idle_connections.lock().get_mut(address).and_then(Vec::pop);
        loop {
            let is_new_connection = idle_connection.is_none();
            let mut connection = match idle_connection.take() {
                Some(connection) => connection,
                None => Box::pin(Connection::open(address, &self.settings)).await?,
            };
            let version = connection.negotiate_version::<R>(versions.clone())?;
            match connection.call(&build_request(version), version).await {
                Ok(response) => {
                    self.idle_connections.lock().entry(address.clone()).or_default().push(connection);
                    return Ok(response);
                }
                // Retry on a new connection, because brokers close those that are idle or whose authentication has
                // expired.
                Err(_) if !is_new_connection => {}
                // Suggest authentication, because brokers close unauthenticated connections without an error message.
                Err(error)
                    if self.settings.credentials.is_none()
                        && self.last_responding_broker.lock().is_none() =>
                {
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
fn check_error_code(code: i16, subject: impl Fn() -> String) -> Result<(), ImportError> {
    use ResponseError::{ClusterAuthorizationFailed, GroupAuthorizationFailed, TopicAuthorizationFailed};
    match ResponseError::try_from_code(code) {
        None => Ok(()),
        Some(TopicAuthorizationFailed | GroupAuthorizationFailed | ClusterAuthorizationFailed) => {
            Err(ImportError::Rejected(format!(
                "this Kafka user is not authorized to read {}: grant Read and DescribeConfigs on topics, \
                 and Describe on groups",
                subject()
            )))
        }
        Some(error) if error.is_retriable() || error == ResponseError::UnknownServerError => {
            Err(ImportError::Unreachable(format!(
                "Kafka is temporarily unable to return {} ({error})",
                subject()
            )))
        }
        Some(error) => {
            Err(ImportError::Rejected(format!("Kafka rejected the request for {}: {error}", subject())))
        }
    }
}
