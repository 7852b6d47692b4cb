// A table-driven test that every attribute of every resource reaches the cluster.

package provider

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	framework "github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/terraform"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// stages has a value for each apply: set, change, remove.
type stages [3]string

func always(value string) stages { return stages{value, value, value} }

// attributeCase is one attribute's HCL at each stage ("": left out), and what the cluster must then report ("": nothing).
type attributeCase struct {
	name            string
	config, cluster stages
	// Name of the field in the cluster's response, if it differs from the attribute's.
	field string
	// The attribute exists only in Terraform, so the cluster is not checked.
	local bool
	// An import leaves the attribute unset.
	isNotImported bool
}

// resourceCase is one resource with all its configurable attributes.
type resourceCase struct {
	kind, label, importID, identifier string
	// read fetches the resource's fields from the cluster, bypassing Terraform.
	read       func(ctx context.Context, c *clusterClient) (map[string]any, error)
	attributes []attributeCase
}

func (r *resourceCase) address() string { return "meridian_" + r.kind + "." + cmp.Or(r.label, "it") }

// fieldsOf merges messages into one map by field name. Later ones win.
func fieldsOf(err error, messages ...proto.Message) (map[string]any, error) {
	fields := map[string]any{}
	for _, message := range messages {
		text, encodeErr := protojson.MarshalOptions{UseProtoNames: true}.Marshal(message)
		err = cmp.Or(err, encodeErr, json.Unmarshal(text, &fields))
	}
	return fields, err
}

func rowOf[V proto.Message](table func(*clusterClient) *listCache[V], key string) func(context.Context, *clusterClient) (map[string]any, error) {
	return func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		row, err := table(c).get(ctx, key)
		return fieldsOf(err, row)
	}
}

func groupFields(name string) func(context.Context, *clusterClient) (map[string]any, error) {
	return func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		response, err := c.groups.GetGroup(ctx, &v1.GetGroupRequest{Stream: &v1.StreamRef{Tenant: "table", Stream: "orders"}, Group: name})
		return fieldsOf(err, response.GetGroup(), response.GetGroup().GetStream(), response.GetGroup().GetQueue())
	}
}

func groupCases(name string, more ...attributeCase) []attributeCase {
	return append(more, []attributeCase{
		{name: "tenant", config: always("meridian_stream.it.tenant"), cluster: always("table")},
		{name: "stream", config: always("meridian_stream.it.name"), cluster: always("orders")},
		{name: "name", field: "group", config: always(strconv.Quote(name)), cluster: always(name)},
		{name: "scope", config: stages{`"region"`, `"global"`}, cluster: stages{"GROUP_SCOPE_REGION", "GROUP_SCOPE_GLOBAL", "GROUP_SCOPE_REGION"}},
		{name: "majority_lease", config: stages{"false", "true"}, cluster: stages{"", "true"}},
		{name: "filter", config: stages{`"key == 'a'"`, `"key == 'b'"`}, cluster: stages{"key == 'a'", "key == 'b'"}},
		{name: "start", config: stages{`"start"`, `"end"`}, local: true},
		{name: "deletion_protection", config: stages{"true", "false"}, cluster: stages{"true", "", "true"}},
	}...)
}

// limitCase returns the case for a numeric attribute that has no default.
func limitCase(name, first, second string) attributeCase {
	return attributeCase{name: name, config: stages{first, second}, cluster: stages{first, second}}
}

// flagCase returns the case for a boolean attribute that defaults to false.
func flagCase(name, field string) attributeCase {
	return attributeCase{name: name, field: field, config: stages{"false", "true"}, cluster: stages{"", "true"}}
}

var labelsCase = attributeCase{name: "labels", config: stages{`{ a = "1" }`, `{ b = "2" }`}, cluster: stages{"map[a:1]", "map[b:2]"}}

