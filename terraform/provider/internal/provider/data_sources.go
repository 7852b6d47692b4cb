// The meridian_cluster, meridian_regions and meridian_streams data sources.

package provider

import (
	"context"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// baseDataSource gives a data source its cluster client.
type baseDataSource struct{ *clusterClient }

func (d *baseDataSource) Configure(_ context.Context, req datasource.ConfigureRequest, resp *datasource.ConfigureResponse) {
	d.clusterClient = clientFrom(req.ProviderData, &resp.Diagnostics)
}

func computedString(description string) schema.StringAttribute {
	return schema.StringAttribute{Computed: true, MarkdownDescription: description}
}

func computedInt64(description string) schema.Int64Attribute {
	return schema.Int64Attribute{Computed: true, MarkdownDescription: description}
}

func computedList(description string, columns map[string]schema.Attribute) schema.ListNestedAttribute {
	return schema.ListNestedAttribute{Computed: true, MarkdownDescription: description, NestedObject: schema.NestedAttributeObject{Attributes: columns}}
}

type clusterData struct{ baseDataSource }

type clusterModel struct {
	UUID  types.String `tfsdk:"uuid"`
	Nodes []nodeModel  `tfsdk:"nodes"`
}

type nodeModel struct {
	ID       types.Int64  `tfsdk:"id"`
	Region   types.String `tfsdk:"region"`
	Endpoint types.String `tfsdk:"endpoint"`
}

func (d *clusterData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_cluster"
}

func (d *clusterData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Reads the cluster's UUID and its nodes.", Attributes: map[string]schema.Attribute{
		"uuid": computedString("Unique ID of the cluster."),
		"nodes": computedList("All nodes of the cluster, sorted by ID.", map[string]schema.Attribute{
			"id": computedInt64("ID of the node."), "region": computedString("Name of the node's region."), "endpoint": computedString("Endpoint that clients connect to."),
		}),
	}}
}

func (d *clusterData) Read(ctx context.Context, _ datasource.ReadRequest, resp *datasource.ReadResponse) {
	topology, err := d.cluster.GetTopology(ctx, &v1.GetTopologyRequest{})
	if err != nil {
		report(&resp.Diagnostics, "The cluster could not be read", err, nil)
		return
	}
	model := clusterModel{UUID: types.StringValue(topology.GetClusterUuid()), Nodes: []nodeModel{}}
	for _, node := range nodesByID(topology) {
		model.Nodes = append(model.Nodes, nodeModel{
			types.Int64Value(int64(node.GetId())), types.StringValue(node.GetRegion()), types.StringValue(node.GetEndpoint()),
		})
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}

func nodesByID(topology *v1.GetTopologyResponse) []*v1.Node {
	return slices.SortedFunc(slices.Values(topology.GetNodes()), func(a, b *v1.Node) int { return int(a.GetId()) - int(b.GetId()) })
}

type regionsData struct{ baseDataSource }

// regionsModel uses only plain lists and maps, which a module's tests can mock.
type regionsModel struct {
	Names     []string            `tfsdk:"names"`
	Endpoints map[string][]string `tfsdk:"endpoints"`
}

func (d *regionsData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_regions"
}

func (d *regionsData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Lists the cluster's regions and their client endpoints. Omits witnesses and removed regions.", Attributes: map[string]schema.Attribute{
		"names": schema.ListAttribute{Computed: true, ElementType: types.StringType, MarkdownDescription: "Names of the regions, sorted by region ID."},
		"endpoints": schema.MapAttribute{Computed: true, ElementType: types.ListType{ElemType: types.StringType},
			MarkdownDescription: "Client endpoints by region name, one for each node."},
	}}
}

