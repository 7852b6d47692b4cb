//! Holds the credential of a user who is logged in to the web console, and renews single sign-on tokens with the
//! identity provider.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use meridian_gateway::Gateway;
use meridian_gateway::gateway::caller::Authentication;
use meridian_oidc::{IdentityProviderError, LoginProvider, LoginTokens};
use meridian_wire::{ApiError, Reason};
use parking_lot::Mutex;
use tokio::time::Instant;

const RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum number of attempts to log in with a new token while the node is still fetching the token's signing key.
const SIGNING_KEY_POLL_ATTEMPTS: u32 = 20;
const SIGNING_KEY_POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn provider_to_api_error(error: IdentityProviderError) -> ApiError {
    match error {
        IdentityProviderError::Rejected { .. } => ApiError::new(Reason::Unauthenticated, error.to_string()),
        IdentityProviderError::Unavailable(reason) => ApiError::new(
            Reason::NotReady,
            format!(
                "the single sign-on provider is unavailable ({reason}); try again, or log in with an API key"
            ),
        ),
    }
}

struct TokenRenewal {
    provider: LoginProvider,
    refresh_token: String,
    due_at: Instant,
}

/// The credentials behind one console session.
pub(super) struct ConsoleLogin {
    authentication: Mutex<Authentication>,
    remote_address: SocketAddr,
    /// The state for renewing the access token, or `None` if it cannot be renewed. Locked during a renewal, because a
    /// refresh token may be valid only once.
    renewal: Arc<tokio::sync::Mutex<Option<TokenRenewal>>>,
}

async fn log_in_with_token(
    gateway: &Gateway,
    token: &str,
    address: SocketAddr,
) -> Result<Authentication, ApiError> {
    for _ in 1..SIGNING_KEY_POLL_ATTEMPTS {
        match gateway.log_in(token, address) {
            Err(error) if error.reason == Reason::NotReady => {
                tokio::time::sleep(SIGNING_KEY_POLL_INTERVAL).await
            }
            result => return result,
        }
    }
    gateway.log_in(token, address)
}

/// Returns the time at which half of the token's remaining life is over.
fn token_renewal_time(gateway: &Gateway, tokens: &LoginTokens) -> Instant {
    let time_left = Duration::from_millis(tokens.expires_at.0.saturating_sub(gateway.clock().now().0));
    Instant::now() + (time_left / 2).clamp(RENEWAL_RETRY_DELAY, Duration::from_secs(3600))
}

impl ConsoleLogin {
    pub fn new(authentication: Authentication, remote_address: SocketAddr) -> Self {
        Self { authentication: Mutex::new(authentication), remote_address, renewal: Arc::default() }
    }

    /// Logs in with the tokens that `provider` has issued.
    pub async fn with_tokens(
        gateway: &Gateway,
        provider: LoginProvider,
        tokens: LoginTokens,
        remote_address: SocketAddr,
    ) -> Result<Self, ApiError> {
        let login = Self::new(
            log_in_with_token(gateway, &tokens.bearer_token, remote_address).await?,
            remote_address,
        );
        let due_at = token_renewal_time(gateway, &tokens);
        *login.renewal.lock().await =
            tokens.refresh_token.map(|refresh_token| TokenRenewal { provider, refresh_token, due_at });
        Ok(login)
    }

    pub fn authentication(&self) -> Authentication {
        self.authentication.lock().clone()
    }

    /// Starts a renewal if one is due. Waits for it only if the token is about to expire.
    pub async fn renew_if_due(self: &Arc<Self>, gateway: &Gateway) {
        let is_expiring = || {
            self.authentication().token().is_some_and(|token| {
                token.time_left(gateway.clock().now()).unwrap_or_default() < RENEWAL_RETRY_DELAY
            })
        };
        if let Ok(mut guard) = self.renewal.clone().try_lock_owned()
            && guard.as_ref().is_some_and(|renewal| renewal.due_at <= Instant::now())
        {
            let (login, gateway) = (self.clone(), gateway.clone());
            // The task finishes even if the browser cancels its request, so that the new refresh token is not lost.
            tokio::spawn(async move {
                let Some(renewal) = guard.as_mut() else { return };
                if let Err(error) = Box::pin(login.renew(&gateway, renewal)).await {
                    tracing::debug!(%error, "failed to renew a console session");
                    renewal.due_at = Instant::now() + RENEWAL_RETRY_DELAY;
                    guard.take_if(|_| error.reason == Reason::Unauthenticated);
                }
            });
        }
        if is_expiring() {
            drop(self.renewal.lock().await);
        }
    }

    async fn renew(&self, gateway: &Gateway, renewal: &mut TokenRenewal) -> Result<(), ApiError> {
        let client = renewal.provider.discover_client().await.map_err(provider_to_api_error)?;
        let tokens = client.refresh(&renewal.refresh_token).await.map_err(provider_to_api_error)?;
        renewal.refresh_token = tokens.refresh_token.clone().unwrap_or_default();
        renewal.due_at = token_renewal_time(gateway, &tokens);
        let authentication = log_in_with_token(gateway, &tokens.bearer_token, self.remote_address).await?;
        *self.authentication.lock() = authentication;
        Ok(())
    }
}
