//! Holds the TLS files of one listener or client, and the configuration built from those files.
//!
//! A change to any file rebuilds the whole configuration, including the session cache and ticket keys. Otherwise a
//! client whose CA was removed could resume its session.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use arc_swap::ArcSwap;
use meridian_types::NodeId;
use rustls::client::Resumption;
use rustls::crypto::aws_lc_rs::Ticketer;
use rustls::server::NoServerSessionStorage;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{ALL_VERSIONS, ClientConfig, InconsistentKeys, ServerConfig, SupportedProtocolVersion};
use x509_parser::parse_x509_certificate;

use crate::error::{CertificateOwner, TlsError};
use crate::files::{self, TlsFileContents, TlsFiles};
use crate::names::CertificateInfo;
use crate::node_name::NodeName;
use crate::trust::{ExpectedPeer, PeerVerifier, TrustStore, crypto_provider};

static TLS13_ONLY: [&SupportedProtocolVersion; 1] = [&TLS13];
/// The minimum interval between log messages for the same rejection.
const REJECTED_CONNECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The interval between warnings about an expiring certificate.
const EXPIRY_WARNING_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// How long this node keeps reporting that a peer rejected its certificate. A successful handshake with the peer ends
/// the report sooner.
const CERTIFICATE_REJECTION_REPORT_TTL: Duration = Duration::from_secs(60);

/// The kind of client that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListenerAudience {
    /// Applications and users. They may present a certificate, but not a node's.
    Clients,
    /// The other nodes of the cluster, which must each present a certificate. Contains this node's name, which the
    /// listener's own certificate must have.
    Nodes(NodeName),
    /// Clients of the health and metrics endpoints. They need no certificate.
    Operators,
}

impl ListenerAudience {
    /// Returns the listener's name in `node.toml`.
    pub(crate) fn listener_name(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Nodes(_) => "peer",
            Self::Operators => "admin",
        }
    }

    pub(crate) fn expected_peer(self) -> ExpectedPeer {
        match self {
            Self::Clients | Self::Operators => ExpectedPeer::Client,
            Self::Nodes(local_node) => ExpectedPeer::AnyNodeOfCluster(local_node.cluster),
        }
    }

    /// Returns the TLS versions that the listener accepts. Connections between nodes use only TLS 1.3.
    fn tls_versions(self) -> &'static [&'static SupportedProtocolVersion] {
        if matches!(self, Self::Nodes(_)) { &TLS13_ONLY } else { ALL_VERSIONS }
    }

    fn alpn_protocols(self) -> Vec<Vec<u8>> {
        let mut protocols = vec![b"h2".to_vec()];
        if matches!(self, Self::Clients | Self::Operators) {
            protocols.push(b"http/1.1".to_vec());
        }
        protocols
    }
}

/// Whether a set of TLS files is loaded for a listener or for a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TlsRole {
    /// The files are used to accept connections. A node also dials its peers with the same files.
    Listener(ListenerAudience),
    /// The files are used only for outgoing connections.
    Client,
}

/// The certificate expiry times and connection counters of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TlsStatus {
    /// The expiry time of the listener's certificate.
    pub certificate_expires_at: Option<SystemTime>,
    /// The latest expiry time among the trusted CAs.
    pub ca_expires_at: Option<SystemTime>,
    /// The number of trusted CAs that have no list in the CRL file, or 0 if there is no such file.
    pub cas_without_crl: usize,
    /// The number of successful reloads.
    pub successful_reloads: u64,
    /// The number of failed reloads, after which the old files stayed in use.
    pub failed_reloads: u64,
    /// The number of accepted TLS connections.
    pub accepted_connections: u64,
    /// The number of rejected connections.
    pub rejected_connections: u64,
}

/// The TLS configuration built from one version of the certificate, key and CA files.
pub(crate) struct LoadedTlsConfig {
    trust_store_generation: u64,
    /// The CAs that verify the peer's certificate, or `None` if the peer is not asked for one.
    pub trust_store: Option<Arc<TrustStore>>,
    pub server_config: Option<Arc<ServerConfig>>,
    pub client_config: Option<Arc<ClientConfig>>,
    local_certificate: Option<LocalCertificate>,
    ca_expires_at: Option<SystemTime>,
}

