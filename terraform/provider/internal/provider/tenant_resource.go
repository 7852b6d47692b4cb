// The meridian_tenant resource.

package provider

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// defaultTenant exists in every cluster and cannot be deleted.
const defaultTenant = "default"

// deadLetterName matches the default names of dead-letter streams.
var deadLetterName = regexp.MustCompile(`^.+\..+\.dead$`)

type tenantResource struct {
	rowResource[tenantModel, v1.Tenant, *tenantModel]
}

type tenantModel struct {
	Name               types.String `tfsdk:"name"`
	Regions            types.Set    `tfsdk:"regions"`
	RegionsLocked      types.Bool   `tfsdk:"regions_locked"`
	DestroyDeadLetters types.Bool   `tfsdk:"destroy_dead_letters"`
	kafkaDefaultsModel
	survivalModel
}

func (*tenantModel) kind() rowKind {
	return rowKind{name: "tenant", id: "{name}", importedAs: "by name"}
}

func (*tenantModel) schema() schema.Schema {
	tenant := schema.Schema{
		MarkdownDescription: "A tenant: a namespace of streams that you can grant access to as a whole. You cannot delete a tenant that has streams.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"tenant"}},
				PlanModifiers:       []planmodifier.String{replaceWithWarning("A tenant cannot be renamed.")},
				MarkdownDescription: "Name of the tenant. Changing it replaces the tenant."},
			"regions": regionsAttribute("Regions that may store the tenant's streams, dead letters and group state. Defaults to all regions. " +
				"Existing streams move in the background. If you never set it, Terraform leaves the tenant's regions unchanged."),
			"regions_locked": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the cluster refuses to add regions to the tenant, which must be restricted. " +
					"Only `false` unlocks it. If you omit or remove the attribute, the lock stays unchanged."},
			"kafka_home_topics": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the topics that Kafka clients create are home streams, with their home in the region that creates them. " +
					"Defaults to `false`. Existing topics do not change."},
			"kafka_ordered_topics": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the topics that Kafka clients create are ordered streams. Defaults to `false`. " +
					"Requires `kafka_home_topics`, because compacted topics and `*-repartition` topics are still home streams."},
			"kafka_automatic_failover": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the home streams that Kafka clients create fail over automatically. Defaults to `false`. " +
					"Requires `kafka_home_topics`, and at least three regions or witnesses."},
			"kafka_global_groups": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether the consumer groups that Kafka clients create are global. Defaults to `false`. Existing groups do not change."},
			"destroy_dead_letters": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether deleting the tenant also deletes the dead-letter streams that its queues created (`STREAM.QUEUE.dead`). " +
					"They are deleted only if the tenant has no other streams and none of them is protected. Set this to `true` and apply before you delete the tenant."},
		},
	}
	maps.Copy(tenant.Attributes, survivalAttributes())
	return tenant
}

// tenantRegions returns the regions that a tenant is restricted to, without those that are leaving or have left.
func tenantRegions(tenant *v1.Tenant) types.Set {
	isLeaving := func(region *v1.StreamRegion) bool { return region.GetState() != v1.StreamRegion_STATE_ACTIVE }
	return regionSet(mapSlice(slices.DeleteFunc(slices.Clone(tenant.GetRegions()), isLeaving), (*v1.StreamRegion).GetName))
}

// setRegions applies the changes of the regions and their lock. It unlocks first, and locks last.
func (c *clusterClient) setRegions(ctx context.Context, plan, state *tenantModel, current *v1.Tenant) (err error) {
	lock := &v1.SetTenantRegionsLockRequest{Name: plan.key(), RegionsLocked: plan.RegionsLocked.ValueBool()}
	changesLock := !plan.RegionsLocked.IsNull() && !plan.RegionsLocked.Equal(state.RegionsLocked)
	// A cluster of an earlier release has no locks, and rejects the call.
	if changesLock && !lock.RegionsLocked && current.GetRegionsLocked() {
		_, err = c.access.SetTenantRegionsLock(ctx, lock)
	}
	if regions := regionNames(plan.Regions); err == nil && !slices.Equal(regions, regionNames(state.Regions)) {
		_, err = c.access.SetTenantRegions(ctx, &v1.SetTenantRegionsRequest{Name: lock.Name, Regions: regions, MoveStreams: current != nil})
	}
	if err == nil && changesLock && lock.RegionsLocked {
		_, err = c.access.SetTenantRegionsLock(ctx, lock)
	}
	return err
}

