package provider

import (
	"context"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/resource/schema/planmodifier"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema/stringplanmodifier"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
)

var (
	goodName     = regexp.MustCompile(`^[A-Za-z0-9_][A-Za-z0-9._-]{0,248}$`)
	goodDuration = regexp.MustCompile(`^([0-9]{1,6})(s|m|h|d)$`)
	goodResource = regexp.MustCompile(`^(cluster|[A-Za-z0-9_][A-Za-z0-9._-]*/([A-Za-z0-9_][A-Za-z0-9._-]*(@[A-Za-z0-9_][A-Za-z0-9._-]*)?|([A-Za-z0-9_][A-Za-z0-9._-]*)?\*))$`)
	goodCaller   = regexp.MustCompile(`^(user|service):[^\s:]+$`)
)

var isPrincipal = isLike{goodCaller, "This is no principal", "Write service:NAME or user:NAME@example.com."}

// isName checks names of tenants, streams, service accounts and the like as the cluster does, before anything is applied.
type isName struct{ of string }

func (isName) Description(context.Context) string {
	return "letters, digits, `.`, `_` and `-`; the first is no `.` or `-`"
}
func (n isName) MarkdownDescription(ctx context.Context) string { return n.Description(ctx) }

func (n isName) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	name := req.ConfigValue.ValueString()
	if req.ConfigValue.IsNull() || req.ConfigValue.IsUnknown() || goodName.MatchString(name) {
		return
	}
	advice := ""
	if tenant, stream, apart := strings.Cut(name, "/"); apart && n.of == "stream" {
		advice = fmt.Sprintf("\n\nIf stream %s of tenant %s is meant, write the tenant by itself: tenant = %q.", stream, tenant, tenant)
	}
	if rest, typed := strings.CutPrefix(name, "service:"); typed && n.of == "service account" {
		advice = fmt.Sprintf("\n\nLeave out the \"service:\": name = %q.", rest)
	}
	article := "a "
	if n.of == "organisation" {
		article = "an "
	}
	resp.Diagnostics.AddAttributeError(req.Path, "This is no name for "+article+n.of,
		fmt.Sprintf("A name has 1 to 249 of the characters a-z A-Z 0-9 . _ - and does not start with . or -: %q is none.%s", name, advice))
}

// isLike checks text by a pattern, and says what is wrong with it.
type isLike struct {
	pattern *regexp.Regexp
	summary string
	advice  string
}

func (l isLike) Description(context.Context) string             { return l.advice }
func (l isLike) MarkdownDescription(ctx context.Context) string { return l.advice }

func (l isLike) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	if !req.ConfigValue.IsNull() && !req.ConfigValue.IsUnknown() && !l.pattern.MatchString(req.ConfigValue.ValueString()) {
		resp.Diagnostics.AddAttributeError(req.Path, l.summary, fmt.Sprintf("%q is none. %s", req.ConfigValue.ValueString(), l.advice))
	}
}

// isDuration checks what parseDuration reads.
type isDuration struct{}

func (isDuration) Description(context.Context) string               { return "a number with s, m, h or d, as `90d`" }
func (d isDuration) MarkdownDescription(ctx context.Context) string { return d.Description(ctx) }

func (isDuration) ValidateString(_ context.Context, req validator.StringRequest, resp *validator.StringResponse) {
	if req.ConfigValue.IsNull() || req.ConfigValue.IsUnknown() {
		return
	}
	if _, err := parseDuration(req.ConfigValue.ValueString()); err != nil {
		resp.Diagnostics.AddAttributeError(req.Path, "This is no length of time", err.Error())
	}
}

// parseDuration reads lengths of time as the command `meridian` does: 30s, 15m, 12h, 90d.
func parseDuration(text string) (time.Duration, error) {
	parts := goodDuration.FindStringSubmatch(text)
	if parts == nil || strings.Trim(parts[1], "0") == "" {
		return 0, fmt.Errorf("write a number above 0 with s, m, h or d, as 90d: %q is none", text)
	}
	number, err := strconv.Atoi(parts[1])
	unit := map[string]time.Duration{"s": time.Second, "m": time.Minute, "h": time.Hour, "d": 24 * time.Hour}[parts[2]]
	return time.Duration(number) * unit, err
}

// replacedBecause replaces a resource where an attribute of it changes, and has the plan say why.
func replacedBecause(why string) planmodifier.String {
	decide := func(_ context.Context, req planmodifier.StringRequest, resp *stringplanmodifier.RequiresReplaceIfFuncResponse) {
		// What was imported does not know all of its attributes: to learn one is no change.
		if req.StateValue.IsNull() {
			return
		}
		resp.RequiresReplace = true
		resp.Diagnostics.AddAttributeWarning(req.Path, "This will be replaced, not changed", why)
	}
	return stringplanmodifier.RequiresReplaceIf(decide, why, why)
}