/// The certificate and key that this side presents.
struct LocalCertificate {
    key: Arc<CertifiedKey>,
    info: CertificateInfo,
    is_ca: bool,
}

/// The TLS files of a listener or client, with their current configuration and counters.
pub(crate) struct CertificateStore {
    pub role: TlsRole,
    pub files: TlsFiles,
    loaded_config: ArcSwap<LoadedTlsConfig>,
    reload_state: Mutex<ReloadState>,
    successful_reloads: AtomicU64,
    failed_reloads: AtomicU64,
    accepted_connections: AtomicU64,
    rejected_connections: AtomicU64,
    last_logged_rejection: Mutex<Option<(TlsError, Instant)>>,
    last_expiry_warning: Mutex<Option<(SystemTime, Instant)>>,
    /// The nodes that rejected the local certificate when last dialled, with the reason and time.
    certificate_rejections_by_node: Mutex<BTreeMap<NodeId, (String, Instant)>>,
}

/// The result of the last check for changed files.
struct ReloadState {
    checked_at: Instant,
    /// The file contents in use.
    active_contents: TlsFileContents,
    /// The contents (or read error) of changed certificate files that failed to load, and whether that failure has been
    /// logged.
    failed_contents_and_logged_flag: Option<(Result<TlsFileContents, TlsError>, bool)>,
}

impl CertificateStore {
    pub fn read(role: TlsRole, files: TlsFiles) -> Result<Self, TlsError> {
        let active_contents = files.read_contents()?;
        let loaded_config = load_config(role, &files, &active_contents, 1)?;
        Ok(Self::new(role, files, active_contents, loaded_config))
    }

    /// Creates a store that has no certificates and no certificate files to load.
    pub fn empty(role: TlsRole) -> Self {
        let empty_config = LoadedTlsConfig {
            trust_store_generation: 1,
            trust_store: None,
            server_config: None,
            client_config: None,
            local_certificate: None,
            ca_expires_at: None,
        };
        Self::new(role, TlsFiles::default(), TlsFileContents::default(), empty_config)
    }

    fn new(
        role: TlsRole,
        files: TlsFiles,
        active_contents: TlsFileContents,
        loaded: LoadedTlsConfig,
    ) -> Self {
        Self {
            role,
            files,
            loaded_config: ArcSwap::from_pointee(loaded),
            reload_state: Mutex::new(ReloadState {
                checked_at: Instant::now(),
                active_contents,
                failed_contents_and_logged_flag: None,
            }),
            successful_reloads: AtomicU64::new(0),
            failed_reloads: AtomicU64::new(0),
            accepted_connections: AtomicU64::new(0),
            rejected_connections: AtomicU64::new(0),
            last_logged_rejection: Mutex::new(None),
            last_expiry_warning: Mutex::new(None),
            certificate_rejections_by_node: Mutex::default(),
        }
    }

    pub fn current_config(&self) -> Arc<LoadedTlsConfig> {
        self.loaded_config.load_full()
    }

    /// Reloads the files if they have changed and are valid. Returns whether they were reloaded.
    pub fn reload_if_changed(&self) -> Result<bool, TlsError> {
        let mut reload_state = self.reload_state.lock().unwrap_or_else(PoisonError::into_inner);
        reload_state.checked_at = Instant::now();
        let latest_contents = self.files.read_contents();
        if latest_contents.as_ref() == Ok(&reload_state.active_contents) {
            reload_state.failed_contents_and_logged_flag = None;
            return Ok(false);
        }
        let load_result = latest_contents.clone().and_then(|contents| {
            let is_trust_unchanged = contents.ca_certificates == reload_state.active_contents.ca_certificates
                && contents.crl == reload_state.active_contents.crl;
            let trust_generation =
                self.loaded_config.load().trust_store_generation + u64::from(!is_trust_unchanged);
            Ok((load_config(self.role, &self.files, &contents, trust_generation)?, contents))
        });
        let error = match load_result {
            Ok((new_config, contents)) => {
                self.loaded_config.store(Arc::new(new_config));
                reload_state.active_contents = contents;
                reload_state.failed_contents_and_logged_flag = None;
                self.successful_reloads.fetch_add(1, Ordering::Relaxed);
                tracing::info!(listener = self.listener_name(), "reloaded the changed certificates");
                self.warn_if_certificate_invalid();
                return Ok(true);
            }
            Err(error) => error,
        };
        // Log a failure only when it repeats, because the first one may come from a certificate and key that are still
        // being replaced.
        let was_logged = match &reload_state.failed_contents_and_logged_flag {
            Some((invalid, was_logged)) if *invalid == latest_contents => Some(*was_logged),
            _ => None,
        };
        if was_logged == Some(false) {
            self.failed_reloads.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(listener = self.listener_name(), %error, "failed to load the changed certificates; still using the previous certificates");
        }
        reload_state.failed_contents_and_logged_flag = Some((latest_contents, was_logged.is_some()));
        Err(error)
    }

