//! Tests that one schema id means one schema in all regions, and that a region has a schema whenever it has its events.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use meridian_chaos::{ClusterSetup, TestCluster};
use meridian_sdk::v1::schema_service_client::SchemaServiceClient;
use meridian_sdk::{ApiError, Reason, v1};
use tokio::runtime::Runtime;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::raft_stopped::{enable_raft_test_switch, post_raft_command};

const TENANT: &str = "default";
const STREAM: &str = "orders";
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn start_cluster() -> TestCluster {
    TestCluster::start(ClusterSetup {
        edit_settings: Some(enable_raft_test_switch),
        ..ClusterSetup::default()
    })
}

fn record_schema(name: &str) -> String {
    format!(r#"{{"type":"record","name":"{name}","fields":[{{"name":"id","type":"long"}}]}}"#)
}

fn connect(cluster: &TestCluster, region: &str) -> SchemaServiceClient<Channel> {
    SchemaServiceClient::new(
        Endpoint::from_shared(cluster.endpoint(region).to_owned()).unwrap().connect_lazy(),
    )
}

async fn register(cluster: &TestCluster, region: &str, subject: &str, name: &str) -> Result<u32, Status> {
    let request = v1::RegisterSchemaRequest {
        tenant: TENANT.to_owned(),
        subject: subject.to_owned(),
        schema: Some(v1::SchemaDefinition { text: record_schema(name), ..Default::default() }),
        ..Default::default()
    };
    Ok(connect(cluster, region).register_schema(request).await?.into_inner().version.unwrap().id)
}

async fn schema_text(cluster: &TestCluster, region: &str, id: u32) -> String {
    let request = v1::GetSchemaRequest { tenant: TENANT.to_owned(), id, ..Default::default() };
    let response = connect(cluster, region).get_schema(request).await;
    response
        .unwrap_or_else(|status| panic!("schema {id} in {region}: {status}"))
        .into_inner()
        .schema
        .unwrap()
        .text
}

#[test]
fn simultaneous_registrations_agree_on_ids() {
    let (runtime, cluster) = (Runtime::new().unwrap(), start_cluster());
    runtime.block_on(async {
        let mut all_ids = BTreeSet::new();
        for round in 0..5 {
            let [shared, us_only, eu_only] = ["Shared", "Us", "Eu"].map(|name| format!("{name}{round}"));
            let (shared_in_us, shared_in_eu, us_id, eu_id) = tokio::try_join!(
                register(&cluster, "us", &shared, &shared),
                register(&cluster, "eu", &shared, &shared),
                register(&cluster, "us", &us_only, &us_only),
                register(&cluster, "eu", &eu_only, &eu_only),
            )
            .unwrap();
            assert_eq!(shared_in_us, shared_in_eu);
            for (id, name) in [(shared_in_us, shared), (us_id, us_only), (eu_id, eu_only)] {
                assert!(all_ids.insert(id), "id {id} was assigned twice");
                assert_eq!(schema_text(&cluster, "ap", id).await, record_schema(&name));
            }
        }
    });
}

#[test]
fn region_with_lagging_catalog_has_the_schemas_of_its_events() {
    let (runtime, mut cluster) = (Runtime::new().unwrap(), start_cluster());
    cluster.create_stream(STREAM, 1);
    let old_id = runtime.block_on(register(&cluster, "us", "old", "Old")).unwrap();
    post_raft_command(&cluster, "ap", "/raft/stop");

    // No event has been sent since this registration, so ap has to ask the other nodes.
    let unused_id = runtime.block_on(register(&cluster, "us", "unused", "Unused")).unwrap();
    assert_eq!(runtime.block_on(schema_text(&cluster, "ap", unused_id)), record_schema("Unused"));

    let id = runtime.block_on(register(&cluster, "us", "used", "Used")).unwrap();
    cluster.publish("us", STREAM, &[r#"{"id":1}"#.to_owned()], &[]);
    cluster.wait_converged(STREAM, WAIT_TIMEOUT);
    for region in ["us", "eu", "ap"] {
        cluster.kill_with_sigkill(region);
    }
    cluster.start_node("ap");
    runtime.block_on(async {
        assert_eq!(schema_text(&cluster, "ap", id).await, record_schema("Used"));

        // Serializers register their schema at every start, which must work without a majority.
        assert_eq!(register(&cluster, "ap", "old", "Old").await.unwrap(), old_id);
        let started_at = Instant::now();
        let status = register(&cluster, "ap", "new", "New").await.unwrap_err();
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::CatalogUnavailable, "{status}");
        assert!(started_at.elapsed() < WAIT_TIMEOUT);
    });
}
