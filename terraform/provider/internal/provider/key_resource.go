// The meridian_api_key resource, including key rotation.

package provider

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/listvalidator"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// keyResource is an API key. Its secret goes to one destination: a file, a command, or the state.
type keyResource struct{ baseResource }

type keyModel struct {
	Principal    types.String `tfsdk:"principal"`
	File         types.String `tfsdk:"file"`
	Command      types.List   `tfsdk:"command"`
	StoreInState types.Bool   `tfsdk:"store_in_state"`
	Secret       types.String `tfsdk:"secret"`
	ExpiresIn    types.String `tfsdk:"expires_in"`
	RenewBefore  types.String `tfsdk:"renew_before"`
	ID           types.String `tfsdk:"id"`
	ExpiresAt    types.String `tfsdk:"expires_at"`
}

type keyIdentity struct {
	ID types.String `tfsdk:"id"`
}

func (r *keyResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_api_key"
	resp.ResourceBehavior.MutableIdentity = true
}

func (r *keyResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	useState := []planmodifier.String{stringplanmodifier.UseStateForUnknown()}
	durationValidators := []validator.String{durationValidator}
	resp.Schema = schema.Schema{
		MarkdownDescription: "An API key for a service account or a user. The cluster returns the secret only once, so set exactly one of `file`, `command` and " +
			"`store_in_state` to store it. Switching between these, or changing the command, creates a new key. " +
			"The old key then stays valid until it expires or this resource is deleted. Import a key by its ID; the secret is not imported.",
		Attributes: map[string]schema.Attribute{
			"principal": schema.StringAttribute{Required: true, MarkdownDescription: "Principal that the key authenticates as: " +
				"`service:NAME` or `user:NAME@example.com`. Changing it replaces the key.",
				Validators: []validator.String{principalValidator}},
			"file": schema.StringAttribute{Optional: true, MarkdownDescription: "File that the secret is written to when the key is created, readable only by " +
				"its owner. If the file holds an older key of the same principal, it is overwritten. " +
				"A key that the cluster does not recognise is saved with the suffix `.old`. Any other content causes an error. " +
				"You can move the file away afterwards. Changing the path moves the file, if it still exists."},
			"command": schema.ListAttribute{Optional: true, ElementType: types.StringType,
				Validators: []validator.List{listvalidator.SizeAtLeast(1), listvalidator.NoNullValues()},
				MarkdownDescription: "Command and arguments to run, without a shell, whenever a key is created. " +
					"The command receives the secret on standard input. Example: `[\"vault\", \"kv\", \"put\", \"secret/billing\", \"key=-\"]`. " +
					"If the command fails, the key is revoked."},
			"store_in_state": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Set to `true` to store the secret in the `secret` attribute, for use by another provider's resource. " +
					"Anyone who can read the state can then read the key."},
			"secret": schema.StringAttribute{Computed: true, Sensitive: true, PlanModifiers: useState, MarkdownDescription: "Secret of the key if `store_in_state` is `true`; otherwise null."},
			"expires_in": schema.StringAttribute{Optional: true, Validators: durationValidators,
				MarkdownDescription: "Lifetime of the key, such as `90d`. By default, the key never expires. Changing it replaces the key."},
			"renew_before": schema.StringAttribute{Optional: true, Validators: durationValidators,
				MarkdownDescription: "How long before expiry an apply rotates the key, such as `14d`. Defaults to the last third of the key's lifetime. " +
					"The old key stays valid until it expires; deploy the new key before then."},
			"id":         schema.StringAttribute{Computed: true, PlanModifiers: useState, MarkdownDescription: "ID of the key. The ID is not secret."},
			"expires_at": schema.StringAttribute{Computed: true, PlanModifiers: useState, MarkdownDescription: "Expiry time of the key. Null if the key never expires."},
		},
	}
}

func (r *keyResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityschema.Schema{Attributes: map[string]identityschema.Attribute{
		"id": identityschema.StringAttribute{RequiredForImport: true, Description: "ID of the key."},
	}}
}

