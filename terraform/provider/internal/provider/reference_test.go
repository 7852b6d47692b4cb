// Generates and checks docs/reference/terraform.md.

package provider

import (
	"context"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	dataschema "github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/provider"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

const referencePage = "../../../../docs/reference/terraform.md"

// attribute is the interface shared by the framework's attribute types.
type attribute interface {
	GetMarkdownDescription() string
	GetType() attr.Type
	IsRequired() bool
	IsOptional() bool
}

// The reference page is generated from the schemas. MERIDIAN_BLESS=1 rewrites it.
func TestTheReferenceIsUpToDate(t *testing.T) {
	expected := reference(context.Background())
	if os.Getenv("MERIDIAN_BLESS") != "" {
		if err := os.WriteFile(referencePage, []byte(expected), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if actual, err := os.ReadFile(referencePage); err != nil || string(actual) != expected {
		t.Errorf("docs/reference/terraform.md is stale: run `MERIDIAN_BLESS=1 go test -run Reference ./...` in terraform/provider (%v)", err)
	}
}

func reference(ctx context.Context) string {
	page := &strings.Builder{}
	page.WriteString("# Terraform provider\n\n<!-- Generated from the provider's schemas; do not edit. " +
		"Run `MERIDIAN_BLESS=1 go test -run Reference ./...` in terraform/provider. -->\n\n" +
		"This page lists every resource, data source and attribute. For installation and examples, see [Terraform](../operate/terraform.md).\n")
	p := New("")().(*meridianProvider)

	var block provider.SchemaResponse
	p.Schema(ctx, provider.SchemaRequest{}, &block)
	section(page, "Provider configuration", block.Schema.MarkdownDescription, block.Schema.Attributes)

	for _, factory := range p.Resources(ctx) {
		var name resource.MetadataResponse
		var schema resource.SchemaResponse
		factory().Metadata(ctx, resource.MetadataRequest{ProviderTypeName: "meridian"}, &name)
		factory().Schema(ctx, resource.SchemaRequest{}, &schema)
		section(page, "Resource `"+name.TypeName+"`", schema.Schema.MarkdownDescription, schema.Schema.Attributes)
	}
	for _, factory := range p.EphemeralResources(ctx) {
		var name ephemeral.MetadataResponse
		var schema ephemeral.SchemaResponse
		factory().Metadata(ctx, ephemeral.MetadataRequest{ProviderTypeName: "meridian"}, &name)
		factory().Schema(ctx, ephemeral.SchemaRequest{}, &schema)
		section(page, "Ephemeral resource `"+name.TypeName+"`", schema.Schema.MarkdownDescription, schema.Schema.Attributes)
	}
	for _, factory := range p.DataSources(ctx) {
		var name datasource.MetadataResponse
		var schema datasource.SchemaResponse
		factory().Metadata(ctx, datasource.MetadataRequest{ProviderTypeName: "meridian"}, &name)
		factory().Schema(ctx, datasource.SchemaRequest{}, &schema)
		section(page, "Data source `"+name.TypeName+"`", schema.Schema.MarkdownDescription, schema.Schema.Attributes)
	}
	return page.String()
}

func section[A attribute](page *strings.Builder, title, description string, attributes map[string]A) {
	fmt.Fprintf(page, "\n## %s\n\n%s\n\n| attribute | type | | description |\n| --- | --- | --- | --- |\n", title, description)
	tableRows(page, "", attributes)
}

func tableRows[A attribute](page *strings.Builder, prefix string, attributes map[string]A) {
	// Required attributes come first, and read-only ones last.
	rank := func(name string) string {
		switch field := attributes[name]; {
		case field.IsRequired():
			return "0" + name
		case field.IsOptional():
			return "1" + name
		default:
			return "2" + name
		}
	}
	names := slices.SortedFunc(maps.Keys(attributes), func(a, b string) int { return strings.Compare(rank(a), rank(b)) })
	for _, name := range names {
		field := attributes[name]
		use := map[byte]string{'0': "required", '1': "optional", '2': "read-only"}[rank(name)[0]]
		fmt.Fprintf(page, "| `%s%s` | %s | %s | %s |\n", prefix, name, typeName(field.GetType()), use, field.GetMarkdownDescription())
		if nested, ok := any(field).(dataschema.ListNestedAttribute); ok {
			tableRows(page, prefix+name+"[].", nested.NestedObject.Attributes)
		}
		if nested, ok := any(field).(schema.ListNestedAttribute); ok {
			tableRows(page, prefix+name+"[].", nested.NestedObject.Attributes)
		}
		if nested, ok := any(field).(schema.MapNestedAttribute); ok {
			tableRows(page, prefix+name+"[].", nested.NestedObject.Attributes)
		}
	}
}

// typeName returns the name of a type in Terraform's language.
func typeName(of attr.Type) string {
	switch of := of.(type) {
	case types.ListType:
		return "list(" + typeName(of.ElemType) + ")"
	case types.SetType:
		return "set(" + typeName(of.ElemType) + ")"
	case types.MapType:
		return "map(" + typeName(of.ElemType) + ")"
	case types.ObjectType:
		return "object"
	}
	switch of {
	case types.StringType:
		return "string"
	case types.BoolType:
		return "bool"
	default:
		return "number"
	}
}
