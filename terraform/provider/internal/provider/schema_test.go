package provider

import (
	"context"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/terraform"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func schemaSettingsFields(subject string) func(context.Context, *clusterClient) (map[string]any, error) {
	return func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		response, err := c.schemas.GetSchemaSettings(ctx, &v1.GetSchemaSettingsRequest{Tenant: "table", Subject: subject})
		return fieldsOf(err, response.GetOwn())
	}
}

func schemaVersionFields(subject string) func(context.Context, *clusterClient) (map[string]any, error) {
	return func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		response, err := c.schemas.GetSchemaVersion(ctx, &v1.GetSchemaVersionRequest{Tenant: "table", Subject: subject})
		return fieldsOf(err, response.GetVersion(), response.GetVersion().GetSchema())
	}
}

var inTableTenant = attributeCase{name: "tenant", config: always("meridian_tenant.it.name"), local: true}

// schemaCases are part of resourceCases. TestSchemaLifecycle imports a schema.
var schemaCases = []resourceCase{
	{kind: "schema", label: "imported", read: schemaVersionFields("shop/money.json"), attributes: []attributeCase{
		inTableTenant,
		{name: "subject", config: always(`"shop/money.json"`), cluster: always("shop/money.json")},
		{name: "format", config: always(`"json"`), cluster: always("SCHEMA_FORMAT_JSON")},
		{name: "text", field: "version", config: stages{`jsonencode({ type = "integer" })`, `jsonencode({ type = "number" })`, `jsonencode({ type = "number" })`},
			cluster: stages{"1", "2", "2"}},
	}},
	{kind: "schema", label: "history", read: schemaVersionFields("history"), attributes: []attributeCase{
		inTableTenant,
		{name: "subject", config: always(`"history"`), cluster: always("history")},
		{name: "format", config: always(`"json"`), local: true},
		{name: "text", config: always(`jsonencode({ type = "integer" })`), local: true},
		{name: "earlier_versions", field: "version", config: stages{`[null, { format = "json", text = "{}", references = [] }]`, "[]"}, cluster: always("3")},
	}},
	{kind: "schema", read: schemaVersionFields("orders-value"), attributes: []attributeCase{
		inTableTenant,
		{name: "subject", config: always(`"orders-value"`), cluster: always("orders-value")},
		{name: "format", config: always(`"json"`), cluster: always("SCHEMA_FORMAT_JSON")},
		{name: "text", field: "version", config: always(`jsonencode({ "$ref" = "money.json" })`), cluster: stages{"1", "2", "2"}},
		{name: "references", config: always(`[{ name = "money.json", subject = meridian_schema.imported.subject, version = meridian_schema.imported.version }]`),
			cluster: stages{"[map[name:money.json subject:shop/money.json version:1]]", "[map[name:money.json subject:shop/money.json version:2]]",
				"[map[name:money.json subject:shop/money.json version:2]]"}},
		{name: "hard_delete", config: stages{"false", "true"}, local: true},
	}},
	{kind: "schema_config", importID: "table/other-value", identifier: "compatibility", read: schemaSettingsFields("other-value"), attributes: []attributeCase{
		inTableTenant,
		{name: "subject", config: always(`"other-value"`), local: true},
		{name: "compatibility", config: stages{`"none"`, `"full_transitive"`}, cluster: stages{"SCHEMA_COMPATIBILITY_NONE", "SCHEMA_COMPATIBILITY_FULL_TRANSITIVE"}},
		{name: "compatibility_policy", config: stages{`"lenient"`, `"strict"`}, cluster: stages{"SCHEMA_COMPATIBILITY_POLICY_LENIENT", "SCHEMA_COMPATIBILITY_POLICY_STRICT"}},
		{name: "normalize", config: stages{"true", "false"}, cluster: stages{"true", "false"}},
		{name: "mode", config: stages{`"import"`, `"read_only"`}, cluster: stages{"SCHEMA_MODE_IMPORT", "SCHEMA_MODE_READ_ONLY"}},
	}},
	{kind: "schema_config", label: "tenant", importID: "table/", identifier: "compatibility", read: schemaSettingsFields(""), attributes: []attributeCase{
		inTableTenant,
		{name: "compatibility", config: always(`"backward_transitive"`), cluster: always("SCHEMA_COMPATIBILITY_BACKWARD_TRANSITIVE")},
	}},
	{kind: "stream_contract", importID: "table/topic", identifier: "stream", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		response, err := c.schemas.GetStreamContract(ctx, &v1.GetStreamContractRequest{Stream: &v1.StreamRef{Tenant: "table", Stream: "topic"}})
		return fieldsOf(err, response.GetContract())
	}, attributes: []attributeCase{
		inTableTenant,
		{name: "stream", config: always("meridian_stream.topic.name"), local: true},
		{name: "owner", config: stages{`"one"`, `"two"`}, cluster: stages{"one", "two"}},
		{name: "description", config: stages{`"One."`, `"Two."`}, cluster: stages{"One.", "Two."}},
		{name: "key_enforcement", config: stages{`"id"`, `"payload"`}, cluster: stages{"SCHEMA_ENFORCEMENT_ID", "SCHEMA_ENFORCEMENT_PAYLOAD"}},
		{name: "value_enforcement", config: stages{`"payload"`, `"id"`}, cluster: stages{"SCHEMA_ENFORCEMENT_PAYLOAD", "SCHEMA_ENFORCEMENT_ID"}},
		{name: "key_subject", config: stages{`"*"`, `"keys"`}, cluster: stages{"*", "keys"}},
		{name: "value_subject", config: stages{"meridian_schema.it.subject", `"*"`}, cluster: stages{"orders-value", "*"}},
		{name: "report_only", config: stages{"false", "true"}, cluster: stages{"", "true"}},
	}},
}

