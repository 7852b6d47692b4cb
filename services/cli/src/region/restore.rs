//! Implements `meridian region restore`, which restarts a region that lost a majority of its disks as its next
//! incarnation.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use futures::future::join_all;
use meridian_connect::names::{Names, NodeArg};
use meridian_connect::target::Anywhere;
use meridian_sdk::v1::{self, GetLagResponse, GetTopologyResponse, ListShardsResponse};
use meridian_sdk::{Client, ClientOptions};
use meridian_terminal::exit::{Exit, Failure, Outcome};
use meridian_terminal::{human, near, output};
use meridian_types::NodeId;
use serde::Serialize;

/// A node that does not respond within this time is treated as unreachable.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

/// Arguments for `region restore`.
#[derive(Debug, Args)]
pub struct Restore {
    /// Name of the region to restore.
    region: String,
    /// Nodes of the region whose disks are lost or abandoned. These nodes and disks can never rejoin, and any data
    /// stored only on them is lost.
    #[arg(long, value_name = "NODE", value_delimiter = ',', required = true)]
    lost: Vec<NodeArg>,
    /// Show which data would be recovered and which is missing, without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// How long to wait for a node to respond.
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = human::parse_time)]
    timeout: Duration,
    #[command(flatten)]
    target: Anywhere,
}

/// The expected effect of a restore.
#[derive(Debug, PartialEq, Serialize)]
struct Plan {
    region: String,
    /// The incarnation that the restore ends.
    incarnation: u32,
    /// The voter set that the catalog checks for a lost majority.
    voters: Vec<u32>,
    lost: Vec<u32>,
    /// The surviving nodes that bootstrap the new incarnation.
    founders: Vec<u32>,
    /// The recoverable data of each shard, in shard order.
    shards: Vec<Recovered>,
    /// The remaining data of every incarnation that has ended after the restore, and the nodes that hold it.
    #[serde(skip)]
    past: Vec<v1::PastShards>,
    /// Known events that no reachable node stores. `None` if no reachable node can tell.
    missing_events: Option<u64>,
    missing_bytes: Option<u64>,
    /// Nodes in any region that did not respond and may store more data.
    silent: Vec<u32>,
}

/// The recoverable part of one shard.
#[derive(Debug, PartialEq, Serialize)]
struct Recovered {
    number: u32,
    /// The last frame that a reachable node stores.
    through: u64,
    /// The node that stores that frame. `None` if no node has any of the shard.
    node: Option<u32>,
    region: Option<String>,
}

/// A node's responses about its shards, topology and links.
struct Said {
    shards: ListShardsResponse,
    topology: GetTopologyResponse,
    /// `None` if the node is not ready, which is likely for a survivor.
    lag: Option<GetLagResponse>,
}

pub async fn run(args: Restore) -> Outcome {
    let client = args.target.client(Vec::new(), args.timeout)?;
    let topology = client.admin().topology().await?;
    // Unreachable nodes are expected and listed in the plan, so use a client that prints no retry notices.
    let quiet = ClientOptions { retry_for: args.timeout, ..ClientOptions::default() };
    let asked = client.with_options(quiet)?;
    let said = ask(&asked, &topology, ANSWER_WITHIN.min(args.timeout / 3)).await;
    let names = args.target.names(&topology)?;
    let lost: Vec<u32> =
        args.lost.iter().map(|node| Ok(names.id(node)?.0)).collect::<Result<_, Failure>>()?;
    let plan = plan(&topology, &args.region, &lost, &said)?;
    if args.json {
        output::json(&plan)?;
    } else {
        print(&plan, &names)?;
    }
    if args.dry_run {
        if said.is_empty() {
            return Err(Failure {
                exit: Exit::Unreachable,
                message: format!(
                    "cannot determine the recoverable data of region {}: no node reported its shards; \
                     try again when some nodes are running",
                    plan.region
                ),
            });
        }
        let left = plan.voters.iter().filter(|voter| !plan.lost.contains(voter)).count();
        if left > plan.voters.len() / 2 {
            eprintln!(
                "{left} of {} voters remain, which is a majority. The restore will be rejected \
                 unless a shard has lost a majority of its replicas",
                plan.voters.len()
            );
        }
        return Ok(Exit::Ok);
    }
    let request = v1::RestoreRegionRequest {
        region: plan.region.clone(),
        incarnation: plan.incarnation,
        voters: plan.voters.clone(),
        lost: plan.lost.clone(),
        past: plan.past.clone(),
        ..v1::RestoreRegionRequest::default()
    };
    let incarnation = client.admin().restore_region(request).await?;
    eprintln!(
        "region {} now writes as incarnation {incarnation}. Publishing resumes when the founder nodes \
         have recovered the listed data. Founders: {}. Permanently excluded: {}",
        plan.region,
        names.list(&plan.founders),
        names.list(&plan.lost)
    );
    Ok(Exit::Ok)
}

