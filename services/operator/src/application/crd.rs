//! Builds the custom resource definitions for streams, tenants and the other application resources, with their CEL
//! validation rules and printer columns.
//!
//! The specs come from a crate that does not know Kubernetes, so the rules are added to their generated schemas here.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use kube::core::schema::{OptionalEnum, OptionalIntOrString, StructuralSchemaRewriter};
use meridian_resources::{
    GrantSpec, GroupSpec, Kind, SchemaSpec, ServiceAccountSpec, StreamSpec, TenantSpec,
};
use schemars::JsonSchema;
use schemars::generate::SchemaSettings;
use schemars::transform::AddNullable;
use serde_json::{Value, json};

use super::item::{ResourceStatus, api_resource};

/// Maximum length of the strings that CEL rules compare. The API server rejects a rule whose worst case is too
/// expensive.
const MAX_NAME_LENGTH: u32 = 512;

/// The parts of a custom resource definition that differ between kinds.
struct CrdDetails {
    description: &'static str,
    short_name: &'static str,
    spec_schema: Value,
    /// Fields of the spec that identify the object or its Secret.
    immutable_fields: &'static [&'static str],
    /// The name, type and JSON path of the kind's own printer columns.
    printer_columns: &'static [(&'static str, &'static str, &'static str)],
}

pub fn application_crds() -> Vec<CustomResourceDefinition> {
    Kind::ALL.into_iter().map(crd_for_kind).collect()
}

fn crd_details(kind: Kind) -> CrdDetails {
    match kind {
        Kind::Tenant => CrdDetails {
            description: "A Meridian tenant, its quotas, and the namespaces whose resources belong to it.",
            short_name: "mtenant",
            spec_schema: structural_schema::<TenantSpec>(),
            immutable_fields: &["name"],
            printer_columns: &[
                ("Region", "string", ".spec.regionRef.name"),
                ("Namespaces", "string", ".spec.namespaces"),
            ],
        },
        Kind::Schema => CrdDetails {
            description: "The latest version of a subject in the schema registry.",
            short_name: "mschema",
            spec_schema: structural_schema::<SchemaSpec>(),
            immutable_fields: &["subject"],
            printer_columns: &[("Format", "string", ".spec.format")],
        },
        Kind::Stream => CrdDetails {
            description: "A Meridian stream.",
            short_name: "mstream",
            spec_schema: structural_schema::<StreamSpec>(),
            immutable_fields: &["name"],
            printer_columns: &[
                ("Partitions", "integer", ".spec.partitions"),
                ("Retention", "string", ".spec.retention"),
            ],
        },
        Kind::Group => CrdDetails {
            description: "A consumer group or work queue of a Meridian stream.",
            short_name: "mgroup",
            spec_schema: structural_schema::<GroupSpec>(),
            immutable_fields: &["name", "stream"],
            printer_columns: &[("Stream", "string", ".spec.stream")],
        },
        Kind::ServiceAccount => CrdDetails {
            description: "A Meridian service account, and a Secret with its API key.",
            short_name: "msa",
            spec_schema: structural_schema::<ServiceAccountSpec>(),
            immutable_fields: &["name", "secretName"],
            printer_columns: &[
                ("Key", "string", ".status.keyId"),
                ("Rotation", "string", ".spec.rotationPeriod"),
            ],
        },
        Kind::Grant => CrdDetails {
            description: "A role of a principal on streams of the namespace's tenant.",
            short_name: "mgrant",
            spec_schema: structural_schema::<GrantSpec>(),
            immutable_fields: &["serviceAccount", "principal", "role", "stream", "group"],
            printer_columns: &[
                ("Account", "string", ".spec.serviceAccount"),
                ("Role", "string", ".spec.role"),
                ("Stream", "string", ".spec.stream"),
            ],
        },
    }
}

