//! Implements `meridian api-key`, which creates, lists and revokes API keys.

use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::{Args, Subcommand};
use meridian_access::{ApiKey, KeyId};
use meridian_sdk::v1::Grant;
use meridian_terminal::change::{ChangeArgs, Confirm};
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, private_file, suggest, timestamp};

use super::{ConnectionArgs, DeleteArgs, ListArgs, report_deletion};

/// API key commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Create an API key. The secret is shown only once.
    Create(CreateApiKeyArgs),
    /// List all API keys, without their secrets.
    List(ListArgs),
    /// Revoke an API key. Open gRPC streams that use the key are closed within seconds.
    Revoke(DeleteArgs<RevokeApiKeyArgs>),
}

/// Arguments for `api-key create`.
#[derive(Debug, Args)]
pub struct CreateApiKeyArgs {
    /// Principal that the key authenticates: user:NAME@example.com, or service:NAME for an existing service account.
    principal: String,
    /// Lifetime of the key, such as 90d. By default the key never expires.
    #[arg(long, value_name = "TIME", value_parser = parse_lifetime)]
    expires_in: Option<Duration>,
    /// Write the key to a new file, readable only by you, instead of stdout.
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

/// Arguments for `api-key revoke`.
#[derive(Debug, Args)]
pub struct RevokeApiKeyArgs {
    /// Key ID from `api-key list`. The full key is also accepted, for example if it has leaked.
    id: String,
    #[command(flatten)]
    connection: ConnectionArgs,
    #[command(flatten)]
    change: ChangeArgs,
}

fn parse_lifetime(text: &str) -> Result<Duration, String> {
    match human::parse_duration(text)? {
        Duration::ZERO => Err("the lifetime must be greater than zero; use a duration such as 90d, or omit the flag for no expiry".to_owned()),
        lifetime => Ok(lifetime),
    }
}

/// Parses an API key ID, or extracts it from a full API key so that the secret is never sent.
fn parse_key_id(text: &str) -> Result<KeyId, CommandFailure> {
    let id = text.parse::<ApiKey>().map_or_else(|_| text.parse::<KeyId>(), |key| Ok(key.id()));
    id.map_err(|error| CommandFailure::bad_input(error.to_string()))
}

pub async fn run(command: Command) -> CommandOutcome {
    match command {
        Command::Create(args) => create_api_key(args).await,
        Command::List(args) => list_api_keys(args).await,
        Command::Revoke(DeleteArgs {
            command_args: RevokeApiKeyArgs { id, connection, change },
            ignore_not_found,
        }) => {
            let id = parse_key_id(&id)?;
            change
                .run(&connection.admin()?, Confirm::IfHarmful, async |admin| {
                    let was_revoked = admin.revoke_api_key(&id.to_string()).await?;
                    report_deletion(was_revoked, ignore_not_found, "revoked", format_args!("API key {id}"))
                })
                .await
        }
    }
}

async fn create_api_key(args: CreateApiKeyArgs) -> CommandOutcome {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let expires_at_ms =
        args.expires_in.map_or(0, |lifetime| u64::try_from((now + lifetime).as_millis()).unwrap_or(u64::MAX));
    let admin = args.connection.admin()?;
    if let Some(path) = args.file.as_ref().filter(|path| path.exists()) {
        return Err(CommandFailure::bad_input(format!(
            "cannot write the API key: {} already exists and may contain a key that is in use; choose \
             another file",
            path.display()
        )));
    }
    // Create the file before the API key, so that a key is never issued without a place to save it.
    let path = args.file.as_deref().filter(|_| !args.change.dry_run);
    let file = path.map(private_file::create_private_file).transpose()?;
    let grant = Grant { principal: args.principal.clone(), ..Grant::default() };
    let creation = args.change.run(&admin, Confirm::IfHarmful, async |admin| {
        let result = admin.create_api_key(&args.principal, expires_at_ms).await;
        suggest::with_grant_suggestions(admin, &grant, result).await
    });
    let created_key = creation.await.inspect_err(|_| {
        if let Some(path) = path {
            let _ = std::fs::remove_file(path);
        }
    })?;
    let id = created_key.key.map(|key| key.id).unwrap_or_default();
    match (file, &args.file) {
        (Some(mut file), Some(path)) => {
            let write_result = writeln!(file, "{}", created_key.secret).and_then(|()| file.sync_all());
            write_result.map_err(|error| {
                CommandFailure::bad_input(format!(
                    "cannot write {}: {error}; revoke API key {id} and try again",
                    path.display()
                ))
            })?;
            eprintln!("created API key {id} for {} and wrote it to {}", args.principal, path.display());
        }
        _ => {
            output::print_line(&created_key.secret)?;
            eprintln!(
                "created API key {id} for {}; store it now, because it cannot be shown again",
                args.principal
            );
        }
    }
    Ok(CommandExitCode::Ok)
}

async fn list_api_keys(args: ListArgs) -> CommandOutcome {
    let format_time = |ms: u64, label: &str, unset_text: &str| {
        if ms == 0 { unset_text.to_owned() } else { format!("{label} {}", timestamp::format_utc(ms)) }
    };
    for key in args.connection.admin()?.list_api_keys().await? {
        if args.json {
            output::print_json(&serde_json::json!({
                "id": key.id,
                "principal": key.principal,
                "created_at_ms": key.created_at_ms,
                "expires_at_ms": (key.expires_at_ms > 0).then_some(key.expires_at_ms),
                "last_used_ms": (key.last_used_ms > 0).then_some(key.last_used_ms),
            }))?;
            continue;
        }
        output::print_line(format_args!(
            "{}  {:<32} created {}, {}, {}",
            key.id,
            key.principal,
            timestamp::format_utc(key.created_at_ms),
            format_time(key.expires_at_ms, "expires", "does not expire"),
            format_time(key.last_used_ms, "last used", "never used"),
        ))?;
    }
    Ok(CommandExitCode::Ok)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_key_id_or_full_key() {
        let key = ApiKey::new(KeyId(7), [1; 32]);
        for text in [key.reveal(), key.id().to_string()] {
            assert_eq!(parse_key_id(&text).unwrap(), KeyId(7));
        }
        let message = parse_key_id(&key.reveal()[1..]).unwrap_err().message;
        assert!(message.contains("`meridian api-key list`") && !message.contains("0101"), "{message}");
    }

    #[test]
    fn lifetime_must_be_positive_with_unit() {
        assert_eq!(parse_lifetime("90d"), Ok(Duration::from_secs(90 * 86_400)));
        assert!(parse_lifetime("0s").unwrap_err().contains("omit the flag"));
        assert!(parse_lifetime("90").unwrap_err().contains("7d"));
    }
}