/// Queries every node through the connected node, because their advertised addresses may not be reachable from here.
async fn ask(client: &Client, topology: &GetTopologyResponse, within: Duration) -> Vec<Said> {
    let asked = topology.nodes.iter().map(|node| async {
        let admin = client.admin().at([NodeId(node.id)]);
        let answers = async {
            let shards = admin.list_durable_shards().await.ok()?;
            let topology = admin.topology().await.ok()?;
            Some((shards, topology))
        };
        let (shards, topology) = tokio::time::timeout(within, answers).await.ok()??;
        // A node reports its shards and voters before it is ready, but not its link lag.
        let lag = tokio::time::timeout(within, admin.lag()).await.ok().and_then(Result::ok);
        Some(Said { shards, topology, lag })
    });
    join_all(asked).await.into_iter().flatten().collect()
}

fn plan(topology: &GetTopologyResponse, region: &str, lost: &[u32], said: &[Said]) -> Result<Plan, Failure> {
    let Some(row) = topology.regions.iter().find(|row| row.name == region) else {
        let names: Vec<&str> = topology.regions.iter().map(|row| row.name.as_str()).collect();
        return Err(near::no_region(region, &names));
    };
    let nodes: Vec<u32> =
        topology.nodes.iter().filter(|node| node.region == region).map(|node| node.id).collect();
    let mut lost = lost.to_vec();
    lost.sort_unstable();
    lost.dedup();
    if let Some(other) = lost.iter().find(|node| !nodes.contains(node)) {
        return Err(Failure::input(format!(
            "node {other} is not in region {region}; the region's nodes are: {}",
            Names::default().list(&nodes)
        )));
    }
    let answers = |node: &u32| said.iter().any(|said| said.shards.node == *node);
    if let Some(node) = lost.iter().find(|node| answers(node)) {
        return Err(Failure {
            exit: Exit::Refused,
            message: format!(
                "node {node} is reachable, so it cannot be declared lost; to abandon the node, stop it first"
            ),
        });
    }
    let founders: Vec<u32> = nodes.iter().filter(|node| !lost.contains(node)).copied().collect();
    let shards = (0..row.shards).map(|number| recovered(topology, row, number, said)).collect();
    let past = past(topology, row, &founders, said);
    let silent = topology.nodes.iter().map(|node| node.id).filter(|node| !answers(node));
    let missing = missing(region, said);
    Ok(Plan {
        region: region.to_owned(),
        incarnation: row.incarnation,
        voters: voters(row, &nodes, &lost, said),
        founders,
        shards,
        past,
        missing_events: missing.map(|(events, _)| events),
        missing_bytes: missing.map(|(_, bytes)| bytes),
        silent: silent.filter(|node| !lost.contains(node)).collect(),
        lost,
    })
}

