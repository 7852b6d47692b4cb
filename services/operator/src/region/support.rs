//! Keeps the objects up to date that need no ordering: certificates, credentials, Services and the disruption budget.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt as _;
use kube::api::DeleteParams;
use parking_lot::Mutex;

use super::crd::{MeridianRegion, REGION_LABEL};
use super::credentials::{self, OwnerCredentials};
use super::observation::Problem;
use super::render::{self, ClusterSeed};
use super::state::RegionState;
use super::step_error::StepError;
use super::{certificates, objects};

/// While a region takes many quick steps, its supporting objects are checked only this often.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Default)]
pub struct Support {
    pub owner: Option<OwnerCredentials>,
    pub join_endpoint: Option<String>,
    pub certificates: Option<CertificateStatus>,
    /// Why an object could not be updated. The nodes are managed regardless.
    pub problem: Option<Problem>,
}

#[derive(Clone)]
pub struct CertificateStatus {
    pub is_ready: bool,
    pub reason: &'static str,
    pub message: String,
    /// In seconds since the Unix epoch.
    pub expires_at: Option<i64>,
}

/// What the supporting objects of a region depend on.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Inputs {
    resource_uid: String,
    /// Also changes when the resource is deleted.
    generation: Option<i64>,
    node_ids: Vec<u32>,
}

#[derive(Default)]
pub struct SupportCache(Mutex<BTreeMap<Inputs, (Instant, Support)>>);

impl SupportCache {
    pub async fn reconcile(
        &self,
        client: &kube::Client,
        region: &MeridianRegion,
        state: &RegionState,
        seed: &ClusterSeed,
    ) -> Support {
        let inputs = Inputs {
            resource_uid: state.resource_uid.clone(),
            generation: region.metadata.generation,
            node_ids: state.nodes.iter().map(|node| node.id).collect(),
        };
        if let Some(support) = self.recent(&inputs) {
            return support;
        }
        let mut support = Support::default();
        let secrets = Box::pin(update_secrets(client, region, seed, &inputs.node_ids, &mut support)).await;
        let services = Box::pin(update_services(client, region, &inputs)).await;
        if support.owner.is_none() {
            let (namespace, name) = (region.namespace().unwrap_or_default(), region.name_any());
            support.owner = credentials::read_owner(client, &namespace, &name).await.ok().flatten();
        }
        support.problem = secrets
            .and(services)
            .err()
            .map(|error| Problem { reason: error.reason(), message: error.to_string() });
        let mut entries = self.0.lock();
        entries.retain(|key, _| key.resource_uid != inputs.resource_uid);
        if support.problem.is_none() && support.certificates.as_ref().is_some_and(|status| status.is_ready) {
            entries.insert(inputs, (Instant::now(), support.clone()));
        }
        support
    }

    fn recent(&self, inputs: &Inputs) -> Option<Support> {
        let mut entries = self.0.lock();
        entries.retain(|_, (checked_at, _)| checked_at.elapsed() < RECHECK_INTERVAL);
        entries.get(inputs).map(|(_, support)| support.clone())
    }
}

async fn update_secrets(
    client: &kube::Client,
    region: &MeridianRegion,
    seed: &ClusterSeed,
    ids: &[u32],
    support: &mut Support,
) -> Result<(), StepError> {
    let join = credentials::read_join_secret(client, region).await?;
    support.join_endpoint = join.as_ref().map(|join| join.owner.endpoint.clone());
    let joined = join.as_ref().map(|join| &join.authorities);
    let report =
        Box::pin(certificates::reconcile(client, region, &seed.uuid, ids, joined, Timestamp::now())).await?;
    support.certificates = Some(CertificateStatus {
        is_ready: report.is_ready,
        reason: report.reason,
        message: report.message.clone(),
        expires_at: report.expires_at,
    });
    let owner =
        Box::pin(credentials::ensure_owner(client, region, join.as_ref(), &report.trust_bundle)).await?;
    // A joining region keeps the seed that it first reads, so the seed must list the founders.
    if !seed.founders.is_empty() {
        Box::pin(credentials::write_join_secret(client, region, seed, &owner.api_key, &report.authorities))
            .await?;
    }
    support.owner = Some(owner);
    Ok(())
}

async fn update_services(
    client: &kube::Client,
    region: &MeridianRegion,
    inputs: &Inputs,
) -> Result<(), StepError> {
    let api = objects::api::<Service>(client, region);
    let services = render::services(region, &inputs.node_ids);
    let existing = Box::pin(api.list(&objects::selector(region))).await?.items;
    for service in &services {
        let name = service.name_any();
        let is_ours = existing.iter().any(|other| other.name_any() == name);
        if !is_ours && Box::pin(api.get_opt(&name)).await?.is_some() {
            let message = format!(
                "Service {name} exists and does not belong to this region (label {REGION_LABEL}); delete it, or give \
                 the MeridianRegion another name"
            );
            return Err(StepError::blocked("NameConflict", message));
        }
        objects::apply(&api, service).await?;
    }
    for service in &existing {
        let name = service.name_any();
        if !services.iter().any(|wanted| wanted.name_any() == name) {
            Box::pin(api.delete_opt(&name, &DeleteParams::default())).await?;
        }
    }
    let budget = render::disruption_budget(region, inputs.node_ids.len());
    Ok(objects::apply(&objects::api(client, region), &budget).await?)
}
