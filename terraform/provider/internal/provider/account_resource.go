// The meridian_service_account resource.

package provider

import (
	"context"
	"fmt"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringdefault"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// servicePrefix is the prefix of a service account's principal.
const servicePrefix = "service:"

type accountResource struct{ baseResource }

type accountModel struct {
	Name        types.String `tfsdk:"name"`
	Description types.String `tfsdk:"description"`
	HomeTenant  types.String `tfsdk:"home_tenant"`
	Principal   types.String `tfsdk:"principal"`
}

type accountIdentity struct {
	Name types.String `tfsdk:"name"`
}

func (r *accountResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_service_account"
}

func (r *accountResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "A service account: the identity of an application. Deleting it also deletes its API keys and grants. Import it by name.",
		Attributes: map[string]schema.Attribute{
			"name": schema.StringAttribute{Required: true, Validators: []validator.String{nameValidator{"service account"}},
				PlanModifiers: []planmodifier.String{replaceWithWarning("A service account cannot be renamed. " +
					"Replacing it deletes the API keys and grants of the old account.")},
				MarkdownDescription: "Name of the account, without the `service:` prefix. Changing it replaces the account."},
			"description": schema.StringAttribute{Optional: true, Computed: true, Default: stringdefault.StaticString(""),
				MarkdownDescription: "Description of the account, at most 256 bytes."},
			"home_tenant": schema.StringAttribute{Optional: true, Validators: []validator.String{nameValidator{"tenant"}},
				MarkdownDescription: "Default tenant for the account's requests that name no tenant, such as all Kafka requests. " +
					"It applies even if the account has grants in other tenants, and it gives no permissions."},
			"principal": schema.StringAttribute{Computed: true,
				MarkdownDescription: "Principal of the account, for use in grants and API keys: `service:NAME`."},
		},
	}
}

func (r *accountResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityschema.Schema{Attributes: map[string]identityschema.Attribute{
		"name": identityschema.StringAttribute{RequiredForImport: true, Description: "Name of the service account, without the `service:` prefix."},
	}}
}

// ModifyPlan fills in the principal of an existing account. For a new or replaced account the principal stays unknown, so Terraform
// recreates the keys and grants that refer to it. Those are deleted with the old account.
func (r *accountResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var plan accountModel
	if req.Plan.Raw.IsNull() || req.State.Raw.IsNull() || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) || plan.Name.IsUnknown() {
		return
	}
	resp.Diagnostics.Append(resp.Plan.SetAttribute(ctx, path.Root("principal"), servicePrefix+plan.Name.ValueString())...)
}

func (r *accountResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan accountModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	name := plan.Name.ValueString()
	// CreateServiceAccount would silently adopt an existing account, with all its permissions.
	existing, err := r.accounts.get(ctx, servicePrefix+name)
	if err == nil && existing != nil {
		resp.Diagnostics.AddAttributeError(path.Root("name"), "The service account "+name+" already exists",
			fmt.Sprintf("Its description is %q. If another application uses this account, choose a different name. %s",
				existing.GetDescription(), howToImport("meridian_service_account", name)))
		return
	}
	if err == nil {
		err = r.save(ctx, &plan)
	}
	if err != nil {
		report(&resp.Diagnostics, "The service account "+name+" was not created", err, errorPaths{"BAD_NAME": path.Root("name")})
		return
	}
	r.saveHome(ctx, &plan, types.StringNull(), &resp.Diagnostics)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, accountIdentity{plan.Name})...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

// save creates the account or updates its description.
func (r *accountResource) save(ctx context.Context, plan *accountModel) error {
	plan.Principal = types.StringValue(servicePrefix + plan.Name.ValueString())
	name, description := plan.Principal.ValueString(), plan.Description.ValueString()
	_, err := r.access.CreateServiceAccount(ctx, &v1.CreateServiceAccountRequest{Name: name, Description: description, HasDescription: true})
	if err == nil {
		r.accounts.put(name, &v1.ServiceAccount{Name: name, Description: description})
	}
	return err
}

