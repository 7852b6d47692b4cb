package provider

import (
	"fmt"
	"net"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	"github.com/hashicorp/terraform-plugin-testing/helper/resource"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

func expectApplyError(t *testing.T, config, expected string) {
	t.Helper()
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: config, ExpectError: regexp.MustCompile(expected)},
	}})
}

func TestUnreachableCluster(t *testing.T) {
	t.Parallel()
	if os.Getenv("TF_ACC_TERRAFORM_PATH") == "" {
		t.Skip("this machine has no terraform")
	}
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	_ = listener.Close()
	expectApplyError(t, fmt.Sprintf("provider \"meridian\" {\n  endpoints = [\"http://%s\"]\n  timeout = \"2s\"\n}\n", listener.Addr())+
		"resource \"meridian_stream\" \"orders\" {\n  count = 100\n  name = \"orders-${count.index}\"\n}\n",
		`(?s)Cannot connect or authenticate to the cluster.*endpoints += +\["http.*Check\s+that\s+a\s+node\s+is\s+running\s+at\s+that\s+address`)
}

func TestAnExpiredKey(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	key, err := c.direct().access.CreateApiKey(t.Context(), &v1.CreateApiKeyRequest{
		Principal: "user:late@example.com", ExpiresAtMs: uint64(time.Now().Add(2 * time.Second).UnixMilli()),
	})
	if err != nil {
		t.Fatal(err)
	}
	file := filepath.Join(t.TempDir(), "late.key")
	if err := os.WriteFile(file, []byte(key.GetSecret()), 0o600); err != nil {
		t.Fatal(err)
	}
	time.Sleep(2 * time.Second)
	expectApplyError(t, fmt.Sprintf("provider \"meridian\" {\n  cluster = %q\n  api_key_file = %q\n}\nresource \"meridian_tenant\" \"late\" {\n  name = \"late\"\n}\n", c.cluster, file),
		`(?s)api_key_file += .*has\s+expired`)
}

// A principal with grants in several tenants must choose one, and gets that error at plan time.
func TestAmbiguousTenantFailsThePlan(t *testing.T) {
	t.Parallel()
	c := sharedCluster(t)
	const caller = "user:several@example.com"
	access := c.direct().access
	for _, tenant := range []string{"several-a", "several-b"} {
		_, err := access.CreateTenant(t.Context(), &v1.CreateTenantRequest{Name: tenant})
		if err == nil {
			_, err = access.CreateGrant(t.Context(), &v1.CreateGrantRequest{Grant: &v1.Grant{Principal: caller, Role: "developer", Resource: tenant + "/*"}})
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	key, err := access.CreateApiKey(t.Context(), &v1.CreateApiKeyRequest{Principal: caller})
	if err != nil {
		t.Fatal(err)
	}
	block := func(more string) string {
		return fmt.Sprintf("provider \"meridian\" {\n  cluster = %q\n  api_key = %q\n%s}\n", c.cluster, key.GetSecret(), more)
	}
	stream := "resource \"meridian_stream\" \"one\" {\n  name = \"one\"\n  deletion_protection = false\n}\n"
	resource.Test(t, resource.TestCase{ProtoV6ProviderFactories: factories, Steps: []resource.TestStep{
		{Config: block("") + stream, PlanOnly: true, ExpectError: regexp.MustCompile(`(?s)needs a tenant.*Set .tenant. in\s+the\s+provider\s+block\s+to\s+one\s+of\s+several-a,\s+several-b`)},
		{Config: block("  tenant = \"several-b\"\n") + stream},
	}})
}
