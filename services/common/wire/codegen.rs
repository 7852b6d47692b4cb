//! Generates code from the protobuf service methods and their options: the table of required permissions, the audit
//! functions, and the code that dispatches billing calls.
//!
//! The options are documented in `common.proto`.

use protox::prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, MethodDescriptor};

/// The value of a method option: an `AccessRule` or an `AuditRule`.
struct MethodRuleOption(DynamicMessage);

impl MethodRuleOption {
    fn from_method(method: &MethodDescriptor, option: &str) -> Option<Self> {
        let extension = method.parent_pool().get_extension_by_name(&format!("meridian.v1.{option}"))?;
        let options = method.options();
        let rule = options.get_extension(&extension).as_message().cloned()?;
        options.has_extension(&extension).then_some(Self(rule))
    }

    fn string_field(&self, field: &str) -> String {
        let value = self.0.get_field_by_name(field).expect("a field of the rule");
        value.as_str().expect("a string").to_owned()
    }

    fn string_list_field(&self, field: &str) -> Vec<String> {
        let value = self.0.get_field_by_name(field).expect("a field of the rule");
        let items = value.as_list().expect("a repeated field");
        items.iter().filter_map(|item| item.as_str()).map(str::to_owned).collect()
    }
}

pub fn http_path(method: &MethodDescriptor) -> String {
    format!("/{}/{}", method.parent_service().full_name(), method.name())
}

/// Converts `manage-streams` to `ManageStreams`.
fn camel_case(name: &str) -> String {
    name.split('-')
        .filter(|word| !word.is_empty())
        .map(|word| word[..1].to_uppercase() + &word[1..])
        .collect()
}

/// Converts `PutBudget` to `put_budget`.
fn to_snake_case(name: &str) -> String {
    let mut snake_case_name = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && !snake_case_name.is_empty() {
            snake_case_name.push('_');
        }
        snake_case_name.push(letter.to_ascii_lowercase());
    }
    snake_case_name
}

/// Generates macros that pass a table of RPC methods to another macro. A method without the `access` option is omitted
/// from the permissions table. Nodes then reject calls to that method, and a test in `meridian-access` fails.
pub fn generate_call_tables(methods: &[MethodDescriptor]) -> String {
    let (mut permission_rows, mut billing_rows) = (String::new(), String::new());
    for method in methods {
        if let Some(access) = MethodRuleOption::from_method(method, "access") {
            let permission_and_scope = if access.0.has_field_by_name("any_principal") {
                String::new()
            } else {
                // Require both a permission and a scope, because leaving them empty would allow every principal.
                let (permission, scope) = (access.string_field("permission"), access.string_field("scope"));
                assert!(
                    !permission.is_empty() && !scope.is_empty(),
                    "{}: option (access) needs `permission` and `scope`, or `any_principal`",
                    method.full_name()
                );
                format!("{} {}", camel_case(&permission), camel_case(&scope))
            };
            permission_rows += &format!(
                "{:?}, {}, [{permission_and_scope}];\n",
                http_path(method),
                MethodRuleOption::from_method(method, "audit").is_some()
            );
        }
        if method.parent_service().name() == "BillingService" {
            let (input, output) = (method.input(), method.output());
            billing_rows +=
                &format!("{}({}) -> {};\n", to_snake_case(method.name()), input.name(), output.name());
        }
    }
    let generate_table_macro = |name: &str, row: &str, rows: &str| {
        format!(
            "/// Invokes the given macro with one row for each method: `{row}`\n#[macro_export]\n\
             macro_rules! {name} {{ ($callback:ident) => {{ $callback! {{\n{rows}}} }}; }}\n"
        )
    };
    generate_table_macro("with_client_calls", "\"path\", is_audited, [Permission Scope];", &permission_rows)
        + &generate_table_macro("with_billing_methods", "method_name(Request) -> Response;", &billing_rows)
}

/// Generates `summarise_request` and `response_reports_noop` for `src/audit.rs`.
pub fn generate_audit_functions(methods: &[MethodDescriptor]) -> Result<String, String> {
    let (mut request_arms, mut response_arms) = (String::new(), String::new());
    for method in methods {
        let (Some(access), Some(audit)) =
            (MethodRuleOption::from_method(method, "access"), MethodRuleOption::from_method(method, "audit"))
        else {
            continue;
        };
        let path = http_path(method);
        let summary = generate_summary_code(&method.input(), &access, &audit);
        let summary =
            summary.map_err(|error| format!("invalid options of {}: {error}", method.full_name()))?;
        request_arms += &format!("{path:?} => {{\n{summary}}}\n");
        for (option, negation) in [("changed_if", "!"), ("unchanged_if", "")] {
            let (field, output) = (audit.string_field(option), method.output());
            if !field.is_empty() {
                let field_expression = format!("decode_message::<v1::{}>(message)?.r#{field}", output.name());
                response_arms += &format!("{path:?} => {negation}is_non_default(&{field_expression}),\n");
            }
        }
    }
    Ok(format!(
        "pub fn summarise_request(path: &str, message: Bytes) -> Result<Option<RequestSummary>, ApiError> {{\n\
         let mut details = Value::Null;\n\
         let (resource, target_description) = match path {{\n{request_arms}_ => return Ok(None),\n}};\n\
         Ok(Some(RequestSummary {{ resource, target_description, details }}))\n}}\n\
         pub fn is_unchanged(path: &str, message: Bytes) -> Result<bool, ApiError> {{\n\
         Ok(match path {{\n{response_arms}_ => false,\n}})\n}}\n"
    ))
}