    /// Reloads changed certificate files, unless they were checked within `max_age`.
    pub fn reload_if_check_due(&self, max_age: Duration) {
        let checked_at = self.reload_state.lock().unwrap_or_else(PoisonError::into_inner).checked_at;
        if checked_at.elapsed() >= max_age {
            // `reload_if_changed` logs its own errors, and the previous files stay in use.
            let _ = self.reload_if_changed();
        }
    }

    /// Warns once a day if less than a fifth of the certificate's lifetime remains.
    pub fn warn_if_expiring(&self) {
        let loaded_config = self.loaded_config.load();
        let Some(local) = &loaded_config.local_certificate else { return };
        let Some(remaining) = local.info.remaining_lifetime_if_expiring(SystemTime::now()) else { return };
        let mut last_expiry_warning = self.last_expiry_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if last_expiry_warning.is_some_and(|(expiry, warned_at)| {
            expiry == local.info.not_after && warned_at.elapsed() < EXPIRY_WARNING_INTERVAL
        }) {
            return;
        }
        *last_expiry_warning = Some((local.info.not_after, Instant::now()));
        let file = self.files.certificate.as_deref().unwrap_or(Path::new("")).display();
        if remaining.is_zero() {
            tracing::error!(%file, "the certificate has expired and is being rejected; replace the certificate file (no restart \
             is needed)");
        } else {
            let hours = remaining.as_secs() / 3600;
            tracing::warn!(%file, hours, "the certificate expires soon; replace the certificate file (no restart is needed)");
        }
    }

