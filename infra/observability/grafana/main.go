// Validates dashboards against Grafana's schema, and reports unknown fields and values of the wrong type.
// Usage: go run . DASHBOARD.json...
package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"

	"github.com/grafana/grafana-foundation-sdk/go/cog"
	"github.com/grafana/grafana-foundation-sdk/go/dashboard"
	"github.com/grafana/grafana-foundation-sdk/go/prometheus"
	"github.com/grafana/grafana-foundation-sdk/go/stat"
	"github.com/grafana/grafana-foundation-sdk/go/statetimeline"
	"github.com/grafana/grafana-foundation-sdk/go/table"
	"github.com/grafana/grafana-foundation-sdk/go/timeseries"
)

// Missing fields are not errors, because Grafana fills them in with its defaults.
const missingFieldMessage = "required field is missing from input"

type strictUnmarshaler interface {
	UnmarshalJSONStrict(text []byte) error
}

func decode(text []byte, target strictUnmarshaler) error {
	err := target.UnmarshalJSONStrict(text)
	var buildErrors cog.BuildErrors
	if !errors.As(err, &buildErrors) {
		return err
	}
	var problems []error
	for _, item := range buildErrors {
		if item.Message != missingFieldMessage {
			problems = append(problems, item)
		}
	}
	return errors.Join(problems...)
}

func check(file string) error {
	text, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	//lint:ignore SA1019 The dashboards are of this schema: Grafana 10 reads no newer one.
	problems := []error{decode(text, new(dashboard.Dashboard))}
	// Decode again leniently, because strict decoding drops a panel that omits a field.
	//lint:ignore SA1019 As above.
	var parsed dashboard.Dashboard
	if err := json.Unmarshal(text, &parsed); err != nil {
		return errors.Join(append(problems, err)...)
	}
	problems = append(problems, parsed.Validate())
	for _, item := range parsed.Panels {
		if item.Panel == nil {
			continue
		}
		// A query's schema depends on its data source, which a panel sets for all of its queries.
		for _, target := range item.Panel.Targets {
			text, err := json.Marshal(target)
			problems = append(problems, err, decode(text, new(prometheus.Dataquery)))
		}
	}
	return errors.Join(problems...)
}

func main() {
	// Register the panel types whose options can be validated.
	runtime := cog.NewRuntime()
	runtime.RegisterPanelcfgVariant(stat.VariantConfig())
	runtime.RegisterPanelcfgVariant(statetimeline.VariantConfig())
	runtime.RegisterPanelcfgVariant(table.VariantConfig())
	runtime.RegisterPanelcfgVariant(timeseries.VariantConfig())

	failed := len(os.Args) < 2
	for _, file := range os.Args[1:] {
		if err := check(file); err != nil {
			fmt.Fprintf(os.Stderr, "%s:\n%v\n", file, err)
			failed = true
		}
	}
	if failed {
		os.Exit(1)
	}
}
