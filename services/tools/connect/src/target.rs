//! Creates the clients with which a command connects to one region or to all regions.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use meridian_sdk::settings::cluster_file::RegionEntry;
use meridian_sdk::settings::{Resolved, Whom, variable};
use meridian_sdk::v1::GetTopologyResponse;
use meridian_sdk::{Admin, Client, ClientOptions, ContextName, Settings, SettingsError};
use meridian_terminal::exit::{Failure, advise_strangers};
use meridian_terminal::human;
use meridian_types::{NodeId, TenantName};

use crate::names::{Names, NodeArg};
use crate::options::{CredentialArgs, Options, WHOM};

/// Interval between checks for unresponsive nodes. A notice is printed after `STALL_POLLS` consecutive failed checks.
const LOOK_EVERY: Duration = Duration::from_millis(250);
const SILENT_LOOKS: u32 = 4;

/// Environment variable that suppresses the warning about sending an API key without TLS.
const PLAIN_KEY: &str = "MERIDIAN_ALLOW_PLAIN_KEY";
/// Ensures that the unencrypted key warning is printed at most once.
static WARNED: Once = Once::new();

/// Connection options that select a cluster, and optionally a region and a tenant.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Target {
    #[command(flatten)]
    options: Options,
}

/// Connection options for commands that any node of the cluster can serve.
#[derive(Clone, Debug, clap::Args)]
pub struct Anywhere {
    /// Path to the cluster.json written by `meridian dev`. Default: the value of MERIDIAN_CLUSTER.
    #[arg(long, value_name = "FILE", conflicts_with = "endpoint", help_heading = WHOM)]
    cluster: Option<PathBuf>,
    /// Node to connect to: https://HOST:PORT or http://HOST:PORT. To list several nodes, separate them with commas or
    /// repeat the option. Default: the value of MERIDIAN_ENDPOINT.
    #[arg(long, value_name = "URL", value_delimiter = ',', help_heading = WHOM)]
    endpoint: Vec<String>,
    /// Context (saved connection settings) to use for the options that you omit. Default: the value of
    /// MERIDIAN_CONTEXT, or the current context (see `meridian context`).
    #[arg(long, value_name = "CONTEXT", help_heading = WHOM)]
    context: Option<ContextName>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl Anywhere {
    /// Returns a client for the specified nodes, or for the `fallback` endpoints if none were specified.
    pub fn client(&self, or: Vec<String>, retry_for: Duration) -> Result<Client, Failure> {
        let mut target = self.target();
        if target.settings()?.whom == Whom::Nobody {
            target.options.endpoint = or;
        }
        target.any(retry_for)
    }

    /// Returns a client for the streams of `tenant`.
    pub fn client_of(&self, tenant: TenantName, retry_for: Duration) -> Result<Client, Failure> {
        let mut target = self.target();
        target.options.tenant = Some(tenant);
        target.any(retry_for)
    }

    /// Returns a client for each region, for the streams of `tenant`.
    pub async fn regions_of(&self, tenant: TenantName, retry_for: Duration) -> Result<Vec<Region>, Failure> {
        let mut target = self.target();
        target.options.tenant = Some(tenant);
        target.all(retry_for).await
    }

    /// Returns a client for one region in the default tenant, for commands that go through all tenants.
    pub fn region(&self, region: Option<String>, retry_for: Duration) -> Result<Client, Failure> {
        let mut target = self.target();
        target.options.region = region;
        target.options.tenant = Some(TenantName::default());
        target.region(retry_for)
    }

    /// Returns a client for a region other than the specified one, using its endpoints in the cluster file or else the
    /// `advertised` ones.
    pub fn other_region(
        &self,
        name: &str,
        advertised: Vec<String>,
        retry_for: Duration,
    ) -> Result<Client, Failure> {
        let settings = self.target().in_tenant(TenantName::default()).settings()?;
        let endpoints = match &settings.whom {
            Whom::Cluster(file) => file.region(name).ok().map(|region| region.endpoints()),
            _ => None,
        };
        client(&settings, endpoints.unwrap_or(advertised), retry_for)
    }

    /// Returns a client for one region, for the streams of `tenant`.
    pub fn region_of(
        &self,
        tenant: TenantName,
        region: String,
        retry_for: Duration,
    ) -> Result<Client, Failure> {
        let mut target = self.target().in_tenant(tenant);
        target.options.region = Some(region);
        target.region(retry_for)
    }

    /// Returns the display names of the nodes.
    pub fn names(&self, topology: &GetTopologyResponse) -> Result<Names, Failure> {
        self.target().names(topology)
    }

    fn target(&self) -> Target {
        let Self { cluster, endpoint, context, credentials } = self.clone();
        Target { options: Options { cluster, endpoint, context, credentials, ..Options::default() } }
    }
}

/// An admin client for a named region.
pub struct Region {
    pub name: String,
    pub admin: Admin,
}

/// A node given on the command line, with a client for its region.
pub struct Node {
    pub id: NodeId,
    pub region: Region,
    /// Display names of all nodes in the cluster.
    pub names: Names,
}

impl Target {
    /// Extracts the connection options from an incomplete command line, for shell completion.
    pub fn of_words(words: &[String]) -> Self {
        // Suppress the unencrypted key warning during completion.
        WARNED.call_once(|| {});
        let said = |option: &str| {
            let at = words.iter().rposition(|word| {
                word.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
            })?;
            let value = words[at].split_once('=').map(|(_, value)| value.to_owned());
            value.or_else(|| words.get(at + 1).cloned()).filter(|value| !value.is_empty())
        };
        let file = |option| said(option).map(PathBuf::from);
        let endpoint = said("--endpoint").map(|list| list.split(',').map(str::to_owned).collect());
        let options = Options {
            cluster: file("--cluster"),
            region: None,
            endpoint: endpoint.unwrap_or_default(),
            context: said("--context").and_then(|name| name.parse().ok()),
            tenant: said("--tenant").and_then(|name| TenantName::new(name).ok()),
            credentials: CredentialArgs {
                tls_ca: file("--tls-ca"),
                tls_cert: file("--tls-cert"),
                tls_key: file("--tls-key"),
                api_key_file: file("--api-key-file"),
            },
        };
        Self { options }
    }

