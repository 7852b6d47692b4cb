// The meridian_readiness data source.

package provider

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/terraform-plugin-framework-validators/mapvalidator"
	"github.com/hashicorp/terraform-plugin-framework/datasource"
	"github.com/hashicorp/terraform-plugin-framework/datasource/schema"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
	"github.com/hashicorp/terraform-plugin-framework/types"
)

const (
	// defaultReadinessTimeout limits the wait for all nodes. A ready node responds immediately.
	defaultReadinessTimeout = 5 * time.Second
	// maxReasonBytes is how much of a response body is included in the reason.
	maxReasonBytes = 200
)

var urlPattern = regexp.MustCompile(`^https?://[^/\s]+/\S*$`)

// readinessData probes the readiness of nodes, for `check` blocks. It must never need the cluster, or fail because a node is down.
type readinessData struct{}

type readinessModel struct {
	URLs     map[string]string `tfsdk:"urls"`
	TLSCA    types.String      `tfsdk:"tls_ca"`
	Timeout  types.String      `tfsdk:"timeout"`
	Ready    types.Bool        `tfsdk:"ready"`
	NotReady map[string]string `tfsdk:"not_ready"`
	Reason   types.String      `tfsdk:"reason"`
}

func (d *readinessData) Metadata(_ context.Context, req datasource.MetadataRequest, resp *datasource.MetadataResponse) {
	resp.TypeName = req.ProviderTypeName + "_readiness"
}

func (d *readinessData) Schema(_ context.Context, _ datasource.SchemaRequest, resp *datasource.SchemaResponse) {
	resp.Schema = schema.Schema{
		MarkdownDescription: "Reports whether nodes are ready, for use in `check` blocks. " +
			"It queries each node directly, so it needs neither a working cluster nor an API key. " +
			"An unreachable node is reported as not ready and causes no error. Declare the data source outside the `check` block; " +
			"otherwise no plan is ever empty.",
		Attributes: map[string]schema.Attribute{
			"urls": schema.MapAttribute{Required: true, ElementType: types.StringType,
				Validators: []validator.Map{mapvalidator.SizeAtLeast(1), mapvalidator.ValueStringsAre(
					patternValidator(urlPattern, "Invalid readiness URL", "Use https://ADDRESS:7601/readyz, or http:// if the admin listener does not use TLS."))},
				MarkdownDescription: "Readiness URLs by node name, each of the form `https://ADDRESS:7601/readyz`."},
			"tls_ca": schema.StringAttribute{Optional: true,
				MarkdownDescription: "Path of the CA certificate that signed the nodes' certificates. Defaults to the system's trusted CAs."},
			"timeout": schema.StringAttribute{Optional: true, Validators: []validator.String{durationValidator},
				MarkdownDescription: "How long to wait for all responses. Defaults to `5s`."},
			"ready":     schema.BoolAttribute{Computed: true, MarkdownDescription: "Whether all nodes are ready."},
			"not_ready": schema.MapAttribute{Computed: true, ElementType: types.StringType, MarkdownDescription: "For each node that is not ready, the reason, by node name."},
			"reason":    computedString("One-line summary of `not_ready`, for use as an `error_message`."),
		},
	}
}

func (d *readinessData) Read(ctx context.Context, req datasource.ReadRequest, resp *datasource.ReadResponse) {
	var model readinessModel
	if !appendOK(&resp.Diagnostics, req.Config.Get(ctx, &model)) {
		return
	}
	client, err := httpClient(model.TLSCA.ValueString())
	if err != nil {
		resp.Diagnostics.AddAttributeError(path.Root("tls_ca"), "Cannot load the CA certificate", err.Error())
		return
	}
	timeout := defaultReadinessTimeout
	if !model.Timeout.IsNull() {
		timeout, _ = parseDuration(model.Timeout.ValueString())
	}
	model.NotReady = probeAll(ctx, client, timeout, model.URLs)
	model.Ready = types.BoolValue(len(model.NotReady) == 0)
	reasons := []string{}
	for _, name := range slices.Sorted(maps.Keys(model.NotReady)) {
		reasons = append(reasons, name+": "+model.NotReady[name])
	}
	model.Reason = types.StringValue("All nodes are ready.")
	if len(reasons) > 0 {
		model.Reason = types.StringValue(fmt.Sprintf("%d of %d nodes not ready. %s.", len(reasons), len(model.URLs), strings.Join(reasons, "; ")))
	}
	resp.Diagnostics.Append(resp.State.Set(ctx, &model)...)
}

// httpClient returns a client that trusts the CA in a file, or else the system's CAs. It does not follow redirects, because a node never
// sends one.
func httpClient(ca string) (*http.Client, error) {
	transport := http.DefaultTransport.(*http.Transport).Clone()
	transport.DisableKeepAlives = true
	if ca != "" {
		pem, err := os.ReadFile(ca)
		if err != nil {
			return nil, err
		}
		transport.TLSClientConfig = &tls.Config{RootCAs: x509.NewCertPool()}
		if !transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(pem) {
			return nil, fmt.Errorf("%s contains no PEM certificate", ca)
		}
	}
	noRedirect := func(*http.Request, []*http.Request) error { return http.ErrUseLastResponse }
	return &http.Client{Transport: transport, CheckRedirect: noRedirect}, nil
}

// probeAll probes the nodes concurrently, and returns a reason for each one that is not ready.
func probeAll(ctx context.Context, client *http.Client, timeout time.Duration, urls map[string]string) map[string]string {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var mu sync.Mutex
	var probes sync.WaitGroup
	reasons := map[string]string{}
	for name, url := range urls {
		probes.Go(func() {
			if reason := probe(ctx, client, url); reason != "" {
				mu.Lock()
				defer mu.Unlock()
				reasons[name] = reason
			}
		})
	}
	probes.Wait()
	return reasons
}

// probe returns the reason why a node is not ready, or "" if it is ready.
func probe(ctx context.Context, client *http.Client, address string) string {
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, address, nil)
	if err != nil {
		return err.Error()
	}
	response, err := client.Do(request)
	var urlErr *url.Error
	var authorityErr x509.UnknownAuthorityError
	switch {
	case errors.Is(err, context.DeadlineExceeded):
		return "request timed out"
	case errors.As(err, &authorityErr):
		return "the node's certificate is signed by an unknown CA; set tls_ca to that CA's certificate"
	case errors.As(err, &urlErr):
		return "request failed: " + urlErr.Err.Error()
	case err != nil:
		return "request failed: " + err.Error()
	}
	defer response.Body.Close()
	if response.StatusCode == http.StatusOK {
		return ""
	}
	body, _ := io.ReadAll(io.LimitReader(response.Body, maxReasonBytes))
	return strings.Join(strings.Fields(response.Status+": "+strings.ToValidUTF8(string(body), "")), " ")
}
