// The attributes of meridian_tenant that set the defaults for Kafka clients.

package provider

import (
	"cmp"
	"context"

	"github.com/hashicorp/terraform-plugin-framework/types"
	"google.golang.org/protobuf/proto"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type kafkaDefaultsModel struct {
	HomeTopics        types.Bool `tfsdk:"kafka_home_topics"`
	OrderedTopics     types.Bool `tfsdk:"kafka_ordered_topics"`
	AutomaticFailover types.Bool `tfsdk:"kafka_automatic_failover"`
	GlobalGroups      types.Bool `tfsdk:"kafka_global_groups"`
}

// desiredKafkaDefaults returns the defaults to store. An attribute that was removed is reset, and one that was never configured keeps
// its current value.
func (m kafkaDefaultsModel) desiredKafkaDefaults(state kafkaDefaultsModel, current *v1.KafkaDefaults) *v1.KafkaDefaults {
	desired := func(planned, prior types.Bool, actual bool) bool {
		return planned.ValueBool() || planned.IsNull() && prior.IsNull() && actual
	}
	defaults := &v1.KafkaDefaults{}
	// Merging also preserves the fields of a newer cluster.
	proto.Merge(defaults, current)
	defaults.HomeTopics = desired(m.HomeTopics, state.HomeTopics, defaults.HomeTopics)
	defaults.OrderedTopics = desired(m.OrderedTopics, state.OrderedTopics, defaults.OrderedTopics && defaults.HomeTopics)
	defaults.AutomaticFailover = desired(m.AutomaticFailover, state.AutomaticFailover, defaults.AutomaticFailover && defaults.HomeTopics)
	defaults.GlobalGroups = desired(m.GlobalGroups, state.GlobalGroups, defaults.GlobalGroups)
	return defaults
}

// setKafkaDefaults stores the planned defaults, unless the tenant already has them.
func (c *clusterClient) setKafkaDefaults(ctx context.Context, plan *tenantModel, state kafkaDefaultsModel, current *v1.KafkaDefaults) error {
	defaults := plan.desiredKafkaDefaults(state, current)
	if proto.Equal(defaults, cmp.Or(current, &v1.KafkaDefaults{})) {
		return nil
	}
	_, err := c.access.SetKafkaDefaults(ctx, &v1.SetKafkaDefaultsRequest{Tenant: plan.Name.ValueString(), Defaults: defaults})
	return err
}