    /// Returns the same target with a different tenant.
    #[must_use]
    pub fn in_tenant(&self, tenant: TenantName) -> Self {
        Self { options: Options { tenant: Some(tenant), ..self.options.clone() } }
    }

    /// Returns the target that `--cluster FILE` alone selects.
    pub fn of_file(cluster: &Path) -> Self {
        Self { options: Options { cluster: Some(cluster.to_owned()), ..Options::default() } }
    }

    fn settings(&self) -> Result<Resolved, Failure> {
        Ok(Settings::from(self.options.clone()).resolve()?)
    }

    /// Returns a client for exactly one region, as needed to publish or consume.
    pub fn region(&self, retry_for: Duration) -> Result<Client, Failure> {
        let settings = self.settings()?;
        client(&settings, settings.endpoints()?, retry_for)
    }

    /// Returns the value of `--region`.
    pub fn region_named(&self) -> Option<&str> {
        self.options.region.as_deref()
    }

    /// Returns whether a `cluster.json` lists every region's endpoints, so that each can be queried directly.
    pub fn knows_all(&self) -> Result<bool, Failure> {
        Ok(matches!(self.settings()?.whom, Whom::Cluster(_)))
    }

    /// Returns a client for data that is the same in all regions. It uses the selected region, or else the nodes of all
    /// regions.
    pub fn any(&self, retry_for: Duration) -> Result<Client, Failure> {
        let settings = self.settings()?;
        match &settings.whom {
            Whom::Cluster(file) if settings.region.is_none() => {
                let all = file.regions.iter().flat_map(|region| region.endpoints()).collect();
                client(&settings, all, retry_for)
            }
            _ => self.region(retry_for),
        }
    }

