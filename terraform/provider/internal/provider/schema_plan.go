// Plans a meridian_schema: asks the registry whether the schema is new, valid and compatible.

package provider

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func (r *schemaResource) ModifyPlan(ctx context.Context, req resource.ModifyPlanRequest, resp *resource.ModifyPlanResponse) {
	var state, plan schemaModel
	r.planTenant(ctx, req, resp)
	req.Plan = resp.Plan
	if r.clusterClient == nil || req.Plan.Raw.IsNull() || req.Plan.Raw.Equal(req.State.Raw) || !readChange(ctx, req, &state, &plan, &resp.Diagnostics) ||
		!req.Config.Raw.IsFullyKnown() || plan.Tenant.IsUnknown() {
		return
	}
	if req.State.Raw.IsNull() || plan.key() != state.key() {
		// A new subject has no versions to be compatible with. If it replaces one with the same name, those are deleted first.
		r.checkSchema(ctx, &plan, v1.SchemaCompatibility_SCHEMA_COMPATIBILITY_NONE, &resp.Diagnostics)
		return
	}

	if plan.Format.Equal(state.Format) && plan.Text.Equal(state.Text) && plan.References.Equal(state.References) {
		plan.SchemaFields = state.SchemaFields
	} else {
		found, err := r.schemas.LookupSchema(ctx, &v1.LookupSchemaRequest{Tenant: plan.Tenant.ValueString(), Subject: plan.Subject.ValueString(), Schema: plan.definition()})
		if err != nil {
			// Whatever made the lookup fail, other than a new schema, also fails the check.
			r.checkSchema(ctx, &plan, v1.SchemaCompatibility_SCHEMA_COMPATIBILITY_UNSPECIFIED, &resp.Diagnostics)
			return
		}
		plan.setVersion(found.GetVersion())
	}
	plan.LatestVersion = state.LatestVersion
	if plan.Version.Equal(state.Version) {
		// Only the spelling differs, as it does after an import.
		plan.Text = state.Text
	} else if !plan.Version.Equal(plan.LatestVersion) {
		resp.Diagnostics.AddAttributeWarning(path.Root("text"), r.title(&plan)+" is not the subject's latest version",
			fmt.Sprintf("The subject already has this schema as version %s, so nothing is registered, and version %s remains the latest. "+
				"To make version %s the latest, delete the later versions with `meridian schema delete SUBJECT --version N`.", plan.Version, plan.LatestVersion, plan.Version))
	}
	resp.Diagnostics.Append(resp.Plan.Set(ctx, &plan)...)
}

// checkSchema reports an error if the registry would reject the schema. An unspecified compatibility selects that of the subject.
// Unlike a dry run, it needs no permission to register the schema.
func (r *schemaResource) checkSchema(ctx context.Context, plan *schemaModel, compatibility v1.SchemaCompatibility, diags *diag.Diagnostics) {
	definition := plan.definition()
	response, err := r.schemas.CheckSchema(ctx, &v1.CheckSchemaRequest{
		Tenant: plan.Tenant.ValueString(), Subject: plan.Subject.ValueString(), Schema: definition, Compatibility: compatibility,
	})
	isInvalid := meridian.RegistryCodeOf(err) == meridian.RegistryInvalidSchema
	switch {
	case errors.Is(err, errUnconfigured) || isSchemaMissing(err):
		// The apply may create the cluster or the tenant first.
	case hasReason(err, meridian.ReasonPermissionDenied) || isInvalid && r.hasMissingReference(ctx, plan):
		// The apply may also create the grant or the referenced version first.
		diags.AddAttributeWarning(path.Root("text"), r.title(plan)+" was not validated", errorDetail(err))
	case isInvalid:
		diags.AddAttributeError(path.Root("text"), r.title(plan)+" is invalid", errorDetail(err))
	case err != nil:
		report(diags, r.title(plan)+" could not be validated", err, nil)
	case len(response.GetIncompatibilities()) > 0:
		var settings schemaConfigModel
		readMessage(&settings, &v1.SchemaSettings{Compatibility: response.GetCompatibility()})
		diags.AddAttributeError(path.Root("text"), r.title(plan)+" is incompatible", fmt.Sprintf("The subject's compatibility mode is %s:\n\n- %s\n\n"+
			"Fix the schema, or apply a change of the compatibility mode before you change the schema.",
			settings.Compatibility, strings.Join(mapSlice(response.GetIncompatibilities(), (*v1.SchemaIncompatibility).GetMessage), "\n- ")))
	}
}

// hasMissingReference reports whether the schema refers to a version that does not exist yet.
func (r *schemaResource) hasMissingReference(ctx context.Context, plan *schemaModel) bool {
	for _, reference := range plan.definition().GetReferences() {
		request := &v1.GetSchemaVersionRequest{Tenant: plan.Tenant.ValueString(), Subject: reference.GetSubject(), Version: reference.GetVersion()}
		if _, err := r.schemas.GetSchemaVersion(ctx, request); isSchemaMissing(err) {
			return true
		}
	}
	return false
}
