// The lifecycle, identity and import of every resource except API keys.

package provider

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"regexp"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/tfsdk"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"github.com/hashicorp/terraform-plugin-go/tftypes"
	"golang.org/x/text/unicode/norm"
)

// rowModel is the Terraform model M of a resource that the cluster stores as one row R. Such resources share one lifecycle.
type rowModel[M, R any] interface {
	*M
	kind() rowKind
	schema() schema.Schema
	// key returns the import ID.
	key() string
	// read returns the row for a refresh, which may use a listing from the start of the run. fetch returns it before a change.
	// Both return nil if the row does not exist.
	read(ctx context.Context, c *operation) (*R, error)
	fetch(ctx context.Context, c *operation) (*R, error)
	// setFrom copies a row into the model. Equivalent values keep the configuration's spelling.
	setFrom(row *R)
	// put writes the model to the cluster. before is the state that the plan was based on. For a creation, before is nil.
	// Unless it returns an error, the model becomes the state. To record a partial change, add the error to c.diags instead.
	put(ctx context.Context, c *operation, before *M, current *R) error
	remove(ctx context.Context, c *operation) error
}

// importPreparer is a rowModel whose import needs more than the attributes of its identity. It reports whether the identity is valid.
type importPreparer interface {
	prepareImport(identity map[string]string) bool
}

// operation is the context of one call from Terraform for one resource.
type operation struct {
	*clusterClient
	private privateState
	diags   *diag.Diagnostics
}

// succeeded reports err to Terraform, unless it is nil.
func (c *operation) succeeded(err error, summary string, paths errorPaths) bool {
	if err != nil && !errors.Is(err, errReported) {
		report(c.diags, summary, err, paths)
	}
	return err == nil
}

type rowKind struct {
	// Name of the kind in messages, such as "rate card". sharedTitle replaces it in conflicts, if several kinds share their keys.
	name, sharedTitle string
	// id is a regular expression for import IDs, whose named groups form the identity. importedAs describes it to users.
	id, importedAs string
	errorPaths     errorPaths
	// alwaysExists marks settings that the cluster has by default. Creating the resource takes them over.
	alwaysExists       bool
	hasMutableIdentity bool
}

// optionalTenant starts the id of a kind that can be imported without naming its tenant.
const optionalTenant = "(?:{tenant}/)?"

// idShorthand expands {NAME} in an id to a group that matches a name.
var idShorthand = strings.NewReplacer("{", "(?P<", "}", `>\w[\w.-]*)`)

func (k rowKind) idPattern() *regexp.Regexp {
	return regexp.MustCompile("(?s)^" + idShorthand.Replace(k.id) + "$")
}

func (k rowKind) identity() []string { return k.idPattern().SubexpNames()[1:] }

func (k rowKind) hasOptionalTenant() bool { return strings.HasPrefix(k.id, optionalTenant) }

// parseID returns the identity in an import ID, which is empty if the ID is invalid.
func (k rowKind) parseID(id string) map[string]string {
	identity := map[string]string{}
	if parts := k.idPattern().FindStringSubmatch(id); parts != nil {
		for i, name := range k.identity() {
			identity[name] = parts[i+1]
		}
	}
	return identity
}

func (k rowKind) typeName() string { return "meridian_" + strings.ReplaceAll(k.name, " ", "_") }

// identityOf returns a model's identity. A part that is not an attribute, such as a quota's subject, is the key.
func (k rowKind) identityOf(model interface{ key() string }) types.Object {
	attributeTypes, values := map[string]attr.Type{}, map[string]attr.Value{}
	for _, name := range k.identity() {
		attributeTypes[name], values[name] = types.StringType, types.StringValue(model.key())
		if attribute, ok := attributesOf(model)[name].(*types.String); ok {
			values[name] = types.StringValue(attribute.ValueString())
		}
	}
	return types.ObjectValueMust(attributeTypes, values)
}

var (
	errReported      = errors.New("the diagnostics describe the failure")
	errAlreadyExists = errors.New("the resource already exists")
	errStalePlan     = errors.New("the resource was modified or deleted after the plan was created. Plan again to see the difference")
)

// rowResource implements the resource for any rowModel.
type rowResource[M, R any, T rowModel[M, R]] struct{ baseResource }

func (r *rowResource[M, R, T]) kind() rowKind { return T(new(M)).kind() }

func (r *rowResource[M, R, T]) title(model T) string {
	return "The " + r.kind().name + " " + model.key()
}

func (r *rowResource[M, R, T]) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = r.kind().typeName()
	resp.ResourceBehavior.MutableIdentity = r.kind().hasMutableIdentity
}