// ValidateConfig requires exactly one destination for the secret, and rejects a key that would be due for rotation as soon as it is
// created.
func (r *keyResource) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	var config keyModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &config)) {
		return
	}
	known, unknown := 0, config.File.IsUnknown() || config.Command.IsUnknown() || config.StoreInState.IsUnknown()
	for _, isSet := range []bool{!config.File.IsNull(), !config.Command.IsNull(), config.StoreInState.ValueBool()} {
		if isSet {
			known++
		}
	}
	if known != 1 && !unknown {
		resp.Diagnostics.AddError("Choose one place to store the API key's secret", "Set exactly one of `file`, `command` and `store_in_state = true`.")
	}
	lifetime, lifetimeErr := parseDuration(config.ExpiresIn.ValueString())
	renewBefore, renewErr := parseDuration(config.RenewBefore.ValueString())
	if lifetimeErr == nil && renewErr == nil && renewBefore >= lifetime {
		resp.Diagnostics.AddAttributeError(path.Root("renew_before"), "Every apply would replace this API key",
			fmt.Sprintf("The key is valid for %s and would be rotated %s before it expires. Set renew_before to less than expires_in.",
				config.ExpiresIn.ValueString(), config.RenewBefore.ValueString()))
	}
}

// ModifyPlan replaces the key if an immutable attribute changes, and rotates it if it is due or its destination changes.
func (r *keyResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if req.Plan.Raw.IsNull() || req.State.Raw.IsNull() {
		return
	}
	var state, plan keyModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	replace := func(name, reason string) {
		resp.RequiresReplace.Append(path.Root(name))
		resp.Diagnostics.AddAttributeWarning(path.Root(name), "The API key "+state.ID.ValueString()+" will be replaced", reason)
	}
	if !state.Principal.Equal(plan.Principal) {
		replace("principal", "The principal of an API key cannot be changed.")
	}
	// An imported key has no destination, and its expires_in is unknown.
	imported := state.File.IsNull() && state.Command.IsNull() && !state.StoreInState.ValueBool()
	if !imported && !state.ExpiresIn.Equal(plan.ExpiresIn) {
		replace("expires_in", "The expiry time of an API key cannot be changed. The old key is revoked immediately.")
	}
	// The cluster cannot reveal a secret again, so another destination needs another key.
	isRedirected := !plan.Command.Equal(state.Command) || plan.StoreInState.IsUnknown() || plan.StoreInState.ValueBool() != state.StoreInState.ValueBool()
	if isRedirected || state.isDue(&plan) {
		plan.ID, plan.ExpiresAt, plan.Secret = types.StringUnknown(), types.StringUnknown(), types.StringUnknown()
		resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
	} else if imported {
		resp.Diagnostics.AddWarning("The imported API key "+state.ID.ValueString()+" is left unchanged",
			"The secret of an imported key is unknown, so nothing is written to `file`, and `expires_in` applies only to the next key. "+
				"To create a new key now, apply with -replace.")
	}
}

// isDue reports whether the key is due for rotation.
func (m *keyModel) isDue(plan *keyModel) bool {
	expiry, err := time.Parse(time.RFC3339, m.ExpiresAt.ValueString())
	if err != nil {
		return false
	}
	renewBefore, err := parseDuration(plan.RenewBefore.ValueString())
	if err != nil {
		lifetime, _ := parseDuration(plan.ExpiresIn.ValueString())
		renewBefore = lifetime / 3
	}
	return !time.Now().Add(renewBefore).Before(expiry)
}

func (r *keyResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan keyModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) || !r.createKey(ctx, &plan, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, keyIdentity{plan.ID})...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