var resourceCases = slices.Concat(schemaCases, []resourceCase{
	{kind: "tenant", importID: "table", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		tenant, err := c.tenants.get(ctx, "table")
		return fieldsOf(err, tenant, tenant.GetKafkaDefaults())
	}, attributes: []attributeCase{
		flagCase("kafka_home_topics", "home_topics"), flagCase("kafka_automatic_failover", "automatic_failover"), flagCase("kafka_global_groups", "global_groups"),
		flagCase("kafka_ordered_topics", "ordered_topics"),
		{name: "name", config: always(`"table"`), cluster: always("table")},
		{name: "destroy_dead_letters", config: stages{"false", "true"}, local: true},
	}},
	{kind: "stream", importID: "table/orders", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		stream, err := c.fetchStream(ctx, "table", "orders")
		return fieldsOf(err, stream.GetName(), stream.GetSettings())
	}, attributes: []attributeCase{
		{name: "tenant", config: always("meridian_tenant.it.name"), cluster: always("table")},
		{name: "name", field: "stream", config: always(`"orders"`), cluster: always("orders")},
		{name: "partitions", config: stages{"1", "2"}, cluster: stages{"1", "2", "2"}},
		labelsCase, limitCase("retention_ms", "60000", "120000"), limitCase("retention_bytes", "1000", "2000"), limitCase("min_regions", "2", "3"),
		{name: "region_retention", config: stages{"{ eu = { retention_ms = 60000 } }", "{ ap = { retention_bytes = 5 } }"},
			cluster: stages{"map[eu:map[retention_ms:60000]]", "map[ap:map[retention_bytes:5]]"}},
		{name: "deletion_protection", config: stages{"true", "false"}, cluster: stages{"true", "", "true"}},
	}},
	// An import also lists these settings in `labels`. TestTopicSettingsImportWithoutChanges covers it.
	{kind: "stream", label: "topic", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		stream, err := c.fetchStream(ctx, "table", "topic")
		fields, err := fieldsOf(err, stream, stream.GetName())
		for key, value := range stream.GetSettings().GetLabels() {
			fields[key] = value
		}
		return fields, err
	}, attributes: []attributeCase{
		{name: "tenant", config: always("meridian_tenant.it.name"), cluster: always("table")},
		{name: "name", field: "stream", config: always(`"topic"`), cluster: always("topic")},
		{name: "deletion_protection", config: always("false"), local: true},
		// TestExportReproducesARandomCluster sets it.
		{name: "dead_letters_of", local: true},
		{name: "max_message_bytes", field: "effective_max_message_bytes", config: stages{"2000000", "3000000"}, cluster: stages{"2000000", "3000000"}},
		{name: "cleanup_policy", field: "effective_cleanup_policy", config: stages{`"compact"`, `"compact,delete"`},
			cluster: stages{"CLEANUP_POLICY_COMPACT", "CLEANUP_POLICY_COMPACT_DELETE", "CLEANUP_POLICY_DELETE"}},
		{name: "log_compaction", field: logCompactionLabel, config: stages{"false", "true"}, cluster: stages{"off", "on"}},
		{name: "delete_retention_ms", field: deleteRetentionLabel, config: stages{"0", "5"}, cluster: stages{"0", "5"}},
		{name: "min_compaction_lag_ms", field: minLagLabel, config: stages{"0", "6"}, cluster: stages{"0", "6"}},
		{name: "max_compaction_lag_ms", field: maxLagLabel, config: stages{"1", "7"}, cluster: stages{"1", "7"}},
		{name: "local_retention_ms", field: localAgeLabel, config: stages{"0", "8"}, cluster: stages{"0", "8"}},
		{name: "local_retention_bytes", field: localBytesLabel, config: stages{"0", "9"}, cluster: stages{"0", "9"}},
		{name: "idempotency_window_ms", field: idempotencyLabel, config: stages{"1000", "60000"}, cluster: stages{"1000", "60000"}},
	}},
	{kind: "stream", label: "home", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		stream, err := c.fetchStream(ctx, "table", "home")
		return fieldsOf(err, stream.GetName(), stream.GetSettings().GetHome())
	}, attributes: []attributeCase{
		{name: "tenant", config: always("meridian_tenant.it.name"), cluster: always("table")},
		{name: "name", field: "stream", config: always(`"home"`), cluster: always("home")},
		{name: "deletion_protection", config: always("false"), local: true},
		{name: "home_region", field: "region", config: stages{`"eu"`, `"us"`, `"us"`}, cluster: stages{"eu", "us", "us"}},
		flagCase("automatic_failover", ""),
	}},
	{kind: "stream", label: "ordered", importID: "table/ordered", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		stream, err := c.fetchStream(ctx, "table", "ordered")
		return fieldsOf(err, stream.GetName(), stream.GetSettings(), stream.GetSettings().GetHome())
	}, attributes: []attributeCase{
		{name: "tenant", config: always("meridian_tenant.it.name"), cluster: always("table")},
		{name: "name", field: "stream", config: always(`"ordered"`), cluster: always("ordered")},
		{name: "partitions", config: always("1"), cluster: always("1")},
		{name: "deletion_protection", config: always("false"), local: true},
		{name: "order", field: "global_order", config: always(`"global"`), cluster: always("true")},
		{name: "home_region", field: "region", config: stages{`"eu"`, "", `"us"`}, cluster: stages{"eu", "eu", "us"}},
		{name: "automatic_failover", config: stages{"true"}, cluster: always("true")},
	}},
	{kind: "consumer_group", importID: "table/orders@billing", read: groupFields("billing"), attributes: groupCases("billing")},
	// Removing the scope replaces a queue, so the settings are tested on another one.
	{kind: "queue", label: "scoped", importID: "table/orders@scoped", read: groupFields("scoped"), attributes: groupCases("scoped")},
	// No setting is changed to its default, so each removal has something to reset.
	{kind: "queue", importID: "table/orders@mails", read: groupFields("mails"), attributes: append(groupCases("mails")[:3],
		attributeCase{name: "lease_ms", config: stages{"2000", "3000"}, cluster: stages{"2000", "3000", "30000"}},
		attributeCase{name: "max_tries", config: stages{"2", "3"}, cluster: stages{"2", "3", "5"}},
		attributeCase{name: "retry_after_ms", config: stages{"20", "30"}, cluster: stages{"20", "30", "1000"}},
		limitCase("delay_ms", "20", "30"),
		attributeCase{name: "ordered_by_key", config: stages{"false", "true"}, cluster: stages{"", "true"}},
		attributeCase{name: "dead_letters", config: stages{`"orders.a.dead"`, `"orders.b.dead"`}, cluster: stages{"orders.a.dead", "orders.b.dead", "orders.mails.dead"}},
	)},
	{kind: "service_account", importID: "table", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		account, err := c.accounts.get(ctx, "service:table")
		home, homeErr := c.homes.get(ctx, "service:table")
		return fieldsOf(cmp.Or(err, homeErr), account, home)
	}, attributes: []attributeCase{
		{name: "name", config: always(`"table"`), cluster: always("service:table")},
		{name: "description", config: stages{`"one"`, `"two"`}, cluster: stages{"one", "two"}},
		{name: "home_tenant", field: "tenant", config: stages{"meridian_tenant.it.name", `"default"`}, cluster: stages{"table", "default"}},
	}},
	{kind: "grant", importID: "user:table consumer table/*", identifier: "principal", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		grants, err := c.grants.all(ctx)
		return onlyRowOf("user:table", grants, err)
	}, attributes: []attributeCase{
		{name: "principal", config: always(`"user:table"`), cluster: always("user:table")},
		{name: "role", config: stages{`"viewer"`, `"consumer"`, `"consumer"`}, cluster: stages{"viewer", "consumer", "consumer"}},
		{name: "resource", config: stages{`"${meridian_tenant.it.name}/*"`, `"${meridian_tenant.it.name}/*"`, `"${meridian_tenant.it.name}/a"`},
			cluster: stages{"table/*", "table/*", "table/a"}},
	}},
	// TestAKeyReachesASecretStore changes the destination, and TestApplicationAccessLifecycle imports a key.
	{kind: "api_key", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		keys, err := c.keys.all(ctx)
		fields, err := onlyRowOf("user:table-key", keys, err)
		if end, _ := strconv.ParseInt(fmt.Sprint(fields["expires_at_ms"]), 10, 64); end > 0 {
			fields["expires_in"] = time.Until(time.UnixMilli(end)).Round(time.Hour)
		}
		return fields, err
	}, attributes: []attributeCase{
		{name: "principal", config: always(`"user:table-key"`), cluster: always("user:table-key")},
		{name: "expires_in", config: stages{`"10h"`, `"20h"`}, cluster: stages{"10h0m0s", "20h0m0s"}},
		{name: "renew_before", config: stages{`"1h"`, `"2h"`}, local: true},
		{name: "store_in_state", config: always("true"), local: true}, {name: "file", local: true}, {name: "command", local: true},
	}},
	// The import check needs an attribute that both quotas have, with different values.
	{kind: "quota", importID: "tenant:table", identifier: "connections", read: rowOf(func(c *clusterClient) *listCache[*v1.Quota] { return c.quotas }, "tenant:table"), attributes: []attributeCase{
		{name: "tenant", config: always("meridian_tenant.it.name"), cluster: always("table")},
		limitCase("ingress_bytes_per_second", "1000", "2000"), limitCase("egress_bytes_per_second", "3000", "4000"), limitCase("requests_per_second", "500", "600"),
		limitCase("connections", "70", "80"), limitCase("streams", "10", "20"), limitCase("partitions", "30", "40"),
		limitCase("stored_bytes", "100000", "200000"), limitCase("mirrored_bytes", "300000", "400000"),
	}},
	{kind: "quota", label: "user", importID: "user:table", identifier: "connections", read: rowOf(func(c *clusterClient) *listCache[*v1.Quota] { return c.quotas }, "user:table"), attributes: []attributeCase{
		{name: "principal", config: always(`"user:table"`), cluster: always("user:table")}, limitCase("connections", "1", "0"),
	}},
	{kind: "rate_card", importID: "table", read: rowOf(func(c *clusterClient) *listCache[*v1.RateCard] { return c.rateCards }, "table"), attributes: []attributeCase{
		{name: "name", config: always(`"table"`), cluster: always("table")},
		{name: "text", config: stages{strconv.Quote(freeRateCard), strconv.Quote(freeRateCard + "# new\n"), strconv.Quote(freeRateCard)}, cluster: stages{freeRateCard, freeRateCard + "# new\n", freeRateCard}},
	}},
	{kind: "organisation", importID: "table", read: func(ctx context.Context, c *clusterClient) (map[string]any, error) {
		row, err := c.organisations.get(ctx, "table")
		// The catalog assigns these ids.
		for _, tenant := range row.GetTenants() {
			tenant.Id = 0
		}
		return fieldsOf(err, row)
	}, attributes: []attributeCase{
		{name: "name", config: always(`"table"`), cluster: always("table")}, labelsCase,
		{name: "display_name", config: stages{`"One"`, `"Two"`}, cluster: stages{"One", "Two"}},
		{name: "owners", config: stages{`["user:a"]`, `["user:b"]`}, cluster: stages{"[user:a]", "[user:b]"}},
		{name: "rate_card", config: stages{"meridian_rate_card.it.name", "meridian_rate_card.other.name"}, cluster: stages{"table", "table-other"}},
		{name: "tenants", config: stages{`{ (meridian_tenant.it.name) = { labels = { a = "1" } } }`, "{ (meridian_tenant.it.name) = {} }"},
			cluster: stages{"[map[labels:map[a:1] name:table]]", "[map[name:table]]"}},
		{name: "force_destroy", config: stages{"false", "true"}, local: true},
	}},
	{kind: "budget", importID: "table-other/web", read: rowOf(func(c *clusterClient) *listCache[*v1.Budget] { return c.budgets }, "table-other/web"), attributes: []attributeCase{
		{name: "organisation", config: always("meridian_organisation.other.name"), cluster: always("table-other")},
		{name: "name", config: always(`"web"`), cluster: always("web")}, labelsCase,
		{name: "amount", config: stages{`"1.25"`, `"2.25"`, `"2.25"`}, cluster: stages{"1.25", "2.25", "2.25"}},
		{name: "thresholds", config: stages{"[50]", "[60, 70]"}, cluster: stages{"[50]", "[60 70]"}},
	}},
})

