package provider

import (
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// protocolClient calls the provider over the plugin protocol, to test features of newer Terraform versions: list resources (1.14) and
// import by identity (1.12).
type protocolClient struct {
	*testing.T
	server  tfprotov6.ProviderServer
	schemas *tfprotov6.GetProviderSchemaResponse
}

func newProtocolClient(t *testing.T, c *testCluster) protocolClient {
	t.Helper()
	server, err := factories["meridian"]()
	if err != nil {
		t.Fatal(err)
	}
	schemas, err := server.GetProviderSchema(t.Context(), &tfprotov6.GetProviderSchemaRequest{})
	if err != nil {
		t.Fatal(err)
	}
	s := protocolClient{t, server, schemas}
	configured, err := server.ConfigureProvider(t.Context(), &tfprotov6.ConfigureProviderRequest{
		TerraformVersion: "1.14.0", Config: s.config(schemas.Provider.ValueType(), "cluster", c.cluster),
	})
	s.check(configured.Diagnostics, err)
	return s
}

// config returns an object with one attribute set and all others null.
func (s protocolClient) config(valueType tftypes.Type, name, value string) *tfprotov6.DynamicValue {
	s.Helper()
	values := map[string]tftypes.Value{}
	for attribute, kind := range valueType.(tftypes.Object).AttributeTypes {
		values[attribute] = tftypes.NewValue(kind, nil)
	}
	if name != "" {
		values[name] = tftypes.NewValue(tftypes.String, value)
	}
	config, err := tfprotov6.NewDynamicValue(valueType, tftypes.NewValue(valueType, values))
	if err != nil {
		s.Fatal(err)
	}
	return &config
}

func (s protocolClient) check(diagnostics []*tfprotov6.Diagnostic, err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
	for _, one := range diagnostics {
		s.Fatalf("%s: %s", one.Summary, one.Detail)
	}
}

// read returns a string attribute of an object.
func (s protocolClient) read(valueType tftypes.Type, value *tfprotov6.DynamicValue, name string) string {
	s.Helper()
	whole, err := value.Unmarshal(valueType)
	var attributes map[string]tftypes.Value
	var text string
	if err == nil {
		err = whole.As(&attributes)
	}
	if err == nil {
		err = attributes[name].As(&text)
	}
	if err != nil {
		s.Fatal(err)
	}
	return text
}

func TestListResources(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "listed", 2)
	defer removeStream(t, c, "listed")
	billing, must := c.direct().billing, mustSucceed(t)
	must(billing.PutRateCard(t.Context(), &v1.PutRateCardRequest{Name: "listed", Text: freeRateCard}))
	must(billing.PutOrganisation(t.Context(), &v1.PutOrganisationRequest{Organisation: &v1.Organisation{Name: "listed"}}))
	must(billing.PutBudget(t.Context(), &v1.PutBudgetRequest{Budget: &v1.Budget{Organisation: "listed", Name: "all", Amount: "1"}}))
	must(billing.PutQuota(t.Context(), &v1.PutQuotaRequest{Quota: &v1.Quota{Principal: "user:listed"}}))
	s := newProtocolClient(t, c)
	for kind, expected := range map[string]string{
		"meridian_stream": "listed", "meridian_tenant": "default", "meridian_grant": "user:owner owner cluster",
		"meridian_service_account": "", "meridian_api_key": "",
		"meridian_rate_card": "listed", "meridian_organisation": "listed", "meridian_budget": "listed/all", "meridian_quota": "user:listed",
	} {
		valueType := s.schemas.ListResourceSchemas[kind].ValueType()
		stream, err := s.server.(tfprotov6.ListResourceServer).ListResource(t.Context(), &tfprotov6.ListResourceRequest{TypeName: kind, Config: s.config(valueType, "", ""), IncludeResource: true, Limit: 1000})
		if err != nil {
			t.Fatal(err)
		}
		found := expected == ""
		for row := range stream.Results {
			s.check(row.Diagnostics, nil)
			found = found || row.DisplayName == expected
		}
		if !found {
			t.Errorf("no %s %s is listed", kind, expected)
		}
	}
}

func TestAStreamIsImportedByItsIdentity(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "known", 2)
	defer removeStream(t, c, "known")
	s := newProtocolClient(t, c)
	identity := tftypes.Object{AttributeTypes: map[string]tftypes.Type{"tenant": tftypes.String, "name": tftypes.String}}
	imported, err := s.server.ImportResourceState(t.Context(), &tfprotov6.ImportResourceStateRequest{
		TypeName: "meridian_stream", Identity: &tfprotov6.ResourceIdentityData{IdentityData: s.config(identity, "name", "known")},
	})
	s.check(imported.Diagnostics, err)
	if len(imported.ImportedResources) != 1 {
		t.Fatalf("%d streams are imported", len(imported.ImportedResources))
	}
	one := imported.ImportedResources[0]
	read, err := s.server.ReadResource(t.Context(), &tfprotov6.ReadResourceRequest{
		TypeName: one.TypeName, CurrentState: one.State, CurrentIdentity: one.Identity, Private: one.Private,
	})
	s.check(read.Diagnostics, err)
	if tenant := s.read(s.schemas.ResourceSchemas["meridian_stream"].ValueType(), read.NewState, "tenant"); tenant != "default" {
		t.Errorf("it is of the tenant %q", tenant)
	}
	if name := s.read(identity, read.NewIdentity.IdentityData, "name"); name != "known" {
		t.Errorf("it is known as %q", name)
	}
}

func TestABudgetIsImportedByItsIdentity(t *testing.T) {
	t.Parallel()
	s := newProtocolClient(t, sharedCluster(t))
	valueType := tftypes.Object{AttributeTypes: map[string]tftypes.Type{"organisation": tftypes.String, "name": tftypes.String}}
	identity, err := tfprotov6.NewDynamicValue(valueType, tftypes.NewValue(valueType, map[string]tftypes.Value{
		"organisation": tftypes.NewValue(tftypes.String, "acme"), "name": tftypes.NewValue(tftypes.String, "web"),
	}))
	s.check(nil, err)
	imported, err := s.server.ImportResourceState(t.Context(), &tfprotov6.ImportResourceStateRequest{
		TypeName: "meridian_budget", Identity: &tfprotov6.ResourceIdentityData{IdentityData: &identity},
	})
	s.check(imported.Diagnostics, err)
	schema, state := s.schemas.ResourceSchemas["meridian_budget"].ValueType(), imported.ImportedResources[0].State
	if key := s.read(schema, state, "organisation") + "/" + s.read(schema, state, "name"); key != "acme/web" {
		t.Errorf("it is %s", key)
	}
}