    /// Returns the selected region or the endpoint's region, or all regions of the cluster file if none was selected.
    pub async fn named_or_all(&self, retry_for: Duration) -> Result<Vec<Region>, Failure> {
        let settings = self.settings()?;
        match &settings.whom {
            Whom::Cluster(_) if settings.region.is_none() => self.all(retry_for).await,
            _ => {
                let admin = self.region(retry_for)?.admin();
                let name = admin.topology().await?.region;
                Ok(vec![Region { name, admin }])
            }
        }
    }

    /// Returns the display names of the nodes in `topology`.
    pub fn names(&self, topology: &GetTopologyResponse) -> Result<Names, Failure> {
        let whom = self.settings()?.whom;
        let file = if let Whom::Cluster(file) = &whom { Some(file) } else { None };
        Ok(Names::new(file, &topology.nodes))
    }

    /// Resolves a node and finds its region. An unknown ID is paired with the selected region, which then accepts or
    /// rejects it.
    pub async fn node(&self, node: &NodeArg, retry_for: Duration) -> Result<Node, Failure> {
        let topology = self.any(retry_for)?.admin().topology().await?;
        let names = self.names(&topology)?;
        let id = names.id(node)?;
        if let Some(row) = topology.nodes.iter().find(|row| row.id == id.0) {
            let regions = self.all(retry_for).await?;
            if let Some(region) = regions.into_iter().find(|region| region.name == row.region) {
                return Ok(Node { id, region, names });
            }
        }
        let settings = self.settings()?;
        if matches!(settings.whom, Whom::Cluster(_)) && settings.region.is_none() {
            return Err(Failure::input(format!(
                "node {id} does not exist in this cluster; available nodes: {} (for a removed node, \
                 specify --region)",
                names.all()
            )));
        }
        let admin = self.region(retry_for)?.admin();
        let name = admin.topology().await?.region;
        Ok(Node { id, region: Region { name, admin }, names })
    }

    /// Returns a client for every region: directly with a cluster file, or else routed through the given endpoint.
    pub async fn all(&self, retry_for: Duration) -> Result<Vec<Region>, Failure> {
        let settings = self.settings()?;
        let file = match &settings.whom {
            Whom::Nobody => return Err(SettingsError::NoCluster.into()),
            Whom::Cluster(file) => file,
            Whom::Nodes(nodes) => {
                let (admin, regions) = behind(client(&settings, nodes.clone(), retry_for)?).await?;
                let region = |(name, nodes)| Region { name, admin: admin.at(nodes) };
                return Ok(regions.into_iter().map(region).collect());
            }
        };
        let region = |region: &RegionEntry| {
            let admin = client(&settings, region.endpoints(), retry_for)?.admin();
            Ok(Region { name: region.name.clone(), admin })
        };
        file.regions.iter().map(region).collect()
    }

