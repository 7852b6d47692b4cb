// Tests of consumer groups and work queues, against a fake node and a real cluster.

package provider

import (
	"context"
	"fmt"
	"net"
	"os"
	"regexp"
	"testing"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"
	"github.com/hashicorp/terraform-plugin-testing/knownvalue"
	"github.com/hashicorp/terraform-plugin-testing/plancheck"
	"github.com/hashicorp/terraform-plugin-testing/statecheck"
	"github.com/hashicorp/terraform-plugin-testing/tfjsonpath"
	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	groupAddress = "meridian_consumer_group.billing"
	queueAddress = "meridian_queue.mails"
)

// fakeGroupNode is a fake node that stores one region's groups and queues.
type fakeGroupNode struct {
	v1.UnimplementedGroupServiceServer
	v1.UnimplementedQueueServiceServer
	v1.UnimplementedEventServiceServer
	fakeNode
	region string
	groups map[string]*v1.Group
	// Start position of each group, by name.
	starts map[string]*v1.GroupStart
}

func (g *fakeGroupNode) serve(t *testing.T) string {
	t.Helper()
	if os.Getenv("TF_ACC_TERRAFORM_PATH") == "" {
		t.Skip("this machine has no terraform")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	g.region, g.groups, g.starts = "us", map[string]*v1.Group{}, map[string]*v1.GroupStart{}
	server := grpc.NewServer()
	v1.RegisterClusterServiceServer(server, g)
	v1.RegisterGroupServiceServer(server, g)
	v1.RegisterQueueServiceServer(server, g)
	v1.RegisterEventServiceServer(server, g)
	go func() { _ = server.Serve(listener) }()
	t.Cleanup(server.Stop)
	return fmt.Sprintf("provider \"meridian\" {\n  endpoints = [\"http://%s\"]\n  tenant = \"default\"\n}\n", listener.Addr())
}

// locked returns a function that runs change under the node's lock.
func (g *fakeGroupNode) locked(change func()) func() {
	return func() {
		g.mu.Lock()
		defer g.mu.Unlock()
		change()
	}
}

func (g *fakeGroupNode) GetTopology(context.Context, *v1.GetTopologyRequest) (*v1.GetTopologyResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	return &v1.GetTopologyResponse{ClusterUuid: "0b0e1b5c-6d0e-4d0e-9a52-6f4c1a3f7e21", Node: 1, Region: g.region}, nil
}

func (g *fakeGroupNode) GetGroup(_ context.Context, req *v1.GetGroupRequest) (*v1.GetGroupResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if group := g.groups[req.GetGroup()]; group != nil {
		return &v1.GetGroupResponse{Group: group}, nil
	}
	notFound, err := status.New(codes.NotFound, "no such group").WithDetails(&errdetails.ErrorInfo{Reason: "GROUP_NOT_FOUND", Domain: "meridian"})
	if err != nil {
		return nil, err
	}
	return nil, notFound.Err()
}

func (g *fakeGroupNode) CreateGroup(_ context.Context, req *v1.CreateGroupRequest) (*v1.CreateGroupResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	group := &v1.Group{Stream: req.GetStream(), Group: req.GetGroup(), Scope: req.GetScope(), ActiveRegion: g.region}
	g.groups[req.GetGroup()], g.starts[req.GetGroup()] = group, req.GetStart()
	return &v1.CreateGroupResponse{Group: group}, nil
}

func (g *fakeGroupNode) DeleteGroup(_ context.Context, req *v1.DeleteGroupRequest) (*v1.DeleteGroupResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	delete(g.groups, req.GetGroup())
	return &v1.DeleteGroupResponse{}, nil
}

// Read responds with a cursor that encodes the requested time.
func (g *fakeGroupNode) Read(start *v1.SubscribeStart, reader grpc.ServerStreamingServer[v1.SubscribeResponse]) error {
	cursor := fmt.Appendf(nil, "at %d", start.GetTimeMs())
	return reader.Send(&v1.SubscribeResponse{Response: &v1.SubscribeResponse_Started{Started: &v1.SubscribeStarted{Cursor: cursor}}})
}

// PutQueue responds with the effective settings, as a real node does.
func (g *fakeGroupNode) PutQueue(_ context.Context, req *v1.PutQueueRequest) (*v1.PutQueueResponse, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	settings, known := req.GetSettings(), g.groups[req.GetGroup()]
	if settings.GetLeaseMs() == 0 {
		settings.LeaseMs = 30_000
	}
	if settings.GetMaxTries() == 0 {
		settings.MaxTries = 5
	}
	if settings.GetRetryAfterMs() == 0 {
		settings.RetryAfterMs = 1000
	}
	if settings.GetDeadLetters() == "" {
		settings.DeadLetters = req.GetStream().GetStream() + "." + req.GetGroup() + ".dead"
	}
	g.groups[req.GetGroup()] = &v1.Group{Stream: req.GetStream(), Group: req.GetGroup(), ActiveRegion: g.region, Queue: settings}
	if known == nil {
		g.starts[req.GetGroup()] = &v1.GroupStart{From: &v1.GroupStart_Cursor{Cursor: req.GetStartCursor()}}
	}
	return &v1.PutQueueResponse{Settings: settings, Existed: known != nil}, nil
}

func groupConfig(provider, more string) string {
	return provider + "resource \"meridian_consumer_group\" \"billing\" {\n  stream = \"orders\"\n  name = \"billing\"\n" + more + "\n}\n"
}

func queueConfig(provider, more string) string {
	return provider + "resource \"meridian_queue\" \"mails\" {\n  stream = \"orders\"\n  name = \"mails\"\n" + more + "\n}\n"
}

func expectAction(address string, action plancheck.ResourceActionType) resource.ConfigPlanChecks {
	return resource.ConfigPlanChecks{PreApply: []plancheck.PlanCheck{plancheck.ExpectResourceAction(address, action)}}
}

func expectValue(address, attribute string, value knownvalue.Check) statecheck.StateCheck {
	return statecheck.ExpectKnownValue(address, tfjsonpath.New(attribute), value)
}

func TestGroupStartAppliesOnlyOnCreation(t *testing.T) {
	t.Parallel()
	node := &fakeGroupNode{}
	provider := node.serve(t)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: groupConfig(provider, `start = "yesterday"`), ExpectError: regexp.MustCompile(`Invalid start position`)},
		{
			Config: groupConfig(provider, `start = "end"`),
			ConfigStateChecks: []statecheck.StateCheck{
				expectValue(groupAddress, "region", knownvalue.StringExact("us")), expectValue(groupAddress, "scope", knownvalue.StringExact("region")),
			},
			PostApplyFunc: node.locked(func() {
				if node.starts["billing"].GetLatest() == nil {
					t.Errorf("it begins at %v", node.starts["billing"])
				}
				// Clear the start position, so that the next step can detect a recreation.
				node.starts["billing"] = nil
			}),
		},
		{Config: groupConfig(provider, `start = "2024-03-04T12:00:00Z"`), ConfigPlanChecks: expectAction(groupAddress, plancheck.ResourceActionUpdate),
			PostApplyFunc: node.locked(func() {
				if node.starts["billing"] != nil {
					t.Errorf("an existing group was recreated, at %v", node.starts["billing"])
				}
			})},
		{ResourceName: groupAddress, ImportState: true, ImportStateId: "orders@billing", ImportStateVerify: true,
			ImportStateVerifyIdentifierAttribute: "name", ImportStateVerifyIgnore: []string{"start"}},
		{Config: groupConfig(provider, `scope = "global"`), ConfigPlanChecks: expectAction(groupAddress, plancheck.ResourceActionDestroyBeforeCreate),
			ConfigStateChecks: []statecheck.StateCheck{expectValue(groupAddress, "region", knownvalue.Null())}},
		{Config: groupConfig(provider, `scope = "global"`) + "resource \"meridian_queue\" \"copy\" {\n  stream = \"orders\"\n  name = \"billing\"\n}\n",
			ExpectError: regexp.MustCompile(`A group or queue named default/orders@billing already exists`)},
	}})
	if len(node.groups) > 0 {
		t.Errorf("groups outlived their resources: %v", node.groups)
	}
}

