//! Tests of the changes of a tenant's regions that move its groups, queues and transactions to other shards.

use meridian_sdk::{GroupItem, GroupOptions};
use meridian_wire::v1::link_service_client::LinkServiceClient;

use super::*;
use crate::http_publish::post;
use crate::kafka_groups::{commit, join_group, retry_while_not_coordinator, send_heartbeat, sync_group};
use crate::link_controls;
use crate::messaging_combinations::{QUEUE, create_queue, in_an_hour, wait_for_schedule};
use crate::survival::survive;

async fn tenant(admin: &Admin, name: &str) -> v1::Tenant {
    Box::pin(admin.list_tenants()).await.unwrap().into_iter().find(|tenant| tenant.name == name).unwrap()
}

/// Changes a tenant's regions, and waits until its state and streams have moved and the other regions have erased them.
async fn move_tenant(admin: &Admin, name: &str, regions: &[&str]) -> v1::Tenant {
    Box::pin(admin.move_tenant_to_regions(name, &names(regions))).await.unwrap();
    let deadline = tokio::time::Instant::now() + 2 * TEST_TIMEOUT;
    loop {
        let tenant = tenant(admin, name).await;
        let is_final = |row: &v1::StreamRegion| matches!(row.state(), State::Active | State::Erased);
        if tenant.move_progress.is_empty() && tenant.regions.iter().all(is_final) {
            return tenant;
        }
        assert!(tokio::time::Instant::now() < deadline, "{tenant:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

async fn wait_for_note(admin: &Admin, group: &str, note: &str) {
    wait_until(&format!("group {group} has the commit {note}"), async || {
        let group = Box::pin(admin.get_group("orders", group)).await;
        group.is_ok_and(|group| group.committed.iter().any(|position| position.note == note))
    })
    .await;
}

/// Returns a producer whose open transaction has an offset with the note `pending` for group `processor`.
async fn open_transaction(node: &TestNode) -> Producer<'_> {
    client(node).admin().create_group("orders", "processor", StartFrom::Start, None).await.unwrap();
    let producer = Producer::init(node, "writer").await;
    producer.add_offsets().await;
    producer.send_offset_with_metadata("orders", 1, "pending").await;
    producer
}

async fn stop(node: &mut TestNode) {
    node.request_stop();
    node.wait_stopped().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn first_restriction_moves_groups_queues_and_open_transactions() {
    const FILTER: &str = "key == 'reminder'";
    let mut nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let (us, eu) = (clients[0].admin(), clients[1].admin());
    create_orders(&clients, stored_in(&[])).await;
    let lane = Box::pin(fail_first_job_and_commit(&nodes[1], "orders")).await;
    wait_until("us has the state", async || is_on_disk(&nodes[0], "orders-note")).await;
    let producer = Box::pin(open_transaction(&nodes[1])).await;
    Box::pin(eu.create_filtered_group("orders", "filtered", StartFrom::Start, None, FILTER)).await.unwrap();
    create_queue(&eu, FILTER, true).await;
    let reminder =
        format!(r#"{{"idempotency_key":"a","key":"reminder","value":1,"deliver_at":{}}}"#, in_an_hour());
    assert_eq!(post(&nodes[1], "", &reminder).await.status, 200);
    wait_for_schedule(&eu, &[1]).await;

    eu.move_tenant_to_regions("default", &names(&["eu"])).await.unwrap();
    wait_until_left(&eu, "us").await;
    producer.end(true).await.unwrap();
    wait_for_note(&eu, "processor", "pending").await;
    assert!(!move_tenant(&us, "default", &["eu"]).await.has_unerasable_group_state);
    assert_restricted_to(us.list_groups(None).await, &["eu"]);
    for text in ["orders-note", "orders-error", FILTER] {
        assert!(!is_on_disk(&nodes[0], text), "{text}");
    }

    stop(&mut nodes[1]).await;
    nodes[1].restart().await;
    Box::pin(wait_for_texts(&nodes[1], lane)).await;
    for group in ["filtered", QUEUE] {
        assert_eq!(Box::pin(eu.get_group("orders", group)).await.unwrap().filter, FILTER);
    }
    // The repeat stores nothing, and the next event waits for its key.
    assert_eq!(post(&nodes[1], "", &reminder).await.status, 200);
    publish_with_key(&nodes[1], "orders", "reminder").await;
    assert_eq!(nodes[1].end_offset("orders", 0).await, 3);
    wait_for_schedule(&eu, &[1, 2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kafka_member_keeps_its_generation_and_other_tenants_are_not_reloaded() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let (eu, shop) = (clients[1].admin(), in_shop(&clients[1]).admin());
    create_orders(&clients, stored_in(&[])).await;
    publish(&clients[1], 1).await;
    eu.create_tenant("shop").await.unwrap();
    shop.create_stream("orders", stored_in(&[])).await.unwrap();
    shop.create_group("orders", "app", StartFrom::Start, None).await.unwrap();
    let generation = shop.get_group("orders", "app").await.unwrap().generation;
    let mut kafka = KafkaClient::connect(&nodes[1]).await;
    let member = join_group(&mut kafka, "orders").await;
    sync_group(&mut kafka, &member, "assignment").await;

    let clients_work = Box::pin(async {
        loop {
            assert_eq!(
                retry_while_not_coordinator(async || send_heartbeat(&mut kafka, &member).await).await,
                0
            );
            let send_commit =
                async || commit(&mut kafka, "orders", &member.member_id, member.generation_id).await;
            assert_eq!(retry_while_not_coordinator(send_commit).await, 0);
            assert_eq!(shop.get_group("orders", "app").await.unwrap().generation, generation);
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    tokio::select! {
        _ = clients_work => {}
        _ = Box::pin(move_tenant(&eu, "default", &["eu"])) => {}
    }

    // Both tenants move at once. The group of shop has survived the purge of the shards that they shared.
    tokio::join!(Box::pin(move_tenant(&eu, "default", &[])), Box::pin(move_tenant(&eu, "shop", &["eu"])));
    assert!(shop.get_group("orders", "app").await.unwrap().generation > generation);
    assert_eq!(eu.get_group("orders", "app").await.unwrap().committed.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_region_gets_its_events_and_global_groups_back() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let (us, eu) = (clients[0].admin(), clients[1].admin());
    create_orders(&clients, stored_in(&[])).await;
    let lane = Box::pin(fail_first_job_and_commit(&nodes[0], "orders")).await;
    move_tenant(&eu, "default", &["eu"]).await;

    move_tenant(&us, "default", &[]).await;
    Box::pin(wait_for_texts(&nodes[1], lane)).await;
    wait_for_note(&us, "mails", "orders-note").await;
    wait_for_event(&clients[0], "orders").await;
    publish(&clients[0], 1).await;
    us.create_group("orders", "local", StartFrom::Start, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn surviving_tenant_fails_over_with_the_state_that_has_moved() {
    simulate!();
    let mut nodes = TestNode::start_regions(&["us", "eu", "uk"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let uk = clients[2].admin();
    survive(&nodes[1].config.listen.client.to_string(), "eu").await;
    create_orders(&clients, stored_in(&[])).await;
    let lane = Box::pin(fail_first_job_and_commit(&nodes[1], "orders")).await;
    let producer = Box::pin(open_transaction(&nodes[2])).await;

    uk.move_tenant_to_regions("default", &names(&["eu", "uk"])).await.unwrap();
    wait_until_left(&uk, "us").await;
    producer.end(true).await.unwrap();
    move_tenant(&uk, "default", &["eu", "uk"]).await;
    wait_until("uk is in sync", async || tenant(&uk, "default").await.survival_status.unwrap().in_sync).await;
    stop(&mut nodes[1]).await;
    wait_for_note(&uk, "processor", "pending").await;
    wait_for_note(&uk, "mails", "orders-note").await;
    assert_eq!(uk.queued_event("orders", "jobs", lane, Offset(0)).await.unwrap().reason, "orders-error");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_of_a_region_that_is_removed_during_the_move_are_adopted_and_its_rows_reported() {
    let mut nodes = TestNode::start_regions(&["eu", "us", "uk"], |_| {}).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let eu = clients[0].admin();
    create_orders(&clients, stored_in(&[])).await;
    eu.create_group("orders", "deleted", StartFrom::Start, Some(GroupScope::Global)).await.unwrap();
    let failover = v1::FailOverRegionRequest { from: "eu".into(), to: "uk".into(), ..Default::default() };
    clients[2].admin().fail_over_region(failover).await.unwrap();
    clients[2].admin().delete_group("orders", "deleted").await.unwrap();
    let lane = Box::pin(fail_first_job_and_commit(&nodes[2], "orders")).await;
    wait_until("eu has the state", async || {
        is_on_disk(&nodes[0], "orders-note") && is_on_disk(&nodes[0], "orders-error")
    })
    .await;
    stop(&mut nodes[2]).await;

    wait_until("the move starts", async || {
        eu.move_tenant_to_regions("default", &names(&["eu"])).await.is_ok()
    })
    .await;
    let removal = v1::RemoveRegionRequest { name: "uk".into(), force: true, ..Default::default() };
    wait_until("uk is removed", async || nodes[0].topology().remove_region(removal.clone()).await.is_ok())
        .await;
    assert!(move_tenant(&eu, "default", &["eu"]).await.has_unerasable_group_state);
    Box::pin(wait_for_texts(&nodes[0], lane)).await;
    let error = eu.get_group("orders", "deleted").await.unwrap_err();
    assert!(matches!(&error, SdkError::Refused(error) if error.reason == Reason::GroupNotFound), "{error}");
}

async fn wait_for_progress(admin: &Admin, is_reached: impl Fn(&str) -> bool) {
    wait_until("the move progresses", async || is_reached(&tenant(admin, "default").await.move_progress))
        .await;
}

/// Starts a move whose first copy lasts until it is abandoned, because the link from us to eu is paused.
async fn start_stalled_copy(eu: &TestNode) {
    let admin = client(eu).admin();
    let pause_link_to_us = async |paused| {
        let update = Some(v1::LinkUpdate { paused: Some(paused), ..Default::default() });
        let request = v1::UpdateLinkRequest { origin: "eu".into(), region: "us".into(), update };
        LinkServiceClient::new(eu.channel.clone()).update_link(request).await.unwrap();
    };
    pause_link_to_us(true).await;
    // Let the pause take effect, so that only eu completes the preparation.
    tokio::time::sleep(Duration::from_secs(2)).await;
    Box::pin(admin.move_tenant_to_regions("default", &names(&["eu"]))).await.unwrap();
    let awaits_one_node = |text: &str| text.rsplit_once(": ").is_some_and(|(_, nodes)| !nodes.contains(' '));
    wait_for_progress(&admin, awaits_one_node).await;
    link_controls::pause(eu).await;
    pause_link_to_us(false).await;
    wait_for_progress(&admin, |text| text.starts_with("copying")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_keep_their_partitions_during_a_pause_that_outlasts_their_sessions() {
    simulate!();
    let nodes = TestNode::start_regions(&["us", "eu"], add_kafka_listener).await;
    let clients: Vec<Client> = nodes.iter().map(client).collect();
    let eu = clients[1].admin();
    create_orders(&clients, stored_in(&[])).await;
    publish(&clients[1], 1).await;
    let mut members = Vec::new();
    for (group, scope) in [("regional", GroupScope::Region), ("global", GroupScope::Global)] {
        eu.create_group("orders", group, StartFrom::Start, Some(scope)).await.unwrap();
        let options = GroupOptions::default().session_timeout(Duration::from_secs(3)).manual_commit();
        let mut member = Box::pin(clients[1].group_consumer("orders", group, options)).await.unwrap();
        assert!(matches!(Box::pin(member.next_item()).await.unwrap(), Some(GroupItem::Event(_))));
        members.push(member);
    }
    let (mut kafka, mut newcomer) =
        (KafkaClient::connect(&nodes[1]).await, KafkaClient::connect(&nodes[1]).await);
    let kafka_member = join_group(&mut kafka, "orders").await;
    sync_group(&mut kafka, &kafka_member, "assignment").await;

    Box::pin(start_stalled_copy(&nodes[1])).await;
    let join = tokio::time::timeout(Duration::from_secs(1), Box::pin(join_group(&mut newcomer, "orders")));
    assert!(join.await.is_err());
    assert_eq!(send_heartbeat(&mut kafka, &kafka_member).await, 0, "no rebalance starts during the pause");
    wait_for_progress(&eu, |text| text.starts_with("preparing")).await;
    link_controls::resume(&nodes[1]).await;
    Box::pin(move_tenant(&eu, "default", &["eu"])).await;

    publish(&clients[1], 1).await;
    for mut member in members {
        let item = Box::pin(member.next_item()).await.unwrap();
        assert!(matches!(&item, Some(GroupItem::Event(event)) if event.offset == Offset(1)), "{item:?}");
        Box::pin(member.commit()).await.unwrap();
    }
}
