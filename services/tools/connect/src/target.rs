//! Creates the clients with which a command connects to one region or to all regions.

use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use meridian_sdk::settings::cluster_file::RegionEntry;
use meridian_sdk::settings::{Destination, ResolvedSettings, env_var};
use meridian_sdk::v1::GetTopologyResponse;
use meridian_sdk::{Admin, Client, ClientOptions, ContextName, Settings, SettingsError};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, set_auth_error_advice};
use meridian_terminal::human;
use meridian_types::{NodeId, TenantName};

use crate::login;
use crate::names::{NodeArg, NodeNames};
use crate::options::{CONNECTION_HEADING, ConnectionOptions, CredentialArgs};
use crate::removed_regions::filter_out_removed_regions;

/// Interval between checks for unresponsive nodes. A notice is printed after `FAILED_POLLS_BEFORE_UNRESPONSIVE_NOTICE` consecutive
/// failed checks.
const UNRESPONSIVE_NODE_POLL_INTERVAL: Duration = Duration::from_millis(250);
const FAILED_POLLS_BEFORE_UNRESPONSIVE_NOTICE: u32 = 4;

/// Environment variable that suppresses the warning about sending an API key without TLS.
const ALLOW_UNENCRYPTED_KEY_VAR: &str = "MERIDIAN_ALLOW_PLAIN_KEY";
/// Ensures that the warning about sending an API key without TLS is printed at most once.
static UNENCRYPTED_KEY_WARNING_ONCE: Once = Once::new();

/// Connection options that select a cluster, and optionally a region and a tenant.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct ConnectionFlags {
    #[command(flatten)]
    options: ConnectionOptions,
}

/// Connection options for commands that any node of the cluster can serve.
#[derive(Clone, Debug, clap::Args)]
pub struct ClusterConnectionFlags {
    /// Path to the cluster.json written by `meridian dev`. Default: the value of MERIDIAN_CLUSTER.
    #[arg(long, value_name = "FILE", conflicts_with = "endpoint", help_heading = CONNECTION_HEADING)]
    cluster: Option<PathBuf>,
    /// Node to connect to: https://HOST:PORT or http://HOST:PORT. To list several nodes, separate them with commas or
    /// repeat the option. Default: the value of MERIDIAN_ENDPOINT.
    #[arg(long, value_name = "URL", value_delimiter = ',', help_heading = CONNECTION_HEADING)]
    endpoint: Vec<String>,
    /// Context (saved connection settings) to use for the options that you omit. Default: the value of
    /// MERIDIAN_CONTEXT, or the current context (see `meridian context`).
    #[arg(long, value_name = "CONTEXT", help_heading = CONNECTION_HEADING)]
    context: Option<ContextName>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

impl ClusterConnectionFlags {
    /// Returns a client for the nodes that the user specified, or for `fallback_endpoints` if there are none.
    pub fn client(
        &self,
        fallback_endpoints: Vec<String>,
        retry_timeout: Duration,
    ) -> Result<Client, CommandFailure> {
        let mut target = self.to_connection_flags();
        if target.resolve_settings()?.destination == Destination::Unspecified {
            target.options.endpoint = fallback_endpoints;
        }
        target.any_region_client(retry_timeout)
    }

    /// Returns a client for the streams of `tenant`.
    pub fn tenant_client(&self, tenant: TenantName, retry_for: Duration) -> Result<Client, CommandFailure> {
        let mut target = self.to_connection_flags();
        target.options.tenant = Some(tenant);
        target.any_region_client(retry_for)
    }

    /// Returns a client for `region` that uses the default tenant instead of the selected one. Used by commands that
    /// iterate over all tenants.
    pub fn region_client(
        &self,
        region: Option<String>,
        retry_for: Duration,
    ) -> Result<Client, CommandFailure> {
        let mut target = self.to_connection_flags();
        target.options.region = region;
        target.options.tenant = Some(TenantName::default());
        target.region_client(retry_for)
    }

    /// Returns a client for region `name`, whichever region the user selected. Uses the region's endpoints in the
    /// cluster file, or else `advertised_endpoints`.
    pub fn named_region_client(
        &self,
        name: &str,
        advertised_endpoints: Vec<String>,
        retry_for: Duration,
    ) -> Result<Client, CommandFailure> {
        let settings = self.to_connection_flags().with_tenant(TenantName::default()).resolve_settings()?;
        let endpoints = match &settings.destination {
            Destination::Cluster(file) => file.region(name).ok().map(|region| region.endpoints()),
            _ => None,
        };
        create_client(&settings, endpoints.unwrap_or(advertised_endpoints), retry_for)
    }

