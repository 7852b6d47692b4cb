// The meridian_tenant resource.

package provider

import (
	"context"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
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

type tenantResource struct{ baseResource }

type tenantModel struct {
	Name               types.String `tfsdk:"name"`
	Regions            types.Set    `tfsdk:"regions"`
	RegionsLocked      types.Bool   `tfsdk:"regions_locked"`
	DestroyDeadLetters types.Bool   `tfsdk:"destroy_dead_letters"`
	kafkaDefaultsModel
	survivalModel
}

type tenantIdentity struct {
	Name types.String `tfsdk:"name"`
}

func (r *tenantResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_tenant"
}

func (r *tenantResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "A tenant: a namespace of streams that you can grant access to as a whole. You cannot delete a tenant that has streams. Import it by name.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"tenant"}},
				PlanModifiers:       []planmodifier.String{replaceWithWarning("A tenant cannot be renamed.")},
				MarkdownDescription: "Name of the tenant. Changing it replaces the tenant."},
			"regions": regionsAttribute("Regions that may store the tenant's streams, dead letters and group state. Defaults to all regions. " +
				"You can first set it only while the tenant has no streams. If you never set it, Terraform leaves the tenant's regions unchanged."),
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
	maps.Copy(resp.Schema.Attributes, survivalAttributes())
}

func (r *tenantResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityschema.Schema{Attributes: map[string]identityschema.Attribute{
		"name": identityschema.StringAttribute{RequiredForImport: true, Description: "Name of the tenant."},
	}}
}

// tenantRegions returns the regions that a tenant is restricted to, without those that are leaving or have left.
func tenantRegions(tenant *v1.Tenant) types.Set {
	isLeaving := func(region *v1.StreamRegion) bool { return region.GetState() != v1.StreamRegion_STATE_ACTIVE }
	return regionSet(mapSlice(slices.DeleteFunc(slices.Clone(tenant.GetRegions()), isLeaving), (*v1.StreamRegion).GetName))
}

// setRegions applies the changes of the regions and their lock. It unlocks first, and locks last.
func (r *tenantResource) setRegions(ctx context.Context, plan, state *tenantModel) (err error) {
	lock := &v1.SetTenantRegionsLockRequest{Name: plan.Name.ValueString(), RegionsLocked: plan.RegionsLocked.ValueBool()}
	changesLock := !plan.RegionsLocked.IsNull() && !plan.RegionsLocked.Equal(state.RegionsLocked)
	if changesLock && !lock.RegionsLocked {
		// Ask first, because a cluster of an earlier release has no locks and rejects the call.
		var tenants map[string]*v1.Tenant
		if tenants, err = r.tenants.list(ctx); err == nil && tenants[lock.Name].GetRegionsLocked() {
			_, err = r.access.SetTenantRegionsLock(ctx, lock)
		}
	}
	if regions := regionNames(plan.Regions); err == nil && !slices.Equal(regions, regionNames(state.Regions)) {
		_, err = r.access.SetTenantRegions(ctx, &v1.SetTenantRegionsRequest{Name: lock.Name, Regions: regions})
	}
	if err == nil && changesLock && lock.RegionsLocked {
		_, err = r.access.SetTenantRegionsLock(ctx, lock)
	}
	return err
}

