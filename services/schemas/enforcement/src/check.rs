//! Checks the events of a batch against a stream's contract.

use std::collections::HashMap;
use std::sync::Arc;

use meridian_batch::Records;
use meridian_schema::framing::{Payload, SchemaId};
use meridian_schema::{Schema, SchemaError, Violation};
use meridian_schema_store::{Subject, TenantSchemas, Version};
use meridian_wire::v1::{self, SchemaEnforcement, SchemaFormat};

use crate::part::{Part, SCHEMA_ID_HEADERS};
use crate::schemas::{Schemas, describe_id};
use crate::violations::{Violations, excerpt};

/// Maximum number of schemas against which the keys or the values of one batch are validated. It bounds the time spent
/// compiling.
pub(crate) const MAX_SCHEMAS_PER_BATCH: usize = 256;

/// The outcome of [`check_batch`].
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    Valid,
    Violated(Box<Violations>),
    /// The check would block, and must be repeated on a thread where it may.
    WouldBlock,
}

/// Whether a contract requires any check.
pub fn is_enforced(contract: &v1::StreamContract) -> bool {
    Part::BOTH.iter().any(|part| part.enforcement(contract) != SchemaEnforcement::Unspecified)
}

/// Checks every event of a batch. Null keys and values are always valid. Without `may_block`, the check ends at the first
/// schema that is not compiled yet.
pub fn check_batch(
    schemas: Schemas<'_>,
    stream: &str,
    contract: &v1::StreamContract,
    records: &Records,
    may_block: bool,
) -> Verdict {
    let mut checks = Part::BOTH.map(|part| PartCheck::new(schemas, stream, contract, part, may_block));
    let mut violations: Option<Box<Violations>> = None;
    for (index, event) in (0..).zip(records.borrowed(SCHEMA_ID_HEADERS)) {
        for check in checks.iter_mut().flatten() {
            let result = match check.part.payload(&event) {
                None => continue,
                Some(Ok(payload)) => check.check(&payload),
                Some(Err(violation)) => Err(Fault::MalformedId(violation)),
            };
            match result {
                Ok(()) => continue,
                Err(Fault::NotCompiled) => return Verdict::WouldBlock,
                Err(fault) => {
                    violations.get_or_insert_with(|| check.describe(fault, contract)).add_event(index)
                }
            }
            break;
        }
    }
    violations.map_or(Verdict::Valid, Verdict::Violated)
}