    /// Returns a client for one region, for the streams of `tenant`.
    pub fn tenant_region_client(
        &self,
        tenant: TenantName,
        region: String,
        retry_for: Duration,
    ) -> Result<Client, CommandFailure> {
        let mut target = self.to_connection_flags().with_tenant(tenant);
        target.options.region = Some(region);
        target.region_client(retry_for)
    }

    /// Returns the display names of the nodes.
    pub fn node_names(&self, topology: &GetTopologyResponse) -> Result<NodeNames, CommandFailure> {
        self.to_connection_flags().node_names(topology)
    }

    fn to_connection_flags(&self) -> ConnectionFlags {
        let Self { cluster, endpoint, context, credentials } = self.clone();
        ConnectionFlags {
            options: ConnectionOptions {
                cluster,
                endpoint,
                context,
                credentials,
                ..ConnectionOptions::default()
            },
        }
    }
}

/// An admin client for a named region.
pub struct RegionClient {
    pub name: String,
    pub admin: Admin,
}

/// A node given on the command line, with a client for its region.
pub struct ResolvedNode {
    pub id: NodeId,
    pub region_client: RegionClient,
    /// Display names of all nodes in the cluster.
    pub node_names: NodeNames,
}

impl ConnectionFlags {
    /// Extracts the connection options from an incomplete command line, for shell completion.
    pub fn from_partial_args(command_words: &[String]) -> Self {
        // Suppress the warning about an unencrypted API key during shell completion.
        UNENCRYPTED_KEY_WARNING_ONCE.call_once(|| {});
        let find_option_value = |option: &str| {
            let option_index = command_words.iter().rposition(|word| {
                word.strip_prefix(option).is_some_and(|rest| rest.is_empty() || rest.starts_with('='))
            })?;
            let inline_value =
                command_words[option_index].split_once('=').map(|(_, inline_value)| inline_value.to_owned());
            inline_value
                .or_else(|| command_words.get(option_index + 1).cloned())
                .filter(|inline_value| !inline_value.is_empty())
        };
        let find_path_option = |option| find_option_value(option).map(PathBuf::from);
        let endpoint =
            find_option_value("--endpoint").map(|list| list.split(',').map(str::to_owned).collect());
        let options = ConnectionOptions {
            cluster: find_path_option("--cluster"),
            region: None,
            endpoint: endpoint.unwrap_or_default(),
            context: find_option_value("--context").and_then(|name| name.parse().ok()),
            tenant: find_option_value("--tenant").and_then(|name| TenantName::new(name).ok()),
            credentials: CredentialArgs {
                tls_ca: find_path_option("--tls-ca"),
                tls_cert: find_path_option("--tls-cert"),
                tls_key: find_path_option("--tls-key"),
                api_key_file: find_path_option("--api-key-file"),
            },
        };
        Self { options }
    }

    /// Returns the same connection flags with a different tenant.
    #[must_use]
    pub fn with_tenant(&self, tenant: TenantName) -> Self {
        Self { options: ConnectionOptions { tenant: Some(tenant), ..self.options.clone() } }
    }

    /// Returns the connection flags that are equivalent to `--cluster FILE`.
    pub fn from_cluster_file(cluster: &Path) -> Self {
        Self {
            options: ConnectionOptions { cluster: Some(cluster.to_owned()), ..ConnectionOptions::default() },
        }
    }

    fn resolve_settings(&self) -> Result<ResolvedSettings, CommandFailure> {
        with_token_renewal(Settings::from(self.options.clone()).resolve()?)
    }

    /// Like `resolve_settings`, but allows `--region` together with `--endpoint`, because any node can forward admin
    /// calls to that region.
    fn resolve_settings_for_admin(&self) -> Result<ResolvedSettings, CommandFailure> {
        let settings = Settings::from(self.options.clone());
        match settings.resolve() {
            Err(SettingsError::RegionWithEndpoints) => {
                let resolved = Settings { region: None, ..settings }.resolve()?;
                with_token_renewal(ResolvedSettings { region: self.options.region.clone(), ..resolved })
            }
            result => with_token_renewal(result?),
        }
    }

