//! The whole cluster: each region is asked, and what it said last is told.

use futures::future::join_all;
use meridian_types::RegionId;
use meridian_wire::{ApiError, v1};

use crate::gateway::Gateway;
use crate::gateway::caller::Caller;
use crate::world::{Heard, STORED_MS, view};

impl Gateway {
    /// All regions and the links between them.
    ///
    /// # Errors
    /// NOT_READY: the node is stopping, or has just started.
    pub(crate) async fn world(
        &self,
        request: &v1::GetWorldRequest,
    ) -> Result<v1::GetWorldResponse, ApiError> {
        self.check_readable()?;
        let rows = self.region_rows();
        let id = |row: &v1::Region| RegionId(u16::try_from(row.id).unwrap_or_default());
        join_all(rows.iter().map(|row| self.listen_to(id(row)))).await;
        let at_ms = self.clock().now().0;
        let after_ms = match request.history_ms {
            0 => u64::MAX,
            history => at_ms.saturating_sub(history.min(STORED_MS)),
        };
        let nodes = self.node_rows();
        let heard = rows.into_iter().map(|row| {
            let (word, silent) = self.world_notes().told(id(&row), after_ms);
            let nodes = nodes.iter().filter(|node| node.region == row.name);
            let nodes = nodes.map(|node| v1::WorldNode { node: Some(node.clone()), usage: None }).collect();
            let v1::Region { id, name, incarnation, shards } = row;
            let row = v1::WorldRegion { id, name, incarnation, shards, nodes, ..v1::WorldRegion::default() };
            Heard { row, word, silent }
        });
        let (regions, links) = view(&heard.collect::<Vec<_>>());
        Ok(v1::GetWorldResponse {
            cluster_uuid: self.me().cluster.to_string(),
            environment: self.config().environment.as_ref().map(|environment| v1::Environment {
                name: environment.name.clone(),
                colour: environment.colour.clone(),
            }),
            node: self.me().node.0,
            region: self.me().region.to_string(),
            at_ms,
            regions,
            links,
            feature_level: self.catalog().state().feature_level(),
            catalog_voters: self.catalog().status().voters.iter().map(|node| node.0).collect(),
        })
    }

    /// Has a region asked if that is due, and waits for its answer. The question goes on without whoever wanted to know.
    async fn listen_to(&self, region: RegionId) {
        if let Some(question) = self.world_notes().ask(region) {
            let gateway = self.on_behalf_of(Caller::Nobody).with_incoming(None);
            tokio::spawn(async move {
                let answer = tokio::select! {
                    answer = gateway.ask_region(region, question) => answer,
                    () = gateway.until_draining() => Err("this node is stopping".to_owned()),
                };
                gateway.world_notes().hear(region, answer);
            });
        }
        self.world_notes().until_heard(region).await;
    }
}
