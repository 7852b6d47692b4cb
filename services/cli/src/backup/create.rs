//! `meridian backup create`.

use std::collections::BTreeMap;

use meridian_backup::{Created, EventsOf, Place};
use meridian_terminal::exit::{Exit, Outcome};
use meridian_terminal::{human, output};
use serde_json::json;

use super::{Where, Whom, list, rows, say_lacking, telling, to_failure};

/// `backup create`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    to: Where,
    /// Create a full backup instead of an incremental one. A full backup does not depend on earlier backups, so `backup
    /// prune` can delete all of their data.
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    whom: Whom,
}

pub async fn run(args: Args) -> Outcome {
    let client = args.whom.client(args.to.backups.timeout)?;
    Place::make(&args.to.backups.place).map_err(to_failure)?;
    let place = args.to.backups.place()?;
    let made =
        meridian_backup::create(&place, &client, args.full, args.to.backups.timeout, &telling("copied"))
            .await
            .map_err(to_failure)?;
    let Created { number, cluster, streams, unseen, events, new_events, new_bytes, lacking, .. } = made;
    say_lacking(&lacking);
    say(&place, number, &made.deleted, &made.kept_elsewhere, &made.silent);
    if args.to.json {
        output::json(&json!({
            "backup": number, "cluster": cluster, "streams": streams, "groups": made.groups, "unseen": unseen, "events": events,
            "new_events": new_events, "new_bytes": new_bytes, "lacking": lacking, "incomplete": made.incomplete, "deleted": rows(&made.deleted),
            "kept_elsewhere": made.kept_elsewhere.iter().map(|(region, of)| (region, rows(of))).collect::<BTreeMap<_, _>>(),
        }))?;
    } else {
        output::line(format_args!(
            "backup {number} in {}: {}, {}; new: {} ({})",
            place.name(),
            human::counted(streams as u64, "stream"),
            human::events(events),
            human::events(new_events),
            human::bytes(new_bytes)
        ))?;
    }
    if unseen > 0 {
        eprintln!(
            "meridian: cannot back up {}: permission denied. For the next backup, use credentials that \
             can read all streams",
            human::counted(unseen as u64, "stream")
        );
    }
    if made.incomplete > 0 {
        let streams = human::counted(made.incomplete as u64, "stream");
        eprintln!(
            "meridian: backup {number} was created but is incomplete: events may be missing from {streams}"
        );
    }
    Ok(if unseen > 0 || made.incomplete > 0 { Exit::NotSo } else { Exit::Ok })
}

/// Warns about data that the user may expect in this backup but that it lacks.
fn say(
    place: &Place,
    number: u64,
    deleted: &[EventsOf],
    kept_elsewhere: &BTreeMap<String, Vec<EventsOf>>,
    silent: &[String],
) {
    if number == 1 {
        let name = place.name();
        eprintln!(
            "meridian: this is the first backup in {name}; if you expected earlier backups there, check \
             that the location is correct and mounted"
        );
    }
    if !deleted.is_empty() {
        let last = number - 1;
        eprintln!(
            "meridian: this backup omits streams that were deleted from the cluster: {}. Backup {last} \
             still contains those streams",
            list(deleted)
        );
    }
    for (region, more) in kept_elsewhere {
        eprintln!(
            "meridian: some events in region {region} are not in this backup: {}. To include them, \
             create a backup with `--full --region {region}`",
            list(more)
        );
    }
    for region in silent {
        eprintln!(
            "meridian: cannot check region {region} for events that are not in this backup: the region \
             did not respond"
        );
    }
}