// saveHome sets or clears the home tenant. On failure it restores the prior value in the plan.
func (r *accountResource) saveHome(ctx context.Context, plan *accountModel, prior types.String, diags *diag.Diagnostics) {
	if plan.HomeTenant.Equal(prior) {
		return
	}
	home := &v1.HomeTenant{Principal: plan.Principal.ValueString(), Tenant: plan.HomeTenant.ValueString()}
	supported, err := r.supports(ctx, homeTenantLevel)
	if err == nil && !supported {
		diags.AddAttributeWarning(path.Root("home_tenant"), "The cluster's version does not support home_tenant",
			"Upgrade all nodes and apply again. Until then, do not grant "+home.GetPrincipal()+" a role in a second tenant.")
		return
	}
	if err == nil {
		_, err = r.access.SetHomeTenant(ctx, &v1.SetHomeTenantRequest{HomeTenant: home})
	}
	if err != nil {
		report(diags, "The home tenant of "+home.GetPrincipal()+" was not changed", err, errorPaths{"TENANT_NOT_FOUND": path.Root("home_tenant")})
		plan.HomeTenant = prior
		return
	}
	r.homes.put(home.GetPrincipal(), home)
}

// readHome reads the explicitly set home tenant, and ignores an automatic one. It leaves the model unchanged if the cluster is too old
// for home tenants.
func (r *accountResource) readHome(ctx context.Context, model *accountModel) error {
	if supported, err := r.supports(ctx, homeTenantLevel); !supported {
		return err
	}
	home, err := r.homes.get(ctx, servicePrefix+model.Name.ValueString())
	model.HomeTenant = types.StringNull()
	if home.GetTenant() != "" && !home.GetAutomatic() {
		model.HomeTenant = types.StringValue(home.GetTenant())
	}
	return err
}

func (r *accountResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state accountModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, accountIdentity{state.Name})...)
	account, err := r.accounts.get(ctx, servicePrefix+state.Name.ValueString())
	// The home tenant is refreshed only if it is configured or being imported.
	if imported := state.Principal.IsNull(); err == nil && (imported || !state.HomeTenant.IsNull()) {
		err = r.readHome(ctx, &state)
	}
	if err != nil {
		report(&resp.Diagnostics, "The service account "+state.Name.ValueString()+" could not be read", err, nil)
		return
	}
	if account == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	read := accountOf(account)
	read.HomeTenant = state.HomeTenant
	resp.Diagnostics.Append(resp.State.Set(ctx, read)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func accountOf(account *v1.ServiceAccount) *accountModel {
	return &accountModel{
		Name:        types.StringValue(strings.TrimPrefix(account.GetName(), servicePrefix)),
		Description: types.StringValue(account.GetDescription()),
		Principal:   types.StringValue(account.GetName()),
	}
}

func (r *accountResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan accountModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if err := r.save(ctx, &plan); err != nil {
		report(&resp.Diagnostics, "The service account "+plan.Name.ValueString()+" was not changed", err, nil)
		return
	}
	if supported, err := r.supports(ctx, homeTenantLevel); err == nil && !supported && plan.Description.ValueString() == "" && !plan.Description.Equal(state.Description) {
		resp.Diagnostics.AddAttributeWarning(path.Root("description"), "The cluster's version does not support removing a description", "Upgrade all nodes and apply again.")
	}
	r.saveHome(ctx, &plan, state.HomeTenant, &resp.Diagnostics)
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, accountIdentity{plan.Name})...)
}

func (r *accountResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state accountModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	name := servicePrefix + state.Name.ValueString()
	if _, err := r.access.DeleteServiceAccount(ctx, &v1.DeleteServiceAccountRequest{Name: name}); err != nil {
		report(&resp.Diagnostics, "The service account "+state.Name.ValueString()+" was not deleted", err, nil)
		return
	}
	r.accounts.remove(name)
}

func (r *accountResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	req.ID = strings.TrimPrefix(req.ID, servicePrefix)
	resource.ImportStatePassthroughWithIdentity(ctx, path.Root("name"), path.Root("name"), req, resp)
}
