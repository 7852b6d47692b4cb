//! Verifies peer certificates against the trusted CAs, their revocation lists and the expected identity. The same check
//! is used for handshakes and for rechecking open connections.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use meridian_types::ClusterUuid;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::client::{WebPkiServerVerifier, verify_server_name};
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, CipherSuite, DistinguishedName, Error, RootCertStore};
use x509_parser::parse_x509_crl;

use crate::error::{CertificateOwner, TlsError};
use crate::files::{self, TlsFileContents, TlsFiles};
use crate::names::CertificateInfo;
use crate::node_name::NodeName;

/// The crypto provider, passed explicitly so that rustls does not look for a process-wide default. AES-128 is
/// preferred: it is secure, and takes a quarter less time than AES-256.
static CRYPTO_PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    use CipherSuite::{
        TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
        TLS13_AES_128_GCM_SHA256,
    };
    let mut provider = aws_lc_rs::default_provider();
    let is_quick = |suite: CipherSuite| {
        matches!(
            suite,
            TLS13_AES_128_GCM_SHA256
                | TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256
                | TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256
        )
    };
    // The sort is stable, so TLS 1.3 suites stay ahead of TLS 1.2.
    provider.cipher_suites.sort_by_key(|suite| !is_quick(suite.suite()));
    Arc::new(provider)
});

pub(crate) fn crypto_provider() -> Arc<CryptoProvider> {
    CRYPTO_PROVIDER.clone()
}

/// The identity expected at the other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ExpectedPeer {
    /// An application or user: anyone except a node.
    Client,
    /// Any node of the given cluster.
    AnyNodeOfCluster(ClusterUuid),
    /// A specific node.
    Node(NodeName),
    /// A server with the given host name.
    Host(ServerName<'static>),
}

impl ExpectedPeer {
    fn certificate_owner(&self) -> CertificateOwner {
        match self {
            Self::Client | Self::AnyNodeOfCluster(_) => CertificateOwner::Client,
            Self::Node(_) | Self::Host(_) => CertificateOwner::Server,
        }
    }
}

/// The trusted CAs and their revocation lists.
#[derive(Debug)]
pub(crate) struct TrustStore {
    /// A counter that increases whenever the CAs or revocation lists change, so that open connections are verified
    /// again.
    pub generation: u64,
    /// The number of CAs that have no list in the CRL file, or 0 if there is no such file.
    pub cas_without_crl: usize,
    roots: Arc<RootCertStore>,
    ca_subjects: Vec<DistinguishedName>,
    /// Verifies a client's chain, including revocation.
    client_verifier: Arc<dyn ClientCertVerifier>,
    /// Verifies the chain and host name of a server.
    server_verifier: Arc<WebPkiServerVerifier>,
    has_revocations: bool,
}

impl TrustStore {
    /// Reads the CAs and the revocation lists.
    pub fn read(files: &TlsFiles, contents: &TlsFileContents, generation: u64) -> Result<Self, TlsError> {
        let mut roots = RootCertStore::empty();
        match &files.ca {
            Some(file) => {
                for authority in files::parse_certificates(file, &contents.ca_certificates)? {
                    roots.add(authority).map_err(|error| malformed_file_error(file, &error))?;
                }
            }
            None => {
                // Skip certificates that cannot be parsed, because system stores usually contain some.
                roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            }
        }
        let revocation_lists = match &files.crl {
            Some(file) => files::parse_revocation_lists(file, &contents.crl)?,
            None => Vec::new(),
        };
        let roots = Arc::new(roots);
        let to_tls_error = |error: rustls::server::VerifierBuilderError| match (&files.crl, &files.ca) {
            (Some(file), _) | (None, Some(file)) => malformed_file_error(file, &error),
            (None, None) => TlsError::Other(
                "this system has no trusted CAs; install the `ca-certificates` package, or specify a CA \
                 certificate"
                    .to_owned(),
            ),
        };
        let mut client_builder =
            WebPkiClientVerifier::builder_with_provider(roots.clone(), crypto_provider())
                .with_crls(revocation_lists.clone());
        let mut server_builder =
            WebPkiServerVerifier::builder_with_provider(roots.clone(), crypto_provider())
                .with_crls(revocation_lists.clone());
        if !files.requires_crls {
            // During a CA rotation, one CA may have no revocation list yet. Treat it as having revoked nothing.
            client_builder = client_builder.allow_unknown_revocation_status();
            server_builder = server_builder.allow_unknown_revocation_status();
        }
        let client_verifier = client_builder.build().map_err(to_tls_error)?;
        let server_verifier = server_builder.build().map_err(to_tls_error)?;
        let ca_subjects = roots.subjects();
        let crl_issuers: Vec<Vec<u8>> = revocation_lists
            .iter()
            .filter_map(|list| Some(parse_x509_crl(list).ok()?.1.issuer().as_raw().to_vec()))
            .collect();
        let lacks_crl = |subject: &&DistinguishedName| {
            let subject: &[u8] = subject.as_ref();
            files.crl.is_some() && !crl_issuers.iter().any(|issuer| issuer.as_slice() == subject)
        };
        Ok(Self {
            generation,
            cas_without_crl: ca_subjects.iter().filter(lacks_crl).count(),
            ca_subjects,
            roots,
            client_verifier,
            server_verifier,
            has_revocations: !revocation_lists.is_empty(),
        })
    }