// createKey issues a key and delivers its secret. It reports whether it succeeded.
func (r *keyResource) createKey(ctx context.Context, plan *keyModel, diags *diag.Diagnostics) bool {
	plan.Secret = types.StringNull()
	// A dry run must neither write the file nor run the command.
	if plan.StoreInState.ValueBool() || r.dryRun != nil {
		return r.deliver(ctx, plan, "store_in_state", diags, func(secret string) error {
			plan.Secret = types.StringValue(secret)
			return nil
		})
	}
	if !plan.Command.IsNull() {
		var arguments []string
		return appendOK(diags, plan.Command.ElementsAs(ctx, &arguments, false)) &&
			r.deliver(ctx, plan, "command", diags, func(secret string) error { return pipeSecret(ctx, arguments, secret, r.timeout) })
	}
	if r.claimFile(plan.File.ValueString()) {
		diags.AddAttributeError(path.Root("file"), "Two API keys use the same file",
			"Another key was just written to "+plan.File.ValueString()+", and its secret would be overwritten. Use a separate file for each key.")
		return false
	}
	// Open the file before issuing the key, because a key whose secret is lost is useless.
	file, err := openSecretFile(plan.File.ValueString())
	if err != nil {
		diags.AddAttributeError(path.Root("file"), "Cannot write the API key's secret to the file", err.Error())
		return false
	}
	defer file.discard()
	if old := keyIDInFile(plan.File.ValueString()); old != "" {
		known, err := r.keys.get(ctx, old)
		if err != nil {
			report(diags, "No API key was created for "+plan.Principal.ValueString(), err, keyErrorPaths)
			return false
		}
		if known != nil && known.GetPrincipal() != plan.Principal.ValueString() {
			diags.AddAttributeError(path.Root("file"), "The file contains another principal's API key",
				fmt.Sprintf("%s contains the key %s of %s, and its secret would be overwritten. Use a different file.", plan.File.ValueString(), old, known.GetPrincipal()))
			return false
		}
		file.backUpOld = known == nil
	}
	return r.deliver(ctx, plan, "file", diags, file.commit)
}

// deliver issues a key and hands its secret to store. A key whose secret is not stored is revoked.
func (r *keyResource) deliver(ctx context.Context, plan *keyModel, attribute string, diags *diag.Diagnostics, store func(secret string) error) bool {
	key, secret, err := r.issueKey(ctx, plan.Principal.ValueString(), plan.ExpiresIn.ValueString())
	if err != nil {
		report(diags, "No API key was created for "+plan.Principal.ValueString(), err, keyErrorPaths)
		return false
	}
	if err := store(secret); err != nil {
		diags.AddAttributeError(path.Root(attribute), "The API key's secret could not be stored, so the key is revoked", err.Error())
		r.revoke(ctx, key.GetId(), diags)
		return false
	}
	plan.setFrom(key)
	return true
}

// claimFile reserves a key file, and reports whether another key has already reserved it in this run.
func (r *keyResource) claimFile(file string) bool {
	var wasClaimed bool
	absolute, err := filepath.Abs(file)
	if err != nil {
		absolute = file
	}
	_ = r.locks.withLock("file "+absolute, func(written *bool) error {
		wasClaimed, *written = *written, true
		return nil
	})
	return wasClaimed
}

var keyErrorPaths = errorPaths{
	"BAD_NAME":         path.Root("principal"),
	"CATALOG_REFUSED":  path.Root("principal"),
	"INVALID_ARGUMENT": path.Root("principal"),
}

// issueKey creates an API key and returns it with its secret. If lifetime is empty, the key never expires.
func (c *clusterClient) issueKey(ctx context.Context, principal, lifetime string) (*v1.ApiKey, string, error) {
	request := &v1.CreateApiKeyRequest{Principal: principal}
	if lifetime != "" {
		span, err := parseDuration(lifetime)
		if err != nil {
			return nil, "", err
		}
		request.ExpiresAtMs = uint64(time.Now().Add(span).UnixMilli())
	}
	response, err := c.access.CreateApiKey(ctx, request)
	if err == nil {
		c.keys.put(response.GetKey().GetId(), response.GetKey())
	}
	return response.GetKey(), response.GetSecret(), err
}

// revoke revokes an API key. A key that no longer exists is not an error.
func (c *clusterClient) revoke(ctx context.Context, id string, diags *diag.Diagnostics) {
	if _, err := c.access.RevokeApiKey(ctx, &v1.RevokeApiKeyRequest{Id: id}); err != nil {
		report(diags, "The API key "+id+" was not revoked and is still valid", err, nil)
		return
	}
	c.keys.remove(id)
}