// onlyRowOf returns the fields of a principal's only row.
func onlyRowOf[V interface {
	proto.Message
	GetPrincipal() string
}](principal string, all map[string]V, err error) (map[string]any, error) {
	var matching []proto.Message
	for _, row := range all {
		if row.GetPrincipal() == principal {
			matching = append(matching, row)
		}
	}
	if err == nil && len(matching) != 1 {
		err = fmt.Errorf("%s has %v", principal, matching)
	}
	return fieldsOf(err, matching...)
}

// inRegion is a provider block for one region, as regional groups need.
func (c *testCluster) inRegion() string {
	return fmt.Sprintf("provider \"meridian\" {\n  cluster = %q\n  region = \"us\"\n  timeout = \"2m\"\n}\n", c.cluster)
}

func tableConfig(c *testCluster, stage int) string {
	config := &strings.Builder{}
	fmt.Fprintf(config, `%s
resource "meridian_rate_card" "other" {
  name = "table-other"
  text = %q
}
resource "meridian_organisation" "other" {
  name          = "table-other"
  rate_card     = meridian_rate_card.other.name
  force_destroy = true
}
`, c.inRegion(), freeRateCard)
	return config.String() + casesConfig(resourceCases, stage)
}

func casesConfig(cases []resourceCase, stage int) string {
	config := &strings.Builder{}
	for _, testCase := range cases {
		fmt.Fprintf(config, "resource \"meridian_%s\" %q {\n", testCase.kind, cmp.Or(testCase.label, "it"))
		for _, attribute := range testCase.attributes {
			if value := attribute.config[stage]; value != "" {
				fmt.Fprintf(config, "  %s = %s\n", attribute.name, value)
			}
		}
		config.WriteString("}\n")
	}
	return config.String()
}

