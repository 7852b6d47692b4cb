//! Implements `meridian export`, and writes its YAML.

use std::collections::HashSet;
use std::time::Duration;

use meridian_connect::target::ClusterConnectionFlags;
use meridian_resources::{API_VERSION, ClusterReconciler, Export, ExportFormat, ObjectId, Resource, Spec};
use meridian_sdk::ClientOptions;
use meridian_terminal::exit::{CommandExitCode, CommandFailure, CommandOutcome};
use meridian_terminal::{human, output, suggest};
use meridian_types::{TenantName, listed};
use serde::Serialize;

use crate::failure::to_failure;
use crate::{hcl, json_layout};

/// Leaves room for a numeric suffix within Kubernetes' limit of 253 characters.
const MAX_KUBERNETES_NAME_LENGTH: usize = 240;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ExportedDocument {
    api_version: &'static str,
    kind: &'static str,
    metadata: ExportedMetadata,
    spec: Spec,
}

#[derive(Serialize)]
struct ExportedMetadata {
    name: String,
}

/// Prints the objects of one tenant, or of all tenants, with the regional groups of `region`. Names what it leaves out
/// on standard error.
///
/// # Errors
/// The tenant does not exist, or a call fails.
pub async fn export(
    target: &ClusterConnectionFlags,
    format: ExportFormat,
    tenant: Option<TenantName>,
    region: Option<String>,
    timeout: Duration,
) -> CommandOutcome {
    let regional_client = target.region_client(region.clone(), timeout);
    let client = match &regional_client {
        Ok(client) => client.clone(),
        Err(_) => target.tenant_client(TenantName::default(), timeout)?,
    };
    let topology = client.admin().topology().await?;
    let has_region = match (&region, regional_client) {
        // An endpoint serves only the groups of its own region.
        (Some(region), Err(failure)) if *region != topology.region => {
            let names: Vec<&str> = topology.regions.iter().map(|row| row.name.as_str()).collect();
            if !names.contains(&region.as_str()) {
                return Err(suggest::unknown_region_error(region, &names));
            } else if format == ExportFormat::Yaml {
                return Err(failure);
            }
            false
        }
        (Some(_), _) => true,
        (None, client) => topology.regions.len() == 1 || (format == ExportFormat::Yaml && client.is_ok()),
    };
    let cluster =
        ClusterReconciler::new(client, ClientOptions { retry_for: timeout, ..ClientOptions::default() });
    let export =
        Box::pin(Export::read(&cluster, format, tenant.as_ref(), has_region)).await.map_err(to_failure)?;
    for (what, objects) in &export.omissions {
        eprintln!("meridian: skipped {what}: {}", human::escape_control_chars(&listed(objects)));
    }
    if !has_region {
        let remedy = if region.is_some() { "use an endpoint of their region" } else { "set --region" };
        eprintln!("meridian: skipped regional consumer groups and work queues; to export them, {remedy}");
    } else if topology.regions.len() > 1 {
        eprintln!(
            "meridian: skipped any consumer groups and work queues that region {} does not have",
            topology.region
        );
    }
    if tenant.is_none() {
        eprintln!("meridian: regions, nodes, shard counts and API keys are never exported");
    }
    let text = match format {
        ExportFormat::Yaml => to_yaml(&export.yaml)?,
        ExportFormat::Terraform => hcl::to_hcl(&export.terraform),
    };
    output::write_bytes_to_stdout(text.as_bytes())?;
    Ok(CommandExitCode::Ok)
}

/// Returns a valid Kubernetes name that resembles the object's name.
fn kubernetes_name(id: &ObjectId) -> String {
    let name = id.name.trim_start_matches("service:").to_ascii_lowercase();
    let name: String = name.chars().take(MAX_KUBERNETES_NAME_LENGTH).collect();
    let label = |label: &str| {
        let words = label.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        words.collect::<Vec<_>>().join("-")
    };
    let labels: Vec<String> = name.split('.').map(label).filter(|label| !label.is_empty()).collect();
    if labels.is_empty() { "unnamed".to_owned() } else { labels.join(".") }
}

fn to_yaml(resources: &[Resource]) -> Result<String, CommandFailure> {
    let (mut documents, mut names) = (Vec::new(), HashSet::new());
    for resource in resources {
        let (id, mut spec) = (resource.id(), resource.spec().clone());
        if let Spec::Schema(schema) = &mut spec
            && let Some(text) = json_layout::indent_json(&schema.text)
        {
            schema.text = text;
        }
        let base = kubernetes_name(id);
        let (mut name, mut number) = (base.clone(), 1);
        while !names.insert((id.kind, name.clone())) {
            number += 1;
            name = format!("{base}-{number}");
        }
        let (own_name, tenant) = match &mut spec {
            Spec::Tenant(spec) => (Some(&mut spec.name), None),
            Spec::Schema(spec) => (Some(&mut spec.subject), Some(&mut spec.tenant)),
            Spec::Stream(spec) => (Some(&mut spec.name), Some(&mut spec.tenant)),
            Spec::Group(spec) => (Some(&mut spec.name), Some(&mut spec.tenant)),
            Spec::ServiceAccount(spec) => (Some(&mut spec.name), Some(&mut spec.tenant)),
            Spec::Grant(spec) => (None, Some(&mut spec.tenant)),
        };
        if let Some(own_name) = own_name {
            own_name.take_if(|own_name| *own_name == name);
        }
        if let Some(tenant) = tenant {
            *tenant = Some(id.tenant.to_string());
        }
        let document = ExportedDocument {
            api_version: API_VERSION,
            kind: id.kind.as_str(),
            metadata: ExportedMetadata { name },
            spec,
        };
        let text = serde_saphyr::to_string(&document);
        documents.push(
            text.map_err(|error| CommandFailure::bad_input(format!("cannot write {id} as YAML: {error}")))?,
        );
    }
    Ok(documents.join("---\n"))
}

#[cfg(test)]
mod tests {
    use meridian_resources::{Contract, StreamSpec};

    use super::*;
    use crate::files::SourceFile;
    use crate::manifest::ParsedDocuments;

    #[test]
    fn any_text_and_name_survives_export_and_parsing() {
        let long = "word  ".repeat(60);
        let texts = [
            "no",
            "1.10",
            "0x1f",
            "~",
            "",
            " a",
            "a: b # c",
            "a\r\nb",
            "\n\n x \n\n",
            "---\n",
            "\u{1b}é\t",
            &long,
        ];
        let names = ["Orders_EU", "orders-eu", "123", "null", "no", "_"];
        let stream = |name: &str, text: &str| {
            let spec = StreamSpec {
                labels: [(format!("k{text}"), text.to_owned()), (text.to_owned(), "v".to_owned())].into(),
                contract: Some(Contract { description: text.to_owned(), ..Contract::default() }),
                ..StreamSpec::default()
            };
            Resource::new(name, &TenantName::default(), spec).unwrap()
        };
        for text in texts {
            let resources = names.map(|name| stream(name, text));
            let yaml = to_yaml(&resources).unwrap();
            assert!(yaml.contains("name: orders-eu-2\n"), "{yaml}");
            let manifest =
                ParsedDocuments::parse(&[SourceFile { name: yaml.clone(), text: yaml }]).resolve(None);
            assert_eq!(manifest.unwrap().resources, resources);
        }
    }
}
