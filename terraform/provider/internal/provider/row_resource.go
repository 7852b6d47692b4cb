// The generic resource behind tenants, organisations, quotas, budgets, rate cards, regions, links, schemas and contracts.

package provider

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"reflect"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/list"
	listschema "github.com/hashicorp/terraform-plugin-framework/list/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/identityschema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
	"golang.org/x/text/unicode/norm"
)

// rowModel is the Terraform model M of a resource that the cluster stores as one row R. Such resources share one lifecycle.
type rowModel[M, R any] interface {
	*M
	kind() rowKind
	schema() schema.Schema
	// key returns the import ID. parseKey fills in the model from one, and reports whether it is valid.
	key() string
	parseKey(key string) bool
	// cache returns the rows as listed at the start of the run. fetch reads this row from the cluster, and returns nil if it does not exist.
	cache(c *clusterClient) *listCache[*R]
	fetch(ctx context.Context, c *clusterClient) (*R, error)
	// checkVisible returns an error if the row may be missing only because the principal has no permission to see it.
	checkVisible(ctx context.Context, c *clusterClient) error
	// setFrom copies a row into the model. Equivalent values keep the configuration's spelling.
	setFrom(row *R)
	// put writes the model to the cluster. before is the state that the plan was based on. For a creation, before is nil.
	put(ctx context.Context, c *clusterClient, before *M, current *R) error
	remove(ctx context.Context, c *clusterClient) error
}

type rowKind struct {
	// Name of the kind in messages, such as "rate card".
	name string
	// identity lists the attributes that, joined by `/`, form the key. importedAs describes that format to users.
	identity   []string
	importedAs string
	errorPaths errorPaths
	// alwaysExists marks settings that the cluster has by default. Creating the resource takes them over.
	alwaysExists bool
}

func (k rowKind) typeName() string { return "meridian_" + strings.ReplaceAll(k.name, " ", "_") }

func (k rowKind) identityOf(key string) types.Object {
	attributeTypes, values := map[string]attr.Type{}, map[string]attr.Value{}
	for i, part := range strings.SplitN(key, "/", len(k.identity)) {
		attributeTypes[k.identity[i]], values[k.identity[i]] = types.StringType, types.StringValue(part)
	}
	return types.ObjectValueMust(attributeTypes, values)
}

var (
	errAlreadyExists = errors.New("the resource already exists")
	errStalePlan     = errors.New("the resource was modified or deleted after the plan was created. Plan again to see the difference")
)

// rowResource implements the resource, and its list for `terraform query`, for any rowModel.
type rowResource[M, R any, T rowModel[M, R]] struct{ baseResource }

func (r *rowResource[M, R, T]) kind() rowKind { return T(new(M)).kind() }

func (r *rowResource[M, R, T]) title(model T) string {
	return "The " + r.kind().name + " " + model.key()
}

func (r *rowResource[M, R, T]) Metadata(_ context.Context, _ resource.MetadataRequest, resp *resource.MetadataResponse) {
	resp.TypeName = r.kind().typeName()
}

func (r *rowResource[M, R, T]) Schema(_ context.Context, _ resource.SchemaRequest, resp *resource.SchemaResponse) {
	resp.Schema = T(new(M)).schema()
	resp.Schema.MarkdownDescription += " Import it " + r.kind().importedAs + "."
}

func (r *rowResource[M, R, T]) IdentitySchema(_ context.Context, _ resource.IdentitySchemaRequest, resp *resource.IdentitySchemaResponse) {
	resp.IdentitySchema.Attributes = map[string]identityschema.Attribute{}
	for _, name := range r.kind().identity {
		resp.IdentitySchema.Attributes[name] = identityschema.StringAttribute{RequiredForImport: true, Description: "The " + r.kind().name + "'s " + name + "."}
	}
}