// ModifyPlan warns about a change of regions, and names the dead-letter streams that are deleted with the tenant: they are not resources,
// so the plan does not list them.
func (r *tenantResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan tenantModel
	if req.State.Raw.IsNull() || !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) ||
		!req.Plan.Raw.IsNull() && !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	name := state.Name.ValueString()
	if plan.Name.Equal(state.Name) {
		warnOfRegionChange("The tenant "+name, state.Regions, plan.Regions, &resp.Diagnostics)
		plan.warnOfSurvivalChange(name, state.survivalModel, &resp.Diagnostics)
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
func (r *tenantResource) deleteDeadLetters(ctx context.Context, tenant string) error {
	streams, err := r.streamsOf(tenant).list(ctx)
	if err != nil {
		return err
	}
	for _, name := range slices.Sorted(maps.Keys(streams)) {
		if !deadLetterName.MatchString(name) || streams[name].GetSettings().GetDeletionProtection() {
			return fmt.Errorf("the tenant still has the stream %s. Delete the stream first: `meridian stream delete %s --tenant %s`", name, name, tenant)
		}
	}
	for _, stream := range streams {
		if _, err := r.deleteStream(ctx, stream.GetName(), stream.GetId()); err != nil {
			return err
		}
	}
	return nil
}

func (r *tenantResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan tenantModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	name := plan.Name.ValueString()
	existing := false
	err := r.locks.withLock("tenant "+name, func(*bool) error {
		// CreateTenant would silently adopt an existing tenant that others may be using.
		known, err := r.tenants.get(ctx, name)
		if existing = known != nil; err != nil || existing {
			return err
		}
		if _, err = r.access.CreateTenant(ctx, &v1.CreateTenantRequest{Name: name}); err != nil {
			return err
		}
		if err = r.setKafkaDefaults(ctx, &plan, kafkaDefaultsModel{}, nil); err == nil {
			err = r.setRegions(ctx, &plan, &tenantModel{})
		}
		if err == nil {
			err = r.setSurvival(ctx, &plan, survivalModel{}, nil)
		}
		if err != nil {
			// Do not leave a partly configured tenant behind. If this fails too, the first error is the useful one.
			_, _ = r.access.DeleteTenant(ctx, &v1.DeleteTenantRequest{Name: name})
			return err
		}
		r.tenants.put(name, &v1.Tenant{Name: name})
		return nil
	})
	if existing {
		resp.Diagnostics.AddAttributeError(path.Root("name"), "The tenant "+name+" already exists",
			"Other teams may be using it. "+howToImport("meridian_tenant", name))
		return
	}
	if err != nil {
		report(&resp.Diagnostics, "The tenant "+name+" was not created", err, errorPaths{"BAD_NAME": path.Root("name")})
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, tenantIdentity{plan.Name})...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *tenantResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state tenantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, tenantIdentity{state.Name})...)
	name := state.Name.ValueString()
	tenant, err := r.tenants.get(ctx, name)
	if err == nil && tenant == nil {
		err = r.checkPermission(ctx, "view", name+"/*")
	}
	if err != nil {
		report(&resp.Diagnostics, "The tenant "+name+" could not be read", err, nil)
		return
	}
	if tenant == nil {
		resp.State.RemoveResource(ctx)
	} else {
		imported := state.Regions.Equal(allRegions)
		refreshFlag(&state.RegionsLocked, tenant.GetRegionsLocked(), imported)
		state.setKafkaDefaultsFrom(tenant.GetKafkaDefaults(), imported)
		state.setSurvivalFrom(tenant.GetSurvival(), imported)
		if !state.Regions.IsNull() {
			state.Regions = tenantRegions(tenant)
		}
		resp.Diagnostics.Append(resp.State.Set(ctx, &state)...)
	}
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *tenantResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan tenantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	changesDefaults := plan.kafkaDefaultsModel != state.kafkaDefaultsModel
	changesRegions := !plan.Regions.Equal(state.Regions) || !plan.RegionsLocked.Equal(state.RegionsLocked)
	if (changesDefaults || changesRegions || plan.changesSurvival(state.survivalModel)) && !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if changesDefaults {
		tenants, err := r.tenants.list(ctx)
		if err == nil {
			err = r.setKafkaDefaults(ctx, &plan, state.kafkaDefaultsModel, tenants[plan.Name.ValueString()].GetKafkaDefaults())
		}
		if err != nil {
			report(&resp.Diagnostics, "The Kafka defaults of the tenant "+plan.Name.ValueString()+" were not changed", err, nil)
			return
		}
	}
	// The home must leave a region before that region is removed, and can enter a region only after it is added.
	isAdded := func(region string) bool { return !slices.Contains(regionNames(state.Regions), region) }
	needsRegionsFirst := plan.survives() && (plan.Regions.IsNull() || slices.ContainsFunc(regionNames(plan.Regions), isAdded))
	if !needsRegionsFirst && !r.updateSurvival(ctx, &plan, state.survivalModel, &resp.Diagnostics) {
		return
	}
	if changesRegions {
		if err := r.setRegions(ctx, &plan, &state); err != nil {
			report(&resp.Diagnostics, "The regions of the tenant "+plan.Name.ValueString()+" were not changed", err, nil)
			return
		}
	}
	if needsRegionsFirst && !r.updateSurvival(ctx, &plan, state.survivalModel, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, tenantIdentity{plan.Name})...)
}

func (r *tenantResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state tenantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	name := state.Name.ValueString()
	if name == defaultTenant {
		resp.Diagnostics.AddWarning("The tenant "+name+" cannot be deleted", "Every cluster has this tenant. Terraform only removes it from the state.")
		return
	}
	var err error
	if state.DestroyDeadLetters.ValueBool() {
		err = r.deleteDeadLetters(ctx, name)
	}
	if err == nil {
		_, err = r.access.DeleteTenant(ctx, &v1.DeleteTenantRequest{Name: name})
	}
	if err != nil && !hasReason(err, "TENANT_NOT_FOUND") {
		report(&resp.Diagnostics, "The tenant "+name+" was not deleted", err, nil)
		return
	}
	r.tenants.remove(name)
}

func (r *tenantResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	resource.ImportStatePassthroughWithIdentity(ctx, path.Root("name"), path.Root("name"), req, resp)
	// Read recognises an import by this value, which a configuration cannot contain.
	resp.Diagnostics.Append(resp.State.SetAttribute(ctx, path.Root("regions"), allRegions)...)
}
