//! Checks the rendered objects, and `node.toml` with the node's own parser.

use std::path::Path;

use meridian_node::config::NodeConfig;
use serde_json::{Value, json};

use super::*;
use crate::region::crd::{NODE_ID_LABEL, REGION_LABEL};

const UUID: &str = "5f0c3a52-7c1e-4b0a-9d55-0e6f1b2c3d4e";

fn region(fields: Value) -> MeridianRegion {
    let mut spec = json!({"image": "meridian:0.3.0", "storage": {"size": "10Gi"}});
    spec.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    let metadata =
        json!({"name": "eu", "namespace": "bus", "uid": "1", "labels": {"app.kubernetes.io/instance": "a"}});
    object_from_manifest(
        json!({"apiVersion": "meridian.dev/v1alpha1", "kind": "MeridianRegion", "metadata": metadata, "spec": spec}),
    )
}

fn all_listeners() -> Value {
    json!({"kafka": true, "schemaRegistry": true, "external": {"domain": "example.com", "peers": true}})
}

fn render<T>(region: &MeridianRegion, render: impl FnOnce(NodeManifestRenderer<'_>) -> T) -> T {
    let seed = ClusterSeedConfig::for_new_cluster(region, UUID, &[1, 2, 3]);
    render(NodeManifestRenderer { region, cluster_seed: &seed, founding_disks: &[UUID.to_owned()] })
}

fn parse(text: &str) -> NodeConfig {
    NodeConfig::parse(Path::new("/etc/meridian/node.toml"), text)
        .unwrap_or_else(|error| panic!("{error}\n{text}"))
}

fn config(fields: Value, id: u32) -> NodeConfig {
    parse(&render(&region(fields), |renderer| renderer.node_toml(id)).unwrap())
}

fn node(id: u32) -> NodeRecord {
    object_from_manifest(json!({"id": id, "state": "Member", "zone": "b"}))
}

#[test]
fn founders_and_later_nodes_get_valid_configurations() {
    let founder = config(json!({}), 2);
    assert!(founder.is_founder() && founder.auth.required);
    assert_eq!(founder.cluster.founding_disks.len(), 1);
    assert_eq!(founder.advertised_addresses().0, "https://eu-2.eu-nodes.bus.svc:7501");

    let later = config(json!({"listeners": all_listeners()}), 4);
    assert!(!later.is_founder() && later.cluster.founding_disks.is_empty());
    let (peer, client) = later.advertised_addresses();
    assert_eq!(peer, "https://eu-4.example.com:7501");
    assert_eq!(client, "https://eu-4.eu-nodes.bus.svc:7401");
    assert_eq!(later.kafka_address().unwrap().to_string(), "eu-4.eu-nodes.bus.svc:9092");
    assert_eq!(later.listen.extra[0].advertise_client.as_deref(), Some("https://eu-4.example.com:7401"));
}

#[test]
fn joined_region_lists_only_the_first_region() {
    let seed = ClusterSeedConfig::for_new_cluster(&region(json!({})), UUID, &[1]);
    let joined = region(json!({"regionName": "us", "shards": 4, "join": {"secretName": "eu-join"}}));
    let config = parse(
        &NodeManifestRenderer { region: &joined, cluster_seed: &seed, founding_disks: &[] }
            .node_toml(101)
            .unwrap(),
    );
    assert_eq!(config.node.region.to_string(), "us");
    let regions: Vec<_> =
        config.cluster.regions.iter().map(|entry| (entry.name.to_string(), entry.shards)).collect();
    assert_eq!(regions, [("eu".to_owned(), 16)]);
}

#[test]
fn user_settings_are_merged_and_stay_text() {
    let settings =
        "placement.grace = '60s'\ntls.connection_age = '600s'\nconsole.environment = 'a\" [auth] #'";
    let config = config(json!({"config": settings, "replicationFactor": 2}), 1);
    assert_eq!((config.placement.grace.get().as_secs(), config.placement.replication), (60, 2));
    assert!(config.tls.peer_cert.is_some());
    assert!(config.to_toml().unwrap().contains("[auth] #"));
}

#[test]
fn tiering_secrets_are_mounted_where_the_node_reads_them() {
    let tiering =
        json!({"url": "s3://b/eu", "region": "r", "keySecretName": "k", "credentialsSecretName": "c"});
    let fields = json!({"tiering": tiering, "config": "tiering.cache_bytes = '1KiB'"});
    let settings = config(fields.clone(), 4).tiering;
    assert_eq!((settings.region.as_deref(), settings.cache_bytes.get()), (Some("r"), 1024));
    let pod = json!(render(&region(fields), |renderer| renderer.pod(&node(4))).unwrap().spec);
    let (mount, volume) = (&pod["containers"][0]["volumeMounts"][0], &pod["volumes"][3]);
    assert_eq!(mount["name"], volume["name"]);
    for (index, name, file) in [(0, "k", settings.key_file), (1, "c", settings.credentials_file)] {
        let secret = &volume["projected"]["sources"][index]["secret"];
        let dir = Path::new(mount["mountPath"].as_str().unwrap());
        assert_eq!(secret["name"], name);
        assert_eq!(file, secret["items"][0]["path"].as_str().map(|path| dir.join(path)));
    }
}

#[test]
fn single_sign_on_can_be_configured() {
    let settings = "[[auth.oidc]]\nissuer = 'https://login.example.com'\naudience = 'meridian'";
    let auth = config(json!({ "config": settings }), 1).auth;
    assert_eq!((auth.required, auth.oidc[0].audience.as_str()), (true, "meridian"));
}

#[test]
fn invalid_settings_name_the_key_or_the_line() {
    for (settings, expected) in [
        ("[auth]\nrequired = false", "must not set auth.required"),
        ("listen.insecure_non_loopback = true", "must not set listen.insecure_non_loopback"),
        ("tls = { peer_mode = 'allow' }", "must not set tls.peer_mode"),
        ("[[cluster.nodes]]\nid = 9", "must not set cluster.nodes"),
        ("placement.replication = 1", "use spec.replicationFactor"),
        ("tiering.url = '/tmp'", "use spec.tiering"),
        ("node = 1", "invalid value for node"),
        ("[log]\nlevel = debug", "line 2"),
    ] {
        let error =
            render(&region(json!({"config": settings})), |renderer| renderer.pod_revision(1)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn memory_limit_is_passed_to_the_node() {
    let limit = |quantity: &str| json!({"limits": {"memory": quantity}});
    let memory = |fields: Value| config(fields, 1).limits.memory.map(|size| size.get());
    assert_eq!(memory(json!({})), None);
    assert_eq!(memory(json!({"resources": limit("1.5Gi")})), Some(3 << 29));
    assert_eq!(memory(json!({"resources": limit("2e9")})), Some(2_000_000_000));
    assert_eq!(memory(json!({"resources": limit("4Gi"), "config": "limits.memory = '3GiB'"})), Some(3 << 30));
    for quantity in ["512m", "100Mi", "2GB", "-1Gi", ""] {
        let result =
            render(&region(json!({"resources": limit(quantity)})), |renderer| renderer.pod_revision(1));
        assert_eq!(result, Err(RenderError::InvalidMemoryLimit(quantity.to_owned())));
    }
}

#[test]
fn revision_changes_only_if_a_restart_is_needed() {
    let revision = |fields: Value| render(&region(fields), |renderer| renderer.pod_revision(1)).unwrap();
    let base = revision(json!({}));
    for fields in [
        json!({"nodes": 5, "replicationFactor": 5, "zones": ["a"], "deletionPolicy": "Delete"}),
        json!({"storage": {"size": "20Gi", "storageClassName": "fast"}}),
        json!({"certificates": {"caGeneration": 1, "extraHosts": ["bus.example.com"]}}),
        json!({"deletionProtection": true, "backup": {"schedule": "@daily", "claimName": "b"}}),
        json!({"service": {"annotations": {"a": "b"}, "ipFamilies": ["IPv4"]}}),
        json!({"config": "# A comment."}),
    ] {
        assert_eq!(revision(fields.clone()), base, "{fields}");
    }
    for fields in [
        json!({"pod": {"env": [{"name": "A", "value": "b"}]}}),
        json!({"pod": {"securityContext": {}}}),
        json!({"service": {"ipFamilies": ["IPv6"]}}),
        json!({"image": "meridian:0.3.1"}),
        json!({"config": "log.level = 'debug'"}),
        json!({"listeners": {"kafka": true}}),
        json!({"resources": {"requests": {"cpu": "2"}}}),
        json!({"pod": {"annotations": {"restartedAt": "now"}}}),
    ] {
        assert_ne!(revision(fields.clone()), base, "{fields}");
    }
    assert_eq!(
        revision(json!({"config": "log.level = 'warn'\nlog.format = 'json'"})),
        revision(json!({"config": "[log]\nformat = \"json\"\nlevel = \"warn\""}))
    );
    let region = region(json!({}));
    let seed = ClusterSeedConfig::for_new_cluster(&region, UUID, &[7]);
    assert_eq!(
        NodeManifestRenderer { region: &region, cluster_seed: &seed, founding_disks: &[] }
            .pod_revision(1)
            .unwrap(),
        base
    );
}

#[test]
fn pod_keeps_the_operators_labels_and_its_zone() {
    let region = region(json!({"pod": {"labels": {"meridian.dev/node-id": "9", "team": "bus"}}}));
    let pod = render(&region, |renderer| renderer.pod(&node(1))).unwrap();
    let labels = pod.metadata.labels.unwrap();
    assert_eq!((labels[NODE_ID_LABEL].as_str(), labels["team"].as_str()), ("1", "bus"));
    assert_eq!(pod.spec.unwrap().node_selector.unwrap()["topology.kubernetes.io/zone"], "b");
}

#[test]
fn node_waits_for_its_zone_in_a_variable_that_earlier_releases_ignore() {
    let region = region(json!({"zones": ["b"]}));
    let spec = json!(render(&region, |renderer| renderer.pod(&node(2))).unwrap().spec);
    let source = json!({"configMapKeyRef": {"name": "eu-zones", "key": "2"}});
    assert_eq!(spec["containers"][0]["env"], json!([{"name": "MERIDIAN_NODE_ZONE", "valueFrom": source}]));
    assert!(!render(&region, |renderer| renderer.node_toml(2)).unwrap().contains("zone"));
    let hashed_spec = pod::pod_spec(&region, 2, None, false);
    assert!(!hashed_spec.to_string().contains(ZONE_VARIABLE));
}

#[test]
fn only_the_init_container_of_a_founder_mounts_the_owner_key() {
    let spec = |id: u32| json!(render(&region(json!({})), |renderer| renderer.pod(&node(id))).unwrap().spec);
    assert!(spec(1)["initContainers"].to_string().contains("owner"));
    assert!(!spec(1)["containers"].to_string().contains("owner"));
    assert!(!spec(4).to_string().contains("owner"));
}

#[test]
fn claim_is_not_deleted_with_the_resource() {
    let metadata = render(&region(json!({})), |renderer| renderer.volume_claim(&node(1))).metadata;
    let labels = metadata.labels.unwrap();
    assert_eq!(metadata.owner_references, None);
    assert!(labels[REGION_LABEL] == "eu" && !labels.contains_key("app.kubernetes.io/instance"));
}

#[test]
fn external_services_target_the_external_listener() {
    let region = region(json!({"listeners": all_listeners()}));
    let services = json!(region_services(&region, &[4]));
    let summary: Vec<String> = services
        .as_array()
        .unwrap()
        .iter()
        .map(|service| {
            let ports = service["spec"]["ports"].as_array().unwrap().iter();
            let targets: Vec<String> = ports.map(|port| port["targetPort"].to_string()).collect();
            format!("{} {}", service["metadata"]["name"].as_str().unwrap(), targets.join(","))
        })
        .collect();
    assert_eq!(
        summary,
        ["eu-nodes 7501", "eu 7401,9092,8081,7601", "eu-external 7402,9094,8081", "eu-4 7402,9094,8081,7501"]
    );
    assert_eq!(services[3]["spec"]["selector"][NODE_ID_LABEL], "4");
    assert_eq!(join_endpoint(&region), "https://eu.example.com:7401");
    let hosts = server_certificate_hosts(&region, 4);
    for host in ["eu.example.com", "eu-4.example.com", "eu.bus.svc", "eu-4.eu-nodes.bus.svc"] {
        assert!(hosts.iter().any(|name| name == host), "{host}");
    }
}

#[test]
fn disruption_budget_allows_one_eviction() {
    assert_eq!(json!(disruption_budget(&region(json!({})), 5))["spec"]["minAvailable"], 4);
}

fn pod_manifest(fields: Value) -> Value {
    json!(render(&region(fields), |renderer| renderer.pod(&node(4))).unwrap())
}

/// Even an added null would change the revision, so that upgrading the operator would restart every node.
#[test]
fn hashed_pod_has_the_keys_of_release_0_3() {
    let mut spec = pod::pod_spec(&region(json!({"listeners": all_listeners()})), 1, None, false);
    spec.sort_all_objects();
    let keys = |object: &Value| object.as_object().unwrap().keys().cloned().collect::<Vec<_>>().join(" ");
    assert_eq!(
        keys(&spec),
        "affinity automountServiceAccountToken containers enableServiceLinks hostname imagePullSecrets \
         initContainers nodeSelector priorityClassName securityContext subdomain terminationGracePeriodSeconds \
         tolerations topologySpreadConstraints volumes"
    );
    assert_eq!(
        keys(&spec["containers"][0]),
        "args image imagePullPolicy livenessProbe name ports readinessProbe resources securityContext \
         startupProbe terminationMessagePolicy volumeMounts"
    );
    assert_eq!(
        keys(&spec["securityContext"]),
        "fsGroup fsGroupChangePolicy runAsGroup runAsNonRoot runAsUser seccompProfile"
    );
}

#[test]
fn pod_template_adds_to_the_operators_settings() {
    let template = json!({
        "serviceAccountName": "bus",
        "env": [{"name": "A", "value": "b"}],
        "volumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "volumeMounts": [{"name": "ca", "mountPath": "/etc/meridian-ca"}],
        "containerSecurityContext": {"readOnlyRootFilesystem": false},
    });
    let pod = pod_manifest(json!({"pod": template}));
    let spec = &pod["spec"];
    assert_eq!(spec["serviceAccountName"], "bus");
    assert_eq!(spec["volumes"][3], template["volumes"][0]);
    assert_eq!(spec["containers"][0]["env"][1]["name"], ZONE_VARIABLE);
    for container in [&spec["initContainers"][0], &spec["containers"][0]] {
        assert_eq!(container["env"][0], template["env"][0]);
        assert_eq!(container["volumeMounts"][3], template["volumeMounts"][0]);
        assert_eq!(container["securityContext"]["readOnlyRootFilesystem"], json!(false));
        assert_eq!(container["securityContext"]["capabilities"]["drop"][0], "ALL");
    }
}

#[test]
fn pod_template_cannot_replace_what_the_operator_owns() {
    let mount = |name: &str, path: &str| json!({"volumes": [{"name": "x"}], "volumeMounts": [{"name": name, "mountPath": path}]});
    for (template, expected) in [
        (json!({"volumes": [{"name": "data"}]}), "uses this name"),
        (json!({"env": [{"name": ZONE_VARIABLE}]}), "sets this variable"),
        (mount("owner", "/key"), "add a volume"),
        (mount("x", "/var//lib/meridian/log"), "overlaps"),
        (mount("x", "/etc/"), "overlaps"),
        (mount("x", "/tmp/../etc/meridian"), "absolute path"),
    ] {
        let error =
            render(&region(json!({"pod": template})), |renderer| renderer.pod_revision(1)).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn security_context_drops_the_fixed_ids() {
    for (custom, expected) in [
        (json!(null), [Some(7401); 3]),
        (json!({}), [None; 3]),
        (json!({"runAsUser": 5, "runAsGroup": 0}), [Some(5), Some(0), Some(5)]),
    ] {
        let pod = pod_manifest(json!({"pod": {"securityContext": custom}}));
        let context = &pod["spec"]["securityContext"];
        assert_eq!(["runAsUser", "runAsGroup", "fsGroup"].map(|key| context[key].as_u64()), expected);
        assert_eq!(context["seccompProfile"]["type"], "RuntimeDefault");
    }
}

#[test]
fn autoscaler_may_evict_a_pod_only_if_shards_keep_their_majority() {
    let value =
        |fields: Value| pod_manifest(fields)["metadata"]["annotations"][SAFE_TO_EVICT_ANNOTATION].clone();
    assert_eq!(value(json!({})), "true");
    assert_eq!(value(json!({"replicationFactor": 2})), Value::Null);
    assert_eq!(value(json!({"pod": {"annotations": {SAFE_TO_EVICT_ANNOTATION: "false"}}})), "false");
}

#[test]
fn region_with_external_peers_is_reached_directly_from_inside() {
    let fields = json!({"listeners": all_listeners()});
    let pod = pod_manifest(fields.clone());
    assert_eq!(pod["spec"]["containers"][0]["env"][1]["value"], "https://eu-{id}.eu-nodes.bus.svc:7501");
    let external = region(fields);
    assert_eq!(internal_peer_url(&external, "0"), peer_url(&region(json!({})), 0));
    assert_eq!(operator_query_url(&external, 1, false), client_url(&external, 1));
    assert!(operator_query_url(&external, 1, true).ends_with(":7402"));
}

#[test]
fn service_template_sets_the_families_of_services_and_listeners() {
    let template = json!({"ipFamilies": ["IPv4", "IPv6"], "labels": {"team": "bus", REGION_LABEL: "other"}});
    let external = json!({"domain": "example.com", "loadBalancerClass": "a/b"});
    let fields = json!({"service": template, "listeners": {"external": external}});
    assert!(config(json!({}), 1).listen.peer.is_ipv4());
    assert!(config(fields.clone(), 1).listen.peer.is_ipv6());
    for service in region_services(&region(fields), &[1]) {
        let (labels, spec) = (service.metadata.labels.unwrap(), service.spec.unwrap());
        assert_eq!((labels["team"].as_str(), labels[REGION_LABEL].as_str()), ("bus", "eu"));
        assert_eq!(spec.ip_family_policy.as_deref(), Some("RequireDualStack"));
        assert_eq!(spec.load_balancer_class.is_some(), spec.type_.is_some());
    }
}

#[test]
fn backup_prunes_after_it_succeeds_and_is_not_taken_for_a_node() {
    let backup = json!({"schedule": "@hourly", "url": "s3://b/p", "keepWithin": "30d", "pod": {"serviceAccountName": "b"}});
    let affinity = json!({"nodeAffinity": {}, "podAntiAffinity": {}});
    let template = json!({"serviceAccountName": "nodes", "priorityClassName": "high", "affinity": affinity});
    let region = region(json!({"backup": backup, "pod": template}));
    assert_eq!(backup_cron_job(&region, BackupKind::Full, false), Ok(None));
    let cron_job = json!(backup_cron_job(&region, BackupKind::Incremental, false).unwrap());
    let pod = &cron_job["spec"]["jobTemplate"]["spec"]["template"];
    assert_eq!(pod["metadata"]["labels"]["app.kubernetes.io/name"], "meridian-backup");
    let spec = &pod["spec"];
    assert_eq!(spec["initContainers"][0]["args"][1], "create");
    assert_eq!(
        spec["containers"][0]["args"],
        json!(["backup", "prune", "s3://b/p", "--yes", "--keep-last=7", "--keep-within=30d"])
    );
    assert_eq!(
        ["serviceAccountName", "priorityClassName"].map(|key| spec[key].as_str()),
        [Some("b"), Some("high")]
    );
    assert_eq!(spec["affinity"], json!({"nodeAffinity": {}}));
    assert!(!spec.to_string().contains("owner"));
}

#[test]
fn running_full_backup_suspends_the_incremental_ones() {
    let region =
        region(json!({"backup": {"schedule": "@hourly", "fullSchedule": "30 2 * * 0", "claimName": "b"}}));
    for (kind, is_full) in [(BackupKind::Incremental, false), (BackupKind::Full, true)] {
        let cron_job = json!(backup_cron_job(&region, kind, true).unwrap());
        assert_eq!(cron_job["spec"]["suspend"].as_bool(), Some(!is_full));
        assert_eq!(cron_job.to_string().contains("--full"), is_full);
    }
}
