// The attributes of meridian_stream that the cluster stores as labels: the message size, the cleanup policy, log compaction, local
// retention and the idempotency window. The provider reads and writes those labels, which nodes of every release accept.

package provider

import (
	"context"
	"fmt"
	"maps"
	"reflect"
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
	messageBytesLabel    = "kafka.max.message.bytes"
	cleanupPolicyLabel   = "kafka.cleanup.policy"
	logCompactionLabel   = "meridian.log-compaction"
	deleteRetentionLabel = "kafka.delete.retention.ms"
	minLagLabel          = "kafka.min.compaction.lag.ms"
	maxLagLabel          = "kafka.max.compaction.lag.ms"
	localAgeLabel        = "meridian.local-retention-ms"
	localBytesLabel      = "meridian.local-retention-bytes"
	idempotencyLabel     = "meridian.idempotency-window-ms"
	// messageBytesLimit is the largest size limit that takes effect.
	messageBytesLimit = 8 << 20
)

var cleanupPolicies = []string{"delete", "compact", "compact,delete"}

// These attributes are computed only so that a plan can keep an imported value. See planTopicSettings.

func maxMessageBytes() schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Computed: true, Validators: []validator.Int64{rangeValidator("max_message_bytes")},
		MarkdownDescription: "Maximum size of an event, in bytes. Defaults to 1 MiB; at most 8 MiB. For Kafka producers, this also limits the batch size. " +
			"A value below 1 MiB applies only to Kafka producers. Stored as the label `" + messageBytesLabel + "`."}
}

func cleanupPolicy() schema.StringAttribute {
	return schema.StringAttribute{Optional: true, Computed: true, Validators: []validator.String{stringvalidator.OneOf(cleanupPolicies...)},
		MarkdownDescription: "Kafka's cleanup policy: `delete` (the default), `compact` or `compact,delete`. With `compact`, Kafka producers must set a key. " +
			"Log compaction then removes superseded events; see `log_compaction`. The stream's retention applies with every policy. " +
			"Stored as the label `" + cleanupPolicyLabel + "`."}
}

func logCompaction() schema.BoolAttribute {
	return schema.BoolAttribute{Optional: true, Computed: true,
		MarkdownDescription: "Whether the policy `compact` removes superseded events. Defaults to `true`, unless the stream was imported from Kafka " +
			"or created below feature level 14. Stored as the label `" + logCompactionLabel + "`."}
}

func numberStoredAsLabel(attribute, label, description string) schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Computed: true, Validators: []validator.Int64{rangeValidator(attribute)},
		MarkdownDescription: description + " Stored as the label `" + label + "`."}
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

func parseLogCompaction(text string) attr.Value {
	if text != "on" && text != "off" {
		return types.BoolNull()
	}
	return types.BoolValue(text == "on")
}

func parseAtLeast(minimum int64) func(string) attr.Value {
	return func(text string) attr.Value {
		if number, err := strconv.ParseInt(text, 10, 64); err == nil && number >= minimum {
			return types.Int64Value(number)
		}
		return types.Int64Null()
	}
}

// topicSetting is an attribute that is stored as a label.
type topicSetting struct {
	attribute, label string
	// field points to the attribute in a streamModel.
	field any
	// parse returns null if the attribute cannot have the label's value.
	parse func(label string) attr.Value
}

func (s topicSetting) value() attr.Value {
	return reflect.ValueOf(s.field).Elem().Interface().(attr.Value)
}

func (s topicSetting) set(value attr.Value) {
	reflect.ValueOf(s.field).Elem().Set(reflect.ValueOf(value))
}

func (s topicSetting) matches(label string) bool { return s.parse(label).Equal(s.value()) }

// text returns the value as a label.
func (s topicSetting) text() string {
	switch value := s.value().(type) {
	case types.String:
		return value.ValueString()
	case types.Bool:
		return map[bool]string{true: "on", false: "off"}[value.ValueBool()]
	default:
		return value.String()
	}
}

