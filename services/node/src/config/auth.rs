//! The `[auth]` section of `node.toml`: whether clients must authenticate, and whose access tokens are trusted.

use std::collections::BTreeMap;
use std::path::PathBuf;

use meridian_access::PrincipalName;
use meridian_oidc::{
    ClaimRules, LoginConfig, LoginProvider, OAuthClient, SigningKeySource, TokenVerifier, check_url_is_secure,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ConfigDuration, NodeConfig};

const MAX_CLOCK_SKEW: ConfigDuration = ConfigDuration::from_millis(10 * 60_000);
/// The only supported provider that gives installed applications a secret, and does not treat it as confidential.
const GOOGLE_ISSUER: &str = "https://accounts.google.com";
/// The parameters of an authorization request that Meridian sets itself.
const RESERVED_OAUTH_PARAMETERS: [&str; 7] = [
    "client_id",
    "scope",
    "response_type",
    "redirect_uri",
    "state",
    "code_challenge",
    "code_challenge_method",
];

/// The `[auth]` section, which should be the same on all nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct AuthSection {
    /// Whether clients must authenticate with an API key, an access token or a certificate, and are limited to the
    /// permissions granted to them. Defaults to true if any listener except the admin listener has a non-loopback
    /// address, unless `listen.insecure_non_loopback` is set.
    pub required: bool,
    /// Whether `/metrics` and `/raft` need an API key even if the admin listener has a loopback address. Set it to true
    /// if a reverse proxy forwards to that listener. If unset, they need no key there, and `meridian check` warns. It
    /// has no effect unless `required` is true.
    #[schemars(example = true)]
    pub required_for_local_metrics: Option<bool>,
    /// Whether to reject a service account's client certificate if it became valid more than 10 minutes before the
    /// account was created. A deleted account's certificates then stay invalid if its name is reused. If unset, they
    /// are accepted, and `meridian check` warns.
    #[schemars(example = true)]
    pub reject_older_certificates: Option<bool>,
    /// Single sign-on: the OpenID Connect providers whose JWT access tokens are accepted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub oidc: Vec<OidcEntry>,
}

