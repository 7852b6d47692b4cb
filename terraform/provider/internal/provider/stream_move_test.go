// Tests of the changes that move a stream or a tenant to other shards.

package provider

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestRegionsAndPriorityChangeInPlace(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	var streamID uint64
	// Each step also fails if a second plan is not empty.
	step := func(tenant, stream string, regions ...string) resource.TestStep {
		config := fmt.Sprintf(`
resource "meridian_tenant" "it" {
  name = "moving"
  %s
}
resource "meridian_stream" "orders" {
  tenant              = meridian_tenant.it.name
  name                = "orders"
  partitions          = 1
  deletion_protection = false
  %s
}
`, tenant, stream)
		return resource.TestStep{Config: c.provider() + config, PostApplyFunc: func() {
			row := waitUntilStoredIn(t, c, "moving", "orders", regions)
			if streamID != 0 && row.GetId() != streamID {
				t.Errorf("the stream was replaced by %v", row)
			}
			streamID = row.GetId()
		}}
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		step("", ""),
		step("", "regions = [\"us\"]\npriority = \"high\"", "us"),
		step("", ""),
		step("regions = [\"us\", \"eu\"]\nregions_locked = true", "", "us", "eu"),
		step("regions = [\"us\", \"eu\", \"ap\"]\nregions_locked = false", "", "us", "eu", "ap"),
	}})
}

// waitUntilStoredIn returns a stream once it is not moving, and all regions but the given ones have erased it.
func waitUntilStoredIn(t *testing.T, c *testCluster, tenant, stream string, regions []string) *v1.Stream {
	t.Helper()
	isErased := func(region *v1.StreamRegion) bool { return region.GetState() == v1.StreamRegion_STATE_ERASED }
	client := c.direct()
	for deadline := time.Now().Add(2 * time.Minute); ; time.Sleep(250 * time.Millisecond) {
		row, err := client.fetchStream(t.Context(), tenant, stream)
		storing := mapSlice(slices.DeleteFunc(slices.Clone(row.GetRegions()), isErased), (*v1.StreamRegion).GetName)
		if err == nil && row.GetShardMove() == nil && slices.Equal(storing, regions) {
			return row
		}
		if time.Now().After(deadline) {
			t.Fatalf("the stream is not stored in %v: %v, %v", regions, row, err)
		}
	}
}