    /// Returns one client per node, grouped by region.
    pub async fn nodes(&self, retry_for: Duration) -> Result<Vec<(String, Vec<Admin>)>, Failure> {
        let settings = self.settings()?;
        let file = match &settings.whom {
            Whom::Nobody => return Err(SettingsError::NoCluster.into()),
            Whom::Cluster(file) => file,
            Whom::Nodes(nodes) => {
                let (admin, regions) = behind(client(&settings, nodes.clone(), retry_for)?).await?;
                let alone = |nodes: Vec<NodeId>| nodes.into_iter().map(|node| admin.at([node])).collect();
                return Ok(regions.into_iter().map(|(name, nodes)| (name, alone(nodes))).collect());
            }
        };
        let alone = |endpoint| {
            let options = ClientOptions { retry_for, discover: false, ..ClientOptions::default() };
            Ok(connect(&settings, vec![endpoint], options)?.admin())
        };
        let region = |region: &RegionEntry| {
            let nodes = region.endpoints().into_iter().map(alone).collect::<Result<_, Failure>>()?;
            Ok((region.name.clone(), nodes))
        };
        file.regions.iter().map(region).collect()
    }
}

/// Returns an admin client and the nodes of each region, according to the connected node.
async fn behind(client: Client) -> Result<(Admin, Vec<(String, Vec<NodeId>)>), Failure> {
    let admin = client.admin();
    let topology = admin.topology().await?;
    let regions = topology.regions.iter().map(|region| {
        let nodes = topology.nodes.iter().filter(|node| node.region == region.name);
        let mut nodes: Vec<NodeId> = nodes.map(|node| NodeId(node.id)).collect();
        // List the node that just responded first, since it is known to be up.
        nodes.sort_by_key(|node| node.0 != topology.node);
        (region.name.clone(), nodes)
    });
    let regions: Vec<_> = regions.collect();
    match regions.iter().find(|(_, nodes)| nodes.is_empty()) {
        Some((name, _)) => {
            Err(Failure::input(format!("the topology lists no nodes in region {name}; use --cluster")))
        }
        None => Ok((admin, regions)),
    }
}

fn client(settings: &Resolved, endpoints: Vec<String>, retry_for: Duration) -> Result<Client, Failure> {
    connect(settings, endpoints, ClientOptions { retry_for, ..ClientOptions::default() })
}

/// Creates a client that prints a notice on stderr when its nodes stop responding. It keeps retrying so that scripts
/// survive a restart, while users learn promptly of a wrong address.
fn connect(settings: &Resolved, endpoints: Vec<String>, options: ClientOptions) -> Result<Client, Failure> {
    if let Some(name) = &settings.left_out {
        advise_strangers(format!(
            "ignoring context {name} and its credentials and CA, because you specified the cluster \
             directly. If the context is for the same cluster, add --context {name}"
        ));
    }
    let retry_for = human::time(options.retry_for);
    let client = settings.connect(endpoints, options)?;
    warn_of_plain_key(&client);
    let asked = client.clone();
    tokio::spawn(async move {
        let (mut looks, mut said) = (0, String::new());
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            let Some(trouble) = asked.trouble() else {
                looks = 0;
                continue;
            };
            looks += 1;
            if looks == SILENT_LOOKS {
                let what = match asked.refusal() {
                    Some(why) => format!("request not completed yet ({why})"),
                    None => format!("no response from {} yet ({trouble})", asked.endpoints()),
                };
                // Do not repeat the same notice just because a node served other requests in between.
                if what != said {
                    eprintln!("meridian: {what}; retrying for up to {retry_for} in total");
                    said = what;
                }
            }
        }
    });
    Ok(client)
}

/// Warns once if the API key would be sent without TLS, where it can be intercepted.
fn warn_of_plain_key(client: &Client) {
    let Some(endpoint) = client.shows_key_in_plain_to().filter(|_| variable(PLAIN_KEY).is_none()) else {
        return;
    };
    WARNED.call_once(|| {
        eprintln!(
            "meridian: warning: your API key is sent to {endpoint} unencrypted and can be intercepted; \
             use https://, or set {PLAIN_KEY}=1 if the network is trusted"
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_is_still_written_says_whom_it_is_for() {
        let of = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let Options { cluster, endpoint, .. } = Target::of_words(&words).options;
            (cluster, endpoint)
        };
        assert_eq!(of("meridian consume --cluster c.json --region"), (Some("c.json".into()), vec![]));
        assert_eq!(of("meridian consume --endpoint=a:1,b:1 x"), (None, vec!["a:1".into(), "b:1".into()]));
        assert_eq!(of("meridian consume --cluster "), (None, vec![]));
        assert_eq!(of("meridian node list"), (None, vec![]));
    }
}
