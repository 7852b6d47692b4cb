// The dry run of one resource. Its Create, Update or Delete runs unchanged, on a connection that sends changes only to ValidateChanges.
// Code that waits, or changes anything outside the cluster, must check clusterClient.dryRun.

package provider

import (
	"context"
	"errors"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/hashicorp/terraform-plugin-go/tfprotov6"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

// refusalsVariable is the environment variable that, set to `warn`, keeps refusals from failing the plan.
const refusalsVariable = "MERIDIAN_PLAN_REFUSALS"

var (
	readMethod = regexp.MustCompile(`/(Get|List|Check|Lookup)\w+$`)
	// backgroundMethod matches the calls whose effects continue after the response, such as nodes joining.
	backgroundMethod = regexp.MustCompile(`/(AddRegion|RemoveRegion|SetSurvival)$`)
	// planWording turns the summary of an apply's error into that of a plan.
	planWording = strings.NewReplacer(" was not ", " cannot be ", " was created ", " can be created ", " already exists", " exists")
)

type dryRunKey struct{}

type dryRun struct {
	plannedChange
	// live is the provider's client, and client the one that the resource gets.
	live, client *clusterClient
	diagnostics  []*tfprotov6.Diagnostic
	// hasDeleted is set once the first step of a replacement has succeeded.
	hasDeleted bool
	// refused is the last refused change of the current step.
	refused refusedCall
}

type refusedCall struct {
	request        any
	err            *meridian.Error
	isInconclusive bool
	// Number of diagnostics before the call. Later ones describe the clean-up.
	diagnosticCount int
}

func newDryRun(live *clusterClient, prerequisites plannedChange) *dryRun {
	d := &dryRun{plannedChange: prerequisites, live: live}
	d.client = newClusterClient(d, live.timeout, live.tenant)
	d.client.dryRun, d.client.newSchemaLevels = d, live.newSchemaLevels
	d.client.tenants.overlay(live.tenants)
	d.client.accounts.overlay(live.accounts)
	d.client.grants.overlay(live.grants)
	return d
}

func (*dryRun) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, errors.New("a streaming call has no dry run")
}

// Invoke validates a call after all earlier ones, because the cluster keeps nothing between dry runs.
func (d *dryRun) Invoke(ctx context.Context, method string, request, reply any, options ...grpc.CallOption) error {
	isRead := readMethod.MatchString(method)
	if isRead && len(d.calls) == 0 {
		return d.live.conn.Invoke(ctx, method, request, reply, options...)
	}
	encoded, err := proto.Marshal(request.(proto.Message))
	if err != nil {
		return err
	}
	calls := append(slices.Clip(d.calls), &v1.ProposedChange{Method: method, Request: encoded})
	response, err := v1.NewDryRunServiceClient(d.live.conn).ValidateChanges(ctx, &v1.ValidateChangesRequest{Changes: calls})
	if err == nil && len(response.GetResults()) != len(calls) {
		err = errors.New("the node did not return a result for each change")
	}
	if err != nil {
		d.live.planned.unavailable.Store(&err)
		return err
	}
	for _, earlier := range response.GetResults()[:len(d.calls)] {
		d.isUncertain = d.isUncertain || !isValidChange(earlier)
	}
	result := response.GetResults()[len(d.calls)]
	if isRead && result.GetInconclusive() {
		return d.live.conn.Invoke(ctx, method, request, reply, options...)
	}
	if refusal := result.GetRefusal(); !isValidChange(result) {
		refused := &meridian.Error{Reason: refusal.GetReason(), Message: refusal.GetMessage(), Details: refusal.GetMetadata(), Code: codes.Code(refusal.GetCode())}
		if !isRead {
			d.refused = refusedCall{request, refused, result.GetInconclusive(), len(d.diagnostics)}
		}
		if err = refused; refused.Reason == meridian.ReasonCatalogUnavailable {
			d.live.planned.unavailable.Store(&err)
		}
		return err
	}
	if !isRead {
		d.calls, d.isUncertain = calls, d.isUncertain || backgroundMethod.MatchString(method)
	}
	if denial := result.GetRefusal(); denial != nil {
		d.warn("These credentials can check the change, but not apply it", denial.GetMessage())
	}
	for _, consequence := range result.GetConsequences() {
		// The message is in the summary, because Terraform shows only one of the warnings that share a summary.
		d.warn(strings.ReplaceAll(strings.TrimPrefix(consequence.GetKind().String(), "KIND_"), "_", " ")+": "+consequence.GetMessage(), "")
	}
	return proto.Unmarshal(result.GetResponse(), reply.(proto.Message))
}

// isValidChange reports whether a call is accepted, or lacks only a permission. The result then has its response and consequences.
func isValidChange(result *v1.ChangeResult) bool {
	return result.GetRefusal() == nil || result.GetRefusal().GetMetadata()["otherwise_valid"] != ""
}

func (d *dryRun) warn(summary, detail string) {
	d.diagnostics = append(d.diagnostics, &tfprotov6.Diagnostic{Severity: tfprotov6.DiagnosticSeverityWarning, Summary: summary, Detail: detail})
}

