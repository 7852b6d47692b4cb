//! Tests that each kind of invalid file has its own error message, which names the file.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn expect_load_error(files: TlsFiles) -> String {
    ServerTls::read(ListenerAudience::Clients, files, false)
        .err()
        .expect("the files should be rejected")
        .to_string()
}

fn chmod(file: &Path, mode: u32) {
    std::fs::set_permissions(file, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn errors_name_the_invalid_file() {
    let test_ca = TestCa::new();
    let valid_files = test_ca.issue_server_files();
    client_listener_tls(valid_files.clone());
    let (certificate, key) = (valid_files.certificate.clone().unwrap(), valid_files.key.clone().unwrap());
    let to_optional_path = |file: &Path| Some(file.to_owned());

    let missing_path = test_ca.path("missing.crt");
    let message =
        expect_load_error(TlsFiles { certificate: to_optional_path(&missing_path), ..valid_files.clone() });
    assert_contains_all(&message, &["cannot read", "missing.crt", "No such file"]);
    let message = expect_load_error(TlsFiles { certificate: to_optional_path(&key), ..valid_files.clone() });
    assert_contains_all(&message, &["server.key contains no certificate", "BEGIN CERTIFICATE"]);
    let message = expect_load_error(TlsFiles { key: None, ..valid_files.clone() });
    assert_contains_all(&message, &["server.crt cannot be used alone"]);

    let non_key_path = test_ca.path("public.key");
    std::fs::copy(&certificate, &non_key_path).unwrap();
    chmod(&non_key_path, 0o600);
    let message = expect_load_error(TlsFiles { key: to_optional_path(&non_key_path), ..valid_files.clone() });
    assert_contains_all(&message, &["public.key contains no private key"]);
    let other_files = test_ca.issue("other", &CertificateSubject::Service("billing".to_owned()));
    let message = expect_load_error(TlsFiles { key: other_files.key, ..valid_files.clone() });
    assert_contains_all(&message, &["other.key is not the private key for", "server.crt", "issued together"]);

    let corrupt_pem = std::fs::read_to_string(&certificate).unwrap().replace("-----END", "----END");
    write_file(&test_ca.path("cut.crt"), &corrupt_pem);
    let message = expect_load_error(TlsFiles {
        certificate: to_optional_path(&test_ca.path("cut.crt")),
        ..valid_files.clone()
    });
    assert_contains_all(&message, &["cut.crt: invalid PEM file"]);
    let message = expect_load_error(TlsFiles { crl: to_optional_path(&certificate), ..valid_files.clone() });
    assert_contains_all(&message, &["server.crt contains no revocation list"]);
}

#[test]
fn rejects_key_accessible_to_others() {
    let test_ca = TestCa::new();
    let valid_files = test_ca.issue_server_files();
    let key_path = valid_files.key.clone().unwrap();
    for mode in [0o644, 0o604, 0o620] {
        chmod(&key_path, mode);
        assert_contains_all(
            &expect_load_error(valid_files.clone()),
            &["server.key is accessible to other users", &format!("{mode:04o}"), "chmod 600"],
        );
    }
    // The group may read a root-owned key, as with Debian's ssl-cert. Only root can create such a file.
    let is_root = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(&key_path).unwrap()) == 0;
    chmod(&key_path, 0o640);
    assert_eq!(ServerTls::read(ListenerAudience::Clients, valid_files.clone(), false).is_ok(), is_root);
    chmod(&key_path, 0o400);
    client_listener_tls(valid_files);
}

#[test]
fn node_certificate_must_name_local_node() {
    let test_ca = TestCa::new();
    let load_listener =
        |files| ServerTls::read(ListenerAudience::Nodes(node_name(3)), files, false).map(drop);
    load_listener(test_ca.issue("own", &CertificateSubject::Node(node_name(3)))).unwrap();
    let wrong_node_error = load_listener(test_ca.issue("other", &CertificateSubject::Node(node_name(4))))
        .unwrap_err()
        .to_string();
    assert_contains_all(
        &wrong_node_error,
        &["other.crt is for node 4 of cluster", "but this is node 3 of cluster"],
    );
    let server_certificate_error = load_listener(test_ca.issue_server_files()).unwrap_err().to_string();
    assert_contains_all(
        &server_certificate_error,
        &["server.crt is for localhost, 127.0.0.1, but this is node 3"],
    );
    let node_files = test_ca.issue("own", &CertificateSubject::Node(node_name(3)));
    assert_eq!(load_listener(TlsFiles { ca: None, ..node_files }), Err(TlsError::NoAuthority));
}

#[test]
fn extracts_subject_names() {
    let test_ca = TestCa::new();
    let issue_and_read_names = |subject: &CertificateSubject| {
        test_ca.issue("x", subject);
        CertificateInfo::from_file(&test_ca.path("x.crt")).unwrap()
    };
    let service_names = issue_and_read_names(&CertificateSubject::Service("billing".to_owned()));
    assert_eq!(service_names.principal().as_deref(), Some("service:billing"));
    assert_eq!(service_names.uris, ["spiffe://example.com/service/billing"]);
    let user_names = issue_and_read_names(&CertificateSubject::User("ada@example.com".to_owned()));
    assert_eq!((user_names.principal().as_deref(), user_names.node()), (Some("user:ada@example.com"), None));
    let node_names = issue_and_read_names(&CertificateSubject::Node(node_name(3)));
    assert_eq!((node_names.principal(), node_names.node()), (None, Some(node_name(3))));
    let server =
        issue_and_read_names(&CertificateSubject::Server(vec!["*.example.com".to_owned(), "::1".to_owned()]));
    assert_eq!(server.to_string(), "*.example.com, ::1");
    assert!(server.not_before < SystemTime::now() && server.not_after > time_from_now(DAY / 2));
    for invalid_hosts in [vec![], vec!["two words".to_owned()], vec![String::new()]] {
        assert!(
            test_ca
                .authority
                .issue(&CertificateSubject::Server(invalid_hosts.clone()), ValidityPeriod::from_now_for(DAY))
                .is_err(),
            "{invalid_hosts:?}"
        );
    }
}

#[test]
fn reports_expiry_in_last_fifth_of_lifetime() {
    let test_ca = TestCa::new();
    test_ca.issue_with_validity(
        "x",
        &CertificateSubject::Service("b".to_owned()),
        ValidityPeriod { not_before: time_ago(4 * DAY), not_after: time_from_now(DAY) },
    );
    let names = CertificateInfo::from_file(&test_ca.path("x.crt")).unwrap();
    let minute = Duration::from_secs(60);
    assert_eq!(names.remaining_lifetime_if_expiring(SystemTime::now() - minute), None);
    assert!(names.remaining_lifetime_if_expiring(SystemTime::now() + minute).unwrap() > DAY - 2 * minute);
    assert_eq!(
        names.remaining_lifetime_if_expiring(time_from_now(2 * DAY)),
        Some(Duration::ZERO),
        "it has expired"
    );
}

#[test]
fn reloaded_ca_issues_certificates() {
    let test_ca = TestCa::new();
    let reloaded_ca = CertificateAuthority::read(&test_ca.path("ca.crt"), &test_ca.path("ca.key")).unwrap();
    let issued_certificate = reloaded_ca
        .issue(&CertificateSubject::Service("billing".to_owned()), ValidityPeriod::from_now_for(DAY))
        .unwrap();
    let files = TlsFiles {
        ca: Some(test_ca.path("ca.crt")),
        ..issued_certificate.write(test_ca.dir.path(), "later").unwrap()
    };
    ClientTls::read(files).unwrap();
    assert_eq!(
        CertificateInfo::from_file(&test_ca.path("later.crt")).unwrap().uris,
        ["spiffe://example.com/service/billing"]
    );
    test_ca.issue_server_files();
    let mismatch_error = CertificateAuthority::read(&test_ca.path("ca.crt"), &test_ca.path("server.key"))
        .err()
        .unwrap()
        .to_string();
    assert_contains_all(&mismatch_error, &["server.key is not the private key for", "ca.crt"]);
    let not_a_ca_error = CertificateAuthority::read(&test_ca.path("server.crt"), &test_ca.path("server.key"))
        .err()
        .unwrap()
        .to_string();
    assert_contains_all(&not_a_ca_error, &["server.crt: is not a CA"]);
    assert!(CertificateAuthority::new("Example Inc.", ValidityPeriod::from_now_for(DAY)).is_err());
}

#[test]
fn ca_validity_bounds_issued_certificates() {
    let create_ca = |not_before, not_after| {
        CertificateAuthority::new("example.com", ValidityPeriod { not_before, not_after }).unwrap()
    };
    let (billing, week_validity) =
        (CertificateSubject::Service("billing".to_owned()), ValidityPeriod::from_now_for(7 * DAY));
    let dir = tempfile::tempdir().unwrap();
    let short_lived_ca = create_ca(time_ago(DAY), time_from_now(DAY));
    let files = short_lived_ca.issue(&billing, week_validity).unwrap().write(dir.path(), "x").unwrap();
    let names = CertificateInfo::from_file(&files.certificate.unwrap()).unwrap();
    assert!(
        names.not_after <= short_lived_ca.validity().not_after && names.not_after > time_from_now(DAY / 2)
    );

    let started_at = SystemTime::now();
    for invalid_ca in
        [create_ca(time_ago(3 * DAY), time_ago(DAY)), create_ca(time_from_now(DAY), time_from_now(3 * DAY))]
    {
        let error = invalid_ca
            .issue(&billing, week_validity)
            .err()
            .expect("the CA should not issue certificates")
            .to_string();
        assert_contains_all(&error, &["this CA is valid from ", " until ", "pki init"]);
        assert_reports_local_clock(&error, started_at);
    }
}

#[test]
fn node_certificate_is_checked_against_local_ca() {
    let (test_ca, other_ca) = (TestCa::new(), TestCa::new());
    let node_files = test_ca.issue("own", &CertificateSubject::Node(node_name(3)));
    let check_node_files =
        |files: TlsFiles| ServerTls::check_files(ListenerAudience::Nodes(node_name(3)), files);
    check_node_files(node_files.clone()).unwrap();
    let files_with_other_ca = TlsFiles { ca: Some(other_ca.path("ca.crt")), ..node_files.clone() };
    let error = check_node_files(files_with_other_ca.clone()).unwrap_err().to_string();
    assert_contains_all(
        &error,
        &["the certificate in", "own.crt is signed by an unknown CA (checked against the CAs in", "ca.crt"],
    );
    // The listener still starts, because peers may trust other CAs during a rotation.
    ServerTls::read(ListenerAudience::Nodes(node_name(3)), files_with_other_ca, false).unwrap();

    test_ca.revoke(&["own.crt"]);
    let error = check_node_files(TlsFiles { crl: Some(test_ca.path("revoked.crl")), ..node_files })
        .unwrap_err()
        .to_string();
    assert_contains_all(&error, &["own.crt is revoked"]);
    // The CA trusted for clients may differ from the one that signed the listener's certificate.
    let server_files = TlsFiles { ca: Some(other_ca.path("ca.crt")), ..test_ca.issue_server_files() };
    ServerTls::check_files(ListenerAudience::Clients, server_files).unwrap();
}

#[test]
fn reports_encrypted_key() {
    let test_ca = TestCa::new();
    let files = test_ca.issue_server_files();
    for pem in [
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
    ] {
        std::fs::write(test_ca.path("server.key"), pem).unwrap();
        assert_contains_all(&expect_load_error(files.clone()), &["server.key is encrypted", "openssl pkey"]);
    }
}

#[test]
fn reports_version_1_certificate() {
    let test_ca = TestCa::new();
    let files = test_ca.issue_server_files();
    write_file(&test_ca.path("server.crt"), include_str!("version_1.crt"));
    assert_contains_all(
        &expect_load_error(files),
        &["server.crt is an X.509 version 1 certificate", "subjectAltName"],
    );
}

#[tokio::test]
async fn a_ca_used_as_a_leaf_fails_the_check_and_the_handshake() {
    let test_ca = TestCa::new();
    let files = TlsFiles {
        certificate: Some(test_ca.path("ca.crt")),
        key: Some(test_ca.path("ca.key")),
        ..TlsFiles::default()
    };
    let error = ServerTls::check_files(ListenerAudience::Clients, files.clone()).unwrap_err().to_string();
    assert_contains_all(&error, &["ca.crt is a CA certificate", "CA:FALSE"]);
    // The listener still starts, because some clients accept a self-signed certificate of this kind.
    let server = ServerTls::read(ListenerAudience::Clients, files, false).unwrap();
    let (_, client_result) =
        connect_pair(&server, &test_ca.anonymous_client(), &host_identity("localhost")).await;
    assert_contains_all(
        &client_result.err().unwrap().to_string(),
        &["the server's certificate is a CA certificate"],
    );
}

#[tokio::test]
async fn a_node_reports_that_a_peer_refuses_its_certificate() {
    let test_ca = TestCa::new();
    let (local_node, peer_without_crl) = (test_ca.node_listener(1), test_ca.node_listener(2));
    assert_eq!(local_node.peer_rejection_reason(), None);
    test_ca.revoke(&["node-1.crt"]);
    let files = TlsFiles {
        crl: Some(test_ca.path("revoked.crl")),
        ..test_ca.issue("strict", &CertificateSubject::Node(node_name(2)))
    };
    let peer_with_crl = ServerTls::read(ListenerAudience::Nodes(node_name(2)), files, false).unwrap();
    assert!(
        connect_pair(&peer_with_crl, &local_node.to_client_tls(), &ServerIdentity::Node(node_name(2)))
            .await
            .1
            .is_err()
    );
    assert_contains_all(
        &local_node.peer_rejection_reason().unwrap(),
        &["node 2 refused the certificate", "revoked"],
    );
    assert!(
        connect_pair(&peer_without_crl, &local_node.to_client_tls(), &ServerIdentity::Node(node_name(2)))
            .await
            .1
            .is_ok()
    );
    assert_eq!(local_node.peer_rejection_reason(), None);
}
