//! Tests of workers that connect to a different region than their queue's.

use super::*;

/// Starts two regions, with a queue in the first that has completed one job and leased another.
async fn start() -> (TestNode, TestNode, v1::LeasedEvent) {
    let mut nodes = TestNode::start_regions(&["us", "eu"], |_| {}).await;
    let (eu, us) = (nodes.remove(1), nodes.remove(0));
    us.create("jobs", 1).await;
    us.fill("jobs", 0, &["done", "leased"]).await;
    settle(queues(&us), &one(&us, wish("a")).await, Outcome::Done(true)).await.unwrap();
    let leased = one(&us, v1::ReceiveRequest { lease_ms: 600_000, ..wish("a") }).await;
    (us, eu, leased)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_worker_of_a_regional_queue_is_refused_elsewhere() {
    let (us, eu, _) = start().await;
    let answer = queues(&us).receive(v1::ReceiveRequest { wait_ms: 0, ..wish("a") }).await.unwrap();
    let pinned = v1::ReceiveRequest { region: answer.into_inner().region, ..wish("a") };
    until("eu refuses the worker", async || {
        let error = receive(queues(&eu), pinned.clone()).await.unwrap_err();
        error.reason == Reason::NotLeader && error.message.contains("belongs to region us")
    })
    .await;
    let of_us = v1::ListGroupsRequest { region: "us".into(), ..Default::default() };
    until("eu has the queue's row", async || {
        !groups(&eu).list_groups(of_us.clone()).await.unwrap().into_inner().groups.is_empty()
    })
    .await;
    let restarted = v1::ReceiveRequest { failed_over: true, ..wish("a") };
    assert_reason(receive(queues(&eu), restarted).await, Reason::NotLeader, "it would repeat the history");
    assert_eq!(value(&one(&eu, wish("b")).await), b"done", "a region may still have its own queue");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_that_was_made_global_continues_in_another_region() {
    let (mut us, eu, leased) = start().await;
    let scope = v1::GroupScope::Global.into();
    let (stream, queue) = (Some(named("jobs")), "billing".into());
    let update = v1::UpdateGroupRequest { stream, group: queue, scope, ..Default::default() };
    groups(&us).update_group(update).await.unwrap();
    assert!(put(&us, v1::QueueSettings { max_tries: 7, ..Default::default() }).await.existed);
    eu.fill("jobs", 0, &["new"]).await;
    let moved = || v1::ReceiveRequest { region: "us".into(), ..wish("a") };
    for _ in 0..4 {
        assert_eq!(receive(queues(&eu), moved()).await.unwrap(), [], "us has a worker");
    }

    us.tell_to_stop();
    us.stopped().await;
    let standby = group(&eu).await;
    assert_eq!(
        (standby.lag.unwrap().events, standby.queue_counts.unwrap().leased),
        (2, 1),
        "from the replicated rows"
    );
    let mut received = Vec::new();
    until("eu takes over", async || {
        received =
            receive(queues(&eu), v1::ReceiveRequest { max_events: 9, ..moved() }).await.unwrap_or_default();
        !received.is_empty()
    })
    .await;
    assert_eq!(received.iter().map(value).collect::<Vec<_>>(), [b"new"]);
    settle(queues(&eu), &leased, Outcome::Done(true)).await.unwrap();
    let group = group(&eu).await;
    assert_eq!((group.active_region.as_str(), group.queue.unwrap().max_tries), ("eu", 7));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_region_that_lost_a_global_queue_stops_exporting_it() {
    let (us, eu, leased) = start().await;
    let scope = v1::GroupScope::Global.into();
    let (stream, queue) = (Some(named("jobs")), "billing".into());
    let update = v1::UpdateGroupRequest { stream, group: queue, scope, ..Default::default() };
    groups(&us).update_group(update).await.unwrap();
    settle(queues(&us), &leased, Outcome::Done(true)).await.unwrap();
    us.fill("jobs", 0, &["new"]).await;
    let lag = r#"meridian_group_lag_events{stream="jobs",group="billing"}"#;
    until("us exports the lag", async || us.metric(lag).await == 1).await;

    until("eu takes over", async || !receive(queues(&eu), wish("b")).await.unwrap_or_default().is_empty())
        .await;
    until("only eu exports the lag", async || (us.metric(lag).await, eu.metric(lag).await) == (0, 1)).await;
}