func (r *rowResource[M, R, T]) Create(ctx context.Context, req resource.CreateRequest, resp *resource.CreateResponse) {
	plan := T(new(M))
	if !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, plan)) {
		return
	}
	err := r.locks.withLock(r.title(plan), func(*bool) error {
		// put would silently overwrite an existing row.
		current, err := plan.fetch(ctx, r.clusterClient)
		if err != nil {
			return err
		}
		if current != nil && !r.kind().alwaysExists {
			return errAlreadyExists
		}
		return plan.put(ctx, r.clusterClient, nil, current)
	})
	if errors.Is(err, errAlreadyExists) {
		resp.Diagnostics.AddError(r.title(plan)+" already exists", howToImport(r.kind().typeName(), plan.key()))
		return
	}
	if err != nil {
		report(&resp.Diagnostics, r.title(plan)+" was not created", err, r.kind().errorPaths)
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, r.kind().identityOf(plan.key()))...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *rowResource[M, R, T]) Read(ctx context.Context, req resource.ReadRequest, resp *resource.ReadResponse) {
	state := T(new(M))
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, state)) || !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	resp.Diagnostics.Append(resp.Identity.Set(ctx, r.kind().identityOf(state.key()))...)
	row, err := state.cache(r.clusterClient).get(ctx, state.key())
	if err == nil && row == nil {
		err = state.checkVisible(ctx, r.clusterClient)
	}
	if err != nil {
		report(&resp.Diagnostics, r.title(state)+" could not be read", err, nil)
		return
	}
	if row == nil {
		resp.State.RemoveResource(ctx)
		return
	}
	state.setFrom(row)
	resp.Diagnostics.Append(resp.State.Set(ctx, state)...)
	r.recordCluster(ctx, resp.Private, &resp.Diagnostics)
}

func (r *rowResource[M, R, T]) Update(ctx context.Context, req resource.UpdateRequest, resp *resource.UpdateResponse) {
	state, plan := T(new(M)), T(new(M))
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, state)) || !appendOK(&resp.Diagnostics, req.Plan.Get(ctx, plan)) || !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	current, err := plan.fetch(ctx, r.clusterClient)
	if err == nil && current == nil {
		err = errStalePlan
	}
	if err == nil {
		err = plan.put(ctx, r.clusterClient, state, current)
	}
	if err != nil {
		report(&resp.Diagnostics, r.title(plan)+" was not changed", err, r.kind().errorPaths)
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, plan)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, r.kind().identityOf(plan.key()))...)
}

func (r *rowResource[M, R, T]) Delete(ctx context.Context, req resource.DeleteRequest, resp *resource.DeleteResponse) {
	state := T(new(M))
	if !appendOK(&resp.Diagnostics, req.State.Get(ctx, state)) || !r.checkCluster(ctx, req.Private, &resp.Diagnostics) {
		return
	}
	if err := state.remove(ctx, r.clusterClient); err != nil {
		report(&resp.Diagnostics, r.title(state)+" was not deleted", err, nil)
	}
}

func (r *rowResource[M, R, T]) ImportState(ctx context.Context, req resource.ImportStateRequest, resp *resource.ImportStateResponse) {
	kind, key, model := r.kind(), req.ID, T(new(M))
	if key == "" {
		parts := make([]string, len(kind.identity))
		for i, name := range kind.identity {
			resp.Diagnostics.Append(req.Identity.GetAttribute(ctx, path.Root(name), &parts[i])...)
		}
		key = strings.Join(parts, "/")
	}
	if !model.parseKey(key) {
		resp.Diagnostics.AddError("Invalid import ID for the "+kind.name, fmt.Sprintf("Import it %s. %q does not have that form.", kind.importedAs, key))
		return
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, model)...)
	resp.Diagnostics.Append(resp.Identity.Set(ctx, kind.identityOf(key))...)
}

func (r *rowResource[M, R, T]) ListResourceConfigSchema(_ context.Context, _ list.ListResourceSchemaRequest, resp *list.ListResourceSchemaResponse) {
	resp.Schema = listschema.Schema{MarkdownDescription: "Lists all " + r.kind().name + "s that the provider's principal has permission to see."}
}

func (r *rowResource[M, R, T]) List(ctx context.Context, req list.ListRequest, stream *list.ListResultsStream) {
	streamResults(ctx, req, stream, T(new(M)).cache(r.clusterClient), func(row *R) (listItem, diag.Diagnostics) {
		model := T(new(M))
		model.setFrom(row)
		return listItem{identity: r.kind().identityOf(model.key()), model: model}, nil
	})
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
