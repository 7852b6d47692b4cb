//! Maps node IDs to display names. A name comes from `cluster.json`, from the node's host name, or from its region and
//! ID, such as `us-1`.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::IpAddr;
use std::str::FromStr;

use meridian_sdk::settings::cluster_file::ClusterFile;
use meridian_sdk::v1;
use meridian_terminal::exit::CommandFailure;
use meridian_terminal::suggest;
use meridian_types::NodeId;

/// A node given on the command line by ID or by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeArg {
    Id(NodeId),
    Name(String),
}

impl FromStr for NodeArg {
    type Err = Infallible;

    fn from_str(text: &str) -> Result<Self, Infallible> {
        Ok(text.parse().map_or_else(|_| Self::Name(text.to_owned()), |id| Self::Id(NodeId(id))))
    }
}

/// Display names by node ID. Some nodes have no name.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct NodeNames(BTreeMap<u32, Option<String>>);

impl NodeNames {
    /// Chooses a display name for each node. Names in the cluster file take precedence over host names.
    pub fn new(file: Option<&ClusterFile>, nodes: &[v1::Node]) -> Self {
        let mut names: BTreeMap<u32, Option<String>> =
            nodes.iter().map(|node| (node.id, unique_host_name(node, nodes))).collect();
        for node in nodes.iter().filter(|node| !is_loopback_endpoint(&node.endpoint)) {
            let name = Some(format!("{}-{}", node.region, node.id));
            if names[&node.id].is_none() && !names.values().any(|existing| *existing == name) {
                names.insert(node.id, name);
            }
        }
        let cluster_file_nodes =
            file.into_iter().flat_map(|file| &file.regions).flat_map(|region| &region.nodes);
        for (id, name) in cluster_file_nodes.filter_map(|node| Some((node.id?, node.name.clone()?))) {
            names.insert(id, Some(name));
        }
        Self(names)
    }

    /// Returns the node's name, if it has one.
    pub fn get(&self, node: u32) -> Option<&str> {
        self.0.get(&node)?.as_deref()
    }

    /// Formats a node as `us-1 (3)`, or as `3` if it has no name.
    pub fn format_node(&self, node: u32) -> String {
        self.get(node).map_or_else(|| node.to_string(), |name| format!("{name} ({node})"))
    }

    /// Formats several nodes as a comma-separated list.
    pub fn format_node_list(&self, nodes: &[u32]) -> String {
        if nodes.is_empty() {
            return "none".to_owned();
        }
        nodes.iter().map(|node| self.format_node(*node)).collect::<Vec<_>>().join(", ")
    }

    /// Formats all nodes as a comma-separated list.
    pub fn format_all_nodes(&self) -> String {
        self.format_node_list(&self.0.keys().copied().collect::<Vec<_>>())
    }

    /// Returns the witness that an argument means: by its ID, by its name, or as `NAME-1`.
    pub fn find_witness<'a>(&self, node: &NodeArg, witnesses: &'a [v1::Node]) -> Option<&'a v1::Node> {
        let id = self.resolve(node).ok();
        witnesses.iter().find(|row| match node {
            NodeArg::Name(name) if id.is_none() => {
                *name == row.region || name.strip_suffix("-1") == Some(row.region.as_str())
            }
            _ => id == Some(NodeId(row.id)),
        })
    }

    /// Resolves a command-line argument to a node ID.
    pub fn resolve(&self, node: &NodeArg) -> Result<NodeId, CommandFailure> {
        let name = match node {
            NodeArg::Id(id) => return Ok(*id),
            NodeArg::Name(name) => name,
        };
        let mut matching_nodes = self.0.iter().filter(|(_, candidate)| candidate.as_ref() == Some(name));
        match (matching_nodes.next(), matching_nodes.next()) {
            (Some((id, _)), None) => Ok(NodeId(*id)),
            (Some(_), Some(_)) => Err(CommandFailure::bad_input(format!(
                "several nodes are named {name:?}; specify one by its ID: {}",
                self.format_all_nodes()
            ))),
            (None, _) => {
                let suggestion = suggest::did_you_mean(name, self.0.values().flatten().map(String::as_str));
                Err(CommandFailure::bad_input(format!(
                    "node {name:?} does not exist{suggestion}; available nodes: {}",
                    self.format_all_nodes()
                )))
            }
        }
    }
}

