//! Tests how changed certificate files affect a running listener and its open connections.

use rustls::HandshakeKind;

use super::*;

/// Returns the CA's certificate in PEM form.
fn ca_pem(test_ca: &TestCa) -> String {
    std::fs::read_to_string(test_ca.path("ca.crt")).unwrap()
}

/// Waits up to five seconds for an idle connection to fail, and returns the error.
async fn wait_for_close_error(stream: &mut MaybeTlsStream<DuplexStream>) -> String {
    let read_result = tokio::time::timeout(Duration::from_secs(5), stream.read_u8()).await;
    read_result.expect("the connection should close within the timeout").unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn reloads_certificates_repeatedly_without_failure() {
    let test_ca = TestCa::new();
    let (server, client) = (client_listener_tls(test_ca.issue_server_files()), test_ca.anonymous_client());
    let (server_side, client_side) = connect_pair(&server, &client, &host_identity("localhost")).await;
    let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
    for count in 1..=100 {
        test_ca.issue_server_files();
        assert_eq!(server.reload_if_changed(), Ok(true));
        assert_eq!(server.reload_if_changed(), Ok(false));
        ping_pong(&mut client_side, &mut server_side).await.unwrap();
        let (server_side, client_side) = connect_pair(&server, &client, &host_identity("localhost")).await;
        ping_pong(&mut client_side.unwrap(), &mut server_side.unwrap()).await.unwrap();
        assert_eq!(server.status().successful_reloads, count);
    }
    assert_eq!((server.status().failed_reloads, server.status().rejected_connections), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn mismatched_key_keeps_old_certificate() {
    let test_ca = TestCa::new();
    let server = client_listener_tls(test_ca.issue_server_files());
    let initial_status = server.status();
    let other_files = test_ca.issue("other", &CertificateSubject::Server(vec!["localhost".to_owned()]));
    std::fs::copy(other_files.certificate.unwrap(), test_ca.path("server.crt")).unwrap();
    assert!(matches!(server.reload_if_changed(), Err(TlsError::KeyMismatch { .. })));
    assert_eq!(server.status(), initial_status, "the other file may come in a moment");
    assert!(server.reload_if_changed().is_err() && server.reload_if_changed().is_err());
    assert_eq!(server.status(), crate::TlsStatus { failed_reloads: 1, ..initial_status }, "one failure");
    let (server_side, client_side) =
        connect_pair(&server, &test_ca.anonymous_client(), &host_identity("localhost")).await;
    assert!(server_side.is_ok() && client_side.is_ok());
    std::fs::copy(other_files.key.unwrap(), test_ca.path("server.key")).unwrap();
    assert_eq!(server.reload_if_changed(), Ok(true));
    std::fs::remove_file(test_ca.path("server.key")).unwrap();
    assert!(matches!(server.reload_if_changed(), Err(TlsError::Read { .. })));
}

#[tokio::test(start_paused = true)]
async fn ca_rotation_disconnects_clients_of_removed_ca() {
    let (old_pki, new_pki) = (TestCa::new(), TestCa::new());
    let server = client_listener_tls(old_pki.issue_server_files());
    let create_client = |test_ca: &TestCa| {
        let files = test_ca.issue("billing", &CertificateSubject::Service("billing".to_owned()));
        ClientTls::read(TlsFiles { ca: Some(old_pki.path("trusted.crt")), ..files }).unwrap()
    };
    write_file(&old_pki.path("trusted.crt"), &ca_pem(&old_pki));
    let (old_client, new_client) = (create_client(&old_pki), create_client(&new_pki));
    let host = host_identity("localhost");

    write_file(&old_pki.path("ca.crt"), &format!("{}{}", ca_pem(&old_pki), ca_pem(&new_pki)));
    assert_eq!(server.reload_if_changed(), Ok(true));
    let (server_side, client_side) = connect_pair(&server, &old_client, &host).await;
    let (mut old_server_side, mut old_client_side) = (server_side.unwrap(), client_side.unwrap());
    ping_pong(&mut old_client_side, &mut old_server_side).await.unwrap();
    let (server_side, client_side) = connect_pair(&server, &new_client, &host).await;
    let (mut new_server_side, mut new_client_side) = (server_side.unwrap(), client_side.unwrap());
    ping_pong(&mut new_client_side, &mut new_server_side).await.unwrap();
    // Both clients now have session tickets, so this handshake resumes.
    let (server_side, client_side) = connect_pair(&server, &old_client, &host).await;
    let (mut resumed_server_side, mut resumed_client_side) = (server_side.unwrap(), client_side.unwrap());
    assert_eq!(resumed_server_side.handshake_kind(), Some(HandshakeKind::Resumed));
    assert!(resumed_server_side.certificate().is_some(), "it is known who resumes");
    ping_pong(&mut resumed_client_side, &mut resumed_server_side).await.unwrap();

    write_file(&old_pki.path("ca.crt"), &ca_pem(&new_pki));
    assert_eq!(server.reload_if_changed(), Ok(true));
    assert_contains_all(
        &wait_for_close_error(&mut old_server_side).await,
        &["is signed by an unknown CA (checked against the CAs in"],
    );
    assert_contains_all(
        &wait_for_close_error(&mut resumed_server_side).await,
        &["is signed by an unknown CA"],
    );
    let (server_error, _) = rejection_messages(&server, &old_client, &host).await;
    assert_contains_all(&server_error, &["is signed by an unknown CA"]);
    ping_pong(&mut new_client_side, &mut new_server_side).await.unwrap();
    assert!(connect_pair(&server, &new_client, &host).await.0.is_ok());
}

#[tokio::test]
async fn ca_without_a_revocation_list_is_counted_and_rejected_if_lists_are_required() {
    let (test_ca, other_ca) = (TestCa::new(), TestCa::new());
    let (trusted, crl) = (test_ca.path("trusted.crt"), test_ca.path("revoked.crl"));
    write_file(&trusted, &[ca_pem(&test_ca), ca_pem(&other_ca)].concat());
    test_ca.revoke(&[]);
    other_ca.revoke(&[]);
    let files = TlsFiles { ca: Some(trusted), ..test_ca.issue_server_files() };
    assert_eq!(client_listener_tls(files.clone()).status().cas_without_crl, 0, "there is no CRL file");
    let files = TlsFiles { crl: Some(crl.clone()), ..files };
    let client_files = other_ca.issue("billing", &CertificateSubject::Service("billing".to_owned()));
    let client = ClientTls::read(TlsFiles { ca: Some(test_ca.path("ca.crt")), ..client_files }).unwrap();
    let host = host_identity("localhost");

    let lenient = client_listener_tls(files.clone());
    assert_eq!(lenient.status().cas_without_crl, 1);
    assert!(connect_pair(&lenient, &client, &host).await.0.is_ok());

    let strict = client_listener_tls(TlsFiles { requires_crls: true, ..files });
    let (server_error, _) = rejection_messages(&strict, &client, &host).await;
    assert_contains_all(&server_error, &["the CRL file has no list from its CA"]);

    let lists = [&test_ca, &other_ca].map(|ca| std::fs::read_to_string(ca.path("revoked.crl")).unwrap());
    write_file(&crl, &lists.concat());
    assert_eq!(strict.reload_if_changed(), Ok(true));
    assert_eq!(strict.status().cas_without_crl, 0);
    assert!(connect_pair(&strict, &client, &host).await.0.is_ok());
}

#[tokio::test(start_paused = true)]
async fn revocation_closes_and_blocks_connections() {
    let test_ca = TestCa::new();
    let start_node = |id: u32| {
        let files = test_ca.issue(&format!("node-{id}"), &CertificateSubject::Node(node_name(id)));
        let files = TlsFiles { crl: Some(test_ca.path("revoked.crl")), ..files };
        ServerTls::read(ListenerAudience::Nodes(node_name(id)), files, false).unwrap()
    };
    test_ca.issue("early", &CertificateSubject::Node(node_name(9)));
    test_ca.revoke(&["early.crt"]);
    let (node_1, node_2, node_3) = (start_node(1), start_node(2), start_node(3));
    let (server_side, client_side) =
        connect_pair(&node_2, &node_1.to_client_tls(), &ServerIdentity::Node(node_name(2))).await;
    let (mut stream_from_node_1, mut stream_to_node_2) = (server_side.unwrap(), client_side.unwrap());
    let (server_side, client_side) =
        connect_pair(&node_3, &node_2.to_client_tls(), &ServerIdentity::Node(node_name(3))).await;
    let (_from_two, mut stream_to_node_3) = (server_side.unwrap(), client_side.unwrap());
    ping_pong(&mut stream_to_node_2, &mut stream_from_node_1).await.unwrap();

    test_ca.revoke(&["node-1.crt", "node-3.crt"]);
    assert_eq!(node_2.reload_if_changed(), Ok(true));
    assert_contains_all(
        &wait_for_close_error(&mut stream_from_node_1).await,
        &["the client's certificate is revoked"],
    );
    assert_contains_all(
        &wait_for_close_error(&mut stream_to_node_3).await,
        &["the server's certificate is revoked"],
    );
    let (server_error, client_error) =
        rejection_messages(&node_2, &node_1.to_client_tls(), &ServerIdentity::Node(node_name(2))).await;
    assert_contains_all(&server_error, &["the client's certificate is revoked; issue a new certificate"]);
    assert_contains_all(&client_error, &["the presented certificate is revoked"]);
    let (_, client_error) =
        rejection_messages(&node_3, &node_2.to_client_tls(), &ServerIdentity::Node(node_name(3))).await;
    assert_contains_all(&client_error, &["the server's certificate is revoked"]);
    assert_eq!(node_1.reload_if_changed(), Ok(true), "who is revoked reads it too");
}

#[tokio::test]
async fn a_connection_ends_when_its_certificate_expires() {
    let test_ca = TestCa::new();
    let server = client_listener_tls(test_ca.issue_server_files());
    let short_validity =
        ValidityPeriod { not_before: time_ago(DAY), not_after: time_from_now(Duration::from_millis(1500)) };
    let client = ClientTls::read(test_ca.issue_with_validity(
        "billing",
        &CertificateSubject::Service("billing".to_owned()),
        short_validity,
    ));
    let (server_side, client_side) =
        connect_pair(&server, &client.unwrap(), &host_identity("localhost")).await;
    let (mut server_side, mut client_side) = (server_side.unwrap(), client_side.unwrap());
    ping_pong(&mut client_side, &mut server_side).await.unwrap();
    assert_contains_all(
        &wait_for_close_error(&mut server_side).await,
        &["the client's certificate expired at "],
    );
}
