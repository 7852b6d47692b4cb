//! Changes to a healthy cluster, and the findings that each causes.

use super::*;

pub(super) const CASES: &[TestCase] = &[
    (|_| {}, &[]),
    (
        |facts| settings_mut(facts, 0).auth.required_for_local_metrics = None,
        &[(Check::Access, Warning, "", "/metrics and /raft need no API key")],
    ),
    (|facts| settings_mut(facts, 0).auth.required_for_local_metrics = Some(false), &[]),
    (
        |facts| settings_mut(facts, 0).tls.client_ca = Some("ca.crt".into()),
        &[(Check::Access, Warning, "", "certificates work again if its name is reused")],
    ),
    (
        |facts| {
            settings_mut(facts, 0).tls.client_ca = Some("ca.crt".into());
            settings_mut(facts, 0).auth.reject_older_certificates = Some(true);
        },
        &[],
    ),
    (
        |facts| {
            report_mut(facts, 0).response.metrics = [
                "meridian_tls_cas_without_crl{listener=\"client\"} 0",
                "meridian_tls_cas_without_crl{listener=\"peer\"} 1",
            ]
            .join("\n");
        },
        &[(Check::Certificates, Warning, "1", "tls.peer_crl has no revocation list for 1 trusted CA")],
    ),
    (
        |facts| {
            facts.group_scopes.regional.insert("shop/orders@billing".into(), vec!["us".into(), "eu".into()]);
            facts.group_scopes.regional.insert("shop/orders@audit".into(), vec!["us".into()]);
        },
        &[(Check::GroupScope, Warning, "", "processes every event: shop/orders@billing (us, eu)")],
    ),
    (
        |facts| facts.group_scopes.without_lease.push("shop/orders@billing".into()),
        &[(Check::GroupScope, Warning, "", "network partition: shop/orders@billing")],
    ),
    (|facts| facts.owner_keys = vec![ApiKey::default()], &[]),
    (|facts| facts.owner_keys = vec![ApiKey { last_used_ms: NOW_MS, ..ApiKey::default() }; 2], &[]),
    (
        |facts| facts.owner_keys = vec![ApiKey::default(); 3],
        &[(Check::Access, Warning, "", "user:owner has 3 API keys that never expire")],
    ),
    (|facts| zone_survival_mut(facts).set_state(Survives), &[]),
    (
        |facts| {
            for (name, on_timeout) in [("t/a", "fail"), ("t/b", "acknowledge")] {
                let settings = add_stream_settings(facts, name);
                settings.min_regions = 2;
                settings.labels.insert("meridian.on-regions-timeout".into(), on_timeout.into());
            }
            add_stream_settings(facts, "t/c").min_regions = 2;
            facts.streams[2].home =
                Some(HomeStatus { fails_over_with_tenant: true, ..HomeStatus::default() });
            add_stream_settings(facts, "t/d").min_regions = 2;
        },
        &[(Check::DataLoss, Warning, "", "times out: t/d")],
    ),
    (
        |facts| {
            for (name, value) in [("t/a", "all-regions"), ("t/b", "reachable")] {
                add_stream_settings(facts, name).labels.insert("meridian.group-changes".into(), value.into());
            }
            for name in ["t/c", "t/d", "t/regional"] {
                add_stream(facts, name);
            }
            facts.streams[2].home =
                Some(HomeStatus { fails_over_with_tenant: true, ..HomeStatus::default() });
            facts.group_scopes.streams_with_global =
                ["a", "b", "c", "d"].map(|name| ("t".into(), name.into())).into();
        },
        &[(Check::DataLoss, Warning, "", "creation or reset: t/d")],
    ),
    (
        |facts| {
            for name in ["default/a", "t/a"] {
                add_stream_settings(facts, name).retention_ms = Some(100_000);
            }
            report_mut(facts, 0).response.metrics = [
                r#"meridian_group_lag_seconds{stream="a",group="fast"} 79.5"#,
                r#"meridian_group_lag_seconds{stream="a",group="slow"} 80.5"#,
                r#"meridian_group_lag_seconds{stream="t/a",group="stuck"} 100.0"#,
            ]
            .join("\n");
        },
        &[(Check::DataLoss, Warning, "", "miss: default/a@slow, t/a@stuck")],
    ),
    (
        |facts| {
            for (name, days) in [("t/a", 14), ("t/a.p.dead", 30), ("t/a.q.dead", 14)] {
                add_stream_settings(facts, name).retention_ms = Some(days * DAY_MS);
            }
        },
        &[(Check::DataLoss, Warning, "", "redriven: t/a.q.dead")],
    ),
    (
        |facts| {
            for name in ["system/audit", "t/_schemas"].into_iter().chain(["t/a"; 12]) {
                add_stream_settings(facts, name).deletion_protection = None;
            }
        },
        &[(Check::DataLoss, Warning, "", "t/a, t/a and 2 more")],
    ),
    (
        |facts| settings_mut(facts, 0).cluster.allow_founding = true,
        &[(Check::DataLoss, Warning, "", "bootstrap a second cluster")],
    ),
    (
        |facts| {
            enable_kafka(facts);
            add_stream(facts, "t/home").home = Some(HomeStatus::default());
            let state = stream_region::State::Active.into();
            add_stream(facts, "t/local").regions.push(StreamRegion { state, ..StreamRegion::default() });
            for name in ["t/eu.home", "u/eu.a", "t/x.a", "t/a", "t/eu.a"] {
                add_stream(facts, name);
            }
        },
        &[
            (Check::KafkaTopics, Warning, "", "other regions: t/eu.home, u/eu.a"),
            (Check::KafkaTopics, Warning, "", "Kafka consumers: t/eu.a"),
        ],
    ),
    (
        |facts| {
            enable_kafka(facts);
            facts.overview.feature_level = 14;
        },
        &[(Check::KafkaTopics, Warning, "", "restart Kafka offsets at 0")],
    ),
    (
        |facts| {
            enable_kafka(facts);
            facts.overview.feature_level = 14;
            (0..9).for_each(|node| settings_mut(facts, node).placement.continue_offsets = true);
        },
        &[],
    ),
    (
        |facts| {
            enable_kafka(facts);
            (0..2).for_each(|node| settings_mut(facts, node).kafka.gap_resets_per_connection = None);
        },
        &[(Check::KafkaTopics, Warning, "", "can skip the events before it: us-1 (1)")],
    ),
    (
        |facts| {
            settings_mut(facts, 0).storage.overwrite_deleted = None;
            add_stream(facts, "t/a");
        },
        &[],
    ),
    (
        |facts| {
            settings_mut(facts, 0).storage.overwrite_deleted = None;
            settings_mut(facts, 1).storage.overwrite_deleted = Some(false);
            add_stream(facts, "t/a").regions.push(StreamRegion::default());
        },
        &[(Check::Data, Warning, "", "in free disk blocks: us-1 (1)")],
    ),
    (
        |facts| {
            settings_mut(facts, 0).storage.overwrite_deleted = None;
            add_stream(facts, "t/a").compaction.get_or_insert_default().set_state(Active);
        },
        &[(Check::Data, Warning, "", "in free disk blocks: us-1 (1)")],
    ),
    (
        |facts| zone_survival_mut(facts).set_state(AtRisk),
        &[(Check::Zones, Warning, "us", "does not survive")],
    ),
    (
        |facts| {
            zone_survival_mut(facts).set_state(NoZones);
            facts.nodes.extend([healthy_node(10, "us"), healthy_node(11, "us")]);
        },
        &[],
    ),
    (
        |facts| {
            zone_survival_mut(facts).set_state(NoZones);
            settings_mut(facts, 0).node.zone = "a".parse().ok();
        },
        &[(Check::Zones, Warning, "us", "not in effect yet")],
    ),
    (
        |facts| {
            let survival_status = Some(SurvivalStatus { home: "us".into(), ..SurvivalStatus::default() });
            facts.tenants.push(Tenant { name: "shop".into(), survival_status, ..Tenant::default() });
        },
        &[(Check::Links, Problem, "us", "tenant shop is out of sync")],
    ),
    (|facts| facts.regions.iter_mut().for_each(|region| region.topology.supported_feature_level = 13), &[]),
    (
        |facts| facts.regions.iter_mut().for_each(|region| region.topology.supported_feature_level = 14),
        &[(Check::Versions, Warning, "", "the upgrade is not finalised")],
    ),
    (
        |facts| {
            let witness = Node { id: 10, region: "tiebreak".into(), live: Some(false), ..Node::default() };
            facts.overview.witnesses.push(witness);
        },
        &[(Check::Quorum, Problem, "", "witness tiebreak (node 10) does not respond")],
    ),
    (
        |facts| facts.nodes[1].report = Err(NoReportReason::Dead),
        &[(Check::Nodes, Problem, "2", "the node sends no heartbeats to its region")],
    ),
    (
        |facts| facts.nodes[1].report = Err(NoReportReason::RequestFailed("refused".into())),
        &[(Check::Nodes, Problem, "2", "refused")],
    ),
    (
        |facts| facts.nodes[1].report = Err(NoReportReason::OldVersion),
        &[(Check::Nodes, Warning, "2", "version 0.1.0")],
    ),
    (
        |facts| {
            facts.overview.regions[1].unreachable = "no answer".into();
            facts.regions.remove(1);
            let eu = facts.nodes.iter_mut().filter(|node| node.topology_entry.region == "eu");
            eu.for_each(|node| node.report = Err(NoReportReason::RegionUnreachable));
            facts.overview.links.iter_mut().for_each(|link| link.state = State::Unreachable.into());
            facts.overview.links.retain(|link| link.origin == "eu" || link.region == "eu");
        },
        &[(Check::Nodes, Problem, "eu", "no answer")],
    ),
    (
        |facts| {
            let unreached = UnreachedAddress {
                address: "https://x:1".into(),
                why: "refused".into(),
                ..UnreachedAddress::default()
            };
            facts.nodes[0].topology_entry.unreached.push(unreached);
        },
        &[(Check::Nodes, Problem, "1", "unreachable at its advertised address https://x:1")],
    ),
    (
        |facts| report_mut(facts, 1).response.node.as_mut().unwrap().cut_off = true,
        &[(Check::Nodes, Problem, "2", "cannot reach a cluster leader")],
    ),
    (
        |facts| facts.regions[0].shards.shards[5].leader = None,
        &[(Check::Shards, Problem, "us", "1 shard without a leader")],
    ),
    (
        |facts| _ = facts.regions[0].shards.shards[5].members.pop(),
        &[(Check::Shards, Warning, "us", "1 shard with fewer than 3 replicas")],
    ),
    (
        |facts| facts.overview.links[0].state = State::Stalled.into(),
        &[(Check::Links, Problem, "eu", "no events are arriving from us")],
    ),
    (
        |facts| facts.overview.links[0].state = State::Relayed.into(),
        &[(Check::Links, Warning, "eu", "events from us are relayed through")],
    ),
    (
        |facts| {
            facts.overview.links[0].state = State::CatchingUp.into();
            let backlog = Backlog { events: 9, oldest_ms: 300_000, ..Backlog::default() };
            facts.overview.links[0].link.as_mut().unwrap().backlog = Some(backlog);
            // This link is catching up, so it produces no finding.
            facts.overview.links[1] = WorldLink {
                caught_up_in_ms: Some(9),
                region: "ap".into(),
                ..facts.overview.links[0].clone()
            };
        },
        &[(Check::Links, Problem, "eu", "the mirror of us is 5 min behind and is not catching up")],
    ),
    (
        |facts| {
            use meridian_sdk::v1::link::Control;
            for (link, control) in facts.overview.links.iter_mut().zip([Control::Paused, Control::Throttled])
            {
                link.state = State::CatchingUp.into();
                let backlog = Some(Backlog { events: 9, oldest_ms: 300_000, ..Backlog::default() });
                link.link = Some(Link { control: control.into(), backlog, ..Link::default() });
            }
        },
        &[
            (Check::Links, Warning, "eu", "the link from us is paused"),
            (Check::Links, Warning, "ap", "the link from us is throttled, and its mirror is 5 min behind"),
        ],
    ),
    (
        // This publish rate is close to the link's capacity, which is 32 MiB per round trip for each of three nodes.
        |facts| facts.overview.regions[0].history[0].published = Some(Rate { events: 1.0, bytes: 1e9 }),
        &[
            (
                Check::Links,
                Warning,
                "eu",
                "round trip 80.0 ms, peak publish rate 953.7 MiB/s in the last hour), but at this latency the link is limited to about 1.2 GiB/s",
            ),
            (Check::Links, Warning, "ap", "953.7 MiB/s"),
        ],
    ),
    (
        |facts| {
            condition_mut(facts, 1).damaged_files = 2;
            condition_mut(facts, 2).scrub.get_or_insert_default().age_ms = 60_000;
        },
        &[
            (Check::Data, Warning, "2", "2 volume files damaged"),
            (Check::Data, Warning, "3", "no full scrub for"),
        ],
    ),
    (
        |facts| condition_mut(facts, 2).quarantined_frames = 3,
        &[(Check::Data, Problem, "3", "3 frames damaged and not yet repaired")],
    ),
    (
        |facts| shrink_region(facts, "us", 2),
        &[(Check::Quorum, Warning, "us", "two nodes: a majority needs both")],
    ),
    (
        |facts| shrink_region(facts, "us", 1),
        &[(Check::Quorum, Warning, "us", "one node: if the node goes down")],
    ),
    (
        |facts| {
            shrink_region(facts, "eu", 0);
            shrink_region(facts, "ap", 0);
            shrink_region(facts, "us", 1);
            facts.overview.regions.truncate(1);
            facts.regions.truncate(1);
            facts.overview.links.clear();
        },
        &[
            (Check::Quorum, Problem, "us", "the only replica of all data"),
            (Check::Quorum, Warning, "", "one region"),
        ],
    ),
    (
        |facts| {
            shrink_region(facts, "ap", 0);
            facts.overview.regions.truncate(2);
            facts.regions.truncate(2);
            facts.overview.links.retain(|link| link.origin != "ap" && link.region != "ap");
        },
        &[(Check::Quorum, Warning, "", "cannot be created or deleted if region us or eu goes down")],
    ),
    (
        |facts| {
            facts.regions[0].topology.replication = 1;
            facts.regions[1].topology.replication = 2;
        },
        &[
            (Check::Quorum, Problem, "us", "one replica per shard"),
            (Check::Quorum, Warning, "eu", "two replicas per shard: a majority needs both"),
        ],
    ),
    (
        |facts| {
            facts.nodes.push(healthy_node(10, "us"));
            facts.regions[0].topology.replication = 4;
            facts.regions[0].shards.shards.iter_mut().for_each(|shard| shard.members.push(10));
        },
        &[(Check::Quorum, Warning, "us", "4 replicas per shard tolerate no more failures than 3")],
    ),
    (
        |facts| facts.nodes[3].topology_entry.endpoint = "https://us-1.example:9000".into(),
        &[(Check::Quorum, Warning, "us", "share the host us-1.example")],
    ),
    (
        |facts| {
            condition_mut(facts, 0).disk_syncs.as_mut().unwrap().p99_us = 30_000;
            condition_mut(facts, 1).disk_syncs.as_mut().unwrap().p99_us = 300_000;
            condition_mut(facts, 2).disk_syncs = None;
        },
        &[
            (Check::DiskSync, Warning, "1", "30.0 ms at p99; p99 should be below 10.0 ms"),
            (Check::DiskSync, Problem, "2", "300.0 ms"),
            (Check::DiskSync, Warning, "3", "could not be measured"),
        ],
    ),
    (
        |facts| {
            node_usage_mut(facts, 0).disk_free_bytes = 15 << 30;
            node_usage_mut(facts, 1).disk_free_bytes = 2 << 30;
            node_usage_mut(facts, 2).full_in_ms = Some(2 * DAY_MS);
            node_usage_mut(facts, 3).full_in_ms = Some(3_600_000);
            node_usage_mut(facts, 4).full_in_ms = Some(30 * DAY_MS);
        },
        &[
            (Check::DiskSpace, Warning, "1", "85% full (capacity 100.0 GiB)"),
            (Check::DiskSpace, Problem, "2", "98%"),
            (Check::DiskSpace, Warning, "3", "full in 2 d"),
            (Check::DiskSpace, Problem, "4", "full in 60 min"),
        ],
    ),
    (
        |facts| {
            report_mut(facts, 0).clock_reading =
                Some(ClockReading { node_clock_offset_ms: 5_700, uncertainty_ms: 10 });
            report_mut(facts, 1).clock_reading =
                Some(ClockReading { node_clock_offset_ms: -100_000, uncertainty_ms: 10 });
            // Network delay could explain this node's clock offset, so it produces no finding.
            report_mut(facts, 2).clock_reading =
                Some(ClockReading { node_clock_offset_ms: 2_000, uncertainty_ms: 600 });
        },
        &[
            (Check::Clocks, Problem, "2", "behind node"),
            (Check::Clocks, Warning, "1", "clock is 5.0 s ahead of node"),
        ],
    ),
    (
        |facts| {
            condition_mut(facts, 0).open_files = Some(60_000);
            condition_mut(facts, 1).open_files = Some(65_000);
            condition_mut(facts, 2).memory_bytes = Some(2 << 30);
        },
        &[
            (Check::OpenFiles, Warning, "1", "60,000 files are open; the limit is 65,536"),
            (Check::OpenFiles, Problem, "2", "65,000"),
            (Check::Memory, Warning, "3", "up to 5.0 GiB of memory; 2.0 GiB is available"),
        ],
    ),
    (
        |facts| {
            condition_mut(facts, 0).certificates[0].expires_at_ms = NOW_MS + 3 * DAY_MS;
            condition_mut(facts, 1).certificates[1].expires_at_ms = NOW_MS + 3_600_000;
            condition_mut(facts, 2).certificates[0].expires_at_ms = NOW_MS - DAY_MS;
        },
        &[
            (Check::Certificates, Warning, "1", "the certificate of the client listener expires in 3 d"),
            (Check::Certificates, Problem, "2", "the CA of the client listener expires in 60 min"),
            (Check::Certificates, Problem, "3", "expired at "),
        ],
    ),
    (
        |facts| condition_mut(facts, 0).certificates[0].refusal = "it is revoked".into(),
        &[(Check::Certificates, Problem, "1", "the client listener is rejected: it is revoked")],
    ),
    (
        |facts| {
            settings_mut(facts, 0).auth.required = false;
            settings_mut(facts, 1).tls.client_mode = Some(ClientTlsMode::Allow);
            settings_mut(facts, 2).tls.peer_mode = Some(PeerTlsMode::Prefer);
            (settings_mut(facts, 3).tls.client_cert, settings_mut(facts, 3).tls.peer_cert) = (None, None);
            settings_mut(facts, 4).listen.admin = ([0, 0, 0, 0], 7601).into();
            settings_mut(facts, 5).raft.test_switch = true;
            settings_mut(facts, 5).auth.oidc = ["a", "b"]
                .map(|host| toml::from_str(&format!("issuer = 'https://{host}'\naudience = 'x'")).unwrap())
                .into();
            report_mut(facts, 6).settings = None;
        },
        &[
            (Check::Access, Problem, "1", "can read, publish and delete everything"),
            (Check::Access, Warning, "2", "the client listener also accepts plaintext"),
            (Check::Access, Warning, "3", "the peer listener also accepts plaintext"),
            (Check::Access, Warning, "4", "events and API keys are sent unencrypted"),
            (Check::Access, Problem, "4", "anyone who can reach the listener has full access"),
            (Check::Access, Warning, "5", "the admin listener has no certificate"),
            (Check::Access, Warning, "6", "can name the users, groups and service accounts of https://b"),
            (Check::Access, Problem, "6", "raft.test_switch"),
            (Check::Access, Warning, "7", "cannot check the node's settings"),
        ],
    ),
    (
        |facts| {
            node_usage_mut(facts, 0).version = "1.2.2".into();
            condition_mut(facts, 0).max_feature_level = 4;
            facts.overview.feature_level = 4;
        },
        &[
            (Check::Versions, Warning, "", "versions differ: 1.2.2 on us-1 (1); 1.2.3 on "),
            (
                Check::Versions,
                Warning,
                "",
                "stays at feature level 4 until you upgrade us-1 (1); the other nodes already support level 5",
            ),
        ],
    ),
    (
        |facts| {
            settings_mut(facts, 0).placement.replication = 5;
            settings_mut(facts, 1).wan =
                "[wan]\nus-eu = \"80ms\"".parse::<toml::Table>().unwrap()["wan"].clone().try_into().unwrap();
            settings_mut(facts, 2).raft.election_min = ConfigDuration::from_millis(100);
        },
        &[
            (Check::Settings, Warning, "us", "[placement] differs between nodes us-1 (1), us-4 (4)"),
            (Check::Settings, Problem, "2", "simulated latency between regions"),
            (
                Check::Settings,
                Problem,
                "3",
                "raft.election_min is 100ms, but the latency between regions requires at least 200ms",
            ),
        ],
    ),
    (
        // A development cluster suppresses the readiness findings, but not the health findings.
        |facts| {
            facts
                .nodes
                .iter_mut()
                .for_each(|node| node.topology_entry.endpoint = "http://127.0.0.1:7401".into());
            settings_mut(facts, 0).auth.required = false;
            condition_mut(facts, 1).disk_syncs = None;
            facts.nodes[2].report = Err(NoReportReason::Dead);
        },
        &[
            (Check::Development, Problem, "", "a development cluster"),
            (Check::Nodes, Problem, "3", "sends no heartbeats to its region"),
        ],
    ),
    (
        |facts| {
            for (name, state) in
                [("t/a", Active), ("t/b", AwaitingOptIn), ("t/c", Off), ("u/d", AwaitingOptIn)]
            {
                add_stream(facts, name).compaction =
                    Some(LogCompactionStatus { state: state.into(), ..Default::default() });
            }
            facts.streams[0].compaction.as_mut().unwrap().warnings.push("invalid value".into());
        },
        &[
            (Check::Compaction, Warning, "", "log compaction: t/b, u/d"),
            (Check::Compaction, Warning, "", "stream t/a: invalid value"),
        ],
    ),
];