/// Selects the voter set to send. The catalog checks a single set and rejects the restore if more than half of it
/// survives.
///
/// If a survivor knows placement voters with a majority, the result is a shard's replica set that lost its majority, or
/// else those voters. Otherwise it is a placement voter set that lost its majority. If no survivor knows any, it is all
/// nodes of the region, so more of them must be declared lost.
fn voters(row: &v1::Region, nodes: &[u32], lost: &[u32], said: &[Said]) -> Vec<u32> {
    let is_lost = |set: &[u32]| 2 * set.iter().filter(|node| !lost.contains(node)).count() <= set.len();
    let survivors = || said.iter().filter(|said| said.shards.region == row.name);
    let known: Vec<Vec<&[u32]>> = survivors()
        .map(|said| said.topology.deciders.iter().map(|set| &set.nodes[..]).collect::<Vec<_>>())
        .filter(|sets: &Vec<_>| !sets.is_empty())
        .collect();
    // During a membership change, both sets need a majority. A node that was down during a change knows only outdated
    // sets.
    let decide = |sets: &&Vec<&[u32]>| !sets.iter().any(|set| is_lost(set));
    if let Some(sets) = known.iter().find(decide) {
        return lost_shard(row.id, &survivors, is_lost).unwrap_or_else(|| sets[0].to_vec());
    }
    let lost_set = known.iter().flatten().find(|set| is_lost(set));
    lost_set.map_or_else(|| nodes.to_vec(), |set| set.to_vec())
}

/// Returns a replica set that has lost its majority, using the newest known version of each set.
fn lost_shard<'a, S: Iterator<Item = &'a Said>>(
    region: u32,
    survivors: &impl Fn() -> S,
    is_lost: impl Fn(&[u32]) -> bool,
) -> Option<Vec<u32>> {
    // Ignore mirrored shards, which can be fetched from their origin again.
    let is_own = |shard: &&v1::Shard| shard.origin.is_some_and(|origin| origin.region == region);
    let mut newest: BTreeMap<(u32, u32, u32), (u32, &[u32])> = BTreeMap::new();
    for shard in survivors()
        .flat_map(|said| &said.shards.shards)
        .filter(|shard| !shard.members.is_empty() && is_own(shard))
    {
        let origin = shard.origin.unwrap_or_default();
        let known = newest.entry((origin.region, origin.incarnation, shard.number)).or_default();
        if shard.version >= known.0 {
            *known = (shard.version, &shard.members);
        }
    }
    newest.into_values().map(|(_, members)| members).find(|members| is_lost(members)).map(<[u32]>::to_vec)
}

/// Finds the longest replica of a shard. Applied frames are committed, on replicas and mirrors alike.
fn recovered(topology: &GetTopologyResponse, row: &v1::Region, number: u32, said: &[Said]) -> Recovered {
    let is_it = |shard: &&v1::Shard| {
        let origin = shard.origin.unwrap_or_default();
        (origin.region, origin.incarnation, shard.number) == (row.id, row.incarnation, number)
    };
    let held = said.iter().filter_map(|said| {
        let shard = said.shards.shards.iter().find(is_it)?;
        Some((shard.applied, std::cmp::Reverse(said.shards.node)))
    });
    let best = held.max().filter(|(through, _)| *through > 0);
    let node = best.map(|(_, node)| node.0);
    let region = node.and_then(|node| topology.nodes.iter().find(|row| row.id == node));
    Recovered {
        number,
        through: best.map_or(0, |(through, _)| through),
        node,
        region: region.map(|row| row.region.clone()),
    }
}

/// For every incarnation that has ended once `region` is restored, returns the furthest applied frame of each shard and
/// how far each founder is behind.
fn past(
    topology: &GetTopologyResponse,
    region: &v1::Region,
    founders: &[u32],
    said: &[Said],
) -> Vec<v1::PastShards> {
    let held = |said: &Said, origin: v1::Origin, number: u32| {
        let mut shards = said.shards.shards.iter();
        let shard = shards.find(|shard| (shard.origin, shard.number) == (Some(origin), number));
        shard.map_or(0, |shard| shard.applied)
    };
    let over = topology.regions.iter().flat_map(|row| {
        let end = row.incarnation + u32::from(row.id == region.id);
        (1..end).map(move |incarnation| (v1::Origin { region: row.id, incarnation }, row.shards))
    });
    over.map(|(origin, shards)| {
        let all = |said: &Said| (0..shards).map(|number| held(said, origin, number)).collect::<Vec<u64>>();
        let said: Vec<(u32, Vec<u64>)> = said.iter().map(|said| (said.shards.node, all(said))).collect();
        let longest = |at: usize, stays: Option<bool>| {
            let asked =
                said.iter().filter(|(node, _)| stays.is_none_or(|stays| founders.contains(node) == stays));
            asked.map(|(_, held)| held[at]).max().unwrap_or(0)
        };
        let through: Vec<u64> = (0..shards as usize).map(|at| longest(at, None)).collect();
        let lacks =
            |held: &[u64]| through.iter().zip(held).map(|(through, seq)| through - seq).collect::<Vec<u64>>();
        let elsewhere: Vec<u64> = (0..shards as usize).map(|at| longest(at, Some(false))).collect();
        let holds =
            |(node, held): &&(u32, Vec<u64>)| founders.contains(node) && held.iter().any(|seq| *seq > 0);
        let holder = |(node, held): &(u32, Vec<u64>)| v1::PastHolder { node: *node, lacks: lacks(held) };
        let holders = said.iter().filter(holds).map(holder).collect();
        let elsewhere_lacks = lacks(&elsewhere);
        v1::PastShards { origin: Some(origin), holders, elsewhere_lacks, through }
    })
    .collect()
}

