// The filter of a consumer group or work queue. Terraform manages it only while it is configured.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// setFilterFrom copies a filter that is configured or being imported.
func (p *GroupFields) setFilterFrom(group *v1.Group, isImported bool) {
	if !p.Filter.IsNull() || isImported && group.GetFilter() != "" {
		p.Filter = types.StringValue(group.GetFilter())
	}
}

// checkFilter must precede every request with a filter, because nodes of earlier releases ignore the field.
func (c *clusterClient) checkFilter(ctx context.Context, filter string) error {
	if filter == "" {
		return nil
	}
	// The check reads no state, so it need not be part of a dry run.
	if c.dryRun != nil {
		c = c.dryRun.live
	}
	_, err := c.groups.CheckFilter(ctx, &v1.CheckFilterRequest{Filter: filter})
	return err
}

// updateFilter sets the configured filter, or removes one that is no longer configured.
func (p *GroupFields) updateFilter(ctx context.Context, c *operation, before *GroupFields) error {
	if p.Filter.Equal(before.Filter) {
		return nil
	}
	filter := p.Filter.ValueString()
	err := c.checkFilter(ctx, filter)
	if err == nil {
		_, err = c.groups.UpdateGroup(ctx, &v1.UpdateGroupRequest{Stream: p.ref(), Group: p.Name.ValueString(), Filter: &filter})
	}
	return err
}