func (m *streamModel) allTopicSettings() []topicSetting {
	return []topicSetting{
		{"max_message_bytes", messageBytesLabel, &m.MaxMessageBytes, func(text string) attr.Value { return parseMessageBytes(text) }},
		{"cleanup_policy", cleanupPolicyLabel, &m.CleanupPolicy, func(text string) attr.Value { return parseCleanupPolicy(text) }},
		{"log_compaction", logCompactionLabel, &m.LogCompaction, parseLogCompaction},
		{"delete_retention_ms", deleteRetentionLabel, &m.DeleteRetentionMs, parseAtLeast(0)},
		{"min_compaction_lag_ms", minLagLabel, &m.MinCompactionLagMs, parseAtLeast(0)},
		{"max_compaction_lag_ms", maxLagLabel, &m.MaxCompactionLagMs, parseAtLeast(1)},
		{"local_retention_ms", localAgeLabel, &m.LocalRetentionMs, parseAtLeast(0)},
		{"local_retention_bytes", localBytesLabel, &m.LocalRetentionBytes, parseAtLeast(0)},
		{"idempotency_window_ms", idempotencyLabel, &m.IdempotencyWindowMs, parseAtLeast(1000)},
	}
}

// topicSettings returns the settings that are not null.
func (m *streamModel) topicSettings() []topicSetting {
	return slices.DeleteFunc(m.allTopicSettings(), func(setting topicSetting) bool { return setting.value().IsNull() })
}

// labelsOfRemovedSettings returns the labels of the attributes that the state has and m lacks.
func (m *streamModel) labelsOfRemovedSettings(state *streamModel) (labels []string) {
	prior := state.allTopicSettings()
	for i, setting := range m.allTopicSettings() {
		if setting.value().IsNull() && !prior[i].value().IsNull() {
			labels = append(labels, setting.label)
		}
	}
	return labels
}

// ValidateConfig rejects an attribute that contradicts its label.
func (r *streamResource) ValidateConfig(ctx context.Context, req resource.ValidateConfigRequest, resp *resource.ValidateConfigResponse) {
	var config streamModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &config)) {
		return
	}
	for _, setting := range config.topicSettings() {
		label, isSet := config.Labels.Elements()[setting.label].(types.String)
		if isSet && !label.IsUnknown() && !setting.value().IsUnknown() && !setting.matches(label.ValueString()) {
			resp.Diagnostics.AddAttributeError(path.Root(setting.attribute), "Conflicting values for "+setting.attribute,
				fmt.Sprintf("%s is %s, but the label %q, which stores the same setting, is %s. Remove the label from `labels`.",
					setting.attribute, setting.value(), setting.label, label))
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
	for _, key := range m.removedLabels {
		delete(merged, key)
	}
	for _, setting := range m.topicSettings() {
		label, _ := merged[setting.label].(types.String)
		switch {
		case setting.value().IsUnknown() || label.IsUnknown():
			merged[setting.label] = types.StringUnknown()
		case !setting.matches(label.ValueString()):
			merged[setting.label] = types.StringValue(setting.text())
		}
	}
	return types.MapValueMust(types.StringType, merged)
}

// planTopicSettings plans the attributes as they are configured. An import cannot know whether the configuration uses the attribute or the
// label, so it sets both. The plan keeps the form that is not configured for as long as the other form is unchanged.
func (m *streamModel) planTopicSettings(ctx context.Context, config tfsdk.Config, state *streamModel, diags *diag.Diagnostics) {
	isUnchanged := func(key string) bool {
		label, isSet := m.Labels.Elements()[key]
		prior, wasSet := state.Labels.Elements()[key]
		return isSet && wasSet && label.Equal(prior)
	}
	prior := state.allTopicSettings()
	for i, setting := range m.allTopicSettings() {
		diags.Append(config.GetAttribute(ctx, path.Root(setting.attribute), setting.field)...)
		if setting.value().IsNull() && isUnchanged(setting.label) {
			setting.set(prior[i].value())
		}
	}
	if !m.Labels.IsNull() && !state.Labels.IsNull() && m.withTopicSettings(m.Labels).Equal(state.Labels) {
		m.Labels = state.Labels
	}
}

// setLabelsFrom copies the labels and the topic settings that are configured or being imported from the cluster. `labels` omits a label that
// only its attribute manages.
func (m *streamModel) setLabelsFrom(labels map[string]string, imported bool) {
	for _, setting := range m.allTopicSettings() {
		if imported || !setting.value().IsNull() {
			setting.set(setting.parse(labels[setting.label]))
		}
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
