package provider

import "testing"

// The provider must accept the same grant resources at plan time as the cluster does.
func TestGrantResourcePattern(t *testing.T) {
	for resource, isGood := range map[string]bool{
		"cluster": true, "shop/*": true, "shop/orders": true, "shop/orders*": true, "shop/orders@billing": true,
		"orders": false, "shop/": false, "shop/orders@": false, "shop/orders@b*": false, "shop/@billing": false, "shop/a@b@c": false,
	} {
		if resourcePattern.MatchString(resource) != isGood {
			t.Errorf("%q: want %v", resource, isGood)
		}
	}
}
