//! Consequences for tiered storage: a bucket that loses its keys, and a fill that gives up lost objects.

use meridian_wire::v1::consequence::Kind;

use super::change::Change;
use super::report::{Object, Report};

pub(super) fn compare(Change { before, after }: Change<'_>, report: &mut Report) {
    for region in after.regions() {
        let begins_removal =
            region.removal.is_some() && before.region(region.id).is_some_and(|old| old.removal.is_none());
        if begins_removal && before.tiers().in_region(region.id).next().is_some() {
            let effect = "lose the keys of its bucket, whose objects remain; afterwards, \
                          empty its prefix and destroy its master key, unless another region uses it";
            report.add(Kind::Irreversible, &Object::new("region", &region.name), effect);
        }
        for (id, fill) in after.tiers().pending_fills(region.id) {
            if fill.accept_loss
                && fill.id > before.revision()
                && let Some(stream) = after.stream(id)
            {
                let effect = format!(
                    "permanently lose the events of any lost or damaged objects in {} that have no other copy",
                    region.name
                );
                report.add(Kind::DataErased, &Object::stream(after, stream), effect);
            }
        }
    }
}
