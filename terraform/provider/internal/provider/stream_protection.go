// Deletion protection for streams.

package provider

import (
	"context"
	"errors"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// plannedProtection returns the planned effective_deletion_protection of a stream. Terraform's own check uses deletion_protection, which
// a refresh never changes, so turning the cluster's protection off by hand does not let Terraform delete the stream.
func (r *streamResource) plannedProtection(ctx context.Context, config tfsdk.Config, state, plan *streamModel, diags *diag.Diagnostics) types.Bool {
	if !plan.DeletionProtection.ValueBool() {
		return plan.DeletionProtection
	}
	var configured types.Bool
	diags.Append(config.GetAttribute(ctx, path.Root("deletion_protection"), &configured)...)
	// Like every setting that is not configured, the protection keeps its value in the cluster.
	isUnmanaged := configured.IsNull() && state.DeletionProtection.ValueBool() && !state.EffectiveProtection.IsNull()
	if isUnmanaged || state.EffectiveProtection.ValueBool() {
		return state.EffectiveProtection
	}
	return r.canProtect(ctx, diags)
}

// canProtect reports whether every node enforces deletion protection. It is unknown until the provider is configured.
func (c *clusterClient) canProtect(ctx context.Context, diags *diag.Diagnostics) types.Bool {
	supported, err := c.supports(ctx, deletionProtectionLevel)
	if err == nil {
		return types.BoolValue(supported)
	}
	if !errors.Is(err, errUnconfigured) {
		report(diags, "The cluster's version could not be read", err, nil)
	}
	return types.BoolUnknown()
}

// rejectIfProtected reports an error if the stream is protected from deletion.
func (m *streamModel) rejectIfProtected(diags *diag.Diagnostics) {
	if m.DeletionProtection.ValueBool() {
		diags.AddAttributeError(path.Root("deletion_protection"), "The stream "+m.key()+" is protected from deletion",
			"Deleting the stream would delete its events in every region.\n\n"+
				"If you only changed the block's name or key, add a `moved` block to keep the stream. "+
				"To stop managing it with Terraform, use a `removed` block or `terraform state rm`. "+
				"To delete it, set deletion_protection = false and apply that change first.")
	}
}