// setFrom copies the key's attributes from the cluster's response.
func (m *keyModel) setFrom(key *v1.ApiKey) {
	m.ID, m.Principal = types.StringValue(key.GetId()), types.StringValue(key.GetPrincipal())
	m.ExpiresAt = types.StringNull()
	if expiry := key.GetExpiresAtMs(); expiry > 0 {
		m.ExpiresAt = types.StringValue(time.UnixMilli(int64(expiry)).UTC().Format(time.RFC3339))
	}
}

func (r *keyResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state keyModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, keyIdentity{state.ID})...)
	key, err := r.keys.get(ctx, state.ID.ValueString())
	if err != nil {
		report(&resp.Diagnostics, "The API key "+state.ID.ValueString()+" could not be read", err, nil)
		return
	}
	if key == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	if other := keyIDInFile(state.File.ValueString()); other != "" && other != key.GetId() {
		resp.Diagnostics.AddWarning("The API key "+key.GetId()+" is not in its file",
			state.File.ValueString()+" contains the key "+other+". Two configurations or blocks may be writing to this file. "+
				"Use a separate file for each key, then apply with -replace to replace this key.")
	}
	state.setFrom(key)
	resp.Diagnostics.Append(resp.State.Set(ctx, &state)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

// olderKeysKey is the private state key for the IDs of rotated keys, which stay valid until they expire. Deleting the resource revokes
// them too.
const olderKeysKey = "still_valid"

// Update rotates the key if the plan requires it, and otherwise moves the secret file to its configured path.
func (r *keyResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan keyModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if plan.ID.IsUnknown() {
		older, diags := olderKeys(ctx, req.Private)
		if !appendOK(&resp.Diagnostics, diags) || !r.createKey(ctx, &plan, &resp.Diagnostics) {
			return
		}
		encoded, _ := json.Marshal(append(older, state.ID.ValueString()))
		resp.Diagnostics.Append(resp.Private.SetKey(ctx, olderKeysKey, encoded)...)
		resp.Diagnostics.AddWarning("A new API key was created for "+plan.Principal.ValueString(),
			fmt.Sprintf("The new key is in %s. Deploy it to the applications that use the old key, which is valid until %s.",
				cmp.Or(plan.File.ValueString(), "your secret store"), cmp.Or(state.ExpiresAt.ValueString(), "you run `meridian api-key revoke "+state.ID.ValueString()+"`")))
	} else {
		plan.ID, plan.ExpiresAt, plan.Secret = state.ID, state.ExpiresAt, state.Secret
		from := state.File.ValueString()
		if r.dryRun != nil {
			from = ""
		}
		if err := moveSecretFile(from, plan.File.ValueString(), plan.ID.ValueString()); err != nil {
			resp.Diagnostics.AddAttributeError(path.Root("file"), "Cannot move the API key's secret to the new file", err.Error())
			return
		}
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, keyIdentity{plan.ID})...)
}

func olderKeys(ctx context.Context, private privateState) ([]string, diag.Diagnostics) {
	var older []string
	encoded, diags := private.GetKey(ctx, olderKeysKey)
	if len(encoded) > 0 {
		if err := json.Unmarshal(encoded, &older); err != nil {
			diags.AddError("The Terraform state is corrupt", err.Error())
		}
	}
	return older, diags
}

func (r *keyResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state keyModel
	older, diags := olderKeys(ctx, req.Private)
	if !appendOK(&resp.Diagnostics, diags) || !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	for _, id := range append(older, state.ID.ValueString()) {
		r.revoke(ctx, id, &resp.Diagnostics)
	}
	if !resp.Diagnostics.HasError() && !state.File.IsNull() && r.dryRun == nil {
		removeSecretFile(state.File.ValueString(), state.ID.ValueString())
	}
}

func (r *keyResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	resource.ImportStatePassthroughWithIdentity(ctx, path.Root("id"), path.Root("id"), req, resp)
}
