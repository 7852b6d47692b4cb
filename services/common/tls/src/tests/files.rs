//! Tests that each kind of invalid file has its own error message, which names the file.

use std::os::unix::fs::PermissionsExt as _;

use super::*;

fn refusal(files: TlsFiles) -> String {
    ServerTls::read(Audience::Clients, files, false).err().expect("the files should be rejected").to_string()
}

fn chmod(file: &Path, mode: u32) {
    std::fs::set_permissions(file, std::fs::Permissions::from_mode(mode)).unwrap();
}

#[test]
fn each_bad_file_is_named_with_what_is_wrong() {
    let pki = Pki::new();
    let good = pki.server();
    clients(good.clone());
    let (certificate, key) = (good.certificate.clone().unwrap(), good.key.clone().unwrap());
    let in_its_place = |file: &Path| Some(file.to_owned());

    let missing = pki.path("missing.crt");
    let message = refusal(TlsFiles { certificate: in_its_place(&missing), ..good.clone() });
    assert_says(&message, &["cannot read", "missing.crt", "No such file"]);
    let message = refusal(TlsFiles { certificate: in_its_place(&key), ..good.clone() });
    assert_says(&message, &["server.key contains no certificate", "BEGIN CERTIFICATE"]);
    let message = refusal(TlsFiles { key: None, ..good.clone() });
    assert_says(&message, &["server.crt cannot be used alone"]);

    let public = pki.path("public.key");
    std::fs::copy(&certificate, &public).unwrap();
    chmod(&public, 0o600);
    let message = refusal(TlsFiles { key: in_its_place(&public), ..good.clone() });
    assert_says(&message, &["public.key contains no private key"]);
    let other = pki.issue("other", &Subject::Service("billing".to_owned()));
    let message = refusal(TlsFiles { key: other.key, ..good.clone() });
    assert_says(&message, &["other.key is not the private key for", "server.crt", "issued together"]);

    let cut = std::fs::read_to_string(&certificate).unwrap().replace("-----END", "----END");
    write(&pki.path("cut.crt"), &cut);
    let message = refusal(TlsFiles { certificate: in_its_place(&pki.path("cut.crt")), ..good.clone() });
    assert_says(&message, &["cut.crt: invalid PEM file"]);
    let message = refusal(TlsFiles { crl: in_its_place(&certificate), ..good.clone() });
    assert_says(&message, &["server.crt contains no revocation list"]);
}

#[test]
fn a_key_that_others_can_read_is_refused() {
    let pki = Pki::new();
    let good = pki.server();
    let key = good.key.clone().unwrap();
    for mode in [0o644, 0o604, 0o620] {
        chmod(&key, mode);
        assert_says(
            &refusal(good.clone()),
            &["server.key is accessible to other users", &format!("{mode:04o}"), "chmod 600"],
        );
    }
    // The group may read a root-owned key, as with Debian's ssl-cert. Only root can create such a file.
    let is_root = std::os::unix::fs::MetadataExt::uid(&std::fs::metadata(&key).unwrap()) == 0;
    chmod(&key, 0o640);
    assert_eq!(ServerTls::read(Audience::Clients, good.clone(), false).is_ok(), is_root);
    chmod(&key, 0o400);
    clients(good);
}

#[test]
fn a_nodes_certificate_names_that_node() {
    let pki = Pki::new();
    let read = |files| ServerTls::read(Audience::Nodes(node(3)), files, false).map(drop);
    read(pki.issue("own", &Subject::Node(node(3)))).unwrap();
    let other = read(pki.issue("other", &Subject::Node(node(4)))).unwrap_err().to_string();
    assert_says(&other, &["other.crt is for node 4 of cluster", "but this is node 3 of cluster"]);
    let server = read(pki.server()).unwrap_err().to_string();
    assert_says(&server, &["server.crt is for localhost, 127.0.0.1, but this is node 3"]);
    let own = pki.issue("own", &Subject::Node(node(3)));
    assert_eq!(read(TlsFiles { ca: None, ..own }), Err(TlsError::NoAuthority));
}

