//! Tests of workers that connect to a different region than their queue's.

use super::*;

/// Starts two regions, with a queue in the first that has completed one job and leased another.
async fn start_with_leased_job() -> (TestNode, TestNode, v1::LeasedEvent) {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, us) = (nodes.remove(1), nodes.remove(0));
    us.create_stream("jobs", 1).await;
    us.publish_values("jobs", 0, &["done", "leased"]).await;
    settle_event(queue_client(&us), &receive_one(&us, receive_request("a")).await, Outcome::Done(true))
        .await
        .unwrap();
    let leased_job = receive_one(&us, v1::ReceiveRequest { lease_ms: 600_000, ..receive_request("a") }).await;
    (us, eu, leased_job)
}

/// Starts two regions with a global queue that is active in us and has one pending job.
async fn start_with_global_queue() -> (TestNode, TestNode) {
    let (us, eu, leased_job) = start_with_leased_job().await;
    let scope = v1::GroupScope::Global.into();
    let (stream, queue) = (Some(stream_ref("jobs")), "billing".into());
    let update_request = v1::UpdateGroupRequest { stream, group: queue, scope, ..Default::default() };
    group_client(&us).update_group(update_request).await.unwrap();
    settle_event(queue_client(&us), &leased_job, Outcome::Done(true)).await.unwrap();
    us.publish_values("jobs", 0, &["new"]).await;
    (us, eu)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_region_rejects_regional_queue_worker() {
    simulate!();
    let (us, eu, _) = start_with_leased_job().await;
    let response =
        queue_client(&us).receive(v1::ReceiveRequest { wait_ms: 0, ..receive_request("a") }).await.unwrap();
    let pinned_request = v1::ReceiveRequest { region: response.into_inner().region, ..receive_request("a") };
    wait_until("eu refuses the worker", async || {
        let error = receive(queue_client(&eu), pinned_request.clone()).await.unwrap_err();
        error.reason == Reason::NotLeader && error.message.contains("belongs to region us")
    })
    .await;
    let list_us_request = v1::ListGroupsRequest { region: "us".into(), ..Default::default() };
    wait_until("eu has the queue's row", async || {
        !group_client(&eu).list_groups(list_us_request.clone()).await.unwrap().into_inner().groups.is_empty()
    })
    .await;
    let failover_request = v1::ReceiveRequest { failed_over: true, ..receive_request("a") };
    assert_reason(
        receive(queue_client(&eu), failover_request).await,
        Reason::NotLeader,
        "it would repeat the history",
    );
    assert_eq!(
        leased_value(&receive_one(&eu, receive_request("b")).await),
        b"done",
        "a region may still have its own queue"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promoted_queue_fails_over() {
    simulate!();
    let (mut us, eu, leased_job) = start_with_leased_job().await;
    let scope = v1::GroupScope::Global.into();
    let (stream, queue) = (Some(stream_ref("jobs")), "billing".into());
    let update_request = v1::UpdateGroupRequest { stream, group: queue, scope, ..Default::default() };
    group_client(&us).update_group(update_request).await.unwrap();
    assert!(put_queue(&us, v1::QueueSettings { max_tries: 7, ..Default::default() }).await.existed);
    eu.publish_values("jobs", 0, &["new"]).await;
    let make_us_queue_request = || v1::ReceiveRequest { region: "us".into(), ..receive_request("a") };
    for _ in 0..4 {
        assert_eq!(receive(queue_client(&eu), make_us_queue_request()).await.unwrap(), [], "us has a worker");
    }

    us.request_stop();
    us.wait_stopped().await;
    let standby_group = get_group(&eu).await;
    assert_eq!(
        (standby_group.lag.unwrap().events, standby_group.queue_counts.unwrap().leased),
        (2, 1),
        "from the replicated rows"
    );
    let mut received_jobs = Vec::new();
    wait_until("eu takes over", async || {
        received_jobs =
            receive(queue_client(&eu), v1::ReceiveRequest { max_events: 9, ..make_us_queue_request() })
                .await
                .unwrap_or_default();
        !received_jobs.is_empty()
    })
    .await;
    assert_eq!(received_jobs.iter().map(leased_value).collect::<Vec<_>>(), [b"new"]);
    settle_event(queue_client(&eu), &leased_job, Outcome::Done(true)).await.unwrap();
    let group = get_group(&eu).await;
    assert_eq!((group.active_region.as_str(), group.queue.unwrap().max_tries), ("eu", 7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_active_region_stops_exporting_metrics() {
    simulate!();
    let (us, eu) = start_with_global_queue().await;
    let lag_metric = r#"meridian_group_lag_events{stream="jobs",group="billing"}"#;
    wait_until("us exports the lag", async || us.read_metric(lag_metric).await == 1).await;

    wait_until("eu takes over", async || {
        !receive(queue_client(&eu), receive_request("b")).await.unwrap_or_default().is_empty()
    })
    .await;
    wait_until("only eu exports the lag", async || {
        (us.read_metric(lag_metric).await, eu.read_metric(lag_metric).await) == (0, 1)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_region_takes_over_only_once_it_is_active() {
    simulate!();
    let (us, _eu) = start_with_global_queue().await;

    // The paused link from eu keeps ap joining, although ap gets the queue from us.
    let set_paused = async |paused| {
        let update = Some(v1::LinkUpdate { paused: Some(paused), ..Default::default() });
        let request = v1::UpdateLinkRequest { origin: "eu".into(), region: "ap".into(), update };
        v1::link_service_client::LinkServiceClient::new(us.channel.clone())
            .update_link(request)
            .await
            .unwrap();
    };
    let mut ap = us.format_node_in("ap");
    let founders = vec![ap.config.node.id.0];
    us.topology()
        .add_region(v1::AddRegionRequest { name: "ap".into(), founders, ..Default::default() })
        .await
        .unwrap();
    set_paused(true).await;
    us.admit(&ap).await;
    ap.restart().await;
    wait_until("ap waits only for eu", async || {
        ap.region_status("ap")
            .await
            .is_some_and(|status| status.waiting_for.contains("paused link from region eu"))
    })
    .await;
    // Ask for longer than a standby region waits before it takes over.
    let started_at = std::time::Instant::now();
    while started_at.elapsed() < Duration::from_secs(4) {
        assert_eq!(receive(queue_client(&ap), receive_request("b")).await.unwrap_or_default(), []);
    }
    set_paused(false).await;
    wait_until("ap takes over", async || {
        !receive(queue_client(&ap), receive_request("b")).await.unwrap_or_default().is_empty()
    })
    .await;
}