    /// Returns an admin client for exactly one region. The endpoints need not be in the region that `--region` names.
    pub async fn region_admin(&self, retry_for: Duration) -> Result<Admin, CommandFailure> {
        let settings = self.resolve_settings_for_admin()?;
        let client = create_client(&settings, settings.endpoints()?, retry_for)?;
        let (Destination::Nodes(_), Some(name)) = (&settings.destination, &settings.region) else {
            return Ok(client.admin());
        };
        let (admin, regions) = Box::pin(discover_regions(client, &settings)).await?;
        Ok(admin.at(regions.into_iter().filter(|(region, _)| region == name).flat_map(|(_, nodes)| nodes)))
    }

    /// Returns a client for exactly one region, as needed to publish or consume.
    pub fn region_client(&self, retry_for: Duration) -> Result<Client, CommandFailure> {
        let settings = self.resolve_settings()?;
        create_client(&settings, settings.endpoints()?, retry_for)
    }

    /// Returns the value of `--region`.
    pub fn region_name(&self) -> Option<&str> {
        self.options.region.as_deref()
    }

    /// Returns whether a `cluster.json` lists every region's endpoints, so that each can be queried directly.
    pub fn has_cluster_file(&self) -> Result<bool, CommandFailure> {
        Ok(matches!(self.resolve_settings_for_admin()?.destination, Destination::Cluster(_)))
    }

    /// Returns a client for the selected region, or for the nodes of all regions if none is selected. Use it for data
    /// that is the same in every region.
    pub fn any_region_client(&self, retry_for: Duration) -> Result<Client, CommandFailure> {
        let settings = self.resolve_settings()?;
        create_client(&settings, any_region_endpoints(&settings)?, retry_for)
    }

    /// Like `any_region_client`, but connects to region `name` if a cluster file lists it and `--region` is not given.
    /// Use it when the other regions, including the default one, may be down.
    pub fn preferred_region_client(&self, name: &str, retry_for: Duration) -> Result<Client, CommandFailure> {
        let settings = self.resolve_settings()?;
        if let Destination::Cluster(file) = &settings.destination
            && let Ok(region) = file.region(name)
            && self.options.region.is_none()
        {
            return create_client(&settings, region.endpoints(), retry_for);
        }
        self.any_region_client(retry_for)
    }

    /// Returns a client for the region that `--region` or `--endpoint` selects. With only a cluster file, returns one
    /// client per region.
    pub async fn selected_region_clients(
        &self,
        retry_for: Duration,
    ) -> Result<Vec<RegionClient>, CommandFailure> {
        let settings = self.resolve_settings_for_admin()?;
        match &settings.destination {
            Destination::Cluster(_) if settings.region.is_none() => self.all_region_clients(retry_for).await,
            _ => {
                let admin = Box::pin(self.region_admin(retry_for)).await?;
                let name = admin.topology().await?.region;
                Ok(vec![RegionClient { name, admin }])
            }
        }
    }

    /// Returns the display names of the nodes in `topology`.
    pub fn node_names(&self, topology: &GetTopologyResponse) -> Result<NodeNames, CommandFailure> {
        let destination = self.resolve_settings_for_admin()?.destination;
        let file = if let Destination::Cluster(file) = &destination { Some(file) } else { None };
        Ok(NodeNames::new(file, &topology.nodes))
    }

    /// Resolves a node argument and connects to the node's region. If the topology does not list the ID, uses the
    /// region that the user selected.
    pub async fn resolve_node(
        &self,
        node: &NodeArg,
        retry_for: Duration,
    ) -> Result<ResolvedNode, CommandFailure> {
        let topology = self.any_region_client(retry_for)?.admin().topology().await?;
        let node_names = self.node_names(&topology)?;
        if let Some(witness) = node_names.find_witness(node, &topology.witnesses) {
            let (id, region) = (witness.id, &witness.region);
            let message = format!(
                "node {id} is the witness {region}, which has no shards; to remove it, run `meridian region remove {region}`"
            );
            return Err(CommandFailure { exit_code: CommandExitCode::Rejected, message });
        }
        let id = node_names.resolve(node)?;
        if let Some(row) = topology.nodes.iter().find(|row| row.id == id.0) {
            let regions = self.all_region_clients(retry_for).await?;
            if let Some(region) = regions.into_iter().find(|region| region.name == row.region) {
                return Ok(ResolvedNode { id, region_client: region, node_names });
            }
        }
        let settings = self.resolve_settings()?;
        if matches!(settings.destination, Destination::Cluster(_)) && settings.region.is_none() {
            return Err(CommandFailure::bad_input(format!(
                "node {id} does not exist in this cluster; available nodes: {}. If the node was removed, \
                 specify its region with --region",
                node_names.format_all_nodes()
            )));
        }
        let admin = self.region_client(retry_for)?.admin();
        let name = admin.topology().await?.region;
        Ok(ResolvedNode { id, region_client: RegionClient { name, admin }, node_names })
    }

