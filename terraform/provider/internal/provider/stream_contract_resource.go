// The meridian_stream_contract resource.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/booldefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type contractResource = rowResource[contractModel, v1.StreamContract, *contractModel]

type contractModel struct {
	Tenant           types.String `tfsdk:"tenant"`
	Stream           types.String `tfsdk:"stream"`
	Owner            types.String `tfsdk:"owner"`
	Description      types.String `tfsdk:"description"`
	KeyEnforcement   types.String `tfsdk:"key_enforcement"`
	ValueEnforcement types.String `tfsdk:"value_enforcement"`
	KeySubject       types.String `tfsdk:"key_subject"`
	ValueSubject     types.String `tfsdk:"value_subject"`
	ReportOnly       types.Bool   `tfsdk:"report_only"`
}

func (*contractModel) kind() rowKind {
	return rowKind{name: "stream contract", id: "{tenant}/{stream}", importedAs: "by the ID `TENANT/STREAM`", alwaysExists: true,
		errorPaths: errorPaths{meridian.ReasonStreamNotFound: path.Root("stream")}}
}

func (*contractModel) schema() schema.Schema {
	enforcement := func(part string) schema.StringAttribute {
		return schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString("off"), Validators: enumValidators(v1.SchemaEnforcement(0), "off"),
			MarkdownDescription: "Check of each published " + part + ": `off` (the default), `id` (it carries the ID of one of the subject's schemas) or " +
				"`payload` (it is also valid for that schema)."}
	}
	subject := func(part string) schema.StringAttribute {
		return schema.StringAttribute{Optional: true,
			MarkdownDescription: "Subject of the " + part + "s. Defaults to `STREAM-" + part + "`. `*` accepts every subject of the default context."}
	}
	return schema.Schema{
		MarkdownDescription: "A stream's owner, description and [schema enforcement](../develop/schemas.md#enforcement). Deleting the resource turns enforcement off.",
		Attributes: map[string]schema.Attribute{
			"tenant": tenantAttribute("stream"),
			"stream": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"stream"}},
				PlanModifiers: []planmodifier.String{stringplanmodifier.RequiresReplace()}, MarkdownDescription: "Name of the stream. Changing it replaces the resource."},
			"owner":           schema.StringAttribute{Optional: true, MarkdownDescription: "Team or person to contact about the stream."},
			"description":     schema.StringAttribute{Optional: true, MarkdownDescription: "Description of the stream's events."},
			"key_enforcement": enforcement("key"), "value_enforcement": enforcement("value"),
			"key_subject": subject("key"), "value_subject": subject("value"),
			"report_only": schema.BoolAttribute{Optional: true, Computed: true, Default: booldefault.StaticBool(false),
				MarkdownDescription: "Whether violations are only counted, instead of rejected. Defaults to `false`."},
		},
	}
}

func (m *contractModel) key() string { return m.Tenant.ValueString() + "/" + m.Stream.ValueString() }

func (m *contractModel) ref() *v1.StreamRef {
	return &v1.StreamRef{Tenant: m.Tenant.ValueString(), Stream: m.Stream.ValueString()}
}

func (m *contractModel) read(ctx context.Context, c *operation) (*v1.StreamContract, error) {
	return m.fetch(ctx, c)
}

// fetch returns nil only if the stream does not exist.
func (m *contractModel) fetch(ctx context.Context, c *operation) (*v1.StreamContract, error) {
	response, err := c.schemas.GetStreamContract(ctx, &v1.GetStreamContractRequest{Stream: m.ref()})
	if isNotFound(err) {
		return nil, nil
	}
	contract := &v1.StreamContract{}
	proto.Merge(contract, response.GetContract())
	return contract, err
}

func (m *contractModel) setFrom(row *v1.StreamContract) { readMessage(m, row) }

func (m *contractModel) put(ctx context.Context, c *operation, before *contractModel, current *v1.StreamContract) error {
	_, isInherited := c.deletedContracts.Load(m.key())
	if before == nil && !isInherited && proto.Size(current) > 0 && !matchesAny(current, m) {
		return errAlreadyExists
	}
	if before != nil && !matchesAny(current, before, m) {
		return errStalePlan
	}
	_, err := c.schemas.PutStreamContract(ctx, &v1.PutStreamContractRequest{Stream: m.ref(), Contract: writeMessage(m, &v1.StreamContract{})})
	return err
}

func (m *contractModel) remove(ctx context.Context, c *operation) error {
	if _, isStreamDeleted := c.deletedContracts.Load(m.key()); isStreamDeleted {
		c.deletedContracts.Store(m.key(), deletedContract{})
	}
	_, err := c.schemas.PutStreamContract(ctx, &v1.PutStreamContractRequest{Stream: m.ref(), Contract: &v1.StreamContract{}})
	if isNotFound(err) {
		return nil
	}
	return err
}

// deletedContract is the contract that a stream had when it was deleted, or the error of reading it.
type deletedContract struct {
	contract *v1.StreamContract
	err      error
}

// inheritContract gives a new stream the contract of the one that it replaces. Terraform plans no change for the contract's resource,
// which has only the stream's name. A failure is a warning, because an error would taint the stream.
func (c *clusterClient) inheritContract(ctx context.Context, stream *streamModel, diags *diag.Diagnostics) {
	saved, _ := c.deletedContracts.Load(stream.key())
	old, isReplaced := saved.(deletedContract)
	if !isReplaced {
		return
	}
	if proto.Size(old.contract) > 0 {
		_, old.err = c.schemas.PutStreamContract(ctx, &v1.PutStreamContractRequest{Stream: stream.ref(), Contract: old.contract})
	}
	diags.AddWarning("The stream "+stream.key()+" was replaced", replacementEffects)
	if old.err != nil && !hasReason(old.err, meridian.ReasonVersionUnsupported) {
		diags.AddWarning("The new stream "+stream.key()+" has no contract", "It accepts any event. To restore a meridian_stream_contract, apply again.\n\n"+errorDetail(old.err))
	}
}
