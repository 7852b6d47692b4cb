// The meridian_grant resource.

package provider

import (
	"context"
	"sync"

	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

type grantResource struct {
	rowResource[grantModel, v1.Grant, *grantModel]
}

// grantModel is also the grant's identity.
type grantModel struct {
	Principal types.String `tfsdk:"principal"`
	Role      types.String `tfsdk:"role"`
	Resource  types.String `tfsdk:"resource"`
}

func (m *grantModel) grant() *v1.Grant { return writeMessage(m, &v1.Grant{}) }

func (m *grantModel) setFrom(row *v1.Grant) { readMessage(m, row) }

func (m *grantModel) key() string { return grantKey(m.grant()) }

// grantKey formats a grant like the arguments of `meridian grant create`. This is also its import ID.
func grantKey(grant *v1.Grant) string {
	return grant.GetPrincipal() + " " + grant.GetRole() + " " + grant.GetResource()
}

// grantID splits a grantKey. Only the principal can contain spaces.
const grantID = `\s*(?P<principal>\S.*?)\s+(?P<role>\S+)\s+(?P<resource>\S+)\s*`

func (*grantModel) prepareImport(identity map[string]string) bool {
	return isGrantee(identity["principal"])
}

func (*grantModel) kind() rowKind {
	return rowKind{name: "grant", id: grantID, importedAs: "by the ID `PRINCIPAL ROLE RESOURCE`", errorPaths: grantErrorPaths,
		alwaysExists: true, hasMutableIdentity: true}
}

func (*grantModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "Grants a role on a resource to a principal, for role-based access control (RBAC). " +
			"On a change, the provider creates the new grant before it revokes the old one, so access is not interrupted.",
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

// ModifyPlan replaces a grant whose principal is being recreated. The grant is deleted with the old principal, even if the name stays the
// same.
func (r *grantResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var plan grantModel
	if !req.State.Raw.IsNull() && !req.Plan.Raw.IsNull() && appendOK(&resp.Diagnostics, req.Plan.Get(ctx, &plan)) && plan.Principal.IsUnknown() {
		resp.RequiresReplace.Append(path.Root("principal"))
	}
}

var grantErrorPaths = errorPaths{"BAD_NAME": path.Root("resource"), "TENANT_NOT_FOUND": path.Root("resource"), "CATALOG_REFUSED": path.Root("principal")}

func (m *grantModel) read(ctx context.Context, c *operation) (*v1.Grant, error) {
	return visibleRow(ctx, c.grants, m.key(), func(ctx context.Context) error {
		return c.checkPermission(ctx, "manage-access", m.Resource.ValueString())
	})
}

// fetch needs no call, because a grant has no settings that a change could overwrite.
func (m *grantModel) fetch(context.Context, *operation) (*v1.Grant, error) { return m.grant(), nil }

func (m *grantModel) put(ctx context.Context, c *operation, before *grantModel, grant *v1.Grant) error {
	// This is only a warning: after a block is renamed, an error would leave the principal without access for a while.
	if existing, err := c.grants.get(ctx, m.key()); err == nil && existing != nil && before == nil {
		c.diags.AddWarning("The grant already exists: "+m.key(),
			"If another block or configuration also manages this grant, remove one of the two and apply twice. "+
				"The first apply revokes the grant, and the second restores it.")
	}
	err := c.locks.withLock(m.key(), func(created *bool) error {
		_, err := c.access.CreateGrant(ctx, &v1.CreateGrantRequest{Grant: grant})
		if err == nil {
			*created = true
			c.grants.put(m.key(), grant)
		}
		return err
	})
	if err == nil && before != nil && !c.succeeded(before.remove(ctx, c), "The grant was not revoked: "+before.key(), nil) {
		return errReported
	}
	return err
}

// remove skips a grant that another resource created in the same run, as happens when the elements of a list shift.
func (m *grantModel) remove(ctx context.Context, c *operation) error {
	return c.locks.withLock(m.key(), func(created *bool) error {
		if *created {
			return nil
		}
		_, err := c.access.DeleteGrant(ctx, &v1.DeleteGrantRequest{Grant: m.grant()})
		if err == nil {
			c.grants.remove(m.key())
		}
		return err
	})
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
