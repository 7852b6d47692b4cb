// The meridian_grant resource.

package provider

import (
	"context"
	"fmt"
	"regexp"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type grantResource struct{ baseResource }

// grantModel is also the grant's identity.
type grantModel struct {
	Principal types.String `tfsdk:"principal"`
	Role      types.String `tfsdk:"role"`
	Resource  types.String `tfsdk:"resource"`
}

func (m *grantModel) grant() *v1.Grant {
	return &v1.Grant{Principal: m.Principal.ValueString(), Role: m.Role.ValueString(), Resource: m.Resource.ValueString()}
}

func grantOf(grant *v1.Grant) *grantModel {
	return &grantModel{types.StringValue(grant.GetPrincipal()), types.StringValue(grant.GetRole()), types.StringValue(grant.GetResource())}
}

// grantKey formats a grant like the arguments of `meridian grant create`. This is also its import ID.
func grantKey(grant *v1.Grant) string {
	return grant.GetPrincipal() + " " + grant.GetRole() + " " + grant.GetResource()
}

// grantKeyPattern splits a grantKey. Only the principal can contain spaces.
var grantKeyPattern = regexp.MustCompile(`^\s*(\S.*?)\s+(\S+)\s+(\S+)\s*$`)

// parseGrantKey returns nil if the key is invalid.
func parseGrantKey(key string) *v1.Grant {
	parts := grantKeyPattern.FindStringSubmatch(key)
	if parts == nil || !isGrantee(parts[1]) {
		return nil
	}
	return &v1.Grant{Principal: parts[1], Role: parts[2], Resource: parts[3]}
}

func (r *grantResource) Metadata(_ context.Context, req resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_grant"
	resp.ResourceBehavior.MutableIdentity = true
}

func (r *grantResource) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Grants a role on a resource to a principal, for role-based access control (RBAC). " +
			"On a change, the provider creates the new grant before it revokes the old one, so access is not interrupted. " +
			"Import it by the ID `PRINCIPAL ROLE RESOURCE`.",
		Attributes: map[string]schema.Attribute{
			"principal": schema.StringAttribute{Required: true, MarkdownDescription: "Principal that receives the role: `service:NAME`, `user:NAME@example.com`, " +
				"or `group:NAME` for a group from the identity provider. A group's name can contain spaces, slashes and colons.",
				Validators: []validator.String{granteeValidator}},
			"role": schema.StringAttribute{Required: true,
				MarkdownDescription: "`viewer`, `publisher`, `consumer`, `developer`, `operator`, `auditor`, `billing`, `owner`."},
			"resource": schema.StringAttribute{Required: true, MarkdownDescription: "Resource that the role applies to: " +
				"`cluster`, `TENANT/*` (all streams of a tenant), `TENANT/STREAM` (one stream), `TENANT/PREFIX*` (all streams with a prefix) or " +
				"`TENANT/STREAM@GROUP` (one consumer group). The stream does not have to exist yet.",
				Validators: []validator.String{patternValidator(resourcePattern, "Invalid resource for a grant", "Use cluster, TENANT/*, TENANT/STREAM, TENANT/PREFIX* or "+
					"TENANT/STREAM@GROUP.")}},
		},
	}
}

func (r *grantResource) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema = identityschema.Schema{Attributes: map[string]identityschema.Attribute{
		"principal": identityschema.StringAttribute{RequiredForImport: true, Description: "Principal that has the role."},
		"role":      identityschema.StringAttribute{RequiredForImport: true, Description: "Name of the role."},
		"resource":  identityschema.StringAttribute{RequiredForImport: true, Description: "Resource that the role applies to."},
	}}
}

// ModifyPlan replaces a grant whose principal is being recreated. The grant is deleted with the old principal, even if the name stays the
// same.
func (r *grantResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var plan grantModel
	if !req.State.Raw.IsNull() && !req.Plan.Raw.IsNull() && appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) && plan.Principal.IsUnknown() {
		resp.RequiresReplace.Append(path.Root("principal"))
	}
}

var grantErrorPaths = errorPaths{"BAD_NAME": path.Root("resource"), "TENANT_NOT_FOUND": path.Root("resource"), "CATALOG_REFUSED": path.Root("principal")}