func (d *dryRun) skip(cause error) {
	if d.isUncertain = true; !errors.Is(cause, errUnconfigured) {
		d.warn("The change could not be checked", "The plan does not show whether the cluster accepts it, or whether it erases data: "+errorDetail(cause))
	}
}

// apply runs a creation, update or deletion, and reports its failure as an error only if the real apply is certain to fail too.
func (d *dryRun) apply(ctx context.Context, server tfprotov6.ResourceServer, step *tfprotov6.ApplyResourceChangeRequest) {
	unavailable := &d.live.planned.unavailable
	var failure *tfprotov6.Diagnostic
	d.refused = refusedCall{}
	if unavailable.Load() == nil {
		var resp *tfprotov6.ApplyResourceChangeResponse
		var err error
		if d.client.cachedTopology, err = d.live.topology(ctx); err == nil {
			resp, err = server.ApplyResourceChange(context.WithValue(ctx, dryRunKey{}, d), step)
		}
		if err != nil {
			unavailable.Store(&err)
		} else if failure = firstError(resp.Diagnostics); failure == nil {
			d.hasDeleted = step.PlannedState == nullValue
			return
		}
	}
	if d.refused.err != nil {
		d.diagnostics = d.diagnostics[:d.refused.diagnosticCount]
	}
	switch {
	case unavailable.Load() != nil:
		d.skip(*unavailable.Load())
	case d.refused.isInconclusive:
		d.skip(d.refused.err)
	case d.refused.err == nil || d.isUncertain || step.PlannedState == nullValue || d.mayBeCured(ctx) || os.Getenv(refusalsVariable) == "warn":
		d.warn(planWording.Replace(failure.Summary), failure.Detail+"\n\nThe apply will fail, unless another of its changes resolves this first. "+
			"In that case, this change may have consequences that the plan does not show.")
	default:
		failure.Summary = planWording.Replace(failure.Summary)
		failure.Detail += "\n\nThe cluster refused a dry run of this change. If it needs another resource's change, add depends_on. " +
			"If you are forcing a replacement or destroying the resource, set " + refusalsVariable + "=warn."
		d.diagnostics = append(d.diagnostics, failure)
	}
	// A refused deletion does not make the replacement's settings valid.
	d.isUncertain = d.isUncertain || step.PlannedState != nullValue
}

// mayBeCured reports whether the refusal may depend on a resource that is planned later, or by another provider block.
func (d *dryRun) mayBeCured(ctx context.Context) bool {
	err := d.refused.err
	isInvalid := err.Code == codes.InvalidArgument
	if !isInvalid && err.Reason != meridian.ReasonCatalogRefused || meridian.RegistryCodeOf(err) != 0 {
		return true
	}
	if request, ok := d.refused.request.(interface{ GetStream() *v1.StreamRef }); ok && err.Reason != meridian.ReasonBadPartitionCount {
		tenant, _ := d.live.tenants.get(ctx, request.GetStream().GetTenant())
		if _, isPlanned := d.live.planned.tenants.Load(tenant.GetName()); !isPlanned && (len(tenant.GetRegions()) > 0 || tenant.GetSurvival() != nil) {
			return true
		}
	}
	// Terraform deletes a tenant's streams before it updates the tenant, but may plan them afterwards.
	hasStreams := func(tenant string) bool {
		streams, _ := d.live.streamsOf(tenant).all(ctx)
		return len(streams) > 0
	}
	switch request := d.refused.request.(type) {
	case *v1.SetTenantRegionsRequest:
		tenant, _ := d.live.tenants.get(ctx, request.GetName())
		current, desired := regionNames(tenantRegions(tenant)), request.GetRegions()
		isRemoved := func(region string) bool { return !slices.Contains(desired, region) }
		return len(desired) > 0 && (len(current) == 0 || slices.ContainsFunc(current, isRemoved)) && hasStreams(request.GetName())
	case *v1.SetSurvivalRequest:
		return hasStreams(request.GetTenant())
	case *v1.CreateStreamRequest, *v1.UpdateStreamRequest, *v1.MoveHomeRequest, *v1.CreateTenantRequest, *v1.SetTenantRegionsLockRequest,
		*v1.SetKafkaDefaultsRequest, *v1.UpdateLinkRequest, *v1.AddRegionRequest, *v1.ConvertStreamRequest:
		return false
	}
	return !isInvalid
}

// assumeReplaced deletes a stream that is in the way of a new one, whose settings can then be checked. Terraform plans a forced
// replacement like a creation.
func (d *dryRun) assumeReplaced(ctx context.Context, stream *v1.Stream, title string) bool {
	before := d.diagnostics
	if _, err := d.client.deleteStream(ctx, stream.GetName(), stream.GetId()); err != nil {
		return false
	}
	d.diagnostics = before
	d.warn("The stream "+title+" exists", "The apply will fail, unless it deletes that stream first. "+replacementEffects+"\n\n"+howToImport("meridian_stream", title))
	return true
}