/// Why a key or value did not pass.
enum Fault<'a> {
    MalformedId(Violation),
    MissingId,
    EmptySubject,
    UnknownId(SchemaId),
    OtherSubject(SchemaId),
    Deleted(&'a Version),
    Invalid(&'a Version, Violation),
    InvalidSchema(&'a Version, SchemaError),
    TooManySchemas,
    NotCompiled,
}

/// The check of a batch's keys or values.
struct PartCheck<'a> {
    schemas: Schemas<'a>,
    part: Part,
    /// `None` accepts every subject of the context.
    subject: Option<Subject>,
    context: &'a str,
    validates_payloads: bool,
    may_block: bool,
    /// The accepted ids of earlier events, where `None` is the latest version. The schema is compiled if payloads are
    /// validated.
    accepted: HashMap<Option<SchemaId>, (&'a Version, Option<Arc<Schema>>)>,
}

impl<'a> PartCheck<'a> {
    /// Returns `None` if the contract does not enforce this part.
    fn new(
        schemas: Schemas<'a>,
        stream: &str,
        contract: &'a v1::StreamContract,
        part: Part,
        may_block: bool,
    ) -> Option<Self> {
        let enforcement = part.enforcement(contract);
        (enforcement != SchemaEnforcement::Unspecified).then(|| Self {
            schemas,
            part,
            // The store accepts no invalid subject other than `*`.
            subject: Subject::parse(&part.subject(stream, contract)).ok(),
            context: part.context(contract),
            validates_payloads: enforcement == SchemaEnforcement::Payload,
            may_block,
            accepted: HashMap::new(),
        })
    }

    fn check(&mut self, payload: &Payload<'_>) -> Result<(), Fault<'a>> {
        let validate = |version: &'a Version, schema: Option<&Schema>| {
            schema
                .map_or(Ok(()), |schema| schema.validate(payload))
                .map_err(|violation| Fault::Invalid(version, violation))
        };
        if let Some((version, schema)) = self.accepted.get(&payload.id) {
            return validate(version, schema.as_deref());
        }
        let (store, version) = match payload.id {
            Some(id) => self.find_version(id)?,
            None => self.latest_json_version()?,
        };
        let schema = if self.validates_payloads { Some(self.compile(store, version)?) } else { None };
        let result = validate(version, schema.as_deref());
        self.accepted.insert(payload.id, (version, schema));
        result
    }

    /// Finds a version of the subject that has the schema `id` and is not deleted.
    fn find_version(&self, id: SchemaId) -> Result<(&'a TenantSchemas, &'a Version), Fault<'a>> {
        let mut fault = Fault::UnknownId(id);
        for (store, schema) in self.schemas.resolve(self.context, id) {
            let rank = |version: &&Arc<Version>| (!version.deleted, version.number);
            let version = match &self.subject {
                _ if *schema.context != *self.context => None,
                Some(subject) => store.subject_versions_with_id(subject, schema.id).max_by_key(rank),
                None => store.versions_with_schema(schema).max_by_key(rank),
            };
            match version {
                Some(version) if version.deleted => return Err(Fault::Deleted(version)),
                Some(version) => return Ok((store, &**version)),
                None => fault = Fault::OtherSubject(id),
            }
        }
        Err(fault)
    }

    /// Returns the version against which JSON without an id is validated, if such JSON is allowed.
    fn latest_json_version(&self) -> Result<(&'a TenantSchemas, &'a Version), Fault<'a>> {
        let subject = self.subject.as_ref().ok_or(Fault::MissingId)?;
        let latest = self.schemas.stores().find_map(|store| Some((store, &**store.latest(subject)?)));
        let (store, version) = latest.ok_or(Fault::EmptySubject)?;
        let is_allowed = self.validates_payloads && version.schema.format == SchemaFormat::Json;
        if is_allowed { Ok((store, version)) } else { Err(Fault::MissingId) }
    }

    fn compile(&self, store: &TenantSchemas, version: &'a Version) -> Result<Arc<Schema>, Fault<'a>> {
        if self.accepted.len() >= MAX_SCHEMAS_PER_BATCH {
            return Err(Fault::TooManySchemas);
        }
        let compiled = if self.may_block {
            self.schemas.cache.compile(store, &version.schema)
        } else {
            self.schemas.cache.get(&version.schema).ok_or(Fault::NotCompiled)?
        };
        compiled.map_err(|error| Fault::InvalidSchema(version, error))
    }

    /// Describes a batch's first violation.
    fn describe(&self, fault: Fault<'_>, contract: &v1::StreamContract) -> Box<Violations> {
        let name = |version: &Version| {
            format!(
                "schema {} ({} version {})",
                version.schema.id,
                excerpt(version.subject.as_str()),
                version.number
            )
        };
        let subject = match &self.subject {
            Some(subject) => format!("subject {}", excerpt(subject.as_str())),
            None => "any subject".to_owned(),
        };
        let may_be_outdated =
            matches!(fault, Fault::UnknownId(_) | Fault::OtherSubject(_) | Fault::Deleted(_));
        let mut path = "$".to_owned();
        let fault = match fault {
            Fault::MalformedId(violation) => format!("has a malformed schema id: {}", violation.reason),
            Fault::MissingId => format!(
                "has no schema id; expected the id of a version of {subject}, as a prefix or in a header. Use a \
                 schema registry serializer"
            ),
            Fault::EmptySubject => {
                format!("cannot be checked, because {subject} has no schema; register one")
            }
            Fault::UnknownId(id) => {
                format!("uses {}, which is not registered; expected a version of {subject}", describe_id(id))
            }
            Fault::OtherSubject(id) => {
                format!(
                    "uses {}, which is not a version of {subject}; register it there first",
                    describe_id(id)
                )
            }
            Fault::Deleted(version) => {
                format!("uses {}, which is deleted; use another version, or register it again", name(version))
            }
            Fault::Invalid(version, violation) => {
                path = excerpt(&violation.path);
                format!("does not match {} at {path}: {}", name(version), excerpt(&violation.reason))
            }
            Fault::InvalidSchema(version, error) => {
                format!("uses {}, which cannot be compiled: {}", name(version), excerpt(&error.0))
            }
            Fault::TooManySchemas | Fault::NotCompiled => {
                format!(
                    "exceeds the limit of {MAX_SCHEMAS_PER_BATCH} different schemas in a batch; send smaller batches"
                )
            }
        };
        Box::new(Violations {
            count: 0,
            is_rejected: !contract.report_only,
            may_be_outdated,
            description: format!("the {} {fault}", self.part),
            part: self.part,
            path,
            event_indexes: Vec::new(),
        })
    }
}
