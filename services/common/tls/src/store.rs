//! Holds the TLS files of one listener or client, and the configuration built from them.
//!
//! Any change rebuilds everything, including the session cache and ticket keys. Reusing those would let a client of a
//! removed CA resume its session.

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

use crate::error::{Holder, TlsError};
use crate::files::{self, Contents, TlsFiles};
use crate::names::CertificateNames;
use crate::node_name::NodeName;
use crate::trust::{Expected, Trust, Verifier, provider};

static NEWEST: [&SupportedProtocolVersion; 1] = [&TLS13];
/// The minimum interval between log messages for the same rejection.
const SAY_AGAIN: Duration = Duration::from_secs(60);
/// The interval between warnings about an expiring certificate.
const WARN_AGAIN: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a peer's rejection of this node's certificate is reported if that peer is not dialled again.
const REFUSAL_TTL: Duration = Duration::from_secs(60);

/// The kind of client that a listener serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// Applications and users. They may present a certificate, but not a node's.
    Clients,
    /// The other nodes of the cluster. Each must present a certificate, and the local certificate must name this node.
    Nodes(NodeName),
    /// Health and metrics clients. HTTP/1.1 is allowed too, and no certificate is required.
    Operators,
}

impl Audience {
    /// Returns the listener's name in `node.toml`.
    pub(crate) fn listener(self) -> &'static str {
        match self {
            Self::Clients => "client",
            Self::Nodes(_) => "peer",
            Self::Operators => "admin",
        }
    }

    pub(crate) fn expected(self) -> Expected {
        match self {
            Self::Clients | Self::Operators => Expected::Client,
            Self::Nodes(me) => Expected::NodeOf(me.cluster),
        }
    }

    /// Connections between nodes use only TLS 1.3.
    fn versions(self) -> &'static [&'static SupportedProtocolVersion] {
        if matches!(self, Self::Nodes(_)) { &NEWEST } else { ALL_VERSIONS }
    }

    fn protocols(self) -> Vec<Vec<u8>> {
        let mut protocols = vec![b"h2".to_vec()];
        if self == Self::Operators {
            protocols.push(b"http/1.1".to_vec());
        }
        protocols
    }
}

/// The purpose for which the files are loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Role {
    /// Accepting connections. Nodes also dial their peers with the same files.
    Listener(Audience),
    /// Dialling only.
    Client,
}

/// The certificate expiry times and connection counters of a listener.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TlsStatus {
    /// The expiry time of the listener's certificate.
    pub own_expires: Option<SystemTime>,
    /// The latest expiry time among the trusted CAs.
    pub ca_expires: Option<SystemTime>,
    /// The number of successful reloads.
    pub reloads: u64,
    /// The number of failed reloads, after which the old files stayed in use.
    pub failed_reloads: u64,
    /// The number of accepted TLS connections.
    pub accepted: u64,
    /// The number of rejected connections.
    pub refused: u64,
}

/// The configuration built from one version of the files.
pub(crate) struct Loaded {
    generation: u64,
    /// `None` if the remote side is not asked for a certificate.
    pub trust: Option<Arc<Trust>>,
    pub server: Option<Arc<ServerConfig>>,
    pub client: Option<Arc<ClientConfig>>,
    own: Option<Own>,
    ca_expires: Option<SystemTime>,
}

/// The certificate and key that this side presents.
struct Own {
    key: Arc<CertifiedKey>,
    names: CertificateNames,
    is_ca: bool,
}

/// The TLS files of a listener or client, with their current configuration and counters.
pub(crate) struct Store {
    pub role: Role,
    pub files: TlsFiles,
    current: ArcSwap<Loaded>,
    looked: Mutex<Looked>,
    reloads: AtomicU64,
    failed_reloads: AtomicU64,
    accepted: AtomicU64,
    refused: AtomicU64,
    said: Mutex<Option<(TlsError, Instant)>>,
    warned: Mutex<Option<(SystemTime, Instant)>>,
    /// The nodes that rejected the local certificate when last dialled, with the reason and time.
    refused_by: Mutex<BTreeMap<NodeId, (String, Instant)>>,
}