func (r *rowResource[M, R, T]) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = T(new(M)).schema()
	resp.Schema.MarkdownDescription += " Import it " + r.kind().importedAs + "."
}

func (r *rowResource[M, R, T]) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema.Attributes = map[string]identityschema.Attribute{}
	for _, name := range r.kind().identity() {
		isOptional := name == "tenant" && r.kind().hasOptionalTenant()
		resp.IdentitySchema.Attributes[name] = identityschema.StringAttribute{RequiredForImport: !isOptional, OptionalForImport: isOptional,
			Description: "The " + r.kind().name + "'s " + name + "."}
	}
}

// ModifyPlan plans the default tenant. A resource with further rules overrides it.
func (r *rowResource[M, R, T]) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	if tenant := T(new(M)).schema().Attributes["tenant"]; tenant != nil && tenant.IsComputed() {
		r.planTenant(ctx, req, resp)
	}
}

// completeIdentity fills in an omitted tenant, and reports whether it succeeded.
func (r *rowResource[M, R, T]) completeIdentity(ctx context.Context, model T, diags *diag.Diagnostics) bool {
	return !r.kind().hasOptionalTenant() || r.resolveTenant(ctx, attributesOf(model)["tenant"].(*types.String), diags)
}

func (r *rowResource[M, R, T]) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	plan, c := T(new(M)), &operation{r.clusterClient, resp.Private, &resp.Diagnostics}
	if !appendOK(c.diags, req.Plan.Get(ctx, plan)) || !r.completeIdentity(ctx, plan, c.diags) {
		return
	}
	title := cmp.Or(r.kind().sharedTitle, "The "+r.kind().name) + " " + plan.key()
	err := r.locks.withLock(title, func(*bool) error {
		// put would silently adopt an existing row, and a later destroy would delete another application's data.
		current, err := plan.fetch(ctx, c)
		if err != nil {
			return err
		}
		if current != nil && !r.kind().alwaysExists {
			return errAlreadyExists
		}
		return plan.put(ctx, c, nil, current)
	})
	if errors.Is(err, errAlreadyExists) {
		c.diags.AddError(title+" already exists", "Another application may be using it. "+howToImport(r.kind().typeName(), plan.key()))
	} else if c.succeeded(err, r.title(plan)+" was not created", r.kind().errorPaths) {
		c.diags.Append(resp.State.Set(ctx, plan)...)
		c.diags.Append(resp.Identity.Set(ctx, r.kind().identityOf(plan))...)
		r.recordCluster(ctx, resp.Private, c.diags)
	}
}

func (r *rowResource[M, R, T]) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	state, c := T(new(M)), &operation{r.clusterClient, resp.Private, &resp.Diagnostics}
	if !appendOK(c.diags, req.State.Get(ctx, state)) || !r.checkCluster(ctx, req.Private, c.diags) {
		return
	}
	c.diags.Append(resp.Identity.Set(ctx, r.kind().identityOf(state))...)
	row, err := state.read(ctx, c)
	if !c.succeeded(err, r.title(state)+" could not be read", nil) {
		return
	}
	if row == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	state.setFrom(row)
	c.diags.Append(resp.State.Set(ctx, state)...)
	r.recordCluster(ctx, resp.Private, c.diags)
}

func (r *rowResource[M, R, T]) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	state, plan, c := T(new(M)), T(new(M)), &operation{r.clusterClient, resp.Private, &resp.Diagnostics}
	if !appendOK(c.diags, req.State.Get(ctx, state)) || !appendOK(c.diags, req.Plan.Get(ctx, plan)) || !r.checkCluster(ctx, req.Private, c.diags) {
		return
	}
	// put could recreate a deleted row, such as a queue at the start of its stream.
	current, err := plan.fetch(ctx, c)
	if err == nil && current == nil {
		err = errStalePlan
	}
	if err == nil {
		err = plan.put(ctx, c, state, current)
	}
	if c.succeeded(err, r.title(plan)+" was not changed", r.kind().errorPaths) {
		c.diags.Append(resp.State.Set(ctx, plan)...)
		c.diags.Append(resp.Identity.Set(ctx, r.kind().identityOf(plan))...)
	}
}

func (r *rowResource[M, R, T]) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	state, c := T(new(M)), &operation{r.clusterClient, req.Private, &resp.Diagnostics}
	if appendOK(c.diags, req.State.Get(ctx, state)) && r.checkCluster(ctx, req.Private, c.diags) {
		c.succeeded(state.remove(ctx, c), r.title(state)+" was not deleted", nil)
	}
}

