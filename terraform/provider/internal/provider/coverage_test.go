// Checks that the provider covers every API method and setting.

package provider

import (
	"go/ast"
	"go/parser"
	"go/token"
	"path/filepath"
	"strings"
	"testing"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"google.golang.org/protobuf/reflect/protoreflect"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// exclusions lists the API methods that the provider deliberately does not cover, each with the reason.
var exclusions = map[string]string{
	"AccessService.WhoAmI":         "The client calls it when it connects.",
	"StreamService.ListDeletions":  "An operator inspects the events of deleted streams: `meridian stream list --deleted`.",
	"StreamService.SettleDeletion": "A one-time decision of an operator.",
	"StreamService.TrimStream":     "A one-time, irreversible action: `meridian stream trim`.",
	"GroupService.Heartbeat":       "Called by group members.",
	"GroupService.Commit":          "Called by group members.",
	"GroupService.ListGroups":      "Most groups are created by their members, and need no configuration: `meridian group list`.",
	"GroupService.ResetGroup":      "A one-time action: `meridian group reset`.",
	"QueueService.Receive":         "Called by queue workers.",
	"QueueService.Settle":          "Called by queue workers.",
	"QueueService.GetQueuedEvent":  "Live data: `meridian queue explain`.",
	"QueueService.Redrive":         "A one-time action: `meridian queue redrive`.",

	"TopologyService.ListExcludedCommits": "Read-only history: `meridian transaction excluded`.",
	"TopologyService.ReadExcludedCommit":  "Read-only history: `meridian transaction excluded`.",

	"ClusterService.GetRetention":     "Live data: `meridian stream explain`.",
	"ClusterService.ListGaps":         "Read-only history: `meridian gap list`.",
	"ClusterService.SkipTransactions": "A one-time action: `meridian transaction skip`.",
	"ClusterService.GetLag":           "Live data: see docs/operate/monitoring.md.",
	"ClusterService.ListLanes":        "Live data.",
	"ClusterService.DigestLane":       "A verification: `meridian verify`.",
	"ClusterService.DigestLanes":      "A verification: `meridian verify`.",
	"ClusterService.ListShards":       "Nodes place shards by themselves.",
	"ClusterService.MoveShard":        "Nodes place shards by themselves.",
	"ClusterService.AddNode":          "A node is admitted by its own machine, with its disk: `meridian node add`.",
	"ClusterService.DrainNode":        "A one-time action: `meridian node drain`.",
	"ClusterService.RemoveNode":       "It cannot be undone: `meridian node remove`.",
	"ClusterService.SetReplication":   "It applies to the connected region, and depends on that region's nodes: `meridian region replication`.",
	"ClusterService.GetBalance":       "Live data: `meridian balance status`.",
	"ClusterService.UpdateBalance":    "A temporary measure: `meridian balance pause`.",
	"ClusterService.RepairMirrors":    "It cannot be undone: `meridian shard repair`.",
	"ClusterService.RestoreShards":    "It cannot be undone: `meridian shard restore`.",
	"ClusterService.FinalizeUpgrade":  "It cannot be undone: `meridian upgrade finalize`.",
	"ClusterService.RestoreRegion":    "An operator must accept the data loss: `meridian region restore`.",

	"TopologyService.SetShardCount":  "It cannot be undone, and applies only to streams created afterwards: `meridian shard grow`.",
	"TopologyService.FailOverRegion": "A one-time action: `meridian region failover`.",
	"TopologyService.FailBackRegion": "A one-time action: `meridian region failback`.",
	"TopologyService.MoveStream":     "A one-time action: `meridian stream move --shards`.",

	"TieringService.FillStream":      "A one-time action: `meridian stream fill`.",
	"TieringService.RotateTenantKey": "A one-time action: `meridian tenant rotate-key`.",
	"TieringService.GetTenantKeys":   "Live data: `meridian tenant keys`.",
	"TieringService.ListBuckets":     "Live data: `meridian check`.",

	"QueueService.ListScheduledEvents":    "Live data: `meridian queue show`.",
	"QueueService.PutShareGroupSettings":  "Kafka's admin clients call it. The queue resource has the same settings.",
	"QueueService.ListShareGroupSettings": "Kafka's admin clients and backups call it.",

	"SchemaService.ImportSchemas":      "A one-time action: `meridian import kafka`, or a restore from a backup.",
	"SchemaService.GetSchema":          "Called by consumers. Terraform reads schemas by subject.",
	"SchemaService.ListSchemaVersions": "Many subjects are registered by publishers: `meridian schema list`.",
	"SchemaService.ListSchemaContexts": "A context needs no configuration: it exists while it has subjects.",
	"SchemaService.ListSchemaSettings": "Backups call it.",
	"SchemaService.ListStreamClients":  "Live data: the stream's page in the console.",
	"SchemaService.DecodePayloads":     "Called by the console.",
	"SchemaService.ExportAsyncApi":     "Generated documentation.",

	"BillingService.StartMetering":     "The first organisation does it, and it cannot be undone. For another window: `meridian billing start`.",
	"BillingService.GetMetering":       "It changes with each window: `meridian billing status`.",
	"BillingService.GetUsage":          "Live data: `meridian usage`.",
	"BillingService.GetCost":           "Live data: `meridian cost`.",
	"BillingService.GetInvoice":        "Read-only history: `meridian invoice show`.",
	"BillingService.ListInvoices":      "Read-only history: `meridian invoice list`.",
	"BillingService.SealInvoices":      "It cannot be undone: `meridian invoice seal`.",
	"BillingService.CreateCreditNote":  "It cannot be undone: `meridian invoice credit`.",
	"BillingService.CheckInvoice":      "A verification: `meridian invoice replay`.",
	"BillingService.ListLineFrames":    "A verification: `meridian invoice explain`.",
	"BillingService.GetReconciliation": "A verification: `meridian billing reconcile`.",
}

// The tests of the crate meridian-resources check that the model has every field of the API.
func TestProviderHasTheModelsAttributes(t *testing.T) {
	// A tenant's name is its key in the map.
	attributes := map[string]bool{"meridian_organisation.tenants.name": true}
	for _, newResource := range New("")().Resources(t.Context()) {
		var metadata resource.MetadataResponse
		newResource().Metadata(t.Context(), resource.MetadataRequest{ProviderTypeName: "meridian"}, &metadata)
		for name, attribute := range schemaOf(newResource()).Attributes {
			attributes[metadata.TypeName+"."+name] = attribute.IsOptional() || attribute.IsRequired()
			if nested, ok := attribute.(schema.NestedAttribute); ok {
				for inner := range nested.GetNestedObject().GetAttributes() {
					attributes[metadata.TypeName+"."+name+"."+inner] = true
				}
			}
		}
	}
	for _, row := range modelRows {
		for _, kind := range row.resources {
			if name := strings.Trim(row.attribute, "()-*."); name != "" && !attributes["meridian_"+kind+"."+name] {
				t.Errorf("add the attribute %s to meridian_%s, for %s.%s", name, kind, row.message, row.field)
			}
		}
	}
}

// Every new API method needs a resource, or an entry in exclusions.
func TestProviderCoversTheAPI(t *testing.T) {
	called, seen := calledMethods(t), map[string]bool{}
	check := func(name string, covered bool) {
		seen[name] = true
		reason := exclusions[name]
		if !covered && reason == "" {
			t.Errorf("no resource covers %s. Add one, or say in `exclusions` why not", name)
		}
		if covered && reason != "" {
			t.Errorf("%s is covered, and `exclusions` says that it is not", name)
		}
	}
	for _, file := range []protoreflect.FileDescriptor{v1.File_meridian_v1_streams_proto, v1.File_meridian_v1_access_proto, v1.File_meridian_v1_cluster_proto,
		v1.File_meridian_v1_groups_proto, v1.File_meridian_v1_queues_proto, v1.File_meridian_v1_billing_proto,
		v1.File_meridian_v1_topology_proto, v1.File_meridian_v1_links_proto, v1.File_meridian_v1_schemas_proto, v1.File_meridian_v1_tiering_proto} {
		for i := range file.Services().Len() {
			service := file.Services().Get(i)
			for j := range service.Methods().Len() {
				method := string(service.Methods().Get(j).Name())
				check(string(service.Name())+"."+method, called[method])
			}
		}
	}
	for name := range exclusions {
		if !seen[name] {
			t.Errorf("`exclusions` has %s, and the API does not", name)
		}
	}
}

// calledMethods returns the names of all methods that the provider's non-test code calls.
func calledMethods(t *testing.T) map[string]bool {
	t.Helper()
	files, _ := filepath.Glob("*.go")
	called := map[string]bool{}
	for _, name := range files {
		if strings.HasSuffix(name, "_test.go") {
			continue
		}
		file, err := parser.ParseFile(token.NewFileSet(), name, nil, 0)
		if err != nil {
			t.Fatal(err)
		}
		ast.Inspect(file, func(node ast.Node) bool {
			// Skip calls without arguments: a field's getter may have the same name as an API method.
			if call, ok := node.(*ast.CallExpr); ok && len(call.Args) > 0 {
				if method, ok := call.Fun.(*ast.SelectorExpr); ok {
					called[method.Sel.Name] = true
				}
			}
			return true
		})
	}
	return called
}