#[test]
fn a_certificate_says_for_whom_it_is() {
    let pki = Pki::new();
    let names = |subject: &Subject| {
        pki.issue("x", subject);
        CertificateNames::of_file(&pki.path("x.crt")).unwrap()
    };
    let service = names(&Subject::Service("billing".to_owned()));
    assert_eq!(service.caller().as_deref(), Some("service:billing"));
    assert_eq!(service.uris, ["spiffe://example.com/service/billing"]);
    let user = names(&Subject::User("ada@example.com".to_owned()));
    assert_eq!((user.caller().as_deref(), user.node()), (Some("user:ada@example.com"), None));
    let of_node = names(&Subject::Node(node(3)));
    assert_eq!((of_node.caller(), of_node.node()), (None, Some(node(3))));
    let server = names(&Subject::Server(vec!["*.example.com".to_owned(), "::1".to_owned()]));
    assert_eq!(server.to_string(), "*.example.com, ::1");
    assert!(server.not_before < SystemTime::now() && server.not_after > ahead(DAY / 2));
    for bad in [vec![], vec!["two words".to_owned()], vec![String::new()]] {
        assert!(
            pki.authority.issue(&Subject::Server(bad.clone()), Validity::lasting(DAY)).is_err(),
            "{bad:?}"
        );
    }
}

#[test]
fn it_is_said_when_a_fifth_of_a_certificates_life_is_left() {
    let pki = Pki::new();
    pki.issue_for("x", &Subject::Service("b".to_owned()), Validity { from: ago(4 * DAY), until: ahead(DAY) });
    let names = CertificateNames::of_file(&pki.path("x.crt")).unwrap();
    let minute = Duration::from_secs(60);
    assert_eq!(names.last_fifth(SystemTime::now() - minute), None);
    assert!(names.last_fifth(SystemTime::now() + minute).unwrap() > DAY - 2 * minute);
    assert_eq!(names.last_fifth(ahead(2 * DAY)), Some(Duration::ZERO), "it has expired");
}

#[test]
fn a_ca_is_read_again_and_goes_on() {
    let pki = Pki::new();
    let again = Authority::read(&pki.path("ca.crt"), &pki.path("ca.key")).unwrap();
    let issued = again.issue(&Subject::Service("billing".to_owned()), Validity::lasting(DAY)).unwrap();
    let files =
        TlsFiles { ca: Some(pki.path("ca.crt")), ..issued.write(pki.folder.path(), "later").unwrap() };
    ClientTls::read(files).unwrap();
    assert_eq!(
        CertificateNames::of_file(&pki.path("later.crt")).unwrap().uris,
        ["spiffe://example.com/service/billing"]
    );
    pki.server();
    let wrong = Authority::read(&pki.path("ca.crt"), &pki.path("server.key")).err().unwrap().to_string();
    assert_says(&wrong, &["server.key is not the private key for", "ca.crt"]);
    let none = Authority::read(&pki.path("server.crt"), &pki.path("server.key")).err().unwrap().to_string();
    assert_says(&none, &["server.crt: is not a CA"]);
    assert!(Authority::new("Example Inc.", Validity::lasting(DAY)).is_err());
}

#[test]
fn what_a_ca_signs_ends_with_it_and_out_of_its_time_it_signs_nothing() {
    let ca = |from, until| Authority::new("example.com", Validity { from, until }).unwrap();
    let (billing, week) = (Subject::Service("billing".to_owned()), Validity::lasting(7 * DAY));
    let folder = tempfile::tempdir().unwrap();
    let short = ca(ago(DAY), ahead(DAY));
    let files = short.issue(&billing, week).unwrap().write(folder.path(), "x").unwrap();
    let names = CertificateNames::of_file(&files.certificate.unwrap()).unwrap();
    assert!(names.not_after <= short.validity().until && names.not_after > ahead(DAY / 2));

    let started = SystemTime::now();
    for useless in [ca(ago(3 * DAY), ago(DAY)), ca(ahead(DAY), ahead(3 * DAY))] {
        let refused = useless.issue(&billing, week).err().expect("the CA should not issue certificates").to_string();
        assert_says(&refused, &["this CA is valid from ", " until ", "pki init"]);
        assert_reports_time(&refused, started);
    }
}

