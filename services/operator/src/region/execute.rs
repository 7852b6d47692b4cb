//! Carries out the planner's steps.

use std::fmt::Debug;

use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{ConfigMap, PersistentVolumeClaim, Pod, Secret, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::{Api, Resource, ResourceExt as _};
use meridian_sdk::{Admin, SdkError, topology, v1};
use meridian_types::{Incarnation, NodeId, Origin, RegionId, ShardId, ShardNo};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::cluster::Cluster;
use super::crd::{DeletionPolicy, MeridianRegion, NodeRecord, NodeState};
use super::objects::{self, Objects, REFRESHED_ANNOTATION, ZONE_ANNOTATION};
use super::observation::Observation;
use super::plan::{ReplicaMove, Step};
use super::render::{self, Renderer};
use super::state::RegionState;
use super::step_error::StepError;
use super::store::config_map_name;
use crate::finalizer;

/// Grace period for restarting a pod whose node is not running. It has nothing to hand over, and a hung init container
/// may ignore SIGTERM.
const IDLE_POD_GRACE_SECONDS: u32 = 2;

pub struct Executor<'a> {
    pub client: &'a kube::Client,
    pub cluster: Cluster<'a>,
    pub objects: &'a Objects,
    pub observed: &'a Observation,
    /// Renders the resource's spec, or the proven spec if the resource's is invalid.
    pub current: Renderer<'a>,
    pub proven: Renderer<'a>,
}