/// The result of the last check for changed files.
struct Looked {
    at: Instant,
    /// The file contents in use.
    used: Contents,
    /// Newer contents that failed to load, and whether that failure was logged.
    useless: Option<(Result<Contents, TlsError>, bool)>,
}

impl Store {
    pub fn read(role: Role, files: TlsFiles) -> Result<Self, TlsError> {
        let used = files.contents()?;
        let loaded = load(role, &files, &used, 1)?;
        Ok(Self::of(role, files, used, loaded))
    }

    /// Creates a store without files.
    pub fn empty(role: Role) -> Self {
        let nothing =
            Loaded { generation: 1, trust: None, server: None, client: None, own: None, ca_expires: None };
        Self::of(role, TlsFiles::default(), Contents::default(), nothing)
    }

    fn of(role: Role, files: TlsFiles, used: Contents, loaded: Loaded) -> Self {
        Self {
            role,
            files,
            current: ArcSwap::from_pointee(loaded),
            looked: Mutex::new(Looked { at: Instant::now(), used, useless: None }),
            reloads: AtomicU64::new(0),
            failed_reloads: AtomicU64::new(0),
            accepted: AtomicU64::new(0),
            refused: AtomicU64::new(0),
            said: Mutex::new(None),
            warned: Mutex::new(None),
            refused_by: Mutex::default(),
        }
    }

    pub fn current(&self) -> Arc<Loaded> {
        self.current.load_full()
    }

    /// Reloads the files if they have changed and are valid. Returns whether they were reloaded.
    pub fn refresh(&self) -> Result<bool, TlsError> {
        let mut looked = self.looked.lock().unwrap_or_else(PoisonError::into_inner);
        looked.at = Instant::now();
        let found = self.files.contents();
        if found.as_ref() == Ok(&looked.used) {
            looked.useless = None;
            return Ok(false);
        }
        let loaded = found.clone().and_then(|contents| {
            let trusts_the_same = contents.ca == looked.used.ca && contents.crl == looked.used.crl;
            let generation = self.current.load().generation + u64::from(!trusts_the_same);
            Ok((load(self.role, &self.files, &contents, generation)?, contents))
        });
        let error = match loaded {
            Ok((loaded, contents)) => {
                self.current.store(Arc::new(loaded));
                looked.used = contents;
                looked.useless = None;
                self.reloads.fetch_add(1, Ordering::Relaxed);
                tracing::info!(listener = self.name(), "reloaded the changed certificates");
                self.warn_of_own();
                return Ok(true);
            }
            Err(error) => error,
        };
        // Files are not replaced simultaneously, so a first failure may be a half-finished update. Log it only when it
        // repeats.
        let was_said = match &looked.useless {
            Some((useless, was_said)) if *useless == found => Some(*was_said),
            _ => None,
        };
        if was_said == Some(false) {
            self.failed_reloads.fetch_add(1, Ordering::Relaxed);
            tracing::warn!(listener = self.name(), %error, "failed to load the changed certificates; still using the previous certificates");
        }
        looked.useless = Some((found, was_said.is_some()));
        Err(error)
    }

    /// Refreshes unless the last check is more recent than `age`.
    pub fn refresh_after(&self, age: Duration) {
        let at = self.looked.lock().unwrap_or_else(PoisonError::into_inner).at;
        if at.elapsed() >= age {
            // `refresh` logs its own errors, and the previous files stay in use.
            let _ = self.refresh();
        }
    }

    /// Warns once a day if less than a fifth of the certificate's lifetime remains.
    pub fn warn_of_expiry(&self) {
        let current = self.current.load();
        let Some(own) = &current.own else { return };
        let Some(left) = own.names.last_fifth(SystemTime::now()) else { return };
        let mut warned = self.warned.lock().unwrap_or_else(PoisonError::into_inner);
        if warned.is_some_and(|(of, at)| of == own.names.not_after && at.elapsed() < WARN_AGAIN) {
            return;
        }
        *warned = Some((own.names.not_after, Instant::now()));
        let file = self.files.certificate.as_deref().unwrap_or(Path::new("")).display();
        if left.is_zero() {
            tracing::error!(%file, "the certificate has expired and is being rejected; replace the certificate file (no restart \
             is needed)");
        } else {
            let hours = left.as_secs() / 3600;
            tracing::warn!(%file, hours, "the certificate expires soon; replace the certificate file (no restart is needed)");
        }
    }

