//! Loads and saves a region's state, in the ConfigMap `NAME-state`.

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::PostParams;
use kube::{Api, ResourceExt as _};
use serde_json::json;

use super::crd::{MeridianRegion, REGION_LABEL};
use super::credentials;
use super::objects::{self, Objects};
use super::state::{Phase, RegionState};
use super::step_error::StepError;
use super::{quantity, render};

const STATE_KEY: &str = "state.json";

pub struct Store<'a> {
    client: &'a kube::Client,
    region: &'a MeridianRegion,
    /// Version of the ConfigMap as it was last read or written. `None` if it does not exist.
    resource_version: Option<String>,
}

pub fn config_map_name(region: &MeridianRegion) -> String {
    format!("{}-state", region.name_any())
}

/// Serialises the state for the resource's status, without the bulky proven spec.
pub fn backup(state: &RegionState) -> String {
    json!(state.with(|state| state.proven_spec = None)).to_string()
}

impl<'a> Store<'a> {
    /// Returns the saved state, which may belong to an earlier resource of the same name.
    pub async fn load(
        client: &'a kube::Client,
        region: &'a MeridianRegion,
    ) -> Result<(Self, Option<RegionState>), StepError> {
        let mut store = Self { client, region, resource_version: None };
        let name = config_map_name(region);
        let Some(config_map) = Box::pin(store.api().get_opt(&name)).await? else {
            let backup = region.status.as_ref().and_then(|status| status.state_backup.as_deref());
            let state: Option<RegionState> = backup.and_then(|text| serde_json::from_str(text).ok());
            if let Some(state) = state.as_ref().filter(|state| !state.is_finishing) {
                store.save(state).await?;
            }
            return Ok((store, state));
        };
        let text = config_map.data.as_ref().and_then(|data| data.get(STATE_KEY));
        let text = text.filter(|_| config_map.labels().contains_key(REGION_LABEL));
        let Some(state) = text.and_then(|text| serde_json::from_str::<RegionState>(text).ok()) else {
            let message = format!(
                "ConfigMap {name} does not have the region's state; if it belongs to this region, delete it, and \
                 the operator restores it from the resource's status"
            );
            return Err(StepError::blocked("InvalidState", message));
        };
        store.resource_version = config_map.resource_version();
        Ok((store, Some(state)))
    }

    fn api(&self) -> Api<ConfigMap> {
        objects::api(self.client, self.region)
    }

    /// Fails if the state has changed since it was loaded.
    pub async fn save(&mut self, state: &RegionState) -> Result<(), StepError> {
        let name = config_map_name(self.region);
        let mut metadata = render::retained_metadata(self.region, &name, None);
        metadata.resource_version.clone_from(&self.resource_version);
        let data = Some([(STATE_KEY.to_owned(), json!(state).to_string())].into());
        let config_map = ConfigMap { metadata, data, ..ConfigMap::default() };
        let (api, params) = (self.api(), PostParams::default());
        let saved = match self.resource_version {
            Some(_) => Box::pin(api.replace(&name, &params, &config_map)).await?,
            None => Box::pin(api.create(&params, &config_map)).await?,
        };
        self.resource_version = saved.resource_version();
        Ok(())
    }
}

/// Returns the state of a resource that the operator has not managed yet, and whether it adopts retained disks.
pub async fn initial_state(
    client: &kube::Client,
    region: &MeridianRegion,
    previous: Option<RegionState>,
    objects: &Objects,
) -> Result<(RegionState, bool), StepError> {
    let resource_uid = region.uid().unwrap_or_default();
    match previous {
        Some(state) if state.nodes.iter().any(|node| objects.claims.contains_key(&node.id)) => {
            check_adoption(region, &state, objects)?;
            return Ok((RegionState { resource_uid, is_finishing: false, ..state }, true));
        }
        None if !objects.claims.is_empty() => {
            let message = format!(
                "volume claims of an earlier region exist, but its ConfigMap {} does not; restore the ConfigMap to \
                 use them, or delete the claims to start empty",
                config_map_name(region)
            );
            return Err(StepError::blocked("StateMissing", message));
        }
        _ => {}
    }
    let join = credentials::read_join_secret(client, region).await?;
    if let (Some(wanted), None) = (&region.spec.join, &join) {
        let message = format!(
            "Secret {} does not exist in this namespace; copy the Secret NAME-join of a running region",
            wanted.secret_name
        );
        return Err(StepError::blocked("JoinSecretNotFound", message));
    }
    let new_uuid = || uuid::Uuid::new_v4().to_string();
    let state = RegionState {
        resource_uid,
        region_name: region.region_name().to_owned(),
        shards: region.spec.shards,
        peer_pattern: render::peer_url(region, 0),
        cluster_uuid: join.as_ref().map_or_else(new_uuid, |join| join.seed.uuid.clone()),
        phase: if join.is_some() { Phase::Registering } else { Phase::Formatting },
        last_node_id: objects.claims.keys().copied().max().unwrap_or(0),
        id_seed: rand::random(),
        remote_endpoints: join.iter().map(|join| join.owner.endpoint.clone()).collect(),
        joined_seed: join.map(|join| join.seed),
        ..RegionState::default()
    };
    Ok((state, false))
}

/// Applies the rules for changing a resource to one that was deleted and created again.
fn check_adoption(region: &MeridianRegion, state: &RegionState, objects: &Objects) -> Result<(), StepError> {
    let spec = &region.spec;
    let claims = state.active_nodes().filter_map(|node| objects.claims.get(&node.id));
    let disk_bytes = claims.map(|claim| objects::claim_view(claim).requested_bytes).max().unwrap_or(0);
    let expected = if region.region_name() != state.region_name {
        format!("regionName {}", state.region_name)
    } else if spec.shards != state.shards {
        format!("shards {}", state.shards)
    } else if spec.join.is_some() != state.joined_seed.is_some() {
        if spec.join.is_some() { "no join" } else { "a join" }.to_owned()
    } else if render::peer_url(region, 0) != state.peer_pattern {
        format!("listeners that give peer addresses like {}", state.peer_pattern)
    } else if quantity::bytes(&spec.storage.size) < disk_bytes {
        format!("a storage.size of at least {}Mi", disk_bytes.div_ceil(1 << 20))
    } else {
        return Ok(());
    };
    let message = format!(
        "the retained volume claims need a spec with {expected}; create the resource with that, or delete the claims \
         to start empty"
    );
    Err(StepError::blocked("SpecMismatch", message))
}