    /// Checks that peers which trust the same CAs would accept the node's certificate, as both client and server.
    pub fn check_local_certificate(
        &self,
        local_node: NodeName,
        chain: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let (end_entity, intermediates) = chain.split_first().ok_or(Error::NoCertificatesPresented)?;
        let accepted_identities =
            [ExpectedPeer::AnyNodeOfCluster(local_node.cluster), ExpectedPeer::Node(local_node)];
        accepted_identities
            .iter()
            .try_for_each(|expected| self.verify_peer(expected, end_entity, intermediates, UnixTime::now()))
    }

    /// Checks that a server's certificate is valid and signed by a trusted CA, ignoring its names.
    pub fn check_chain(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        let algorithms = crypto_provider().signature_verification_algorithms.all;
        let end_entity = ParsedCertificate::try_from(end_entity)?;
        rustls::client::verify_server_cert_signed_by_trust_anchor(
            &end_entity,
            &self.roots,
            intermediates,
            now,
            algorithms,
        )
    }

    /// Checks that the presented chain is trusted and has the expected identity.
    fn verify_peer(
        &self,
        expected: &ExpectedPeer,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        match expected {
            ExpectedPeer::Client | ExpectedPeer::AnyNodeOfCluster(_) => {
                self.client_verifier.verify_client_cert(end_entity, intermediates, now)?;
            }
            ExpectedPeer::Host(name) => {
                let verify_result =
                    self.server_verifier.verify_server_cert(end_entity, intermediates, name, &[], now);
                verify_result
                    .map_err(|error| error_if_peer_port_dialled(end_entity, name).unwrap_or(error))?;
            }
            ExpectedPeer::Node(_) => {
                self.check_chain(end_entity, intermediates, now)?;
                if self.has_revocations {
                    // Check revocation with the client verifier, because the server verifier needs a host name. This
                    // works because node certificates are also valid for client authentication.
                    self.client_verifier.verify_client_cert(end_entity, intermediates, now)?;
                }
            }
        }
        check_peer_identity(expected, end_entity).map_err(TlsError::into_rustls)
    }
}

/// Returns `TlsError::PeerPort` if the certificate names a node and is not valid for `host`. Such a certificate means
/// that the client dialled a peer listener.
pub(crate) fn error_if_peer_port_dialled(
    end_entity: &CertificateDer<'_>,
    host: &ServerName<'_>,
) -> Option<Error> {
    let presented_node = CertificateInfo::from_der(end_entity).ok()?.node()?;
    let is_for_host = verify_server_name(&ParsedCertificate::try_from(end_entity).ok()?, host).is_ok();
    (!is_for_host).then(|| TlsError::PeerPort { found: presented_node }.into_rustls())
}

fn malformed_file_error(file: &Path, reason: &dyn std::fmt::Display) -> TlsError {
    TlsError::Malformed { file: file.to_owned(), reason: reason.to_string() }
}

fn check_peer_identity(expected: &ExpectedPeer, end_entity: &CertificateDer<'_>) -> Result<(), TlsError> {
    if matches!(expected, ExpectedPeer::Host(_)) {
        return Ok(());
    }
    let owner = expected.certificate_owner();
    let names = CertificateInfo::from_der(end_entity).map_err(TlsError::Other)?;
    match (expected, names.node()) {
        (ExpectedPeer::Client, Some(found)) => Err(TlsError::NodeAsClient { found }),
        (ExpectedPeer::Client, None) | (ExpectedPeer::Host(_), _) => Ok(()),
        (_, None) => Err(TlsError::NotANode { owner, name: names.to_string() }),
        (ExpectedPeer::AnyNodeOfCluster(cluster), Some(found)) if found.cluster != *cluster => {
            Err(TlsError::OtherCluster { owner, found, cluster: *cluster })
        }
        (ExpectedPeer::Node(expected), Some(found)) if found != *expected => {
            Err(TlsError::WrongNode { expected: *expected, found })
        }
        (ExpectedPeer::AnyNodeOfCluster(_) | ExpectedPeer::Node(_), Some(_)) => Ok(()),
    }
}