    pub fn note_accepted(&self) {
        self.accepted.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts and logs a rejected connection. The same error is logged as a warning at most once a minute.
    pub fn note_refused(&self, from: SocketAddr, error: &TlsError) {
        self.refused.fetch_add(1, Ordering::Relaxed);
        let mut said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
        let is_news = said.as_ref().is_none_or(|(last, at)| last != error || at.elapsed() >= SAY_AGAIN);
        // Health checks and port scans just close the connection, and are not worth a warning.
        if *error == TlsError::HungUp || !is_news {
            tracing::debug!(listener = self.name(), %from, %error, "a connection was refused");
            return;
        }
        *said = Some((error.clone(), Instant::now()));
        tracing::warn!(listener = self.name(), %from, %error, "a connection was refused");
    }

    pub fn status(&self) -> TlsStatus {
        let current = self.current.load();
        TlsStatus {
            own_expires: current.own.as_ref().map(|own| own.names.not_after),
            ca_expires: current.ca_expires,
            reloads: self.reloads.load(Ordering::Relaxed),
            failed_reloads: self.failed_reloads.load(Ordering::Relaxed),
            accepted: self.accepted.load(Ordering::Relaxed),
            refused: self.refused.load(Ordering::Relaxed),
        }
    }

    /// Fails if the local certificate is expired or not yet valid.
    pub fn check_own(&self) -> Result<(), TlsError> {
        let current = self.current.load();
        match (&current.own, &self.files.certificate) {
            (Some(own), Some(file)) => own.names.check_time(Holder::Own(file.clone()), SystemTime::now()),
            _ => Ok(()),
        }
    }

    /// Like `check_local_validity`, but also rejects a CA certificate, and a node certificate that fails against the
    /// node's own CAs and revocation lists.
    pub fn check_own_among_nodes(&self) -> Result<(), TlsError> {
        self.check_own()?;
        let current = self.current.load();
        if let (Some(Own { is_ca: true, .. }), Some(file)) = (&current.own, &self.files.certificate) {
            return Err(TlsError::AuthorityAsLeaf { holder: Holder::Own(file.clone()) });
        }
        let (Role::Listener(Audience::Nodes(me)), Some(own), Some(trust), Some(file)) =
            (self.role, &current.own, &current.trust, &self.files.certificate)
        else {
            return Ok(());
        };
        let passed = trust.check_own(me, &own.key.cert);
        passed.map_err(|error| TlsError::of_tls(&error, &Holder::Own(file.clone()), self.files.ca.as_deref()))
    }

    /// Records whether `node` accepted this side's certificate in a handshake.
    pub fn note_dialled(&self, node: NodeId, error: Option<&TlsError>) {
        let mut refused_by = self.refused_by.lock().unwrap_or_else(PoisonError::into_inner);
        match error {
            None => drop(refused_by.remove(&node)),
            Some(TlsError::CertificateRefused { why }) => {
                drop(refused_by.insert(node, (why.clone(), Instant::now())))
            }
            Some(_) => {}
        }
    }

    /// Returns the reason that peers reject the local certificate, from the local check or a peer's recent alert.
    pub fn refusal(&self) -> Option<String> {
        self.check_own_among_nodes().err().map(|error| error.to_string()).or_else(|| {
            let refused_by = self.refused_by.lock().unwrap_or_else(PoisonError::into_inner);
            let recent = refused_by.iter().find(|(_, (_, at))| at.elapsed() < REFUSAL_TTL);
            recent.map(|(node, (why, _))| format!("node {node} refused the certificate: {why}"))
        })
    }

    /// Logs an error if peers would reject a listener's certificate. The files are used regardless.
    pub fn warn_of_own(&self) {
        if let (Role::Listener(_), Err(error)) = (self.role, self.check_own_among_nodes()) {
            tracing::error!(listener = self.name(), %error, "others will refuse this node's certificate");
        }
    }

    fn name(&self) -> &'static str {
        match self.role {
            Role::Listener(audience) => audience.listener(),
            Role::Client => "client of others",
        }
    }
}

