//! Tests the stored settings of Kafka share groups.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn share_group_settings_are_validated_stored_and_deleted() {
    let node = TestNode::start().await;
    let put_settings = async |group: &str, lease_ms| {
        let settings = Some(v1::ShareGroupSettings { group: group.into(), lease_ms, max_tries: 0 });
        let request = v1::PutShareGroupSettingsRequest { tenant: String::new(), settings };
        queue_client(&node)
            .put_share_group_settings(request)
            .await
            .map(|response| response.get_ref().changed)
            .map_err(api_error)
    };
    let list_lease_durations_ms = async |group: &str| {
        let request = v1::ListShareGroupSettingsRequest { tenant: String::new(), group: group.into() };
        let rows =
            queue_client(&node).list_share_group_settings(request).await.unwrap().into_inner().settings;
        rows.iter().map(|row| row.lease_ms).collect::<Vec<_>>()
    };
    assert_eq!(put_settings("mails", 999).await.unwrap_err().reason, Reason::InvalidArgument);
    assert_eq!(put_settings("", 1000).await.unwrap_err().reason, Reason::BadName);
    assert!(put_settings("mails", 2000).await.unwrap());
    assert!(!put_settings("mails", 2000).await.unwrap(), "the settings are unchanged");
    put_settings("bills", 1000).await.unwrap();
    assert_eq!(
        (list_lease_durations_ms("").await, list_lease_durations_ms("mails").await),
        (vec![1000, 2000], vec![2000])
    );
    put_settings("mails", 0).await.unwrap();
    assert_eq!(list_lease_durations_ms("").await, [1000]);
}