// newModel returns a model whose attributes are null, apart from those of the identity.
func (r *rowResource[M, R, T]) newModel(ctx context.Context, identity map[string]string, diags *diag.Diagnostics) T {
	model, values := T(new(M)), map[string]tftypes.Value{}
	objectType := model.schema().Type().TerraformType(ctx).(tftypes.Object)
	for name, attributeType := range objectType.AttributeTypes {
		if values[name] = tftypes.NewValue(attributeType, nil); identity[name] != "" {
			values[name] = tftypes.NewValue(attributeType, identity[name])
		}
	}
	diags.Append(tfsdk.State{Schema: model.schema(), Raw: tftypes.NewValue(objectType, values)}.Get(ctx, model)...)
	return model
}

func (r *rowResource[M, R, T]) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	kind, identity := r.kind(), r.kind().parseID(req.ID)
	if req.ID == "" {
		for _, name := range kind.identity() {
			var part types.String
			resp.Diagnostics.Append(req.Identity.GetAttribute(ctx, path.Root(name), &part)...)
			identity[name] = part.ValueString()
		}
	}
	model := r.newModel(ctx, identity, &resp.Diagnostics)
	if preparer, ok := any(model).(importPreparer); len(identity) == 0 || ok && !preparer.prepareImport(identity) {
		resp.Diagnostics.AddError("Invalid import ID for the "+kind.name, fmt.Sprintf("Import it %s. %q does not have that form.", kind.importedAs, cmp.Or(req.ID, model.key())))
	} else if r.completeIdentity(ctx, model, &resp.Diagnostics) {
		resp.Diagnostics.Append(resp.State.Set(ctx, model)...)
		resp.Diagnostics.Append(resp.Identity.Set(ctx, kind.identityOf(model))...)
	}
}

// visibleRow returns a row of a listing. If the row is missing, check must confirm that the principal has permission to see it.
func visibleRow[R any](ctx context.Context, rows *listCache[*R], key string, check func(context.Context) error) (*R, error) {
	row, err := rows.get(ctx, key)
	if err == nil && row == nil {
		err = check(ctx)
	}
	return row, err
}

// matchesAny reports whether a row is equivalent to one of the models.
func matchesAny[M, R any, T rowModel[M, R]](row *R, models ...T) bool {
	for _, model := range models {
		refreshed := *model
		if T(&refreshed).setFrom(row); reflect.DeepEqual(refreshed, *model) {
			return true
		}
	}
	return false
}

// checkBillingAccess returns an error unless the principal can see all billing resources.
func (c *clusterClient) checkBillingAccess(ctx context.Context) error {
	return c.checkPermission(ctx, "manage-billing", "cluster")
}

// firstOrNil returns the first row, or nil if there is none.
func firstOrNil[R any](rows []*R) *R {
	if len(rows) == 0 {
		return nil
	}
	return rows[0]
}

// sameText compares two strings after Unicode normalisation, which Terraform applies to all its strings.
func sameText(one, other string) bool { return norm.NFC.String(one) == norm.NFC.String(other) }

func sameLabels(one, other map[string]string) bool { return maps.EqualFunc(one, other, sameText) }

// refreshedText returns the cluster's text, or the prior value if the two are equivalent. Empty and null are equivalent.
func refreshedText(prior types.String, text string) types.String {
	if sameText(prior.ValueString(), text) {
		return prior
	}
	if text == "" {
		return types.StringNull()
	}
	return types.StringValue(text)
}

// refreshedLabels returns the cluster's labels, or the prior ones if the two are equivalent.
func refreshedLabels(prior, labels map[string]string) map[string]string {
	if sameLabels(prior, labels) {
		return prior
	}
	return labels
}

func labelsAttribute(description string) schema.MapAttribute {
	return schema.MapAttribute{Optional: true, ElementType: types.StringType, Validators: []validator.Map{mapvalidator.NoNullValues()}, MarkdownDescription: description}
}

// keepIfEquivalent is a plan modifier that keeps the state's string if the planned one is equivalent.
type keepIfEquivalent func(one, other string) bool

func (keepIfEquivalent) Description(context.Context) string {
	return "Equivalent values are not treated as a change."
}
func (k keepIfEquivalent) MarkdownDescription(ctx context.Context) string { return k.Description(ctx) }

func (same keepIfEquivalent) PlanModifyString(_ context.Context, req planmodifier.StringRequest, resp *planmodifier.StringResponse) {
	if !req.StateValue.IsNull() && !req.PlanValue.IsUnknown() && same(req.StateValue.ValueString(), req.PlanValue.ValueString()) {
		resp.PlanValue = req.StateValue
	}
}
