//! `meridian backup audit`: shows the audit log in a backup, without a cluster.

use meridian_security_cli::audit::{SavedAuditLog, SavedAuditQuery};
use meridian_terminal::exit::{CommandExitCode, CommandOutcome};
use meridian_terminal::human;

use super::{BackupLocationArgs, backup_error_to_failure, print_backup_omissions};

/// `backup audit`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    source: BackupLocationArgs,
    /// Backup number to read. Default: the latest backup.
    #[arg(long, value_name = "NUMBER")]
    backup: Option<u64>,
    #[command(flatten)]
    query: SavedAuditQuery,
}

pub async fn run(args: Args) -> CommandOutcome {
    let (location, mut log) = (args.source.location()?, SavedAuditLog::new(args.query));
    let source =
        meridian_backup::read_audit_log_from_backup(&location, args.backup, &mut |json| log.add_event(json))
            .await
            .map_err(backup_error_to_failure)?;
    eprintln!(
        "audit log of cluster {}, from backup {}",
        human::escape_control_chars(&source.cluster_uuid),
        source.backup_number
    );
    print_backup_omissions(&source.omissions);
    log.print()?;
    Ok(CommandExitCode::Ok)
}