#[test]
fn a_nodes_own_ca_is_to_cover_its_own_certificate() {
    let (pki, other) = (Pki::new(), Pki::new());
    let own = pki.issue("own", &Subject::Node(node(3)));
    let check = |files: TlsFiles| ServerTls::check(Audience::Nodes(node(3)), files);
    check(own.clone()).unwrap();
    let uncovered = TlsFiles { ca: Some(other.path("ca.crt")), ..own.clone() };
    let refused = check(uncovered.clone()).unwrap_err().to_string();
    assert_says(
        &refused,
        &[
            "the certificate in",
            "own.crt is signed by an unknown CA, which is not among the CAs in",
            "ca.crt",
        ],
    );
    // The listener still starts, because peers may trust other CAs during a rotation.
    ServerTls::read(Audience::Nodes(node(3)), uncovered, false).unwrap();

    pki.revoke(&["own.crt"]);
    let refused = check(TlsFiles { crl: Some(pki.path("revoked.crl")), ..own }).unwrap_err().to_string();
    assert_says(&refused, &["own.crt is revoked"]);
    // The CA trusted for clients may differ from the one that signed the listener's certificate.
    let server = TlsFiles { ca: Some(other.path("ca.crt")), ..pki.server() };
    ServerTls::check(Audience::Clients, server).unwrap();
}

#[test]
fn encrypted_keys_are_named_as_such() {
    let pki = Pki::new();
    let files = pki.server();
    for pem in [
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
        "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-256-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
    ] {
        std::fs::write(pki.path("server.key"), pem).unwrap();
        assert_says(&refusal(files.clone()), &["server.key is encrypted", "openssl pkey"]);
    }
}

#[test]
fn a_version_1_certificate_is_named_as_such() {
    let pki = Pki::new();
    let files = pki.server();
    write(&pki.path("server.crt"), include_str!("version_1.crt"));
    assert_says(&refusal(files), &["server.crt is an X.509 version 1 certificate", "subjectAltName"]);
}

#[tokio::test]
async fn a_ca_used_as_a_leaf_fails_the_check_and_the_handshake() {
    let pki = Pki::new();
    let files = TlsFiles {
        certificate: Some(pki.path("ca.crt")),
        key: Some(pki.path("ca.key")),
        ..TlsFiles::default()
    };
    let refused = ServerTls::check(Audience::Clients, files.clone()).unwrap_err().to_string();
    assert_says(&refused, &["ca.crt is a CA certificate", "CA:FALSE"]);
    // The listener still starts, because some clients accept a self-signed certificate of this kind.
    let server = ServerTls::read(Audience::Clients, files, false).unwrap();
    let (_, connected) = meet(&server, &pki.client(), &of_host("localhost")).await;
    assert_says(&connected.err().unwrap().to_string(), &["the server's certificate is a CA certificate"]);
}

#[tokio::test]
async fn a_node_reports_that_a_peer_refuses_its_certificate() {
    let pki = Pki::new();
    let (me, lenient) = (pki.node(1), pki.node(2));
    assert_eq!(me.refusal(), None);
    pki.revoke(&["node-1.crt"]);
    let files =
        TlsFiles { crl: Some(pki.path("revoked.crl")), ..pki.issue("strict", &Subject::Node(node(2))) };
    let strict = ServerTls::read(Audience::Nodes(node(2)), files, false).unwrap();
    assert!(meet(&strict, &me.dialer(), &Whom::Node(node(2))).await.1.is_err());
    assert_says(&me.refusal().unwrap(), &["node 2 refused the certificate", "revoked"]);
    assert!(meet(&lenient, &me.dialer(), &Whom::Node(node(2))).await.1.is_ok());
    assert_eq!(me.refusal(), None);
}