// The fake node lacks CheckFilter and UpdateGroup, so any attempt to change the filter fails.
func TestFilterIsKeptIfUnmanagedAndRefusedByOlderNodes(t *testing.T) {
	t.Parallel()
	node := &fakeGroupNode{}
	provider := node.serve(t)
	refused := regexp.MustCompile(`(?s)support\s+CheckFilter`)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: groupConfig(provider, `filter = "true"`), ExpectError: refused},
		{Config: queueConfig(provider, `filter = "true"`), ExpectError: refused},
		{Config: groupConfig(provider, ""), ConfigPlanChecks: expectAction(groupAddress, plancheck.ResourceActionCreate)},
		{PreConfig: node.locked(func() { node.groups["billing"].Filter = "true" }),
			Config: groupConfig(provider, ""), ConfigPlanChecks: expectAction(groupAddress, plancheck.ResourceActionNoop)},
	}})
}

func TestQueueResetsRemovedSettingsAndKeepsUnmanagedOnes(t *testing.T) {
	t.Parallel()
	node := &fakeGroupNode{}
	provider := node.serve(t)
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: queueConfig(provider, `max_tries = 0`), ExpectError: regexp.MustCompile(`max_tries`)},
		{Config: queueConfig(provider, `start = "yesterday"`), ExpectError: regexp.MustCompile(`Invalid start position`)},
		{
			Config: queueConfig(provider, "lease_ms = 60000\nordered_by_key = true\nstart = \"2024-03-04T12:00:00Z\""),
			ConfigStateChecks: []statecheck.StateCheck{
				expectValue(queueAddress, "max_tries", knownvalue.Int64Exact(5)), expectValue(queueAddress, "dead_letters", knownvalue.StringExact("orders.mails.dead")),
			},
			PostApplyFunc: node.locked(func() {
				if at := string(node.starts["mails"].GetCursor()); at != "at 1709553600000" {
					t.Errorf("the queue begins %q", at)
				}
			}),
		},
		{
			PreConfig:        node.locked(func() { node.groups["mails"].Queue.DelayMs = 7 }),
			Config:           queueConfig(provider, "max_tries = 3"),
			ConfigPlanChecks: expectAction(queueAddress, plancheck.ResourceActionUpdate),
			PostApplyFunc: node.locked(func() {
				settings := node.groups["mails"].GetQueue()
				if settings.GetMaxTries() != 3 || settings.GetLeaseMs() != 30000 || settings.GetOrderedByKey() || settings.GetDelayMs() != 7 {
					t.Errorf("the queue has %v", settings)
				}
			}),
		},
		// Configuring a setting's current value makes Terraform manage it.
		{Config: queueConfig(provider, "max_tries = 3\ndelay_ms = 7")},
		{Config: queueConfig(provider, "max_tries = 3"), ConfigStateChecks: []statecheck.StateCheck{expectValue(queueAddress, "delay_ms", knownvalue.Int64Exact(0))}},
		{ResourceName: queueAddress, ImportState: true, ImportStateId: "default/orders@mails", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name"},
		{
			PreConfig:   node.locked(func() { node.region = "eu" }),
			Config:      queueConfig(provider, "max_tries = 3"),
			ExpectError: regexp.MustCompile(`(?s)default/orders@mails\s+is\s+in\s+region\s+us,\s+but\s+the\s+provider\s+is\s+connected\s+to\s+eu`),
		},
		{
			PreConfig:        node.locked(func() { node.region = "us"; delete(node.groups, "mails") }),
			Config:           queueConfig(provider, "max_tries = 3"),
			ConfigPlanChecks: expectAction(queueAddress, plancheck.ResourceActionCreate),
		},
	}})
	if len(node.groups) > 0 {
		t.Errorf("the queue outlived its resource: %v", node.groups)
	}
}

