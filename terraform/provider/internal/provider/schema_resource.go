// The meridian_schema resource.

package provider

import (
	"cmp"
	"context"
	"math"
	"regexp"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework-validators/listvalidator"
	"github.com/hashicorp/terraform-plugin-framework-validators/stringvalidator"
	"github.com/hashicorp/terraform-plugin-framework/attr"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

var (
	referenceType     = types.ObjectType{AttrTypes: map[string]attr.Type{"name": types.StringType, "subject": types.StringType, "version": types.Int64Type}}
	contextPrefix     = regexp.MustCompile(`^:\.[^:]*:`)
	versionValidators = []validator.Int64{int64validator.Between(1, math.MaxInt32)}
)

type schemaResource struct {
	rowResource[schemaModel, subjectRow, *schemaModel]
}

// SchemaFields are the attributes that the resource and the data source share. The framework requires an embedded type to be exported.
type SchemaFields struct {
	Tenant     types.String `tfsdk:"tenant"`
	Subject    types.String `tfsdk:"subject"`
	Format     types.String `tfsdk:"format"`
	Text       types.String `tfsdk:"text"`
	References types.List   `tfsdk:"references"`
	Version    types.Int64  `tfsdk:"version"`
	SchemaID   types.Int64  `tfsdk:"schema_id"`
	GUID       types.String `tfsdk:"guid"`
}

type schemaModel struct {
	SchemaFields
	EarlierVersions types.List  `tfsdk:"earlier_versions"`
	HardDelete      types.Bool  `tfsdk:"hard_delete"`
	LatestVersion   types.Int64 `tfsdk:"latest_version"`
}

// subjectRow is the state of a subject that has at least one version.
type subjectRow struct {
	latest *v1.SchemaVersion
	// Whether the model's version still exists, with the same schema.
	hasVersion bool
}

func (*schemaModel) kind() rowKind {
	return rowKind{name: "schema", id: "{tenant}/(?P<subject>.+)", importedAs: "by the ID `TENANT/SUBJECT`"}
}

func (*schemaModel) schema() schema.Schema {
	return schema.Schema{
		MarkdownDescription: "A subject of the [schema registry](../develop/schemas.md) and its current schema. Changing the schema registers a new version, " +
			"and the plan fails if that version is invalid or incompatible. Deleting the resource deletes all versions of the subject.",
		Attributes: map[string]schema.Attribute{
			"tenant": tenantAttribute("subject"),
			"subject": schema.StringAttribute{Required: true, Validators: []validator.String{stringvalidator.LengthAtLeast(1)},
				PlanModifiers:       []planmodifier.String{replaceWithWarning("All versions of the old subject are deleted.")},
				MarkdownDescription: "Name of the subject, such as `orders-value` or `:.staging:orders-value`. Changing it replaces the resource."},
			"format": schema.StringAttribute{Required: true, Validators: enumValidators(v1.SchemaFormat(0)), MarkdownDescription: "`avro`, `protobuf` or `json`."},
			"text": schema.StringAttribute{Required: true,
				MarkdownDescription: "Source of the schema, such as `file(\"order.avsc\")`. Differences in formatting are ignored."},
			"references": schema.ListNestedAttribute{Optional: true, Validators: []validator.List{listvalidator.NoNullValues()},
				MarkdownDescription: "Schemas that `text` refers to.",
				NestedObject: schema.NestedAttributeObject{Attributes: map[string]schema.Attribute{
					"name":    schema.StringAttribute{Required: true, MarkdownDescription: "Name in `text`: an Avro type name, a Protobuf import path or a `$ref` URL."},
					"subject": schema.StringAttribute{Required: true, MarkdownDescription: "Subject of the referenced schema."},
					"version": schema.Int64Attribute{Required: true, Validators: versionValidators, MarkdownDescription: "Version of the referenced schema."},
				}}},
			"earlier_versions": schema.ListAttribute{Optional: true, Computed: true, ElementType: earlierVersionType, PlanModifiers: []planmodifier.List{createOnly{}},
				MarkdownDescription: "Versions 1, 2 and so on, which a new subject gets before `text`, without compatibility checks. Each has `format`, `text` and " +
					"`references`, or is `null` for a deleted version. Ignored once the subject exists."},
			"hard_delete": schema.BoolAttribute{Optional: true,
				MarkdownDescription: "Whether deleting the resource removes the versions permanently, which fails while retained events may use them. " +
					"By default, the versions are soft-deleted, and consumers can still fetch them by ID."},
			"version":   schema.Int64Attribute{Computed: true, MarkdownDescription: "Version of the subject that has this schema."},
			"schema_id": schema.Int64Attribute{Computed: true, MarkdownDescription: "ID of the schema, which events carry."},
			"guid":      schema.StringAttribute{Computed: true, MarkdownDescription: "GUID of the schema."},
			"latest_version": schema.Int64Attribute{Computed: true,
				MarkdownDescription: "Latest version of the subject. It is higher than `version` if `text` is the schema of an earlier version."},
		},
	}
}

func (f *SchemaFields) key() string { return f.Tenant.ValueString() + "/" + f.Subject.ValueString() }

// fetchVersion reads a version of the subject. 0 selects the latest version.
func (f *SchemaFields) fetchVersion(ctx context.Context, c *clusterClient, version int64) (*v1.SchemaVersion, error) {
	response, err := c.schemas.GetSchemaVersion(ctx, &v1.GetSchemaVersionRequest{Tenant: f.Tenant.ValueString(), Subject: f.Subject.ValueString(), Version: uint32(version)})
	return response.GetVersion(), err
}

// definition returns the schema. All attributes must be known.
func (f *SchemaFields) definition() *v1.SchemaDefinition {
	definition := writeMessage(f, &v1.SchemaDefinition{})
	definition.References = mapSlice(f.References.Elements(), func(element attr.Value) *v1.SchemaReference {
		fields := element.(types.Object).Attributes()
		return &v1.SchemaReference{Name: fields["name"].(types.String).ValueString(), Subject: fields["subject"].(types.String).ValueString(),
			Version: uint32(fields["version"].(types.Int64).ValueInt64())}
	})
	return definition
}

func (f *SchemaFields) setDefinition(definition *v1.SchemaDefinition) {
	readMessage(f, definition)
	f.References = types.ListValueMust(referenceType, mapSlice(definition.GetReferences(), func(reference *v1.SchemaReference) attr.Value {
		return types.ObjectValueMust(referenceType.AttrTypes, map[string]attr.Value{"name": types.StringValue(reference.GetName()),
			"subject": types.StringValue(reference.GetSubject()), "version": types.Int64Value(int64(reference.GetVersion()))})
	}))
}

func (f *SchemaFields) setVersion(version *v1.SchemaVersion) {
	f.Version, f.SchemaID, f.GUID = types.Int64Value(int64(version.GetVersion())), types.Int64Value(int64(version.GetId())), types.StringValue(version.GetGuid())
}

func (m *schemaModel) prepareImport(map[string]string) bool {
	// With a value in the state, configured versions are not a change.
	m.EarlierVersions = types.ListValueMust(earlierVersionType, nil)
	return true
}

func (m *schemaModel) read(ctx context.Context, c *operation) (*subjectRow, error) {
	return m.fetch(ctx, c)
}

// isSchemaMissing reports whether an error means that a tenant, subject, version or schema does not exist.
func isSchemaMissing(err error) bool {
	codes := []meridian.RegistryCode{meridian.RegistrySubjectNotFound, meridian.RegistryVersionNotFound, meridian.RegistrySchemaNotFound, meridian.RegistrySubjectSoftDeleted}
	return isNotFound(err) || slices.Contains(codes, meridian.RegistryCodeOf(err))
}

func (m *schemaModel) fetch(ctx context.Context, c *operation) (*subjectRow, error) {
	latest, err := m.fetchVersion(ctx, c.clusterClient, 0)
	if isSchemaMissing(err) {
		return nil, nil
	}
	own := latest
	if version := m.Version.ValueInt64(); err == nil && version != 0 && version != int64(latest.GetVersion()) {
		if own, err = m.fetchVersion(ctx, c.clusterClient, version); isSchemaMissing(err) {
			err = nil
		}
	}
	return &subjectRow{latest: latest, hasVersion: own != nil && own.GetGuid() == m.GUID.ValueString() && int64(own.GetId()) == m.SchemaID.ValueInt64()}, err
}

// setFrom keeps the configuration's spelling of the schema, unless its version is gone or a newer version has appeared.
func (m *schemaModel) setFrom(row *subjectRow) {
	latest := int64(row.latest.GetVersion())
	if !row.hasVersion || latest > m.LatestVersion.ValueInt64() {
		m.setVersion(row.latest)
		prior := m.References
		if m.setDefinition(row.latest.GetSchema()); len(m.References.Elements()) == 0 && prior.IsNull() {
			m.References = prior
		}
	}
	m.LatestVersion = types.Int64Value(latest)
}

func (m *schemaModel) put(ctx context.Context, c *operation, before *schemaModel, current *subjectRow) error {
	if before != nil {
		// The plan knows the version if the subject already had the schema.
		isRegistered := !m.Version.IsUnknown()
		if int64(current.latest.GetVersion()) != before.LatestVersion.ValueInt64() || isRegistered && !current.hasVersion {
			return errStalePlan
		}
		if m.LatestVersion = before.LatestVersion; isRegistered {
			return nil
		}
	} else {
		subject := m.Subject.ValueString()
		for _, level := range []string{"", cmp.Or(contextPrefix.FindString(subject), ":.:"), subject} {
			c.newSchemaLevels.Store(m.Tenant.ValueString()+"/"+level, true)
		}
	}
	if before == nil && len(m.EarlierVersions.Elements()) > 0 {
		return m.createWithHistory(ctx, c)
	}
	response, err := c.schemas.RegisterSchema(ctx, &v1.RegisterSchemaRequest{Tenant: m.Tenant.ValueString(), Subject: m.Subject.ValueString(), Schema: m.definition()})
	if err != nil {
		return err
	}
	m.setVersion(response.GetVersion())
	m.LatestVersion = types.Int64Value(max(m.LatestVersion.ValueInt64(), m.Version.ValueInt64()))
	return nil
}

func (m *schemaModel) remove(ctx context.Context, c *operation) error {
	deleteVersions := func(isPermanent bool) error {
		_, err := c.schemas.DeleteSchemaVersions(ctx, &v1.DeleteSchemaVersionsRequest{Tenant: m.Tenant.ValueString(), Subject: m.Subject.ValueString(), Permanent: isPermanent})
		if isSchemaMissing(err) {
			return nil
		}
		return err
	}
	if err := deleteVersions(false); err != nil || !m.HardDelete.ValueBool() {
		return err
	}
	return withAdvice(deleteVersions(true), "The subject is now soft-deleted, so Terraform will not try again. To delete it permanently, run `meridian schema delete SUBJECT --permanent`.")
}