/// `[[auth.oidc]]`
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OidcEntry {
    /// The provider's issuer URL, exactly as in the `iss` claim of its tokens.
    #[schemars(example = &"https://login.example.com/realms/acme")]
    pub issuer: String,
    /// The value that a token's `aud` claim must contain.
    #[schemars(example = &"meridian")]
    pub audience: String,
    /// Id of a public client at the provider. Enables logins to the console and `meridian login`. Only one provider can
    /// have it.
    #[schemars(example = &"meridian")]
    pub client_id: Option<String>,
    /// The secret of `client_id`, for a provider that gives one to installed applications, as Google does. Nodes give it
    /// to anyone who asks, so never use the secret of a confidential client.
    #[schemars(example = &"DESKTOP_CLIENT_SECRET")]
    pub public_client_secret: Option<String>,
    /// The client for `meridian login --device`, if it differs from `client_id`.
    #[schemars(example = &"meridian-device")]
    pub device_client_id: Option<String>,
    /// The secret of `device_client_id`. Nodes give it to anyone who asks.
    #[schemars(example = &"DEVICE_CLIENT_SECRET")]
    pub device_public_client_secret: Option<String>,
    /// The client for logins to the console, if it differs from `client_id`.
    #[schemars(example = &"meridian-console")]
    pub console_client_id: Option<String>,
    /// File with the secret of `console_client_id`, which is sent only to the provider. It is read whenever it is needed.
    #[schemars(example = &"console-client-secret")]
    pub console_client_secret_file: Option<PathBuf>,
    /// The clients whose tokens are accepted without an `aud` claim, if both `sub` and `client_id` name the client. Amazon
    /// Cognito issues such tokens to services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub trusted_client_ids: Vec<String>,
    /// The scopes that a login requests.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// Extra parameters of a login's authorization request, such as `{ audience = "meridian" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub login_parameters: BTreeMap<String, String>,
    /// The claim that names a user.
    #[serde(default = "default_user_claim")]
    pub user_claim: String,
    /// A claim that names a service, and that users' tokens lack. The services of Auth0, Cognito, Entra ID, Okta and
    /// Kubernetes are recognised without it.
    #[schemars(example = &"service_name")]
    pub service_claim: Option<String>,
    /// The claim that lists groups. Use dots for a nested claim, such as `realm_access.roles`.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// Text that is put before the names of this provider's users, services and groups, such as `okta.`, so that they
    /// differ from those of other providers. No provider's prefix should start with another's.
    #[serde(default)]
    pub prefix: String,
    /// How long a token is accepted before its start and after its expiry, because clocks differ.
    #[serde(default = "default_clock_skew")]
    pub clock_skew: ConfigDuration,
    /// PEM file with the CAs to trust for the provider, instead of the system's.
    #[schemars(example = &"tls/provider-ca.crt")]
    pub ca_file: Option<PathBuf>,
    /// File with a bearer token for fetching the provider's keys, as the Kubernetes API server requires.
    #[schemars(example = &"/var/run/secrets/kubernetes.io/serviceaccount/token")]
    pub bearer_token_file: Option<PathBuf>,
    /// URL of the provider's keys (JWKS), instead of the one in its discovery document.
    #[schemars(example = &"https://kubernetes.default.svc/openid/v1/jwks")]
    pub jwks_url: Option<String>,
    /// File with the provider's keys (JWKS), for a node that cannot reach the provider. It is reloaded when it changes.
    #[schemars(example = &"jwks.json")]
    pub jwks_file: Option<PathBuf>,
}

fn default_scopes() -> Vec<String> {
    ["openid", "email", "profile"].map(str::to_owned).to_vec()
}

fn default_user_claim() -> String {
    "email".to_owned()
}

fn default_groups_claim() -> String {
    "groups".to_owned()
}

const fn default_clock_skew() -> ConfigDuration {
    ConfigDuration::from_millis(30_000)
}

impl OidcEntry {
    fn find_invalid_setting(&self) -> Option<(&'static str, String)> {
        let texts = [
            ("issuer", Some(&self.issuer)),
            ("audience", Some(&self.audience)),
            ("client_id", self.client_id.as_ref()),
            ("public_client_secret", self.public_client_secret.as_ref()),
            ("device_client_id", self.device_client_id.as_ref()),
            ("device_public_client_secret", self.device_public_client_secret.as_ref()),
            ("console_client_id", self.console_client_id.as_ref()),
            ("user_claim", Some(&self.user_claim)),
            ("service_claim", self.service_claim.as_ref()),
        ];
        if let Some((key, _)) = texts.iter().find(|(_, text)| text.is_some_and(|text| text.trim().is_empty()))
        {
            return Some((key, "must not be empty".to_owned()));
        }
        if self.trusted_client_ids.iter().any(|id| id.trim().is_empty()) {
            return Some(("trusted_client_ids", "must not contain an empty id".to_owned()));
        }
        if let Some((key, required_key)) = self.find_setting_without_its_client() {
            return Some((key, format!("has no effect without {required_key}; set that too")));
        }
        if let Some(claim @ ("sub" | "azp" | "appid" | "cid" | "idtyp")) = self.service_claim.as_deref() {
            let reason = format!(
                "cannot be {claim}, because users' tokens can have that claim too; the services of Okta and Entra ID \
                 need no service_claim"
            );
            return Some(("service_claim", reason));
        }
        // The issuer must be a secure URL only if the node contacts it. Otherwise it can be any text, as in Kubernetes.
        let is_contacted = self.client_id.is_some() || (self.jwks_url.is_none() && self.jwks_file.is_none());
        let urls = [("issuer", is_contacted.then_some(&self.issuer)), ("jwks_url", self.jwks_url.as_ref())];
        if let Some(invalid_url) =
            urls.into_iter().find_map(|(key, url)| Some((key, check_url_is_secure(url?).err()?)))
        {
            return Some(invalid_url);
        }
        if self.jwks_url.is_some() && self.jwks_file.is_some() {
            return Some(("jwks_file", "cannot be combined with jwks_url; remove one".to_owned()));
        }
        if !PrincipalName::new(format!("service:{}x", self.prefix)).is_ok_and(|name| name.is_plain()) {
            return Some((
                "prefix",
                "must start with a letter or digit, and contain only a-z A-Z 0-9 . _ -".to_owned(),
            ));
        }
        if self.clock_skew > MAX_CLOCK_SKEW {
            return Some(("clock_skew", format!("must be at most {MAX_CLOCK_SKEW}")));
        }
        let reserved =
            RESERVED_OAUTH_PARAMETERS.iter().find(|name| self.login_parameters.contains_key(**name))?;
        Some(("login_parameters", format!("cannot contain {reserved}, which Meridian sets itself")))
    }