/// Implements the signature methods of a verifier, which are the same for all verifiers.
macro_rules! impl_signature_checks {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::trust::crypto_provider().signature_verification_algorithms;
            rustls::crypto::verify_tls12_signature(message, certificate, signed, &algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &rustls::pki_types::CertificateDer<'_>,
            signed: &rustls::DigitallySignedStruct,
        ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
            let algorithms = $crate::trust::crypto_provider().signature_verification_algorithms;
            rustls::crypto::verify_tls13_signature(message, certificate, signed, &algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
            $crate::trust::crypto_provider().signature_verification_algorithms.supported_schemes()
        }
    };
}
pub(crate) use impl_signature_checks;

/// Adapts [`TrustStore`] to the verifier traits of rustls.
#[derive(Debug)]
pub(crate) struct PeerVerifier {
    pub trust_store: Arc<TrustStore>,
    /// The identity that the peer must prove. If `None`, a server must match the handshake's host name.
    pub expected_peer: Option<ExpectedPeer>,
}

impl ClientCertVerifier for PeerVerifier {
    fn client_auth_mandatory(&self) -> bool {
        matches!(self.expected_peer, Some(ExpectedPeer::AnyNodeOfCluster(_)))
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.trust_store.ca_subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let expected = self.expected_peer.as_ref().unwrap_or(&ExpectedPeer::Client);
        self.trust_store
            .verify_peer(expected, end_entity, intermediates, now)
            .map(|()| ClientCertVerified::assertion())
    }

    impl_signature_checks!();
}

impl ServerCertVerifier for PeerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        host: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let expected_host = || ExpectedPeer::Host(host.to_owned());
        let expected = self.expected_peer.clone().unwrap_or_else(expected_host);
        self.trust_store
            .verify_peer(&expected, end_entity, intermediates, now)
            .map(|()| ServerCertVerified::assertion())
    }

    impl_signature_checks!();
}

/// A peer's certificate chain that was verified in the handshake.
#[derive(Clone, Debug)]
pub struct PeerCertificate(Arc<VerifiedChain>);

#[derive(Debug)]
struct VerifiedChain {
    info: CertificateInfo,
    chain: Vec<CertificateDer<'static>>,
    expected_peer: ExpectedPeer,
    /// The earliest expiry time in the chain.
    expires_at: SystemTime,
    /// The generation of the [`TrustStore`] that last verified the chain.
    trust_store_generation: AtomicU64,
}

impl PeerCertificate {
    /// Wraps a `chain` that `trust` has verified. `None` if the chain is empty or cannot be parsed.
    pub(crate) fn new(
        chain: &[CertificateDer<'_>],
        expected_peer: ExpectedPeer,
        trust: &TrustStore,
    ) -> Option<Self> {
        let chain_names: Vec<CertificateInfo> = chain
            .iter()
            .map(|certificate| CertificateInfo::from_der(certificate))
            .collect::<Result<_, _>>()
            .ok()?;
        let expires_at = chain_names.iter().map(|names| names.not_after).min()?;
        Some(Self(Arc::new(VerifiedChain {
            info: chain_names.into_iter().next()?,
            chain: chain.iter().map(|certificate| certificate.clone().into_owned()).collect(),
            expected_peer,
            expires_at,
            trust_store_generation: AtomicU64::new(trust.generation),
        })))
    }

    /// Returns the names in the leaf certificate.
    pub fn info(&self) -> &CertificateInfo {
        &self.0.info
    }

    pub(crate) fn certificate_owner(&self) -> CertificateOwner {
        self.0.expected_peer.certificate_owner()
    }

    /// Checks that the chain is still valid. This is cheap unless a CA or revocation list has changed, or a certificate
    /// has expired.
    pub(crate) fn check_still_trusted(&self, trust: &TrustStore) -> Result<(), Error> {
        let verified_certificate = &*self.0;
        if verified_certificate.trust_store_generation.load(Ordering::Relaxed) == trust.generation
            && SystemTime::now() < verified_certificate.expires_at
        {
            return Ok(());
        }
        self.reverify_chain(trust)
    }

    /// Verifies the chain again, ignoring the cached result.
    pub(crate) fn reverify_chain(&self, trust: &TrustStore) -> Result<(), Error> {
        let verified_certificate = &*self.0;
        let (end_entity, intermediates) = verified_certificate
            .chain
            .split_first()
            .ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))?;
        trust.verify_peer(&verified_certificate.expected_peer, end_entity, intermediates, UnixTime::now())?;
        verified_certificate.trust_store_generation.store(trust.generation, Ordering::Relaxed);
        Ok(())
    }
}
