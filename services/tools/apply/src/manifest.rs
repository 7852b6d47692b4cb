//! Converts the YAML files of `meridian apply` into validated resources, one for each cluster object. Performs no I/O.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use meridian_resources::{Error, Kind, Resource, Spec};
use meridian_terminal::exit::CommandFailure;
use meridian_types::{TenantName, counted, listed};

use crate::document::{self, ResourceDocument};
use crate::failure::FailureList;
use crate::files::SourceFile;

pub(crate) const NOTHING_CHANGED_MESSAGE: &str = "nothing was changed";

/// The documents of all files.
pub(crate) struct ParsedDocuments {
    /// Each document, with its position as `FILE:LINE`.
    documents: Vec<(String, ResourceDocument)>,
    /// For each Kubernetes namespace, the tenants whose `MeridianTenant` documents list it.
    tenants_by_namespace: HashMap<String, Vec<TenantName>>,
    ignored_kinds: Vec<String>,
    /// The position and description of each syntax error.
    syntax_errors: Vec<(String, String)>,
    warnings: Vec<String>,
}

/// The validated resources of all files.
#[derive(Debug, Default)]
pub(crate) struct Manifest {
    pub resources: Vec<Resource>,
    /// The position of each resource as `FILE:LINE`, keyed by its `ObjectId` as a string.
    pub source_locations: HashMap<String, String>,
    pub warnings: Vec<String>,
}

impl ParsedDocuments {
    pub(crate) fn parse(files: &[SourceFile]) -> Self {
        let (mut documents, mut ignored_kinds, mut syntax_errors) = (Vec::new(), Vec::new(), Vec::new());
        let mut warnings = Vec::new();
        for SourceFile { name, text } in files {
            let contents = document::parse_yaml_file(text);
            syntax_errors
                .extend(contents.errors.into_iter().map(|(line, fault)| (format!("{name}:{line}"), fault)));
            documents.extend(contents.documents.into_iter().map(|row| (format!("{name}:{}", row.line), row)));
            ignored_kinds.extend(contents.ignored_kinds);
            warnings.extend(contents.warnings.iter().map(|warning| format!("{name}: {warning}")));
        }
        let mut tenants_by_namespace: HashMap<String, Vec<TenantName>> = HashMap::new();
        for (_, document) in &documents {
            if let Spec::Tenant(spec) = &document.spec
                && let Ok(tenant) = TenantName::new(spec.name.as_deref().unwrap_or(document.name.as_str()))
            {
                for namespace in BTreeSet::from_iter(&spec.namespaces) {
                    tenants_by_namespace.entry(namespace.clone()).or_default().push(tenant.clone());
                }
            }
        }
        Self { documents, tenants_by_namespace, ignored_kinds, syntax_errors, warnings }
    }

    pub(crate) fn ignored_documents_notice(&self) -> Option<String> {
        let kinds = BTreeSet::from_iter(&self.ignored_kinds);
        let documents = counted(self.ignored_kinds.len(), "document");
        (!kinds.is_empty()).then(|| format!("ignored {documents} of other kinds: {}", listed(kinds)))
    }

    /// Returns the tenant that a document names or that its namespace maps to, if any.
    fn tenant_of(&self, document: &ResourceDocument) -> Result<Option<TenantName>, Error> {
        if let Some(namespace) = &document.namespace
            && document.spec.kind() != Kind::Tenant
        {
            if let Some(tenants) = self.tenants_by_namespace.get(namespace) {
                return document.spec.select_tenant(namespace, tenants).map(Some);
            }
            // A misspelled namespace must not select the default tenant, which `--prune` would then empty.
            if !self.tenants_by_namespace.is_empty() && document.spec.tenant().is_none() {
                return Err(Error::InvalidSpec(format!(
                    "no MeridianTenant in the files lists namespace {namespace}; correct it, or set spec.tenant"
                )));
            }
        }
        let tenant = document.spec.tenant().map(TenantName::new).transpose();
        tenant.map_err(|error| Error::InvalidSpec(format!("spec.tenant: {error}")))
    }

    pub(crate) fn needs_default_tenant(&self) -> bool {
        let is_needed = |document: &ResourceDocument| {
            document.spec.kind() != Kind::Tenant && self.tenant_of(document) == Ok(None)
        };
        self.documents.iter().any(|(_, document)| is_needed(document))
    }

