// Ties each resource to its cluster's UUID, and checks the cluster's feature level.

package provider

import (
	"context"
	"encoding/json"
	"fmt"

	"github.com/hashicorp/terraform-plugin-framework/diag"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// clusterKey is the private state key for the UUID of a resource's cluster.
const clusterKey = "cluster"

// privateState is the data that Terraform stores for a resource without showing it.
type privateState interface {
	GetKey(ctx context.Context, key string) ([]byte, diag.Diagnostics)
	SetKey(ctx context.Context, key string, value []byte) diag.Diagnostics
}

// checkCluster reports an error if the resource belongs to another cluster than the connected one. With the wrong context, for example,
// the same name may refer to an unrelated resource.
func (c *clusterClient) checkCluster(ctx context.Context, private privateState, diags *diag.Diagnostics) bool {
	encoded, more := private.GetKey(ctx, clusterKey)
	if !appendOK(diags, more) || len(encoded) == 0 {
		return !diags.HasError()
	}
	var recorded string
	connected, err := c.uuid(ctx)
	if err == nil {
		err = json.Unmarshal(encoded, &recorded)
	}
	if err != nil {
		report(diags, "Cannot identify the cluster", err, nil)
		return false
	}
	if recorded == connected {
		return true
	}
	_ = c.locks.withLock(clusterKey, func(reported *bool) error {
		detail := "See the other error with this summary for details."
		if !*reported {
			detail = fmt.Sprintf("The state belongs to cluster %s, but the provider is connected to cluster %s. "+
				"Check the provider block, the current context and the MERIDIAN_* environment variables.\n\n"+
				"If the original cluster no longer exists, remove its resources from the state with `terraform state rm`.", recorded, connected)
		}
		*reported = true
		diags.AddError("The state belongs to a different cluster", detail)
		return nil
	})
	return false
}

// recordCluster stores the cluster's UUID in a resource's private state.
func (c *clusterClient) recordCluster(ctx context.Context, private privateState, diags *diag.Diagnostics) {
	connected, err := c.uuid(ctx)
	if err != nil {
		report(diags, "Cannot identify the cluster", err, nil)
		return
	}
	text, _ := json.Marshal(connected)
	diags.Append(private.SetKey(ctx, clusterKey, text)...)
}

// uuid returns the UUID of the connected cluster.
func (c *clusterClient) uuid(ctx context.Context) (string, error) {
	topology, err := c.topology(ctx)
	return topology.GetClusterUuid(), err
}

// The feature levels that the provider checks for. See docs/operate/upgrading.md.
const (
	featureLevelV03 = 13 // release 0.3
	featureLevelV04 = 14 // release 0.4

	deletionProtectionLevel = featureLevelV03
	homeTenantLevel         = featureLevelV03
	scopeChangeLevel        = featureLevelV03
)

// supports reports whether every node knows a feature level.
func (c *clusterClient) supports(ctx context.Context, level uint32) (bool, error) {
	if c == nil {
		return false, errUnconfigured
	}
	topology, err := c.topology(ctx)
	return topology.GetSupportedFeatureLevel() >= level, err
}

// topology returns the cluster's topology, which is fetched once per run.
func (c *clusterClient) topology(ctx context.Context) (*v1.GetTopologyResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.cachedTopology == nil {
		topology, err := c.cluster.GetTopology(ctx, &v1.GetTopologyRequest{})
		if err != nil {
			return nil, err
		}
		c.cachedTopology = topology
	}
	return c.cachedTopology, nil
}