fn load(role: Role, files: &TlsFiles, contents: &Contents, generation: u64) -> Result<Loaded, TlsError> {
    let own = match (&files.certificate, &files.key) {
        (Some(certificate), Some(key)) => Some(Own::read(certificate, key, contents)?),
        _ => None,
    };
    let trust = match role {
        Role::Listener(Audience::Nodes(_)) if own.is_some() && files.ca.is_none() => {
            return Err(TlsError::NoAuthority);
        }
        Role::Listener(_) if files.ca.is_none() => None,
        Role::Listener(_) | Role::Client => Some(Arc::new(Trust::read(files, contents, generation)?)),
    };
    if let (Role::Listener(Audience::Nodes(me)), Some(Own { names, .. })) = (role, &own)
        && names.node() != Some(me)
    {
        let file = files.certificate.clone().unwrap_or_default();
        return Err(TlsError::NotOwn { file, name: names.to_string(), me });
    }
    let key = own.as_ref().map(|own| &own.key);
    let server = match (role, key) {
        (Role::Listener(audience), Some(key)) => Some(server_config(audience, key, trust.as_ref())?),
        _ => None,
    };
    let client = match (role, &trust) {
        (Role::Client, Some(trust)) => Some(client_config(key, trust, Resumption::default())?),
        // Disable resumption: a resumed session is not verified again, so a new node at the same address would pass as
        // the previous one.
        (Role::Listener(Audience::Nodes(_)), Some(trust)) => {
            Some(client_config(key, trust, Resumption::disabled())?)
        }
        _ => None,
    };
    let ca_expires = match &files.ca {
        Some(file) => {
            let all = files::certificates(file, &contents.ca)?;
            all.iter().filter_map(|one| CertificateNames::read(one).ok()).map(|names| names.not_after).max()
        }
        None => None,
    };
    Ok(Loaded { generation, trust, server, client, own, ca_expires })
}

impl Own {
    fn read(certificate: &Path, key: &Path, contents: &Contents) -> Result<Self, TlsError> {
        let chain = files::certificates(certificate, &contents.certificate)?;
        let names = CertificateNames::read(&chain[0])
            .map_err(|why| TlsError::Malformed { file: certificate.to_owned(), why })?;
        let is_ca = parse_x509_certificate(&chain[0]).is_ok_and(|(_, parsed)| parsed.is_ca());
        let private = files::private_key(key, &contents.key)?;
        let pair = CertifiedKey::from_der(chain, private, &provider()).map_err(|error| match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => {
                TlsError::KeyOfAnother { key: key.to_owned(), certificate: certificate.to_owned() }
            }
            rustls::Error::InvalidCertificate(_) => {
                TlsError::of_tls(&error, &Holder::Own(certificate.to_owned()), None)
            }
            error => TlsError::Malformed { file: key.to_owned(), why: error.to_string() },
        })?;
        Ok(Self { key: Arc::new(pair), names, is_ca })
    }
}

fn other(error: rustls::Error) -> TlsError {
    TlsError::Other(error.to_string())
}

fn server_config(
    audience: Audience,
    key: &Arc<CertifiedKey>,
    trust: Option<&Arc<Trust>>,
) -> Result<Arc<ServerConfig>, TlsError> {
    let builder = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(audience.versions())
        .map_err(other)?;
    let builder = match trust {
        Some(trust) => {
            let verifier = Verifier { trust: trust.clone(), expected: Some(audience.expected()) };
            builder.with_client_cert_verifier(Arc::new(verifier))
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.alpn_protocols = audience.protocols();
    if matches!(audience, Audience::Nodes(_)) {
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
    } else {
        config.ticketer = Ticketer::new().map_err(other)?;
    }
    Ok(Arc::new(config))
}

fn client_config(
    key: Option<&Arc<CertifiedKey>>,
    trust: &Arc<Trust>,
    resumption: Resumption,
) -> Result<Arc<ClientConfig>, TlsError> {
    let verifier = Verifier { trust: trust.clone(), expected: None };
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(ALL_VERSIONS)
        .map_err(other)?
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
