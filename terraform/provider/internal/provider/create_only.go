// The plan modifier of attributes that apply only when a resource is created.

package provider

import (
	"context"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
)

// createOnly keeps the state's value, if there is one. The attribute must be optional and computed.
type createOnly struct{}

func (createOnly) Description(context.Context) string { return "Ignored once the resource exists." }

func (c createOnly) MarkdownDescription(ctx context.Context) string { return c.Description(ctx) }

func (createOnly) PlanModifyString(_ context.Context, req planmodifier.StringRequest, resp *planmodifier.StringResponse) {
	if resp.PlanValue = req.StateValue; req.StateValue.IsNull() {
		resp.PlanValue = req.ConfigValue
	}
}

func (createOnly) PlanModifyList(_ context.Context, req planmodifier.ListRequest, resp *planmodifier.ListResponse) {
	if resp.PlanValue = req.StateValue; req.StateValue.IsNull() {
		resp.PlanValue = req.ConfigValue
	}
}
