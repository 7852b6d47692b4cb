// Remembers the changes planned so far, so that a dry run can start with those that it depends on. Terraform does not reveal
// dependencies, so resources are matched by name. A false match only replays another change of the same plan.

package provider

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/hashicorp/terraform-plugin-go/tftypes"

	v1 "meridian.internal/meridian.git/services/sdk/go/meridianv1"
)

const (
	// anyRegion is the name of all regions, which every resource depends on.
	anyRegion = "*"
	// deletedPrefix marks the keys of deletions, whose dependencies are reversed.
	deletedPrefix = "deleted "
	// maxReplayedCalls keeps a dry run's cost independent of the plan's size.
	maxReplayedCalls = 256
)

// plannedChange has the accepted calls of one resource, after those of its prerequisites.
type plannedChange struct {
	calls []*v1.ProposedChange
	// isUncertain is set if the apply may do more than the calls show.
	isUncertain bool
}

type plannedChanges struct {
	// isApplying ends the dry runs, because Terraform plans each resource again just before it applies it.
	isApplying atomic.Bool
	// unavailable is why the cluster cannot answer dry runs. They are not retried, because each resource would wait in turn.
	unavailable atomic.Pointer[error]
	// tenants has the names of the tenants planned so far, with or without a change.
	tenants        sync.Map
	awaitUnrelated sync.Once

	mu     sync.Mutex
	all    []plannedChange
	byName map[string][]int
}

// resourceNames has the name by which others refer to a resource, if any, and the names that it may refer to.
type resourceNames struct {
	own       string
	mentioned []string
}

func (c *clusterClient) namesIn(ctx context.Context, typeName string, object tftypes.Value) resourceNames {
	attributes, texts := map[string]string{}, []string{""}
	_ = tftypes.Walk(object, func(at *tftypes.AttributePath, value tftypes.Value) (bool, error) {
		// The text stays empty unless the value is a known string.
		var text string
		_ = value.As(&text)
		if key, ok := at.LastStep().(tftypes.ElementKeyString); ok {
			text = string(key)
		} else if name, ok := at.LastStep().(tftypes.AttributeName); ok && len(at.Steps()) == 1 {
			if name == "tenant" && !value.IsKnown() {
				text, _ = c.tenant(ctx)
			}
			attributes[string(name)] = text
		}
		if text != "" {
			texts = append(texts, text)
		}
		return true, nil
	})
	names, prefix := resourceNames{mentioned: []string{anyRegion}}, ""
	if attributes["tenant"] != "" {
		prefix = attributes["tenant"] + "/"
	}
	if typeName == "meridian_region" && !object.IsNull() {
		names.own = anyRegion
	} else if attributes["stream"] == "" && attributes["organisation"] == "" {
		// A tenant's quota and schema settings are named TENANT/, which all its resources mention.
		names.own = prefix + attributes["name"] + attributes["subject"]
	}
	for _, text := range texts {
		// A grant has the texts service:NAME and TENANT/STREAM.
		name, _, _ := strings.Cut(strings.TrimPrefix(text, servicePrefix), "/")
		names.mentioned = append(names.mentioned, name, prefix+text)
	}
	names.mentioned = slices.DeleteFunc(names.mentioned, func(name string) bool { return name == "" })
	return names
}

func (p *plannedChanges) add(deleted, written resourceNames, change plannedChange) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, key := range append(mapSlice(deleted.mentioned, func(name string) string { return deletedPrefix + name }), written.own) {
		p.byName[key] = append(p.byName[key], len(p.all))
	}
	p.all = append(p.all, change)
}

// prerequisites combines the deletions that mention the deleted resource with the changes that the written resource mentions.
func (p *plannedChanges) prerequisites(deleted, written resourceNames) (combined plannedChange) {
	p.mu.Lock()
	defer p.mu.Unlock()
	indexes := slices.Clone(p.byName[deletedPrefix+deleted.own])
	for _, name := range written.mentioned {
		indexes = append(indexes, p.byName[name]...)
	}
	slices.Sort(indexes)
	for _, index := range slices.Compact(indexes) {
		combined.isUncertain = combined.isUncertain || p.all[index].isUncertain
		for _, call := range p.all[index].calls {
			if !slices.Contains(combined.calls, call) {
				combined.calls = append(combined.calls, call)
			}
		}
		if len(combined.calls) > maxReplayedCalls {
			return plannedChange{isUncertain: true}
		}
	}
	return combined
}
