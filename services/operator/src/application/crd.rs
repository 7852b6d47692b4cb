//! The custom resource definitions of the application resources, with their CEL rules and printer columns.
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

use super::item::{Status, api_resource};

/// Limits the strings that rules compare. The API server rejects a rule whose worst case is too expensive.
const MAX_NAME_LENGTH: u32 = 512;

/// The parts in which the definitions differ.
struct Details {
    description: &'static str,
    short_name: &'static str,
    spec: Value,
    /// Fields of the spec that identify the object or its Secret.
    immutable: &'static [&'static str],
    /// The name, type and JSON path of the kind's own printer columns.
    columns: &'static [(&'static str, &'static str, &'static str)],
}

pub fn definitions() -> Vec<CustomResourceDefinition> {
    Kind::ALL.into_iter().map(definition).collect()
}

fn details(kind: Kind) -> Details {
    match kind {
        Kind::Tenant => Details {
            description: "A Meridian tenant, its quotas, and the namespaces whose resources belong to it.",
            short_name: "mtenant",
            spec: schema::<TenantSpec>(),
            immutable: &["name"],
            columns: &[
                ("Region", "string", ".spec.regionRef.name"),
                ("Namespaces", "string", ".spec.namespaces"),
            ],
        },
        Kind::Schema => Details {
            description: "The latest version of a subject in the schema registry.",
            short_name: "mschema",
            spec: schema::<SchemaSpec>(),
            immutable: &["subject"],
            columns: &[("Format", "string", ".spec.format")],
        },
        Kind::Stream => Details {
            description: "A Meridian stream.",
            short_name: "mstream",
            spec: schema::<StreamSpec>(),
            immutable: &["name"],
            columns: &[
                ("Partitions", "integer", ".spec.partitions"),
                ("Retention", "string", ".spec.retention"),
            ],
        },
        Kind::Group => Details {
            description: "A consumer group or work queue of a Meridian stream.",
            short_name: "mgroup",
            spec: schema::<GroupSpec>(),
            immutable: &["name", "stream"],
            columns: &[("Stream", "string", ".spec.stream")],
        },
        Kind::ServiceAccount => Details {
            description: "A Meridian service account, and a Secret with its API key.",
            short_name: "msa",
            spec: schema::<ServiceAccountSpec>(),
            immutable: &["name", "secretName"],
            columns: &[("Key", "string", ".status.keyId"), ("Rotation", "string", ".spec.rotationPeriod")],
        },
        Kind::Grant => Details {
            description: "A role of a principal on streams of the namespace's tenant.",
            short_name: "mgrant",
            spec: schema::<GrantSpec>(),
            immutable: &["serviceAccount", "principal", "role", "stream", "group"],
            columns: &[
                ("Account", "string", ".spec.serviceAccount"),
                ("Role", "string", ".spec.role"),
                ("Stream", "string", ".spec.stream"),
            ],
        },
    }
}

fn definition(kind: Kind) -> CustomResourceDefinition {
    let Details { description, short_name, mut spec, immutable, columns } = details(kind);
    let is_tenant = kind == Kind::Tenant;
    let mut rules = spec_rules(kind);
    for field in immutable {
        limit_length(&mut spec, field);
        let expression = format!(
            "has(self.{field}) == has(oldSelf.{field}) && (!has(self.{field}) || self.{field} == oldSelf.{field})"
        );
        rules.push(rule(
            &expression,
            &format!("{field} cannot be changed: create another {} instead", kind.as_str()),
        ));
    }
    if is_tenant {
        // `meridian apply` needs no region, so the spec's type leaves it optional.
        spec["required"] = json!(["regionRef"]);
    } else {
        limit_length(&mut spec, "tenant");
        // Setting it later must be possible, for a namespace that is given a second tenant.
        rules.push(rule(
            "!has(oldSelf.tenant) || (has(self.tenant) && self.tenant == oldSelf.tenant)",
            &format!("tenant cannot be changed: create another {} instead", kind.as_str()),
        ));
    }
    spec["x-kubernetes-validations"] = rules.into();

    let mut root = json!({
        "type": "object",
        "description": description,
        "properties": {"spec": spec, "status": schema::<Status>()},
    });
    if root["properties"]["spec"].get("required").is_some() {
        root["required"] = json!(["spec"]);
    } else {
        // Without a spec, the rules on changes would not be evaluated.
        root["properties"]["spec"]["default"] = json!({});
    }
    if kind == Kind::Stream {
        root["x-kubernetes-validations"] = json!([partitions_rule()]);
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
                // `kubectl get meridian` fails if the user may not list one of the category's kinds.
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

fn spec_rules(kind: Kind) -> Vec<Value> {
    match kind {
        Kind::Group => vec![
            rule(
                "has(self.queue) == has(oldSelf.queue)",
                "queue cannot be added or removed: create another MeridianGroup instead",
            ),
            rule(
                "!has(oldSelf.scope) || oldSelf.scope != 'global' || (has(self.scope) && self.scope == 'global')",
                "scope cannot be changed from global: create another MeridianGroup instead",
            ),
        ],
        Kind::Grant => {
            vec![rule(
                "has(self.serviceAccount) != has(self.principal)",
                "set either serviceAccount or principal",
            )]
        }
        _ => Vec::new(),
    }
}

/// A resource that is not ready may shrink, so that a count that the cluster has rejected can be corrected.
fn partitions_rule() -> Value {
    let expression = "(has(self.spec.partitions) ? self.spec.partitions : 4) >= \
        (has(oldSelf.spec.partitions) ? oldSelf.spec.partitions : 4) || \
        (has(oldSelf.status) && has(oldSelf.status.conditions) && \
        oldSelf.status.conditions.exists(c, c.status == 'False'))";
    let mut rule = rule(expression, "partitions cannot be reduced: create another stream instead");
    rule["fieldPath"] = json!(".spec.partitions");
    rule
}

fn rule(expression: &str, message: &str) -> Value {
    json!({"rule": expression, "message": message})
}

fn limit_length(spec: &mut Value, field: &str) {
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
fn schema<T: JsonSchema>() -> Value {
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