/// Generates code that decodes a request, fills in the audit record's `details`, and evaluates to the request's
/// resource and target.
fn generate_summary_code(
    request: &MessageDescriptor,
    access_rule: &MethodRuleOption,
    audit_rule: &MethodRuleOption,
) -> Result<String, String> {
    let mut generated_code = format!("let request: v1::{} = decode_message(message)?;\n", request.name());
    for option in ["details", "details_if_set", "counts"] {
        for entry in audit_rule.string_list_field(option) {
            let (key, path) = match entry.split_once('=') {
                Some((key, path)) => (Some(key), path),
                None => (None, entry.as_str()),
            };
            for (expression, field) in resolve_path(request, path)? {
                let detail_expression = format!("details[{:?}]", key.unwrap_or(field.name()));
                generated_code += &match option {
                    "details" => {
                        format!("{detail_expression} = {};\n", generate_json_conversion(&expression, &field))
                    }
                    "counts" => format!("{detail_expression} = json!({expression}.len());\n"),
                    _ => format!(
                        "if is_non_default(&{expression}) {{ {detail_expression} = {}; }}\n",
                        generate_json_conversion(&expression, &field)
                    ),
                };
            }
        }
    }

    let resolve_field_expression =
        |path: &str| resolve_path(request, path).map(|mut fields| fields.remove(0).0);
    let resource_variant_code = match access_rule.string_field("scope").as_str() {
        "cluster" => "Cluster".to_owned(),
        scope @ ("tenant" | "subject") if !audit_rule.string_field("target").starts_with("{tenant}") => {
            return Err(format!("with the scope {scope:?}, the target must start with {{tenant}}"));
        }
        "tenant" => format!("Tenant({}.clone())", resolve_field_expression("tenant")?),
        "stream" => format!("Stream({}.clone())", resolve_field_expression("stream")?),
        "group" => {
            format!(
                "Group({}.clone(), {}.clone())",
                resolve_field_expression("stream")?,
                resolve_field_expression("group")?
            )
        }
        "subject" => {
            format!(
                "Subject({}.clone(), {}.clone())",
                resolve_field_expression("tenant")?,
                resolve_field_expression("subject")?
            )
        }
        "grant" => format!("Grant({}.clone())", resolve_field_expression("grant.resource")?),
        "owned" => {
            format!(
                "Organisation({}.clone())",
                resolve_field_expression(&access_rule.string_field("organisation"))?
            )
        }
        scope => return Err(format!("an audited method cannot have the scope {scope:?}")),
    };

    // When the audit target template is split at braces, the parts alternate between literal text and field paths.
    let (mut template, mut arguments) = (String::new(), String::new());
    for (index, part) in audit_rule.string_field("target").split(['{', '}']).enumerate() {
        if index % 2 == 0 {
            template += part;
        } else {
            template += "{}";
            arguments += &format!(", {}", resolve_field_expression(part)?);
        }
    }
    generated_code +=
        &format!("(RequestResource::{resource_variant_code}, format!({template:?}{arguments}))\n");
    Ok(generated_code)
}

/// Resolves a dotted field `path` to its fields, each paired with Rust code that reads it from `request`. That code
/// treats an absent nested message as its default.
fn resolve_path(request: &MessageDescriptor, path: &str) -> Result<Vec<(String, FieldDescriptor)>, String> {
    let (mut message, mut expression, mut name) = (request.clone(), "request".to_owned(), path);
    while let Some((parent, rest)) = name.split_once('.') {
        let Some(Kind::Message(nested)) = message.get_field_by_name(parent).map(|field| field.kind()) else {
            return Err(format!("{} has no message field {parent:?}", message.name()));
        };
        expression += &format!(".r#{parent}.clone().unwrap_or_default()");
        (message, name) = (nested, rest);
    }
    let fields = message.fields().filter(|field| name == "*" || field.name() == name);
    let fields: Vec<_> = fields.map(|field| (format!("{expression}.r#{}", field.name()), field)).collect();
    if fields.is_empty() { Err(format!("{} has no field {name:?}", message.name())) } else { Ok(fields) }
}

/// Generates an expression that converts a field to JSON. A message becomes an object with all of its fields. An enum becomes the
/// lower-case name of its value, or null if it is unspecified or unknown.
fn generate_json_conversion(expression: &str, field: &FieldDescriptor) -> String {
    match field.kind() {
        Kind::Message(entry) if field.is_map() => {
            let value = match entry.map_entry_value_field().kind() {
                Kind::Message(message) => generate_json_object_code("item", &message),
                _ => "json!(item)".to_owned(),
            };
            format!(
                "Value::Object({expression}.iter().map(|(key, item)| (key.to_string(), {value})).collect())"
            )
        }
        Kind::Message(message) => {
            generate_json_object_code(&format!("{expression}.clone().unwrap_or_default()"), &message)
        }
        Kind::Enum(values) => {
            let enum_value_prefix = to_snake_case(values.name()) + "_";
            let mut match_arms = String::new();
            for value in values.values().filter(|value| value.number() != 0) {
                let name = value.name().to_lowercase();
                match_arms += &format!(
                    "Some({}) => json!({:?}), ",
                    value.number(),
                    name.trim_start_matches(&enum_value_prefix)
                );
            }
            format!("match Option::<i32>::from({expression}) {{ {match_arms}_ => Value::Null }}")
        }
        _ => format!("json!({expression})"),
    }
}

fn generate_json_object_code(expression: &str, message: &MessageDescriptor) -> String {
    let member = |field: FieldDescriptor| {
        format!(
            "{:?}: ({}), ",
            field.name(),
            generate_json_conversion(&format!("{expression}.r#{}", field.name()), &field)
        )
    };
    format!("json!({{ {} }})", message.fields().map(member).collect::<String>())
}