// Tests groups and queues on real nodes, with their stream in the same configuration.
func TestGroupAndQueueLifecycle(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	config := func(queue string) string {
		return fmt.Sprintf("provider \"meridian\" {\n  cluster = %q\n  region  = \"us\"\n  timeout = \"2m\"\n}\n", c.cluster) + `
resource "meridian_stream" "grouped" {
  name                = "grouped"
  deletion_protection = false
}
resource "meridian_consumer_group" "billing" {
  stream = meridian_stream.grouped.name
  name   = "billing"
  start  = "end"
}
resource "meridian_queue" "mails" {
  stream = meridian_stream.grouped.name
  name   = "mails"
` + queue + "\n}\n"
	}
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{
			Config: config("lease_ms = 60000"),
			ConfigStateChecks: []statecheck.StateCheck{
				expectValue(groupAddress, "region", knownvalue.StringExact("us")), expectValue(queueAddress, "region", knownvalue.StringExact("us")),
				expectValue(queueAddress, "max_tries", knownvalue.Int64Exact(5)), expectValue(queueAddress, "dead_letters", knownvalue.StringExact("grouped.mails.dead")),
			},
		},
		{
			Config:           config("max_tries = 3"),
			ConfigPlanChecks: expectAction(queueAddress, plancheck.ResourceActionUpdate),
			ConfigStateChecks: []statecheck.StateCheck{
				expectValue(queueAddress, "max_tries", knownvalue.Int64Exact(3)), expectValue(queueAddress, "lease_ms", knownvalue.Int64Exact(30000)),
			},
		},
		{ResourceName: queueAddress, ImportState: true, ImportStateId: "grouped@mails", ImportStateVerify: true, ImportStateVerifyIdentifierAttribute: "name"},
	}})
}
