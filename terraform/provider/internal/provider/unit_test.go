// Unit tests that need neither Terraform nor a cluster.

package provider

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-framework/resource"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"google.golang.org/grpc"

	meridian "meridian.internal/meridian.git/services/sdk/go"
	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func schemaOf(r resource.Resource) schema.Schema {
	var resp resource.SchemaResponse
	r.Schema(context.Background(), resource.SchemaRequest{}, &resp)
	return resp.Schema
}

func TestListCacheListsOnce(t *testing.T) {
	pages := 0
	all := newListCache(strconv.Itoa, func(_ context.Context, token string) ([]int, string, error) {
		pages++
		first, _ := strconv.Atoi(token)
		some := make([]int, 1000)
		for i := range some {
			some[i] = first + i + 1
		}
		if first == 15000 {
			return some, "", nil
		}
		return some, strconv.Itoa(first + 1000), nil
	})
	var readers sync.WaitGroup
	for reader := range 10 {
		readers.Go(func() {
			for number := reader + 1; number <= 16000; number += 10 {
				if row, err := all.get(t.Context(), strconv.Itoa(number)); row != number || err != nil {
					t.Errorf("%d is %d: %v", number, row, err)
				}
			}
		})
	}
	readers.Wait()
	if pages != 16 {
		t.Errorf("16,000 reads took %d pages", pages)
	}
	all.remove("7")
	all.put("16001", 16001)
	gone, _ := all.get(t.Context(), "7")
	if added, _ := all.get(t.Context(), "16001"); gone != 0 || added != 16001 {
		t.Errorf("own changes are not seen: %d, %d", gone, added)
	}
}

func TestListCacheDoesNotRetryFailure(t *testing.T) {
	attempts := 0
	cache := newListCache(strconv.Itoa, func(context.Context, string) ([]int, string, error) {
		attempts++
		return nil, "", errors.New("nobody answers")
	})
	for range 100 {
		if _, err := cache.get(t.Context(), "1"); err == nil {
			t.Fatal("a list that failed has rows")
		}
	}
	if attempts != 1 {
		t.Errorf("asked %d times", attempts)
	}
}

func TestParseDuration(t *testing.T) {
	for text, expected := range map[string]time.Duration{"30s": 30 * time.Second, "15m": 15 * time.Minute, "12h": 12 * time.Hour, "90d": 2160 * time.Hour} {
		if span, err := parseDuration(text); span != expected || err != nil {
			t.Errorf("%s is %v: %v", text, span, err)
		}
	}
	for _, text := range []string{"", "90", "d", "0d", "-1d", "1.5h", "1h30m", "9999999d"} {
		if _, err := parseDuration(text); err == nil {
			t.Errorf("%q is taken", text)
		}
	}
}

func TestSecretFileOverwritesOnlyKeys(t *testing.T) {
	path := filepath.Join(t.TempDir(), "billing.key")
	keep := func(secret string) {
		file, err := openSecretFile(path)
		if err != nil {
			t.Fatal(err)
		}
		defer file.discard()
		if err := file.commit(secret); err != nil {
			t.Fatal(err)
		}
	}
	keep("mk_1_a")
	keep("mk_2_b")
	removeSecretFile(path, "1")
	if secret, err := os.ReadFile(path); string(secret) != "mk_2_b\n" {
		t.Errorf("the file has %q: %v", secret, err)
	}
	removeSecretFile(path, "2")
	if left, _ := os.ReadDir(filepath.Dir(path)); len(left) > 0 {
		t.Errorf("left behind: %v", left)
	}
	if err := os.WriteFile(path, []byte("my thesis"), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, err := openSecretFile(path); err == nil {
		t.Error("a thesis would be overwritten")
	}
}

// slowConn completes every call after 50 ms.
type slowConn struct{ grpc.ClientConnInterface }

func (slowConn) Invoke(ctx context.Context, _ string, _, _ any, _ ...grpc.CallOption) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-time.After(50 * time.Millisecond):
		return nil
	}
}

func TestACallIsFinishedAfterCtrlC(t *testing.T) {
	ctx, stop := context.WithCancel(t.Context())
	time.AfterFunc(10*time.Millisecond, stop)
	if err := (timeoutConn{slowConn{}, time.Minute}).Invoke(ctx, "", nil, nil); err != nil {
		t.Errorf("what was made is not known: %v", err)
	}
	if err := (timeoutConn{slowConn{}, time.Millisecond}).Invoke(t.Context(), "", nil, nil); err == nil {
		t.Error("a call has no end")
	}
}

// Errors must name the provider's attributes, not the Go client's fields.
func TestErrorsUseAttributeNames(t *testing.T) {
	for name, settings := range map[string]meridian.Settings{
		"two clusters":        {Cluster: "x", Endpoints: []string{"http://127.0.0.1:1"}},
		"a region of one":     {Region: "us", Endpoints: []string{"http://127.0.0.1:1"}},
		"two keys":            {APIKey: "x", APIKeyFile: "x", Endpoints: []string{"http://127.0.0.1:1"}},
		"a file as the key":   {APIKey: "unit_test.go", Endpoints: []string{"http://127.0.0.1:1"}},
		"half a certificate":  {KeyFile: "x", Endpoints: []string{"http://127.0.0.1:1"}},
		"a CA for plain text": {CAFile: "x", Endpoints: []string{"http://127.0.0.1:1"}},
	} {
		_, err := meridian.Connect(t.Context(), settings, meridian.Lazily())
		message := errorDetail(err)
		if !hasReason(err, meridian.ReasonBadSettings) || !strings.Contains(message, "`") || regexp.MustCompile(`Settings|[a-zA-Z]File|APIKey|Endpoints|Cluster|Region`).MatchString(message) {
			t.Errorf("%s: %s", name, message)
		}
	}
}

func TestDescribeQuorumLoss(t *testing.T) {
	no := false
	// Two regions of two nodes, and one of one.
	overview := func(unreachable string, down ...uint32) *v1.GetWorldResponse {
		response := &v1.GetWorldResponse{CatalogVoters: []uint32{1, 2, 3, 4, 5}}
		for _, region := range []struct {
			name  string
			nodes []uint32
		}{{"us", []uint32{1, 2}}, {"eu", []uint32{3, 4}}, {"ap", []uint32{5}}} {
			row := &v1.WorldRegion{Name: region.name}
			if region.name == unreachable {
				row.Unreachable = "connection refused"
			}
			for _, id := range region.nodes {
				node := &v1.Node{Id: id}
				if slices.Contains(down, id) {
					node.Live = &no
				}
				row.Nodes = append(row.Nodes, &v1.WorldNode{Node: node})
			}
			response.Regions = append(response.Regions, row)
		}
		return response
	}
	for _, row := range []struct {
		response *v1.GetWorldResponse
		expected string
	}{
		{overview(""), ""}, {overview("eu"), ""}, {overview("ap", 1), ""},
		{overview("eu", 1), "3 of the 5 catalog voters are unreachable (regions: us, eu)."},
		{&v1.GetWorldResponse{}, ""},
	} {
		if message := describeQuorumLoss(row.response); message != row.expected && (row.expected == "" || !strings.HasPrefix(message, row.expected)) {
			t.Errorf("%q, not %q", message, row.expected)
		}
	}
}
