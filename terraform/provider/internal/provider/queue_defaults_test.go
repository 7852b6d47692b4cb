package provider

import (
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestTheStateOfAnOlderProviderPlansNoChange(t *testing.T) {
	queue := &queueResource{}
	encode := func(model queueModel) tfsdk.State {
		state := tfsdk.State{Schema: schemaOf(queue)}
		if diags := state.Set(t.Context(), &model); diags.HasError() {
			t.Fatal(diags)
		}
		return state
	}
	block := queueModel{MaxTries: types.Int64Value(3), Managed: types.SetNull(types.StringType)}
	block.Stream, block.Name = types.StringValue("orders"), types.StringValue("mails.eu")
	prior := block
	// The lease was set with the CLI, outside Terraform.
	readMessage(&prior, &v1.QueueSettings{LeaseMs: 60_000, MaxTries: 3, RetryAfterMs: 1000, DeadLetters: "orders.mails.eu.dead"})
	state, config := encode(prior), encode(block)
	resp := resource.ModifyPlanResponse{Plan: tfsdk.Plan(state)}
	queue.ModifyPlan(t.Context(), resource.ModifyPlanRequest{State: state, Plan: resp.Plan, Config: tfsdk.Config(config)}, &resp)
	if !resp.Plan.Raw.Equal(state.Raw) {
		t.Errorf("the plan is %v", resp.Plan.Raw)
	}
	if len(resp.Diagnostics) != 1 || resp.Diagnostics[0].Summary() != "The queue /orders@mails.eu keeps its lease_ms" {
		t.Errorf("the plan says %v", resp.Diagnostics)
	}
}