func TestSchemaLifecycle(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	const subject, address = "lifecycle-value", "meridian_schema.it"
	schemas, must := c.direct().schemas, mustSucceed(t)
	text := func(fields string) string { return `syntax = "proto3"; message Order { ` + fields + " }" }
	first, second, third := text("string id = 1;"), text("string id = 1; int64 cents = 2;"), text("string id = 1; int64 cents = 2; bool paid = 3;")
	config := func(text, more string) string {
		return c.provider() + fmt.Sprintf("resource \"meridian_schema\" \"it\" {\n  subject = %q\n  format = \"protobuf\"\n  text = %q\n%s}\n", subject, text, more)
	}
	register := func(text string) func() {
		return func() {
			must(schemas.RegisterSchema(t.Context(), &v1.RegisterSchemaRequest{Subject: subject, Schema: &v1.SchemaDefinition{Format: v1.SchemaFormat_SCHEMA_FORMAT_PROTOBUF, Text: text}}))
		}
	}
	hasVersions := func(version, latest int) resource.TestCheckFunc {
		return resource.ComposeAggregateTestCheckFunc(resource.TestCheckResourceAttr(address, "version", strconv.Itoa(version)),
			resource.TestCheckResourceAttr(address, "latest_version", strconv.Itoa(latest)))
	}
	plans := func(action plancheck.ResourceActionType) resource.ConfigPlanChecks {
		return expectActions(map[string]plancheck.ResourceActionType{address: action})
	}
	// hasStored checks the number of versions, including soft-deleted ones.
	hasStored := func(count int) resource.TestCheckFunc {
		return func(*terraform.State) error {
			response, err := schemas.ListSchemaVersions(t.Context(), &v1.ListSchemaVersionsRequest{Subject: subject, IncludeDeleted: true})
			if err == nil && len(response.GetVersions()) != count {
				err = fmt.Errorf("the subject has %v, want %d versions", response.GetVersions(), count)
			}
			return err
		}
	}
	const data = "data \"meridian_schema\" \"first\" {\n  subject = meridian_schema.it.subject\n  version = 1\n}\n"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, CheckDestroy: hasStored(0), Steps: []resource.TestStep{
		{Config: config(text("string id;"), ""), PlanOnly: true, ExpectError: regexp.MustCompile(`The schema default/lifecycle-value is invalid`)},
		// A subject that a publisher registered is imported without a change, although the registry formats it differently.
		{PreConfig: register(first), Config: config(first, ""), ExpectError: regexp.MustCompile(`(?s)already exists.*id = "default/lifecycle-value"`)},
		{Config: config(first, "") + "import {\n  to = meridian_schema.it\n  id = \"default/lifecycle-value\"\n}\n",
			ConfigPlanChecks: plans(plancheck.ResourceActionNoop), Check: hasVersions(1, 1)},
		{Config: config(text("bool id = 1;"), ""), PlanOnly: true, ExpectError: regexp.MustCompile(`(?s)is incompatible.*"backward".*Order\.id`)},
		{Config: config(second, "") + data, Check: resource.ComposeAggregateTestCheckFunc(hasVersions(2, 2),
			resource.TestMatchResourceAttr("data.meridian_schema.first", "text", regexp.MustCompile(`string id = 1;\s*}`)))},
		{Config: config(strings.ReplaceAll(second, " ", "\r\n  "), ""), PlanOnly: true},
		// Reverting selects the earlier version. So does undoing drift, which leaves the other client's version in place.
		{Config: config(first, ""), Check: hasVersions(1, 2)},
		{PreConfig: register(third), Config: config(first, ""), ConfigPlanChecks: plans(plancheck.ResourceActionUpdate), Check: hasVersions(1, 3)},
		{PreConfig: func() {
			must(schemas.DeleteSchemaVersions(t.Context(), &v1.DeleteSchemaVersionsRequest{Subject: subject}))
		},
			Config: config(first, ""), ConfigPlanChecks: plans(plancheck.ResourceActionCreate), Check: hasVersions(4, 4)},
		// A replacement soft-deletes the subject, so its schema need not be compatible.
		{Taint: []string{address}, Config: config(text("bool id = 1;"), "  hard_delete = true\n"), Check: resource.ComposeAggregateTestCheckFunc(hasVersions(5, 5), func(*terraform.State) error {
			_, err := schemas.GetSchemaVersion(t.Context(), &v1.GetSchemaVersionRequest{Subject: subject, Version: 4})
			if meridian.RegistryCodeOf(err) != meridian.RegistryVersionNotFound {
				return fmt.Errorf("version 4 was not deleted: %v", err)
			}
			_, err = schemas.GetSchemaVersion(t.Context(), &v1.GetSchemaVersionRequest{Subject: subject, Version: 4, IncludeDeleted: true})
			return err
		})},
	}})
}

