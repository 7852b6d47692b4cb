//! Collects consequences, and summarises an effect that many objects share.

use std::collections::BTreeMap;
use std::fmt::Display;

use meridian_metadata::catalog::{Catalog, StreamRow};
use meridian_types::{RegionId, counted, listed};
use meridian_wire::v1::{self, consequence::Kind};

/// If more objects than this share an effect, they share one consequence, which names only this many.
const MAX_NAMED_OBJECTS: usize = 10;

/// The subject of a consequence, such as `stream shop/orders`.
pub(super) struct Object {
    noun: &'static str,
    name: String,
}

impl Object {
    pub fn new(noun: &'static str, name: &dyn Display) -> Self {
        Self { noun, name: name.to_string() }
    }

    pub fn stream(catalog: &Catalog, stream: &StreamRow) -> Self {
        let tenant = catalog.tenant(stream.tenant).map_or("", |row| row.name.as_str());
        Self { noun: "stream", name: format!("{tenant}/{}", stream.name) }
    }
}

#[derive(Default)]
pub(super) struct Report {
    unsummarised: Vec<v1::Consequence>,
    /// The names of the affected objects, by kind, noun and effect.
    names: BTreeMap<(Kind, &'static str, String), Vec<String>>,
}

impl Report {
    /// `effect` completes "OBJECT will …", and must also suit several objects.
    pub fn add(&mut self, kind: Kind, object: &Object, effect: impl Into<String>) {
        self.names.entry((kind, object.noun, effect.into())).or_default().push(object.name.clone());
    }

    /// Adds a consequence that is never summarised.
    pub fn push(&mut self, consequence: v1::Consequence) {
        self.unsummarised.push(consequence);
    }

    pub fn add_for_cluster(&mut self, kind: Kind, effect: &str) {
        let message = format!("the cluster will {effect}");
        self.push(v1::Consequence { kind: kind.into(), object: "cluster".to_owned(), message });
    }

    pub fn into_consequences(self) -> Vec<v1::Consequence> {
        let mut consequences = self.unsummarised;
        for ((kind, noun, effect), names) in self.names {
            let consequence = |object: String, examples: &str| {
                let message = format!("{object}{examples} will {effect}");
                v1::Consequence { kind: kind.into(), object, message }
            };
            if names.len() > MAX_NAMED_OBJECTS {
                let (named, others) = names.split_at(MAX_NAMED_OBJECTS);
                let examples = format!(" ({} and {} more)", listed(named), others.len());
                consequences.push(consequence(counted(names.len(), noun), &examples));
            } else {
                consequences.extend(names.iter().map(|name| consequence(format!("{noun} {name}"), "")));
            }
        }
        consequences.sort_by_key(|consequence| consequence.kind);
        consequences
    }
}

pub(super) fn region_names(catalog: &Catalog, regions: impl IntoIterator<Item = RegionId>) -> String {
    listed(regions.into_iter().filter_map(|id| catalog.region(id)).map(|row| &row.name))
}