func (d *regionsData) Read(ctx context.Context, _ datasource.ReadRequest, resp *datasource.ReadResponse) {
	topology, err := d.cluster.GetTopology(ctx, &v1.GetTopologyRequest{})
	if err != nil {
		report(&resp.Diagnostics, "The regions could not be read", err, nil)
		return
	}
	model := regionsModel{Names: []string{}, Endpoints: map[string][]string{}}
	for _, region := range slices.SortedFunc(slices.Values(topology.GetRegions()), func(a, b *v1.Region) int { return int(a.GetId()) - int(b.GetId()) }) {
		if region.GetState() == v1.RegionState_REGION_STATE_REMOVED {
			continue
		}
		model.Names = append(model.Names, region.GetName())
		model.Endpoints[region.GetName()] = []string{}
	}
	for _, node := range nodesByID(topology) {
		model.Endpoints[node.GetRegion()] = append(model.Endpoints[node.GetRegion()], node.GetEndpoint())
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}

type streamsData struct{ baseDataSource }

type streamsModel struct {
	Tenant       types.String `tfsdk:"tenant"`
	NameContains types.String `tfsdk:"name_contains"`
	Streams      []streamRow  `tfsdk:"streams"`
}

type streamRow struct {
	ID                types.String      `tfsdk:"id"`
	Name              types.String      `tfsdk:"name"`
	Partitions        types.Int64       `tfsdk:"partitions"`
	MinRegions        types.Int64       `tfsdk:"min_regions"`
	MaxMessageBytes   types.Int64       `tfsdk:"max_message_bytes"`
	CleanupPolicy     types.String      `tfsdk:"cleanup_policy"`
	Order             types.String      `tfsdk:"order"`
	CurrentHomeRegion types.String      `tfsdk:"current_home_region"`
	AutomaticFailover bool              `tfsdk:"automatic_failover"`
	Labels            map[string]string `tfsdk:"labels"`
}

func (d *streamsData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_streams"
}

func (d *streamsData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Lists the streams of a tenant that the provider's principal has permission to see.", Attributes: map[string]schema.Attribute{
		"tenant": schema.StringAttribute{Optional: true, Computed: true, Validators: []validator.String{nameValidator{"tenant"}},
			MarkdownDescription: "Tenant whose streams are listed. Defaults to the provider's tenant."},
		"name_contains": schema.StringAttribute{Optional: true, MarkdownDescription: "List only streams whose name contains this text. The match is case-insensitive."},
		"streams": computedList("The matching streams, sorted by name.", map[string]schema.Attribute{
			"id": computedString("Numeric ID of the stream."), "name": computedString("Name of the stream."), "partitions": computedInt64("Number of partitions."),
			"min_regions":         computedInt64("Minimum number of regions that must store an event on disk before it is acknowledged. With `0`, each publisher chooses."),
			"max_message_bytes":   computedInt64("Configured maximum size of an event, in bytes. Null if the stream has the default limit."),
			"cleanup_policy":      computedString("Configured Kafka cleanup policy. Null if the stream has none."),
			"order":               computedString("`global` for an ordered stream. Null for other streams."),
			"current_home_region": computedString(currentHomeDescription),
			"automatic_failover":  schema.BoolAttribute{Computed: true, MarkdownDescription: "Whether the stream has a home that fails over automatically."},
			"labels":              schema.MapAttribute{Computed: true, ElementType: types.StringType, MarkdownDescription: "Labels of the stream."},
		}),
	}}
}

func (d *streamsData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var model streamsModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &model)) || !d.resolveTenant(ctx, &model.Tenant, &resp.Diagnostics) {
		return
	}
	all, err := d.streamsOf(model.Tenant.ValueString()).all(ctx)
	if err != nil {
		report(&resp.Diagnostics, "The streams could not be read", err, streamErrorPaths)
		return
	}
	part := strings.ToLower(model.NameContains.ValueString())
	model.Streams = []streamRow{}
	for _, name := range slices.Sorted(maps.Keys(all)) {
		if !strings.Contains(strings.ToLower(name), part) {
			continue
		}
		row := all[name]
		labels := map[string]string{}
		maps.Copy(labels, row.GetSettings().GetLabels())
		var maxBytes types.Int64
		if bytes, err := strconv.ParseUint(labels[messageBytesLabel], 10, 64); err == nil {
			maxBytes = types.Int64Value(int64(min(bytes, messageBytesLimit)))
		}
		model.Streams = append(model.Streams, streamRow{
			types.StringValue(strconv.FormatUint(row.GetId(), 10)), types.StringValue(name),
			types.Int64Value(int64(row.GetSettings().GetPartitions())), types.Int64Value(int64(row.GetSettings().GetMinRegions())),
			maxBytes, parseCleanupPolicy(labels[cleanupPolicyLabel]),
			orderOf(row.GetSettings()), currentHome(row.GetSettings()), row.GetSettings().GetHome().GetAutomaticFailover(), labels,
		})
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}