    pub fn record_accepted_connection(&self) {
        self.accepted_connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts and logs a rejected connection. The same error is logged as a warning at most once a minute.
    pub fn record_rejected_connection(&self, from: SocketAddr, error: &TlsError) {
        self.rejected_connections.fetch_add(1, Ordering::Relaxed);
        let mut last_logged_rejection =
            self.last_logged_rejection.lock().unwrap_or_else(PoisonError::into_inner);
        let should_log = last_logged_rejection.as_ref().is_none_or(|(last_error, logged_at)| {
            last_error != error || logged_at.elapsed() >= REJECTED_CONNECTION_LOG_INTERVAL
        });
        // Health checks and port scans just close the connection, and are not worth a warning.
        if *error == TlsError::ConnectionClosed || !should_log {
            tracing::debug!(listener = self.listener_name(), %from, %error, "a connection was refused");
            return;
        }
        *last_logged_rejection = Some((error.clone(), Instant::now()));
        tracing::warn!(listener = self.listener_name(), %from, %error, "a connection was refused");
    }

    pub fn status(&self) -> TlsStatus {
        let loaded_config = self.loaded_config.load();
        TlsStatus {
            certificate_expires_at: loaded_config
                .local_certificate
                .as_ref()
                .map(|local| local.info.not_after),
            ca_expires_at: loaded_config.ca_expires_at,
            cas_without_crl: loaded_config.trust_store.as_ref().map_or(0, |trust| trust.cas_without_crl),
            successful_reloads: self.successful_reloads.load(Ordering::Relaxed),
            failed_reloads: self.failed_reloads.load(Ordering::Relaxed),
            accepted_connections: self.accepted_connections.load(Ordering::Relaxed),
            rejected_connections: self.rejected_connections.load(Ordering::Relaxed),
        }
    }

    /// Fails if the local certificate is expired or not yet valid.
    pub fn check_local_validity_period(&self) -> Result<(), TlsError> {
        let loaded_config = self.loaded_config.load();
        match (&loaded_config.local_certificate, &self.files.certificate) {
            (Some(local), Some(file)) => {
                local.info.check_validity_period(CertificateOwner::Local(file.clone()), SystemTime::now())
            }
            _ => Ok(()),
        }
    }

    /// Like `check_local_validity_period`, but also fails if the local certificate is a CA certificate, or is a node
    /// certificate that the node's own CAs and revocation lists reject.
    pub fn check_local_certificate(&self) -> Result<(), TlsError> {
        self.check_local_validity_period()?;
        let loaded_config = self.loaded_config.load();
        if let (Some(LocalCertificate { is_ca: true, .. }), Some(file)) =
            (&loaded_config.local_certificate, &self.files.certificate)
        {
            return Err(TlsError::AuthorityAsLeaf { owner: CertificateOwner::Local(file.clone()) });
        }
        let (TlsRole::Listener(ListenerAudience::Nodes(local_node)), Some(local), Some(trust), Some(file)) = (
            self.role,
            &loaded_config.local_certificate,
            &loaded_config.trust_store,
            &self.files.certificate,
        ) else {
            return Ok(());
        };
        let result = trust.check_local_certificate(local_node, &local.key.cert);
        result.map_err(|error| {
            TlsError::from_rustls(&error, &CertificateOwner::Local(file.clone()), self.files.ca.as_deref())
        })
    }

    /// Records whether `node` accepted the local certificate in a handshake. Errors other than a rejected certificate
    /// are ignored.
    pub fn record_peer_handshake_result(&self, node: NodeId, error: Option<&TlsError>) {
        let mut rejections_by_node =
            self.certificate_rejections_by_node.lock().unwrap_or_else(PoisonError::into_inner);
        match error {
            None => drop(rejections_by_node.remove(&node)),
            Some(TlsError::CertificateRefused { reason }) => {
                drop(rejections_by_node.insert(node, (reason.clone(), Instant::now())))
            }
            Some(_) => {}
        }
    }

    /// Returns the reason that peers reject the local certificate, from the local check or a peer's recent alert.
    pub fn peer_rejection_reason(&self) -> Option<String> {
        self.check_local_certificate().err().map(|error| error.to_string()).or_else(|| {
            let rejections_by_peer =
                self.certificate_rejections_by_node.lock().unwrap_or_else(PoisonError::into_inner);
            let recent_rejection = rejections_by_peer
                .iter()
                .find(|(_, (_, rejected_at))| rejected_at.elapsed() < CERTIFICATE_REJECTION_REPORT_TTL);
            recent_rejection
                .map(|(node, (reason, _))| format!("node {node} refused the certificate: {reason}"))
        })
    }

    /// Logs an error if peers would reject a listener's certificate. The files are used regardless.
    pub fn warn_if_certificate_invalid(&self) {
        if let (TlsRole::Listener(_), Err(error)) = (self.role, self.check_local_certificate()) {
            tracing::error!(listener = self.listener_name(), %error, "others will refuse this node's certificate");
        }
    }

    fn listener_name(&self) -> &'static str {
        match self.role {
            TlsRole::Listener(audience) => audience.listener_name(),
            TlsRole::Client => "client of others",
        }
    }
}