/// Estimates the events and bytes that the region reported but no other region stores, as the smallest last known
/// backlog of any other region.
fn missing(region: &str, said: &[Said]) -> Option<(u64, u64)> {
    let mut lacks: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for said in said.iter().filter(|said| said.shards.region != region) {
        let Some(lag) = &said.lag else { continue };
        for link in lag.inbound.iter().filter(|link| link.origin == region) {
            let backlog = link.backlog.unwrap_or_default();
            let (events, bytes) = lacks.entry(&said.shards.region).or_default();
            *events += backlog.events;
            *bytes += backlog.bytes;
        }
    }
    // Assume that a surviving node of the region has the data.
    let survives = said.iter().any(|said| said.shards.region == region);
    if survives { Some((0, 0)) } else { lacks.into_values().min() }
}

fn print(plan: &Plan, names: &Names) -> Result<(), Failure> {
    output::line(format_args!(
        "region {}: incarnation {} will be replaced by {}. Voters: {}; lost nodes: {}; new founders: {}",
        plan.region,
        plan.incarnation,
        plan.incarnation + 1,
        names.list(&plan.voters),
        names.list(&plan.lost),
        names.list(&plan.founders)
    ))?;
    output::line(row("SHARD", "RECOVERED", "FROM"))?;
    for shard in &plan.shards {
        output::line(shard.line(&plan.region, names))?;
    }
    match (plan.missing_events, plan.missing_bytes) {
        (Some(0), _) => output::line(format_args!(
            "missing: no known events. However, an acknowledged event is lost if only the lost nodes \
             knew of it"
        )),
        (Some(events), Some(bytes)) => output::line(format_args!(
            "missing: at least {} ({}). The region reported these events, but no reachable node stores them",
            human::events(events),
            human::bytes(bytes)
        )),
        _ => output::line(format_args!("missing: unknown, because no other region is reachable")),
    }?;
    if !plan.silent.is_empty() {
        output::line(format_args!(
            "unreachable nodes, which may store more data: {}",
            names.list(&plan.silent)
        ))?;
    }
    Ok(())
}

fn row(shard: &str, recovered: &str, from: &str) -> String {
    format!("{shard:<12} {recovered:>22}  {from}")
}

