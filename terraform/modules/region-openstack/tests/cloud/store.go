// In-memory storage for the fake OpenStack resources.

package main

import (
	"crypto/rand"
	"encoding/json"
	"fmt"
	"maps"
	"net/url"
	"slices"
	"strings"
)

// An object is a resource in the API's JSON form.
type object map[string]any

func (o object) text(key string) string {
	text, _ := o[key].(string)
	return text
}

// objects returns the list of objects under a key, whether it was decoded from JSON or built by this program.
func (o object) objects(key string) []object {
	var list []object
	switch values := o[key].(type) {
	case []object:
		return values
	case []any:
		for _, value := range values {
			if one, ok := value.(map[string]any); ok {
				list = append(list, one)
			}
		}
	}
	return list
}

// A store holds all resources by their kind, which is the name of the collection in the API, and their id.
type store map[string]map[string]object

func newStore() store { return store{} }

func (s store) add(kind string, o object) object {
	if o.text("id") == "" {
		o["id"] = newID()
	}
	if s[kind] == nil {
		s[kind] = map[string]object{}
	}
	s[kind][o.text("id")] = o
	return o
}

// find returns the resources that match the query. A parameter is ignored for resources that lack that attribute.
func (s store) find(kind string, query url.Values) []object {
	found := []object{}
	for _, id := range slices.Sorted(maps.Keys(s[kind])) {
		o := s[kind][id]
		if !slices.ContainsFunc(slices.Collect(maps.Keys(query)), func(key string) bool {
			value, has := o[key]
			return has && fmt.Sprint(value) != query.Get(key)
		}) {
			found = append(found, o)
		}
	}
	return found
}

// referrer returns a resource that refers to the given ID, or "" if there is none. OpenStack refuses to delete a resource that is in use.
func (s store) referrer(id string) string {
	for kind, all := range s {
		for other, o := range all {
			if text, err := json.Marshal(o); other != id && (err != nil || strings.Contains(string(text), id)) {
				return kind + "/" + other
			}
		}
	}
	return ""
}

func newID() string {
	random := make([]byte, 16)
	_, _ = rand.Read(random) // Read never fails.
	random[6], random[8] = random[6]&0x0f|0x40, random[8]&0x3f|0x80
	return fmt.Sprintf("%x-%x-%x-%x-%x", random[:4], random[4:6], random[6:8], random[8:10], random[10:])
}
