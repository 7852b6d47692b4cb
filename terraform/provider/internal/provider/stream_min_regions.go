// The min_regions attribute of meridian_stream.

package provider

import (
	"math"

	"github.com/hashicorp/terraform-plugin-framework-validators/int64validator"
	"github.com/hashicorp/terraform-plugin-framework/diag"
	"github.com/hashicorp/terraform-plugin-framework/path"
	"github.com/hashicorp/terraform-plugin-framework/resource/schema"
	"github.com/hashicorp/terraform-plugin-framework/schema/validator"
)

func minRegions() schema.Int64Attribute {
	return schema.Int64Attribute{Optional: true, Validators: []validator.Int64{int64validator.AtLeast(0), int64validator.AtMost(math.MaxUint32)},
		MarkdownDescription: "Minimum number of regions that must store an event on disk before it is acknowledged, including the region that it was published " +
			"in. This applies even if a publisher requests fewer regions. With `0`, each publisher chooses."}
}

// minRegionsUnsupported returns the diagnostic for a response that lacks the requested min_regions. Older nodes drop unknown fields.
func (m *streamModel) minRegionsUnsupported() diag.DiagnosticWithPath {
	return diag.NewAttributeErrorDiagnostic(path.Root("min_regions"), "The stream "+m.key()+" does not wait for other regions",
		"The node that handled the request runs an older version that does not support min_regions. All other settings were applied. "+
			"Upgrade the cluster's nodes, then apply again.")
}