/// Returns the node's short host name if it is unique, otherwise its full host name if that is unique.
fn unique_host_name(node: &v1::Node, nodes: &[v1::Node]) -> Option<String> {
    let full_host = host_name(&node.endpoint)?;
    let short_host = full_host.split('.').next().unwrap_or(full_host);
    let is_unique_host_name = |name: &str, shorten: fn(&str) -> &str| {
        nodes
            .iter()
            .filter_map(|other| host_name(&other.endpoint))
            .filter(|other| shorten(other) == name)
            .count()
            == 1
    };
    let name = if is_unique_host_name(short_host, |host| host.split('.').next().unwrap_or(host)) {
        short_host
    } else if is_unique_host_name(full_host, |host| host) {
        full_host
    } else {
        return None;
    };
    // Skip a numeric host name, because it would be mistaken for a node ID.
    name.parse::<u32>().is_err().then(|| name.to_owned())
}

/// Returns the endpoint's host, unless it is an IP address or `localhost`.
fn host_name(endpoint: &str) -> Option<&str> {
    let host = host_name_or_ip(endpoint);
    (host.parse::<IpAddr>().is_err() && !["localhost", ""].contains(&host)).then_some(host)
}

/// Returns whether the endpoint is a loopback address, as the nodes of `meridian dev` use.
pub fn is_loopback_endpoint(endpoint: &str) -> bool {
    let host = host_name_or_ip(endpoint);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Returns the endpoint's host name or IP address.
pub fn host_name_or_ip(endpoint: &str) -> &str {
    let host_and_port = endpoint.split_once("://").map_or(endpoint, |(_, host_and_port)| host_and_port);
    let host = host_and_port.rsplit_once(':').map_or(host_and_port, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u32, endpoint: &str) -> v1::Node {
        v1::Node { id, region: "us".into(), endpoint: endpoint.to_owned(), ..v1::Node::default() }
    }

    fn resolve_id(names: &NodeNames, arg: &str) -> Result<NodeId, String> {
        names.resolve(&arg.parse().unwrap()).map_err(|failure| failure.message)
    }

    #[test]
    fn resolves_node_by_name_or_id() {
        let file: ClusterFile = serde_json::from_str(
            r#"{"regions":[{"name":"eu","nodes":[{"id":4,"name":"eu-1","endpoint":"http://127.0.0.1:1"},
            {"endpoint":"http://127.0.0.1:2"}]}]}"#,
        )
        .unwrap();
        let nodes = [node(4, "http://127.0.0.1:1"), node(5, "http://127.0.0.1:2")];
        let names = NodeNames::new(Some(&file), &nodes);
        assert_eq!(names.format_all_nodes(), "eu-1 (4), 5");
        assert_eq!((resolve_id(&names, "eu-1"), resolve_id(&names, "4")), (Ok(NodeId(4)), Ok(NodeId(4))));
        assert_eq!(resolve_id(&names, "9"), Ok(NodeId(9)), "the cluster says what it thinks of that");
        assert!(resolve_id(&names, "eu-4").unwrap_err().contains("available nodes: eu-1 (4), 5"));
    }

    #[test]
    fn finds_witness_by_id_or_name() {
        let witnesses = [v1::Node { region: "tie".into(), ..node(3, "") }];
        let is_witness =
            |arg: &str| NodeNames::default().find_witness(&arg.parse().unwrap(), &witnesses).is_some();
        assert_eq!(["3", "tie", "tie-1", "1", "us-1"].map(is_witness), [true, true, true, false, false]);
    }

    #[test]
    fn uses_shortest_unique_host_name() {
        let nodes = [
            node(1, "http://a.us.example:7401"),
            node(2, "http://b.us.example:7401"),
            node(3, "http://b.eu.example:7401"),
            node(4, "http://both.example:7401"),
            node(5, "http://both.example:7402"),
            node(6, "http://10.0.0.6:7401"),
            node(7, "http://[2001:db8::7]:7401"),
            node(8, "http://8.eu.example:7401"),
            node(9, "http://[::1]:7401"),
            node(10, "http://127.0.0.1:7401"),
            node(11, "http://us-6.example:7401"),
        ];
        let names = NodeNames::new(None, &nodes);
        let assigned_names: Vec<&str> = (1..=11).map(|id| names.get(id).unwrap_or("-")).collect();
        let host_names = ["a", "b.us.example", "b.eu.example"];
        assert_eq!(assigned_names[..3], host_names);
        assert_eq!(assigned_names[3..], ["us-4", "us-5", "-", "us-7", "us-8", "-", "-", "us-6"]);
    }
}
