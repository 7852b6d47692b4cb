package provider

import (
	"testing"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"github.com/hashicorp/terraform-plugin-go/tftypes"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// speaker talks to the provider as Terraform does. What only newer versions of Terraform say is tested with it: list resources came with
// 1.14, import by identity with 1.12.
type speaker struct {
	*testing.T
	server  tfprotov6.ProviderServer
	schemas *tfprotov6.GetProviderSchemaResponse
}

func speak(t *testing.T, w *testWorld) speaker {
	t.Helper()
	server, err := factories["meridian"]()
	if err != nil {
		t.Fatal(err)
	}
	schemas, err := server.GetProviderSchema(t.Context(), &tfprotov6.GetProviderSchemaRequest{})
	if err != nil {
		t.Fatal(err)
	}
	s := speaker{t, server, schemas}
	configured, err := server.ConfigureProvider(t.Context(), &tfprotov6.ConfigureProviderRequest{
		TerraformVersion: "1.14.0", Config: s.config(schemas.Provider.ValueType(), "cluster", w.cluster),
	})
	s.well(configured.Diagnostics, err)
	return s
}

// config has one attribute set, and all others null.
func (s speaker) config(of tftypes.Type, name, value string) *tfprotov6.DynamicValue {
	s.Helper()
	values := map[string]tftypes.Value{}
	for attribute, kind := range of.(tftypes.Object).AttributeTypes {
		values[attribute] = tftypes.NewValue(kind, nil)
	}
	if name != "" {
		values[name] = tftypes.NewValue(tftypes.String, value)
	}
	config, err := tfprotov6.NewDynamicValue(of, tftypes.NewValue(of, values))
	if err != nil {
		s.Fatal(err)
	}
	return &config
}

func (s speaker) well(diagnostics []*tfprotov6.Diagnostic, err error) {
	s.Helper()
	if err != nil {
		s.Fatal(err)
	}
	for _, one := range diagnostics {
		s.Fatalf("%s: %s", one.Summary, one.Detail)
	}
}

// read gives an attribute of a value.
func (s speaker) read(of tftypes.Type, value *tfprotov6.DynamicValue, name string) string {
	s.Helper()
	whole, err := value.Unmarshal(of)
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

func TestWhatIsThereCanBeListed(t *testing.T) {
	t.Parallel()
	w := live(t)
	create(t, w, "listed", 2)
	defer remove(t, w, "listed")
	billing, must := w.direct().billing, well(t)
	must(billing.PutRateCard(t.Context(), &v1.PutRateCardRequest{Name: "listed", Text: prices}))
	must(billing.PutOrganisation(t.Context(), &v1.PutOrganisationRequest{Organisation: &v1.Organisation{Name: "listed"}}))
	must(billing.PutBudget(t.Context(), &v1.PutBudgetRequest{Budget: &v1.Budget{Organisation: "listed", Name: "all", Amount: "1"}}))
	must(billing.PutQuota(t.Context(), &v1.PutQuotaRequest{Quota: &v1.Quota{Principal: "user:listed"}}))
	s := speak(t, w)
	for kind, wanted := range map[string]string{
		"meridian_stream": "listed", "meridian_tenant": "default", "meridian_grant": "user:owner owner cluster",
		"meridian_service_account": "", "meridian_api_key": "",
		"meridian_rate_card": "listed", "meridian_organisation": "listed", "meridian_budget": "listed/all", "meridian_quota": "user:listed",
	} {
		of := s.schemas.ListResourceSchemas[kind].ValueType()
		stream, err := s.server.(tfprotov6.ListResourceServer).ListResource(t.Context(), &tfprotov6.ListResourceRequest{TypeName: kind, Config: s.config(of, "", ""), IncludeResource: true, Limit: 1000})
		if err != nil {
			t.Fatal(err)
		}
		found := wanted == ""
		for row := range stream.Results {
			s.well(row.Diagnostics, nil)
			found = found || row.DisplayName == wanted
		}
		if !found {
			t.Errorf("no %s %s is listed", kind, wanted)
		}
	}
}

func TestAStreamIsImportedByItsIdentity(t *testing.T) {
	t.Parallel()
	w := live(t)
	create(t, w, "known", 2)
	defer remove(t, w, "known")
	s := speak(t, w)
	identity := tftypes.Object{AttributeTypes: map[string]tftypes.Type{"tenant": tftypes.String, "name": tftypes.String}}
	imported, err := s.server.ImportResourceState(t.Context(), &tfprotov6.ImportResourceStateRequest{
		TypeName: "meridian_stream", Identity: &tfprotov6.ResourceIdentityData{IdentityData: s.config(identity, "name", "known")},
	})
	s.well(imported.Diagnostics, err)
	if len(imported.ImportedResources) != 1 {
		t.Fatalf("%d streams are imported", len(imported.ImportedResources))
	}
	one := imported.ImportedResources[0]
	read, err := s.server.ReadResource(t.Context(), &tfprotov6.ReadResourceRequest{
		TypeName: one.TypeName, CurrentState: one.State, CurrentIdentity: one.Identity, Private: one.Private,
	})
	s.well(read.Diagnostics, err)
	if tenant := s.read(s.schemas.ResourceSchemas["meridian_stream"].ValueType(), read.NewState, "tenant"); tenant != "default" {
		t.Errorf("it is of the tenant %q", tenant)
	}
	if name := s.read(identity, read.NewIdentity.IdentityData, "name"); name != "known" {
		t.Errorf("it is known as %q", name)
	}
}

func TestABudgetIsImportedByItsIdentity(t *testing.T) {
	t.Parallel()
	s := speak(t, live(t))
	of := tftypes.Object{AttributeTypes: map[string]tftypes.Type{"organisation": tftypes.String, "name": tftypes.String}}
	identity, err := tfprotov6.NewDynamicValue(of, tftypes.NewValue(of, map[string]tftypes.Value{
		"organisation": tftypes.NewValue(tftypes.String, "acme"), "name": tftypes.NewValue(tftypes.String, "web"),
	}))
	s.well(nil, err)
	imported, err := s.server.ImportResourceState(t.Context(), &tfprotov6.ImportResourceStateRequest{
		TypeName: "meridian_budget", Identity: &tfprotov6.ResourceIdentityData{IdentityData: &identity},
	})
	s.well(imported.Diagnostics, err)
	schema, state := s.schemas.ResourceSchemas["meridian_budget"].ValueType(), imported.ImportedResources[0].State
	if key := s.read(schema, state, "organisation") + "/" + s.read(schema, state, "name"); key != "acme/web" {
		t.Errorf("it is %s", key)
	}
}
