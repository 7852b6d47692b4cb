// Resets a queue's settings to their defaults when they are removed from the configuration.

package provider

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

// queueSetting is an attribute that PutQueue sets.
type queueSetting struct {
	name                string
	value, defaultValue attr.Value
}

func (m *queueModel) allSettings() []queueSetting {
	deadLetters := m.defaultDeadLetters()
	if m.DeadLetters.ValueString() == m.legacyDeadLetters() {
		deadLetters = m.legacyDeadLetters()
	}
	return []queueSetting{
		{"dead_letters", m.DeadLetters, types.StringValue(deadLetters)},
		{"delay_ms", m.DelayMs, types.Int64Value(0)},
		{"lease_ms", m.LeaseMs, types.Int64Value(30_000)},
		{"max_tries", m.MaxTries, types.Int64Value(5)},
		{"ordered_by_key", m.OrderedByKey, types.BoolValue(false)},
		{"retry_after_ms", m.RetryAfterMs, types.Int64Value(1000)},
	}
}

func (m *queueModel) defaultDeadLetters() string {
	return m.Stream.ValueString() + "." + strings.ReplaceAll(m.Name.ValueString(), ".", "_") + ".dead"
}

// legacyDeadLetters is the default of version 0.2.0, which existing queues keep. It differs if the queue's name has a dot.
func (m *queueModel) legacyDeadLetters() string {
	return m.Stream.ValueString() + "." + m.Name.ValueString() + ".dead"
}

// customSettings returns the names of the settings that differ from their defaults.
func (m *queueModel) customSettings() []attr.Value {
	names := []attr.Value{}
	for _, setting := range m.allSettings() {
		if !setting.value.IsNull() && !setting.value.Equal(setting.defaultValue) {
			names = append(names, types.StringValue(setting.name))
		}
	}
	return names
}

// planSettings resets the settings that were removed from the block; m is the prior state. The state has a value for every setting, configured
// or not, so managed_settings records which ones were. Private state would not do: Terraform does not save it after a plan without changes.
func (m *queueModel) planSettings(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var config queueModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &config)) {
		return
	}
	// Provider 0.2.0 did not record managed_settings.
	isUnrecorded := !req.State.Raw.IsNull() && m.Managed.IsNull()
	for _, setting := range config.allSettings() {
		isNamed, attributePath := types.StringValue(setting.name).Equal, path.Root(setting.name)
		switch {
		case !setting.value.IsNull():
		case slices.ContainsFunc(m.Managed.Elements(), isNamed):
			resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, attributePath, setting.defaultValue)...)
		case isUnrecorded && slices.ContainsFunc(m.customSettings(), isNamed):
			resp.Diagnostics.AddAttributeWarning(attributePath, "The queue "+m.key()+" keeps its "+setting.name, fmt.Sprintf(
				"The state was written by an older provider version, which did not record whether Terraform manages this setting. To reset it, set %s = %s.", setting.name, setting.defaultValue))
		}
	}
	if isUnrecorded && resp.Plan.Raw.Equal(req.State.Raw) {
		// Upgrading the provider alone must not plan a change.
		return
	}
	managed := types.SetUnknown(types.StringType)
	if req.Config.Raw.IsFullyKnown() {
		managed = types.SetValueMust(types.StringType, config.customSettings())
	}
	resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("managed_settings"), managed)...)
}