impl Executor<'_> {
    /// Returns the state to save, if the step changes it.
    pub async fn execute(&self, step: &Step) -> Result<Option<RegionState>, StepError> {
        let Cluster { region, state, .. } = self.cluster;
        match step {
            Step::Save(state) => return Ok(Some(RegionState::clone(state))),
            Step::CreateClaim(id) => {
                let claim = self.current.claim(&self.record(*id));
                Box::pin(self.api::<PersistentVolumeClaim>().create(&PostParams::default(), &claim)).await?;
            }
            Step::DeleteUnboundClaim(id) => {
                let claim = self.objects.claims.get(id);
                let resource_version = claim.and_then(|claim| claim.resource_version());
                let preconditions = Preconditions { uid: None, resource_version };
                self.delete_observed(claim, DeleteParams::default().preconditions(preconditions)).await?;
            }
            Step::ResizeClaim(id) => {
                let patch =
                    json!({"spec": {"resources": {"requests": {"storage": region.spec.storage.size}}}});
                self.patch::<PersistentVolumeClaim>(*id, patch).await?;
            }
            Step::CreatePod { node, from_proven_spec } => {
                let renderer = if *from_proven_spec { self.proven } else { self.current };
                objects::apply(&self.api(), &renderer.config_map(*node)?).await?;
                self.create_pod(renderer, *node, &PostParams::default()).await?;
            }
            Step::RefreshConfig(id) => {
                objects::apply(&self.api(), &self.current.config_map(*id)?).await?;
                let now = Timestamp::now().as_second().to_string();
                self.patch::<Pod>(*id, json!({"metadata": {"annotations": {REFRESHED_ANNOTATION: now}}}))
                    .await?;
            }
            Step::DeletePod(id) => {
                self.delete_observed(self.objects.pods.get(id), DeleteParams::default()).await?
            }
            Step::RestartPod(id) => {
                self.check_new_pod(*id).await?;
                let is_idle = self.observed.pods.get(id).is_some_and(|pod| !pod.is_running);
                let grace_period_seconds = is_idle.then_some(IDLE_POD_GRACE_SECONDS);
                let params = DeleteParams { grace_period_seconds, ..DeleteParams::default() };
                self.delete_observed(self.objects.pods.get(id), params).await?;
            }
            Step::Forget(id) => {
                self.delete_observed(self.objects.pods.get(id), DeleteParams::default()).await?;
                let name = render::node_name(region, *id);
                Box::pin(self.api::<ConfigMap>().delete_opt(&name, &DeleteParams::default())).await?;
                if region.spec.deletion_policy == DeletionPolicy::Delete {
                    self.delete_observed(self.objects.claims.get(id), DeleteParams::default()).await?;
                }
                return Ok(Some(state.with(|state| state.nodes.retain(|node| node.id != *id))));
            }
            Step::AddRegion => return Box::pin(self.add_region()).await,
            Step::Admit(id) => return Box::pin(self.admit(*id)).await,
            Step::SetReplicationFactor(replicas) => {
                Box::pin(self.admin()?.set_replication(*replicas)).await?
            }
            Step::Drain(id) => Box::pin(self.admin()?.drain_node(NodeId(*id), false)).await?,
            Step::Remove(id) => Box::pin(self.admin()?.remove_node(NodeId(*id))).await?,
            Step::MoveReplicas(moves) => Box::pin(self.move_replicas(moves)).await?,
            Step::RemoveRegion => {
                let request =
                    v1::RemoveRegionRequest { name: state.region_name.clone(), ..Default::default() };
                Box::pin(topology::remove_region(&self.admin()?, request)).await?;
            }
            Step::Finish => Box::pin(finish(self.client, region)).await?,
        }
        Ok(None)
    }

    fn api<K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>>(&self) -> Api<K> {
        objects::api(self.client, self.cluster.region)
    }

    fn admin(&self) -> Result<Admin, StepError> {
        Ok(self.cluster.admin_for_change(self.observed)?)
    }

    fn record(&self, id: u32) -> NodeRecord {
        self.cluster.state.node(id).cloned().expect("steps name recorded nodes")
    }

    async fn patch<K>(&self, id: u32, patch: serde_json::Value) -> Result<(), StepError>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let name = render::node_name(self.cluster.region, id);
        Box::pin(self.api::<K>().patch(&name, &PatchParams::default(), &Patch::Merge(patch))).await?;
        Ok(())
    }

    /// Deletes exactly the object that was observed, and never a successor of the same name.
    async fn delete_observed<K>(&self, object: Option<&K>, mut params: DeleteParams) -> Result<(), StepError>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
    {
        let Some(object) = object else { return Ok(()) };
        params.preconditions.get_or_insert_default().uid = object.uid();
        Box::pin(self.api::<K>().delete_opt(&object.name_any(), &params)).await?;
        Ok(())
    }

    async fn create_pod(
        &self,
        renderer: Renderer<'_>,
        id: u32,
        params: &PostParams,
    ) -> Result<(), StepError> {
        let record = self.record(id);
        let mut pod = Box::new(renderer.pod(&record)?);
        pod.annotations_mut().extend(record.zone.map(|zone| (ZONE_ANNOTATION.to_owned(), zone)));
        Box::pin(self.api::<Pod>().create(params, &pod)).await?;
        Ok(())
    }

    /// Fails if the API server finds the new pod invalid. Other errors are expected while the old pod exists, such as a
    /// name conflict or an exceeded quota.
    async fn check_new_pod(&self, id: u32) -> Result<(), StepError> {
        match self.create_pod(self.current, id, &PostParams { dry_run: true, field_manager: None }).await {
            Err(StepError::Kubernetes(kube::Error::Api(status))) if status.code == 422 => {
                Err(StepError::blocked("InvalidSpec", status.message.clone()))
            }
            _ => Ok(()),
        }
    }

    async fn add_region(&self) -> Result<Option<RegionState>, StepError> {
        let state = self.cluster.state;
        let request = v1::AddRegionRequest {
            name: state.region_name.clone(),
            founders: state.founders.clone(),
            shards: state.shards,
            ..Default::default()
        };
        match topology::add_region(&self.admin()?, request).await {
            Ok(_) => Ok(None),
            Err(error) if is_id_retired(&error) => Ok(Some(state.without_founders())),
            Err(error) => Err(error.into()),
        }
    }

    async fn admit(&self, id: u32) -> Result<Option<RegionState>, StepError> {
        let Cluster { region, state, .. } = self.cluster;
        let record = self.record(id);
        let request = v1::AddNodeRequest {
            cluster_uuid: state.cluster_uuid.clone(),
            node: id,
            region: state.region_name.clone(),
            disk_uuid: record.disk.unwrap_or_default(),
            peer: render::peer_url(region, id),
            client: render::client_url(region, id),
            replaces: record.replaces.filter(|replaced| state.node(*replaced).is_some()).unwrap_or(0),
            ..Default::default()
        };
        match self.admin()?.add_node(request).await {
            Ok(_) => Ok(None),
            Err(error) if is_id_retired(&error) => {
                Ok(Some(state.with_node(id, |node| node.state = NodeState::Removed)))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn move_replicas(&self, moves: &[ReplicaMove]) -> Result<(), StepError> {
        let admin = self.admin()?;
        for ReplicaMove { shard, from, to } in moves {
            // The cluster reported these numbers, and stores each in 16 bits.
            let origin = Origin {
                region: RegionId(shard.region as u16),
                incarnation: Incarnation(shard.incarnation as u16),
            };
            admin
                .move_shard(ShardId { origin, no: ShardNo(shard.number as u16) }, NodeId(*from), NodeId(*to))
                .await?;
        }
        Ok(())
    }
}

/// Whether the cluster refused a node ID because a removed node had it. Only the message says so: the catalog does not
/// list removed nodes.
fn is_id_retired(error: &SdkError) -> bool {
    matches!(error, SdkError::Refused(error) if error.message.contains("was permanently removed"))
}

/// Deletes the region's objects as its deletion policy says, and releases the resource.
pub async fn finish(client: &kube::Client, region: &MeridianRegion) -> Result<(), StepError> {
    let name = region.name_any();
    // A recreated resource needs these objects to use the retained disks.
    let retained = [config_map_name(region), render::owner_secret_name(&name), format!("{name}-ca")];
    delete_all::<Pod>(client, region, &[]).await?;
    delete_all::<Service>(client, region, &[]).await?;
    delete_all::<PodDisruptionBudget>(client, region, &[]).await?;
    delete_all::<Secret>(client, region, &retained).await?;
    delete_all::<ConfigMap>(client, region, &retained).await?;
    if region.spec.deletion_policy == DeletionPolicy::Delete {
        delete_all::<PersistentVolumeClaim>(client, region, &[]).await?;
        delete_all::<Secret>(client, region, &[]).await?;
        delete_all::<ConfigMap>(client, region, &[]).await?;
    }
    Ok(Box::pin(finalizer::remove(&objects::api(client, region), region)).await?)
}

/// Deletes the region's objects of one kind, apart from those named in `except`.
async fn delete_all<K>(client: &kube::Client, region: &MeridianRegion, except: &[String]) -> kube::Result<()>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned,
{
    let api = objects::api::<K>(client, region);
    for object in Box::pin(api.list(&objects::selector(region))).await?.items {
        let name = object.name_any();
        if !except.contains(&name) {
            Box::pin(api.delete_opt(&name, &DeleteParams::default())).await?;
        }
    }
    Ok(())
}