func (r *grantResource) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	var plan grantModel
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	// This is only a warning: after a block is renamed, an error would leave the principal without access for a while.
	if existing, err := r.grants.get(ctx, grantKey(plan.grant())); err == nil && existing != nil {
		resp.Diagnostics.AddWarning("The grant already exists: "+grantKey(plan.grant()),
			"If another block or configuration also manages this grant, remove one of the two and apply twice. "+
				"The first apply revokes the grant, and the second restores it.")
	}
	if err := r.createGrant(ctx, plan.grant()); err != nil {
		report(&resp.Diagnostics, "The grant was not created: "+grantKey(plan.grant()), err, grantErrorPaths)
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, &plan)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *grantResource) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	var state grantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, &state)...)
	grant, err := r.grants.get(ctx, grantKey(state.grant()))
	if err == nil && grant == nil {
		err = r.checkPermission(ctx, "manage-access", state.Resource.ValueString())
	}
	if err != nil {
		report(&resp.Diagnostics, "The grant could not be read: "+grantKey(state.grant()), err, nil)
		return
	}
	if grant == nil {
		resp.State.RemoveResource(ctx)
	}
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *grantResource) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	var state, plan grantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if err := r.createGrant(ctx, plan.grant()); err != nil {
		report(&resp.Diagnostics, "The grant was not created: "+grantKey(plan.grant()), err, grantErrorPaths)
		return
	}
	if err := r.deleteGrant(ctx, state.grant()); err != nil {
		report(&resp.Diagnostics, "The grant was not revoked: "+grantKey(state.grant()), err, nil)
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, &plan)...)
}

func (r *grantResource) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	var state grantModel
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, &state)) {
		return
	}
	if !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if err := r.deleteGrant(ctx, state.grant()); err != nil {
		report(&resp.Diagnostics, "The grant was not revoked: "+grantKey(state.grant()), err, nil)
	}
}

func (r *grantResource) createGrant(ctx context.Context, grant *v1.Grant) error {
	return r.locks.withLock(grantKey(grant), func(created *bool) error {
		_, err := r.access.CreateGrant(ctx, &v1.CreateGrantRequest{Grant: grant})
		if err == nil {
			*created = true
			r.grants.put(grantKey(grant), grant)
		}
		return err
	})
}

// deleteGrant skips a grant that another resource created in the same run, as happens when the elements of a list shift.
func (r *grantResource) deleteGrant(ctx context.Context, grant *v1.Grant) error {
	return r.locks.withLock(grantKey(grant), func(created *bool) error {
		if *created {
			return nil
		}
		_, err := r.access.DeleteGrant(ctx, &v1.DeleteGrantRequest{Grant: grant})
		if err == nil {
			r.grants.remove(grantKey(grant))
		}
		return err
	})
}

func (r *grantResource) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	var grant grantModel
	if req.ID == "" {
		resp.Diagnostics.Append(req.Identity.Get(ctx, &grant)...)
	} else if parsed := parseGrantKey(req.ID); parsed != nil {
		grant = *grantOf(parsed)
	} else {
		resp.Diagnostics.AddError("Invalid import ID: expected \"PRINCIPAL ROLE RESOURCE\"",
			fmt.Sprintf("%q is not a principal followed by a role and a resource, such as \"service:billing publisher shop/orders\" or "+
				"\"group:Domain Admins viewer cluster\". Do not quote the principal.", req.ID))
	}
	if resp.Diagnostics.HasError() {
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &grant)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, &grant)...)
}

// keyedLocks serialises changes to the same key. Each key also has a flag that lasts for the run, for example to record that a grant was
// created.
type keyedLocks struct {
	mu    sync.Mutex
	byKey map[string]*keyedLock
}

type keyedLock struct {
	mu   sync.Mutex
	flag bool
}

func (l *keyedLocks) withLock(key string, change func(flag *bool) error) error {
	l.mu.Lock()
	if l.byKey == nil {
		l.byKey = map[string]*keyedLock{}
	}
	if l.byKey[key] == nil {
		l.byKey[key] = &keyedLock{}
	}
	lock := l.byKey[key]
	l.mu.Unlock()
	lock.mu.Lock()
	defer lock.mu.Unlock()
	return change(&lock.flag)
}
