//! The `[auth]` section of `node.toml`: whether clients must authenticate, and whose access tokens are trusted.

use std::collections::BTreeMap;
use std::path::PathBuf;

use meridian_access::PrincipalName;
use meridian_oidc::{
    ClaimRules, LoginConfig, LoginProvider, SigningKeySource, TokenVerifier, check_url_is_secure,
};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ConfigDuration, NodeConfig};

const MAX_CLOCK_SKEW: ConfigDuration = ConfigDuration::from_millis(10 * 60_000);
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
    /// The scopes that a login requests.
    #[serde(default = "default_scopes")]
    pub scopes: Vec<String>,
    /// Extra parameters of a login's authorization request, such as `{ audience = "meridian" }`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub login_parameters: BTreeMap<String, String>,
    /// The claim that names a user.
    #[serde(default = "default_user_claim")]
    pub user_claim: String,
    /// A claim that names a service, and that users' tokens lack. By default, a token belongs to a service if its `sub`
    /// equals its `client_id` or `cid`, if its `idtyp` is `app`, or if it names a Kubernetes service account.
    #[schemars(example = &"client_id")]
    pub service_claim: Option<String>,
    /// The claim that lists groups. Use dots for a nested claim, such as `realm_access.roles`.
    #[serde(default = "default_groups_claim")]
    pub groups_claim: String,
    /// Text that is put before the names of this provider's users, services and groups, such as `okta.`, so that they
    /// differ from those of other providers.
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
            ("user_claim", Some(&self.user_claim)),
            ("service_claim", self.service_claim.as_ref()),
        ];
        if let Some((key, _)) = texts.iter().find(|(_, text)| text.is_some_and(|text| text.trim().is_empty()))
        {
            return Some((key, "must not be empty".to_owned()));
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
        if PrincipalName::new(format!("service:{}x", self.prefix)).is_err() {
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
}

impl AuthSection {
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
            let rules = ClaimRules {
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

    /// Returns the provider at which users log in.
    pub(crate) fn login_provider(&self) -> Option<LoginProvider> {
        self.auth.oidc.iter().cloned().find_map(|entry| {
            let config = LoginConfig {
                client_id: entry.client_id?,
                issuer: entry.issuer,
                audience: entry.audience,
                scopes: entry.scopes,
                extra_parameters: entry.login_parameters,
            };
            Some(LoginProvider { config, ca_file: entry.ca_file.map(|file| self.resolve_path(&file)) })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_invalid_provider_setting() {
        let provider = |settings: &str| {
            format!("[[oidc]]\nissuer = 'https://a.example.com'\naudience = 'meridian'\n{settings}\n")
        };
        let invalid_key = |text: String| {
            let section: AuthSection = toml::from_str(&format!("required = true\n{text}")).unwrap();
            section.find_invalid_setting().map(|(key, _)| key).unwrap_or_default()
        };
        assert_eq!(invalid_key(provider("client_id = 'x'")), "");
        for (settings, key) in [
            ("prefix = 'a:'", "prefix"),
            ("service_claim = 'azp'", "service_claim"),
            ("clock_skew = '1h'", "clock_skew"),
            ("jwks_url = 'http://a.example.com/keys'", "jwks_url"),
            ("login_parameters = { state = 'x' }", "login_parameters"),
        ] {
            assert_eq!(invalid_key(provider(settings)), format!("oidc[0].{key}"));
        }
        assert_eq!(invalid_key(provider("").replace("'meridian'", "''")), "oidc[0].audience");
        assert_eq!(invalid_key(provider("").replace("https", "http")), "oidc[0].issuer");
        assert_eq!(invalid_key(provider("").repeat(2)), "oidc[1].issuer");
        let with_login = provider("client_id = 'x'");
        assert_eq!(invalid_key(with_login.replace("//a.", "//b.") + &with_login), "oidc[1].client_id");
        assert_eq!(
            toml::from_str::<AuthSection>(&provider("")).unwrap().find_invalid_setting().unwrap().0,
            "oidc"
        );
        assert!(toml::from_str::<AuthSection>("[[oidc]]\nissuer = 'https://a.example.com'").is_err());
    }
}