// ModifyPlan warns about omitted attributes, and names the dead-letter streams that are deleted with the tenant: they are not resources,
// so the plan does not list them.
func (r *tenantResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan tenantModel
	if req.State.Raw.IsNull() || !readChange(ctx, req, &state, &plan, &resp.Diagnostics) {
		return
	}
	name := state.Name.ValueString()
	if plan.Name.Equal(state.Name) {
		warnIfRegionsOmitted("tenant "+name, state.Regions, plan.Regions, &resp.Diagnostics)
		plan.warnOfSurvivalChange(name, state.survivalModel, &resp.Diagnostics)
	} else if name == defaultTenant {
		resp.Diagnostics.AddWarning("The tenant "+name+" cannot be deleted", "Every cluster has this tenant. Terraform only removes it from the state.")
	}
	if r.clusterClient == nil || plan.Name.Equal(state.Name) || !state.DestroyDeadLetters.ValueBool() || name == defaultTenant {
		return
	}
	streams, err := r.streamsOf(name).all(ctx)
	if err != nil && !hasReason(err, "TENANT_NOT_FOUND") {
		report(&resp.Diagnostics, "The streams of the tenant "+name+" could not be listed", err, nil)
	}
	maps.DeleteFunc(streams, func(stream string, _ *v1.Stream) bool { return !deadLetterName.MatchString(stream) })
	if len(streams) > 0 {
		resp.Diagnostics.AddWarning("Dead-letter streams will be deleted with the tenant "+name, strings.Join(slices.Sorted(maps.Keys(streams)), "\n"))
	}
}

// deleteDeadLetters deletes a tenant's dead-letter streams, unless something else keeps the tenant from being deleted.
func (c *clusterClient) deleteDeadLetters(ctx context.Context, tenant string) error {
	streams, err := c.streamsOf(tenant).list(ctx)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(streams)) {
		if !deadLetterName.MatchString(name) || streams[name].GetSettings().GetDeletionProtection() {
			return fmt.Errorf("the tenant still has the stream %s. Delete the stream first: `meridian stream delete %s --tenant %s`", name, name, tenant)
		}
	}
	for _, stream := range streams {
		if _, err := c.deleteStream(ctx, stream.GetName(), stream.GetId()); err != nil {
			return err
		}
	}
	return nil
}

func (m *tenantModel) key() string { return m.Name.ValueString() }

func (m *tenantModel) prepareImport(map[string]string) bool {
	// setFrom recognises an import by these regions, which a configuration cannot contain.
	m.Regions = allRegions
	return true
}

func (m *tenantModel) read(ctx context.Context, c *operation) (*v1.Tenant, error) {
	return visibleRow(ctx, c.tenants, m.key(), func(ctx context.Context) error { return c.checkPermission(ctx, "view", m.key()+"/*") })
}

// fetch uses the cache, because the API can only list all tenants.
func (m *tenantModel) fetch(ctx context.Context, c *operation) (*v1.Tenant, error) {
	return c.tenants.get(ctx, m.key())
}

func (m *tenantModel) setFrom(row *v1.Tenant) {
	imported := m.Name.IsNull() || m.Regions.Equal(allRegions)
	readConfigured(m, row, imported)
	readConfigured(&m.kafkaDefaultsModel, row.GetKafkaDefaults(), imported)
	m.setSurvivalFrom(row.GetSurvival(), imported)
	if imported || !m.Regions.IsNull() {
		m.Regions = tenantRegions(row)
	}
}

func (m *tenantModel) put(ctx context.Context, c *operation, before *tenantModel, _ *v1.Tenant) error {
	if before != nil {
		tenants, err := c.tenants.list(ctx)
		if err != nil {
			return err
		}
		return m.configure(ctx, c, before, tenants[m.key()])
	}
	if _, err := c.access.CreateTenant(ctx, &v1.CreateTenantRequest{Name: m.key()}); err != nil {
		return err
	}
	if err := m.configure(ctx, c, &tenantModel{}, nil); err != nil {
		// Do not leave a partly configured tenant behind. If this fails too, the first error is the useful one.
		_, _ = c.access.DeleteTenant(ctx, &v1.DeleteTenantRequest{Name: m.key()})
		return err
	}
	c.tenants.put(m.key(), &v1.Tenant{Name: m.key()})
	return nil
}

// configure applies the settings that differ from before. current is nil for a new tenant.
func (m *tenantModel) configure(ctx context.Context, c *operation, before *tenantModel, current *v1.Tenant) (err error) {
	if m.kafkaDefaultsModel != before.kafkaDefaultsModel {
		err = c.setKafkaDefaults(ctx, m, before.kafkaDefaultsModel, current.GetKafkaDefaults())
	}
	// The home must leave a region before that region is removed, and can enter a region only after it is added.
	isAdded := func(region string) bool { return !slices.Contains(regionNames(before.Regions), region) }
	needsRegionsFirst := m.survives() && (m.Regions.IsNull() || slices.ContainsFunc(regionNames(m.Regions), isAdded))
	if err == nil && !needsRegionsFirst {
		err = c.setSurvival(ctx, m, before.survivalModel, current)
	}
	if err == nil {
		err = c.setRegions(ctx, m, before, current)
	}
	if err == nil && needsRegionsFirst {
		err = c.setSurvival(ctx, m, before.survivalModel, current)
	}
	return err
}

func (m *tenantModel) remove(ctx context.Context, c *operation) (err error) {
	if m.key() == defaultTenant {
		return nil
	}
	if m.DestroyDeadLetters.ValueBool() {
		err = c.deleteDeadLetters(ctx, m.key())
	}
	if err == nil {
		_, err = c.access.DeleteTenant(ctx, &v1.DeleteTenantRequest{Name: m.key()})
	}
	if err != nil && !hasReason(err, "TENANT_NOT_FOUND") {
		return err
	}
	c.tenants.remove(m.key())
	return nil
}
