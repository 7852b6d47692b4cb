//! Tests of default dead-letter streams for teams whose stream names share a prefix.

use meridian_sdk::StartFrom;

use super::*;
use crate::access;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_dead_letters_do_not_reach_another_team() {
    let node = access::start_with_auth().await;
    let owner = access::owner_admin(&node);
    owner.create_stream("jobs", access::stream_settings(1)).await.unwrap();
    access::create_service_account(&owner, "europe", &[("developer", "default/jobs.eu*")]).await;
    let key = access::create_service_account(&owner, "mailer", &[("consumer", "default/jobs")]).await;
    let mailer_admin = access::client_with_key(&node, &key).admin();
    let create_queue =
        async |queue: &str| mailer_admin.put_queue("jobs", queue, Default::default(), StartFrom::Start).await;

    assert_eq!(create_queue("us.mails").await.unwrap().0.dead_letters, "jobs.us_mails.dead");
    let error = create_queue("eu.mails").await.unwrap_err().to_string();
    assert!(error.contains("does not have permission") && error.contains("jobs.eu_mails.dead"), "{error}");
    let receive_from_new_queue =
        access::with_api_key(v1::ReceiveRequest { group: "eu".into(), ..receive_request("a") }, &key);
    let error = queue_client(&node).receive(receive_from_new_queue).await.map_err(api_error);
    assert_reason(error, Reason::PermissionDenied, "jobs.eu.dead is the other team's");

    // An existing queue can keep the default dead-letter stream name that release 0.2.0 gave it, and the caller needs
    // no extra permission for that stream.
    let legacy_settings = v1::QueueSettings { dead_letters: "jobs.us.old.dead".into(), ..Default::default() };
    owner.put_queue("jobs", "us.old", legacy_settings, StartFrom::Start).await.unwrap();
    assert_eq!(create_queue("us.old").await.unwrap().0.dead_letters, "jobs.us.old.dead");
}
