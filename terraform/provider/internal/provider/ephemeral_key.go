// The ephemeral meridian_api_key resource.

package provider

import (
	"context"
	"encoding/json"

	"github.com/hashicorp/terraform-plugin-framework/ephemeral"
	"github.com/hashicorp/terraform-plugin-framework/ephemeral/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// ephemeralKey is an API key that lasts for one Terraform run, for example for another provider or a provisioner.
type ephemeralKey struct{ *clusterClient }

type ephemeralKeyModel struct {
	Principal types.String `tfsdk:"principal"`
	ExpiresIn types.String `tfsdk:"expires_in"`
	ID        types.String `tfsdk:"id"`
	Secret    types.String `tfsdk:"secret"`
}

// defaultEphemeralLifetime outlasts a long apply, but lets the key expire soon after a crashed one.
const defaultEphemeralLifetime = "1h"

func (k *ephemeralKey) Metadata(_ context.Context, req ephemeral.MetadataRequest, resp *ephemeral.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_api_key"
}

func (k *ephemeralKey) Schema(_ context.Context, _ ephemeral.SchemaRequest, resp *ephemeral.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "A temporary API key that is revoked at the end of the plan or apply. It is never stored in a plan or in the state. " +
			"For a long-lived key, use the `meridian_api_key` resource.",
		Attributes: map[string]schema.Attribute{
			"principal": schema.StringAttribute{Required: true, MarkdownDescription: "Principal that the key authenticates as: `service:NAME` or `user:NAME@example.com`.",
				Validators: []validator.String{principalValidator}},
			"expires_in": schema.StringAttribute{Optional: true, Validators: []validator.String{durationValidator},
				MarkdownDescription: "Lifetime of the key, in case Terraform cannot revoke it. Defaults to `" + defaultEphemeralLifetime + "`."},
			"id":     schema.StringAttribute{Computed: true, MarkdownDescription: "ID of the key."},
			"secret": schema.StringAttribute{Computed: true, Sensitive: true, MarkdownDescription: "Secret of the key."},
		},
	}
}

func (k *ephemeralKey) Configure(_ context.Context, req ephemeral.ConfigureRequest, resp *ephemeral.ConfigureResponse) {
	k.clusterClient = clientFrom(req.ProviderData, &resp.Diagnostics)
}

func (k *ephemeralKey) Open(ctx context.Context, req ephemeral.OpenRequest, resp *ephemeral.OpenResponse) {
	var model ephemeralKeyModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &model)) {
		return
	}
	lifetime := defaultEphemeralLifetime
	if !model.ExpiresIn.IsNull() {
		lifetime = model.ExpiresIn.ValueString()
	}
	key, secret, err := k.issueKey(ctx, model.Principal.ValueString(), lifetime)
	if err != nil {
		report(&resp.Diagnostics, "No API key was created for "+model.Principal.ValueString(), err, keyErrorPaths)
		return
	}
	model.ID, model.Secret = types.StringValue(key.GetId()), types.StringValue(secret)
	encoded, _ := json.Marshal(key.GetId())
	resp.Diagnostics.Append(resp.Private.SetKey(ctx, "id", encoded)...)
	resp.Diagnostics.Append(resp.Result.Set(ctx, &model)...)
}

func (k *ephemeralKey) Close(ctx context.Context, req ephemeral.CloseRequest, resp *ephemeral.CloseResponse) {
	encoded, diags := req.Private.GetKey(ctx, "id")
	var id string
	if appendOK(&resp.Diagnostics, diags) && json.Unmarshal(encoded, &id) == nil {
		k.revoke(ctx, id, &resp.Diagnostics)
	}
}
