//! Tests how changed certificate files affect a running listener and its open connections.

use rustls::HandshakeKind;

use super::*;

/// Returns the CA's certificate in PEM form.
fn ca_pem(pki: &Pki) -> String {
    std::fs::read_to_string(pki.path("ca.crt")).unwrap()
}

/// Waits up to five seconds for an idle connection to fail, and returns the error.
async fn close_reason(stream: &mut MaybeTlsStream<DuplexStream>) -> String {
    let read = tokio::time::timeout(Duration::from_secs(5), stream.read_u8()).await;
    read.expect("the connection should close within the timeout").unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn reloads_certificates_repeatedly_without_failure() {
    let pki = Pki::new();
    let (server, client) = (client_listener(pki.server()), pki.client());
    let (accepted, connected) = connect_pair(&server, &client, &host_identity("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    for count in 1..=100 {
        pki.server();
        assert_eq!(server.refresh(), Ok(true));
        assert_eq!(server.refresh(), Ok(false));
        ping_pong(&mut connected, &mut accepted).await.unwrap();
        let (accepted, connected) = connect_pair(&server, &client, &host_identity("localhost")).await;
        ping_pong(&mut connected.unwrap(), &mut accepted.unwrap()).await.unwrap();
        assert_eq!(server.status().reloads, count);
    }
    assert_eq!((server.status().failed_reloads, server.status().refused), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn mismatched_key_keeps_old_certificate() {
    let pki = Pki::new();
    let server = client_listener(pki.server());
    let before = server.status();
    let other = pki.issue("other", &Subject::Server(vec!["localhost".to_owned()]));
    std::fs::copy(other.certificate.unwrap(), pki.path("server.crt")).unwrap();
    assert!(matches!(server.refresh(), Err(TlsError::KeyMismatch { .. })));
    assert_eq!(server.status(), before, "the other file may come in a moment");
    assert!(server.refresh().is_err() && server.refresh().is_err());
    assert_eq!(server.status(), crate::TlsStatus { failed_reloads: 1, ..before }, "one failure");
    let (accepted, connected) = connect_pair(&server, &pki.client(), &host_identity("localhost")).await;
    assert!(accepted.is_ok() && connected.is_ok());
    std::fs::copy(other.key.unwrap(), pki.path("server.key")).unwrap();
    assert_eq!(server.refresh(), Ok(true));
    std::fs::remove_file(pki.path("server.key")).unwrap();
    assert!(matches!(server.refresh(), Err(TlsError::Read { .. })));
}

#[tokio::test(start_paused = true)]
async fn ca_rotation_disconnects_clients_of_removed_ca() {
    let (old, new) = (Pki::new(), Pki::new());
    let server = client_listener(old.server());
    let client_from = |pki: &Pki| {
        let files = pki.issue("billing", &Subject::Service("billing".to_owned()));
        ClientTls::read(TlsFiles { ca: Some(old.path("trusted.crt")), ..files }).unwrap()
    };
    write(&old.path("trusted.crt"), &ca_pem(&old));
    let (old_client, new_client) = (client_from(&old), client_from(&new));
    let host = host_identity("localhost");

    write(&old.path("ca.crt"), &format!("{}{}", ca_pem(&old), ca_pem(&new)));
    assert_eq!(server.refresh(), Ok(true));
    let (accepted, connected) = connect_pair(&server, &old_client, &host).await;
    let (mut accepted_old, mut connected_old) = (accepted.unwrap(), connected.unwrap());
    ping_pong(&mut connected_old, &mut accepted_old).await.unwrap();
    let (accepted, connected) = connect_pair(&server, &new_client, &host).await;
    let (mut accepted_new, mut connected_new) = (accepted.unwrap(), connected.unwrap());
    ping_pong(&mut connected_new, &mut accepted_new).await.unwrap();
    // Both clients now have session tickets, so this handshake resumes.
    let (accepted, connected) = connect_pair(&server, &old_client, &host).await;
    let (mut resumed, mut resuming) = (accepted.unwrap(), connected.unwrap());
    assert_eq!(resumed.handshake_kind(), Some(HandshakeKind::Resumed));
    assert!(resumed.certificate().is_some(), "it is known who resumes");
    ping_pong(&mut resuming, &mut resumed).await.unwrap();

    write(&old.path("ca.crt"), &ca_pem(&new));
    assert_eq!(server.refresh(), Ok(true));
    assert_contains_all(
        &close_reason(&mut accepted_old).await,
        &["is signed by an unknown CA, which is not among the CAs in"],
    );
    assert_contains_all(&close_reason(&mut resumed).await, &["is signed by an unknown CA"]);
    let (server_error, _) = rejection_messages(&server, &old_client, &host).await;
    assert_contains_all(&server_error, &["is signed by an unknown CA"]);
    ping_pong(&mut connected_new, &mut accepted_new).await.unwrap();
    assert!(connect_pair(&server, &new_client, &host).await.0.is_ok());
}

#[tokio::test(start_paused = true)]
async fn revocation_closes_and_blocks_connections() {
    let pki = Pki::new();
    let start_node = |id: u32| {
        let files = pki.issue(&format!("node-{id}"), &Subject::Node(node(id)));
        let files = TlsFiles { crl: Some(pki.path("revoked.crl")), ..files };
        ServerTls::read(Audience::Nodes(node(id)), files, false).unwrap()
    };
    pki.issue("early", &Subject::Node(node(9)));
    pki.revoke(&["early.crt"]);
    let (one, two, three) = (start_node(1), start_node(2), start_node(3));
    let (accepted, connected) = connect_pair(&two, &one.dialer(), &ServerIdentity::Node(node(2))).await;
    let (mut from_one, mut to_two) = (accepted.unwrap(), connected.unwrap());
    let (accepted, connected) = connect_pair(&three, &two.dialer(), &ServerIdentity::Node(node(3))).await;
    let (_from_two, mut to_three) = (accepted.unwrap(), connected.unwrap());
    ping_pong(&mut to_two, &mut from_one).await.unwrap();

    pki.revoke(&["node-1.crt", "node-3.crt"]);
    assert_eq!(two.refresh(), Ok(true));
    assert_contains_all(&close_reason(&mut from_one).await, &["the client's certificate is revoked"]);
    assert_contains_all(&close_reason(&mut to_three).await, &["the server's certificate is revoked"]);
    let (server_error, client_error) =
        rejection_messages(&two, &one.dialer(), &ServerIdentity::Node(node(2))).await;
    assert_contains_all(&server_error, &["the client's certificate is revoked; issue a new certificate"]);
    assert_contains_all(&client_error, &["the presented certificate is revoked"]);
    let (_, client_error) = rejection_messages(&three, &two.dialer(), &ServerIdentity::Node(node(3))).await;
    assert_contains_all(&client_error, &["the server's certificate is revoked"]);
    assert_eq!(one.refresh(), Ok(true), "who is revoked reads it too");
}

#[tokio::test]
async fn a_connection_ends_when_its_certificate_expires() {
    let pki = Pki::new();
    let server = client_listener(pki.server());
    let short_validity = Validity { from: ago(DAY), until: from_now(Duration::from_millis(1500)) };
    let client =
        ClientTls::read(pki.issue_for("billing", &Subject::Service("billing".to_owned()), short_validity));
    let (accepted, connected) = connect_pair(&server, &client.unwrap(), &host_identity("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    ping_pong(&mut connected, &mut accepted).await.unwrap();
    assert_contains_all(&close_reason(&mut accepted).await, &["the client's certificate expired at "]);
}