    /// Warns if nodes publish a secret that the provider probably treats as confidential.
    fn public_secret_warning(&self) -> Option<String> {
        let key = match (&self.public_client_secret, &self.device_public_client_secret) {
            _ if self.issuer == GOOGLE_ISSUER => return None,
            (Some(_), _) => "public_client_secret",
            (None, Some(_)) => "device_public_client_secret",
            (None, None) => return None,
        };
        Some(format!(
            "nodes give auth.oidc.{key} to anyone who asks, but {} may treat it as confidential; use a public client \
             without a secret, and replace this secret at the provider",
            self.issuer
        ))
    }

    /// Returns the key of a setting, and the key of the client id that it lacks.
    fn find_setting_without_its_client(&self) -> Option<(&'static str, &'static str)> {
        let login = ("client_id", &self.client_id);
        let (device, console) =
            (("device_client_id", &self.device_client_id), ("console_client_id", &self.console_client_id));
        let settings = [
            ("public_client_secret", self.public_client_secret.is_some(), login),
            ("device_client_id", self.device_client_id.is_some(), login),
            ("console_client_id", self.console_client_id.is_some(), login),
            ("device_public_client_secret", self.device_public_client_secret.is_some(), device),
            ("console_client_secret_file", self.console_client_secret_file.is_some(), console),
        ];
        settings
            .into_iter()
            .find_map(|(key, is_set, (id_key, id))| (is_set && id.is_none()).then_some((key, id_key)))
    }
}

impl AuthSection {
    /// Describes each pair of providers of which one can name the other's principals.
    pub fn find_overlapping_providers(&self) -> Vec<String> {
        let pairs = self
            .oidc
            .iter()
            .enumerate()
            .flat_map(|(index, second)| self.oidc[..index].iter().map(move |first| (first, second)));
        pairs
            .map(|(first, second)| if first.prefix.len() <= second.prefix.len() { (first, second) } else { (second, first) })
            .filter(|(shorter, longer)| longer.prefix.starts_with(&shorter.prefix))
            .map(|(shorter, longer)| {
                format!(
                    "the provider {} (prefix {:?}) can name the users, groups and service accounts of {} (prefix {:?})",
                    shorter.issuer, shorter.prefix, longer.issuer, longer.prefix
                )
            })
            .collect()
    }

    /// Returns a warning for each valid but risky setting.
    pub fn warnings(&self) -> Vec<String> {
        let remedy = "give each provider an auth.oidc.prefix that does not start with another's";
        let overlaps =
            self.find_overlapping_providers().into_iter().map(|overlap| format!("{overlap}; {remedy}"));
        overlaps.chain(self.oidc.iter().filter_map(OidcEntry::public_secret_warning)).collect()
    }