fn load_config(
    role: TlsRole,
    files: &TlsFiles,
    contents: &TlsFileContents,
    trust_store_generation: u64,
) -> Result<LoadedTlsConfig, TlsError> {
    let local_certificate = match (&files.certificate, &files.key) {
        (Some(certificate), Some(key)) => Some(LocalCertificate::read(certificate, key, contents)?),
        _ => None,
    };
    let trust_store = match role {
        TlsRole::Listener(ListenerAudience::Nodes(_))
            if local_certificate.is_some() && files.ca.is_none() =>
        {
            return Err(TlsError::NoAuthority);
        }
        TlsRole::Listener(_) if files.ca.is_none() => None,
        TlsRole::Listener(_) | TlsRole::Client => {
            Some(Arc::new(TrustStore::read(files, contents, trust_store_generation)?))
        }
    };
    if let (
        TlsRole::Listener(ListenerAudience::Nodes(local_node)),
        Some(LocalCertificate { info: names, .. }),
    ) = (role, &local_certificate)
        && names.node() != Some(local_node)
    {
        let file = files.certificate.clone().unwrap_or_default();
        return Err(TlsError::WrongNodeCertificate { file, name: names.to_string(), local_node });
    }
    let key = local_certificate.as_ref().map(|local_certificate| &local_certificate.key);
    let server = match (role, key) {
        (TlsRole::Listener(audience), Some(key)) => Some(server_config(audience, key, trust_store.as_ref())?),
        _ => None,
    };
    let client = match (role, &trust_store) {
        (TlsRole::Client, Some(trust_store)) => Some(client_config(key, trust_store, Resumption::default())?),
        // Disable resumption: a resumed session is not verified again, so a new node at the same address would pass as
        // the previous one.
        (TlsRole::Listener(ListenerAudience::Nodes(_)), Some(trust_store)) => {
            Some(client_config(key, trust_store, Resumption::disabled())?)
        }
        _ => None,
    };
    let ca_expires_at = match &files.ca {
        Some(file) => {
            let authorities = files::parse_certificates(file, &contents.ca_certificates)?;
            authorities
                .iter()
                .filter_map(|authority| CertificateInfo::from_der(authority).ok())
                .map(|names| names.not_after)
                .max()
        }
        None => None,
    };
    Ok(LoadedTlsConfig {
        trust_store_generation,
        trust_store,
        server_config: server,
        client_config: client,
        local_certificate,
        ca_expires_at,
    })
}

impl LocalCertificate {
    fn read(certificate: &Path, key: &Path, contents: &TlsFileContents) -> Result<Self, TlsError> {
        let chain = files::parse_certificates(certificate, &contents.certificate)?;
        let info = CertificateInfo::from_der(&chain[0])
            .map_err(|reason| TlsError::Malformed { file: certificate.to_owned(), reason })?;
        let is_ca = parse_x509_certificate(&chain[0]).is_ok_and(|(_, parsed)| parsed.is_ca());
        let private_key = files::parse_private_key(key, &contents.private_key)?;
        let certified_key =
            CertifiedKey::from_der(chain, private_key, &crypto_provider()).map_err(|error| match error {
                rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                    TlsError::KeyMismatch { key: key.to_owned(), certificate: certificate.to_owned() }
                }
                rustls::Error::InvalidCertificate(_) => {
                    TlsError::from_rustls(&error, &CertificateOwner::Local(certificate.to_owned()), None)
                }
                error => TlsError::Malformed { file: key.to_owned(), reason: error.to_string() },
            })?;
        Ok(Self { key: Arc::new(certified_key), info, is_ca })
    }
}

fn to_tls_error(error: rustls::Error) -> TlsError {
    TlsError::Other(error.to_string())
}

fn server_config(
    audience: ListenerAudience,
    key: &Arc<CertifiedKey>,
    trust: Option<&Arc<TrustStore>>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(audience.tls_versions())
        .map_err(to_tls_error)?;
    let builder = match trust {
        Some(trust) => {
            let verifier =
                PeerVerifier { trust_store: trust.clone(), expected_peer: Some(audience.expected_peer()) };
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = audience.alpn_protocols();
    if matches!(audience, ListenerAudience::Nodes(_)) {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    } else {
        config.ticketer = Ticketer::new().map_err(to_tls_error)?;
    }
    Ok(Arc::new(config))
}

fn client_config(
    key: Option<&Arc<CertifiedKey>>,
    trust_store: &Arc<TrustStore>,
    resumption: Resumption,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = PeerVerifier { trust_store: trust_store.clone(), expected_peer: None };
    let builder = ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(ALL_VERSIONS)
        .map_err(to_tls_error)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match key {
        Some(key) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone()))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = resumption;
    Ok(Arc::new(config))
}