    /// Validates all documents. A document for which the files specify no tenant gets `default_tenant`. If that is
    /// `None`, the placeholder `TENANT` is used, and the result is only good for validation.
    pub(crate) fn resolve(&self, default_tenant: Option<&TenantName>) -> Result<Manifest, CommandFailure> {
        let default_tenant =
            default_tenant.cloned().unwrap_or_else(|| TenantName::new("TENANT").unwrap_or_default());
        let (mut manifest, mut problems) = (Manifest::default(), FailureList::default());
        for (position, fault) in &self.syntax_errors {
            problems.add_invalid(position, fault);
        }
        for (position, document) in &self.documents {
            let ResourceDocument { name, spec, .. } = document;
            let tenant =
                self.tenant_of(document).map(|tenant| tenant.unwrap_or_else(|| default_tenant.clone()));
            match tenant.and_then(|tenant| Resource::new(name, &tenant, spec.clone())) {
                Ok(resource) => match manifest.source_locations.entry(resource.id().to_string()) {
                    Entry::Occupied(first) => {
                        let fault = format!(
                            "{} is already declared at {}; remove one of them",
                            first.key(),
                            first.get()
                        );
                        problems.add_invalid(position, fault);
                    }
                    Entry::Vacant(entry) => {
                        entry.insert(position.clone());
                        manifest.resources.push(resource);
                    }
                },
                Err(error) => problems.add(format!("{position}: {} {name}", spec.kind().as_str()), error),
            }
        }
        problems.fail_if_any(NOTHING_CHANGED_MESSAGE)?;
        if manifest.resources.is_empty() {
            return Err(CommandFailure::bad_input(format!(
                "the files contain no Meridian resources; check the path. In a directory, only .yaml and .yml files \
                 are read\n{NOTHING_CHANGED_MESSAGE}"
            )));
        }
        Ok(Manifest { warnings: self.warnings.clone(), ..manifest })
    }
}

/// Builds a manifest from lines of the form `KIND METADATA; SPEC`, such as `Stream {name: a}; {partitions: 1}`.
#[cfg(test)]
pub(crate) fn test_manifest(lines: &[&str]) -> Result<Manifest, CommandFailure> {
    let document = |line: &&str| {
        let (kind, rest) = line.split_once(' ').unwrap();
        let (metadata, spec) = rest.split_once("; ").unwrap_or((rest, "{}"));
        format!(
            "apiVersion: meridian.dev/v1alpha1\nkind: Meridian{kind}\nmetadata: {metadata}\nspec: {spec}\n---\n"
        )
    };
    let file = SourceFile { name: "a.yaml".to_owned(), text: lines.iter().map(document).collect() };
    ParsedDocuments::parse(&[file]).resolve(Some(&TenantName::default()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenant_comes_from_the_namespace_the_spec_or_the_default() {
        let manifest = test_manifest(&[
            "Stream {name: a, namespace: web}",
            "Stream {name: a, namespace: other}; {tenant: bank}",
            "Stream {name: a}",
            "Tenant {name: shop}; {namespaces: [web]}",
        ]);
        let ids: Vec<String> = manifest.unwrap().resources.iter().map(|row| row.id().to_string()).collect();
        assert_eq!(ids, ["stream shop/a", "stream bank/a", "stream default/a", "tenant shop"]);
    }

    #[test]
    fn empty_fields_count_as_omitted_with_a_warning() {
        for (template, field, effect) in [
            ("Stream {name: a}; \n  partitions: 1\n  FIELD", "home", "an ordinary stream"),
            ("Group {name: a}; \n  stream: s\n  FIELD", "queue", "a consumer group"),
            ("Tenant {name: a}; \n  regions: [eu]\n  FIELD", "kafkaDefaults", "keeps its Kafka defaults"),
        ] {
            let [omitted, empty, explicit] = [String::new(), format!("{field}:"), format!("{field}: {{}}")]
                .map(|text| test_manifest(&[template.replace("FIELD", &text).as_str()]).unwrap());
            assert_eq!(empty.resources[0].spec(), omitted.resources[0].spec());
            assert!(empty.warnings.concat().contains(effect), "{:?}", empty.warnings);
            assert!(omitted.warnings.is_empty() && explicit.warnings.is_empty());
        }
    }

    #[test]
    fn unlisted_namespace_is_rejected_if_tenants_list_namespaces() {
        let stream = "Stream {name: a, namespace: wbe}";
        assert!(test_manifest(&[stream]).is_ok());
        let message =
            test_manifest(&["Tenant {name: shop}; {namespaces: [web]}", stream]).unwrap_err().message;
        assert!(message.contains("lists namespace wbe"), "{message}");
    }

    #[test]
    fn reports_all_problems_with_their_positions() {
        let failure = test_manifest(&[
            "Tenant {name: shop}; {namespaces: [web]}",
            "Stream {name: a, namespace: web}; {tenant: bank}",
            "ServiceAccount {name: app}; {tenant: shop}",
            "ServiceAccount {name: other}; {name: app, tenant: bank}",
        ]);
        let message = failure.unwrap_err().message;
        assert!(
            message.starts_with("a.yaml:7: MeridianStream a: namespace web may not use tenant"),
            "{message}"
        );
        assert!(
            message.contains("a.yaml:17: service account app is already declared at a.yaml:12"),
            "{message}"
        );
        assert!(test_manifest(&[]).unwrap_err().message.contains("no Meridian resources"));
    }
}