// Sets, changes, imports and removes every attribute of every resource, and compares the cluster's real state after each apply.
// Each step also fails if a second plan is not empty.
func TestEveryAttributeReachesTheCluster(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	steps := caseSteps(t, c, resourceCases, func(stage int) string { return tableConfig(c, stage) })
	// The last step lets the test destroy everything.
	steps = append(steps, resource.TestStep{Config: strings.NewReplacer(
		`"meridian_stream" "it" {`, "\"meridian_stream\" \"it\" {\n  deletion_protection = false",
		`"meridian_tenant" "it" {`, "\"meridian_tenant\" \"it\" {\n  destroy_dead_letters = true",
	).Replace(tableConfig(c, 2))})
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: steps})
}

// caseSteps returns the steps that apply each stage of the cases, and import them before the last.
func caseSteps(t *testing.T, c *testCluster, cases []resourceCase, config func(stage int) string) []resource.TestStep {
	regional, err := meridian.Connect(t.Context(), meridian.Settings{Cluster: c.cluster, Region: "us"})
	mustSucceed(t)(regional, err)
	t.Cleanup(func() { _ = regional.Close() })
	apply := func(stage int) resource.TestStep {
		return resource.TestStep{Config: config(stage), Check: func(*terraform.State) error {
			direct := newClusterClient(regional, time.Minute, regional.Tenant)
			for _, testCase := range cases {
				fields, err := testCase.read(t.Context(), direct)
				if err != nil {
					return fmt.Errorf("%s: %w", testCase.address(), err)
				}
				for _, attribute := range testCase.attributes {
					actual := ""
					if value, isSet := fields[cmp.Or(attribute.field, attribute.name)]; isSet {
						actual = fmt.Sprint(value)
					}
					if !attribute.local && actual != attribute.cluster[stage] {
						t.Errorf("stage %d: the cluster has %q for %s.%s, not %q", stage, actual, testCase.address(), attribute.name, attribute.cluster[stage])
					}
				}
			}
			return nil
		}}
	}
	steps := []resource.TestStep{apply(0), apply(1)}
	for _, testCase := range cases {
		// An import leaves deletion_protection at its default, and reads effective_deletion_protection.
		ignored := []string{"deletion_protection"}
		for _, attribute := range testCase.attributes {
			if attribute.local || attribute.isNotImported {
				ignored = append(ignored, attribute.name)
			}
		}
		if testCase.importID != "" {
			steps = append(steps, resource.TestStep{ResourceName: testCase.address(), ImportState: true, ImportStateId: testCase.importID, ImportStateVerify: true,
				ImportStateVerifyIdentifierAttribute: cmp.Or(testCase.identifier, "name"), ImportStateVerifyIgnore: ignored})
		}
	}
	return append(steps, apply(2))
}

func TestResourceCasesCoverEveryAttribute(t *testing.T) {
	for _, newResource := range New("")().Resources(t.Context()) {
		var metadata framework.MetadataResponse
		newResource().Metadata(t.Context(), framework.MetadataRequest{ProviderTypeName: "meridian"}, &metadata)
		for name, attribute := range schemaOf(newResource()).Attributes {
			isCovered := slices.ContainsFunc(slices.Concat(resourceCases, topologyCases, survivalCases), func(testCase resourceCase) bool {
				return "meridian_"+testCase.kind == metadata.TypeName && slices.ContainsFunc(testCase.attributes, func(row attributeCase) bool { return row.name == name })
			})
			if !isCovered && (attribute.IsOptional() || attribute.IsRequired()) {
				t.Errorf("add %s.%s to resourceCases", metadata.TypeName, name)
			}
		}
	}
}
