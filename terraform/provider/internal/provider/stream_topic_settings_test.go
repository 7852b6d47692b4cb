// Tests of the attributes that are stored as labels.

package provider

import (
	"maps"
	"regexp"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	topicAttributes = "max_message_bytes = 2000000\ncleanup_policy = \"compact\"\n"
	topicLabels     = "labels = { \"kafka.max.message.bytes\" = \"2000000\", \"kafka.cleanup.policy\" = \"compact\" }\n"
)

func storedTopicLabels() map[string]string {
	return map[string]string{messageBytesLabel: "2000000", cleanupPolicyLabel: "compact"}
}

// Each step also fails if a second plan is not empty.
func TestTopicSettingsLifecycle(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := func(more string) string { return streamConfig(c, "topical", "deletion_protection = false\n"+more) }
	step := func(more string, expected map[string]string) resource.TestStep {
		return resource.TestStep{Config: config(more), PostApplyFunc: func() {
			stream, err := c.direct().fetchStream(t.Context(), "default", "topical")
			if actual := stream.GetSettings().GetLabels(); err != nil || !maps.Equal(actual, expected) {
				t.Errorf("%s: the labels are %v, not %v (%v)", more, actual, expected, err)
			}
		}}
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		step(topicAttributes, storedTopicLabels()),
		{
			Config: config(topicAttributes) + "data \"meridian_streams\" \"topical\" {\n  name_contains = \"topical\"\n}\n",
			Check: resource.ComposeTestCheckFunc(
				resource.TestCheckResourceAttr("data.meridian_streams.topical", "streams.0.max_message_bytes", "2000000"),
				resource.TestCheckResourceAttr("data.meridian_streams.topical", "streams.0.cleanup_policy", "compact"),
			),
		},
		step("max_message_bytes = 3000000\nlabels = { a = \"b\" }", map[string]string{messageBytesLabel: "3000000", "a": "b"}),
		// The label takes over from the attribute, and the two may agree.
		step(topicLabels, storedTopicLabels()),
		// Both attributes are null, as they are in a state that an older provider wrote.
		{Config: config(topicLabels), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionNoop),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("max_message_bytes", knownvalue.Null()), expectStreamValue("cleanup_policy", knownvalue.Null())}},
		step(topicLabels+topicAttributes, storedTopicLabels()),
		{Config: config(topicLabels + "max_message_bytes = 5"), ExpectError: regexp.MustCompile(`(?s)Conflicting values for max_message_bytes.*Remove\s+the\s+label`)},
		{Config: config(topicLabels + `cleanup_policy = "delete"`), ExpectError: regexp.MustCompile(`Conflicting values for cleanup_policy`)},
		step("max_message_bytes = 3000000\nlifecycle { ignore_changes = [labels] }", map[string]string{messageBytesLabel: "3000000", cleanupPolicyLabel: "compact"}),
		step(topicAttributes, storedTopicLabels()),
		// An attribute outlasts a change of `labels`. Without its attribute, a setting is one of the labels that `labels` replaces.
		step("idempotency_window_ms = 60000\nlabels = { a = \"b\" }", map[string]string{idempotencyLabel: "60000", "a": "b"}),
		step("idempotency_window_ms = 60000\nlabels = { a = \"c\" }", map[string]string{idempotencyLabel: "60000", "a": "c"}),
		step("labels = { a = \"c\" }", map[string]string{"a": "c"}),
		step("log_compaction = false\ndelete_retention_ms = 0", map[string]string{logCompactionLabel: "off", deleteRetentionLabel: "0"}),
		step("", nil),
	}})
}

// Labels that are set outside Terraform stay unless an attribute or `labels` manages them.
func TestTopicSettingsDrift(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := func(more string) string { return streamConfig(c, "drifting", "deletion_protection = false\n"+more) }
	setLabels := func() {
		mustSucceed(t)(c.direct().streams.UpdateStream(t.Context(), &v1.UpdateStreamRequest{
			Stream: &v1.StreamRef{Tenant: "default", Stream: "drifting"}, Settings: &v1.StreamSettings{Partitions: 4, Labels: storedTopicLabels()},
		}))
	}
	repaired := []statecheck.StateCheck{expectStreamValue("effective_labels", knownvalue.MapExact(map[string]knownvalue.Check{
		messageBytesLabel: knownvalue.StringExact("5"), cleanupPolicyLabel: knownvalue.StringExact("compact"),
	}))}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("")},
		{PreConfig: setLabels, Config: config(""), PlanOnly: true},
		{Config: config("max_message_bytes = 5"), ConfigStateChecks: repaired},
		{PreConfig: setLabels, Config: config("max_message_bytes = 5"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate), ConfigStateChecks: repaired},
		// `labels` manages all labels, so the plan shows that it removes them.
		{Config: config("labels = {}")},
		{PreConfig: setLabels, Config: config("labels = {}"), ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("effective_labels", knownvalue.MapSizeExact(0))}},
	}})
}

func TestTopicSettingsImportWithoutChanges(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	for name, settings := range map[string]string{
		"by-attribute": topicAttributes + "labels = {}", "by-label": topicLabels, "by-neither": "lifecycle { ignore_changes = [labels] }",
	} {
		mustSucceed(t)(c.direct().streams.CreateStream(t.Context(), &v1.CreateStreamRequest{
			Stream: &v1.StreamRef{Tenant: "default", Stream: name}, Settings: &v1.StreamSettings{Partitions: 4, Labels: storedTopicLabels()},
		}))
		resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
			{
				Config:           streamConfig(c, name, "partitions = 4\n"+settings) + "import {\n  to = " + streamAddress + "\n  id = \"" + name + "\"\n}\n",
				ConfigPlanChecks: expectStreamAction(plancheck.ResourceActionNoop),
			},
			{
				Config:            streamConfig(c, name, "partitions = 4\ndeletion_protection = false\n"+settings),
				ConfigStateChecks: []statecheck.StateCheck{expectStreamValue("effective_labels", knownvalue.MapSizeExact(2))},
			},
		}})
	}
}