    /// Returns the name of the first invalid `[auth]` setting, and the reason.
    pub(super) fn find_invalid_setting(&self) -> Option<(String, String)> {
        if !self.required && !self.oidc.is_empty() {
            return Some((
                "oidc".to_owned(),
                "has no effect unless authentication is enabled; set auth.required = true".to_owned(),
            ));
        }
        self.oidc.iter().enumerate().find_map(|(index, entry)| {
            let mut earlier = self.oidc[..index].iter();
            let conflict = earlier.find_map(|other| match other.issuer == entry.issuer {
                true => Some(("issuer", format!("{} is listed twice", entry.issuer))),
                false => (other.client_id.is_some() && entry.client_id.is_some()).then(|| {
                    (
                        "client_id",
                        format!("is already set for {}; users log in at one provider", other.issuer),
                    )
                }),
            });
            let (key, reason) = entry.find_invalid_setting().or(conflict)?;
            Some((format!("oidc[{index}].{key}"), reason))
        })
    }
}

impl NodeConfig {
    pub(crate) fn token_verifier(&self) -> TokenVerifier {
        let resolve = |file: Option<PathBuf>| file.map(|file| self.resolve_path(&file));
        TokenVerifier::new(self.auth.oidc.iter().cloned().map(|entry| {
            let source = SigningKeySource {
                cache_file: SigningKeySource::cache_file_in(&self.data_dir(), &entry.issuer),
                jwks_url: entry.jwks_url,
                jwks_file: resolve(entry.jwks_file),
                ca_file: resolve(entry.ca_file),
                bearer_token_file: resolve(entry.bearer_token_file),
            };
            let uses_id_tokens = entry.client_id.as_ref() == Some(&entry.audience);
            let other_clients = [entry.device_client_id, entry.console_client_id].into_iter().flatten();
            let rules = ClaimRules {
                id_token_client_ids: other_clients.filter(|_| uses_id_tokens).collect(),
                trusted_client_ids: entry.trusted_client_ids,
                login_client_id: entry.client_id,
                issuer: entry.issuer,
                audience: entry.audience,
                user_claim: entry.user_claim,
                service_claim: entry.service_claim,
                groups_claim: entry.groups_claim,
                principal_name_prefix: entry.prefix,
                allowed_clock_skew: entry.clock_skew.into(),
            };
            (rules, source)
        }))
    }

    /// Returns the provider at which users log in, with the public settings that `meridian login` uses.
    pub(crate) fn login_provider(&self) -> Option<LoginProvider> {
        self.auth.oidc.iter().cloned().find_map(|entry| {
            let config = LoginConfig {
                client_id: entry.client_id?,
                public_client_secret: entry.public_client_secret,
                device_client: entry
                    .device_client_id
                    .map(|id| OAuthClient { id, public_secret: entry.device_public_client_secret }),
                accepts_id_token: false,
                issuer: entry.issuer,
                audience: entry.audience,
                scopes: entry.scopes,
                extra_parameters: entry.login_parameters,
            };
            let ca_file = entry.ca_file.map(|file| self.resolve_path(&file));
            Some(LoginProvider { config, ca_file, client_secret_file: None })
        })
    }

    /// Returns the provider at which users log in, with the console's own client if it has one.
    pub(crate) fn console_login_provider(&self) -> Option<LoginProvider> {
        let mut provider = self.login_provider()?;
        let entry = self.auth.oidc.iter().find(|entry| entry.client_id.is_some())?;
        if let Some(id) = entry.console_client_id.clone() {
            provider.config = provider.config.with_client(OAuthClient { id, public_secret: None });
            provider.client_secret_file =
                entry.console_client_secret_file.as_ref().map(|file| self.resolve_path(file));
        }
        Some(provider)
    }
}

#[cfg(test)]
mod mock_provider;
#[cfg(test)]
mod provider_tests;
#[cfg(test)]
mod tests;