impl Recovered {
    /// Formats the shard as a table row.
    fn line(&self, region: &str, names: &Names) -> String {
        let (recovered, from) = match (&self.node, &self.region) {
            (Some(node), Some(region)) => (
                format!("to frame {}", human::count(self.through)),
                format!("node {} of {region}", names.both(*node)),
            ),
            _ => ("nothing".to_owned(), "no reachable node has this shard".to_owned()),
        };
        row(&format!("{region}/{}", self.number), &recovered, &from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn topology(deciders: &[u32]) -> GetTopologyResponse {
        let node = |id: u32, region: &str| v1::Node { id, region: region.into(), ..v1::Node::default() };
        let set = v1::Deciders { nodes: deciders.to_vec() };
        GetTopologyResponse {
            regions: vec![v1::Region { id: 1, name: "us".into(), incarnation: 1, shards: 2 }],
            nodes: vec![
                node(1, "us"),
                node(2, "us"),
                node(3, "us"),
                node(4, "us"),
                node(7, "eu"),
                node(8, "ap"),
            ],
            deciders: if deciders.is_empty() { vec![] } else { vec![set] },
            ..GetTopologyResponse::default()
        }
    }

    fn said(node: u32, region: &str, applied: [u64; 2], lacks: u64) -> Said {
        let shard = |number: usize| v1::Shard {
            origin: Some(v1::Origin { region: 1, incarnation: 1 }),
            number: number as u32,
            applied: applied[number],
            ..v1::Shard::default()
        };
        let backlog = Some(v1::Backlog { events: lacks, bytes: 10 * lacks, ..v1::Backlog::default() });
        let link = v1::Link { origin: "us".into(), backlog, ..v1::Link::default() };
        Said {
            shards: ListShardsResponse { node, region: region.into(), shards: vec![shard(0), shard(1)] },
            topology: topology(&[1, 2, 3]),
            lag: Some(GetLagResponse { inbound: vec![link], ..GetLagResponse::default() }),
        }
    }

    #[test]
    fn each_shard_is_taken_from_whoever_has_most_of_it() {
        let all = [said(3, "us", [5, 0], 0), said(7, "eu", [9, 4], 3), said(8, "ap", [7, 6], 1)];
        let plan = plan(&topology(&[]), "us", &[2, 1], &all).unwrap();
        let rows: Vec<_> = plan.shards.iter().map(|shard| (shard.through, shard.node)).collect();
        assert_eq!(rows, [(9, Some(7)), (6, Some(8))]);
        assert_eq!((plan.voters, plan.lost, plan.founders), (vec![1, 2, 3], vec![1, 2], vec![3, 4]));
        assert_eq!((plan.missing_events, plan.silent), (Some(0), vec![4]));
        assert!(
            plan.shards[0].line("us", &Names::default()).ends_with(" to frame 9  node 7 of eu"),
            "with its unit"
        );
    }

    #[test]
    fn what_is_left_is_told_with_who_holds_it_for_each_incarnation_that_is_over() {
        let mut topology = topology(&[]);
        topology.regions[0].incarnation = 2;
        topology.regions.push(v1::Region { id: 2, name: "eu".into(), incarnation: 2, shards: 1 });
        let mut all = [said(3, "us", [5, 0], 0), said(4, "us", [0, 0], 0), said(7, "eu", [9, 4], 3)];
        let mut more = |at: usize, region: u32, incarnation: u32, applied: u64| {
            let origin = Some(v1::Origin { region, incarnation });
            all[at].shards.shards.push(v1::Shard { origin, applied, ..v1::Shard::default() });
        };
        more(2, 1, 2, 30);
        more(0, 1, 2, 20);
        more(0, 2, 1, 8);
        more(0, 2, 2, 99);
        let past = plan(&topology, "us", &[2, 1], &all).unwrap().past;
        let holder = |node: u32, lacks: &[u64]| v1::PastHolder { node, lacks: lacks.to_vec() };
        let of = |region: u32, incarnation: u32, through: &[u64], holders, elsewhere_lacks: &[u64]| {
            v1::PastShards {
                origin: Some(v1::Origin { region, incarnation }),
                through: through.to_vec(),
                holders,
                elsewhere_lacks: elsewhere_lacks.to_vec(),
            }
        };
        let expected = [
            of(1, 1, &[9, 4], vec![holder(3, &[4, 4])], &[0, 0]),
            of(1, 2, &[30, 0], vec![holder(3, &[10, 0])], &[0, 0]),
            of(2, 1, &[8], vec![holder(3, &[0])], &[8]),
        ];
        assert_eq!(
            past, expected,
            "nothing of what eu writes, nothing of nodes that are of elsewhere or have nothing"
        );
    }

    #[test]
    fn without_a_survivor_the_others_say_what_is_missing() {
        let others = [said(7, "eu", [9, 4], 3), said(8, "ap", [7, 6], 1)];
        let all_lost = plan(&topology(&[]), "us", &[1, 2, 3], &others).unwrap();
        assert_eq!((all_lost.missing_events, all_lost.missing_bytes), (Some(1), Some(10)));
        assert_eq!(all_lost.voters, [1, 2, 3, 4], "nobody can say who decided: all that there are");
        let nobody = plan(&topology(&[]), "us", &[1, 2, 3], &[]).unwrap();
        assert_eq!((nobody.missing_events, nobody.shards[0].node), (None, None));
    }

    #[test]
    fn the_set_that_is_named_has_a_majority_where_any_survivor_knows_of_one() {
        let knows = |node: u32, deciders: &[&[u32]]| {
            let mut said = said(node, "us", [5, 5], 0);
            said.topology.deciders =
                deciders.iter().map(|set| v1::Deciders { nodes: set.to_vec() }).collect();
            said
        };
        let voters = |lost: &[u32], said: &[Said]| plan(&topology(&[]), "us", lost, said).unwrap().voters;
        let older = || knows(3, &[&[1, 2, 3]]);
        assert_eq!(voters(&[1, 2], &[older()]), [1, 2, 3]);
        assert_eq!(voters(&[1], &[older()]), [1, 2, 3], "the catalog refuses it");
        // Node 4 has joined, but does not vote yet or has never been contacted.
        assert_eq!(voters(&[1, 2], &[older(), knows(4, &[&[1, 2, 3]])]), [1, 2, 3]);
        assert_eq!(voters(&[1, 2], &[knows(4, &[]), older()]), [1, 2, 3]);
        assert_eq!(voters(&[1, 2], &[knows(4, &[])]), [1, 2, 3, 4], "nobody knows");
        // Node 3 was down while node 4 became the only voter, so the catalog rejects the restore.
        assert_eq!(voters(&[1, 2], &[older(), knows(4, &[&[4]])]), [4]);
        let joint = knows(3, &[&[2, 3, 4], &[1, 2, 3]]);
        assert_eq!(voters(&[1, 2], &[joint]), [1, 2, 3], "both would have to agree");
    }

    #[test]
    fn a_shard_that_lost_its_majority_is_named_where_placement_has_one() {
        let with = |node: u32, sets: &[(u32, &[u32])]| {
            let mut said = said(node, "us", [5, 5], 0);
            said.topology.deciders = vec![v1::Deciders { nodes: vec![1, 2, 3, 4, 5] }];
            for (shard, (version, members)) in said.shards.shards.iter_mut().zip(sets) {
                (shard.version, shard.members) = (*version, members.to_vec());
            }
            said
        };
        let voters = |said: &[Said]| plan(&topology(&[]), "us", &[1, 2], said).unwrap().voters;
        let (hurt, well): (&[u32], &[u32]) = (&[1, 2, 4], &[2, 3, 4]);
        assert_eq!(voters(&[with(3, &[(1, well), (1, hurt)])]), hurt);
        assert_eq!(voters(&[with(3, &[(1, well), (2, well)])]), [1, 2, 3, 4, 5], "the catalog refuses it");
        let newer = [with(3, &[(1, well), (1, hurt)]), with(4, &[(1, well), (2, well)])];
        assert_eq!(voters(&newer), [1, 2, 3, 4, 5], "it was repaired meanwhile");
    }

    #[test]
    fn a_survivor_that_is_not_ready_is_asked_all_the_same() {
        let mut survivor = said(3, "us", [5, 0], 0);
        survivor.lag = None;
        let plan = plan(&topology(&[]), "us", &[1, 2], &[survivor, said(7, "eu", [4, 4], 3)]).unwrap();
        assert_eq!((plan.silent, plan.missing_events), (vec![4, 8], Some(0)));
        let rows: Vec<_> = plan.shards.iter().map(|shard| (shard.through, shard.node)).collect();
        assert_eq!(rows, [(5, Some(3)), (4, Some(7))]);
    }

    #[test]
    fn a_node_that_answers_is_not_lost_and_one_of_elsewhere_neither() {
        let all = [said(1, "us", [5, 5], 0), said(7, "eu", [9, 4], 3)];
        assert_eq!(plan(&topology(&[]), "us", &[1, 2], &all).unwrap_err().exit, Exit::Refused);
        assert_eq!(plan(&topology(&[]), "us", &[2, 7], &all).unwrap_err().exit, Exit::BadInput);
        assert_eq!(plan(&topology(&[]), "sa", &[2], &all).unwrap_err().exit, Exit::BadInput);
    }
}