    /// Returns a client for every region. With a cluster file, each client connects directly to its region. Otherwise,
    /// calls are routed through the endpoints that the user gave.
    pub async fn all_region_clients(&self, retry_for: Duration) -> Result<Vec<RegionClient>, CommandFailure> {
        let settings = self.resolve_settings_for_admin()?;
        let file = match &settings.destination {
            Destination::Unspecified => return Err(SettingsError::NoCluster.into()),
            Destination::Cluster(file) => file,
            Destination::Nodes(nodes) => {
                let (admin, regions) =
                    discover_regions(create_client(&settings, nodes.clone(), retry_for)?, &settings).await?;
                let to_region_client = |(name, nodes)| RegionClient { name, admin: admin.at(nodes) };
                return Ok(regions.into_iter().map(to_region_client).collect());
            }
        };
        let regions = filter_out_removed_regions(&settings, &file.regions, retry_for).await;
        let to_region_client = |region: &RegionEntry| {
            let admin = create_client(&settings, region.endpoints(), retry_for)?.admin();
            Ok(RegionClient { name: region.name.clone(), admin })
        };
        regions.iter().map(to_region_client).collect()
    }

    /// Returns one client per node, grouped by region.
    pub async fn node_clients_by_region(
        &self,
        retry_for: Duration,
    ) -> Result<Vec<(String, Vec<Admin>)>, CommandFailure> {
        let settings = self.resolve_settings_for_admin()?;
        let file = match &settings.destination {
            Destination::Unspecified => return Err(SettingsError::NoCluster.into()),
            Destination::Cluster(file) => file,
            Destination::Nodes(nodes) => {
                let (admin, regions) =
                    discover_regions(create_client(&settings, nodes.clone(), retry_for)?, &settings).await?;
                let connect_to_nodes =
                    |nodes: Vec<NodeId>| nodes.into_iter().map(|node| admin.at([node])).collect();
                return Ok(regions
                    .into_iter()
                    .map(|(name, nodes)| (name, connect_to_nodes(nodes)))
                    .collect());
            }
        };
        let regions = filter_out_removed_regions(&settings, &file.regions, retry_for).await;
        let connect_to_node = |endpoint| {
            let options = ClientOptions { retry_for, discover: false, ..ClientOptions::default() };
            Ok(create_client_with_options(&settings, vec![endpoint], options)?.admin())
        };
        let connect_to_region = |region: &RegionEntry| {
            let nodes =
                region.endpoints().into_iter().map(connect_to_node).collect::<Result<_, CommandFailure>>()?;
            Ok((region.name.clone(), nodes))
        };
        regions.iter().map(connect_to_region).collect()
    }
}

/// Returns an admin client and the nodes of each region, according to the connected node. Fails if the selected region is
/// not among them.
async fn discover_regions(
    client: Client,
    settings: &ResolvedSettings,
) -> Result<(Admin, Vec<(String, Vec<NodeId>)>), CommandFailure> {
    let admin = client.admin();
    let topology = admin.topology().await?;
    // Skip a newly added region that has no nodes yet.
    let has_started = |region: &&meridian_sdk::v1::Region| {
        region.added_at_ms == 0 || topology.nodes.iter().any(|node| node.region == region.name)
    };
    let regions = topology.regions.iter().filter(has_started).map(|region| {
        let nodes = topology.nodes.iter().filter(|node| node.region == region.name);
        let mut nodes: Vec<NodeId> = nodes.map(|node| NodeId(node.id)).collect();
        // List the node that just responded first, since it is known to be up.
        nodes.sort_by_key(|node| node.0 != topology.node);
        (region.name.clone(), nodes)
    });
    let regions: Vec<_> = regions.collect();
    let names: Vec<&str> = regions.iter().map(|(name, _)| name.as_str()).collect();
    if let Some(name) = settings.region.as_deref().filter(|name| !names.contains(name)) {
        let names = names.join(", ");
        return Err(CommandFailure::bad_input(format!(
            "region {name} does not exist or has no nodes; use one of: {names}"
        )));
    }
    match regions.iter().find(|(_, nodes)| nodes.is_empty()) {
        Some((name, _)) => Err(CommandFailure::bad_input(format!(
            "cannot connect to region {name}: the cluster reports no nodes in that region; use --cluster"
        ))),
        None => Ok((admin, regions)),
    }
}

/// If the credentials come from `meridian login`, keeps their token valid.
fn with_token_renewal(settings: ResolvedSettings) -> Result<ResolvedSettings, CommandFailure> {
    if let Some(file) =
        settings.credentials.files.api_key_file.as_deref().filter(|file| login::is_token_file(file))
    {
        login::keep_token_renewed(file)?;
    }
    Ok(settings)
}

/// Returns the endpoints of the selected region, or of all regions if none is selected.
pub fn any_region_endpoints(settings: &ResolvedSettings) -> Result<Vec<String>, CommandFailure> {
    match &settings.destination {
        Destination::Cluster(file) if settings.region.is_none() => {
            Ok(file.regions.iter().flat_map(|region| region.endpoints()).collect())
        }
        _ => Ok(settings.endpoints()?),
    }
}

fn create_client(
    settings: &ResolvedSettings,
    endpoints: Vec<String>,
    retry_timeout: Duration,
) -> Result<Client, CommandFailure> {
    create_client_with_options(
        settings,
        endpoints,
        ClientOptions { retry_for: retry_timeout, ..ClientOptions::default() },
    )
}

/// Creates a client that prints a notice on stderr when its nodes stop responding, so that users notice a wrong address
/// promptly. The client keeps retrying, so that scripts survive a node restart.
fn create_client_with_options(
    settings: &ResolvedSettings,
    endpoints: Vec<String>,
    options: ClientOptions,
) -> Result<Client, CommandFailure> {
    if let Some(name) = &settings.ignored_context {
        set_auth_error_advice(format!(
            "the credentials and CA of context {name} were not used, because you specified the cluster \
             directly. To use them with this cluster, add --context {name}"
        ));
    }
    let retry_timeout_text = human::format_duration(options.retry_for);
    let client = settings.connect(endpoints, options)?;
    warn_if_api_key_unencrypted(&client);
    let monitored_client = client.clone();
    tokio::spawn(async move {
        let (mut failed_polls, mut last_notice) = (0, String::new());
        loop {
            tokio::time::sleep(UNRESPONSIVE_NODE_POLL_INTERVAL).await;
            let Some(error) = monitored_client.trouble() else {
                failed_polls = 0;
                continue;
            };
            failed_polls += 1;
            if failed_polls == FAILED_POLLS_BEFORE_UNRESPONSIVE_NOTICE {
                let notice = match monitored_client.refusal() {
                    Some(reason) => format!("request not completed yet ({reason})"),
                    None => format!("no response from {} yet ({error})", monitored_client.endpoints()),
                };
                // Do not repeat the previous notice, even if a node has served other requests since it was printed.
                if notice != last_notice {
                    eprintln!("meridian: {notice}; retrying for up to {retry_timeout_text} in total");
                    last_notice = notice;
                }
            }
        }
    });
    Ok(client)
}

/// Warns once if the API key would be sent without TLS, where it can be intercepted.
pub fn warn_if_api_key_unencrypted(client: &Client) {
    let Some(endpoint) =
        client.shows_key_in_plain_to().filter(|_| env_var(ALLOW_UNENCRYPTED_KEY_VAR).is_none())
    else {
        return;
    };
    UNENCRYPTED_KEY_WARNING_ONCE.call_once(|| {
        eprintln!(
            "meridian: warning: your API key is sent to {endpoint} unencrypted and can be intercepted; \
             use https://, or set {ALLOW_UNENCRYPTED_KEY_VAR}=1 if the network is trusted"
        );
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_target_from_partial_command_line() {
        let parse_cluster_and_endpoints = |line: &str| {
            let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
            let ConnectionOptions { cluster, endpoint, .. } =
                ConnectionFlags::from_partial_args(&words).options;
            (cluster, endpoint)
        };
        assert_eq!(
            parse_cluster_and_endpoints("meridian consume --cluster c.json --region"),
            (Some("c.json".into()), vec![])
        );
        assert_eq!(
            parse_cluster_and_endpoints("meridian consume --endpoint=a:1,b:1 x"),
            (None, vec!["a:1".into(), "b:1".into()])
        );
        assert_eq!(parse_cluster_and_endpoints("meridian consume --cluster "), (None, vec![]));
        assert_eq!(parse_cluster_and_endpoints("meridian node list"), (None, vec![]));
    }
}
