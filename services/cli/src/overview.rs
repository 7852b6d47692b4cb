//! Fetches the overview of all regions from one node. If that node runs version 0.1.0, each node is queried for its
//! part instead.

use std::time::Duration;

use futures::future::join_all;
use meridian_connect::target::Target;
use meridian_node::world::{Heard, RegionParts, gather, view};
use meridian_sdk::v1::{GetWorldResponse, Region, WorldRegion};
use meridian_sdk::{Admin, SdkError};
use meridian_terminal::exit::{Exit, Failure, of_client};

/// Fetches cluster overviews and caches the connections for them.
pub struct Overview {
    target: Target,
    timeout: Duration,
    /// Client for any node of the cluster.
    one: Admin,
    /// Whether that node does not support the overview request.
    is_older: bool,
    /// Clients for each region's nodes, created when they are first needed.
    each: Option<Vec<(String, Vec<Admin>)>>,
}

impl Overview {
    /// Creates a client for `target`. `single_timeout` applies when one node reports on all regions, and `timeout` when
    /// each node is queried.
    pub fn new(target: &Target, one_within: Duration, timeout: Duration) -> Result<Self, Failure> {
        let one = target.any(one_within)?.admin();
        Ok(Self { target: target.clone(), timeout, one, is_older: false, each: None })
    }

    /// Fetches the overview as one node sees it.
    pub async fn by_one(&mut self) -> Result<GetWorldResponse, Failure> {
        match self.ask_one().await {
            Some(answer) => Ok(answer?),
            None => Ok(self.ask_each().await?.0),
        }
    }

    /// Like `fetch`, but queries each region directly if that node fails or cannot reach a region. Also returns whether
    /// any node rejected the request.
    pub async fn by_all(&mut self) -> Result<(GetWorldResponse, bool), Failure> {
        if let Some(Ok(world)) = self.ask_one().await {
            let is_whole = world.regions.iter().all(|region| region.unreachable.is_empty());
            if is_whole || !self.target.knows_all()? {
                return Ok((world, false));
            }
        }
        self.ask_each().await
    }

    /// Returns `None` if the node runs version 0.1.0, which lacks this request.
    async fn ask_one(&mut self) -> Option<Result<GetWorldResponse, SdkError>> {
        if self.is_older {
            return None;
        }
        let answer = self.one.world(Duration::ZERO).await;
        self.is_older = matches!(&answer, Err(SdkError::Foreign { code, .. }) if code == "Unimplemented");
        (!self.is_older).then_some(answer)
    }

    async fn ask_each(&mut self) -> Result<(GetWorldResponse, bool), Failure> {
        let regions = match &mut self.each {
            Some(regions) => regions,
            none => none.insert(self.target.nodes(self.timeout).await?),
        };
        let asked = regions.iter().map(|(name, nodes)| async {
            let told = join_all(nodes.iter().map(Admin::lag)).await;
            (name.clone(), told)
        });
        let answers = join_all(asked).await;
        let refuses =
            |told: &Result<_, _>| told.as_ref().is_err_and(|error| of_client(error) == Exit::Refused);
        let is_refused = answers.iter().any(|(_, told)| told.iter().any(refuses));
        let heard = answers.into_iter().map(|(name, told)| {
            let told = told.into_iter().map(|told| told.map_err(|error| error.to_string())).collect();
            let row = WorldRegion { name: name.clone(), ..WorldRegion::default() };
            match gather(told) {
                Ok(lag) => {
                    let region = Region { name, ..Region::default() };
                    let word = RegionParts::of_lag(region, lag, Vec::new()).into_word();
                    Heard { row, word: Some(word), silent: String::new() }
                }
                Err(silent) => Heard { row, word: None, silent },
            }
        });
        let (regions, links) = view(&heard.collect::<Vec<_>>());
        Ok((GetWorldResponse { regions, links, ..GetWorldResponse::default() }, is_refused))
    }
}