fn crd_for_kind(kind: Kind) -> CustomResourceDefinition {
    let CrdDetails { description, short_name, mut spec_schema, immutable_fields, printer_columns: columns } =
        crd_details(kind);
    let is_tenant = kind == Kind::Tenant;
    let mut rules = spec_validation_rules(kind);
    for field in immutable_fields {
        set_max_length(&mut spec_schema, field);
        let expression = format!(
            "has(self.{field}) == has(oldSelf.{field}) && (!has(self.{field}) || self.{field} == oldSelf.{field})"
        );
        rules.push(cel_rule(
            &expression,
            &format!("{field} cannot be changed: create another {} instead", kind.as_str()),
        ));
    }
    if is_tenant {
        // Require `regionRef` here. It is optional in the spec's Rust type, because `meridian apply` needs no region.
        spec_schema["required"] = json!(["regionRef"]);
    } else {
        set_max_length(&mut spec_schema, "tenant");
        // `tenant` is immutable once set. It may be set after creation, because the namespace may later get a second
        // tenant.
        rules.push(cel_rule(
            "!has(oldSelf.tenant) || (has(self.tenant) && self.tenant == oldSelf.tenant)",
            &format!("tenant cannot be changed: create another {} instead", kind.as_str()),
        ));
    }
    spec_schema["x-kubernetes-validations"] = rules.into();

    let mut root = json!({
        "type": "object",
        "description": description,
        "properties": {"spec": spec_schema, "status": structural_schema::<ResourceStatus>()},
    });
    if root["properties"]["spec"].get("required").is_some() {
        root["required"] = json!(["spec"]);
    } else {
        // Default to an empty spec. Without a spec, the API server would skip the CEL rules that restrict changes.
        root["properties"]["spec"]["default"] = json!({});
    }
    if kind == Kind::Stream {
        root["x-kubernetes-validations"] = json!([no_partition_decrease_rule()]);
    }

    let resource = api_resource(kind);
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{}.{}", resource.plural, resource.group)},
        "spec": {
            "group": resource.group,
            "scope": if is_tenant { "Cluster" } else { "Namespaced" },
            "names": {
                "kind": resource.kind,
                "plural": resource.plural,
                "singular": resource.kind.to_ascii_lowercase(),
                "shortNames": [short_name],
                // Leave tenants, which are cluster-scoped, out of the category. `kubectl get meridian` fails if the
                // user may not list one of the category's kinds.
                "categories": (!is_tenant).then_some(["meridian"]),
            },
            "versions": [{
                "name": resource.version,
                "served": true,
                "storage": true,
                "subresources": {"status": {}},
                "additionalPrinterColumns": printer_columns(is_tenant, columns),
                "schema": {"openAPIV3Schema": root},
            }],
        },
    });
    serde_json::from_value(definition).expect("the definition is well-formed")
}

fn spec_validation_rules(kind: Kind) -> Vec<Value> {
    match kind {
        Kind::Group => vec![
            cel_rule(
                "has(self.queue) == has(oldSelf.queue)",
                "queue cannot be added or removed: create another MeridianGroup instead",
            ),
            cel_rule(
                "!has(oldSelf.scope) || oldSelf.scope != 'global' || (has(self.scope) && self.scope == 'global')",
                "scope cannot be changed from global: create another MeridianGroup instead",
            ),
        ],
        Kind::Grant => {
            vec![cel_rule(
                "has(self.serviceAccount) != has(self.principal)",
                "set either serviceAccount or principal",
            )]
        }
        _ => Vec::new(),
    }
}

/// Returns the CEL rule that forbids reducing a stream's partitions. A stream that is not ready is exempt, so that a
/// count that the cluster has rejected can be corrected.
fn no_partition_decrease_rule() -> Value {
    let expression = "(has(self.spec.partitions) ? self.spec.partitions : 4) >= \
        (has(oldSelf.spec.partitions) ? oldSelf.spec.partitions : 4) || \
        (has(oldSelf.status) && has(oldSelf.status.conditions) && \
        oldSelf.status.conditions.exists(c, c.status == 'False'))";
    let mut rule = cel_rule(expression, "partitions cannot be reduced: create another stream instead");
    rule["fieldPath"] = json!(".spec.partitions");
    rule
}

fn cel_rule(expression: &str, message: &str) -> Value {
    json!({"rule": expression, "message": message})
}

fn set_max_length(spec: &mut Value, field: &str) {
    let property =
        spec["properties"][field].as_object_mut().expect("the spec has the field that a rule names");
    property.entry("maxLength").or_insert(MAX_NAME_LENGTH.into());
}

fn printer_columns(is_tenant: bool, own: &[(&str, &str, &str)]) -> Vec<Value> {
    let column =
        |(name, type_, path): (&str, &str, &str)| json!({"name": name, "type": type_, "jsonPath": path});
    let ready = |field: &str| format!(".status.conditions[?(@.type==\"Ready\")].{field}");
    let mut columns = Vec::new();
    if !is_tenant {
        columns.push(column(("Tenant", "string", ".status.object.tenant")));
    }
    columns.extend(own.iter().copied().map(column));
    columns.push(column(("Ready", "string", ready("status").as_str())));
    columns.push(column(("Status", "string", ready("reason").as_str())));
    columns.push(column(("Age", "date", ".metadata.creationTimestamp")));
    // Shown by `kubectl get -o wide`.
    columns.push(json!({"name": "Message", "type": "string", "jsonPath": ready("message"), "priority": 1}));
    columns
}

/// Generates a structural schema, with the settings of kube's `CustomResource` macro.
fn structural_schema<T: JsonSchema>() -> Value {
    let generator = SchemaSettings::openapi3()
        .with(|settings| {
            settings.inline_subschemas = true;
            settings.meta_schema = None;
        })
        .with_transform(AddNullable::default())
        .with_transform(StructuralSchemaRewriter)
        .with_transform(OptionalEnum)
        .with_transform(OptionalIntOrString)
        .into_generator();
    let mut schema = generator.into_root_schema_for::<T>();
    schema.remove("title");
    schema.to_value()
}
