//! Refreshes the public keys of token issuers in the background. The keys are also saved to disk, so that a node can
//! restart while the identity provider is unreachable.

use std::time::Duration;

use meridian_files::{FileReadAccess, replace_file_atomically};
use tokio::time::{sleep, timeout};

use crate::key_source::fetch_signing_keys;
use crate::verifier::{Issuer, TokenVerifier};

/// Interval between fetches of the signing keys. A key that the provider has withdrawn can be accepted for this long.
const KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum time between fetches of the signing keys, so that tokens with unknown keys cannot flood the provider.
const MIN_KEY_REFRESH_INTERVAL: Duration = Duration::from_secs(1);

impl TokenVerifier {
    /// Loads the issuers' keys and keeps them up to date. Never returns.
    pub async fn run_key_refresh(self) {
        futures::future::join_all(self.issuers().iter().map(keep_signing_keys_fresh)).await;
        std::future::pending().await
    }
}

/// Refreshes the keys periodically, and when a token needs an unknown one. Never returns.
async fn keep_signing_keys_fresh(issuer: &Issuer) {
    let (name, cache_file) = (issuer.claim_rules.issuer.as_str(), &issuer.key_source.cache_file);
    if let Ok(document) = std::fs::read(cache_file) {
        let _ = issuer.key_state.lock().finish_fetch(Ok(document));
    }
    let mut is_failing = false;
    loop {
        issuer.key_state.lock().start_fetch();
        let document =
            Box::pin(fetch_signing_keys(name, &issuer.key_source)).await.map_err(|error| error.to_string());
        let result = issuer.key_state.lock().finish_fetch(document.clone());
        match (&result, document) {
            (Ok(true), Ok(document)) => {
                tracing::info!(issuer = name, "loaded the signing keys of an OpenID Connect provider");
                let file = cache_file.clone();
                let save = move || replace_file_atomically(&file, &document, FileReadAccess::Owner);
                if let Ok(Err(error)) = tokio::task::spawn_blocking(save).await {
                    tracing::warn!(file = %cache_file.display(), %error, "failed to save a provider's signing keys");
                }
            }
            (Ok(_), _) if is_failing => {
                tracing::info!(issuer = name, "an OpenID Connect provider is available again")
            }
            (Err(error), _) if !is_failing => tracing::warn!(
                issuer = name,
                error,
                "cannot fetch the signing keys of an OpenID Connect provider; only tokens that are signed with cached keys are accepted"
            ),
            _ => {}
        }
        is_failing = result.is_err();
        sleep(MIN_KEY_REFRESH_INTERVAL).await;
        let _ = timeout(KEY_REFRESH_INTERVAL, issuer.key_refresh_trigger.notified()).await;
    }
}
