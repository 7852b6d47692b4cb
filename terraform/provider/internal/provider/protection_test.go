// Tests of deletion protection and of the destinations for API key secrets.

package provider

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/terraform"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func TestPositionsAreProtected(t *testing.T) {
	t.Parallel()
	for name, config := range map[string]func(provider, more string) string{"billing": groupConfig, "mails": queueConfig} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			node := &fakeGroupNode{}
			provider := node.serve(t)
			protected := matchPhrases("is protected", "moved", "deletion_protection = false")
			resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
				{Config: config(provider, ""), PostApplyFunc: node.locked(func() { node.groups[name].Committed = []*v1.CommittedLane{{Next: 50}} })},
				// Rename the block, and then the group.
				{Config: strings.Replace(config(provider, ""), `"`+name+`" {`, `"renamed" {`, 1), ExpectError: protected},
				{Config: strings.Replace(config(provider, ""), `= "`+name+`"`, `= "renamed"`, 1), ExpectError: protected},
				{Config: config(provider, "deletion_protection = false")},
			}})
			if len(node.groups) > 0 {
				t.Errorf("it outlived its resource: %v", node.groups)
			}
		})
	}
}

// A real queue reports its positions differently from a group.
func TestAQueueThatHasSkippedEventsIsProtected(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "positions", 1)
	defer removeStream(t, c, "positions")
	regional, err := meridian.Connect(t.Context(), meridian.Settings{Cluster: c.cluster, Region: "us"})
	mustSucceed(t)(regional, err)
	defer regional.Close()
	mustSucceed(t)(v1.NewEventServiceClient(regional).Publish(t.Context(), &v1.PublishRequest{
		Stream: &v1.StreamRef{Tenant: "default", Stream: "positions"}, Events: []*v1.Event{{Value: []byte("1")}},
	}))
	config := func(more string) string {
		return strings.Replace(queueConfig(c.inRegion(), "start = \"end\"\n"+more), `"orders"`, `"positions"`, 1)
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("")},
		{Config: c.inRegion(), ExpectError: matchPhrases("is protected")},
		{Config: config("deletion_protection = false")},
	}})
}

func TestTheClusterProtectsGroups(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	createStream(t, c, "guarded", 1)
	defer removeStream(t, c, "guarded")
	regional, err := meridian.Connect(t.Context(), meridian.Settings{Cluster: c.cluster, Region: "us"})
	mustSucceed(t)(regional, err)
	defer regional.Close()
	groups, stream := v1.NewGroupServiceClient(regional), &v1.StreamRef{Tenant: "default", Stream: "guarded"}
	config := func(name, more string) string {
		return strings.NewReplacer(`"orders"`, `"guarded"`, `= "billing"`, `= "`+name+`"`).Replace(groupConfig(c.inRegion(), more))
	}
	expectRejected := func(name string) func() {
		return func() {
			if _, err := groups.DeleteGroup(t.Context(), &v1.DeleteGroupRequest{Stream: stream, Group: name}); !hasReason(err, "CATALOG_REFUSED") {
				t.Errorf("deleting %s: %v", name, err)
			}
		}
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config("first", ""), PostApplyFunc: expectRejected("first")},
		// Without positions, Terraform turns its default protection off.
		{Config: config("second", ""), ConfigPlanChecks: expectAction(groupAddress, plancheck.ResourceActionDestroyBeforeCreate), PostApplyFunc: expectRejected("second")},
		{Config: config("second", "deletion_protection = true"), PostApplyFunc: expectRejected("second"), PreConfig: func() {
			mustSucceed(t)(groups.UpdateGroup(t.Context(), &v1.UpdateGroupRequest{Stream: stream, Group: "second", DeletionProtection: new(bool)}))
		}},
		// Explicitly enabled protection remains after the attribute is removed.
		{Config: config("second", "")},
		{Config: c.inRegion(), ExpectError: matchPhrases("is protected")},
		{Config: config("second", "deletion_protection = false")},
	}})
}

func TestTenantDeletesOnlyDeadLetterStreams(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	direct, must := c.direct(), mustSucceed(t)
	ref := func(name string) *v1.StreamRef { return &v1.StreamRef{Tenant: "leaving", Stream: name} }
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{
			Config: c.provider() + "resource \"meridian_tenant\" \"it\" {\n  name = \"leaving\"\n  destroy_dead_letters = true\n}\n",
			PostApplyFunc: func() {
				for _, name := range []string{"orders.mails.dead", "unmanaged"} {
					must(direct.streams.CreateStream(t.Context(), &v1.CreateStreamRequest{Stream: ref(name), Settings: &v1.StreamSettings{Partitions: 1}}))
				}
			},
		},
		{Config: c.provider(), ExpectError: matchPhrases("still has the stream unmanaged")},
		{Config: c.provider(), PreConfig: func() {
			must(direct.streams.GetStream(t.Context(), &v1.GetStreamRequest{Stream: ref("orders.mails.dead")}))
			must(direct.streams.DeleteStream(t.Context(), &v1.DeleteStreamRequest{Stream: ref("unmanaged")}))
		}},
	}})
}

func TestAKeyReachesASecretStore(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	const address, principal = "meridian_api_key.it", "user:stored@example.com"
	store := filepath.Join(t.TempDir(), "store")
	config := func(destination string) string {
		return c.provider() + fmt.Sprintf("resource \"meridian_api_key\" \"it\" {\n  principal = %q\n  %s\n}\n", principal, destination)
	}
	isInStore := func(state *terraform.State) error {
		attributes := state.RootModule().Resources[address].Primary.Attributes
		if keyIDInFile(store) != attributes["id"] || attributes["secret"] != "" {
			return fmt.Errorf("the store has the key %q, and the state has %v", keyIDInFile(store), attributes)
		}
		return nil
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config(""), ExpectError: matchPhrases("exactly one of")},
		{Config: config(`command = ["sh", "-c", "cat; exit 3"]`), ExpectError: matchPhrases("the key is revoked", "exit status 3", "(secret)")},
		{Config: config(fmt.Sprintf(`command = ["tee", %q]`, store)), Check: isInStore},
		{Config: config("store_in_state = true"), ConfigPlanChecks: expectAction(address, plancheck.ResourceActionUpdate), Check: func(state *terraform.State) error {
			attributes := state.RootModule().Resources[address].Primary.Attributes
			if !strings.HasPrefix(attributes["secret"], secretPrefix+attributes["id"]) || attributes["id"] == keyIDInFile(store) {
				return fmt.Errorf("the state has no new secret for the key %s", attributes["id"])
			}
			return os.Remove(store)
		}},
		{Config: config(fmt.Sprintf("file = %q", store)), Check: isInStore},
	}})
	keys, err := c.direct().keys.all(t.Context())
	mustSucceed(t)(keys, err)
	for id, key := range keys {
		if key.GetPrincipal() == principal {
			t.Errorf("the key %s outlived its resource", id)
		}
	}
}
