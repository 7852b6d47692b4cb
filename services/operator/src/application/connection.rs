//! Caches the operator's connections to Meridian regions, through which it manages streams and other resources.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Namespace;
use kube::Api;
use meridian_resources::ClusterReconciler;
use meridian_sdk::{Admin, ClientOptions};
use tokio::sync::Mutex;

use super::failure::ReconcileFailure;
use super::item::RegionKey;
use super::keys;
use crate::region::client_for_region;
use crate::region::crd::MeridianRegion;
use crate::region::credentials::read_owner_credentials;
use crate::region::render::KAFKA_PORT;

/// A cached connection is checked again after this time, to pick up a new CA, key or listener.
const CONNECTION_TTL: Duration = Duration::from_secs(30);
/// How long a failed attempt to connect to a region is cached. Meanwhile the region's jobs fail at once, so that they
/// do not delay other regions' jobs.
const CONNECT_FAILURE_TTL: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub struct RegionConnection {
    pub cluster: ClusterReconciler,
    pub admin_client: Admin,
    /// The distinctive expiry time by which the operator recognises the API keys that it created.
    pub operator_key_expiry_ms: u64,
    pub settings: ClientSettings,
    owner_api_key: String,
}

/// An application's settings for connecting to a region, apart from its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientSettings {
    pub endpoint: String,
    /// The CA certificates, as PEM.
    pub ca_bundle: String,
    /// `None` if the region has no Kafka listener.
    pub kafka_bootstrap_servers: Option<String>,
}

/// The result of the last attempt to connect, and the time at which that result expires.
type CachedConnectResult = Mutex<Option<(Result<Arc<RegionConnection>, ReconcileFailure>, Instant)>>;

pub struct RegionConnectionCache {
    client: kube::Client,
    results_by_region: Mutex<HashMap<RegionKey, Arc<CachedConnectResult>>>,
}

impl RegionConnectionCache {
    pub fn new(client: kube::Client) -> Self {
        Self { client, results_by_region: Mutex::default() }
    }

    pub async fn get(&self, region: &RegionKey) -> Result<Arc<RegionConnection>, ReconcileFailure> {
        let slot = self.results_by_region.lock().await.entry(region.clone()).or_default().clone();
        let mut slot = slot.lock().await;
        if let Some((result, valid_until)) = &*slot
            && Instant::now() < *valid_until
        {
            return result.clone();
        }
        let previous = slot.take().and_then(|(result, _)| result.ok());
        let result = tokio::time::timeout(CONNECT_TIMEOUT, Box::pin(self.connect(region, previous)))
            .await
            .unwrap_or_else(|_| Err(format!("no response within {CONNECT_TIMEOUT:?}; see its conditions")))
            .map_err(|cause| ReconcileFailure::unavailable(format!("cannot connect to {region}: {cause}")));
        let ttl = if result.is_ok() { CONNECTION_TTL } else { CONNECT_FAILURE_TTL };
        *slot = Some((result.clone(), Instant::now() + ttl));
        result
    }

    /// Closes the connections of regions that are no longer used.
    pub async fn retain(&self, is_used: impl Fn(&RegionKey) -> bool) {
        self.results_by_region.lock().await.retain(|region, _| is_used(region));
    }

    /// Connects to a region. Reuses `previous` if it still works and is up to date, to keep its TLS connection for each
    /// tenant.
    async fn connect(
        &self,
        key: &RegionKey,
        previous: Option<Arc<RegionConnection>>,
    ) -> Result<Arc<RegionConnection>, String> {
        let RegionKey { namespace, name } = key;
        let regions = Api::<MeridianRegion>::namespaced(self.client.clone(), namespace);
        let region = regions
            .get(name)
            .await
            .map_err(|error| ReconcileFailure::from_kube_error("read it", &error).message)?;
        let owner =
            read_owner_credentials(&self.client, namespace, name).await.map_err(|error| error.to_string())?;
        let owner = owner.ok_or("its owner Secret does not exist")?;
        let kafka_bootstrap_servers =
            region.spec.listeners.kafka.then(|| format!("{name}.{namespace}.svc:{KAFKA_PORT}"));
        let settings =
            ClientSettings { endpoint: owner.endpoint, ca_bundle: owner.ca_bundle, kafka_bootstrap_servers };
        let connection = match previous {
            Some(previous) if previous.settings == settings && previous.owner_api_key == owner.api_key => {
                previous
            }
            _ => Arc::new(Box::pin(self.open(key, settings, owner.api_key)).await?),
        };
        connection.admin_client.who_am_i().await.map_err(|error| error.to_string())?;
        Ok(connection)
    }

    async fn open(
        &self,
        key: &RegionKey,
        settings: ClientSettings,
        owner_api_key: String,
    ) -> Result<RegionConnection, String> {
        let client = client_for_region(&self.client, &key.namespace, &key.name)
            .await
            .map_err(|error| error.to_string())?;
        let options = ClientOptions {
            attempt_timeout: REQUEST_TIMEOUT,
            retry_for: REQUEST_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = client.with_options(options.clone()).map_err(|error| error.to_string())?;
        // By convention, the UID of this namespace identifies a Kubernetes cluster.
        let system = Api::<Namespace>::all(self.client.clone()).get_metadata("kube-system").await;
        let system = system.map_err(|error| {
            ReconcileFailure::from_kube_error("read namespace kube-system", &error).message
        })?;
        let operator_key_expiry_ms = keys::operator_key_expiry_ms(&system.metadata.uid.unwrap_or_default());
        let admin_client = client.admin();
        Ok(RegionConnection {
            cluster: ClusterReconciler::new(client, options),
            admin_client,
            operator_key_expiry_ms,
            settings,
            owner_api_key,
        })
    }
}