// A contract that another client set is not overwritten. Drift is undone, and deleting the resources restores the defaults.
func TestContractAndConfigDrift(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "contracted", 1)
	defer removeStream(t, c, "contracted")
	schemas, must, stream := c.direct().schemas, mustSucceed(t), &v1.StreamRef{Tenant: "default", Stream: "contracted"}
	setOutside := func(owner string, compatibility v1.SchemaCompatibility) func() {
		return func() {
			must(schemas.PutStreamContract(t.Context(), &v1.PutStreamContractRequest{Stream: stream, Contract: &v1.StreamContract{Owner: owner}}))
			must(schemas.UpdateSchemaSettings(t.Context(), &v1.UpdateSchemaSettingsRequest{Subject: "contracted-value", ClearConfig: true, Settings: &v1.SchemaSettings{Compatibility: compatibility}}))
		}
	}
	clusterHas := func(owner string, compatibility v1.SchemaCompatibility) resource.TestCheckFunc {
		return func(*terraform.State) error {
			contract, err := schemas.GetStreamContract(t.Context(), &v1.GetStreamContractRequest{Stream: stream})
			must(contract, err)
			settings, err := schemas.GetSchemaSettings(t.Context(), &v1.GetSchemaSettingsRequest{Subject: "contracted-value"})
			if err == nil && (contract.GetContract().GetOwner() != owner || settings.GetOwn().GetCompatibility() != compatibility) {
				err = fmt.Errorf("the cluster has %v and %v", contract, settings)
			}
			return err
		}
	}
	config := c.provider() + `
resource "meridian_stream_contract" "it" {
  stream = "contracted"
  owner  = "shop"
}
resource "meridian_schema_config" "it" {
  subject       = "contracted-value"
  compatibility = "full"
}
`
	const none, full = v1.SchemaCompatibility_SCHEMA_COMPATIBILITY_NONE, v1.SchemaCompatibility_SCHEMA_COMPATIBILITY_FULL
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, CheckDestroy: clusterHas("", 0), Steps: []resource.TestStep{
		{PreConfig: setOutside("another team", none), Config: config, ExpectError: regexp.MustCompile(`(?s)already exists.*already exists`)},
		{PreConfig: setOutside("", 0), Config: config, Check: clusterHas("shop", full)},
		{PreConfig: setOutside("another team", none), Config: config, Check: clusterHas("shop", full)},
	}})
}

func TestImportModeFollowsNewSchemas(t *testing.T) {
	t.Parallel()
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{{Config: sharedCluster(t).provider() + `
resource "meridian_schema" "it" {
  subject = "importing-value"
  format  = "json"
  text    = jsonencode({ title = "importing" })
}
resource "meridian_schema_config" "it" {
  subject = meridian_schema.it.subject
  mode    = "import"
}
`}}})
}
