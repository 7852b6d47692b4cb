//! Tests how changed certificate files affect a running listener and its open connections.

use rustls::HandshakeKind;

use super::*;

/// Returns the CA's certificate in PEM form.
fn ca_of(pki: &Pki) -> String {
    std::fs::read_to_string(pki.path("ca.crt")).unwrap()
}

/// Waits up to five seconds for an idle connection to fail, and returns the error.
async fn ends(stream: &mut MaybeTlsStream<DuplexStream>) -> String {
    let read = tokio::time::timeout(Duration::from_secs(5), stream.read_u8()).await;
    read.expect("the connection should close within the timeout").unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn certificates_change_a_hundred_times_without_a_failure() {
    let pki = Pki::new();
    let (server, client) = (clients(pki.server()), pki.client());
    let (accepted, connected) = meet(&server, &client, &of_host("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    for count in 1..=100 {
        pki.server();
        assert_eq!(server.refresh(), Ok(true));
        assert_eq!(server.refresh(), Ok(false));
        talk(&mut connected, &mut accepted).await.unwrap();
        let (accepted, connected) = meet(&server, &client, &of_host("localhost")).await;
        talk(&mut connected.unwrap(), &mut accepted.unwrap()).await.unwrap();
        assert_eq!(server.status().reloads, count);
    }
    assert_eq!((server.status().failed_reloads, server.status().refused), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn a_pair_that_does_not_match_leaves_the_old_one_in_use() {
    let pki = Pki::new();
    let server = clients(pki.server());
    let before = server.status();
    let other = pki.issue("other", &Subject::Server(vec!["localhost".to_owned()]));
    std::fs::copy(other.certificate.unwrap(), pki.path("server.crt")).unwrap();
    assert!(matches!(server.refresh(), Err(TlsError::KeyOfAnother { .. })));
    assert_eq!(server.status(), before, "the other file may come in a moment");
    assert!(server.refresh().is_err() && server.refresh().is_err());
    assert_eq!(server.status(), crate::TlsStatus { failed_reloads: 1, ..before }, "one failure");
    let (accepted, connected) = meet(&server, &pki.client(), &of_host("localhost")).await;
    assert!(accepted.is_ok() && connected.is_ok());
    std::fs::copy(other.key.unwrap(), pki.path("server.key")).unwrap();
    assert_eq!(server.refresh(), Ok(true));
    std::fs::remove_file(pki.path("server.key")).unwrap();
    assert!(matches!(server.refresh(), Err(TlsError::Read { .. })));
}

#[tokio::test(start_paused = true)]
async fn two_cas_overlap_and_a_client_of_a_removed_one_is_out() {
    let (old, new) = (Pki::new(), Pki::new());
    let server = clients(old.server());
    let shows = |pki: &Pki| {
        let own = pki.issue("billing", &Subject::Service("billing".to_owned()));
        ClientTls::read(TlsFiles { ca: Some(old.path("trusted.crt")), ..own }).unwrap()
    };
    write(&old.path("trusted.crt"), &ca_of(&old));
    let (of_old, of_new) = (shows(&old), shows(&new));
    let host = of_host("localhost");

    write(&old.path("ca.crt"), &format!("{}{}", ca_of(&old), ca_of(&new)));
    assert_eq!(server.refresh(), Ok(true));
    let (accepted, connected) = meet(&server, &of_old, &host).await;
    let (mut accepted_old, mut connected_old) = (accepted.unwrap(), connected.unwrap());
    talk(&mut connected_old, &mut accepted_old).await.unwrap();
    let (accepted, connected) = meet(&server, &of_new, &host).await;
    let (mut accepted_new, mut connected_new) = (accepted.unwrap(), connected.unwrap());
    talk(&mut connected_new, &mut accepted_new).await.unwrap();
    // Both clients now have session tickets, so this handshake resumes.
    let (accepted, connected) = meet(&server, &of_old, &host).await;
    let (mut resumed, mut resuming) = (accepted.unwrap(), connected.unwrap());
    assert_eq!(resumed.handshake_kind(), Some(HandshakeKind::Resumed));
    assert!(resumed.certificate().is_some(), "it is known who resumes");
    talk(&mut resuming, &mut resumed).await.unwrap();

    write(&old.path("ca.crt"), &ca_of(&new));
    assert_eq!(server.refresh(), Ok(true));
    assert_says(
        &ends(&mut accepted_old).await,
        &["is signed by an unknown CA, which is not among the CAs in"],
    );
    assert_says(&ends(&mut resumed).await, &["is signed by an unknown CA"]);
    let (there, _) = refused(&server, &of_old, &host).await;
    assert_says(&there, &["is signed by an unknown CA"]);
    talk(&mut connected_new, &mut accepted_new).await.unwrap();
    assert!(meet(&server, &of_new, &host).await.0.is_ok());
}

#[tokio::test(start_paused = true)]
async fn what_is_revoked_ends_at_both_ends_and_comes_back_no_more() {
    let pki = Pki::new();
    let started = |id: u32| {
        let files = pki.issue(&format!("node-{id}"), &Subject::Node(node(id)));
        let files = TlsFiles { crl: Some(pki.path("revoked.crl")), ..files };
        ServerTls::read(Audience::Nodes(node(id)), files, false).unwrap()
    };
    pki.issue("early", &Subject::Node(node(9)));
    pki.revoke(&["early.crt"]);
    let (one, two, three) = (started(1), started(2), started(3));
    let (accepted, connected) = meet(&two, &one.dialer(), &Whom::Node(node(2))).await;
    let (mut from_one, mut to_two) = (accepted.unwrap(), connected.unwrap());
    let (accepted, connected) = meet(&three, &two.dialer(), &Whom::Node(node(3))).await;
    let (_from_two, mut to_three) = (accepted.unwrap(), connected.unwrap());
    talk(&mut to_two, &mut from_one).await.unwrap();

    pki.revoke(&["node-1.crt", "node-3.crt"]);
    assert_eq!(two.refresh(), Ok(true));
    assert_says(&ends(&mut from_one).await, &["the client's certificate is revoked"]);
    assert_says(&ends(&mut to_three).await, &["the server's certificate is revoked"]);
    let (there, here) = refused(&two, &one.dialer(), &Whom::Node(node(2))).await;
    assert_says(&there, &["the client's certificate is revoked; issue a new certificate"]);
    assert_says(&here, &["the presented certificate is revoked"]);
    let (_, here) = refused(&three, &two.dialer(), &Whom::Node(node(3))).await;
    assert_says(&here, &["the server's certificate is revoked"]);
    assert_eq!(one.refresh(), Ok(true), "who is revoked reads it too");
}

#[tokio::test]
async fn a_connection_ends_when_its_certificate_expires() {
    let pki = Pki::new();
    let server = clients(pki.server());
    let soon = Validity { from: ago(DAY), until: ahead(Duration::from_millis(1500)) };
    let client = ClientTls::read(pki.issue_for("billing", &Subject::Service("billing".to_owned()), soon));
    let (accepted, connected) = meet(&server, &client.unwrap(), &of_host("localhost")).await;
    let (mut accepted, mut connected) = (accepted.unwrap(), connected.unwrap());
    talk(&mut connected, &mut accepted).await.unwrap();
    assert_says(&ends(&mut accepted).await, &["the client's certificate expired at "]);
}
