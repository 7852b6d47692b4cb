// Deletion protection for consumer groups and work queues.

package provider

import (
	"context"
	"errors"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/types"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// protectedByDefaultKey is the private state key that is set if Terraform enabled deletion protection by default. Only in that case does
// Terraform disable it again, to delete a group or queue that has no positions.
const protectedByDefaultKey = "protected_by_default"

// plannedGroupProtection returns the planned effective_deletion_protection of a group or queue, by the same rules as for a stream.
func (c *clusterClient) plannedGroupProtection(ctx context.Context, isNew bool, state, plan *GroupFields, diags *diag.Diagnostics) types.Bool {
	off := types.BoolValue(false)
	if plan.DeletionProtection.IsUnknown() || plan.DeletionProtection.Equal(off) {
		return plan.DeletionProtection
	}
	isUnmanaged := !isNew && plan.DeletionProtection.IsNull() && !state.DeletionProtection.Equal(off)
	if isUnmanaged || state.EffectiveProtection.ValueBool() {
		return state.EffectiveProtection
	}
	return c.canProtect(ctx, diags)
}

// applyProtection sets the planned deletion protection in the cluster. On failure it restores the previous value in the plan.
func (c *clusterClient) applyProtection(ctx context.Context, wasProtected bool, plan *GroupFields, private privateState, diags *diag.Diagnostics) bool {
	if !plan.DeletionProtection.IsNull() {
		diags.Append(private.SetKey(ctx, protectedByDefaultKey, nil)...)
	}
	if plan.EffectiveProtection.ValueBool() == wasProtected {
		return true
	}
	if err := c.setProtection(ctx, plan, !wasProtected); err != nil {
		report(diags, "The deletion protection of "+plan.key()+" was not changed", err, groupErrorPaths)
		plan.EffectiveProtection = types.BoolValue(wasProtected)
		return false
	}
	if plan.DeletionProtection.IsNull() {
		diags.Append(private.SetKey(ctx, protectedByDefaultKey, []byte("true"))...)
	}
	return true
}

func (c *clusterClient) setProtection(ctx context.Context, fields *GroupFields, enabled bool) error {
	_, err := c.groups.UpdateGroup(ctx, &v1.UpdateGroupRequest{Stream: fields.ref(), Group: fields.Name.ValueString(), DeletionProtection: &enabled})
	return err
}

// checkDeletable reports an error if a group or queue is protected. mustUnprotect is true if the default protection must be disabled
// before the deletion.
func (c *clusterClient) checkDeletable(ctx context.Context, fields *GroupFields, private privateState, diags *diag.Diagnostics) (allowed, mustUnprotect bool) {
	protected := fields.DeletionProtection.ValueBool()
	if fields.DeletionProtection.IsNull() && c != nil {
		group, err := c.group(ctx, fields)
		// The check is repeated before the deletion, when the cluster is known.
		if err != nil && !errors.Is(err, errUnconfigured) {
			report(diags, "The committed positions of "+fields.key()+" could not be read", err, groupErrorPaths)
			return false, false
		}
		encoded, more := private.GetKey(ctx, protectedByDefaultKey)
		diags.Append(more...)
		mustUnprotect = group.GetDeletionProtection()
		protected = hasPositions(group) || mustUnprotect && len(encoded) == 0
	}
	if protected {
		diags.AddAttributeError(path.Root("deletion_protection"), fields.key()+" is protected from deletion",
			"Deleting it would discard its committed positions, so events would be processed again or skipped.\n\n"+
				"If you only renamed the block, add a `moved` block. To stop managing it with Terraform, use a `removed` block or `terraform state rm`. "+
				"To delete or replace it, set deletion_protection = false and apply that change first.")
	}
	return !protected, mustUnprotect
}

// hasPositions reports whether a group or queue has moved past any event.
func hasPositions(group *v1.Group) bool {
	// A queue reports its positions only as a cursor, which stays before events that are not finished.
	cursor, _ := meridian.CursorOf(group.GetCursor())
	counts := group.GetQueueCounts()
	return !cursor.IsAtStart() ||
		slices.ContainsFunc(group.GetCommitted(), func(lane *v1.CommittedLane) bool { return lane.GetNext() > 0 }) ||
		counts.GetLeased()+counts.GetDelayed()+counts.GetDead() > 0
}
