// The list resources.

package provider

import (
	"context"
	"maps"
	"slices"

	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/list"
	"github.com/hashicorp/terraform-plugin-framework/list/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// List resources let `terraform query` discover resources that Terraform does not manage yet.
type (
	streamList  struct{ streamResource }
	accountList struct{ accountResource }
	keyList     struct{ keyResource }
)

// rowList lists the rows of a rowResource.
type rowList[M, R any, T rowModel[M, R]] struct {
	rowResource[M, R, T]
	rows func(*clusterClient) *listCache[*R]
}

func listOf[M, R any, T rowModel[M, R]](rows func(*clusterClient) *listCache[*R]) func() list.ListResource {
	return func() list.ListResource { return &rowList[M, R, T]{rows: rows} }
}

func (l *rowList[M, R, T]) List(ctx context.Context, req list.ListRequest, stream *list.ListResultsStream) {
	streamResults(ctx, req, stream, l.rows(l.clusterClient), func(row *R) (listItem, diag.Diagnostics) { return l.itemOf(ctx, row) })
}

func (r *rowResource[M, R, T]) ListResourceConfigSchema(_ context.Context, _ list.ListResourceSchemaRequest, resp *list.ListResourceSchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Lists all " + r.kind().name + "s that the provider's principal has permission to see."}
}

func (r *rowResource[M, R, T]) itemOf(ctx context.Context, row *R) (listItem, diag.Diagnostics) {
	var diags diag.Diagnostics
	model := r.newModel(ctx, nil, &diags)
	model.setFrom(row)
	return listItem{identity: r.kind().identityOf(model), model: model}, diags
}

// listItem is one result of a list resource.
type listItem struct{ identity, model any }

// streamResults sends the rows to Terraform, sorted by key.
func streamResults[V any](ctx context.Context, req list.ListRequest, stream *list.ListResultsStream, rows *listCache[V], convert func(V) (listItem, diag.Diagnostics)) {
	all, err := rows.all(ctx)
	if err != nil {
		var diags diag.Diagnostics
		report(&diags, "Cannot list the resources", err, streamErrorPaths)
		stream.Results = list.ListResultsStreamDiagnostics(diags)
		return
	}
	stream.Results = func(yield func(list.ListResult) bool) {
		for number, key := range slices.Sorted(maps.Keys(all)) {
			if req.Limit > 0 && int64(number) >= req.Limit {
				return
			}
			result := req.NewListResult(ctx)
			row, diags := convert(all[key])
			result.DisplayName = key
			result.Diagnostics.Append(diags...)
			result.Diagnostics.Append(result.Identity.Set(ctx, row.identity)...)
			if req.IncludeResource {
				result.Diagnostics.Append(result.Resource.Set(ctx, row.model)...)
			}
			if !yield(result) {
				return
			}
		}
	}
}

func (l *streamList) ListResourceConfigSchema(_ context.Context, _ list.ListResourceSchemaRequest, resp *list.ListResourceSchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Lists the streams of a tenant.", Attributes: map[string]schema.Attribute{
		"tenant": schema.StringAttribute{Optional: true, Validators: []validator.String{nameValidator{"tenant"}},
			MarkdownDescription: "Tenant whose streams are listed. Defaults to the provider's tenant."},
	}}
}

func (l *streamList) List(ctx context.Context, req list.ListRequest, stream *list.ListResultsStream) {
	var tenant types.String
	if diags := req.Config.GetAttribute(ctx, path.Root("tenant"), &tenant); diags.HasError() || !l.resolveTenant(ctx, &tenant, &diags) {
		stream.Results = list.ListResultsStreamDiagnostics(diags)
		return
	}
	streamResults(ctx, req, stream, l.streamsOf(tenant.ValueString()), func(row *v1.Stream) (listItem, diag.Diagnostics) { return l.itemOf(ctx, row) })
}

func (l *accountList) List(ctx context.Context, req list.ListRequest, stream *list.ListResultsStream) {
	streamResults(ctx, req, stream, l.accounts, func(row *v1.ServiceAccount) (listItem, diag.Diagnostics) {
		item, diags := l.itemOf(ctx, row)
		if err := l.readHome(ctx, item.model.(*accountModel)); err != nil {
			report(&diags, "The home tenant of "+row.GetName()+" could not be read", err, nil)
		}
		return item, diags
	})
}

func (l *keyList) ListResourceConfigSchema(_ context.Context, _ list.ListResourceSchemaRequest, resp *list.ListResourceSchemaResponse) {
	resp.Schema = schema.Schema{MarkdownDescription: "Lists all API keys, without their secrets."}
}

func (l *keyList) List(ctx context.Context, req list.ListRequest, stream *list.ListResultsStream) {
	streamResults(ctx, req, stream, l.keys, func(row *v1.ApiKey) (listItem, diag.Diagnostics) {
		model := keyModel{Command: types.ListNull(types.StringType)}
		model.setFrom(row)
		return listItem{identity: keyIdentity{model.ID}, model: &model}, nil
	})
}

var _ = []resource.ResourceWithIdentity{&streamResource{}, &groupResource{}, &queueResource{}, &tenantResource{}, &accountResource{}, &keyResource{}, &grantResource{},
	&organisationResource{}, &quotaResource{}, &budgetResource{}, &rateCardResource{}}
