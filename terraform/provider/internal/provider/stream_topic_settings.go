// The max_message_bytes and cleanup_policy attributes of meridian_stream. The cluster stores both as labels. The provider reads and writes
// those labels, which nodes of every release accept.

package provider

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

const (
	messageBytesLabel  = "kafka.max.message.bytes"
	cleanupPolicyLabel = "kafka.cleanup.policy"
	// messageBytesLimit is the largest size limit that takes effect.
	messageBytesLimit = 8 << 20
)

var cleanupPolicies = []string{"delete", "compact", "compact,delete"}

// Both attributes are computed only so that a plan can keep an imported value. See planTopicSettings.

func maxMessageBytes() schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Computed: true, Validators: []validator.Int64{rangeValidator("max_message_bytes")},
		MarkdownDescription: "Maximum size of an event, in bytes. Defaults to 1 MiB; at most 8 MiB. For Kafka producers, this also limits the batch size. " +
			"A value below 1 MiB applies only to Kafka producers. Stored as the label `" + messageBytesLabel + "`."}
}

func cleanupPolicy() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Computed: true, Validators: []validator.String{stringvalidator.OneOf(cleanupPolicies...)},
		MarkdownDescription: "Kafka's cleanup policy: `delete` (the default), `compact` or `compact,delete`. With `compact`, Kafka producers must set a key. " +
			"Events are never compacted, and the stream's retention applies with every policy. Stored as the label `" + cleanupPolicyLabel + "`."}
}

// parseMessageBytes converts a label's value to max_message_bytes. It returns null if the attribute cannot have that value.
func parseMessageBytes(text string) types.Int64 {
	bytes, err := strconv.ParseInt(text, 10, 64)
	if err != nil || bytes < 1 || bytes > messageBytesLimit {
		return types.Int64Null()
	}
	return types.Int64Value(bytes)
}

// parseCleanupPolicy converts a label's value to cleanup_policy. It returns null if the attribute cannot have that value.
func parseCleanupPolicy(text string) types.String {
	entries := strings.Split(text, ",")
	for i, entry := range entries {
		entries[i] = strings.TrimSpace(entry)
	}
	slices.Sort(entries)
	if policy := strings.Join(slices.Compact(entries), ","); slices.Contains(cleanupPolicies, policy) {
		return types.StringValue(policy)
	}
	return types.StringNull()
}

// topicSetting is the value of an attribute that is stored as a label.
type topicSetting struct {
	attribute, label string
	value            attr.Value
	// text is the value as a label.
	text string
	// isReset marks the zero value, which withDefaultsForRemoved uses to remove the label.
	isReset bool
	matches func(label string) bool
}

// topicSettings returns the settings that are not null.
func (m *streamModel) topicSettings() []topicSetting {
	bytes, policy := m.MaxMessageBytes, m.CleanupPolicy
	return slices.DeleteFunc([]topicSetting{
		{"max_message_bytes", messageBytesLabel, bytes, strconv.FormatInt(bytes.ValueInt64(), 10), bytes.ValueInt64() == 0,
			func(label string) bool { return parseMessageBytes(label).Equal(bytes) }},
		{"cleanup_policy", cleanupPolicyLabel, policy, policy.ValueString(), policy.ValueString() == "",
			func(label string) bool { return parseCleanupPolicy(label).Equal(policy) }},
	}, func(setting topicSetting) bool { return setting.value.IsNull() })
}

// ValidateConfig rejects an attribute that contradicts its label.
func (r *streamResource) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	var config streamModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &config)) {
		return
	}
	for _, setting := range config.topicSettings() {
		label, isSet := config.Labels.Elements()[setting.label].(types.String)
		if isSet && !label.IsUnknown() && !setting.value.IsUnknown() && !setting.matches(label.ValueString()) {
			resp.Diagnostics.AddAttributeError(path.Root(setting.attribute), "Conflicting values for "+setting.attribute,
				fmt.Sprintf("%s is %s, but the label %q, which stores the same setting, is %s. Remove the label from `labels`.",
					setting.attribute, setting.value, setting.label, label))
		}
	}
}

// withTopicSettings returns labels with the attributes written into them. A label that already has the value keeps its spelling.
func (m *streamModel) withTopicSettings(labels types.Map) types.Map {
	if labels.IsUnknown() {
		return labels
	}
	merged := map[string]attr.Value{}
	maps.Copy(merged, labels.Elements())
	for _, setting := range m.topicSettings() {
		label, _ := merged[setting.label].(types.String)
		switch {
		case setting.value.IsUnknown() || label.IsUnknown():
			merged[setting.label] = types.StringUnknown()
		case setting.isReset:
			delete(merged, setting.label)
		case !setting.matches(label.ValueString()):
			merged[setting.label] = types.StringValue(setting.text)
		}
	}
	return types.MapValueMust(types.StringType, merged)
}

// planTopicSettings plans the attributes as they are configured. An import cannot know whether the configuration uses the attribute or the
// label, so it sets both. The plan keeps the form that is not configured for as long as the other form is unchanged.
func (m *streamModel) planTopicSettings(ctx context.Context, config tfsdk.Config, state *streamModel, diags *diag.Diagnostics) {
	diags.Append(config.GetAttribute(ctx, path.Root("max_message_bytes"), &m.MaxMessageBytes)...)
	diags.Append(config.GetAttribute(ctx, path.Root("cleanup_policy"), &m.CleanupPolicy)...)
	isUnchanged := func(key string) bool {
		label, isSet := m.Labels.Elements()[key]
		prior, wasSet := state.Labels.Elements()[key]
		return isSet && wasSet && label.Equal(prior)
	}
	if m.MaxMessageBytes.IsNull() && isUnchanged(messageBytesLabel) {
		m.MaxMessageBytes = state.MaxMessageBytes
	}
	if m.CleanupPolicy.IsNull() && isUnchanged(cleanupPolicyLabel) {
		m.CleanupPolicy = state.CleanupPolicy
	}
	if !m.Labels.IsNull() && !state.Labels.IsNull() && m.withTopicSettings(m.Labels).Equal(state.Labels) {
		m.Labels = state.Labels
	}
}

// setLabelsFrom copies the labels and the topic settings that are configured or being imported from the cluster. `labels` omits a label that
// only its attribute manages.
func (m *streamModel) setLabelsFrom(labels map[string]string, imported bool) {
	if imported || !m.MaxMessageBytes.IsNull() {
		m.MaxMessageBytes = parseMessageBytes(labels[messageBytesLabel])
	}
	if imported || !m.CleanupPolicy.IsNull() {
		m.CleanupPolicy = parseCleanupPolicy(labels[cleanupPolicyLabel])
	}
	managed := m.EffectiveLabels.Elements()
	for _, setting := range m.topicSettings() {
		if _, isListed := m.Labels.Elements()[setting.label]; !isListed && !imported {
			delete(managed, setting.label)
		}
	}
	if imported && len(labels) > 0 || !m.Labels.IsNull() {
		m.Labels = types.MapValueMust(types.StringType, managed)
	}
}
